//! The `downpour-ps` parameter server.

use std::process::ExitCode;

use downpour_ps::Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    downpour_ps::cli::main(std::env::args_os().collect())
}
