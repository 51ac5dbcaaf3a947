//! `psctl worker`

use crate::output::Format;

mod evict;
mod list;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List open sessions and their progress
    List(list::Args),
    /// Permanently close a worker's session
    Evict(evict::Args),
}

impl Command {
    pub(crate) async fn run(self, format: Format) -> anyhow::Result<()> {
        match self {
            Self::List(args) => list::run(args, format).await,
            Self::Evict(args) => evict::run(args, format).await,
        }
    }
}
