//! `psctl node describe`

use downpour_proto::status::{Node, Shard};
use serde::Serialize;

use crate::cli::Connection;
use crate::output::{self, Format, Row, bytes, disks, table};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  psctl node describe ps-0")]
pub(crate) struct Args {
    /// Server name
    name: String,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Serialize)]
struct Description<'a> {
    #[serde(flatten)]
    node: &'a Node,
    /// Total size of all replicas on the server, including backups. `--capacity-bytes` limits this
    /// value.
    replica_bytes: u64,
    /// Shards that have an in-sync replica on the server.
    shards: Vec<Shard>,
}

/// Formats a byte count with its limit. A limit of 0 means unlimited.
fn format_usage(used: u64, limit: u64) -> String {
    match limit {
        0 => format!("{} (no limit)", bytes(used)),
        limit => format!("{} of {}", bytes(used), bytes(limit)),
    }
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let cluster = args.connection.cluster().await?;
    let node = super::find(&cluster, &args.name)?;
    let hosted = cluster.shards.iter().filter(|shard| shard.in_sync.contains(&node.name));
    let shards: Vec<Shard> = hosted.cloned().collect();
    let replica_bytes = shards.iter().map(|shard| shard.bytes).sum();
    let description = Description { node, replica_bytes, shards };
    match format {
        Format::Json => output::json(&description),
        Format::Table => {
            let head = table(Node::TITLES, std::iter::once(node.cells()));
            let shards = table(Shard::TITLES, description.shards.iter().map(Row::cells));
            let memory = format_usage(node.load.memory_bytes, node.load.memory_limit);
            let replica_usage = format_usage(replica_bytes, node.load.capacity_bytes);
            let disk = disks(std::iter::once((node.name.as_str(), node.load.disk)));
            output::line(&format!(
                "{head}{disk}\n\nMemory: {memory}\nReplicas: {replica_usage}\n\n{shards}"
            ))
        }
    }
}
