//! Registering servers, marking them dead and reviving them.

use std::sync::Arc;

use downpour_core::cluster::view::{Admission, NodeView};
use downpour_core::id::{Incarnation, NodeId, ServerRef};
use downpour_core::sim_bugs::{Bug, planted};

use super::requests::CachedResponse;
use super::size::NODE_BYTES;
use super::{Cluster, Node, Outcome, Rejection, Reply, State};
use crate::state::command::Registration;

/// Maximum number of registered server names.
const NODES_MAX: usize = 10_000;

/// The status of one incarnation of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerStatus {
    /// The server sends heartbeats.
    Alive,
    /// The server was marked dead after missing heartbeats. It may only be unreachable and still
    /// have its data.
    Dead,
    /// A newer incarnation registered on the same node, so this one's data is gone.
    Replaced,
}

impl Cluster {
    /// Returns the status of this incarnation.
    #[must_use]
    pub fn server_status(&self, server: ServerRef) -> ServerStatus {
        match self.nodes.get(&server.node) {
            Some(node) if node.view.server == server && node.view.alive => ServerStatus::Alive,
            Some(node) if node.view.server == server => ServerStatus::Dead,
            _ => ServerStatus::Replaced,
        }
    }
}

impl State {
    /// Registers a new incarnation, atomically replacing the previous one of the same name
    /// (protocol 1.1). Otherwise a server that restarted empty could be promoted.
    ///
    /// A matching name does not prove that the old process is gone. While the old incarnation has
    /// the last replica of a shard, the registration must prove that (protocol 8.7).
    pub(super) fn register_server(&mut self, registration: Registration) -> Outcome {
        let Registration {
            name,
            address,
            zone,
            request_id,
            origin,
            exclusive_name,
            isolation_ms,
            lease_ms,
            cluster,
            protocol_version,
        } = registration;
        let request = format!("register {name} {request_id}");
        if let Some(&CachedResponse::Server(server)) = self.requests.find(&request) {
            return Ok(Reply::Registered(server));
        }
        self.check_server_version(&name, protocol_version)?;
        let known = self.cluster.nodes.values().find(|node| node.view.name == name);
        if let Some(old) = known
            && !exclusive_name
            && (origin.is_empty() || origin != old.origin)
        {
            self.check_replaceable(&old.view)?;
        }
        let node = match known {
            Some(node) => node.view.server.node,
            None if self.cluster.nodes.len() == NODES_MAX => {
                let problem = format!(
                    "cannot register server: the cluster already has the maximum of {NODES_MAX} \
                     servers"
                );
                return Err(Rejection::FailedPrecondition(problem));
            }
            None => {
                self.check_size_limit(NODE_BYTES)?;
                self.last.node += 1;
                NodeId(self.last.node)
            }
        };
        if planted(Bug::KeepIncarnation)
            && let Some(old) = self.cluster.nodes.get(&node).filter(|old| old.view.alive)
        {
            return Ok(Reply::Registered(old.view.server));
        }
        // Incarnation numbers start at the wall-clock time. A group that lost its log restarts its
        // counters, and must not confuse an old incarnation with a new one.
        self.last.incarnation = (self.last.incarnation + 1).max(self.now_ms);
        let server = ServerRef { node, incarnation: Incarnation(self.last.incarnation) };
        let admission = self.cluster.nodes.get(&node).map(|node| node.view.admission);
        let admission = admission.unwrap_or_default();
        self.record_event("node", format!("{name} registered at {address}"));
        let view = NodeView {
            name,
            server,
            address,
            zone,
            alive: true,
            admission,
            drain_deadline_ms: None,
            slow: false,
        };
        let version = self.cluster.version;
        let registered = Node { view, version, origin, isolation_ms, protocol_version };
        self.cluster.nodes.insert(node, Arc::new(registered));
        if self.cluster.id == 0 {
            self.cluster.id = cluster;
        }
        self.cluster.lease_ms = self.cluster.lease_ms.max(lease_ms);
        self.requests.insert(request, CachedResponse::Server(server));
        self.reconcile_routes();
        Ok(Reply::Registered(server))
    }

    /// Checks that an incarnation can be replaced although its process may still be running: every
    /// push that it can still acknowledge must also reach another in-sync replica.
    fn check_replaceable(&self, old: &NodeView) -> Result<(), Rejection> {
        let routes = self.cluster.routes();
        let last = routes.filter(|(.., route)| route.in_sync == [old.server]).count();
        if last == 0 {
            return Ok(());
        }
        Err(Rejection::RetryLater(format!(
            "{name} at {address} has the last replica of {last} shard(s) and may still be \
             running; if you are sure that it has stopped, start this server with \
             --exclusive-name",
            name = old.name,
            address = old.address,
        )))
    }

    pub(super) fn mark_dead(&mut self, servers: &[ServerRef]) -> Outcome {
        for &server in servers {
            if self.cluster.server_status(server) == ServerStatus::Alive {
                let routes = self.cluster.routes();
                let primaries =
                    routes.filter(|(_, _, _, route)| route.primary == Some(server)).count();
                let text = format!(
                    "{} marked dead; it was the primary of {primaries} shard(s)",
                    self.cluster.name(server)
                );
                self.record_event("failover", text);
            }
            self.set_alive(server, ServerStatus::Alive, false);
        }
        self.reconcile_routes();
        Ok(Reply::Done)
    }

    /// Marks servers slow (protocol 3.6). At most a third of the live servers are, so that a wrong
    /// measurement cannot empty the cluster.
    pub(super) fn mark_slow(&mut self, servers: &[ServerRef]) -> Outcome {
        for &server in servers {
            let alive = self.cluster.nodes.values().filter(|node| node.view.alive);
            let slow = alive.clone().filter(|node| node.view.slow).count();
            if slow < alive.count() / 3
                && self.cluster.server_status(server) == ServerStatus::Alive
                && let Some(node) = self.cluster.nodes.get_mut(&server.node).map(Arc::make_mut)
                && !std::mem::replace(&mut node.view.slow, true)
            {
                node.version = self.cluster.version;
                let text = format!("{} marked slow: its replicas are moving away", node.view.name);
                self.cancel_moves(server, Admission::Draining);
                self.record_event("node", text);
            }
        }
        Ok(Reply::Done)
    }

    /// Ends a server's mark. An operator's cordon or drain stays in force.
    pub(super) fn clear_slow(&mut self, server: ServerRef) -> Outcome {
        if self.cluster.is_slow(server)
            && let Some(node) = self.cluster.nodes.get_mut(&server.node).map(Arc::make_mut)
        {
            node.view.slow = false;
            node.version = self.cluster.version;
            let text = format!("{} is no longer marked slow", node.view.name);
            if node.view.admission == Admission::Open {
                self.cancel_moves(server, Admission::Open);
            }
            self.record_event("node", text);
        }
        Ok(Reply::Done)
    }

    /// Revives an incarnation that is still in an in-sync set. Any other has no useful data and
    /// must register again.
    pub(super) fn revive(&mut self, server: ServerRef) -> Outcome {
        if self.cluster.has_replicas(server) {
            self.set_alive(server, ServerStatus::Dead, true);
            self.reconcile_routes();
        }
        Ok(Reply::Done)
    }

    fn set_alive(&mut self, server: ServerRef, from: ServerStatus, alive: bool) {
        if self.cluster.server_status(server) == from
            && let Some(node) = self.cluster.nodes.get_mut(&server.node)
        {
            let node = Arc::make_mut(node);
            node.view.alive = alive;
            node.version = self.cluster.version;
        }
    }
}
