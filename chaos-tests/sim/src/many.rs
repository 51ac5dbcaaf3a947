//! Runs seeds in parallel. Each gets its own process, because a panic in a simulated host may abort
//! the process.

use std::process::{Command, ExitCode, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use rustix::time::{ClockId, clock_gettime};

use crate::options::{Options, Run};
use crate::report::{Outcome, Report, print};

pub(crate) fn run(runs: &[Run], options: &Options) -> ExitCode {
    let started = clock_gettime(ClockId::Monotonic);
    let next = AtomicUsize::new(0);
    let outcomes = Mutex::new(Vec::new());
    let found = AtomicBool::new(false);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| {
                loop {
                    let index = next.fetch_add(1, Relaxed);
                    let Some(run) = runs.get(index) else { return };
                    if options.until_found && found.load(Relaxed) {
                        return;
                    }
                    let outcome = child(*run);
                    if let Some(failure) = &outcome.failure {
                        found.store(true, Relaxed);
                        eprintln!("seed {}: {failure}\n  to reproduce: {run}", run.seed);
                    }
                    outcomes.lock().expect("lock is not poisoned").push((index, outcome));
                }
            });
        }
    });
    let mut outcomes = outcomes.into_inner().expect("lock is not poisoned");
    outcomes.sort_by_key(|(index, _)| *index);
    let mut report = Report::default();
    outcomes.into_iter().for_each(|(index, outcome)| report.add(outcome, runs[index]));
    let ended = clock_gettime(ClockId::Monotonic);
    report.seconds =
        (ended.tv_sec - started.tv_sec) as f64 + (ended.tv_nsec - started.tv_nsec) as f64 / 1e9;
    print(&report, options.output);
    if !report.failures.is_empty() {
        return ExitCode::FAILURE;
    }
    // Runs with `--crash` have no other faults, so they are exempt from the coverage check.
    if let Some(what) = report.coverage_gap().filter(|_| runs.iter().all(|run| run.crash.is_none()))
    {
        eprintln!("no invariant was violated, but these seeds had too few {what} to be conclusive");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Simulates `run` in a child process. Failures of the process itself start with "the process",
/// which `cargo xtask test` uses to distinguish them from a detected bug.
fn child(run: Run) -> Outcome {
    let seed = run.seed;
    let failed = |failure: String| Outcome { seed, failure: Some(failure), ..Outcome::default() };
    let mut command = match std::env::current_exe() {
        Ok(program) => Command::new(program),
        Err(error) => return failed(format!("the process cannot find its executable: {error}")),
    };
    command.args(run.args()).args(["-o", "json"]);
    match command.stdin(Stdio::null()).stderr(Stdio::null()).output() {
        Ok(output) => serde_json::from_slice(&output.stdout)
            .unwrap_or_else(|_| failed(format!("the process exited with {}", output.status))),
        Err(error) => failed(format!("the process failed to start: {error}")),
    }
}
