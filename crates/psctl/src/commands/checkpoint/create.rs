//! `psctl checkpoint create`

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use downpour_checkpoint::store::Location;
use downpour_client::{CheckpointOptions, CheckpointOrigin, CheckpointStage, Coordinators};
use downpour_core::id::JobId;
use downpour_proto::status::Job;
use downpour_proto::v1;
use serde::Serialize;

use crate::cli::{self, Connection, Exit};
use crate::commands::job;
use crate::output::{self, Format, bytes, plural};
use crate::progress::Progress;

/// Default timeout for a checkpoint to complete.
pub(crate) const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(15 * 60);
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

A job takes one checkpoint at a time. If another one is in progress, the command waits for it first.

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
    /// Return as soon as the checkpoint has started, and fail instead of waiting for another one
    #[arg(long)]
    no_wait: bool,
    /// Longest wait for the next shard to be stored. With --barrier, it is instead the time after
    /// which workers resume, even if the checkpoint is incomplete [default: 15m, or 2m with
    /// --barrier]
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
    let within =
        args.within.unwrap_or(if args.barrier { BARRIER_TIMEOUT } else { CHECKPOINT_TIMEOUT });
    let options = CheckpointOptions {
        // The coordinators take an empty URI for the location of the schedule.
        uri: args.to.as_ref().map_or("", Location::uri),
        incremental: args.incremental,
        barrier_timeout: if args.barrier { within } else { Duration::ZERO },
    };
    let created = if args.no_wait {
        start(&coordinators, job, options).await?
    } else {
        // Wait past the barrier timeout, so that the coordinator aborts first and reports the
        // cause.
        let timeout = if args.barrier { within + CHECKPOINT_TIMEOUT } else { within };
        let bar = Progress::new(format);
        let origin = CheckpointOrigin::Requested;
        let ended = take(&coordinators, job, options, origin, timeout, &bar).await?;
        CreateResult {
            job: args.job,
            uri: ended.uri,
            checkpoint: ended.checkpoint,
            builds_on: ended.chain,
            bytes: Some(ended.bytes),
            seconds: Some(ended.ended_ms.saturating_sub(ended.created_ms) as f64 / 1000.0),
        }
    };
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

/// Starts the checkpoint, and fails if another one is in progress.
async fn start(
    coordinators: &Coordinators,
    job: &Job,
    options: CheckpointOptions<'_>,
) -> anyhow::Result<CreateResult> {
    let uri = options.uri;
    // Without waiting, nothing would report that the servers cannot write there.
    if !uri.is_empty() {
        coordinators.check_location(uri).await?;
    }
    let started = coordinators
        .create_checkpoint_with(JobId(job.job), options, CheckpointOrigin::Requested)
        .await?;
    Ok(CreateResult {
        job: job.name.clone(),
        uri: uri.into(),
        checkpoint: started.checkpoint,
        builds_on: started.chain,
        bytes: None,
        seconds: None,
    })
}

/// Like [`take`], for a checkpoint that another command needs, and that retention may delete.
pub(crate) async fn take_checkpoint(
    coordinators: &Coordinators,
    job: &Job,
    options: CheckpointOptions<'_>,
    timeout: Duration,
    bar: &Progress,
) -> anyhow::Result<v1::EndedCheckpoint> {
    take(coordinators, job, options, CheckpointOrigin::Automatic, timeout, bar).await
}

/// Takes the checkpoint after any other that is in progress, and waits until it is complete.
async fn take(
    coordinators: &Coordinators,
    job: &Job,
    options: CheckpointOptions<'_>,
    origin: CheckpointOrigin,
    timeout: Duration,
    bar: &Progress,
) -> anyhow::Result<v1::EndedCheckpoint> {
    let mut reported = BTreeSet::new();
    let mut awaited = String::new();
    let mut saved = 0;
    let report = |stage: CheckpointStage<'_>| {
        let progress = match stage {
            CheckpointStage::Queued { other, progress } => {
                if awaited != other {
                    awaited = other.into();
                    bar.print(&format!(
                        "waiting for checkpoint {other}, which is in progress; `psctl checkpoint \
                         cancel {}` ends it",
                        job.name
                    ));
                }
                progress
            }
            CheckpointStage::Saving(progress) => {
                // The count returns to 0 when the checkpoint ends.
                saved = progress.shards.max(saved);
                bar.set("saved", saved.into(), u64::from(job.shards), "shards");
                progress
            }
        };
        if let Some(problem) = &progress.problem {
            super::report_retry(bar, &mut reported, problem);
        }
    };
    let ended =
        coordinators.take_checkpoint_with(JobId(job.job), options, origin, timeout, report).await?;
    ensure!(ended.error.is_empty(), "checkpoint {} failed: {}", ended.checkpoint, ended.error);
    Ok(ended)
}
