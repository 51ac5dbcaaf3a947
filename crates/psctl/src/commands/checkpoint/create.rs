//! `psctl checkpoint create`

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use downpour_checkpoint::store::Location;
use downpour_client::CheckpointProgress;
use downpour_core::id::JobId;
use serde::Serialize;

use crate::cli::{self, Connection, Exit};
use crate::commands::job;
use crate::output::{self, Format, bytes, plural};
use crate::progress::Progress;

/// Default timeout for a checkpoint to complete.
pub(super) const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Default limit on how long workers wait at a checkpoint barrier.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2 * 60);

#[derive(Debug, clap::Args)]
#[command(arg = cli::noop_yes_flag(), after_help = "\
Examples:
  psctl checkpoint create ctr --to /var/lib/downpour/checkpoints
  psctl checkpoint create ctr --to s3://models/ctr --incremental
  psctl checkpoint create ctr --barrier --within 30s
  psctl checkpoint create ctr --to s3://models/ctr --no-wait -o json

Servers write the shard files and a coordinator writes the manifest, so a directory must be shared by all of them.

A checkpoint in the same location as the job's scheduled checkpoints counts toward their retention \
limit and is eventually deleted. Use --to with another location to keep it.

With --barrier, workers finish their started tasks (or their current step, if they read their own \
data or train in sync or hybrid mode) and wait until every shard is stored. The checkpoint then \
contains no partial push, and a restore repeats only the work of workers that had stopped or \
died. If a worker does not reach the barrier in time, the checkpoint is aborted and the error \
names that worker.")]
pub(crate) struct Args {
    /// Job name
    job: String,
    /// Destination: a directory or {s3,gs,az}://bucket/prefix [default: the location of the job's
    /// schedule]
    #[arg(long, value_name = "LOCATION")]
    to: Option<Location>,
    /// Store only the changes since the job's last checkpoint in that location
    #[arg(long)]
    incremental: bool,
    /// Pause all workers between steps while the checkpoint is written
    #[arg(long)]
    barrier: bool,
    /// Return without waiting for the checkpoint to complete
    #[arg(long)]
    no_wait: bool,
    /// Time limit; with --barrier, workers resume after it even if the checkpoint is incomplete
    /// [default: 15m, or 2m with --barrier]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    within: Option<Duration>,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Serialize)]
struct CreateResult {
    job: String,
    uri: String,
    checkpoint: String,
    /// Number of earlier checkpoints that this one depends on.
    builds_on: u32,
    /// Size in bytes. Unknown until the checkpoint is complete.
    bytes: Option<u64>,
    seconds: Option<f64>,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    // The coordinators interpret a timeout of 0 as "no barrier".
    if args.barrier && args.within.is_some_and(|within| within.as_millis() == 0) {
        return Err(Exit::Usage("--within must be at least 1ms".into()).into());
    }
    let coordinators = args.connection.coordinators()?;
    let cluster = coordinators.cluster().await?.into();
    let job = job::find(&cluster, &args.job)?;
    let id = JobId(job.job);
    let within =
        args.within.unwrap_or(if args.barrier { BARRIER_TIMEOUT } else { CHECKPOINT_TIMEOUT });
    // The coordinators take an empty URI for the location of the schedule.
    let uri = args.to.as_ref().map_or("", Location::uri);
    // Without waiting, nothing would report that the servers cannot write there.
    if args.no_wait && args.to.is_some() {
        coordinators.check_location(uri).await?;
    }
    let response = if args.barrier {
        coordinators.create_checkpoint_with_barrier(id, uri, args.incremental, within).await
    } else {
        coordinators.create_checkpoint(id, uri, args.incremental).await
    };
    let response = response?;
    let mut created = CreateResult {
        job: args.job,
        uri: uri.into(),
        checkpoint: response.checkpoint,
        builds_on: response.chain,
        bytes: None,
        seconds: None,
    };
    if !args.no_wait {
        let bar = Progress::new(format);
        let mut reported = BTreeSet::new();
        let mut saved = 0;
        let progress = |saving: &CheckpointProgress| {
            // The count returns to 0 when the checkpoint ends.
            saved = saving.shards.max(saved);
            bar.set("saved", saved.into(), u64::from(job.shards), "shards");
            if let Some(problem) = &saving.problem {
                super::report_retry(&bar, &mut reported, problem);
            }
        };
        let name = created.checkpoint.clone();
        // Wait past the barrier timeout, so that the coordinator aborts first and reports the
        // cause.
        let wait_timeout = if args.barrier { within + CHECKPOINT_TIMEOUT } else { within };
        let ended = coordinators.wait_for_checkpoint(id, &name, wait_timeout, progress).await;
        let ended = ended?;
        ensure!(ended.error.is_empty(), "checkpoint {name} failed: {}", ended.error);
        created.checkpoint = ended.checkpoint;
        created.builds_on = ended.chain;
        created.uri = ended.uri;
        created.bytes = Some(ended.bytes);
        created.seconds = Some(ended.ended_ms.saturating_sub(ended.created_ms) as f64 / 1000.0);
    }
    output::properties(format, &created, |created| {
        let mut lines = vec![("Checkpoint", created.checkpoint.clone())];
        if created.builds_on > 0 {
            lines.push(("Depends on", plural(created.builds_on, "checkpoint")));
        }
        if let (Some(size), Some(seconds)) = (created.bytes, created.seconds) {
            lines.push(("Size", bytes(size)));
            lines.push(("Duration", format!("{seconds:.1} s")));
        }
        lines
    })
}
