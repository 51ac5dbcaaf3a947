//! `psctl job pause` and `psctl job resume`

use downpour_core::id::JobId;

use crate::cli::{Confirm, TargetArgs};
use crate::output::{self, Change, Format, plural};

pub(crate) const PAUSE_HELP: &str = "\
Examples:
  psctl job pause ctr
  psctl job pause ctr --dry-run

Workers finish their in-flight steps and then wait, with their sessions open. Servers, checkpoints, shard moves and evaluations keep running. Use `psctl job resume` to continue.

Exit status: 0 success or already paused, 1 failure, 2 usage error.";

pub(crate) const RESUME_HELP: &str = "\
Examples:
  psctl job resume ctr
  psctl job resume ctr --dry-run

Exit status: 0 success or not paused, 1 failure, 2 usage error.";

pub(crate) async fn run(args: TargetArgs, paused: bool, format: Format) -> anyhow::Result<()> {
    let TargetArgs { name, confirm: Confirm { dry_run, .. }, connection } = args;
    let coordinators = connection.coordinators()?;
    let cluster = coordinators.cluster().await?.into();
    let job = super::find(&cluster, &name)?;
    let changed = match dry_run {
        true => job.paused != paused,
        false => coordinators.pause_job(JobId(job.job), paused).await?,
    };
    let workers = cluster.workers.iter().filter(|one| one.job == name && one.kind == "worker");
    let workers = plural(workers.count(), "worker");
    print_status!(
        "job {name} {}",
        match (changed, dry_run, paused) {
            (false, _, true) => "is already paused".to_owned(),
            (false, _, false) => "is not paused".to_owned(),
            (true, true, true) => format!("would be paused ({workers})"),
            (true, true, false) => format!("would be resumed ({workers})"),
            (true, false, true) => {
                format!("is paused; {workers} will wait once in-flight steps finish")
            }
            (true, false, false) => format!("was resumed ({workers})"),
        }
    );
    let verb = if paused { "pause" } else { "resume" };
    output::changed(format, &Change { noun: "job", name, verb, changed, dry_run })
}
