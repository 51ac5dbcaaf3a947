//! Tests of checkpoints in directories and buckets.

mod files;
mod history;
mod purge;
mod python;
mod s3;
mod support;
