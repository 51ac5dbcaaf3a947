//! `psctl coordinator`

use crate::output::Format;

mod add;
mod list;
mod remove;
mod transfer_leader;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the members of the coordinator group
    List(list::Args),
    /// Add a coordinator without downtime
    Add(add::Args),
    /// Permanently remove a coordinator
    Remove(remove::Args),
    /// Transfer leadership to another coordinator
    TransferLeader(transfer_leader::Args),
}

impl Command {
    pub(crate) async fn run(self, format: Format) -> anyhow::Result<()> {
        match self {
            Self::List(args) => list::run(args, format).await,
            Self::Add(args) => add::run(args, format).await,
            Self::Remove(args) => remove::run(args, format).await,
            Self::TransferLeader(args) => transfer_leader::run(args, format).await,
        }
    }
}
