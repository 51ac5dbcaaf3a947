//! Workloads for benchmarks and fault-injection tests. The Docker image does not ship this binary.

mod click;
mod click_data;
#[path = "../common/mod.rs"]
mod common;
mod counted;

use std::process::ExitCode;

use clap::Parser;

/// Runs a worker for a benchmark or a fault-injection test
#[derive(Parser)]
#[command(name = "downpour-bench-worker", version)]
enum Command {
    /// Run one worker of `psctl bench train`
    BenchClick(click::Options),
    /// Run one worker of `cargo xtask chaos --scenario workers`
    CountClicks(counted::Options),
}

fn main() -> ExitCode {
    common::init();
    let outcome = match Command::parse() {
        Command::BenchClick(options) => click::run(&options),
        Command::CountClicks(options) => counted::run(&options),
    };
    common::exit(outcome, ExitCode::SUCCESS, ExitCode::FAILURE)
}
