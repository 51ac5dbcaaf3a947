//! `psctl bench table`.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Context as _;
use downpour_psctl::local::binary;

use crate::output::Format;

/// Benchmark a server's embedding table without networking: lookups and updates per core.
///
/// This command executes `downpour-ps bench-table` and passes it the options after `--`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl bench table
  psctl bench table -o json -- --rows 50000000 --dim 16
  psctl bench table -- --help  # list the benchmark's options")]
pub(crate) struct Args {
    /// Directory with the downpour-ps binary [default: the directory of psctl]
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// Options for `downpour-ps bench-table`
    #[arg(last = true, value_name = "OPTIONS")]
    options: Vec<OsString>,
}

pub(super) fn run(args: &Args, format: Format) -> anyhow::Result<()> {
    let program = binary("downpour-ps", args.bin_dir.as_deref())?;
    let mut command = Command::new(&program);
    command.arg("bench-table").args(&args.options);
    if format == Format::Json {
        command.args(["-o", "json"]);
    }
    // Replace this process, so that signals and the exit status belong to the benchmark.
    Err(command.exec()).with_context(|| format!("cannot start {}", program.display()))
}
