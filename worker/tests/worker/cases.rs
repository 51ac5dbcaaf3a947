//! Regression cases: command lines that run in a temporary copy of `tests/cases/<name>`.
//!
//! Files that several cases use are stored once, in `tests/cases/common`. A case's own file of the
//! same name takes precedence.

#![allow(dead_code, reason = "each topic uses only some of the helpers")]

mod checks;
mod early_stop;
mod inputs;
mod inspect;
mod labels;
mod local;
mod optimizers;
mod predict;
mod schema;
mod storage;
mod warm_start;

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use serde_json::Value;

use crate::support::TestCluster;

/// The coordinator address in the cases' `run.toml`, which is replaced by the test cluster's.
const DEFAULT_COORDINATORS: &str = "127.0.0.1:7070";

/// A copy of a case's files, and the cluster that its commands connect to.
pub(crate) struct Case {
    cluster: Option<TestCluster>,
    dir: tempfile::TempDir,
}

impl Case {
    /// Copies the case's files and starts a cluster for it.
    pub(crate) fn start(name: &str) -> Self {
        Self::copy(name, Some(TestCluster::start()))
    }

    /// Copies the files of a case whose commands start their own cluster with `psctl local`.
    pub(crate) fn without_cluster(name: &str) -> Self {
        Self::copy(name, None)
    }

    fn copy(name: &str, cluster: Option<TestCluster>) -> Self {
        let case = Self { cluster, dir: tempfile::tempdir().unwrap() };
        let cases = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cases");
        for folder in ["common", name] {
            for file in std::fs::read_dir(cases.join(folder)).expect("the case exists") {
                let file = file.unwrap();
                std::fs::copy(file.path(), case.dir.path().join(file.file_name())).unwrap();
            }
        }
        if let (Some(cluster), true) = (&case.cluster, case.path("run.toml").exists()) {
            let coordinators = cluster.processes.coordinator_addresses();
            case.write(
                "run.toml",
                &case.read("run.toml").replace(DEFAULT_COORDINATORS, &coordinators),
            );
        }
        case
    }

    pub(crate) fn cluster(&self) -> &TestCluster {
        self.cluster.as_ref().expect("the case was started with a cluster")
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path(name), text).unwrap();
    }

    /// Builds the command for a line that starts with `downpour-worker` or `psctl`. The line is
    /// split at spaces, and `$PWD` expands to the case's directory. The command connects to the
    /// case's cluster, if there is one.
    pub(crate) fn command(&self, line: &str) -> Command {
        let dir = self.dir.path().display().to_string();
        let words: Vec<_> =
            line.split_whitespace().map(|word| word.replace("$PWD", &dir)).collect();
        let program = Path::new(env!("CARGO_BIN_EXE_downpour-worker")).with_file_name(&words[0]);
        let mut command = Command::new(program);
        command.args(&words[1..]).current_dir(&dir).stdin(Stdio::null());
        command.env("XDG_STATE_HOME", self.path("state"));
        let offline = ["psctl local", "psctl predict", "psctl checkpoint list"];
        let is_offline = offline.iter().any(|start| line.starts_with(start));
        if let (Some(cluster), false) = (&self.cluster, is_offline) {
            command.args(["--coordinators", &cluster.processes.coordinator_addresses()]);
        }
        command
    }

    /// Runs a command line, whatever its exit status.
    pub(crate) fn run(&self, line: &str) -> Finished {
        let Output { status, stdout, stderr } = self.command(line).output().expect(line);
        let [stdout, stderr] =
            [stdout, stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        Finished { status: status.code(), stdout, stderr }
    }

    /// Runs a command line that must succeed.
    #[track_caller]
    pub(crate) fn ok(&self, line: &str) -> Finished {
        let finished = self.run(line);
        assert_eq!(finished.status, Some(0), "{line}\n{}{}", finished.stdout, finished.stderr);
        finished
    }

    /// Runs a command line that must fail with status 1 or 2, and returns its standard error.
    #[track_caller]
    pub(crate) fn refused(&self, line: &str) -> String {
        let Finished { status, stdout, stderr } = self.run(line);
        assert!(matches!(status, Some(1 | 2)), "{line}\nstatus {status:?}\n{stdout}{stderr}");
        stderr
    }
}

/// The exit status and output of a command.
#[derive(Debug)]
pub(crate) struct Finished {
    pub(crate) status: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Finished {
    /// Parses standard output as JSON.
    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// Asserts that `text` contains `expected`.
#[track_caller]
pub(crate) fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "expected {expected:?} in:\n{text}");
}
