//! `psctl table purge`

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::purge::{Kept, Purge, PurgePlan};
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::Location;
use downpour_client::CheckpointOptions;
use downpour_core::id::JobId;
use downpour_model::properties::INPUT_PROFILE;
use serde::Serialize;

use super::delete::Deleted;
use super::selection::Selection;
use crate::cli::{Confirm, Exit};
use crate::commands::checkpoint::{self, CHECKPOINT_TIMEOUT};
use crate::commands::job;
use crate::output::{self, Format, plural};
use crate::plan::confirm_prompt;
use crate::progress::Progress;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl table purge ctr user --from requests.txt --dry-run
  psctl table purge ctr user ada --checkpoints s3://models/ctr --yes

The command deletes the rows as `psctl table delete` does, takes a full checkpoint, and removes the \
older checkpoints in that location whose files have one of the keys. It can be repeated.

It never removes a checkpoint that a channel serves, that a program or an operator has asked for, \
or that is being read. It lists those, and fails.

Exit status: 0 no checkpoint has the keys any more, 1 failure or some do, 2 usage error. A dry run \
exits with the status that it expects.")]
pub(crate) struct Args {
    #[command(flatten)]
    selection: Selection,
    /// Checkpoint location: a directory or {s3,gs,az}://bucket/prefix [default: the location of the
    /// job's schedule]
    #[arg(long, value_name = "LOCATION")]
    checkpoints: Option<Location>,
    #[command(flatten)]
    confirm: Confirm,
}

/// The folders of a job's location in which Python keeps the checkpoints of state dicts.
const STATE_DICT_FOLDERS: [&str; 2] = ["state-dicts", "trainer-state-dicts"];

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    deleted: Deleted,
    uri: String,
    removed: Vec<String>,
    kept: Vec<KeptCheckpoint>,
}

#[derive(Serialize)]
struct KeptCheckpoint {
    checkpoint: String,
    reason: String,
}

impl Report {
    fn new(deleted: Deleted, location: &Location, plan: &PurgePlan) -> Self {
        let kept = plan.kept.iter().map(|(name, kept)| KeptCheckpoint::new(name, explain(kept)));
        let removed = plan.removed.iter().map(ToString::to_string).collect();
        Self { deleted, uri: location.uri().into(), removed, kept: kept.collect() }
    }
}

impl KeptCheckpoint {
    fn new(name: &CheckpointName, reason: String) -> Self {
        Self { checkpoint: name.to_string(), reason }
    }
}

fn explain(kept: &Kept) -> String {
    match kept {
        Kept::Served(channel) => {
            format!("the channel {channel} serves it; run `psctl model promote`")
        }
        Kept::Requested => "it was requested, or is damaged; run `psctl checkpoint delete`".into(),
        Kept::Referenced(reference) => format!("{reference} protects it; wait for its reader"),
        Kept::Base(other) => format!("it is a base of {other}"),
        Kept::Recent => "the rows have been trained again; remove the IDs from the data".into(),
        Kept::Changed => "it changed while it was being removed".into(),
    }
}

pub(super) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let Args { selection, checkpoints, confirm } = args;
    let coordinators = selection.connection.coordinators()?;
    let hint = |error| {
        anyhow!("{error:#}. If the job's run has ended, restore it with `psctl checkpoint restore`")
    };
    let cluster = selection.connection.cluster().await.map_err(hint)?;
    let job = job::find(&cluster, &selection.job).map_err(hint)?;
    let is_typed = checkpoints.is_some();
    let location = match (checkpoints, coordinators.checkpoints(JobId(job.job)).await?.0.schedule) {
        (Some(location), _) => location,
        (None, Some(schedule)) => Location::from_uri(&schedule.uri)?,
        (None, None) => {
            let problem =
                format!("job {:?} has no checkpoint schedule; pass --checkpoints", job.name);
            return Err(Exit::Usage(problem).into());
        }
    };
    let (profiled, keys, rows) = selection.with_job(|job| {
        let (keys, rows) = selection.find(job)?;
        Ok((job.profiled_keys(&selection.table, &keys)?, keys, rows))
    })?;
    ensure!(!keys.is_empty(), "the files have no IDs");
    let mut deleted = Deleted::new(&selection, &keys, rows, confirm.dry_run);
    let repository = checkpoint::open(&location).await?;
    // A checkpoint in a mistyped location would end the purge with a success.
    ensure!(
        !is_typed || !repository.names(&job.name).await?.is_empty(),
        "{location} has no checkpoint of job {:?}; correct --checkpoints, or use `psctl table delete`",
        job.name
    );
    let state_dicts = open_state_dicts(&location, &repository).await?;
    let in_profile = |content: &[u8]| profiled.are_in(content);
    let name = job.name.clone();
    let search = |repository| {
        Purge::new(repository, &name, &selection.table, &keys)
            .with_attachment(INPUT_PROFILE.property().key(), &in_profile)
    };
    let mut purge = search(&repository);
    let mut plan = purge.preview().await?;
    if !confirm.dry_run {
        if !confirm.yes {
            let checkpoints = plural(plan.removed.len(), "checkpoint");
            confirm_prompt(&format!(
                "{}, and remove {checkpoints} from {location}?",
                deleted.question()
            ))?;
        }
        deleted.rows = selection.with_job(|job| Ok(job.delete_rows(&selection.table, &keys)?))?;
        let options = CheckpointOptions {
            uri: location.uri(),
            incremental: false,
            barrier_timeout: Duration::ZERO,
        };
        let bar = Progress::new(format);
        let full =
            checkpoint::take_checkpoint(&coordinators, job, options, CHECKPOINT_TIMEOUT, &bar)
                .await;
        bar.clear();
        let full = full.context("the rows are deleted, but no checkpoint was removed")?.checkpoint;
        plan = purge.run(&CheckpointName::new(full.as_str())?).await?;
        deleted.checkpoint = Some(full);
    }
    let mut report = Report::new(deleted, &location, &plan);
    for (folder, repository) in &state_dicts {
        let PurgePlan { removed, kept } = search(repository).preview().await?;
        let reason = format!("a state dict names it; run `psctl checkpoint delete` on {folder}");
        let found = BTreeSet::from_iter(removed.into_iter().chain(kept.into_keys()));
        report.kept.extend(found.iter().map(|name| KeptCheckpoint::new(name, reason.clone())));
    }
    if report.deleted.rows == 0 && report.removed.is_empty() && report.kept.is_empty() {
        print_status!(
            "none of the IDs is in table {} of the job or of its checkpoints; unless you have \
             purged them before, check the table's name and their spelling",
            selection.table
        );
    }
    print(&report, &location, confirm.dry_run, format)
}

async fn open_state_dicts(
    location: &Location,
    repository: &Repository,
) -> anyhow::Result<Vec<(Location, Repository)>> {
    let mut opened = Vec::new();
    for folder in repository.store().list_dirs("").await? {
        if STATE_DICT_FOLDERS.contains(&folder.as_str()) {
            let uri = format!("{}/{folder}", location.uri().trim_end_matches('/'));
            let folder = Location::from_uri(&uri)?;
            let repository = checkpoint::open(&folder).await?;
            opened.push((folder, repository));
        }
    }
    Ok(opened)
}

fn print(
    report: &Report,
    location: &Location,
    dry_run: bool,
    format: Format,
) -> anyhow::Result<()> {
    output::properties(format, report, |report| {
        let mut lines = report.deleted.properties();
        let removed = if dry_run { "To remove" } else { "Removed" };
        lines.extend(report.removed.iter().map(|name| (removed, name.clone())));
        let kept = report.kept.iter().map(|kept| format!("{}: {}", kept.checkpoint, kept.reason));
        lines.extend(kept.map(|kept| ("Kept", kept)));
        lines
    })?;
    ensure!(
        report.kept.is_empty(),
        "{} in {location} {} the rows; deal with each as listed, and run this command again",
        plural(report.kept.len(), "checkpoint"),
        if dry_run { "would keep" } else { "may still have" }
    );
    Ok(())
}
