//! `psctl job delete`

use anyhow::Context as _;
use downpour_client::{Coordinators, Error};
use downpour_core::id::JobId;
use downpour_proto::status::Job;

use crate::cli::{Confirm, Connection};
use crate::output::{self, Change, Format, count, plural};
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
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let coordinators = args.connection.coordinators()?;
    let cluster = coordinators.cluster().await?.into();
    let job = super::find(&cluster, &args.name)?;
    if args.confirm.dry_run {
        return output::properties(format, job, |job| vec![("Would delete", describe(job))]);
    }
    print_status!("{}", describe(job));
    if !args.confirm.yes {
        confirm(&job.name)?;
    }
    coordinators.delete_job(JobId(job.job)).await?;
    print_status!("deleted");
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
        print_status!("psctl: {cleanup_error:#}");
    }
    result.and_then(|result| deleted.map(|()| result))
}

fn describe(job: &Job) -> String {
    let Job { name, shards, sessions, .. } = job;
    format!(
        "job {name}: {} with {}, {}, {}",
        plural(shards, "shard"),
        plural(count(job.rows), "row"),
        plural(job.variables.len(), "variable"),
        plural(sessions, "open session")
    )
}

/// Asks the user to confirm by typing the job name.
pub(crate) fn confirm(name: &str) -> anyhow::Result<()> {
    let answer = plan::input("This permanently deletes the job. Type its name to confirm:")?;
    anyhow::ensure!(answer == name, "the name does not match; nothing was deleted");
    Ok(())
}
