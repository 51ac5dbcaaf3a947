//! The `psctl bench` commands that the `downpour-bench` binary implements.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, anyhow};
use downpour_local::{Error, binary};

use crate::output::Format;

const PROGRAM: &str = "downpour-bench";

// Includes `--help`, which lists the options of the benchmark.
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Args {
    /// Options for downpour-bench; --help lists them
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS")]
    pub(super) options: Vec<OsString>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Runs `downpour-bench table` with the options after `--`.

Examples:
  psctl bench table
  psctl bench table -o json -- --rows 50000000 --dim 16
  psctl bench table -- --help  # list the benchmark's options")]
pub(crate) struct TableArgs {
    /// Directory with the downpour-bench binary [default: the directory of psctl]
    #[arg(long, value_name = "DIR")]
    pub(super) bin_dir: Option<PathBuf>,
    /// Options for `downpour-bench table`
    #[arg(last = true, value_name = "OPTIONS")]
    pub(super) options: Vec<OsString>,
}

/// Replaces this process with `downpour-bench`, so that signals and the exit status belong to the
/// benchmark.
pub(super) fn run(
    name: &str,
    options: &[OsString],
    bin_dir: Option<&Path>,
    format: Format,
) -> anyhow::Result<()> {
    let program = binary(PROGRAM, bin_dir).map_err(|error| match error {
        Error::NoBinary { dir, .. } if bin_dir.is_none() => anyhow!(
            "`psctl bench {name}` needs {PROGRAM}, which is not in {}; build it with `cargo build \
             --release --package downpour-bench-cli` and put it next to psctl",
            dir.display()
        ),
        error => error.into(),
    })?;
    let mut command = Command::new(&program);
    if format == Format::Json {
        command.args(["-o", "json"]);
    }
    downpour_client::tls::pass_to(&mut command)?;
    let error = command.arg(name).args(options).exec();
    Err(error).with_context(|| format!("cannot start {}", program.display()))
}
