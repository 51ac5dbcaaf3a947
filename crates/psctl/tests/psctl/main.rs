//! Tests of the `psctl` program.

mod bench;
mod checkpoint;
mod commands;
mod inspect;
mod local;
mod scale;
