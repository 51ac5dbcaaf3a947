//! `psctl scale`
//!
//! [`ProcessManager`] manages the server processes and [`Change`] describes the work. Departing
//! servers are drained together, processes are stopped and started, and then shards are rebalanced.
//! If a command is interrupted, the next one completes its work or, for `psctl local`, reverts it.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use downpour_client::Coordinators;
use downpour_core::cluster::view::Admission;
use downpour_core::id::NodeId;
use downpour_proto::status::Cluster;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::cli::{Confirm, Connection, Exit};
use crate::output::{self, Format, bytes, plural};
use crate::plan::{self, Options, Plan};

mod change;
mod owner;
mod stateful_set;

use change::{Change, is_removable, node_ids};
use owner::ProcessManager;

/// Interval between polls while servers start or stop.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Set the number of parameter servers of a `psctl local` cluster or a Kubernetes StatefulSet,
    /// while training continues
    Ps(Args),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psctl scale ps 3 --dir /tmp/downpour-Xy                    # a cluster run by `psctl local`
  psctl scale ps 3 --dir /tmp/downpour-Xy --yes -o json      # in a script
  psctl scale ps 6 --dry-run                                 # from inside a pod
  psctl scale ps 6 --namespace downpour --statefulset downpour-ps --yes
  psctl scale ps 4 --api-server http://127.0.0.1:8001 --yes  # through kubectl proxy

Scaling up starts new servers, waits for them and rebalances the shards. Scaling down drains the highest-numbered servers, stops them and removes them from the cluster. Rerun the command to resume after an interruption.

In a local cluster, new servers use the settings of the existing ones, and --coordinators is not needed. On Kubernetes, psctl starts and stops servers by resizing the StatefulSet.

Exit status: 0 success, 1 failure, 2 usage error, 3 not finished within --wait, or some replicas cannot be placed.")]
pub(crate) struct Args {
    /// Desired number of servers
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1000))]
    count: u32,
    /// Cluster directory printed by `psctl local` [default: $DOWNPOUR_LOCAL, unless a Kubernetes
    /// option is given]
    #[arg(long, value_name = "DIR", conflicts_with_all = ["namespace", "statefulset", "api_server"])]
    dir: Option<PathBuf>,
    /// Namespace of the StatefulSet [default: the namespace of this pod]
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
    /// Name of the StatefulSet; its pod names must be the server names [default: downpour-ps]
    #[arg(long, value_name = "NAME")]
    statefulset: Option<String>,
    /// Kubernetes API server; http is allowed only for loopback and sends no token [default: from
    /// the pod's environment]
    #[arg(long, value_name = "URL")]
    api_server: Option<String>,
    /// Service account directory with `token`, `ca.crt` and `namespace`
    #[arg(
        long,
        value_name = "DIRECTORY",
        default_value = "/var/run/secrets/kubernetes.io/serviceaccount"
    )]
    service_account: PathBuf,
    #[command(flatten)]
    confirm: Confirm,
    /// Time limit for each phase: starting servers, stopping servers and moving replicas
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = humantime::parse_duration)]
    wait: Duration,
    #[command(flatten)]
    connection: Connection,
}

impl Args {
    /// Returns the directory of the `psctl local` cluster to scale, or `None` for Kubernetes.
    fn local_dir(&self, from_env: Option<OsString>) -> Option<PathBuf> {
        let kubernetes_options = [&self.namespace, &self.statefulset, &self.api_server];
        let is_local = kubernetes_options.iter().all(|named| named.is_none());
        let from_env = from_env.filter(|dir| is_local && !dir.is_empty());
        self.dir.clone().or_else(|| from_env.map(PathBuf::from))
    }

    fn stateful_set(&self) -> &str {
        self.statefulset.as_deref().unwrap_or("downpour-ps")
    }
}

/// The result of a scaling operation.
#[derive(Debug, Serialize)]
struct ScaleResult {
    before: usize,
    after: usize,
    started: Vec<String>,
    stopped: Vec<String>,
    /// Number of planned replica moves and primary changes.
    moves: usize,
    /// Planned number of bytes to transfer.
    bytes: u64,
}

impl Command {
    pub(crate) async fn run(self, format: Format) -> anyhow::Result<()> {
        let Self::Ps(args) = self;
        let (mut owner, desired, coordinators) = ProcessManager::find(&args).await?;
        let change = Change::new(&coordinators, &desired).await?;
        if args.confirm.dry_run {
            return change.print(format);
        }
        if change.is_empty() {
            print_status!(
                "nothing to do: the cluster already has {}",
                plural(change.servers, "server")
            );
        } else {
            print_status!("{}", change.text());
            if !args.confirm.yes {
                plan::confirm_prompt("Continue?")?;
            }
        }
        set_admission(&coordinators, &change.reopen, Admission::Open).await?;
        drain(&coordinators, &change.drain, args.wait, format).await?;
        owner.resize(&change).await?;
        remove_servers(&coordinators, change.drain.iter().chain(&change.forget), args.wait).await?;
        wait_until_alive(&coordinators, &desired.target, args.wait, owner.diagnostic_hint())
            .await?;
        // An earlier server with the same name may have been left draining.
        set_admission(&coordinators, &change.start, Admission::Open).await?;
        // Wait for moves that an interrupted command started.
        plan::wait_settled(&coordinators, args.wait, format).await?;
        let mut moves = change.plan.steps.len();
        let mut moved = change.plan.bytes;
        if change.drain.is_empty() && !change.is_empty() {
            // Plan again from current measurements, now that the new servers have registered.
            let plan = rebalance(&coordinators, args.wait, format).await?;
            (moves, moved) = (plan.steps.len(), plan.bytes);
        }
        let scaled = ScaleResult {
            before: change.servers,
            after: change.wanted,
            started: change.start,
            stopped: change.drain,
            moves,
            bytes: moved,
        };
        output::properties(format, &scaled, |scaled| {
            vec![
                ("Servers", format!("{} (was {})", scaled.after, scaled.before)),
                ("Started", scaled.started.join(", ")),
                ("Stopped", scaled.stopped.join(", ")),
                ("Moves", format!("{} ({})", scaled.moves, bytes(scaled.bytes))),
            ]
        })
    }
}

async fn fetch_cluster(coordinators: &Coordinators) -> anyhow::Result<Cluster> {
    Ok(coordinators.cluster().await.context("cannot fetch the cluster state")?.into())
}

async fn set_admission(
    coordinators: &Coordinators,
    names: &[String],
    admission: Admission,
) -> anyhow::Result<()> {
    if !names.is_empty() {
        for node in node_ids(&fetch_cluster(coordinators).await?, names) {
            coordinators.admit_node(node, admission).await?;
        }
    }
    Ok(())
}

/// Drains the named servers and waits until they are empty.
async fn drain(
    coordinators: &Coordinators,
    names: &[String],
    wait: Duration,
    format: Format,
) -> anyhow::Result<()> {
    // Mark all of them first, so that none receives replicas from another.
    set_admission(coordinators, names, Admission::Draining).await?;
    for name in names {
        plan::wait_drained(coordinators, name, wait, format).await?;
    }
    Ok(())
}

/// Removes the named servers from the cluster once they are marked dead.
async fn remove_servers(
    coordinators: &Coordinators,
    names: impl Iterator<Item = &String>,
    wait: Duration,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + wait;
    for name in names {
        loop {
            let cluster = fetch_cluster(coordinators).await?;
            let Some(node) = cluster.nodes.iter().find(|node| node.name == *name) else { break };
            if is_removable(node) {
                coordinators.remove_node(NodeId(node.node)).await?;
                print_status!("removed {name} from the cluster");
                break;
            }
            if Instant::now() >= deadline {
                let waited = humantime::format_duration(wait);
                return Err(Exit::Condition(format!(
                    "{name} is drained but still alive after {waited}; run `psctl node remove \
                     {name}` once it has stopped"
                ))
                .into());
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

async fn wait_until_alive(
    coordinators: &Coordinators,
    names: &[String],
    wait: Duration,
    diagnostic_hint: &str,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + wait;
    loop {
        let cluster = fetch_cluster(coordinators).await?;
        let alive =
            |name: &&String| cluster.nodes.iter().any(|one| one.alive && one.name == **name);
        let missing: Vec<&str> =
            names.iter().filter(|name| !alive(name)).map(String::as_str).collect();
        if missing.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            let waited = humantime::format_duration(wait);
            let missing = missing.join(", ");
            return Err(Exit::Condition(format!(
                "{missing} did not register within {waited}; check {diagnostic_hint}"
            ))
            .into());
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn rebalance(
    coordinators: &Coordinators,
    wait: Duration,
    format: Format,
) -> anyhow::Result<Plan> {
    let planned = coordinators.plan_placement(None).await?;
    let plan = Plan::new(&coordinators.cluster().await?, planned, &[]);
    if plan.is_empty() {
        print_status!("no moves needed: the load is already balanced");
    } else {
        plan.announce();
        let options = Options {
            confirm: Confirm { dry_run: false, yes: true },
            wait: Some(wait),
            no_wait: false,
        };
        plan.execute(coordinators, &options, format).await?;
    }
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn kubernetes_options_override_downpour_local() {
        let dir = |line: &str| {
            let args = Cli::try_parse_from(line.split(' ')).expect("valid").args;
            args.local_dir(Some("environment".into()))
        };
        assert_eq!(dir("ps 3"), Some("environment".into()));
        assert_eq!(dir("ps 3 --dir given"), Some("given".into()));
        for named in ["--statefulset x", "--namespace x", "--api-server http://127.0.0.1:8001"] {
            assert_eq!(dir(&format!("ps 3 {named}")), None, "{named}");
            let both = format!("ps 3 --dir given {named}");
            assert!(Cli::try_parse_from(both.split(' ')).is_err(), "{both}");
        }
    }
}
