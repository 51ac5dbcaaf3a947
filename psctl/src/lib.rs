//! The reusable parts of `psctl`. [`local`] runs a cluster as child processes on this machine, and
//! [`estimate`] estimates the cost of snapshot transfers.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use downpour_psctl::local::{Error, LocalCluster, Options};
//!
//! fn main() -> Result<(), Error> {
//!     let mut cluster = LocalCluster::start(Options { servers: 3, ..Options::default() })?;
//!     println!("{}", cluster.coordinator_addresses());
//!     cluster.servers[1].kill()?;
//!     cluster.servers[1].start()?;
//!     cluster.servers[1].wait_ready(Duration::from_secs(30))
//! }
//! ```
//!
//! The commands are part of the binary, in `src/commands/<noun>/<verb>.rs`.

#![deny(unsafe_code, clippy::print_stderr)]
#![warn(missing_docs)]

/// Prints a status line to stderr and ignores write errors. `eprintln!` panics if stderr is closed,
/// which would stop a cluster that was started over a since-closed connection.
#[macro_export]
macro_rules! tell {
    ($($what:tt)*) => {{
        use ::std::io::Write as _;
        _ = ::std::writeln!(::std::io::stderr(), $($what)*);
    }};
}

pub mod estimate;
pub mod local;
