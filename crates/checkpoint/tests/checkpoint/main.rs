//! Tests of checkpoints in directories and buckets.

mod files;
mod history;
mod python;
mod s3;
mod support;
