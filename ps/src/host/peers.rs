//! The other servers of the cluster, and this server's connections to them.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use dashmap::DashMap;
use downpour_core::cluster::view::{Admission, NodeView};
use downpour_core::id::{NodeId, ServerRef};
use downpour_proto::access::Role;
use downpour_proto::transport::grpc::{MESSAGE_BYTES_MAX, channel};
use downpour_proto::v1::replica_client::ReplicaClient;
use foldhash::fast::FixedState;
use parking_lot::RwLock;
use tonic::Status;
use tonic::transport::Channel;

use crate::host::links::Links;
use crate::host::replication::stream::ReplicationStream;
use crate::shard::Shard;

/// The node directory from the coordinators, which includes this server, and the open connections.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    nodes: RwLock<HashMap<NodeId, NodeView>>,
    streams: DashMap<ServerRef, Arc<ReplicationStream>, FixedState>,
    /// gRPC connections, by address.
    channels: DashMap<String, Channel>,
    pub(crate) links: Links,
}

impl Peers {
    /// Returns a server's address, or an error if it is not its node's current incarnation.
    pub(crate) fn address(&self, server: ServerRef) -> Result<String, Status> {
        let nodes = self.nodes.read();
        let node = nodes.get(&server.node).filter(|node| node.server == server);
        let unknown = || Status::unavailable(format!("the address of server {server} is unknown"));
        node.map(|node| node.address.clone()).ok_or_else(unknown)
    }

    /// Returns the view of `server`, or `None` if it is not its node's current incarnation.
    pub(crate) fn node(&self, server: ServerRef) -> Option<NodeView> {
        self.nodes.read().get(&server.node).filter(|node| node.server == server).cloned()
    }

    /// Returns the admission state of `server`, or `None` unless that incarnation is alive.
    pub(crate) fn admission(&self, server: ServerRef) -> Option<Admission> {
        let nodes = self.nodes.read();
        let node = nodes.get(&server.node)?;
        (node.server == server && node.alive).then_some(node.admission)
    }

    /// Returns the live servers that are not marked slow, in order.
    pub(crate) fn healthy(&self) -> Vec<ServerRef> {
        let nodes = self.nodes.read();
        let healthy = nodes.values().filter(|node| node.alive && !node.slow);
        let mut servers = Vec::from_iter(healthy.map(|node| node.server));
        servers.sort_unstable();
        servers
    }

    /// Returns the live servers that accept replicas, except `me`.
    pub(crate) fn open(&self, me: ServerRef) -> BTreeSet<ServerRef> {
        let nodes = self.nodes.read();
        let open = nodes.values().filter(|node| node.alive && node.admission == Admission::Open);
        open.map(|node| node.server).filter(|server| *server != me).collect()
    }

    /// Returns true if a newer incarnation of the server's node has registered.
    pub(crate) fn replaced(&self, server: ServerRef) -> bool {
        let newest = self.nodes.read().get(&server.node).map(|node| node.server.incarnation);
        newest.is_some_and(|newest| newest > server.incarnation)
    }

    /// Returns true if the coordinator has marked this incarnation of a server dead.
    pub(crate) fn marked_dead(&self, server: ServerRef) -> bool {
        let nodes = self.nodes.read();
        nodes.get(&server.node).is_some_and(|node| node.server == server && !node.alive)
    }

    /// Returns a client for the `Replica` service at `address`.
    pub(crate) fn replica(&self, address: &str) -> Result<ReplicaClient<Channel>, Status> {
        let channel = match self.channels.get(address).map(|channel| channel.clone()) {
            Some(channel) => channel,
            None => {
                let channel = channel(address, Role::Server)?;
                self.channels.insert(address.to_owned(), channel.clone());
                channel
            }
        };
        Ok(ReplicaClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Records a node's view, unless a newer incarnation is already known.
    pub(crate) fn on_node(&self, node: NodeView) {
        let mut nodes = self.nodes.write();
        let known = nodes.get(&node.server.node).map(|node| node.server.incarnation);
        if known.is_none_or(|known| known <= node.server.incarnation) {
            nodes.insert(node.server.node, node);
        }
    }

    /// Returns the replication stream to `peer`, calling `start` on first use.
    pub(crate) fn stream(
        &self,
        peer: ServerRef,
        start: impl FnOnce() -> Arc<ReplicationStream>,
    ) -> Arc<ReplicationStream> {
        if let Some(stream) = self.streams.get(&peer) {
            return Arc::clone(&stream);
        }
        Arc::clone(&self.streams.entry(peer).or_insert_with(start))
    }

    /// Returns the bytes available for the new rows of one push on the shard's other replicas.
    ///
    /// Each replica reports a share of its free memory. In-flight records can still take it over
    /// its limit, less the safety margin that it keeps.
    pub(crate) fn headroom(&self, shard: &Shard) -> u64 {
        let streams = shard.peers().filter_map(|(peer, _)| self.streams.get(&peer));
        streams.map(|stream| stream.headroom.load(Ordering::Relaxed)).min().unwrap_or(u64::MAX)
    }

    /// Removes an unused replication stream whose peer is gone.
    pub(crate) fn remove_stream(&self, peer: ServerRef) {
        self.streams.remove(&peer);
    }

    pub(crate) fn clear_streams(&self) {
        self.streams.clear();
    }
}
