//! `psctl node cordon` and `psctl node uncordon`

use downpour_core::cluster::view::Admission;
use downpour_core::id::NodeId;

use crate::cli::{Confirm, TargetArgs};
use crate::output::{self, Change, Format};

pub(crate) const CORDON_HELP: &str = "\
Examples:
  psctl node cordon ps-1
  psctl node cordon ps-1 --dry-run

The server keeps its existing replicas. Use `psctl node drain` to move them.

Exit status: 0 success or already cordoned, 1 failure, 2 usage error.";

pub(crate) const UNCORDON_HELP: &str = "\
Examples:
  psctl node uncordon ps-1
  psctl node uncordon ps-1 --dry-run

This also cancels a drain that is in progress.

Exit status: 0 success or already open, 1 failure, 2 usage error.";

pub(crate) async fn run(args: TargetArgs, cordon: bool, format: Format) -> anyhow::Result<()> {
    let TargetArgs { name, confirm: Confirm { dry_run, .. }, connection } = args;
    let coordinators = connection.coordinators()?;
    let cluster = connection.cluster().await?;
    let node = super::find(&cluster, &name)?;
    let (admission, state, verb, effect) = match cordon {
        true => (
            Admission::Cordoned,
            "cordoned",
            "cordon",
            "no new replicas and keeps its existing ones",
        ),
        false => (Admission::Open, "open", "uncordon", "new replicas again"),
    };
    let changed = node.admission != state;
    if !changed {
        print_status!("{name} is already {state}");
    } else if dry_run {
        print_status!("{name} would be {verb}ed");
    } else {
        coordinators.admit_node(NodeId(node.node), admission).await?;
        print_status!("{name} accepts {effect}");
    }
    output::changed(format, &Change { noun: "node", name, verb, changed, dry_run })
}
