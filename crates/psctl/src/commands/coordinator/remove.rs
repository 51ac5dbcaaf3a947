//! `psctl coordinator remove`

use downpour_proto::v1;

use crate::cli::{Confirm, Connection};
use crate::output::{self, Change, Format};
use crate::plan;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl coordinator remove 1 --dry-run  # only check that it can be removed
  psctl coordinator remove 1 --yes      # do not prompt

The removed coordinator exits with status 0. If it is the leader, it transfers leadership first. The request is rejected if the remaining reachable members would not form a majority. The ID cannot be reused.

Exit status: 0 removed or already removed, 1 rejected or failed, 2 usage error.")]
pub(crate) struct Args {
    /// Coordinator ID
    #[arg(value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    id: u64,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let coordinators = args.connection.coordinators()?;
    let Args { id, confirm: Confirm { dry_run, yes }, .. } = args;
    if !dry_run && !yes {
        plan::confirm_prompt(&format!("Permanently remove coordinator {id}?"))?;
    }
    let request = v1::RemoveCoordinatorRequest { id, dry_run };
    let changed = coordinators.remove_coordinator(request).await?;
    print_status!(
        "coordinator {id} {}",
        match (changed, dry_run) {
            (false, _) => "was already removed",
            (true, true) => "would be removed",
            (true, false) => "was removed",
        }
    );
    let name = id.to_string();
    output::changed(format, &Change { noun: "coordinator", name, verb: "remove", changed, dry_run })
}
