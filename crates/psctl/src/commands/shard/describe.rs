//! `psctl shard describe`

use anyhow::Context as _;
use downpour_core::id::Lsn;
use downpour_proto::status::{LostPushes, Shard};
use serde::Serialize;

use crate::cli::Connection;
use crate::output::{self, Format, bytes, count};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  psctl shard describe ctr 12")]
pub(crate) struct Args {
    /// Job name
    job: String,
    /// Shard index, starting at 0
    shard: u32,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Serialize)]
struct Description<'a> {
    #[serde(flatten)]
    shard: &'a Shard,
    /// Acknowledged pushes that a rollback discarded. Covers only sessions that are still open.
    rolled_back: Vec<LostPushes<'a>>,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let cluster = args.connection.cluster().await?;
    let job = super::super::job::find(&cluster, &args.job)?;
    let shard =
        cluster.shards.iter().find(|shard| shard.job == args.job && shard.shard == args.shard);
    let shard = shard.with_context(|| {
        format!(
            "shard index out of range: job {} has shards 0 to {}",
            args.job,
            job.shards.saturating_sub(1)
        )
    })?;
    let description = Description { shard, rolled_back: cluster.rolled_back(shard) };
    output::properties(format, &description, |Description { shard, rolled_back }| {
        let rolled_back: Vec<String> = rolled_back.iter().map(ToString::to_string).collect();
        vec![
            ("Job", shard.job.clone()),
            ("Shard", shard.shard.to_string()),
            ("Primary epoch", shard.epoch.to_string()),
            (
                "Primary",
                match &shard.primary {
                    None => "lost".to_owned(),
                    Some(primary) if shard.serves => primary.clone(),
                    Some(primary) => format!("{primary} (not serving yet)"),
                },
            ),
            (
                "In sync",
                format!(
                    "{} of {} (set version {})",
                    shard.in_sync.join(", "),
                    shard.replicas,
                    shard.set_version
                ),
            ),
            ("Checkpoint files", shard.file_failure.clone().unwrap_or_else(|| "ok".into())),
            ("Moving", shard.moving.as_ref().map_or_else(|| "no".into(), ToString::to_string)),
            ("Rows/s", count(shard.rows_per_s as u64)),
            ("Rows", count(shard.rows)),
            ("Bytes", bytes(shard.bytes)),
            (
                "Last rollback",
                shard.rollback.as_ref().map_or_else(
                    || "never".to_owned(),
                    |rollback| {
                        format!(
                            "in primary epoch {}, to checkpoint {}",
                            rollback.epoch, rollback.checkpoint
                        )
                    },
                ),
            ),
            (
                "Rolled-back pushes",
                if rolled_back.is_empty() { "none".into() } else { rolled_back.join("\n") },
            ),
            ("Last LSN", format!("{} ({})", Lsn(shard.last_lsn), shard.last_lsn)),
        ]
    })
}
