//! Runs the device tests and the benchmark on a real GPU, and prints a report in Markdown.

use std::path::Path;

use crate::sdk::{self, Environment};
use crate::{Result, bench, process, steps};

/// Fails if PyTorch cannot use the device. The description has no names of users or machines.
const DESCRIBE: &str = "\
import os, platform, sys, torch
device = torch.zeros(1, device=sys.argv[1]).device
print(f'GPU: {torch.cuda.get_device_name(device)} ({device}, of {torch.cuda.device_count()})')
print(f'PyTorch {torch.__version__}, CUDA {torch.version.cuda}, Python {platform.python_version()}')
print(f'CPU: {len(os.sched_getaffinity(0))} cores, {platform.machine()}')";

/// The same tests as on the stub, of both tiers.
const PYTEST: [&str; 4] = ["-q", "--tb=short", "-m", "(device or cuda) and not cpu"];

/// The `psctl` arguments that train a small model with the Rust worker, up to the device's name.
const RUST_ON_DEVICE: &str = "local --coordinators 1 --servers 1 --workers 1 -o json -- \
    train --model deepfm --schema data/datasets/adult.toml --batch-size 256 --set model.hidden=[32] \
    --train data/datasets/adult/train.parquet --test data/datasets/adult/test.parquet --device";
/// That model reaches about 0.91 on the CPU.
const RUST_AUC_MIN: f64 = 0.89;

/// Runs `cargo xtask gpu`. A part that fails does not stop the others.
pub(crate) fn check(root: &Path, device: &str) -> Result<()> {
    let environment = Environment::for_tests(root, "default")?;
    let machine = process::stdout(environment.command("python").args(["-c", DESCRIBE, device]))
        .map_err(|_| format!("PyTorch cannot use the device {device}; check `nvidia-smi`"))?;
    let commit = process::stdout(process::command(root, "git").args(["describe", "--always"]));
    let commit = commit.unwrap_or_else(|_| "unknown".to_owned());
    let parts = [
        ("Machine", Ok(format!("{machine}Commit: {commit}"))),
        ("Python tests", test_python(root, &environment, device)),
        ("Rust worker", train_rust_worker(root, &environment, device)),
        ("Benchmark", measure(root, device)),
    ];
    println!("# Downpour on a GPU");
    for (title, result) in &parts {
        println!("\n{}", section(title, result));
    }
    if parts.iter().any(|(_, result)| result.is_err()) {
        return Err(format!("Downpour has failed on {device}; please share the report above"));
    }
    Ok(())
}

fn section(title: &str, result: &Result<String>) -> String {
    let (verdict, text) = match result {
        Ok(text) => ("", text),
        Err(error) => (": failed", error),
    };
    format!("## {title}{verdict}\n\n```text\n{}\n```", text.trim_end())
}

fn test_python(root: &Path, environment: &Environment<'_>, device: &str) -> Result<String> {
    sdk::build_module(root)?;
    eprintln!("Running the Python tests on {device}, which takes a few minutes.");
    let mut pytest = environment.command("pytest");
    let output = process::output(pytest.args(PYTEST).env("DOWNPOUR_TEST_DEVICE", device))?;
    let log = String::from_utf8_lossy(&output.stdout);
    eprint!("{log}{}", String::from_utf8_lossy(&output.stderr));
    let summary = summary(&log).to_owned();
    if output.status.success() { Ok(summary) } else { Err(summary) }
}

/// Returns pytest's list of failed and skipped tests, and its totals.
fn summary(log: &str) -> &str {
    match log.rsplit_once("short test summary info") {
        Some((_, rest)) => rest.trim_start_matches([' ', '=', '\n']),
        None => log.lines().next_back().unwrap_or("pytest printed nothing"),
    }
}

fn train_rust_worker(root: &Path, environment: &Environment<'_>, device: &str) -> Result<String> {
    // The worker takes the CUDA libraries from the environment's PyTorch.
    let mut psctl = environment.command(steps::build_programs(root)?.join("psctl"));
    let report = process::stdout(psctl.args(RUST_ON_DEVICE.split_whitespace()).arg(device))?;
    let auc = report
        .split_once("\"test_auc\":")
        .and_then(|(_, rest)| rest.split([',', '}']).next()?.trim().parse::<f64>().ok());
    match auc {
        Some(auc) if auc >= RUST_AUC_MIN => Ok(format!("DeepFM reached an AUC of {auc:.3}")),
        _ => Err(format!("DeepFM did not reach an AUC of {RUST_AUC_MIN}: {report}")),
    }
}

fn measure(root: &Path, device: &str) -> Result<String> {
    let mut benchmark = bench::prepare(root, "demo", "device".as_ref())?;
    process::stdout(benchmark.args(["--device", device]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_has_the_failures_and_the_totals() {
        let failed = "F.\ntraceback\n== short test summary info ==\nFAILED a\n1 failed\n";
        assert_eq!(summary(failed), "FAILED a\n1 failed\n");
        assert_eq!(summary("..\n2 passed\n"), "2 passed");
    }

    #[test]
    fn heading_marks_a_part_that_failed() {
        let failed = section("Tests", &Err("1 failed\n".to_owned()));
        assert_eq!(failed, "## Tests: failed\n\n```text\n1 failed\n```");
    }
}
