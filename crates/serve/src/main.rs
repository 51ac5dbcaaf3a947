//! The `downpour-serve` model server.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    downpour_serve::cli::main(std::env::args_os().collect())
}
