//! `psctl completions`

use clap::CommandFactory as _;
use clap_complete::Shell;

use crate::output;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  psctl completions bash > ~/.local/share/bash-completion/completions/psctl")]
pub(crate) struct Args {
    /// Shell to generate completions for
    shell: Shell,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    // Generate into a buffer, because the generator panics on a broken pipe.
    let mut text = Vec::new();
    clap_complete::generate(args.shell, &mut crate::cli::Cli::command(), "psctl", &mut text);
    output::line(String::from_utf8_lossy(&text).trim_end())
}
