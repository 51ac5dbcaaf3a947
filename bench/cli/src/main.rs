//! `downpour-bench`: the benchmarks that need code which the shipped binaries do not contain.

#![deny(unsafe_code)]

#[macro_use(print_status)]
extern crate downpour_psctl;

use std::process::ExitCode;

use clap::{Parser, Subcommand, ValueEnum};
use downpour_bench::child::CHILD_ARGS;
use downpour_bench::worker;
use downpour_psctl::cli::exit_code;
use downpour_psctl::output::Format;

mod baseline;
mod commands;
mod coordinator;
mod huge_pages;

/// The allocator of `psctl`, so that benchmark workers perform the same under both programs.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Compare Downpour with baselines, and measure its parts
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
    All(commands::all::Args),
    Baseline(commands::baseline::Args),
    State(commands::state::Args),
    Coordinator(coordinator::Args),
}

fn main() -> ExitCode {
    if std::env::args_os().skip(1).eq(CHILD_ARGS) {
        // A child sends its error to the parent.
        return worker::main(baseline::run_role).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    let Cli { output, command } = Cli::parse();
    let result = match command {
        Command::All(args) => commands::all::run(&args, output),
        Command::Baseline(args) => commands::baseline::run(&args, output),
        Command::State(args) => commands::state::run(&args, output),
        Command::Coordinator(args) => coordinator::run(&args, output),
    };
    exit_code("downpour-bench", result)
}

/// Returns the command-line spelling of an option's value.
fn value_name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}
