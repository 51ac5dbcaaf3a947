//! What a newcomer or CI runs: `cargo xtask <command>`.
//!
//! Follow one command: [`cli`] parses it, [`libtorch`] makes sure that LibTorch is there (through
//! [`wheels`], which downloads pinned wheels), [`process`] runs the compiler and the programs.
//! [`gate`] is `cargo xtask test`, step by step; [`tidy`] holds its rules about the text of the
//! repository ([`rules`]: that each rule of the protocol names its tests), [`kubernetes`] checks `deploy/k8s`. [`cluster`] is `demo`, `train`, `bench` and `chaos`;
//! [`sim`] builds the simulation.

mod cli;
mod cluster;
mod gate;
mod kubernetes;
mod libtorch;
mod process;
mod python;
mod rules;
mod sim;
mod tidy;
mod wheels;

use std::path::Path;
use std::process::ExitCode;

use cli::Command;

/// What went wrong, for a person. Nothing here is recovered from, so a type would tell no more.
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
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask lies in the workspace");
    match command {
        Command::Demo { output } => cluster::demo(root, output)?,
        Command::Train { args } => cluster::train(root, &args)?,
        Command::Bench(bench) => cluster::bench(root, bench)?,
        Command::Chaos { args } => cluster::chaos(root, &args)?,
        Command::Sim { args } => process::exec(sim::built(root)?.args(args))?,
        Command::Test { list: true, .. } => {
            gate::STEPS.iter().for_each(|step| println!("{:10} {}", step.name, step.what));
        }
        Command::Test { only, .. } => gate::run(root, &gate::select(only))?,
        Command::Libtorch => {
            eprintln!("LibTorch is ready in {}", libtorch::ensure(root)?.display());
        }
    }
    Ok(())
}
