//! `psctl checkpoint`

use std::collections::BTreeSet;

use anyhow::{Context as _, anyhow, bail};
use downpour_checkpoint::channel::LIVE;
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::repository::{Latest, Repository};
use downpour_checkpoint::store::{Access, Location, Store};
use downpour_core::protocol::task_queue::StreamState;
use serde::Serialize;

use crate::cli::{Exit, TargetArgs};
use crate::output::{Format, Row, bytes, count};
use crate::progress::Progress;

mod accept;
mod cancel;
mod create;
mod delete;
mod describe;
mod list;
mod restore;
mod schedule;
mod subject;
mod verify;

pub(super) use create::{CHECKPOINT_TIMEOUT, take_checkpoint};
pub(super) use subject::Subject;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Create a checkpoint of a running job
    Create(create::Args),
    /// Cancel a job's checkpoint that is in progress
    #[command(after_help = cancel::HELP)]
    Cancel(TargetArgs),
    /// Let model servers use the checkpoints that a quality limit withholds
    Accept(accept::Args),
    /// Configure periodic checkpoints for a job
    Schedule(schedule::Args),
    /// List the checkpoints in a directory or bucket
    List(list::Args),
    /// Show a checkpoint's variables and files
    Describe(describe::Args),
    /// Read a checkpoint in full and verify its integrity
    Verify(verify::Args),
    /// Create a job from a checkpoint
    Restore(restore::Args),
    /// Delete checkpoints
    Delete(delete::Args),
}

impl Command {
    pub(crate) async fn run(self, format: Format) -> anyhow::Result<()> {
        match self {
            Self::Create(args) => create::run(args, format).await,
            Self::Accept(args) => Box::pin(accept::run(args, format)).await,
            Self::Cancel(args) => cancel::run(args, format).await,
            Self::Schedule(args) => schedule::run(args, format).await,
            Self::List(args) => list::run(args, format).await,
            Self::Describe(args) => describe::run(args, format).await,
            Self::Verify(args) => verify::run(args, format).await,
            Self::Restore(args) => Box::pin(restore::run(args, format)).await,
            Self::Delete(args) => delete::run(args, format).await,
        }
    }
}

/// Arguments that select a checkpoint to read.
#[derive(Debug, clap::Args)]
struct CheckpointSelector {
    /// Checkpoint location: a directory or {s3,gs,az}://bucket/prefix
    #[arg(value_name = "LOCATION")]
    from: Location,
    /// Name of the job that the checkpoint belongs to
    job: String,
    /// Checkpoint name, or `best` for the one with the best validation score [default: the one
    /// that was last saved or restored]
    #[arg(long, value_name = "NAME")]
    checkpoint: Option<String>,
}

impl CheckpointSelector {
    async fn find(&self) -> anyhow::Result<(Repository, Latest)> {
        find(&self.from, &self.job, self.checkpoint.as_deref()).await
    }
}

/// Finds the named checkpoint, or else the latest complete one. Warns about damaged checkpoints
/// that it skips.
pub(super) async fn find(
    location: &Location,
    job: &str,
    name: Option<&str>,
) -> anyhow::Result<(Repository, Latest)> {
    let repository = open(location).await?;
    let named = |manifest| Latest { manifest, damaged: Vec::new() };
    let found = match name {
        Some("best") => match repository.latest(job).await.map(|latest| latest.manifest.best()) {
            Ok(Some(best)) => repository.manifest(job, &best).await.map(named),
            Ok(None) => bail!("job {job:?} has no best checkpoint; validate it with `keep_best`"),
            Err(error) => Err(error),
        },
        Some(name) => repository.manifest(job, &parse_name(name)?).await.map(named),
        None => repository.latest(job).await,
    };
    let found = found.map_err(|error| match error {
        downpour_checkpoint::Error::Store { .. } => error.into(),
        _ => anyhow!(
            "{error}; run `psctl checkpoint list {}` to see the available checkpoints",
            downpour_platform::shell_word(location)
        ),
    })?;
    for (name, problem) in &found.damaged {
        print_status!("skipping damaged checkpoint {name}: {problem}");
    }
    Ok((repository, found))
}

/// Like [`find`], but defaults to the latest checkpoint that no quality limit withholds.
pub(super) async fn find_approved(
    location: &Location,
    job: &str,
    name: Option<&str>,
) -> anyhow::Result<(Repository, Manifest)> {
    let (repository, Latest { mut manifest, .. }) = find(location, job, name).await?;
    if name.is_none() && manifest.stream().is_some_and(StreamState::is_withheld) {
        manifest = repository.approved(job).await?.manifest;
        let name = &manifest.checkpoint;
        print_status!("using checkpoint {name}, because the quality limit withholds later ones");
    }
    Ok((repository, manifest))
}

/// Finds the checkpoint that a channel serves. A job without any channel, such as one that has no
/// network, gets that of [`find_approved`]. Without `named`, the channel is `live`, provided that
/// it serves the job's present life.
pub(super) async fn find_served(
    location: &Location,
    job: &str,
    named: Option<&str>,
) -> anyhow::Result<(Repository, Manifest)> {
    let channel = named.unwrap_or(LIVE);
    let repository = open(location).await?;
    let Some(choice) = repository.choice(job, channel).await? else {
        return Box::pin(find_approved(location, job, None)).await;
    };
    let current = repository.latest(job).await.ok().map(|latest| latest.manifest);
    // A job that has started fresh may have no checkpoint yet.
    let writer = repository.newest_ownership(job).await?;
    let fresh_life = writer.filter(|writer| writer.started_fresh).map(|writer| writer.life);
    let mut lives = fresh_life.iter().chain(current.iter().map(|current| &current.life));
    if named.is_none() && lives.any(|life| *life != choice.life) {
        let own = current.filter(|current| current.life != choice.life);
        bail!(
            "job {job:?} has started fresh or restored another model, but the channel {channel} \
             serves the earlier one; pass --channel {channel} for that one, or {} for the job's own",
            own.map_or_else(|| "--take".into(), |own| format!("--checkpoint {}", own.checkpoint))
        );
    }
    let is_current = current.as_ref().is_some_and(|current| current.life == choice.life);
    if is_current && choice.pinned.is_none() {
        return Box::pin(find_approved(location, job, None)).await;
    }
    let served = Box::pin(repository.served(job, &choice)).await?.with_context(|| {
        format!(
            "channel {channel} serves no checkpoint; run `psctl model promote`, or pass \
             --checkpoint"
        )
    })?;
    let newer = current.map(|current| current.checkpoint);
    if let Some(current) = newer.filter(|current| *current != served.checkpoint) {
        print_status!(
            "using checkpoint {}, which the channel {channel} serves, and not the job's current \
             model; for that, run `psctl model promote` or pass --checkpoint {current}",
            served.checkpoint
        );
    }
    Ok((repository, served))
}

pub(super) async fn open(location: &Location) -> anyhow::Result<Repository> {
    Ok(Repository::new(Store::connect(location.uri(), Access::Read).await?))
}

fn parse_name(name: &str) -> anyhow::Result<CheckpointName> {
    CheckpointName::new(name).map_err(|bad| Exit::Usage(bad.to_string()).into())
}

/// Prints an error that a server is retrying, unless it is in `reported`.
fn report_retry(progress: &Progress, reported: &mut BTreeSet<String>, problem: &str) {
    if reported.insert(problem.into()) {
        progress.print(&format!("{problem}; the server is retrying"));
    }
}

/// One row of a checkpoint listing.
#[derive(Debug, Serialize)]
struct Summary {
    job: String,
    checkpoint: String,
    created_ms: u64,
    shards: u32,
    rows: u64,
    bytes: u64,
    /// The checkpoints that this one depends on, starting with the full checkpoint.
    chain: Vec<String>,
    /// Whether the checkpoint has the best validation score. Set only in listings, because a later
    /// checkpoint records it.
    best: bool,
    /// Whether a resume gets this checkpoint. Set only in listings.
    current: bool,
    /// The ID of the job's life, which changes when the job starts fresh.
    life: String,
    /// The reason the checkpoint is unusable, if any.
    problem: Option<String>,
}

impl Summary {
    fn of(manifest: &Manifest) -> Self {
        Summary {
            job: manifest.job.name.clone(),
            checkpoint: manifest.checkpoint.to_string(),
            created_ms: manifest.created_ms,
            shards: manifest.job.shards,
            rows: manifest.rows(),
            bytes: manifest.bytes(),
            chain: manifest.chain.iter().map(ToString::to_string).collect(),
            best: false,
            current: false,
            life: manifest.life.clone(),
            problem: None,
        }
    }
}

impl Row for Summary {
    const TITLES: &'static [&'static str] =
        &["JOB", "CHECKPOINT", "KIND", ">SHARDS", ">ROWS", ">SIZE", "LIFE", "PROBLEM"];

    fn cells(&self) -> Vec<String> {
        let kind = match self.chain.last() {
            Some(base) => format!("incremental on {base}"),
            None => "full".into(),
        };
        let kind = if self.current { format!("{kind} (current)") } else { kind };
        vec![
            self.job.clone(),
            self.checkpoint.clone(),
            if self.best { format!("{kind} (best)") } else { kind },
            self.shards.to_string(),
            count(self.rows),
            bytes(self.bytes),
            self.life.chars().take(8).collect(),
            self.problem.clone().unwrap_or_default(),
        ]
    }
}
