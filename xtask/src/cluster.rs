//! The `demo`, `train` and `chaos` commands. Each builds the binaries and then executes
//! a program that starts a local cluster, runs the workload and shuts down.

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

use crate::cli::Output;
use crate::{Result, libtorch, onnxruntime, process, sdk};

/// The binaries of a cluster. `psctl local` looks for the others in its own directory.
const CLUSTER: [&str; 3] = ["downpour-coordinator", "downpour-ps", "psctl"];
const WORKER: &str = "downpour-worker";
const CHAOS_WORKER: &str = "downpour-chaos-worker";
const GENERATOR: &str = "downpour-gen";
const SERVE: &str = "downpour-serve";
const CHAOS: &str = "downpour-chaos";
/// The other programs that users run.
pub(crate) const PROGRAMS: [&str; 3] = [WORKER, GENERATOR, SERVE];

/// The `psctl` arguments of the demo. Paths are relative to the repository root.
const DEMO: &str = "local --coordinators 3 --servers 2 --workers 2 --replicas 2 -- \
                    train --model deepfm --schema data/datasets/census-income.toml \
                    --train data/datasets/census-income/train.parquet \
                    --test data/datasets/census-income/test.parquet --batch-size 512 --epochs 3 \
                    --set model.hidden=[64,32] sparse.lr=0.02 sparse.initial_accumulator=0.01 \
                    dense.lr=0.002";

pub(crate) fn demo(root: &Path, output: Output) -> Result<()> {
    eprintln!(
        "This demo trains DeepFM on the bundled Census-Income dataset, using a local cluster \
         of 3 coordinators, 2 parameter servers and 2 workers.\n\
         \x20 download  LibTorch (544 MB) and Rust crates (100 MB), unless already cached\n\
         \x20 disk      up to 3 GB in .cache/ and target/\n\
         \x20 time      tens of CPU minutes to compile (first run only), and 15 s to train on \
         2 cores; see docs/getting-started/installation.md#build-time"
    );
    let mut psctl = build(root, "demo", &PROGRAMS, "psctl")?;
    if output == Output::Json {
        psctl.args(["-o", "json"]);
    }
    process::exec(psctl.args(DEMO.split_whitespace()))
}

pub(crate) fn train(root: &Path, args: &[OsString]) -> Result<()> {
    process::exec(build(root, "demo", &PROGRAMS, "psctl")?.arg("local").args(args))
}

/// Uses release binaries, so that timing matches production. The Python scenarios use the wheel.
pub(crate) fn chaos(root: &Path, args: &[OsString]) -> Result<()> {
    let selects = |scenario: &str| {
        args.windows(2).any(|pair| pair[0] == "--scenario" && pair[1] == scenario)
            || args.contains(&format!("--scenario={scenario}").into())
    };
    if let Some(scenario) = ["soak", "reshard"].into_iter().find(|scenario| selects(scenario)) {
        let script = format!("chaos-tests/{scenario}.py");
        return process::exec(sdk::with_kafka(root)?.arg(script).args(args));
    }
    let binaries: &[&str] =
        if selects("workers") { &[CHAOS, GENERATOR, CHAOS_WORKER] } else { &[CHAOS] };
    process::exec(build(root, "release", binaries, "downpour-chaos")?.args(args))
}

/// Builds the binaries of a cluster and `extra`, and returns a command that runs `program`.
pub(crate) fn build(root: &Path, profile: &str, extra: &[&str], program: &str) -> Result<Command> {
    let names = [&CLUSTER, extra].concat();
    if names.contains(&WORKER) || names.contains(&CHAOS_WORKER) {
        libtorch::ensure(root)?;
        onnxruntime::ensure(root)?;
    }
    eprintln!("Building {}", names.join(", "));
    let mut cargo = process::cargo(root);
    // Only the named binaries are built. Selecting the workspace gives each library the same
    // features in every command, so no command compiles one again.
    cargo.args(["build", "--locked", "--workspace", "--profile", profile]);
    process::run(cargo.args(names.iter().flat_map(|name| ["--bin", name])))?;
    Ok(process::command(root, process::binaries(profile)?.join(program)))
}
