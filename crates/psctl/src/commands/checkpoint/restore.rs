//! `psctl checkpoint restore`

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::reshard::check_same_variables;
use downpour_client::{Coordinators, Error, RejectionKind, fatal_load_failure};
use downpour_core::cluster::view::JobView;
use downpour_core::id::{JobId, ShardId};
use downpour_proto::v1;
use serde::Serialize;

use super::{CheckpointSelector, subject};
use crate::cli::Connection;
use crate::commands::job::delete;
use crate::output::{self, Change, Format, count};
use crate::progress::Progress;
use crate::signals::Signals;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl checkpoint restore /var/lib/downpour/checkpoints ctr
  psctl checkpoint restore s3://models/ctr ctr --as ctr-old --checkpoint 20261121T201500-123-0badcafe
  psctl checkpoint restore s3://models/ctr ctr --replace
  psctl checkpoint restore s3://models/ctr ctr --shards 256
  psctl checkpoint restore s3://models/ctr ctr --no-cluster

With a quality limit, the default is the last approved checkpoint.

The number of servers may differ from when the checkpoint was written. Each server reads its own shards, so a directory must be shared by all servers.

A restore under the original name is recorded in the location: resumes and following model servers get this checkpoint, and any other cluster stops saving the job there. Use --as to leave the location alone.

If the restore fails or is interrupted, the partly restored job is deleted.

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
    /// Only make this the model that the next run resumes, after the job's run has ended
    #[arg(long, conflicts_with_all = ["name", "replicas", "shards"])]
    no_cluster: bool,
    /// Do not prompt before replacing a job
    #[arg(long, short)]
    yes: bool,
    /// Replicas per shard [default: the value in the checkpoint]
    #[arg(long, value_name = "COUNT")]
    replicas: Option<u32>,
    /// Number of shards [default: the value in the checkpoint]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    shards: Option<u32>,
    /// Restore even if attachments are damaged, and lose what they hold, such as the network or
    /// the state of the workers' optimizers
    #[arg(long)]
    skip_damaged_attachments: bool,
    /// Give up if no further shard is loaded for this long
    #[arg(long, value_name = "TIME", default_value = "15m", value_parser = humantime::parse_duration)]
    within: Duration,
    #[command(flatten)]
    connection: Connection,
}

/// Interval between polls of the loaded shards.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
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

/// The error for a job whose servers will never load its checkpoint.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Unloadable(String);

/// Waits until every shard is loaded, and shows the progress and the servers' errors meanwhile.
async fn wait_until_loaded(
    coordinators: &Coordinators,
    id: u64,
    within: Duration,
    format: Format,
) -> anyhow::Result<v1::JobStatus> {
    let bar = Progress::new(format);
    let mut reported = BTreeSet::new();
    let mut most_loaded = 0;
    let mut progressed = Instant::now();
    loop {
        let job = status_of(coordinators, id).await?;
        let (loaded, shards) = loaded(&job);
        if loaded == shards {
            return Ok(job);
        }
        bar.set("loaded", loaded as u64, shards as u64, "shards");
        if let Some(v1::FileFailure { problem, damaged, .. }) = fatal_load_failure(&job) {
            let fix = ". Restore an older checkpoint with --checkpoint NAME";
            bail!(Unloadable(format!("{problem}{}", if *damaged { fix } else { "" })));
        }
        // An unreachable store may recover.
        for failure in &job.file_failures {
            super::report_retry(&bar, &mut reported, &failure.problem);
        }
        if loaded > most_loaded {
            (most_loaded, progressed) = (loaded, Instant::now());
        }
        ensure!(
            progressed.elapsed() <= within,
            "timed out with {loaded} of {shards} shards loaded, after {} without progress; check \
             the servers' logs or raise --within",
            humantime::format_duration(within)
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Checks that the shards of a checkpoint fit together, so that their keys can be regrouped.
async fn check_other_shards(repository: &Repository, manifest: &Manifest) -> anyhow::Result<()> {
    let chain = repository.chain(manifest.clone()).await?;
    let shards = BTreeSet::from_iter((0..manifest.job.shards).map(ShardId));
    let headers = repository.headers(&chain, &shards).await?;
    check_same_variables(&headers)?;
    ensure!(
        !manifest.would_repeat_batches(&headers)?,
        "checkpoint {} was taken while workers trained, so another number of shards would apply \
         some of their last batches twice; restore it without --shards, and run `psctl job \
         reshard` once training has resumed",
        manifest.checkpoint
    );
    Ok(())
}

#[derive(Serialize)]
struct RestoreResult {
    job: String,
    checkpoint: String,
    shards: u32,
    rows: u64,
    seconds: f64,
}

/// Makes a copy of `manifest` the current model of its location.
async fn restore_in_location(
    repository: &Repository,
    manifest: Manifest,
    format: Format,
) -> anyhow::Result<()> {
    // The copy must record the approval, because the checkpoints that have it are abandoned.
    let is_approved = repository.was_approved_later(&manifest).await?
        && manifest.stream().is_some_and(|stream| stream.quality.breach.is_none());
    let Manifest { job, checkpoint, properties, .. } = manifest;
    let change = |copy: &mut Manifest| {
        copy.properties.clone_from(&properties);
        if is_approved { subject::approve(copy) } else { Ok(()) }
    };
    subject::amend(repository, &job.name, Some(&checkpoint), change).await?;
    print_status!("job {:?} has the model and the position of {checkpoint} again", job.name);
    let name = checkpoint.to_string();
    let restored =
        Change { noun: "checkpoint", name, verb: "restore", changed: true, dry_run: false };
    output::changed(format, &restored)
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let started = Instant::now();
    let coordinators = args.connection.coordinators()?;
    // Read the checkpoint here too, to report problems before anything is replaced.
    let CheckpointSelector { from, job, checkpoint } = &args.selector;
    let (repository, mut manifest) = super::find_approved(from, job, checkpoint.as_deref()).await?;
    if args.skip_damaged_attachments {
        for (property, error) in repository.damaged_attachments(&manifest).await? {
            print_status!("restoring without the property {property:?}: {error}");
            manifest.properties.remove(&property);
        }
    } else {
        repository.require_attachments(&manifest).await?;
    }
    if args.no_cluster {
        return Box::pin(restore_in_location(&repository, manifest, format)).await;
    }
    let checkpoint = manifest.checkpoint.to_string();
    if args.shards.is_some_and(|shards| shards != manifest.job.shards) {
        check_other_shards(&repository, &manifest).await?;
    }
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
    let existing_id = existing.as_ref().map(|existing| existing.job.0);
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
        super::verify::verify_chain(&repository, manifest, format)
            .await
            .context("checkpoint verification failed, so the job was not replaced")?;
    } else {
        repository.check_files(&manifest).await?;
    }
    let mut request = v1::RestoreJobRequest {
        uri: args.selector.from.uri().into(),
        job: args.selector.job.clone(),
        checkpoint,
        name: args.name.clone().unwrap_or_default(),
        replace: replaced.is_some(),
        replicas: args.replicas.unwrap_or(0),
        shards: args.shards.unwrap_or(0),
        skip_damaged_attachments: args.skip_damaged_attachments,
        ..v1::RestoreJobRequest::default()
    };
    // A signal takes effect after the request, because the job could otherwise appear later.
    let mut signals = Signals::new()?;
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
                if replaced.is_some() && Instant::now() < retry_deadline =>
            {
                if let Ok(what) = tokio::time::timeout(Duration::ZERO, signals.recv()).await {
                    bail!("the restore was {what}, so the job was not replaced");
                }
            }
            response => break response?,
        }
    };
    let loading = tokio::select! {
        loading = wait_until_loaded(&coordinators, response.job, args.within, format) => loading,
        what = signals.recv() => Err(anyhow!("the restore was {what}")),
    };
    let job = match loading {
        Ok(job) => job,
        // An earlier command created this job, and it may have been trained since.
        Err(error) if existing_id == Some(response.job) && !error.is::<Unloadable>() => {
            return Err(error);
        }
        Err(error) => {
            let deleted = tokio::select! {
                deleted = coordinators.delete_job(JobId(response.job)) => deleted,
                _ = signals.recv() => bail!("{error:#}; run `psctl job delete {job_name}`"),
            };
            match deleted {
                Ok(()) => bail!("{error:#}; the partly restored job {job_name:?} was deleted"),
                Err(Error::NotFound { .. }) => return Err(error),
                Err(_) => bail!("{error:#}; run `psctl job delete {job_name}` to clean up"),
            }
        }
    };
    if *job_name == request.job {
        let chosen = v1::RecordRestoreRequest { job: response.job, is_chosen: true };
        if let Err(error) = coordinators.record_restore(chosen).await {
            let problem = format!(
                "the job is restored, but resumes and model servers in {} do not know of it",
                args.selector.from
            );
            // A read-only copy is a fine source, unless its readers would get another model.
            let current = repository.resume_point(job_name).await;
            let is_current = current.is_ok_and(|name| name.as_str() == response.checkpoint);
            ensure!(is_current, "{problem}: {error}");
            print_status!("warning: {problem}: {error}");
        }
    }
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
