//! `psctl shard list`

use crate::cli::Connection;
use crate::output::{self, Format};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl shard list --job ctr
  psctl shard list --job ctr -o json | jq 'map(.rows) | add'  # total rows of the job
  psctl shard list --lost")]
pub(crate) struct Args {
    /// List only the shards of this job
    #[arg(long, value_name = "NAME")]
    job: Option<String>,
    /// List only shards that have lost all replicas
    #[arg(long)]
    lost: bool,
    /// List only shards with fewer in-sync replicas than configured
    #[arg(long)]
    under_replicated: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let cluster = args.connection.cluster().await?;
    if let Some(name) = &args.job {
        super::super::job::find(&cluster, name)?;
    }
    let mut shards = cluster.shards;
    shards.retain(|shard| {
        args.job.as_ref().is_none_or(|job| shard.job == *job)
            && (!args.lost || shard.lost)
            && (!args.under_replicated || shard.is_under_replicated())
    });
    output::list(format, &shards)
}
