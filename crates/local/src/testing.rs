//! Helpers for tests: waiting for a condition, and running `psctl`.
//!
//! Build the programs first, with `cargo build --bins`.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::{LocalCluster, binary};

/// How long a blocking wait may take. Only a failing test waits that long, so the limit allows for
/// a very busy machine.
const DEADLINE: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Async conditions usually send requests, so they are polled less often.
const ASYNC_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Calls `poll` until it returns a value, and returns that value. `what` completes the sentence
/// "timed out waiting until ...".
///
/// # Panics
/// Panics after two minutes.
#[track_caller]
pub fn wait_for<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let end = Instant::now() + DEADLINE;
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(Instant::now() < end, "timed out waiting until {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Like [`wait_for`], for a condition without a value.
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(what, || condition().then_some(()));
}

/// Like [`wait_for`], for an async `poll`. `what` completes "timed out waiting for ...".
///
/// # Errors
/// Fails after `deadline`. It does not panic, so that a chaos run can still print its report.
pub async fn wait_for_async<T, F: Future<Output = Option<T>>>(
    what: &str,
    deadline: Duration,
    mut poll: impl FnMut() -> F,
) -> Result<T> {
    let end = Instant::now() + deadline;
    loop {
        if let Some(value) = poll().await {
            return Ok(value);
        }
        ensure!(Instant::now() < end, "timed out after {deadline:?} waiting for {what}");
        tokio::time::sleep(ASYNC_POLL_INTERVAL).await;
    }
}

/// Returns a `psctl` command whose arguments are the words of `line`. It does not inherit the
/// cluster of the shell that runs the tests.
///
/// # Panics
/// Panics if `psctl` has not been built.
#[must_use]
pub fn psctl(line: &str) -> Command {
    let path = binary("psctl", None).expect("`cargo build --bins` has built psctl");
    let mut command = Command::new(path);
    command.args(line.split_whitespace()).stdin(Stdio::null());
    command.env_remove("DOWNPOUR_COORDINATORS").env_remove("DOWNPOUR_LOCAL");
    command
}

impl LocalCluster {
    /// Like [`psctl`], for a command that connects to this cluster.
    #[must_use]
    pub fn psctl(&self, line: &str) -> Command {
        let mut command = psctl(line);
        command.env("DOWNPOUR_COORDINATORS", self.coordinator_addresses());
        command
    }
}

/// What a program has printed, and how it has ended.
#[derive(Debug)]
pub struct Output {
    /// The exit status, or `None` if a signal killed the program.
    pub code: Option<i32>,
    /// The standard output.
    pub stdout: String,
    /// The standard error.
    pub stderr: String,
    /// The command line, for failure messages.
    command: String,
}

/// Runs `command` to its end.
///
/// # Panics
/// Panics if the program cannot be started.
#[track_caller]
pub fn run(command: &mut Command) -> Output {
    let output = match command.output() {
        Ok(output) => output,
        Err(error) => panic!("cannot start {command:?}: {error}"),
    };
    Output {
        code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        command: format!("{command:?}"),
    }
}

impl Output {
    /// Asserts that the program has succeeded, and returns its stdout.
    #[track_caller]
    pub fn success(&self) -> &str {
        assert_eq!(self.code, Some(0), "{}\n{}", self.command, self.stderr);
        &self.stdout
    }

    /// Asserts that the program has succeeded and printed exactly one JSON value, and returns it.
    #[track_caller]
    pub fn json(&self) -> Value {
        match serde_json::from_str(self.success()) {
            Ok(value) => value,
            Err(error) => panic!("{}: stdout is not JSON: {error}\n{}", self.command, self.stdout),
        }
    }

    /// Asserts that the program has failed and left stdout empty. Returns its exit status and
    /// stderr.
    #[track_caller]
    pub fn failure(self) -> (Option<i32>, String) {
        assert_ne!(self.code, Some(0), "{} succeeded\n{}", self.command, self.stderr);
        assert_eq!(self.stdout, "", "{} failed but wrote to stdout", self.command);
        (self.code, self.stderr)
    }
}
