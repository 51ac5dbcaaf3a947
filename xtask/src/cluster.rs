//! The `demo`, `train`, `bench` and `chaos` commands. Each builds the binaries and then executes
//! `psctl` or `downpour-chaos`, which starts a local cluster, runs the workload and shuts down.

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

use crate::cli::{Bench, Output};
use crate::{Result, libtorch, process};

/// The packages of a cluster. `psctl local` looks for the other binaries in its own directory.
const PACKAGES: [&str; 3] = ["downpour-coordinator", "downpour-ps", "downpour-psctl"];
/// The worker package, which needs LibTorch.
const WORKER: &str = "downpour";
const CHAOS: &str = "downpour-chaos-tests";
const DATA: &str = "downpour-data";

/// The `psctl` arguments of the demo. Paths are relative to the repository root.
const DEMO: &str = "local --coordinators 3 --servers 2 --workers 2 --replicas 2 -- \
                    train --model deepfm --schema data/datasets/census-income.toml \
                    --train data/datasets/census-income/train.parquet \
                    --test data/datasets/census-income/test.parquet --batch-size 512 --epochs 3 \
                    --hidden 64,32 --lr-table 0.02 --initial-accumulator 0.01 --lr-dense 0.002";

pub(crate) fn demo(root: &Path, output: Output) -> Result<()> {
    eprintln!(
        "This demo trains DeepFM on the bundled Census-Income dataset, using a local cluster \
         of 3 coordinators, 2 parameter servers and 2 workers.\n\
         \x20 download  LibTorch (544 MB) and Rust crates (100 MB), unless already cached\n\
         \x20 disk      up to 3 GB in .cache/ and target/\n\
         \x20 time      on 2 cores, 6 to 13 min to compile (first run only) and 15 s to train"
    );
    let mut psctl = psctl(root, "demo", true)?;
    if output == Output::Json {
        psctl.args(["-o", "json"]);
    }
    process::exec(psctl.args(DEMO.split_whitespace()))
}

pub(crate) fn train(root: &Path, args: &[OsString]) -> Result<()> {
    process::exec(psctl(root, "demo", true)?.arg("local").args(args))
}

/// Uses release binaries, because the results are published.
pub(crate) fn bench(root: &Path, bench: Bench) -> Result<()> {
    let mut psctl = psctl(root, "release", bench.train)?;
    if bench.output == Output::Json {
        psctl.args(["-o", "json"]);
    }
    psctl.args(["bench", "all", "--local"]);
    psctl.args(bench.quick.then_some("--quick")).args(bench.train.then_some("--train"));
    process::exec(&mut psctl)
}

/// Uses release binaries, so that timing matches production.
pub(crate) fn chaos(root: &Path, args: &[OsString]) -> Result<()> {
    let needs_worker = args.iter().any(|arg| arg == "workers" || arg == "--scenario=workers");
    if needs_worker {
        libtorch::ensure(root)?;
    }
    let training = [DATA, WORKER].into_iter().filter(|_| needs_worker);
    let packages = PACKAGES.iter().copied().chain([CHAOS]).chain(training);
    process::exec(build(root, "release", packages, "downpour-chaos")?.args(args))
}

fn psctl(root: &Path, profile: &str, with_worker: bool) -> Result<Command> {
    if with_worker {
        libtorch::ensure(root)?;
    }
    let packages = PACKAGES.iter().copied().chain(with_worker.then_some(WORKER));
    build(root, profile, packages, "psctl")
}

/// Builds `packages` and returns a command that runs `program`.
fn build<'a>(
    root: &Path,
    profile: &str,
    packages: impl Iterator<Item = &'a str>,
    program: &str,
) -> Result<Command> {
    let packages: Vec<&str> = packages.collect();
    eprintln!("Building {}", packages.join(", "));
    let packages = packages.iter().flat_map(|package| ["--package", package]);
    let mut cargo = process::cargo(root);
    process::run(cargo.args(["build", "--locked", "--bins", "--profile", profile]).args(packages))?;
    Ok(process::command(root, process::binaries(profile)?.join(program)))
}
