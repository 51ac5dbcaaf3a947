//! `psctl shard move`

use anyhow::Context as _;
use downpour_proto::v1;
use downpour_proto::v1::shard_placement::Placing;

use crate::cli::{Connection, Exit, not_found};
use crate::output::Format;
use crate::plan::{Options, Plan};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl shard move ctr 12 --to ps-3              # move the primary replica
  psctl shard move ctr 12 --from ps-1 --to ps-3  # move a backup
  psctl shard move ctr 12 --to ps-3 --dry-run    # show the size and the estimated time
  psctl shard move ctr 12 --cancel               # cancel a move in progress

If the destination already has an in-sync replica, that replica is promoted to primary and no data moves.

Exit status: 0 success or nothing to do, 1 failure, 2 usage error, 3 the move was aborted or did not finish within --wait.")]
pub(crate) struct Args {
    /// Job name
    job: String,
    /// Shard index, starting at 0
    shard: u32,
    /// Destination server
    #[arg(
        long,
        value_name = "NODE",
        required_unless_present = "cancel",
        conflicts_with = "cancel"
    )]
    to: Option<String>,
    /// Source server [default: the shard's primary]
    #[arg(long, value_name = "NODE", conflicts_with = "cancel")]
    from: Option<String>,
    /// Cancel the shard's move; possible until the new primary is committed
    #[arg(long)]
    cancel: bool,
    #[command(flatten)]
    options: Options,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, format: Format) -> anyhow::Result<()> {
    let coordinators = args.connection.coordinators()?;
    let fetch = async || -> anyhow::Result<_> {
        let cluster = coordinators.cluster().await?;
        let placements: Vec<_> = placement(&cluster, &args)?.into_iter().collect();
        Ok((cluster, placements))
    };
    let (mut cluster, mut placements) = fetch().await?;
    if args.options.confirm.dry_run {
        while let Err(error) = coordinators.check_placements(placements.clone()).await {
            // A move in progress may have advanced, so retry if the placement has changed.
            let before = std::mem::take(&mut placements);
            (cluster, placements) = fetch().await?;
            if placements == before {
                return Err(error.into());
            }
        }
    }
    let planned = v1::PlanPlacementResponse { placements, ..Default::default() };
    let plan = Plan::new(&cluster, planned, &[]);
    if args.options.confirm.dry_run {
        return plan.print(format);
    }
    if plan.is_empty() {
        return plan.print_result(format);
    }
    plan.announce();
    plan.confirm(&args.options)?;
    plan.execute(&coordinators, &args.options, format).await?;
    plan.print_result(format)
}

/// Returns the requested placement. If there is nothing to do, prints the reason and returns
/// `None`.
fn placement(
    cluster: &v1::GetClusterResponse,
    args: &Args,
) -> anyhow::Result<Option<v1::ShardPlacement>> {
    let mut views = cluster.jobs.iter().filter_map(|status| status.view.as_ref());
    let view = views.find(|view| view.spec.as_ref().is_some_and(|spec| spec.name == args.job));
    let view = view.with_context(|| not_found("job", &args.job))?;
    let route = view.shards.get(args.shard as usize).with_context(|| {
        format!(
            "shard index out of range: job {} has shards 0 to {}",
            args.job,
            view.shards.len().saturating_sub(1)
        )
    })?;
    let primary = route.primary.with_context(|| {
        format!("shard {} has lost all replicas; restore the job from a checkpoint", args.shard)
    })?;
    let server = |name: &str| -> anyhow::Result<v1::ServerRef> {
        let node = cluster.nodes.iter().find(|node| node.name == name);
        let node = node.with_context(|| not_found("node", name))?;
        Ok(v1::ServerRef { node: node.node, incarnation: node.incarnation })
    };
    let placing = match &args.to {
        None if route.moving.is_none() => {
            print_status!("nothing to do: shard {} has no move in progress", args.shard);
            return Ok(None);
        }
        None => Placing::Cancel(true),
        Some(to) => {
            let from = args.from.as_deref().map_or(Ok(primary), server)?;
            let to = server(to)?;
            let has_replica = route.in_sync.contains(&to);
            // Also covers a replica that an earlier command has already moved.
            let at_destination = from == to || has_replica && !route.in_sync.contains(&from);
            if at_destination && route.moving.is_some_and(|moving| moving.from == Some(to)) {
                let problem = "the replica is on the destination server but is being moved away; use \
                     --cancel to keep it there";
                return Err(Exit::Condition(problem.into()).into());
            }
            if at_destination {
                print_status!("nothing to do: the replica is already on the destination server");
                return Ok(None);
            }
            if has_replica && from != primary {
                return Err(Exit::Usage(
                    "both servers already have a replica of this shard; choose a destination \
                     that has none"
                        .into(),
                )
                .into());
            }
            if has_replica {
                Placing::Promote(to)
            } else {
                Placing::Move(v1::ShardMove { from: Some(from), to: Some(to) })
            }
        }
    };
    Ok(Some(v1::ShardPlacement {
        job: view.job,
        shard: args.shard,
        epoch: route.epoch,
        set_version: route.set_version,
        reason: "requested by an operator".into(),
        placing: Some(placing),
    }))
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, Command, FromArgMatches as _};

    use super::*;

    #[test]
    fn move_to_a_departing_replica_is_an_error() {
        let [gone, at_destination, next] =
            [0, 1, 2].map(|node| v1::ServerRef { node, incarnation: 1 });
        let cluster = |moving| {
            let nodes = [gone, at_destination, next].map(|server| v1::NodeView {
                node: server.node,
                incarnation: server.incarnation,
                name: format!("ps-{}", server.node),
                ..v1::NodeView::default()
            });
            let route = v1::ShardRoute {
                primary: Some(at_destination),
                in_sync: vec![at_destination],
                moving,
                ..v1::ShardRoute::default()
            };
            let view = v1::JobView {
                spec: Some(v1::JobSpec { name: "ctr".into(), ..v1::JobSpec::default() }),
                shards: vec![route],
                ..v1::JobView::default()
            };
            let job = v1::JobStatus { view: Some(view), ..v1::JobStatus::default() };
            v1::GetClusterResponse {
                nodes: nodes.into(),
                jobs: vec![job],
                ..v1::GetClusterResponse::default()
            }
        };
        let line = ["move", "ctr", "0", "--from", "ps-0", "--to", "ps-1"];
        let matches = Args::augment_args(Command::new("move")).try_get_matches_from(line);
        let args = Args::from_arg_matches(&matches.expect("valid")).expect("valid");
        assert_eq!(placement(&cluster(None), &args).expect("already at the destination"), None);
        let leaves = v1::ShardMove { from: Some(at_destination), to: Some(next) };
        let error = placement(&cluster(Some(leaves)), &args).expect_err("the replica is leaving");
        assert!(error.to_string().contains("being moved away"), "{error}");
    }
}
