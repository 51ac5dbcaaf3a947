//! `psctl node remove`

use std::time::{Duration, Instant};

use downpour_client::{Error, RejectionKind};
use downpour_core::id::NodeId;

use crate::cli::{Confirm, Connection};
use crate::output::{self, Change, Format, plural};
use crate::plan;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl node drain ps-1 --yes && kill $PID && psctl node remove ps-1 --yes
  psctl node remove ps-1 --dry-run  # only check that it can be removed

Drain the server and stop its process first: the request is rejected if the server hosts replicas or is alive. The command waits a few seconds for the cluster to detect a process that has just exited.

Exit status: 0 success, 1 rejected or failed, 2 usage error.")]
pub(crate) struct Args {
    /// Server name
    name: String,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    connection: Connection,
}

/// How long to wait for the cluster to detect that a process has exited.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let coordinators = args.connection.coordinators()?;
    let cluster = args.connection.cluster().await?;
    let node = super::find(&cluster, &args.name)?;
    let hosted = cluster.shards.iter().filter(|shard| shard.in_sync.contains(&args.name)).count();
    if args.confirm.dry_run {
        anyhow::ensure!(
            hosted == 0,
            "{} still hosts {}; drain it first",
            args.name,
            plural(hosted, "replica")
        );
        anyhow::ensure!(!node.alive, "{} is still alive; stop its process first", args.name);
        print_status!("{} would be removed", args.name);
    } else {
        if !args.confirm.yes {
            plan::confirm_prompt(&format!("Remove {} from the cluster?", args.name))?;
        }
        let deadline = Instant::now() + DETECTION_TIMEOUT;
        loop {
            match coordinators.remove_node(NodeId(node.node)).await {
                Err(Error::Rejected { code: RejectionKind::FailedPrecondition, .. })
                    if node.alive && hosted == 0 && Instant::now() < deadline =>
                {
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
                removed => break removed?,
            }
        }
        print_status!("removed");
    }
    let Args { name, confirm: Confirm { dry_run, .. }, .. } = args;
    output::changed(format, &Change { noun: "node", name, verb: "remove", changed: true, dry_run })
}
