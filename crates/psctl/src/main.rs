//! `psctl`, the command-line tool for operators.

#![forbid(unsafe_code)]

use std::process::ExitCode;

/// A push makes many small allocations per shard at once, which are much cheaper with mimalloc.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    downpour_psctl::cli::main(std::env::args_os().collect())
}
