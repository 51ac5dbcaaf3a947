//! `psctl checkpoint accept`

use anyhow::Context as _;
use downpour_core::id::JobId;

use crate::cli::{Confirm, TargetArgs};
use crate::commands::job;
use crate::output::{self, Change, Format};

pub(crate) const HELP: &str = "\
Examples:
  psctl checkpoint accept ctr
  psctl checkpoint accept ctr --dry-run

After a job has breached the quality limit of its stream, model servers stay with the last good \
checkpoint. This command lets them use all training so far. The limit still applies to later \
windows.

If the data was bad, return to the last good checkpoint and leave that data out instead:
  psctl checkpoint restore LOCATION ctr --replace
  psctl stream skip ctr --from 2h --until now

Exit status: 0 success, 1 failure, 2 usage error.";

pub(crate) async fn run(args: TargetArgs, format: Format) -> anyhow::Result<()> {
    let TargetArgs { name, confirm: Confirm { dry_run, .. }, connection } = args;
    let coordinators = connection.coordinators()?;
    let cluster = coordinators.cluster().await?.into();
    let job = job::find(&cluster, &name)?;
    let no_stream = || format!("job {name:?} reads no stream, so it withholds no checkpoint");
    let breach = &job.stream.as_ref().with_context(no_stream)?.breach;
    let although =
        breach.as_ref().map_or_else(String::new, |breach| format!(", although {breach}"));
    if dry_run {
        print_status!("the checkpoints of job {name} would be accepted{although}");
    } else {
        let id = JobId(job.job);
        coordinators.accept_quality(id).await?;
        print_status!("the checkpoints of job {name} were accepted{although}");
        // Model servers learn of the decision from the next checkpoint.
        super::save_change(&coordinators, id).await?;
    }
    let change = Change { noun: "checkpoint", name, verb: "accept", changed: true, dry_run };
    output::changed(format, &change)
}
