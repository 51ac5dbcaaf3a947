//! `psctl checkpoint accept`

use super::Subject;
use crate::cli::Confirm;
use crate::output::{self, Change, Format};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl checkpoint accept ctr
  psctl checkpoint accept ctr --dry-run
  psctl checkpoint accept ctr --checkpoints s3://models/ctr

After a job has breached the quality limit of its stream, model servers stay with the last good \
checkpoint. This command lets them use all training so far. The limit still applies to later \
windows.

If the data was bad, return to the last good checkpoint and leave that data out instead:
  psctl checkpoint restore LOCATION ctr --replace
  psctl stream skip ctr --from 2h --until now
After the job's run has ended, add --no-cluster to the first and --checkpoints to the second.

Exit status: 0 success, 1 failure, 2 usage error.")]
pub(crate) struct Args {
    #[command(flatten)]
    subject: Subject,
    #[command(flatten)]
    confirm: Confirm,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let Args { subject, confirm: Confirm { dry_run, .. } } = args;
    let job = subject.find().await?;
    let name = subject.job;
    let miss = job.stream.breach.as_ref().or(job.stream.doubt.as_ref());
    let although = miss.map_or_else(String::new, |miss| format!(", although {miss}"));
    if dry_run {
        print_status!("the checkpoints of job {name} would be accepted{although}");
    } else {
        job.accept().await?;
        print_status!("the checkpoints of job {name} were accepted{although}");
    }
    let change = Change { noun: "checkpoint", name, verb: "accept", changed: true, dry_run };
    output::changed(format, &change)
}
