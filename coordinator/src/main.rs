//! The coordinator binary.

use std::process::ExitCode;

fn main() -> ExitCode {
    downpour_coordinator::cli::main(std::env::args_os().collect())
}
