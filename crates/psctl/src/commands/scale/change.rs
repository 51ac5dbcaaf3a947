//! The scaling plan. It is printed before it is applied, and is the only output of `--dry-run`.

use downpour_client::Coordinators;
use downpour_core::id::NodeId;
use downpour_proto::status::{Cluster, Node};
use downpour_proto::v1;
use serde::Serialize;

use crate::cli::Exit;
use crate::output::{self, Format, count, plural};
use crate::plan::Plan;

/// The changes needed to reach the desired number of servers. The lists hold server names.
#[derive(Debug, Default, Serialize)]
pub(super) struct Change {
    pub(super) servers: usize,
    pub(super) wanted: usize,
    /// Servers to start.
    pub(super) start: Vec<String>,
    /// Servers to drain, stop and remove, highest number first.
    pub(super) drain: Vec<String>,
    /// Servers that stay, and whose drain by an earlier command is canceled.
    pub(super) reopen: Vec<String>,
    /// Servers that an earlier command stopped but did not remove.
    pub(super) forget: Vec<String>,
    /// The resulting shard moves.
    pub(super) plan: Plan,
}

/// The current and the desired set of servers.
pub(super) struct DesiredState {
    pub(super) current: Vec<String>,
    pub(super) target: Vec<String>,
    /// The part of a server name that precedes its number.
    pub(super) prefix: String,
    /// Whether only `psctl scale` drains these servers. If so, a drain in progress was left by an
    /// earlier command.
    pub(super) own_drains: bool,
}

impl Change {
    /// Computes the plan without changing the cluster.
    pub(super) async fn new(
        coordinators: &Coordinators,
        desired: &DesiredState,
    ) -> anyhow::Result<Self> {
        let status = coordinators.cluster().await?;
        let cluster: Cluster = status.clone().into();
        let DesiredState { current, target, .. } = desired;
        let without = |names: &[String], others: &[String]| -> Vec<String> {
            names.iter().filter(|name| !others.contains(name)).cloned().collect()
        };
        let named = |condition: &dyn Fn(&Node) -> bool| -> Vec<String> {
            let nodes = cluster.nodes.iter().filter(|node| condition(node));
            nodes.map(|node| node.name.clone()).collect()
        };
        let stays = |node: &Node| current.contains(&node.name) && target.contains(&node.name);
        for name in named(&|node| node.admission == "cordoned" && stays(node)) {
            print_status!(
                "{name} is cordoned and accepts no replicas; run `psctl node uncordon {name}` to \
                 change that"
            );
        }
        // The drain may come from the pod's preStop hook or from an interrupted command. The two
        // cannot be distinguished here.
        for name in
            named(&|node| !desired.own_drains && node.admission == "draining" && stays(node))
        {
            print_status!(
                "{name} is being drained; unless its pod is stopping, run `psctl node uncordon \
                 {name}` to cancel"
            );
        }
        let mut drain = without(current, target);
        drain.reverse();
        let mut change = Self {
            servers: current.len(),
            wanted: target.len(),
            start: without(target, current),
            drain,
            reopen: named(&|node| {
                desired.own_drains && node.admission == "draining" && stays(node)
            }),
            forget: named(&|node| {
                let ours = node.name.strip_prefix(&desired.prefix);
                let ours = ours.is_some_and(|number| number.parse::<u32>().is_ok());
                ours && !current.contains(&node.name)
                    && !target.contains(&node.name)
                    && is_removable(node)
            }),
            plan: Plan::default(),
        };
        // An empty server was started by an earlier command that did not get to rebalancing.
        let idle = named(&|node| stays(node) && node.primaries + node.backups == 0);
        let planned = if !change.drain.is_empty() {
            match node_ids(&cluster, &change.drain).as_slice() {
                // These servers never registered, so they are empty. A request with no servers
                // would return a load-balancing plan instead.
                [] => v1::PlanPlacementResponse::default(),
                leaving => coordinators.plan_drain(leaving).await?,
            }
        } else if !(change.start.is_empty() && change.reopen.is_empty() && idle.is_empty()) {
            let open = node_ids(&cluster, &change.reopen).iter().map(|node| node.0).collect();
            let more = change.start.len() as u32;
            let request =
                v1::PlanPlacementRequest { open, extra_servers: more, ..Default::default() };
            coordinators.plan_servers(request).await?
        } else {
            v1::PlanPlacementResponse::default()
        };
        let plan = Plan::new(&status, planned, &change.start);
        change.plan = if change.drain.is_empty() { plan } else { plan.drained() };
        if change.plan.stuck > 0 {
            return Err(Exit::Condition(format!(
                "{} cannot be placed: each needs a remaining open server with free \
                 capacity and no replica of the same shard",
                plural(count(change.plan.stuck.into()), "replica")
            ))
            .into());
        }
        Ok(change)
    }

    pub(super) fn is_empty(&self) -> bool {
        let Self { start, drain, reopen, forget, plan, .. } = self;
        [start, drain, reopen, forget].iter().all(|names| names.is_empty()) && plan.is_empty()
    }

    pub(super) fn print(&self, format: Format) -> anyhow::Result<()> {
        match format {
            Format::Json => output::json(self),
            Format::Table => output::line(&self.text()),
        }
    }

    pub(super) fn text(&self) -> String {
        let mut text =
            format!("scaling from {} to {}", self.servers, plural(self.wanted, "server"));
        for (names, action) in [
            (&self.start, "will be started"),
            (&self.drain, "will be drained, stopped and removed"),
            (&self.reopen, "will stay; its drain will be canceled"),
            (&self.forget, "has stopped and will be removed"),
        ] {
            names.iter().for_each(|name| text += &format!("\n{name} {action}"));
        }
        match self.plan.is_empty() {
            true => text + "\nno shards will move",
            false => format!("{text}\n\n{}", self.plan.text()),
        }
    }
}

/// Returns true if a server is dead and hosts no replicas.
pub(super) fn is_removable(node: &Node) -> bool {
    !node.alive && node.primaries + node.backups == 0
}

/// Returns the IDs of the named servers, skipping any that are not registered.
pub(super) fn node_ids(cluster: &Cluster, names: &[String]) -> Vec<NodeId> {
    let nodes = cluster.nodes.iter().filter(|node| names.contains(&node.name));
    nodes.map(|node| NodeId(node.node)).collect()
}
