//! `downpour-bench`: the benchmarks of the servers and the coordinator, which train no model.

#![deny(unsafe_code)]

#[macro_use(print_status)]
extern crate downpour_psctl;

use std::process::ExitCode;

use clap::{Parser, Subcommand, ValueEnum};
use downpour_psctl::cli::exit_code;
use downpour_psctl::output::Format;

mod coordinator;
mod state;

/// The allocator of `psctl`, so that the clients here perform as those of `psctl bench`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Measure the servers and the coordinator
#[derive(Debug, Parser)]
#[command(name = "downpour-bench", version, max_term_width = 120)]
struct Cli {
    /// Output format
    #[arg(short, long, global = true, value_enum, value_name = "FORMAT", default_value_t)]
    output: Format,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    State(state::Args),
    Coordinator(coordinator::Args),
}

fn main() -> ExitCode {
    let Cli { output, command } = Cli::parse();
    let result = match command {
        Command::State(args) => state::run(&args, output),
        Command::Coordinator(args) => coordinator::run(&args, output),
    };
    exit_code("downpour-bench", result)
}

/// Returns the command-line spelling of an option's value.
fn value_name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}
