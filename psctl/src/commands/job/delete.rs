//! `psctl job delete`

use anyhow::Context as _;
use downpour_client::{Coordinators, Error};
use downpour_core::id::JobId;

use crate::cli::Connection;
use crate::model::Job;
use crate::output::{self, Change, Format, count};
use crate::plan;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl job delete ctr
  psctl job delete ctr --yes      # do not prompt
  psctl job delete ctr --dry-run  # show what would be deleted

Exit status: 0 success, 1 failure, 2 usage error.")]
pub(crate) struct Args {
    /// Job name
    name: String,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Show what would be deleted without deleting it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let coordinators = args.connection.coordinators()?;
    let cluster = coordinators.cluster().await?.into();
    let job = super::find(&cluster, &args.name)?;
    if args.dry_run {
        return output::properties(format, job, |job| vec![("Would delete", describe(job))]);
    }
    tell!("{}", describe(job));
    if !args.yes {
        confirm(&job.name)?;
    }
    coordinators.delete_job(JobId(job.job)).await?;
    tell!("deleted");
    let change =
        Change { noun: "job", name: args.name, verb: "delete", changed: true, dry_run: false };
    output::changed(format, &change)
}

/// Deletes the job named `name` if it exists.
pub(crate) async fn if_exists(coordinators: &Coordinators, name: &str) -> anyhow::Result<()> {
    let deleted = match coordinators.job(name).await {
        Ok(view) => coordinators.delete_job(view.job).await,
        Err(Error::NotFound { .. }) => Ok(()),
        Err(error) => Err(error),
    };
    deleted.with_context(|| {
        format!("cannot delete job {name} (remove it later with `psctl job delete`)")
    })
}

/// Combines the result of work done in a temporary job with the result of deleting that job.
pub(crate) fn with_cleanup<T>(
    result: anyhow::Result<T>,
    deleted: anyhow::Result<()>,
) -> anyhow::Result<T> {
    if let (Err(_), Err(cleanup_error)) = (&result, &deleted) {
        // Only the first error is returned, so print this one: the user still has to delete the
        // job.
        tell!("psctl: {cleanup_error:#}");
    }
    result.and_then(|result| deleted.map(|()| result))
}

fn describe(job: &Job) -> String {
    let Job { name, shards, sessions, .. } = job;
    let variables = job.variables.len();
    format!(
        "job {name}: {shards} shards with {} rows, {variables} variables, {sessions} open sessions",
        count(job.rows)
    )
}

/// Asks the user to confirm by typing the job name.
pub(crate) fn confirm(name: &str) -> anyhow::Result<()> {
    let answer = plan::input("This permanently deletes the job. Type its name to confirm:")?;
    anyhow::ensure!(answer == name, "the name does not match; nothing was deleted");
    Ok(())
}
