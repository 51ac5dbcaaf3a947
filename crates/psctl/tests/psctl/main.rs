//! Tests of the `psctl` program.

mod bench;
mod checkpoint;
mod commands;
mod local;
mod scale;
