//! `psctl coordinator transfer-leader`

use anyhow::Context as _;
use downpour_proto::status::Cluster;

use crate::cli::{Confirm, Connection, Exit};
use crate::output::{self, Change, Format};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl coordinator transfer-leader  # choose the most up-to-date voter
  psctl coordinator transfer-leader 2
  psctl coordinator transfer-leader 2 --dry-run

Exit status: 0 transferred or already the leader, 1 rejected or failed, 2 usage error, 3 a different coordinator became the leader.")]
pub(crate) struct Args {
    /// ID of the new leader [default: the most up-to-date voter]
    #[arg(value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    to: Option<u64>,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let coordinators = args.connection.coordinators()?;
    let cluster: Cluster = coordinators.cluster().await?.into();
    let leader = cluster.coordinators.iter().find(|member| member.leader);
    let from = leader.context("the coordinators have no leader")?.id;
    let Args { to, confirm: Confirm { dry_run, .. }, .. } = args;
    let is_eligible = |id: &u64| {
        let mut members = cluster.coordinators.iter();
        members.any(|member| member.id == *id && !member.learner && member.reachable)
    };
    if let Some(to) = to.filter(|to| !is_eligible(to)) {
        anyhow::bail!("coordinator {to} is not a reachable voter; see `psctl coordinator list`");
    }
    let print_change = |name: u64, changed| {
        let name = name.to_string();
        let change =
            Change { noun: "coordinator", name, verb: "transfer-leader", changed, dry_run };
        output::changed(format, &change)
    };
    if to == Some(from) {
        print_status!("coordinator {from} is already the leader");
        return print_change(from, false);
    }
    if dry_run {
        let others =
            cluster.coordinators.iter().filter(|one| one.id != from && is_eligible(&one.id));
        let next = others.max_by_key(|one| (one.matched, one.id)).map(|one| one.id);
        let next =
            to.or(next).context("cannot transfer leadership: no other voter is reachable")?;
        print_status!("coordinator {next} would replace coordinator {from} as the leader");
        return print_change(next, true);
    }
    let new_leader = coordinators.transfer_leader(from, to.unwrap_or(0)).await?;
    print_status!("coordinator {new_leader} is now the leader");
    print_change(new_leader, true)?;
    match to.filter(|&to| to != new_leader) {
        None => Ok(()),
        Some(to) => Err(Exit::Condition(format!(
            "coordinator {new_leader} became the leader instead of coordinator {to}"
        ))
        .into()),
    }
}
