//! `psctl worker list`

use crate::cli::Connection;
use crate::commands::job;
use crate::output::{self, Format};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl worker list
  psctl worker list --job ctr -o json | jq 'map(.samples_per_s) | add'
  psctl worker list -o json | jq -r '.[] | select(.slow).name'

STEP P50 and P95 are latency percentiles over the worker's last 128 steps, from a step's rows to the acknowledgment of its push.

SLOW marks a straggler: a worker whose P95 is more than twice the median of the other workers. A straggler leases no tasks in advance, and its unstarted tasks are reassigned to idle workers.

A killed worker stays listed until its session expires, which takes the coordinators' --session-timeout-ms after its last heartbeat.")]
pub(crate) struct Args {
    /// List only the workers of this job
    #[arg(long, value_name = "NAME")]
    job: Option<String>,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let cluster = args.connection.cluster().await?;
    if let Some(name) = &args.job {
        job::find(&cluster, name)?;
    }
    let mut workers = cluster.workers;
    workers.retain(|worker| args.job.as_ref().is_none_or(|job| worker.job == *job));
    output::list(format, &workers)
}
