//! `psctl node drain`

use downpour_core::cluster::view::Admission;
use downpour_core::id::NodeId;

use crate::cli::{Connection, Exit};
use crate::output::{Format, count, plural};
use crate::plan::{self, Options, Plan};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl node drain ps-1 --dry-run  # show the moves, their size and the estimated time
  psctl node drain ps-1 --yes      # do not prompt
  psctl node drain ps-1 --no-wait  # let the drain continue in the background

The server accepts no new replicas, and its replicas move to other servers a few at a time while training continues. Use `psctl node uncordon` to cancel the drain.

Exit status: 0 drained, 1 failure, 2 usage error, 3 not finished within --wait (with --dry-run: some replicas cannot be moved).")]
pub(crate) struct Args {
    /// Server name
    name: String,
    #[command(flatten)]
    options: Options,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let coordinators = args.connection.coordinators()?;
    let node = NodeId(super::find(&args.connection.cluster().await?, &args.name)?.node);
    let planned = coordinators.plan_drain(&[node]).await?;
    let plan = Plan::new(&coordinators.cluster().await?, planned, &[]).drained();
    let warning = (plan.stuck > 0).then(|| {
        format!(
            "{} cannot be moved yet: each needs an open server with free capacity and \
             no replica of the same shard",
            plural(count(plan.stuck.into()), "replica")
        )
    });
    if args.options.confirm.dry_run {
        plan.print(format)?;
        return warning.map_or(Ok(()), |warning| Err(Exit::Condition(warning).into()));
    }
    plan.announce();
    warning.iter().for_each(|warning| print_status!("{warning}"));
    plan.confirm(&args.options)?;
    coordinators.admit_node(node, Admission::Draining).await?;
    if !args.options.no_wait {
        plan::wait_drained(&coordinators, &args.name, args.options.wait).await?;
    }
    plan.print_result(format)
}
