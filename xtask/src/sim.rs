//! Builds and runs the simulator. Its `sim` feature replaces clocks, networks and disks in
//! Downpour's crates. All other libraries are those of the tests.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::thread;

use crate::steps::Tier;
use crate::{Result, process};

/// The first seed runs twice, to show that a run can be repeated. The last one reshards a job.
const DEFAULT_SEEDS: [u64; 5] = [1, 1, 2, 3, 6];
const FULL_SEEDS: &str = "1..21";
/// For each planted bug, a seed that is known to find it. A missing or outdated entry only costs
/// time: the step then searches [`SEARCH_SEEDS`] and prints the seed to enter here.
const KNOWN_SEEDS: &[(&str, u64)] = &[
    ("ack-before-backup", 2),
    ("repeat-before-commit", 9),
    ("skip-fence-and-catch-up", 3),
    ("promote-outsider", 2),
    ("keep-incarnation", 3),
    ("drop-closed-mark", 1),
    ("send-before-disk", 8),
    ("stale-checkpoint", 2),
    ("torn-snapshot-slots", 2),
    ("forget-dedup-table", 1),
    ("forget-isolation", 4),
    ("ignore-min-in-sync", 5),
    ("close-only-newest", 4),
    ("reuse-session-numbers", 1),
    ("retry-only-last-shard", 18),
    ("roll-back-too-early", 4),
    ("skip-rate-change", 1),
    ("forget-removals", 4),
    ("forget-admission-counts", 1),
    ("local-rounding", 2),
    ("damp-only-on-primary", 1),
    ("forget-leads", 1),
    ("forget-ramp", 1),
    ("keep-task-offset", 1),
    ("accept-other-cluster", 1),
    ("keep-writing-after-takeover", 1),
    ("newest-name-wins", 1),
    ("ignore-marks", 2),
    ("forget-marks", 2),
    ("accept-stale-cut", 2),
    ("forget-late-tasks", 2),
    ("roll-back-alone", 2),
    ("finish-abandoned-part", 1),
    ("keep-stalled-session", 1),
    ("write-into-checkpoint", 1),
    ("replace-under-worker", 1),
    ("keep-slow-primary", 1),
    ("push-after-seal", 6),
    ("reshard-without-base", 6),
    ("ignore-roster", 1),
    ("apply-overflow", 1),
    ("count-stops", 1),
    ("install-stale-row", 1),
    ("snapshot-misses-spilled-row", 10),
    ("ignore-row-checksum", 2),
    ("revive-deleted-rows", 1),
    ("forget-deletions", 1),
];
const SEARCH_SEEDS: &str = "1..101";
/// The prefix of failures in which a process was killed or did not start. These do not count as
/// invariant violations.
const PROCESS_FAILURE: &str = "the process ";

/// Builds the simulator and returns its path. Optimizing it pays only for the many runs of the full
/// tier.
pub(crate) fn build(root: &Path, tier: Tier) -> Result<PathBuf> {
    eprintln!("Building downpour-sim");
    process::run(&mut build_command(root, tier))?;
    let directory = if tier == Tier::Full { "sim" } else { "debug" };
    Ok(process::binaries(directory)?.join("downpour-sim"))
}

fn build_command(root: &Path, tier: Tier) -> Command {
    let mut cargo = process::linting_cargo(root);
    cargo.args(["build", "--locked", "--bin=downpour-sim", "--features=downpour-sim/sim"]);
    match tier {
        Tier::Default => cargo.arg("--workspace"),
        Tier::Full => cargo.args(["--package=downpour-sim", "--profile=sim"]),
    };
    cargo
}

/// Returns a command that runs `program` only on cores that nothing else needs.
fn when_idle(root: &Path, program: impl AsRef<OsStr>) -> Command {
    let mut nice = process::command(root, "nice");
    nice.args(["-n", "19"]).arg(program);
    nice
}

/// A build of the default tier's simulator, on the cores that the Rust tests leave idle.
pub(crate) struct BackgroundBuild(Child);

impl BackgroundBuild {
    pub(crate) fn start(root: &Path) -> Result<Self> {
        let cargo = build_command(root, Tier::Default);
        let mut build = when_idle(root, cargo.get_program());
        build.args(cargo.get_args()).envs([process::CLIPPY_WRAPPER]).stderr(Stdio::null());
        let child = build.spawn().map_err(|error| format!("cannot start cargo: {error}"))?;
        Ok(Self(child))
    }

    pub(crate) fn is_finished(&mut self) -> bool {
        !matches!(self.0.try_wait(), Ok(None))
    }

    /// Waits for the build, and starts the simulations.
    pub(crate) fn simulate(mut self, root: &Path) -> Result<Background> {
        // If the build has failed, the next one shows why.
        _ = self.0.wait();
        Background::start(root)
    }
}

impl Drop for BackgroundBuild {
    fn drop(&mut self) {
        _ = self.0.kill();
    }
}

/// The simulations of the default tier. Their time is virtual, so they can run at the lowest
/// priority, on the cores that the other tests leave idle.
pub(crate) struct Background(Vec<(u64, Child, PathBuf)>);

impl Background {
    fn start(root: &Path) -> Result<Self> {
        let program = build(root, Tier::Default)?;
        process::deny_warnings(&mut build_command(root, Tier::Default))?;
        let mut runs = Self(Vec::new());
        for (index, seed) in DEFAULT_SEEDS.into_iter().enumerate() {
            let log = program.with_extension(format!("{index}.out"));
            let start = || {
                let mut simulator = when_idle(root, &program);
                simulator.args(["--seed", &seed.to_string(), "-o", "json"]);
                simulator.stdout(File::create(&log)?).stderr(Stdio::null()).spawn()
            };
            let child = start().map_err(|error| format!("cannot start the simulator: {error}"))?;
            runs.0.push((seed, child, log));
        }
        Ok(runs)
    }

    pub(crate) fn finish(mut self) -> Result<()> {
        let mut outputs = Vec::new();
        for (seed, child, log) in &mut self.0 {
            let ended = child.wait().and_then(|status| Ok((status, fs::read(log)?)));
            let (status, stdout) = ended.map_err(|error| format!("seed {seed}: {error}"))?;
            let output = Output { status, stdout, stderr: Vec::new() };
            if !status.success() {
                return Err(format!(
                    "`cargo xtask sim --seed {seed}` fails: {}",
                    describe(&output)
                ));
            }
            eprintln!("Seed {seed} passed");
            outputs.push(output);
        }
        eprintln!("The planted bugs were left for `cargo xtask test --full`");
        compare_runs(&outputs[0], &outputs[1])
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.0.iter_mut().for_each(|(_, child, _)| _ = child.kill());
    }
}

/// Runs the `sim` step of `cargo xtask test`.
pub(crate) fn check(root: &Path, tier: Tier) -> Result<()> {
    if tier == Tier::Default {
        return Background::start(root)?.finish();
    }
    let program = build(root, tier)?;
    process::deny_warnings(&mut build_command(root, tier))?;
    let sim = || process::command(root, &program);
    process::run(sim().args(["--seeds", FULL_SEEDS]))?;
    process::run(sim().args(["--crash", "all"]))?;
    let runs = in_parallel(&["1", "1"], |seed| {
        process::output(sim().args(["--seed", seed, "-o", "json"]))
    })?;
    compare_runs(&runs[0], &runs[1])?;

    // Test the simulation itself: it must find every planted bug.
    let bugs = process::stdout(sim().arg("--bugs"))?;
    let bugs = Vec::from_iter(bugs.lines());
    if bugs.is_empty() {
        return Err("the simulator listed no planted bugs".into());
    }
    let search = |bug: &str, seeds: &str| {
        process::output(sim().args([
            "--seeds",
            seeds,
            "--until-found",
            "--plant",
            bug,
            "-o",
            "json",
        ]))
    };
    let found =
        in_parallel(&bugs, |bug| match KNOWN_SEEDS.iter().find(|(name, _)| *name == bug) {
            Some((_, seed)) => Ok(violating_seed(&search(bug, &format!("{seed}..{}", seed + 1))?)),
            None => Ok(None),
        })?;
    for (bug, seed) in bugs.iter().zip(found) {
        if let Some(seed) = seed {
            eprintln!("Seed {seed} found planted bug {bug}");
            continue;
        }
        let output = search(bug, SEARCH_SEEDS)?;
        let seed = violating_seed(&output)
            .ok_or_else(|| format!("planted bug {bug} was not found: {}", describe(&output)))?;
        eprintln!("Seed {seed} found planted bug {bug}; update KNOWN_SEEDS in {}", file!());
    }
    Ok(())
}

/// Calls `run` for each item, on one thread per core, and returns the results in order.
fn in_parallel<T: Send>(items: &[&str], run: impl Fn(&str) -> Result<T> + Sync) -> Result<Vec<T>> {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        let threads: Vec<_> = items
            .chunks(items.len().div_ceil(cores))
            .map(|chunk| scope.spawn(|| Vec::from_iter(chunk.iter().map(|item| run(item)))))
            .collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("a run panicked")).collect()
    })
}

/// Returns the first seed that violated an invariant, given the JSON report of a `--seeds` run.
fn violating_seed(output: &Output) -> Option<u64> {
    let report = String::from_utf8_lossy(&output.stdout);
    let mut failures =
        report.split(r#""seed":"#).filter_map(|rest| rest.split_once(r#","failure":""#));
    let (seed, _) = failures.find(|(_, failure)| !failure.starts_with(PROCESS_FAILURE))?;
    seed.parse().ok().filter(|_| output.status.code() == Some(1))
}

fn describe(output: &Output) -> String {
    let [report, errors] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    format!("{}\n{report}{errors}", output.status)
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
        assert_eq!(violating_seed(&output(exit(1), &report(broken))), Some(2));
        assert_eq!(
            violating_seed(&output(exit(1), &report(&format!("{killed},{broken}")))),
            Some(2)
        );
        assert_eq!(violating_seed(&output(exit(1), &report(killed))), None);
        assert_eq!(violating_seed(&output(exit(0), &report(""))), None);
        // Unknown bug name.
        assert_eq!(violating_seed(&output(exit(2), "")), None);
        // Killed by SIGALRM.
        assert_eq!(violating_seed(&output(14, &report(broken))), None);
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
