//! `psctl checkpoint restore`

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use downpour_checkpoint::catalog::Latest;
use downpour_client::{Coordinators, Error, RejectionKind};
use downpour_core::cluster::view::JobView;
use downpour_proto::v1;
use indicatif::ProgressBar;
use serde::Serialize;

use super::CheckpointSelector;
use crate::cli::Connection;
use crate::commands::job::delete;
use crate::output::{self, Format, count};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl checkpoint restore file:///var/lib/downpour/checkpoints ctr
  psctl checkpoint restore s3://models/ctr ctr --as ctr-old --checkpoint 20261121T201500-123-0badcafe
  psctl checkpoint restore s3://models/ctr ctr --replace

The number of servers may differ from when the checkpoint was written. Each server reads its own shards, so a file:// directory must be shared by all servers.

With --replace, clients must reopen the job, and the job keeps its checkpoint schedule. That schedule may delete the checkpoint while it is being read; run `psctl checkpoint schedule JOB --off` first to prevent this.")]
pub(crate) struct Args {
    #[command(flatten)]
    selector: CheckpointSelector,
    /// Name for the restored job [default: the original name]
    #[arg(long = "as", value_name = "NAME")]
    name: Option<String>,
    /// Replace an existing job with the same name
    #[arg(long)]
    replace: bool,
    /// Do not prompt before replacing a job
    #[arg(long, short)]
    yes: bool,
    /// Replicas per shard [default: the value in the checkpoint]
    #[arg(long, value_name = "COUNT")]
    replicas: Option<u32>,
    /// Time limit for the restore
    #[arg(long, value_name = "TIME", default_value = "15m", value_parser = humantime::parse_duration)]
    within: Duration,
    #[command(flatten)]
    connection: Connection,
}

/// How long to retry version conflicts with a job that keeps changing.
const CONFLICT_RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the job named `name`, or `None` if it does not exist.
async fn view_of(coordinators: &Coordinators, name: &str) -> Result<Option<JobView>, Error> {
    match coordinators.job(name).await {
        Ok(view) => Ok(Some(view)),
        Err(Error::NotFound { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the status of the job with this ID.
async fn status_of(coordinators: &Coordinators, id: u64) -> anyhow::Result<v1::JobStatus> {
    let has_id = |job: &v1::JobStatus| job.view.as_ref().is_some_and(|view| view.job == id);
    let jobs = coordinators.cluster().await?.jobs;
    jobs.into_iter().find(has_id).context("the job was deleted during the restore")
}

/// Returns the number of loaded shards and the total number of shards.
fn loaded(job: &v1::JobStatus) -> (usize, usize) {
    let shards = job.view.as_ref().map_or(0, |view| view.shards.len());
    (job.reports.iter().filter(|report| report.last_lsn > 0).count(), shards)
}

#[derive(Serialize)]
struct RestoreResult {
    job: String,
    checkpoint: String,
    shards: u32,
    rows: u64,
    seconds: f64,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let started = Instant::now();
    let coordinators = args.connection.coordinators()?;
    // Read the checkpoint here too, to report problems before anything is replaced.
    let (catalog, Latest { manifest, .. }) = args.selector.find().await?;
    let checkpoint = manifest.checkpoint.to_string();
    let job_name = args.name.as_ref().unwrap_or(&args.selector.job);
    let existing = view_of(&coordinators, job_name).await?;
    if let Some(existing) = existing.as_ref().filter(|_| !args.replace) {
        // If the job is still being restored, repeating the command resumes waiting.
        let (loaded, shards) = loaded(&status_of(&coordinators, existing.job.0).await?);
        ensure!(
            loaded < shards,
            "job {job_name:?} already exists; use --as to restore under another name, or \
             --replace to overwrite it"
        );
    }
    let replaced = existing.filter(|_| args.replace);
    // Replacing a job is irreversible, so verify the entire checkpoint first.
    if replaced.is_some() {
        if !args.yes {
            print_status!(
                "Job {job_name:?} already exists. Replacing it discards all training since \
                 checkpoint {checkpoint}."
            );
            delete::confirm(job_name)?;
        }
        super::verify::verify_chain(&catalog, manifest)
            .await
            .context("checkpoint verification failed, so the job was not replaced")?;
    } else {
        catalog.check_files(&manifest).await?;
    }
    let mut request = v1::RestoreJobRequest {
        uri: args.selector.from.clone(),
        job: args.selector.job.clone(),
        checkpoint,
        older_than: String::new(),
        name: args.name.clone().unwrap_or_default(),
        replace: replaced.is_some(),
        replicas: args.replicas.unwrap_or(0),
        if_version: 0,
        keep_task_queue: false,
    };
    let retry_deadline = Instant::now() + CONFLICT_RETRY_TIMEOUT;
    let response = loop {
        if let Some(replaced) = &replaced {
            // Replace only the job that existed when this command started. Checkpoints and shard
            // moves change its version but not its ID.
            let now = view_of(&coordinators, job_name).await?.filter(|now| now.job == replaced.job);
            request.if_version = now
                .context(
                    "the job was deleted or replaced in the meantime; run `psctl job describe` \
                     to see its current state",
                )?
                .version;
        }
        match coordinators.restore_job(&request).await {
            Err(Error::Rejected { code: RejectionKind::Conflict, .. })
                if replaced.is_some() && Instant::now() < retry_deadline => {}
            response => break response?,
        }
    };
    let deadline = started + args.within;
    let mut bar: Option<ProgressBar> = None;
    let mut last_reported = String::new();
    let job = loop {
        let job = status_of(&coordinators, response.job).await?;
        let (loaded, shards) = loaded(&job);
        let bar = bar.get_or_insert_with(|| ProgressBar::new(shards as u64));
        bar.set_position(loaded as u64);
        if loaded == shards {
            bar.finish_and_clear();
            break job;
        }
        // Servers retry indefinitely. An unreachable store may recover, but a damaged file will
        // not.
        if let Some(failure) = job.file_failures.iter().max_by_key(|failure| failure.damaged) {
            let problem = format!("shard {}: {}", failure.shard, failure.problem);
            if failure.damaged {
                bail!(
                    "{problem}; job {job_name:?} is missing that shard. Restore an older \
                     checkpoint with `psctl checkpoint restore --replace --checkpoint NAME`, or \
                     remove the job with `psctl job delete`"
                );
            }
            super::report_retry(bar, &mut last_reported, &problem);
        }
        if Instant::now() > deadline {
            bail!(
                "timed out with {loaded} of {shards} shards loaded after {}",
                humantime::format_duration(args.within)
            );
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    };
    let schedule = job.checkpoints.as_ref().and_then(|checkpoints| checkpoints.schedule.as_ref());
    if schedule.is_none_or(|schedule| !schedule.is_enabled()) {
        print_status!("the job has no checkpoint schedule; see `psctl checkpoint schedule --help`");
    }
    let restored = RestoreResult {
        job: args.name.unwrap_or(args.selector.job),
        checkpoint: response.checkpoint,
        shards: job.reports.len() as u32,
        rows: job.reports.iter().map(|report| report.rows).sum(),
        seconds: started.elapsed().as_secs_f64(),
    };
    output::properties(format, &restored, |restored| {
        vec![
            ("Job", restored.job.clone()),
            ("Checkpoint", restored.checkpoint.clone()),
            ("Rows", count(restored.rows)),
            ("Duration", format!("{:.1} s", restored.seconds)),
        ]
    })
}
