//! The workloads of `psctl bench`, and the processes that run them.
//!
//! # Modules
//!
//! - [`workload`]: exact definitions of the sparse (`S`) and dense (`D`) workloads. IDs come from
//!   [`random`] and are deduplicated by [`dedup`].
//! - [`sparse`], [`dense`]: benchmark drivers and their reports. They run worker processes
//!   ([`child`], [`protocol`]) against a [`System`].
//!
//! In one repetition of the sparse benchmark, [`sparse::Run::repeat`] commands every worker to run
//! its steps. `worker::sparse` deduplicates, pulls, pushes and waits in sequence, through a `peer`
//! (a cluster client or a baseline client). The step timings return as a line of JSON, and
//! [`statistics`] summarizes them.
//!
//! This module starts no cluster; `psctl bench` does.

pub mod child;
pub mod clock;
pub mod dedup;
pub mod dense;
pub mod peer;
pub mod protocol;
pub mod random;
pub mod sparse;
pub mod statistics;
pub mod worker;
pub mod workload;

use std::ffi::OsString;
use std::path::PathBuf;

use protocol::Peer;

/// The system under test, as seen by the benchmark driver.
pub trait System {
    /// Returns the endpoint that workers connect to.
    fn peer(&self) -> Peer;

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
