//! `psctl shard`

use crate::output::Format;

mod describe;
mod list;
mod move_replica;
mod rebalance;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List shards
    List(list::Args),
    /// Show a shard's replicas, size and state
    Describe(describe::Args),
    /// Move a replica to another server, or promote a backup to primary
    Move(move_replica::Args),
    /// Rebalance replicas and primaries by server load
    Rebalance(rebalance::Args),
}

impl Command {
    pub(crate) async fn run(self, format: Format) -> anyhow::Result<()> {
        match self {
            Self::List(args) => list::run(args, format).await,
            Self::Describe(args) => describe::run(args, format).await,
            Self::Move(args) => move_replica::run(args, format).await,
            Self::Rebalance(args) => rebalance::run(args, format).await,
        }
    }
}
