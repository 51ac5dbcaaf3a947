//! Reads files, tables and streams as Arrow record batches, which [`downpour_features`] encodes.
//!
//! [`open`] finds files and returns a [`Dataset`], which divides them into splits and reads each
//! split in chunks. Each format has its own reader. [`Batches`] encodes the chunks, and yields
//! fixed-size batches in file order. [`TaskReader`] reads the shuffled tasks that workers share,
//! and [`read_epoch`] reads all of them. [`DataCheck`] examines a sample before training.
//!
//! ```no_run
//! use std::sync::Arc;
//! use downpour_data::{Dataset, EpochOptions, open, read_epoch};
//! use downpour_features::Schema;
//!
//! let schema = Schema::load("criteo.toml")?;
//! let data = Arc::new(open(&["train/*.tsv"], &schema)?);
//! let splits = data.splits()?;
//! let options = EpochOptions { batch_size: 1024, seed: Some(7), epoch: 0, row_bytes: 0 };
//! for batch in read_epoch(data, schema, splits, options)? {
//!     let batch = batch?;
//!     println!("{} rows, {} keys in feature 0", batch.rows(), batch.features[0].keys.len());
//! }
//! # downpour_features::Result::Ok(())
//! ```
//!
//! [`generate`] produces synthetic data with a known best achievable score. This crate does not
//! depend on the cluster or LibTorch, and does not assign tasks to workers. See
//! `docs/guides/data.md` for paths and formats, and `docs/reference/schema.md` for schema files.

mod batches;
mod catalog;
mod check;
mod csv_writer;
pub mod generate;
mod ids;
mod list_lengths;
mod lists;
mod number_sample;
mod order;
mod prepared;
pub mod profile;
mod source;
mod split_reader;
pub mod stream;
mod tasks;
mod vectors;

pub use arrow_array::RecordBatch;
pub use batches::Batches;
pub use catalog::{Catalog, json_value};
pub use check::{CheckOptions, DataCheck, InputWatcher, LabelUse, LargeValues};
pub use csv_writer::CsvWriter;
pub use ids::IdFiles;
pub use order::{RowOrder, SplitOrder};
pub use prepared::Prepared;
pub use source::aliases::select_inputs;
pub use source::files::contents::Contents;
pub use source::files::listed::Listed;
pub use source::files::unlabeled::{Rows, Unlabeled};
pub use source::files::{Files, Summary, latest_versions, open, open_all_columns, open_at};
pub use source::frame::{Frame, is_frame};
pub use source::inventory::Inventory;
pub use source::lines::Rejects;
pub use source::nested::select_columns;
pub use source::row_numbers::{describe_rows, encode_from_file, row_in_file};
pub use source::safetensors::TensorFile;
pub use source::selector::{permanent_path, selected_path};
pub use source::split::{BatchReader, Dataset, Neighbors, prefetching};
pub use split_reader::SplitReader;
pub use tasks::{EpochBatches, EpochOptions, TaskLayout, TaskReader, permutation, read_epoch};
pub use vectors::{VectorFiles, VectorTarget, Vectors};

/// Maximum number of rows in a chunk from the built-in readers.
const CHUNK_ROWS_MAX: usize = 1024;
/// A text chunk ends once it reaches this many bytes, regardless of its row count.
const CHUNK_BYTES_MAX: usize = 4 << 20;
/// Ends the message about a malformed record, if the schema has a `group`.
const LIST_SKIPPED: &str = ". The rest of its list is skipped too";
