//! Builds and runs the simulator. It replaces clocks, networks and disks at compile time, so it is
//! built separately from everything else.

use std::path::Path;
use std::process::{Command, Output};

use crate::{Result, process};

/// `tokio_unstable` makes the runtime's random choices seedable.
const FLAGS: &str = "--cfg downpour_sim --cfg tokio_unstable";
const PROFILE: &str = "sim";
const SEEDS: &str = "1..21";
/// The seeds to search for a planted bug.
const PLANTED_SEEDS: &str = "1..101";
/// The prefix of failures in which a process was killed or did not start. These do not count as
/// invariant violations.
const PROCESS_FAILURE: &str = "the process ";

/// Builds the simulator and returns a command that runs it.
pub(crate) fn build_simulator(root: &Path) -> Result<Command> {
    eprintln!("Building downpour-sim");
    process::run(&mut build(root)?)?;
    Ok(process::command(root, process::binaries("sim")?.join(PROFILE).join("downpour-sim")))
}

/// Lints while compiling. A separate `cargo clippy` would spend minutes on the dependencies again.
fn build(root: &Path) -> Result<Command> {
    let mut build = process::cargo(root);
    build.args(["build", "--locked", "--package", "downpour-sim", "--profile", PROFILE]);
    build.env("RUSTC_WORKSPACE_WRAPPER", "clippy-driver").env("RUSTFLAGS", FLAGS);
    // A separate target directory keeps these flags from invalidating the regular build.
    build.arg("--target-dir").arg(process::binaries("sim")?);
    Ok(build)
}

/// Fails on any warning. Cargo replays cached warnings when the build is up to date.
fn check_lints(root: &Path) -> Result<()> {
    let again = build(root)?.arg("--quiet").output().map_err(|error| error.to_string())?;
    match again.stderr.is_empty() {
        true => Ok(()),
        false => Err(String::from_utf8_lossy(&again.stderr).into_owned()),
    }
}

/// Runs the `sim` step of `cargo xtask test`.
pub(crate) fn check(root: &Path) -> Result<()> {
    let mut seeds = build_simulator(root)?;
    check_lints(root)?;
    process::run(seeds.args(["--seeds", SEEDS]))?;
    process::run(build_simulator(root)?.args(["--crash", "all"]))?;
    check_determinism(root)?;
    // Test the simulation itself: it must find every planted bug.
    let bugs = build_simulator(root)?.arg("--bugs").output().map_err(|error| error.to_string())?;
    if !bugs.status.success() || bugs.stdout.is_empty() {
        return Err(format!("the simulator listed no planted bugs: {}", describe(&bugs)));
    }
    for bug in String::from_utf8_lossy(&bugs.stdout).lines() {
        let mut run = build_simulator(root)?;
        run.args(["--seeds", PLANTED_SEEDS, "--until-found", "--plant", bug, "-o", "json"]);
        let output = run.output().map_err(|error| error.to_string())?;
        if !found_violation(&output) {
            return Err(format!("planted bug {bug} was not found: {}", describe(&output)));
        }
        eprintln!("Found planted bug {bug}");
    }
    Ok(())
}

/// Returns true if a multi-seed run violated an invariant.
fn found_violation(output: &Output) -> bool {
    let report = String::from_utf8_lossy(&output.stdout);
    let mut failures = report.split(r#""failure":""#).skip(1);
    output.status.code() == Some(1) && failures.any(|failure| !failure.starts_with(PROCESS_FAILURE))
}

fn describe(output: &Output) -> String {
    let [report, errors] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    format!("{}\n{report}{errors}", output.status)
}

fn check_determinism(root: &Path) -> Result<()> {
    let run = || {
        let output = build_simulator(root)?.args(["--seed", "1", "-o", "json"]).output();
        output.map_err(|error| error.to_string())
    };
    compare_runs(&run()?, &run()?)
}

/// Checks that both runs succeeded and printed the same report.
fn compare_runs(first: &Output, second: &Output) -> Result<()> {
    for output in [first, second] {
        if !output.status.success() || output.stdout.is_empty() {
            return Err(format!("seed 1 failed: {}", describe(output)));
        }
    }
    match first.stdout == second.stdout {
        true => Ok(()),
        false => Err("the simulation is not deterministic: two runs of seed 1 differ".into()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::ExitStatus;

    use super::*;

    fn output(status: i32, stdout: &str) -> Output {
        let status = ExitStatus::from_raw(status);
        Output { status, stdout: stdout.into(), stderr: Vec::new() }
    }

    /// Encodes an exit code as a wait(2) status.
    fn exit(code: i32) -> i32 {
        code << 8
    }

    #[test]
    fn only_an_invariant_violation_counts_as_found() {
        let report = |failures: &str| format!(r#"{{"seeds":2,"failures":[{failures}],"cuts":7}}"#);
        let killed =
            r#"{"seed":1,"failure":"the process ended with signal: 14","command":"again"}"#;
        let broken = r#"{"seed":2,"failure":"replicas diverged","command":"again"}"#;
        assert!(found_violation(&output(exit(1), &report(broken))));
        assert!(found_violation(&output(exit(1), &report(&format!("{killed},{broken}")))));
        assert!(!found_violation(&output(exit(1), &report(killed))));
        assert!(!found_violation(&output(exit(0), &report(""))));
        // Unknown bug name.
        assert!(!found_violation(&output(exit(2), "")));
        // Killed by SIGALRM.
        assert!(!found_violation(&output(14, &report(broken))));
    }

    #[test]
    fn determinism_check_rejects_failed_or_empty_runs() {
        let good = output(exit(0), "{}");
        assert_eq!(compare_runs(&good, &good), Ok(()));
        assert!(compare_runs(&good, &output(exit(0), "{ }")).is_err());
        for bad in [output(exit(0), ""), output(exit(1), "{}")] {
            assert!(compare_runs(&bad, &bad).is_err(), "{bad:?}");
        }
    }
}
