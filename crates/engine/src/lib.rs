//! The Downpour training loop, independent of any tensor library.
//!
//! The engine leases tasks, reads and batches data, deduplicates keys, prefetches rows, pushes
//! gradients, resumes from checkpoints and computes metrics. A binding, such as the `downpour`
//! crate for LibTorch, only converts buffers to tensors and back: each [`Step`] carries rows and
//! dense weights as `f32` buffers, and [`Step::push`] takes one `Vec<f32>` per variable.
//!
//! Each module imports only the modules listed before it:
//!
//! - `loss`: the targets and weights of the loss, from the labels of a batch.
//! - `spec`: definitions of tables, optimizers, features and data sources.
//! - [`batch`]: key deduplication, pooling, and the gradient of pooling.
//! - [`metrics`]: AUC, log loss, ranking metrics and evaluation reports.
//! - [`events`] and `warnings`: what a worker reports while it trains.
//! - `connection`: the cluster, this process's session in a job, properties and claims.
//! - `asynchrony`: staleness, and the rules that correct stale gradients.
//! - `variables`: tables, dense variables and their optimizers.
//! - `records`: what a job stores about its model and its data.
//! - `tasks`: the tasks that this worker leases from the job's queue.
//! - `lifecycle`: joining, resuming, warm starts, checkpoints and the best model.
//! - `job`: [`Job`], which holds these parts. None of them knows it.
//! - `train`: the reader thread, the pull and push pipeline, and the training and evaluation loops.
//!
//! All calls block, and all types are `Send`, so a binding can release its interpreter lock while
//! it waits. The engine installs no signal handlers. To stop it, cancel the [`CancellationToken`]
//! that was passed to [`Cluster::connect`].
//!
//! # Example
//!
//! Logistic regression with one weight per item:
//!
//! ```no_run
//! use downpour_engine::batch::{Spacing, TableGradient};
//! use downpour_engine::{CancellationToken, Cluster, Features, Parquet, Table};
//!
//! # fn main() -> downpour_engine::Result<()> {
//! let cluster = Cluster::connect("127.0.0.1:7070", CancellationToken::new())?;
//! let job = cluster.job("ctr").open()?;
//! let items = job.table("item", Table::dim(1))?;
//! let features = Features::new().one("item_id", &items).label("click");
//! let mut steps = job.train(Parquet::glob("train/*.parquet"), features).start()?;
//! while let Some(mut step) = steps.next()? {
//!     let (rows, gather) = (step.rows.remove(0), step.gathers().remove(0));
//!     let mut logits = vec![0.0; step.batch().rows()];
//!     gather.gather_into(&rows.values, 1, &(0..1), &mut logits, Spacing::PerBag(1));
//!
//!     let (mut loss, mut errors) = (0.0, Vec::new());
//!     for (logit, label) in logits.iter().zip(&step.batch().labels) {
//!         loss += f64::from(logit.exp().ln_1p() - logit * label);
//!         errors.push(1.0 / (1.0 + (-logit).exp()) - label);
//!     }
//!
//!     let mut gradient = vec![0.0; rows.values.len()];
//!     gather.scatter(1, &(0..1), &errors, Spacing::PerBag(1), &mut gradient);
//!     let gradient = gradient.into();
//!     let gradient = TableGradient { table: rows.table, keys: rows.keys, gradient };
//!     step.push(loss, vec![gradient], Vec::new())?;
//! }
//! job.finish()
//! # }
//! ```

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod asynchrony;
pub mod batch;
mod connection;
mod error;
pub mod events;
mod job;
mod lifecycle;
mod loss;
pub mod metrics;
pub mod options;
mod outage;
mod records;
mod spec;
mod tasks;
mod train;
mod variables;
mod warnings;

pub use connection::{Cluster, Connection, TableSizes};
pub use downpour_client::{RolledBack, Transport};
pub use downpour_core::id::VariableId;
pub use downpour_core::model::init::Init;
pub use downpour_core::model::optimizer::{
    Average, Length, LrDecay, Merge, MergeRule, OptimizerSpec, Projection, Rule, Schedule,
};
pub use downpour_core::model::row_format::RowFormat;
pub use downpour_core::model::storage::{Age, Eviction, Storage};
pub use downpour_data::stream::{Start, StreamOptions};
pub use downpour_data::{CheckOptions, DataCheck, LabelUse};
pub use downpour_data::{Dataset, IdFiles, VectorFiles};
pub use downpour_features::{Encoded, FileSpec, Pooling, Schema};
pub use downpour_model::ModelSpec;
pub use downpour_model::signature::{self, OutputKind, Signature};
pub use error::{Error, NonFinite, Result};
pub use job::{Import, ImportOptions, Integers, Job, KeyRule, ModelHold, ProfiledKeys, RowInfo};
pub use lifecycle::{
    Alignment, CheckpointId, Checkpointer, DenseLayout, JobBuilder, ModelVersion, Piece,
    SavedModel, SavedVariable, SourceLayout, VariableShape,
};
pub use loss::Targets;
pub use records::{DataRecord, ModelRecord};
pub use spec::{
    Adagrad, Adam, AdamW, Every, Feature, Features, Ftrl, Layout, Momentum, Parquet, Paths,
    RmsProp, RowwiseAdagrad, Sgd, Source, SparseAdam, Streaming, Table, TableHandle,
};
pub use tasks::{Failure, StartPosition, Stop};
pub use tokio_util::sync::CancellationToken;
pub use train::{
    BatchRows, BestScore, Computation, DeferredPush, DenseValues, DenseWeights, EvaluateBuilder,
    Evaluation, Event, Feed, Found, GradientStats, Group, Lookup, LoopReport, ManualLoop, Monitor,
    OnNonFinite, Parameters, Passes, Plateau, Position, Received, RejectedKeys, Sharing, Staleness,
    Step, StepState, Steps, StreamScores, Timing, TrainBuilder, Validation, ValidationSummary,
};
pub use variables::{Optimizers, Variables, variable_name, why_untrainable};

// Bindings move these types between threads. PyO3 classes must also be `Sync`.
const _: () = {
    const fn assert_thread_safe<T: Send + Sync>() {}
    assert_thread_safe::<(Cluster, JobBuilder, Job, TrainBuilder, Steps, Step)>();
    assert_thread_safe::<(EvaluateBuilder, Evaluation, ManualLoop, Features, Error)>();
};
