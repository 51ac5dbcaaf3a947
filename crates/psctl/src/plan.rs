//! Planning, cost estimates and progress reporting for the commands that move shards.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead as _, IsTerminal as _, Write as _};
use std::time::Duration;

use downpour_client::{Coordinators, Error, TransferCost};
use downpour_predict::export::BYTES;
use downpour_proto::status::{Cluster, Shard};
use downpour_proto::v1;
use downpour_proto::v1::shard_placement::Placing;
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout};

use crate::cli::{Confirm, Exit};
use crate::output::{self, Format, Row, bytes, count, plural, table};
use crate::progress::Progress;

/// Interval between polls of the moves.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum timeout for a poll, so that the last one before the deadline can succeed.
const POLL_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// How long a command waits for its moves by default.
const WAIT_DEFAULT: Duration = Duration::from_secs(600);
/// Time after which a drain reports the replicas whose moves have not been planned.
const STUCK_AFTER: Duration = Duration::from_secs(2);
/// Fixed overhead per move, in seconds. Its start, promotion and completion are committed in
/// sequence.
const MOVE_OVERHEAD_S: f64 = 0.5;
/// Number of moves that share this overhead, because their promotions are batched.
const CONCURRENT_MOVES: f64 = 32.0;
/// Seconds until a server has dropped its departed replicas and reported it.
const DROP_S: f64 = 0.5;
/// Maximum number of placements per request.
const REQUEST_MAX: usize = 1000;

/// Options shared by the commands that move shards.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) confirm: Confirm,
    /// How long to wait for the moves; they continue in the background afterwards [default: 10m]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) wait: Option<Duration>,
    /// Return without waiting for the moves to finish
    #[arg(long, conflicts_with = "wait")]
    pub(crate) no_wait: bool,
}

impl Options {
    /// Returns how long to wait for the moves.
    pub(crate) fn wait(&self) -> Duration {
        self.wait.unwrap_or(WAIT_DEFAULT)
    }
}

/// A set of planned shard changes.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Plan {
    pub(crate) steps: Vec<Step>,
    /// Total bytes to transfer, including the log written during the transfers.
    pub(crate) bytes: u64,
    /// Estimated duration, in seconds.
    pub(crate) seconds: f64,
    /// Load of each server, relative to its capacity.
    pub(crate) servers: Vec<ServerLoad>,
    /// Number of replicas that must move but have no eligible destination.
    pub(crate) stuck: u32,
    #[serde(skip)]
    placements: Vec<v1::ShardPlacement>,
}

/// The planned change for one shard.
#[derive(Debug, Serialize)]
pub(crate) struct Step {
    pub(crate) job: String,
    pub(crate) shard: u32,
    /// `move` transfers a replica, `promote` makes a backup the primary without a transfer, and
    /// `undo` cancels a move.
    pub(crate) action: &'static str,
    pub(crate) from: String,
    pub(crate) to: String,
    /// Whether the source is the primary rather than a backup.
    pub(crate) primary: bool,
    /// Size of the snapshot, in bytes.
    pub(crate) bytes: u64,
    /// Log bytes written during the transfer, estimated from the current log rate.
    pub(crate) log_bytes: u64,
    pub(crate) seconds: f64,
    pub(crate) reason: String,
}

impl Step {
    fn shard_in<'a>(&self, cluster: &'a Cluster) -> Option<&'a Shard> {
        cluster.shards.iter().find(|shard| shard.job == self.job && shard.shard == self.shard)
    }
}

/// A server's load before and after the plan.
#[derive(Debug, Serialize)]
pub(crate) struct ServerLoad {
    pub(crate) server: String,
    pub(crate) before: f64,
    pub(crate) after: f64,
}

impl Row for Step {
    const TITLES: &'static [&'static str] =
        &["JOB", ">SHARD", "ACTION", "FROM", "TO", "ROLE", ">BYTES", ">LOG", ">TIME", "REASON"];
    fn cells(&self) -> Vec<String> {
        vec![
            self.job.clone(),
            self.shard.to_string(),
            self.action.to_owned(),
            self.from.clone(),
            self.to.clone(),
            if self.primary { "primary" } else { "backup" }.to_owned(),
            bytes(self.bytes),
            bytes(self.log_bytes),
            format!("{:.1} s", self.seconds),
            self.reason.clone(),
        ]
    }
}

impl Plan {
    /// Builds a plan from the coordinator's placements. `new_servers` names the servers that have
    /// not started yet. Placements for unknown jobs or shards are omitted.
    pub(crate) fn new(
        cluster: &v1::GetClusterResponse,
        planned: v1::PlanPlacementResponse,
        new_servers: &[String],
    ) -> Self {
        let v1::PlanPlacementResponse { placements, shares, stuck } = planned;
        let known = cluster.nodes.iter().map(|node| (node.node, node.name.as_str()));
        let new = shares.iter().filter_map(|share| share.server);
        let new = new.filter(|server| server.incarnation == 0).map(|server| server.node);
        let new = new.zip(new_servers.iter().map(String::as_str));
        let names: BTreeMap<u32, &str> = known.chain(new).collect();
        let name = |server: Option<v1::ServerRef>| {
            let node = server.unwrap_or_default().node;
            names.get(&node).map_or_else(|| format!("node {node}"), ToString::to_string)
        };
        // Seconds that each server spends sending and receiving snapshots.
        let mut sending: BTreeMap<u32, f64> = BTreeMap::new();
        let mut receiving: BTreeMap<u32, f64> = BTreeMap::new();
        let steps: Vec<Step> = placements
            .iter()
            .filter_map(|placement| {
                let status = job(cluster, placement.job)?;
                let view = status.view.as_ref()?;
                let route = view.shards.get(placement.shard as usize)?;
                let report = status.reports.iter().find(|report| report.shard == placement.shard);
                let report = report.copied().unwrap_or_default();
                let (label, from, to) = match placement.placing.as_ref()? {
                    Placing::Move(moving) => ("move", moving.from, moving.to),
                    Placing::Promote(to) => ("promote", route.primary, Some(*to)),
                    Placing::Cancel(_) => {
                        let moving = route.moving.unwrap_or_default();
                        ("undo", moving.from, moving.to)
                    }
                };
                let replicas = label == "move";
                // The primary sends the snapshot, whichever replica moves.
                let source = route.primary.unwrap_or_default();
                let cost = match replicas {
                    true => TransferCost::of(cluster, source, &report),
                    false => TransferCost::default(),
                };
                *sending.entry(source.node).or_default() += cost.seconds;
                *receiving.entry(to.unwrap_or_default().node).or_default() += cost.seconds;
                Some(Step {
                    job: view.spec.as_ref()?.name.clone(),
                    shard: placement.shard,
                    action: label,
                    primary: route.primary == from,
                    from: name(from),
                    to: name(to),
                    bytes: cost.bytes,
                    log_bytes: cost.log_bytes,
                    seconds: MOVE_OVERHEAD_S + cost.seconds,
                    reason: placement.reason.clone(),
                })
            })
            .collect();
        let moved = steps.iter().filter(|step| step.action == "move").count() as f64;
        let transfer_s = sending.values().chain(receiving.values()).copied().fold(0.0, f64::max);
        let servers = shares.iter().map(|share| ServerLoad {
            server: name(share.server),
            before: share.before,
            after: share.after,
        });
        Plan {
            bytes: steps.iter().map(|step| step.bytes + step.log_bytes).sum(),
            seconds: match steps.len() {
                0 => 0.0,
                _ => transfer_s + MOVE_OVERHEAD_S * (moved / CONCURRENT_MOVES).ceil().max(1.0),
            },
            servers: servers.collect(),
            stuck,
            steps,
            placements,
        }
    }

    /// Adds the time that drained servers need to drop their replicas.
    pub(crate) fn drained(mut self) -> Self {
        if !self.is_empty() {
            self.seconds += DROP_S;
        }
        self
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// Prints the plan for a dry run.
    pub(crate) fn print(&self, format: Format) -> anyhow::Result<()> {
        match format {
            Format::Json => output::json(self),
            Format::Table => output::line(&self.text()),
        }
    }

    /// Prints the executed plan in JSON mode. Table mode has already shown it.
    pub(crate) fn print_result(&self, format: Format) -> anyhow::Result<()> {
        match format {
            Format::Json => output::json(self),
            Format::Table => Ok(()),
        }
    }

    /// Prints the plan to stderr before it is executed.
    pub(crate) fn announce(&self) {
        print_status!("{}", self.text());
    }

    pub(crate) fn text(&self) -> String {
        let steps = table(Step::TITLES, self.steps.iter().map(Row::cells));
        let moves = self.steps.iter().filter(|step| step.action == "move").count();
        let others = self.steps.len() - moves;
        let mut text = format!(
            "{steps}\n\n{} ({}, about {:.0} s), {}",
            plural(moves, "replica move"),
            bytes(self.bytes),
            self.seconds.ceil(),
            plural(others, "other change"),
        );
        if !self.servers.is_empty() {
            let share = |share: &ServerLoad| {
                let ServerLoad { server, before, after } = share;
                vec![server.clone(), format!("{before:.2}"), format!("{after:.2}")]
            };
            let titles = ["SERVER", ">LOAD BEFORE", ">LOAD AFTER"];
            text += &format!("\n\n{}", table(&titles, self.servers.iter().map(share)));
        }
        text
    }

    /// Prompts for confirmation unless `--yes` was given.
    pub(crate) fn confirm(&self, options: &Options) -> anyhow::Result<()> {
        if options.confirm.yes { Ok(()) } else { confirm_prompt("Continue?") }
    }

    /// Submits the plan to the coordinators and, unless `--no-wait` was given, waits for it to
    /// finish.
    pub(crate) async fn execute(
        &self,
        coordinators: &Coordinators,
        options: &Options,
        format: Format,
    ) -> anyhow::Result<()> {
        let mut problems = Vec::new();
        for chunk in self.placements.chunks(REQUEST_MAX) {
            problems.extend(coordinators.place_shards(chunk.to_vec()).await?);
        }
        let failed: Vec<_> = problems.iter().filter(|problem| !problem.is_empty()).collect();
        failed.iter().for_each(|problem| print_status!("skipped: {problem}"));
        if !options.no_wait {
            let started =
                self.steps.iter().zip(&problems).filter(|(_, problem)| problem.is_empty());
            wait(coordinators, started.map(|(step, _)| step).collect(), options.wait(), format)
                .await?;
        }
        match failed.len() {
            0 => Ok(()),
            failed => Err(Exit::Condition(format!(
                "{failed} of {} changes were skipped; rerun with --dry-run to see the current \
                 plan",
                self.steps.len()
            ))
            .into()),
        }
    }
}

/// Waits until `steps` have finished and the new primaries are serving. Fails if any step did not
/// take effect.
async fn wait(
    coordinators: &Coordinators,
    steps: Vec<&Step>,
    wait_timeout: Duration,
    format: Format,
) -> anyhow::Result<()> {
    let in_flight = |cluster: &Cluster| {
        let unsent = |step: &&Step| {
            let shard = step.shard_in(cluster)?;
            let is_promoting = step.action == "promote" && !shard.serves;
            shard.moving.as_ref().map(|_| shard.unsent_bytes).or_else(|| is_promoting.then_some(0))
        };
        steps.iter().filter_map(unsent).collect()
    };
    let label = format!("of {}", plural(steps.len(), "change"));
    let cluster = until_none(coordinators, wait_timeout, &label, format, in_flight).await?;
    let aborted = steps.iter().filter(|step| {
        !step.shard_in(&cluster).is_some_and(|shard| match step.action {
            "move" => shard.in_sync.contains(&step.to) && !shard.in_sync.contains(&step.from),
            "promote" => shard.primary.as_ref() == Some(&step.to),
            _ => true,
        })
    });
    match aborted.count() {
        0 => {
            print_status!("done");
            Ok(())
        }
        aborted => Err(Exit::Condition(format!(
            "{aborted} of {} changes were aborted because a server fell behind or died; see \
             `psctl events` for details, then retry",
            steps.len()
        ))
        .into()),
    }
}

/// Waits until no shard is moving, including moves that other commands started.
pub(crate) async fn wait_settled(
    coordinators: &Coordinators,
    wait_timeout: Duration,
    format: Format,
) -> anyhow::Result<()> {
    let moving = |cluster: &Cluster| {
        let moving = cluster.shards.iter().filter(|shard| shard.moving.is_some());
        moving.map(|shard| shard.unsent_bytes).collect()
    };
    until_none(coordinators, wait_timeout, "earlier moves", format, moving).await.map(drop)
}

/// Fetches the cluster state. Returns `None` if no coordinator responds before `deadline` has
/// passed, because moves resume once they are back.
async fn poll_cluster(
    coordinators: &Coordinators,
    deadline: Instant,
    progress: &Progress,
) -> anyhow::Result<Option<Cluster>> {
    let left = deadline.saturating_duration_since(Instant::now()).max(POLL_TIMEOUT_MIN);
    match timeout(left, coordinators.cluster()).await {
        Ok(Ok(cluster)) => Ok(Some(cluster.into())),
        Ok(Err(error @ Error::Deadline { .. })) if Instant::now() < deadline => {
            progress.print(&format!("{error}; retrying"));
            Ok(None)
        }
        Ok(Err(error)) => Err(error.into()),
        Err(_) => {
            Err(Exit::Condition("timed out waiting for a response from the coordinators".into())
                .into())
        }
    }
}

/// Polls until no change is pending, and returns the cluster state at that point. `pending` returns
/// the unsent bytes of each pending change, and `label` names these changes in messages.
async fn until_none(
    coordinators: &Coordinators,
    wait_timeout: Duration,
    label: &str,
    format: Format,
    pending: impl Fn(&Cluster) -> Vec<u64>,
) -> anyhow::Result<Cluster> {
    let deadline = Instant::now() + wait_timeout;
    let progress = Progress::new(format);
    loop {
        let Some(cluster) = poll_cluster(coordinators, deadline, &progress).await? else {
            continue;
        };
        let pending = pending(&cluster);
        let left = pending.len();
        if left == 0 {
            return Ok(cluster);
        }
        progress.set_detail(format!("{left} {label} remaining"));
        progress.set_left("moved", pending.iter().sum(), BYTES);
        if Instant::now() >= deadline {
            return Err(Exit::Condition(format!(
                "{left} {label} did not finish within {} and continue in the background; see \
                 `psctl shard list`",
                humantime::format_duration(wait_timeout)
            ))
            .into());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the shards that have an in-sync replica on the server `name`.
pub(crate) fn hosted<'a>(cluster: &'a Cluster, name: &str) -> Vec<&'a Shard> {
    let is_hosted = |shard: &&Shard| shard.in_sync.iter().any(|replica| replica == name);
    cluster.shards.iter().filter(is_hosted).collect()
}

/// Shows the progress of a drain, given the shards that are still on the server `name`.
pub(crate) fn show_drain(progress: &Progress, hosted: &[&Shard], name: &str) {
    let description = match hosted.len() as u64 {
        0 => format!("all shards have moved off {name}; waiting for it to drop its replicas"),
        left => format!("{} remaining on {name}", plural(count(left), "replica")),
    };
    progress.set_detail(description);
    progress.set_left("moved", hosted.iter().map(|shard| shard.unsent_bytes).sum(), BYTES);
}

/// Waits until a server is in no in-sync set and reports that it has dropped all replicas. After
/// that, no primary waits for it when it stops.
pub(crate) async fn wait_drained(
    coordinators: &Coordinators,
    name: &str,
    wait_timeout: Duration,
    format: Format,
) -> anyhow::Result<()> {
    let started = Instant::now();
    let deadline = started + wait_timeout;
    let progress = Progress::new(format);
    let mut reported_stuck = BTreeSet::new();
    loop {
        let Some(cluster) = poll_cluster(coordinators, deadline, &progress).await? else {
            continue;
        };
        let hosted = hosted(&cluster, name);
        let node = cluster.nodes.iter().find(|node| node.name == name && node.alive);
        let reported = node.map_or(0, |node| node.load.replicas.unwrap_or(1));
        let replicas = (hosted.len() as u64).max(reported.into());
        if replicas == 0 {
            drop(progress);
            print_status!("{name} is drained");
            return Ok(());
        }
        show_drain(&progress, &hosted, name);
        let stuck = hosted.iter().filter(|shard| shard.moving.is_none());
        for Shard { job, .. } in stuck.filter(|_| started.elapsed() > STUCK_AFTER) {
            if reported_stuck.insert(job.clone()) {
                progress.print(&format!(
                    "shards of {job} are waiting for a destination: an open server with no replica \
                     of the same shard"
                ));
            }
        }
        if Instant::now() >= deadline {
            return Err(Exit::Condition(format!(
                "{name} still hosts {} after {}; the drain continues in the \
                 background. Check it with `psctl node describe {name}` or cancel it with `psctl \
                 node uncordon {name}`",
                plural(replicas, "replica"),
                humantime::format_duration(wait_timeout)
            ))
            .into());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Asks a yes/no question on the terminal, and fails unless the answer is yes.
pub(crate) fn confirm_prompt(question: &str) -> anyhow::Result<()> {
    let input = input(&format!("{question} [y/N]"))?;
    anyhow::ensure!(matches!(input.as_str(), "y" | "Y" | "yes"), "canceled; nothing was changed");
    Ok(())
}

/// Prompts on the terminal and returns the trimmed input.
pub(crate) fn input(question: &str) -> anyhow::Result<String> {
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        return Err(Exit::Usage(
            "cannot prompt for confirmation because stdin is not a terminal; pass --yes".into(),
        )
        .into());
    }
    write!(io::stderr(), "{question} ")?;
    let mut input = String::new();
    stdin.lock().read_line(&mut input)?;
    Ok(input.trim().to_owned())
}

fn job(cluster: &v1::GetClusterResponse, job: u64) -> Option<&v1::JobStatus> {
    cluster.jobs.iter().find(|status| status.view.as_ref().is_some_and(|view| view.job == job))
}
