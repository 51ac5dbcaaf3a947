//! `psctl node`

use anyhow::Context as _;
use downpour_proto::status::{Cluster, Node};

use crate::cli::{TargetArgs, not_found};
use crate::output::Format;

mod cordon;
mod describe;
mod drain;
mod list;
mod remove;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List all servers
    List(list::Args),
    /// Show a server and its shards
    Describe(describe::Args),
    /// Stop placing new replicas on a server
    #[command(after_help = cordon::CORDON_HELP)]
    Cordon(TargetArgs),
    /// Allow new replicas on a server again
    #[command(after_help = cordon::UNCORDON_HELP)]
    Uncordon(TargetArgs),
    /// Move all replicas off a server while training continues
    Drain(drain::Args),
    /// Remove a stopped, empty server from the cluster
    Remove(remove::Args),
}

impl Command {
    pub(crate) async fn run(self, format: Format) -> anyhow::Result<()> {
        match self {
            Self::List(args) => list::run(args, format).await,
            Self::Describe(args) => describe::run(args, format).await,
            Self::Cordon(args) => cordon::run(args, true, format).await,
            Self::Uncordon(args) => cordon::run(args, false, format).await,
            Self::Drain(args) => drain::run(args, format).await,
            Self::Remove(args) => remove::run(args, format).await,
        }
    }
}

/// Returns the server named `name`, or a not-found error.
fn find<'a>(cluster: &'a Cluster, name: &str) -> anyhow::Result<&'a Node> {
    let node = cluster.nodes.iter().find(|node| node.name == name);
    node.with_context(|| not_found("node", name))
}
