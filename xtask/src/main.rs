//! Development tasks, run as `cargo xtask <command>`.
//!
//! - [`cli`] parses the command line, and [`process`] runs cargo and the binaries it builds.
//! - [`cluster`] implements `demo`, `train` and `chaos`; [`sim`] builds the simulator.
//! - [`fuzz`] implements `fuzz` and `asan`, and [`mod@bench`] lists the benchmarks.
//! - [`sdk`] builds, tests and packages the Python package, and builds the docs site.
//! - [`steps`] defines the steps of `cargo xtask test`. [`tidy`] checks the source text, using
//!   [`rules`] for the protocol rules, [`cycles`] for imports and [`features`] for the wheel.
//! - [`changed`] finds the steps and the packages that a change can affect.
//! - [`kubernetes`] checks `deploy/k8s`, and [`mod@reference`] generates `docs/reference`.
//! - [`libtorch`], [`onnxruntime`], [`python`] and [`wheels`] download pinned dependencies.

mod bench;
mod changed;
mod cli;
mod cluster;
mod cycles;
mod features;
mod fuzz;
mod gpu;
mod kubernetes;
mod layers;
mod libtorch;
mod onnxruntime;
mod process;
mod python;
mod reference;
mod rules;
mod sdk;
mod shell;
mod sim;
mod steps;
mod tidy;
mod wheels;

use std::path::Path;
use std::process::ExitCode;

use cli::Command;

/// Errors are plain messages, because they are only ever printed.
type Result<T, E = String> = std::result::Result<T, E>;

fn main() -> ExitCode {
    let command = cli::parse(std::env::args_os().collect()).unwrap_or_else(|error| error.exit());
    match run(command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> Result<()> {
    let root =
        Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask is inside the workspace");
    match command {
        Command::Demo { python: true, output } => sdk::demo(root, output)?,
        Command::Demo { output, .. } => cluster::demo(root, output)?,
        Command::Train { args } => cluster::train(root, &args)?,
        Command::Bench { profile, words } => bench::run(root, &profile, &words)?,
        Command::Chaos { args } => cluster::chaos(root, &args)?,
        Command::Sim { args } => {
            process::exec(process::command(root, sim::build(root, steps::Tier::Full)?).args(args))?;
        }
        Command::K8s { args } => process::exec(kubernetes::cluster_test(root)?.args(args))?,
        Command::Test { list: true, .. } => steps::list(),
        Command::Test { tier, only, changed, .. } => {
            let affected = changed.map(|commit| changed::since(root, &commit)).transpose()?;
            steps::run(root, steps::select(only, tier), tier, affected.flatten())?;
        }
        Command::Pytest { args } => sdk::pytest(root, &args)?,
        Command::Programs => println!("{}", steps::build_programs(root)?.display()),
        Command::Dist => sdk::dist(root)?,
        Command::Gpu { device } => gpu::check(root, &device)?,
        Command::Fuzz { target, minutes } => fuzz::run(root, target.as_deref(), minutes)?,
        Command::Asan => fuzz::asan(root)?,
        Command::Docs => sdk::site(root)?,
        Command::Reference => reference::write(root)?,
        Command::Onnxruntime => {
            eprintln!("ONNX Runtime is ready: {}", onnxruntime::ensure(root)?.display());
        }
        Command::Libtorch => {
            eprintln!("LibTorch is ready in {}", libtorch::ensure(root)?.display());
        }
    }
    Ok(())
}
