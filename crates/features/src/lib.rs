//! Turns rows into model inputs, in the same way for training and for serving.
//!
//! The [`Encoder`] converts a [`Chunk`] of Arrow rows into [`Encoded`] keys, numbers and labels
//! according to a [`Schema`], and [`encode::hash`] defines how a value becomes a key. [`pool`]
//! combines the embeddings of a row's keys, [`filter`] evaluates conditions, and [`drift`] compares
//! rows with earlier ones.
//!
//! This crate reads no data files: `downpour-data` does. See `docs/reference/schema.md` for schema
//! files.

pub mod drift;
pub mod encode;
mod error;
pub mod filter;
pub mod input;
pub mod pool;
pub mod schema;
mod split;

pub use encode::Encoder;
pub use encode::classes::Classes;
pub use encode::encoded::{Encoded, Finished, Keys, Origin};
pub use encode::hash::Salt;
pub use error::{Error, Result, did_you_mean};
pub use schema::{
    Bucket, BucketSpec, ColumnSpec, Columns, CrossSpec, DateOrder, Feature, FileSpec, Format, Keep,
    KeySpec, Label, LabelRule, LabelSpec, Number, NumberSpec, Objective, Parallel, ParallelKind,
    ParallelSpec, Pooling, SamplingCheck, SamplingRate, Schema, Source, Spec, TimeUnit, TimeUnits,
    Transform, UnusedInputs,
};
pub use split::{Chunk, Part, Split, delimited_field};
