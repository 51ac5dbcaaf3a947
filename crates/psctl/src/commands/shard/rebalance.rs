//! `psctl shard rebalance`

use downpour_core::id::JobId;

use crate::cli::Connection;
use crate::output::Format;
use crate::plan::{Options, Plan};

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("which").required(true).args(["job", "all"]), after_help = "\
Examples:
  psctl shard rebalance ctr --dry-run  # show the moves and their reasons
  psctl shard rebalance --all --yes    # do not prompt
  psctl shard rebalance --all --dry-run -o json | jq .bytes

The plan balances the reported traffic (rows/s and bytes/s) and stored bytes of the servers, in proportion to their cores and capacity.

Exit status: 0 success or nothing to do, 1 failure, 2 usage error, 3 some moves were aborted or did not finish within --wait.")]
pub(crate) struct Args {
    /// Job name
    job: Option<String>,
    /// Rebalance the shards of all jobs
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    options: Options,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let coordinators = args.connection.coordinators()?;
    let job = match &args.job {
        Some(name) => {
            let cluster = args.connection.cluster().await?;
            Some(JobId(super::super::job::find(&cluster, name)?.job))
        }
        None => None,
    };
    let planned = coordinators.plan_placement(job).await?;
    let cluster = coordinators.cluster().await?;
    let plan = Plan::new(&cluster, planned, &[]);
    if args.options.confirm.dry_run {
        return plan.print(format);
    }
    if plan.is_empty() {
        print_status!("nothing to do: the load is already balanced");
        return plan.print_result(format);
    }
    plan.announce();
    plan.confirm(&args.options)?;
    plan.execute(&coordinators, &args.options, format).await?;
    plan.print_result(format)
}
