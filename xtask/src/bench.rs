//! The list of benchmarks. Each is a program with options of its own, which `cargo xtask bench`
//! builds, installs and runs.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::Command;

use crate::sdk::{Environment, STREAM_PACKAGES};
use crate::{Result, cluster, process};

pub(crate) struct Benchmark {
    pub(crate) name: &'static str,
    description: &'static str,
    prepare: fn(&Build<'_>) -> Result<Command>,
}

pub(crate) static BENCHMARKS: [Benchmark; 18] = [
    Benchmark {
        name: "python",
        description: "the Python package against one PyTorch process",
        prepare: |build| build.on_wheel("python_sdk.py", &[]),
    },
    Benchmark {
        name: "wide",
        description: "features of the package, each against what a user would otherwise use",
        prepare: |build| build.on_wheel("wide.py", &[WIDE]),
    },
    Benchmark {
        name: "peers",
        description: "the same against DistributedDataParallel, TorchRec and TensorFlow",
        prepare: |build| {
            let mut python = build.on_wheel("peers.py", &[])?;
            python.arg("--tensorflow-python").arg(build.peer("tensorflow", TENSORFLOW)?.python());
            python.arg("--torchrec-python").arg(build.peer("torchrec", TORCHREC)?.python());
            Ok(python)
        },
    },
    Benchmark {
        name: "cluster",
        description: "speed against workers, on a scale model of machines and their links",
        prepare: |build| build.on_wheel("cluster.py", &["matplotlib"]),
    },
    Benchmark {
        name: "loss",
        description: "a server that loses packets: the time until it is named, and the speed",
        prepare: |build| build.on_wheel("loss.py", &[]),
    },
    Benchmark {
        name: "quality",
        description: "the ready models against libraries and baselines, and one worker against many",
        prepare: |build| build.on_wheel("quality.py", &["duckdb implicit lightgbm pandas pip"]),
    },
    Benchmark {
        name: "size",
        description: "many files, wide rows, hundreds of tables, and exports of large models",
        prepare: |build| build.on_wheel("size.py", &["onnx onnxruntime pandas psutil"]),
    },
    Benchmark {
        name: "prepare",
        description: "the CPU time and memory for preparing a log, against its size",
        prepare: |build| build.on_wheel("prepare.py", &["duckdb"]),
    },
    Benchmark {
        name: "tables",
        description: "the servers' CPU time and memory for many tables, against one table",
        prepare: |build| build.on_wheel("tables.py", &[]),
    },
    Benchmark {
        name: "overhead",
        description: "the CPU time of many shards against few, and of an idle cluster",
        prepare: |build| build.on_wheel("overhead.py", &[]),
    },
    Benchmark {
        name: "feed",
        description: "how well a worker feeds an accelerator",
        prepare: |build| build.on_wheel("feed.py", &[]),
    },
    Benchmark {
        name: "step",
        description: "the CPU time of a step's rows, against FBGEMM and a minimal server",
        prepare: |build| {
            let mut python = build.on_wheel("step.py", &[])?;
            python.arg("--peer-python").arg(build.peer("fbgemm", FBGEMM)?.python());
            Ok(python)
        },
    },
    Benchmark {
        name: "device",
        description: "the CPU time of each thread in a step on a GPU; needs no GPU",
        prepare: |build| build.on_wheel("device.py", &[TORCH_WITH_CUDA]),
    },
    Benchmark {
        name: "serve",
        description: "the model server against PyTorch behind FastAPI",
        prepare: |build| build.on_programs("serve.py", FASTAPI),
    },
    Benchmark {
        name: "recommend",
        description: "the model server's top k against faiss, and its ranking of candidates",
        prepare: |build| build.on_wheel("recommend.py", &["faiss-cpu==1.16.1 onnx onnxscript"]),
    },
    Benchmark {
        name: "stream",
        description: "training from Kafka: speed, freshness, and updates under faults",
        prepare: |build| build.on_wheel("stream.py", &[STREAM_PACKAGES]),
    },
    Benchmark {
        name: "state",
        description: "drains, checkpoints and recovery, against the disk and a bare socket",
        prepare: |build| build.native("state"),
    },
    Benchmark {
        name: "coordinator",
        description: "a coordinator with up to 200 simulated servers and 2,000 workers",
        prepare: |build| build.native("coordinator"),
    },
];

const FASTAPI: &str = "fastapi==0.168.5 httptools==0.9.0 numpy orjson==3.13.0 safetensors \
                       torch==2.11.0 uvicorn==0.58.0 uvloop==0.24.0";
const WIDE: &str = "duckdb onnx onnxruntime onnxscript pandas polars safetensors scikit-learn \
                    tritonclient[grpc]";
/// Unlike `==`, `===` does not accept the CPU build, whose version ends in `+cpu`.
const TORCH_WITH_CUDA: &str = "torch===2.11.0";
const TENSORFLOW: &[&str] = &["tensorflow-cpu==2.22.1"];
/// Each FBGEMM imports with only one version of PyTorch.
const FBGEMM: &[&str] = &["fbgemm-gpu-cpu==1.6.0 numpy pyarrow torch==2.11.0"];
/// TorchRec depends on the CUDA build of FBGEMM, so it is installed without its dependencies.
const TORCHREC: &[&str] = &[
    "torch==2.11.0 fbgemm-gpu-cpu==1.6.0 iopath numpy pyre-extensions tensordict \
     torchmetrics==1.0.3 setuptools==80.9.0 tqdm",
    "--no-deps torchrec==1.6.1",
];

/// Returns the name and description of every benchmark, for the help.
pub(crate) fn list() -> String {
    let line =
        |benchmark: &Benchmark| format!("  {:13}{}\n", benchmark.name, benchmark.description);
    format!("Benchmarks:\n{}", String::from_iter(BENCHMARKS.iter().map(line)))
}

/// Runs the benchmark that the first word names, and passes the other words to it.
pub(crate) fn run(root: &Path, profile: &str, words: &[OsString]) -> Result<()> {
    let (name, args) = words.split_first().ok_or_else(list)?;
    process::exec(prepare(root, profile, name)?.args(args))
}

/// Builds and installs what a benchmark needs, and returns its command.
pub(crate) fn prepare(root: &Path, profile: &str, name: &OsStr) -> Result<Command> {
    let benchmark = BENCHMARKS.iter().find(|benchmark| name == benchmark.name);
    let name = name.display();
    let benchmark =
        benchmark.ok_or_else(|| format!("there is no benchmark `{name}`\n\n{}", list()))?;
    (benchmark.prepare)(&Build { root, profile })
}

/// The build of Downpour that a benchmark measures.
struct Build<'a> {
    root: &'a Path,
    profile: &'a str,
}

impl Build<'_> {
    /// Prepares a subcommand of `downpour-bench`.
    fn native(&self, name: &str) -> Result<Command> {
        let program = "downpour-bench";
        let mut command = cluster::build(self.root, self.profile, &[program], program)?;
        command.arg(name);
        Ok(command)
    }

    /// Prepares a script that imports the Python package.
    fn on_wheel(&self, script: &str, installs: &[&str]) -> Result<Command> {
        let environment = Environment::with_wheel(self.root, self.profile)?;
        installs.iter().try_for_each(|packages| environment.install(packages))?;
        Ok(run_script(&environment, script))
    }

    /// Prepares a script that runs the Rust programs.
    fn on_programs(&self, script: &str, packages: &str) -> Result<Command> {
        cluster::build(self.root, self.profile, &cluster::PROGRAMS, "psctl")?;
        let mut python = run_script(&self.peer("bench", &[packages])?, script);
        python.arg("--bin-dir").arg(process::binaries(self.profile)?);
        Ok(python)
    }

    fn peer(&self, name: &str, installs: &[&str]) -> Result<Environment<'_>> {
        let environment = Environment::create(self.root, name)?;
        installs.iter().try_for_each(|packages| environment.install(packages))?;
        Ok(environment)
    }
}

fn run_script(environment: &Environment<'_>, script: &str) -> Command {
    let mut python = environment.command("python");
    python.arg(Path::new("bench").join(script));
    python
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_benchmark_is_refused_with_the_list() {
        let error = run(Path::new("."), "demo", &["pyhton".into()]).unwrap_err();
        assert!(error.contains("pyhton") && error.contains("  python "), "{error}");
    }
}
