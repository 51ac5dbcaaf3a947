//! The implementation of `psctl`, the command-line tool for operators.
//!
//! Each leaf command is a file `commands/<noun>/<verb>.rs` with its arguments and a `run` function.
//! Cluster responses are converted to [`downpour_proto::status`], which [`output`] prints as JSON
//! or as tables. Data goes to stdout and everything else to stderr.

#![deny(unsafe_code, clippy::print_stderr)]
#![warn(missing_docs)]

/// Prints a status line to stderr and ignores write errors. `eprintln!` panics if stderr is closed,
/// which would stop a cluster that was started over a since-closed connection.
#[macro_export]
macro_rules! print_status {
    ($($args:tt)*) => {{
        use ::std::io::Write as _;
        _ = ::std::writeln!(::std::io::stderr(), $($args)*);
    }};
}

pub mod cli;
mod commands;
pub mod output;
mod plan;
mod progress;
mod signals;
mod wording;
