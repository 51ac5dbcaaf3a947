//! The client's knowledge of its job: the latest view, the servers, and redirects that are newer
//! than the view.

use std::collections::{BTreeMap, BTreeSet};

use downpour_core::cluster::view::{JobView, NodeView};
use downpour_core::id::{NodeId, PrimaryEpoch, ServerRef, ShardId};
use downpour_core::model::spec::Variable;

/// The known state of a job. It only moves forward: older views, server incarnations and redirects
/// are ignored.
#[derive(Clone, Debug)]
pub struct JobState {
    /// The latest view of the job.
    pub view: JobView,
    /// The servers, by node id.
    pub nodes: BTreeMap<NodeId, NodeView>,
    /// The index in the coordinators' log that this state reflects.
    pub version: u64,
    /// Whether the job was deleted.
    pub deleted: bool,
    /// Redirects that are newer than the view.
    hints: BTreeMap<ShardId, (PrimaryEpoch, Option<ServerRef>)>,
}

/// The current destination of requests for a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// The highest primary epoch seen.
    pub epoch: PrimaryEpoch,
    /// The primary in that epoch, or `None` if it is unknown or the shard is lost.
    pub primary: Option<ServerRef>,
}

impl JobState {
    /// Creates the state from the response that opened a session.
    #[must_use]
    pub fn new(view: JobView, nodes: impl IntoIterator<Item = NodeView>) -> Self {
        let nodes = nodes.into_iter().map(|node| (node.server.node, node)).collect();
        JobState { view, nodes, version: 0, deleted: false, hints: BTreeMap::new() }
    }

    /// Returns the route to `shard`. An unknown shard has epoch 0 and no primary.
    #[must_use]
    pub fn route(&self, shard: ShardId) -> Route {
        let viewed = self.view.route(shard);
        let viewed = viewed.map_or(Route { epoch: PrimaryEpoch(0), primary: None }, |route| {
            Route { epoch: route.epoch, primary: route.primary }
        });
        match self.hints.get(&shard) {
            Some(&(epoch, primary)) if epoch > viewed.epoch => Route { epoch, primary },
            _ => viewed,
        }
    }

    /// Returns the number of servers that host a primary of the job, but at least 1.
    pub(crate) fn primaries(&self) -> usize {
        let primaries = self.view.shards.iter().filter_map(|route| route.primary);
        primaries.collect::<BTreeSet<_>>().len().max(1)
    }

    /// Returns the address of a server, or `None` if `server` is not its latest known incarnation.
    #[must_use]
    pub fn address(&self, server: ServerRef) -> Option<&str> {
        let node = self.nodes.get(&server.node)?;
        (node.server == server).then_some(node.address.as_str())
    }

    /// Returns the variable with the given name.
    #[must_use]
    pub fn variable_named(&self, name: &str) -> Option<&Variable> {
        self.view.variables.iter().find(|variable| variable.spec.name == name)
    }

    /// Applies a view and returns true if the state changed. A view with the same job id but
    /// another name means that this job is gone: a coordinator group that was recreated after
    /// losing its data numbers jobs from 1 again.
    pub(crate) fn apply_view(&mut self, view: JobView) -> bool {
        if view.job != self.view.job || view.version <= self.view.version {
            return false;
        }
        if view.spec.name != self.view.spec.name {
            return !std::mem::replace(&mut self.deleted, true);
        }
        // Only coordinators create epochs, so a newer view never has a lower one. Keep the hints
        // that are still ahead.
        self.hints.retain(|&shard, hint| view.route(shard).is_some_and(|seen| hint.0 > seen.epoch));
        self.view = view;
        true
    }

    /// Applies a server update and returns true if the state changed. Within one incarnation, the
    /// only accepted change is being marked dead.
    pub(crate) fn apply_node(&mut self, node: NodeView) -> bool {
        let is_newer = self.nodes.get(&node.server.node).is_none_or(|known| {
            let known_incarnation = known.server.incarnation;
            let incarnation = node.server.incarnation;
            incarnation > known_incarnation
                || (incarnation == known_incarnation && known.alive && !node.alive)
        });
        if is_newer {
            self.nodes.insert(node.server.node, node);
        }
        is_newer
    }

    /// Applies a server's redirect and returns true if it is newer than the known route.
    pub(crate) fn apply_redirect(
        &mut self,
        shard: ShardId,
        epoch: PrimaryEpoch,
        primary: Option<ServerRef>,
    ) -> bool {
        let known = self.route(shard);
        let is_newer = epoch > known.epoch || (epoch == known.epoch && known.primary.is_none());
        // In a later series, the number may stand for other keys. Only a view can tell.
        let is_ahead = |viewed: PrimaryEpoch| epoch > viewed && epoch.series() == viewed.series();
        let useful = is_newer
            && (epoch, primary) != (known.epoch, known.primary)
            && self.view.route(shard).is_some_and(|viewed| is_ahead(viewed.epoch));
        if useful {
            self.hints.insert(shard, (epoch, primary));
        }
        useful
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use downpour_core::id::{Incarnation, JobId};
    use downpour_core::model::spec::JobSpec;
    use downpour_core::protocol::dedup::ClosedSessions;
    use downpour_core::routing::ShardRoute;

    pub(crate) fn server(node: u32, incarnation: u64) -> ServerRef {
        ServerRef { node: NodeId(node), incarnation: Incarnation(incarnation) }
    }

    pub(crate) fn node(node: u32, incarnation: u64, alive: bool) -> NodeView {
        NodeView {
            name: format!("ps-{node}"),
            server: server(node, incarnation),
            address: format!("127.0.0.1:{}", 7000 + node),
            zone: String::new(),
            alive,
            admission: downpour_core::cluster::view::Admission::Open,
            drain_deadline_ms: None,
            slow: false,
        }
    }

    /// Returns a view with two shards in epoch 1, on servers 1@1 and 2@2.
    pub(crate) fn view(version: u64) -> JobView {
        let route = |primary| ShardRoute {
            epoch: PrimaryEpoch(1),
            set_version: 1,
            primary: Some(primary),
            in_sync: vec![primary],
            learner: None,
            moving: None,
        };
        JobView {
            job: JobId(1),
            spec: JobSpec { name: "job".into(), shards: 2, replicas: 1, min_in_sync: 1, seed: 1 },
            version,
            variables: Vec::new(),
            shards: vec![route(server(1, 1)), route(server(2, 2))],
            sessions: ClosedSessions::default(),
            requests: downpour_core::cluster::checkpoint::JobRequests::default(),
            consistency: downpour_core::protocol::consistency::Consistency::default(),
        }
    }

    pub(crate) fn state() -> JobState {
        JobState::new(view(1), [node(1, 1, true), node(2, 2, true)])
    }

    #[test]
    fn redirect_takes_precedence_until_the_view_catches_up() {
        let mut state = state();
        let shard = ShardId(0);
        assert!(
            !state.apply_redirect(shard, PrimaryEpoch(1), Some(server(2, 2))),
            "not ahead of the view"
        );
        assert!(state.apply_redirect(shard, PrimaryEpoch(3), None));
        assert_eq!(state.route(shard), Route { epoch: PrimaryEpoch(3), primary: None });
        assert!(state.apply_redirect(shard, PrimaryEpoch(3), Some(server(2, 2))));
        assert!(
            !state.apply_redirect(shard, PrimaryEpoch(2), Some(server(1, 1))),
            "older than the hint"
        );
        let mut newer = view(2);
        newer.shards[0].epoch = PrimaryEpoch(2);
        assert!(state.apply_view(newer));
        assert_eq!(state.route(shard).epoch, PrimaryEpoch(3), "still ahead");
        let mut newest = view(3);
        newest.shards[0].epoch = PrimaryEpoch(3);
        assert!(state.apply_view(newest));
        assert_eq!(state.route(shard).primary, Some(server(1, 1)), "the committed route wins");
        assert!(!state.apply_redirect(ShardId(9), PrimaryEpoch(9), None), "no such shard");
    }

    #[test]
    fn redirect_to_a_new_shard_waits_for_the_view() {
        let mut state = state();
        let epoch = PrimaryEpoch(1).next_series();
        assert!(!state.apply_redirect(ShardId(0), epoch, Some(server(2, 2))));
        assert_eq!(state.route(ShardId(0)).epoch, PrimaryEpoch(1));
    }

    #[test]
    fn same_job_id_with_another_name_means_deleted() {
        let mut state = state();
        let mut other = view(2);
        other.spec.name += "-2";
        assert!(state.apply_view(other.clone()) && state.deleted);
        assert!(!state.apply_view(other));
        assert_eq!(state.view, view(1));
    }

    #[test]
    fn address_belongs_to_one_incarnation() {
        let mut state = state();
        assert_eq!(state.address(server(1, 1)), Some("127.0.0.1:7001"));
        state.apply_node(node(1, 5, true));
        assert_eq!(state.address(server(1, 1)), None);
    }
}
