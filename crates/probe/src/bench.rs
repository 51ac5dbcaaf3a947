//! The workloads of `psctl bench`, and the processes that run them.
//!
//! [`workload`] defines the sparse (`S`) and dense (`D`) workloads exactly. The drivers [`sparse`]
//! and [`dense`] start [`worker`] processes, command them to take steps on a [`Cluster`], and
//! summarize the timings that they return. This module starts no cluster; `psctl bench` does.

mod child;
mod client;
mod clock;
mod dedup;
pub mod dense;
mod protocol;
mod random;
pub mod sparse;
mod statistics;
pub mod worker;
pub mod workload;

use std::ffi::OsString;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The job that the workers create, and how they reach it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobOptions {
    /// Coordinator addresses, as `host:port,host:port`.
    pub coordinators: String,
    /// Name of the job.
    pub name: String,
    /// Number of shards in the job.
    pub shards: u32,
    /// Number of replicas per shard.
    pub replicas: u32,
    /// Transport for pulls and pushes: `framed` or `grpc`.
    pub transport: String,
}

/// The cluster under test, as seen by a driver.
pub trait Cluster {
    /// Returns the job that the workers train.
    fn job(&self) -> JobOptions;

    /// Returns a program that calls [`worker::main`], and its arguments.
    ///
    /// # Errors
    /// Fails if the program cannot be found.
    fn worker_command(&self) -> anyhow::Result<(PathBuf, Vec<OsString>)>;

    /// Checks whether the benchmark can continue. Called periodically while workers run.
    ///
    /// # Errors
    /// Fails if a server has died or the user interrupted the run.
    fn check(&mut self) -> anyhow::Result<()>;

    /// Returns the CPU seconds that the servers have used so far, or `None` if unknown.
    fn cpu_s(&self) -> Option<f64>;
}

/// Prints a progress message to stderr.
fn progress(name: &str, message: impl std::fmt::Display) {
    eprintln!("{name}: {message}");
}
