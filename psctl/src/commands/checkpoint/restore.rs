//! `psctl checkpoint restore`

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use downpour_checkpoint::catalog::Latest;
use downpour_client::{Coordinators, Error, Refused};
use downpour_core::view::JobView;
use downpour_proto::v1;
use indicatif::ProgressBar;
use serde::Serialize;

use super::Which;
use crate::cli::Connection;
use crate::commands::job::delete;
use crate::output::{self, Format, count};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl checkpoint restore file:///var/lib/downpour/checkpoints ctr
  psctl checkpoint restore s3://models/ctr ctr --as ctr-yesterday --checkpoint 20261121T201500-123-0badcafe
  psctl checkpoint restore s3://models/ctr ctr --replace

The cluster may have another number of servers than the one that saved the job. Every server reads its own shards: a folder must be the
same one on all of them. Clients of the old job must open it anew. A job that is replaced is saved on as before; while what comes in its place is read, which takes
time, its schedule may delete that: psctl checkpoint schedule JOB --off keeps everything.")]
pub(crate) struct Args {
    #[command(flatten)]
    which: Which,
    /// Name of the new job; without it the same
    #[arg(long = "as", value_name = "NAME")]
    name: Option<String>,
    /// Delete a job of that name that exists
    #[arg(long)]
    replace: bool,
    /// Do not ask before a job is replaced
    #[arg(long, short)]
    yes: bool,
    /// Copies of each shard; without it as many as before
    #[arg(long, value_name = "COUNT")]
    replicas: Option<u32>,
    /// How long it may take
    #[arg(long, value_name = "TIME", default_value = "15m", value_parser = humantime::parse_duration)]
    within: Duration,
    #[command(flatten)]
    connection: Connection,
}

/// For a job that changes all the time to be still for a moment.
const CHANGES_WITHIN: Duration = Duration::from_secs(60);

/// The job of this name, if there is one.
async fn view_of(coordinators: &Coordinators, name: &str) -> Result<Option<JobView>, Error> {
    match coordinators.job(name).await {
        Ok(view) => Ok(Some(view)),
        Err(Error::NotFound { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// What is known of a job.
async fn status_of(coordinators: &Coordinators, id: u64) -> anyhow::Result<v1::JobStatus> {
    let is_it = |job: &v1::JobStatus| job.view.as_ref().is_some_and(|view| view.job == id);
    let jobs = coordinators.cluster().await?.jobs;
    jobs.into_iter().find(is_it).context("the job was deleted meanwhile")
}

/// How many of its shards are served, of how many.
fn loaded(job: &v1::JobStatus) -> (usize, usize) {
    let shards = job.view.as_ref().map_or(0, |view| view.shards.len());
    (job.reports.iter().filter(|report| report.last_lsn > 0).count(), shards)
}

#[derive(Serialize)]
struct Restored {
    job: String,
    checkpoint: String,
    shards: u32,
    rows: u64,
    seconds: f64,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let started = Instant::now();
    let coordinators = args.connection.coordinators()?;
    // Looked at from here too: what is wrong is told before anything is replaced.
    let (catalog, Latest { manifest, .. }) = args.which.find().await?;
    let checkpoint = manifest.checkpoint.to_string();
    let named = args.name.as_ref().unwrap_or(&args.which.job);
    let there = view_of(&coordinators, named).await?;
    if let Some(there) = there.as_ref().filter(|_| !args.replace) {
        // Whoever asks again while it is being restored waits on.
        let (loaded, shards) = loaded(&status_of(&coordinators, there.job.0).await?);
        ensure!(
            loaded < shards,
            "job {named:?} exists, and stays as it is: restore under another name (--as), or --replace it"
        );
    }
    let replaced = there.filter(|_| args.replace);
    // What is replaced is gone, so every byte of what comes instead is read before.
    if replaced.is_some() {
        if !args.yes {
            tell!("Job {named:?} exists, and what was trained since {checkpoint} would be gone.");
            delete::confirm(named)?;
        }
        super::verify::prove(&catalog, manifest).await.context("nothing was replaced")?;
    } else {
        catalog.look(&manifest).await?;
    }
    let mut request = v1::RestoreJobRequest {
        uri: args.which.from.clone(),
        job: args.which.job.clone(),
        checkpoint,
        older_than: String::new(),
        name: args.name.clone().unwrap_or_default(),
        replace: replaced.is_some(),
        replicas: args.replicas.unwrap_or(0),
        if_version: 0,
    };
    let end = Instant::now() + CHANGES_WITHIN;
    let reply = loop {
        if let Some(replaced) = &replaced {
            // What is replaced is the job that was there when this began. That it was saved or moved since is no other job.
            let now = view_of(&coordinators, named).await?.filter(|now| now.job == replaced.job);
            request.if_version =
                now.context("the job has gone meanwhile, or was replaced: psctl job describe tells what is there now")?.version;
        }
        match coordinators.restore_job(&request).await {
            Err(Error::Refused { code: Refused::Conflict, .. })
                if replaced.is_some() && Instant::now() < end => {}
            reply => break reply?,
        }
    };
    let deadline = started + args.within;
    let mut bar: Option<ProgressBar> = None;
    let mut told = String::new();
    let job = loop {
        let job = status_of(&coordinators, reply.job).await?;
        let (loaded, shards) = loaded(&job);
        let bar = bar.get_or_insert_with(|| ProgressBar::new(shards as u64));
        bar.set_position(loaded as u64);
        if loaded == shards {
            bar.finish_and_clear();
            break job;
        }
        // The servers try again and again: a bucket that does not answer may do so soon, a damaged file is damaged for good.
        if let Some(failure) = job.file_failures.iter().max_by_key(|failure| failure.damaged) {
            let problem = format!("shard {}: {}", failure.shard, failure.problem);
            if failure.damaged {
                bail!(
                    "{problem}; job {named:?} stays without that shard: psctl checkpoint restore --replace --checkpoint NAME takes an older one, psctl job delete removes it"
                );
            }
            super::tell_problem(bar, &mut told, &problem);
        }
        if Instant::now() > deadline {
            bail!("{loaded} of {shards} shards are loaded after {:?}", args.within);
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    };
    let schedule = job.checkpoints.as_ref().and_then(|checkpoints| checkpoints.schedule.as_ref());
    if schedule.is_none_or(|schedule| !schedule.begins_any()) {
        tell!("nothing saves it by itself: see psctl checkpoint schedule --help");
    }
    let restored = Restored {
        job: args.name.unwrap_or(args.which.job),
        checkpoint: reply.checkpoint,
        shards: job.reports.len() as u32,
        rows: job.reports.iter().map(|report| report.rows).sum(),
        seconds: started.elapsed().as_secs_f64(),
    };
    output::properties(format, &restored, |restored| {
        vec![
            ("Job", restored.job.clone()),
            ("Checkpoint", restored.checkpoint.clone()),
            ("Rows", count(restored.rows)),
            ("Took", format!("{:.1} s", restored.seconds)),
        ]
    })
}
