//! Reads training data as a stream of Arrow record batches and encodes it into model inputs.
//!
//! [`open`] finds files and returns a [`Dataset`], which divides them into [`Split`]s and reads
//! each split as Arrow batches ([`Chunk`]). Each [`Format`] has its own reader. The
//! [`Encoder`] converts rows into [`Encoded`] keys, numbers and labels according to a [`Schema`],
//! and [`encode::hash`] defines how a value becomes a key. [`Batches`] combines these steps and
//! yields fixed-size batches in file order. [`TaskReader`] reads the shuffled tasks that workers
//! share, and [`read_epoch`] reads all of them. [`drift`] compares rows with earlier ones.
//!
//! ```no_run
//! use std::sync::Arc;
//! use downpour_data::{Dataset, EpochOptions, Schema, open, read_epoch};
//!
//! let schema = Schema::load("criteo.toml")?;
//! let data = Arc::new(open(&["train/*.tsv"], &schema)?);
//! let splits = data.splits()?;
//! let options = EpochOptions { batch_size: 1024, seed: Some(7), epoch: 0, row_bytes: 0 };
//! for batch in read_epoch(data, schema, splits, options)? {
//!     let batch = batch?;
//!     println!("{} rows, {} keys in feature 0", batch.rows(), batch.features[0].keys.len());
//! }
//! # downpour_data::Result::Ok(())
//! ```
//!
//! [`generate`] produces synthetic data with a known best achievable score. This crate does not
//! depend on the cluster or LibTorch, and does not assign tasks to workers. See
//! `docs/guides/data.md` for paths and formats, and `docs/reference/schema.md` for schema files.

mod batches;
mod catalog;
mod check;
pub mod drift;
pub mod encode;
mod error;
mod filter;
pub mod generate;
mod input;
mod list_lengths;
mod order;
pub mod pool;
pub mod profile;
pub mod schema;
mod source;
mod split_reader;
pub mod stream;
mod tasks;
mod vectors;

pub use arrow_array::RecordBatch;
pub use batches::Batches;
pub use catalog::Catalog;
pub use check::{CheckOptions, DataCheck, InputWatcher, LabelUse, LargeValues};
pub use encode::Encoder;
pub use encode::encoded::{Encoded, Finished, Keys, Origin};
pub use encode::hash::Salt;
pub use error::{Error, Result};
pub use order::{RowOrder, SplitOrder};
pub use schema::{
    Bucket, BucketSpec, ColumnSpec, Columns, CrossSpec, Feature, FileSpec, Format, Keep, KeySpec,
    Label, LabelRule, LabelSpec, Number, NumberSpec, Objective, Pooling, SamplingCheck,
    SamplingRate, Schema, Source, Spec, Transform,
};
pub use source::aliases::select_inputs;
pub use source::files::listed::Listed;
pub use source::files::unlabeled::{Rows, Unlabeled};
pub use source::files::{Files, Summary, latest_versions, open, open_all_columns, open_at};
pub use source::frame::Frame;
pub use source::inventory::Inventory;
pub use source::lines::Rejects;
pub use source::nested::select_columns;
pub use source::row_numbers::{describe_rows, encode_from_file, row_in_file};
pub use source::safetensors::TensorFile;
pub use source::selector::{permanent_path, selected_path};
pub use source::split::{BatchReader, Chunk, Dataset, Part, Split, prefetching};
pub use split_reader::SplitReader;
pub use tasks::{EpochBatches, EpochOptions, TaskLayout, TaskReader, permutation, read_epoch};
pub use vectors::{VectorFiles, VectorTarget, Vectors};

/// Maximum number of rows in a [`Chunk`] from the built-in readers.
const CHUNK_ROWS_MAX: usize = 1024;
/// A text chunk ends once it reaches this many bytes, regardless of its row count.
const CHUNK_BYTES_MAX: usize = 4 << 20;
