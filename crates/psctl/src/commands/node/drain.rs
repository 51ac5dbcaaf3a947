//! `psctl node drain`

use std::time::Duration;

use downpour_client::Coordinators;
use downpour_core::id::NodeId;
use downpour_proto::v1;
use downpour_proto::v1::shard_placement::Placing;
use tokio::time::{Instant, sleep};

use crate::cli::{Connection, Exit};
use crate::output::{Format, count, plural};
use crate::plan::{self, Options, Plan};
use crate::progress::Progress;

/// Interval between polls of a partial drain. The coordinator computes a plan for each one.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const DEADLINE_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl node drain ps-1 --dry-run      # show the moves, their size and the estimated time
  psctl node drain ps-1 --yes          # do not prompt
  psctl node drain ps-1 --deadline 2m  # the machine shuts down in two minutes
  psctl node drain ps-1 --no-wait      # let the drain continue in the background
  psctl node drain ps-1 --partial      # before a restart, in a cluster without a spare server

The server accepts no new replicas, and its replicas move to other servers while training \
continues. The moves use the capacity that training leaves free, or as much as --deadline \
requires. Use `psctl node uncordon` to cancel the drain.

Exit status: 0 drained, 1 failure, 2 usage error, 3 not finished within --wait or --deadline (with \
--dry-run: some replicas cannot be moved).")]
pub(crate) struct Args {
    /// Server name
    name: String,
    /// Finish within this time, even if that slows down training and checkpoints. Also the default
    /// for --wait
    #[arg(long, value_name = "TIME", value_parser = parse_deadline)]
    deadline: Option<Duration>,
    /// Do not wait for replicas that have no destination. They stay on the server, and another
    /// replica becomes the primary where there is one
    #[arg(long, conflicts_with_all = ["no_wait", "dry_run"])]
    partial: bool,
    #[command(flatten)]
    options: Options,
    #[command(flatten)]
    connection: Connection,
}

fn parse_deadline(text: &str) -> anyhow::Result<Duration> {
    let deadline = humantime::parse_duration(text)?;
    anyhow::ensure!(
        !deadline.is_zero() && deadline <= DEADLINE_MAX,
        "must be above 0 and at most 30d"
    );
    Ok(deadline)
}

pub(crate) async fn run(mut args: Args, format: Format) -> anyhow::Result<()> {
    args.options.wait = args.options.wait.or(args.deadline);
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
    coordinators.drain_node(node, args.deadline).await?;
    if args.partial {
        wait_partial(&coordinators, node, &args, format).await?;
    } else if !args.options.no_wait {
        plan::wait_drained(&coordinators, &args.name, args.options.wait(), format).await?;
    }
    plan.print_result(format)
}

/// Waits until the server is empty, or until it has only replicas without a destination and has
/// handed over their primaries.
async fn wait_partial(
    coordinators: &Coordinators,
    node: NodeId,
    args: &Args,
    format: Format,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + args.options.wait();
    while let Some(handover) = plan_handover(coordinators, node, args, deadline, format).await? {
        // A handover fails if the shards change meanwhile, as they do once they have a destination.
        if let Err(error) = handover.execute(coordinators, &args.options, format).await {
            print_status!("{} still has primaries ({error:#}); retrying", args.name);
            sleep(POLL_INTERVAL).await;
            continue;
        }
        let stuck = plural(count(handover.stuck.into()), "replica");
        print_status!("{} is drained except for {stuck} without a destination", args.name);
        return Ok(());
    }
    // Whole seconds, because the error message shows this time.
    let left = Duration::from_secs(deadline.saturating_duration_since(Instant::now()).as_secs());
    plan::wait_drained(coordinators, &args.name, left, format).await
}

/// Waits until the server has only replicas without a destination, and plans new primaries for
/// them. Returns `None` if the server is empty or `deadline` has passed.
async fn plan_handover(
    coordinators: &Coordinators,
    node: NodeId,
    args: &Args,
    deadline: Instant,
    format: Format,
) -> anyhow::Result<Option<Plan>> {
    let progress = Progress::new(format);
    while Instant::now() < deadline {
        // The routes are read first, so that a promotion is skipped if they change after the plan.
        let cluster = coordinators.cluster().await?;
        let planned = coordinators.plan_drain(&[node]).await?;
        let view = cluster.clone().into();
        let hosted = plan::hosted(&view, &args.name);
        if hosted.is_empty() {
            break;
        }
        // A learner counts too: it may be copying the shard's only replica.
        let is_copying =
            hosted.iter().any(|shard| shard.moving.is_some() || shard.learner.is_some());
        if planned.stuck > 0 && planned.placements.is_empty() && !is_copying {
            let placements = promotions(&cluster, node);
            let handover = v1::PlanPlacementResponse { placements, ..planned };
            return Ok(Some(Plan::new(&cluster, handover, &[])));
        }
        plan::show_drain(&progress, &hosted, &args.name);
        sleep(POLL_INTERVAL).await;
    }
    Ok(None)
}

/// Returns the job, the index and the route of each shard that has an in-sync replica on `node`.
fn hosted(
    cluster: &v1::GetClusterResponse,
    node: NodeId,
) -> impl Iterator<Item = (&v1::JobView, u32, &v1::ShardRoute)> {
    let views = cluster.jobs.iter().filter_map(|status| status.view.as_ref());
    views
        .flat_map(|view| (0..).zip(&view.shards).map(move |(shard, route)| (view, shard, route)))
        .filter(move |(_, _, route)| route.in_sync.iter().any(|server| server.node == node.0))
}

/// Plans a new primary for each shard that `node` leads, on a live server that is not draining.
fn promotions(cluster: &v1::GetClusterResponse, node: NodeId) -> Vec<v1::ShardPlacement> {
    let stays = |server: &&v1::ServerRef| {
        let view = cluster.nodes.iter().find(|view| view.node == server.node);
        server.node != node.0
            && view.is_some_and(|view| view.alive && view.admission() != v1::Admission::Draining)
    };
    let promotion = |(view, shard, route): (&v1::JobView, u32, &v1::ShardRoute)| {
        route.primary.filter(|primary| primary.node == node.0)?;
        Some(v1::ShardPlacement {
            job: view.job,
            shard,
            epoch: route.epoch,
            set_version: route.set_version,
            reason: "its primary is being drained".into(),
            placing: Some(Placing::Promote(*route.in_sync.iter().find(stays)?)),
        })
    };
    hosted(cluster, node).filter_map(promotion).collect()
}
