//! `psctl data`

use crate::output::Format;

mod columns;
mod inspect;
mod memory;
mod network;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Summarize the columns of a dataset, write a starting schema and estimate server memory
    Inspect(Box<inspect::Args>),
}

impl Command {
    pub(crate) fn run(self, format: Format) -> anyhow::Result<()> {
        let Self::Inspect(args) = self;
        inspect::run(&args, format)
    }
}
