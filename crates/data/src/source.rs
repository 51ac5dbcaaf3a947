//! Finds data files, divides them into splits and decodes them into Arrow batches.
//!
//! `discover` expands paths into files, with `selector` and `delta`. `survey` examines each file,
//! and `files` plans and opens the splits. All I/O goes through `storage`.

pub(crate) mod aliases;
mod avro;
mod avro_file;
pub(crate) mod bucket;
mod csv;
pub(crate) mod delta;
mod dialect;
pub(crate) mod discover;
pub(crate) mod files;
pub(crate) mod format;
pub(crate) mod frame;
mod header;
mod iceberg;
pub(crate) mod inventory;
mod json;
mod kept;
mod libfm;
pub(crate) mod lines;
pub(crate) mod messages;
pub(crate) mod nested;
mod parquet;
mod record;
mod record_file;
mod rest;
pub(crate) mod row_numbers;
pub(crate) mod safetensors;
pub(crate) mod selector;
pub(crate) mod spark;
pub(crate) mod split;
pub(crate) mod storage;
mod survey;
mod table_formats;
mod text;
mod tfrecord;
