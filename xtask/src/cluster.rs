//! The `demo`, `train`, `bench` and `chaos` commands. Each builds the binaries and then executes
//! a program that starts a local cluster, runs the workload and shuts down.

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

use crate::cli::{Bench, Output};
use crate::{Result, libtorch, onnxruntime, process, python, sdk};

/// The binaries of a cluster. `psctl local` looks for the others in its own directory.
const CLUSTER: [&str; 3] = ["downpour-coordinator", "downpour-ps", "psctl"];
const WORKER: &str = "downpour-worker";
const BENCH_WORKER: &str = "downpour-bench-worker";
const GENERATOR: &str = "downpour-gen";
const SERVE: &str = "downpour-serve";
const BENCH: &str = "downpour-bench";
const CHAOS: &str = "downpour-chaos";
/// The other programs that users run.
const PROGRAMS: [&str; 3] = [WORKER, GENERATOR, SERVE];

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
         \x20 time      on 2 cores, about 8 min to compile (first run only) and 15 s to train"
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

/// Runs the benchmark that `bench` selects. All use the release profile, which users install.
pub(crate) fn bench(root: &Path, bench: &Bench) -> Result<()> {
    let mut command = match bench {
        Bench { python: true, .. } => sdk::bench(root, bench, "bench/python_sdk.py")?,
        Bench { peers: true, .. } => sdk::bench_peers(root, bench)?,
        Bench { feed: true, .. } => sdk::bench_feed(root, bench)?,
        Bench { stream: true, .. } => sdk::bench_stream(root, bench)?,
        Bench { recommend: true, .. } => sdk::bench_recommend(root, bench)?,
        Bench { workers: true, .. } => sdk::bench(root, bench, "bench/workers.py")?,
        Bench { data: true, .. } => bench_data(root, bench)?,
        Bench { serve: true, .. } => bench_serve(root, bench)?,
        Bench { memory: true, .. } => bench_memory(root, bench)?,
        Bench { state: true, .. } => bench_state(root, bench)?,
        Bench { coordinator: true, .. } => bench_coordinator(root, bench)?,
        _ => bench_throughput(root, bench)?,
    };
    if bench.output == Output::Json {
        command.args(["-o", "json"]);
    }
    process::exec(&mut command)
}

fn bench_throughput(root: &Path, bench: &Bench) -> Result<Command> {
    let binaries: &[&str] = if bench.train { &[BENCH, BENCH_WORKER] } else { &[BENCH] };
    let mut command = downpour_bench(root, binaries, "all")?;
    command.arg("--local");
    command.args(bench.quick.then_some("--quick")).args(bench.train.then_some("--train"));
    Ok(command)
}

fn bench_data(root: &Path, bench: &Bench) -> Result<Command> {
    python::check()?;
    let mut python = process::command(root, "python3");
    python.env("PYTHONPATH", python::ensure(root)?);
    let mut command = script(root, python, "bench/data.py")?;
    if bench.quick {
        command.args(["--rows=200000", "--rounds=1"]);
    }
    Ok(command)
}

fn bench_serve(root: &Path, bench: &Bench) -> Result<Command> {
    let mut command = script(root, sdk::with_fastapi(root)?, "bench/serve.py")?;
    command.args(bench.quick.then_some("--quick"));
    Ok(command)
}

fn bench_memory(root: &Path, bench: &Bench) -> Result<Command> {
    python::check()?;
    let mut command = script(root, process::command(root, "python3"), "bench/memory.py")?;
    command.args(bench.quick.then_some("--quick"));
    Ok(command)
}

fn bench_state(root: &Path, bench: &Bench) -> Result<Command> {
    let mut command = downpour_bench(root, &[BENCH], "state")?;
    let mib = bench.mib.or_else(|| bench.quick.then_some(256));
    command.args(mib.map(|mib| format!("--mib={mib}")));
    if let Some(dir) = &bench.bin_dir {
        // The benchmark runs in the root of the repository.
        let dir =
            std::path::absolute(dir).map_err(|error| format!("invalid --bin-dir: {error}"))?;
        command.arg("--bin-dir").arg(dir);
    }
    Ok(command)
}

fn bench_coordinator(root: &Path, bench: &Bench) -> Result<Command> {
    let mut command = downpour_bench(root, &[BENCH], "coordinator")?;
    if bench.quick {
        command.args(["--size=50,500,1024", "--steady=4s"]);
    }
    Ok(command)
}

fn downpour_bench(root: &Path, binaries: &[&str], subcommand: &str) -> Result<Command> {
    let mut command = build(root, "release", binaries, BENCH)?;
    command.arg(subcommand);
    Ok(command)
}

fn script(root: &Path, mut python: Command, path: &str) -> Result<Command> {
    build(root, "release", &PROGRAMS, "psctl")?;
    python.args([path, "--bin-dir"]).arg(process::binaries("release")?);
    Ok(python)
}

/// Uses release binaries, so that timing matches production. The soak test uses the wheel.
pub(crate) fn chaos(root: &Path, args: &[OsString]) -> Result<()> {
    let selects = |scenario: &str| {
        args.windows(2).any(|pair| pair[0] == "--scenario" && pair[1] == scenario)
            || args.contains(&format!("--scenario={scenario}").into())
    };
    if selects("soak") {
        return process::exec(sdk::with_kafka(root)?.arg("chaos-tests/soak.py").args(args));
    }
    let binaries: &[&str] =
        if selects("workers") { &[CHAOS, GENERATOR, BENCH_WORKER] } else { &[CHAOS] };
    process::exec(build(root, "release", binaries, "downpour-chaos")?.args(args))
}

/// Builds the binaries of a cluster and `extra`, and returns a command that runs `program`.
fn build(root: &Path, profile: &str, extra: &[&str], program: &str) -> Result<Command> {
    let names = [&CLUSTER, extra].concat();
    if names.contains(&WORKER) || names.contains(&BENCH_WORKER) {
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
