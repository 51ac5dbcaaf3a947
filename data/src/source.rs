//! Readers that split files into tasks and decode them into Arrow batches.

pub(crate) mod csv;
pub(crate) mod files;
pub(crate) mod libfm;
pub(crate) mod lines;
pub(crate) mod parquet;
pub(crate) mod safetensors;
pub(crate) mod task;
