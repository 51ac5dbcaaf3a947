//! `psctl`, the command-line tool for operators.
//!
//! Each leaf command is a file `commands/<noun>/<verb>.rs` with its arguments and a `run` function.
//! Cluster responses are converted to [`model`] types, which [`output`] prints as JSON or as
//! tables. Data goes to stdout and everything else to stderr. The exit status is 0 for success, 1
//! for failure, 2 for a usage error and 3 if a requested condition was not met.

#![forbid(unsafe_code)]
#![deny(clippy::print_stderr)]

#[macro_use(tell)]
extern crate downpour_psctl;

use std::process::ExitCode;

use clap::Parser as _;

mod cli;
mod commands;
mod model;
mod output;
mod plan;

/// A push makes many small allocations per shard at once, which are much cheaper with mimalloc
/// (docs/benchmarks.md).
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    match cli::Cli::parse().run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if output::is_broken_pipe(&error) => ExitCode::SUCCESS,
        Err(error) => {
            tell!("psctl: {error:#}");
            match error.downcast_ref() {
                Some(cli::Exit::Usage(_)) => ExitCode::from(2),
                Some(cli::Exit::Condition(_)) => ExitCode::from(3),
                None => ExitCode::FAILURE,
            }
        }
    }
}
