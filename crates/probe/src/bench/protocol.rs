//! The protocol between the benchmark driver and its children: one JSON value per line, over the
//! child's stdin and stdout.
//!
//! A child receives its [`Role`] and replies with [`Response::Ready`]. After that, each [`Command`]
//! gets one [`Response`]. A command sent to several workers at once acts as a barrier. A child
//! exits when its stdin closes, so it never outlives its parent, however the parent dies.

use std::io::{BufRead as _, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::bench::JobOptions;
use crate::bench::workload::{Dense, Sparse};

/// The role of a child process.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Role {
    /// One worker of the sparse benchmark.
    Sparse {
        /// The job to join.
        job: JobOptions,
        /// The workload to run.
        workload: Sparse,
        /// Zero-based worker index.
        worker: usize,
    },
    /// The worker of the dense benchmark.
    Dense {
        /// The job to join.
        job: JobOptions,
        /// The workload to run.
        workload: Dense,
    },
}

/// A command from the driver to a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Command {
    /// Creates every row with its initial value.
    Fill,
    /// Runs steps `0..count`.
    Steps {
        /// Number of steps.
        count: usize,
    },
    /// Compares all values with those expected after the warm-up and `repeats` repetitions.
    Check {
        /// Number of completed repetitions.
        repeats: u32,
    },
    /// Deletes anything the worker created in the cluster.
    CleanUp,
}

/// A response from a child to the driver.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Response {
    /// The child is ready for commands.
    Ready,
    /// A `Fill` or `CleanUp` command has completed.
    Done,
    /// Timings of sparse steps.
    Sparse(SparseSteps),
    /// Timings of dense steps.
    Dense(DenseSteps),
    /// Result of a `Check` command.
    Checked {
        /// Largest absolute difference between any value and its expected value.
        error: f64,
    },
    /// The child failed and is exiting.
    Failed {
        /// Human-readable error message.
        error: String,
    },
}

/// Timings of one worker's sparse steps.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SparseSteps {
    /// Start time, from [`crate::bench::clock::now_s`].
    pub(crate) start_s: f64,
    /// End time, from [`crate::bench::clock::now_s`].
    pub(crate) end_s: f64,
    /// Unique rows summed over all steps. Each was pulled and pushed.
    pub(crate) rows: usize,
    /// Latency of each step, in seconds.
    pub(crate) step_s: Vec<f64>,
    /// Total time spent deduplicating keys, in seconds.
    pub(crate) dedup_s: f64,
    /// Latency of each step's push, in seconds.
    pub(crate) push_s: Vec<f64>,
    /// CPU time of the worker, in seconds.
    pub(crate) cpu_s: f64,
}

/// Timings of the worker's dense steps.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct DenseSteps {
    /// Latency of each pull, in seconds.
    pub(crate) pull_s: Vec<f64>,
    /// Latency of each push, in seconds.
    pub(crate) push_s: Vec<f64>,
    /// CPU time of the worker, in seconds.
    pub(crate) cpu_s: f64,
}

/// The child side of the protocol: the lines received on stdin.
pub(crate) struct Inbox {
    lines: mpsc::UnboundedReceiver<String>,
    closed: Arc<AtomicBool>,
}

/// Time a child gets to clean up after its stdin closes.
const GRACE: Duration = Duration::from_secs(5);

impl Inbox {
    /// Reads stdin on a dedicated thread, so that EOF is noticed even while the child is busy.
    pub(crate) fn open() -> anyhow::Result<Self> {
        let (sender, lines) = mpsc::unbounded_channel();
        let closed = Arc::new(AtomicBool::new(false));
        let flag = closed.clone();
        let read = move || {
            for line in std::io::stdin().lock().lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
            flag.store(true, Ordering::Relaxed);
            drop(sender);
            std::thread::sleep(GRACE);
            std::process::exit(1);
        };
        std::thread::Builder::new()
            .name("stdin".into())
            .spawn(read)
            .context("cannot start the stdin reader thread")?;
        Ok(Self { lines, closed })
    }

    /// Creates an inbox whose parent is alive but sends nothing.
    #[cfg(test)]
    pub(crate) fn idle() -> Self {
        Self { lines: mpsc::unbounded_channel().1, closed: Arc::default() }
    }

    /// Returns the next message, or `None` once stdin is closed.
    pub(crate) async fn next<T: for<'de> Deserialize<'de>>(&mut self) -> anyhow::Result<Option<T>> {
        self.lines.recv().await.map(|line| parse(&line)).transpose()
    }

    /// Blocks until the next message arrives. Returns `None` once stdin is closed.
    pub(crate) fn wait<T: for<'de> Deserialize<'de>>(&mut self) -> anyhow::Result<Option<T>> {
        self.lines.blocking_recv().map(|line| parse(&line)).transpose()
    }

    /// Returns an error if stdin has been closed.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        if self.closed.load(Ordering::Relaxed) { Err(anyhow!("interrupted")) } else { Ok(()) }
    }
}

/// Writes a response to stdout as one line.
pub(crate) fn respond(response: &Response) -> anyhow::Result<()> {
    let mut stdout = std::io::stdout().lock();
    writeln!(stdout, "{}", serde_json::to_string(response)?)?;
    stdout.flush()?;
    Ok(())
}

pub(crate) fn parse<T: for<'de> Deserialize<'de>>(line: &str) -> anyhow::Result<T> {
    serde_json::from_str(line).with_context(|| format!("cannot parse line `{line}`"))
}
