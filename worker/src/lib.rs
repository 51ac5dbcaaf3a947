//! The Downpour worker SDK for LibTorch: distributed embedding tables with autograd, dense weights,
//! a pipelined training loop, metrics and built-in models.
//!
//! A training step works as follows:
//!
//! 1. A reader thread turns rows into batches and deduplicates their keys.
//! 2. The pipeline pulls the batch's embedding rows and the dense weights.
//! 3. [`Steps::next`] writes the dense weights into the `VarStore` and returns a [`Step`].
//! 4. [`Step::backward`] computes [`Grads`], and [`Grads::push`] queues them for the servers.
//!
//! Evaluation follows the same path without gradients. The optimizers run on the servers.
//!
//! The API is blocking. The SDK owns the network runtime, and the forward and backward passes stay
//! on the caller's thread because autograd state is thread-local. `downpour-client` handles routing
//! and retries, `downpour-data` reads files, and `downpour-features` encodes their rows.
//!
//! ```no_run
//! use downpour::{Adagrad, Adam, Cluster, Features, Parquet, Pooling, Step, Table, TrainOptions};
//! use tch::nn::Module;
//! use tch::{Device, Reduction, Tensor, nn};
//!
//! # fn main() -> downpour::Result<()> {
//! let cluster = Cluster::connect("127.0.0.1:7070")?;
//! let job = cluster.job("ctr").open()?;
//! let items = job.table("item", Table::dim(16).optimizer(Adagrad::lr(0.05)))?;
//! let vars = nn::VarStore::new(Device::Cpu);
//! let net = nn::linear(vars.root(), 16 + 16 + 1, 1, nn::LinearConfig::default());
//! job.dense("net", &vars, Adam::lr(1e-3))?;
//! let predict = |step: &Step| {
//!     let inputs = [step.embedding("item_id"), step.embedding("last_items"), step.dense()];
//!     net.forward(&Tensor::cat(&inputs, 1)).squeeze_dim(1)
//! };
//!
//! let features = Features::new()
//!     .one("item_id", &items)
//!     .bag("last_items", &items, Pooling::Mean)
//!     .dense(["price"])
//!     .label("click");
//! let train = job.train(Parquet::glob("train/*.parquet"), features);
//! let options = TrainOptions { batch_size: 512, ..TrainOptions::default() };
//! let mut steps = train.options(&options)?.start()?;
//! while let Some(step) = steps.next()? {
//!     let (logits, labels) = (predict(&step), step.labels());
//!     let loss =
//!         logits.binary_cross_entropy_with_logits::<Tensor>(&labels, None, None, Reduction::Mean);
//!     step.backward(&loss)?.push()?;
//! }
//! let report = job.evaluate(Parquet::glob("test/*.parquet"), |step| Ok(predict(step)))?;
//! println!("{:?}", report.auc);
//! job.finish()
//! # }
//! ```
//!
//! The built-in [`models`] use the public API and serve as further examples. See
//! `docs/rust/sdk.md` for the user guide.

#![deny(unsafe_code)]
#![warn(missing_docs)]

#[macro_use]
mod forward;

mod error;
mod evaluate;
mod grads;
mod job;
pub mod models;
mod signals;
mod step;
mod tensor;
mod train;

pub use downpour_engine::metrics::{self, Report, Scores};
pub use downpour_engine::options::{JobOptions, StreamingOptions, TrainOptions, ValidationOptions};
pub use downpour_engine::{
    self as engine, Adagrad, Adam, AdamW, Age, BestScore, CheckOptions, DataCheck, Dataset,
    Encoded, Error as EngineError, Event, Every, Eviction, Features, FileSpec, Ftrl, Init,
    LabelUse, Length, LoopReport, LrDecay, MergeRule, ModelSpec, Momentum, Monitor, NonFinite,
    OnNonFinite, OptimizerSpec, OutputKind, Parquet, Paths, Plateau, Pooling, Position, Projection,
    RejectedKeys, RmsProp, RolledBack, RowFormat, RowwiseAdagrad, Schedule, Schema, Sgd, Sharing,
    Signature, Source, SparseAdam, Staleness, Start, StartPosition, Storage, StreamOptions,
    Streaming, Table, TableHandle, Targets, Timing, Transport, Validation, ValidationSummary,
    signature,
};
pub use downpour_model::{BuiltIn, Network};
pub use error::{Error, Result};
pub use evaluate::EvaluateBuilder;
pub use grads::{Gradient, Grads};
pub use job::{Cluster, Job, JobBuilder};
pub use signals::handle_signals;
pub use step::Step;
pub use tensor::device;
pub use tensor::memory::keep_memory;
pub use train::{Steps, TrainBuilder, stream};
