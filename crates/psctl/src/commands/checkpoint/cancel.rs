//! `psctl checkpoint cancel`

use downpour_core::id::JobId;

use crate::cli::{Confirm, TargetArgs};
use crate::commands::job;
use crate::output::{self, Change, Format};

pub(crate) const HELP: &str = "\
Examples:
  psctl checkpoint cancel ctr
  psctl checkpoint cancel ctr --dry-run

The checkpoint's files are deleted, and workers at its barrier resume. The job's schedule pauses for 10 seconds; use `psctl checkpoint schedule` to change it.

Exit status: 0 success or no checkpoint in progress, 1 failure, 2 usage error.";

pub(crate) async fn run(args: TargetArgs, format: Format) -> anyhow::Result<()> {
    let TargetArgs { name, confirm: Confirm { dry_run, .. }, connection } = args;
    let coordinators = connection.coordinators()?;
    let cluster = coordinators.cluster().await?.into();
    let id = JobId(job::find(&cluster, &name)?.job);
    let open = coordinators.checkpoints(id).await?.0.open.and_then(|open| open.spec);
    let changed = match open.map(|spec| spec.checkpoint) {
        Some(checkpoint) if dry_run => {
            print_status!("checkpoint {checkpoint} of job {name} would be canceled");
            true
        }
        Some(checkpoint) if coordinators.cancel_checkpoint(id, &checkpoint).await? => {
            print_status!("checkpoint {checkpoint} of job {name} was canceled");
            true
        }
        _ => {
            print_status!("job {name} has no checkpoint in progress");
            false
        }
    };
    output::changed(format, &Change { noun: "checkpoint", name, verb: "cancel", changed, dry_run })
}
