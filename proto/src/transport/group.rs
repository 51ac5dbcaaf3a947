//! A caller's knowledge of the coordinator group: its members, the presumed leader and the Raft
//! membership version (docs/internals/protocol.md 12.6, 12.7). Retries and timeouts are left to
//! the caller.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::Invalid;
use crate::access::PROTOCOL_METADATA;
use crate::access::Role;
use crate::transport::grpc::{self, LEADER_METADATA, MESSAGE_BYTES_MAX};
use crate::transport::{stream, tls};
use crate::v1::coordinator_client::CoordinatorClient;

/// Request metadata key for the Raft log index of the newest membership change that the caller has
/// seen.
const METADATA: &str = "downpour-coordinators";
/// Metadata key for the ID of a cluster: the caller's in a request, and its own in the error of a
/// leader that belongs to another cluster.
pub const CLUSTER_METADATA: &str = "downpour-cluster";

/// Raise this with each release that adds a field which its receiver must not ignore
/// (docs/internals/protocol.md 1.8). It is also the format of a coordinator's directory.
pub const PROTOCOL_VERSION: u32 = 4;

/// Maximum number of addresses learned from the group, in addition to the configured ones.
const LEARNED_MAX: usize = 16;

/// The members of the coordinator group, lazy connections to them, and the presumed leader.
#[derive(Debug)]
pub struct Group {
    configured: Vec<String>,
    members: Mutex<Members>,
    leader: watch::Sender<String>,
    /// Sent with each call. A coordinator with an older membership rejects the call.
    version: MembershipVersion,
}

#[derive(Debug)]
struct Members {
    /// The addresses last reported by the group, followed by the other configured ones.
    addresses: Vec<String>,
    channels: HashMap<String, Channel>,
}

impl Group {
    /// Creates a group whose presumed leader is the first address. Returns `None` if there is none.
    #[must_use]
    pub fn new(configured: Vec<String>) -> Option<Self> {
        let leader = watch::Sender::new(configured.first()?.clone());
        let members = Members { addresses: configured.clone(), channels: HashMap::new() };
        let version = MembershipVersion::default();
        Some(Group { configured, members: Mutex::new(members), leader, version })
    }

    /// Makes the calls name this build's [`PROTOCOL_VERSION`]. Servers bring no settings, so only
    /// clients do this.
    #[must_use]
    pub fn for_client(mut self) -> Self {
        self.version.is_client = true;
        self
    }

    /// Returns the addresses that the group was created with.
    #[must_use]
    pub fn configured(&self) -> &[String] {
        &self.configured
    }

    /// Returns all known addresses, in failover order. The list is never empty.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        self.members.lock().addresses.clone()
    }

    /// Returns the address of the presumed leader.
    #[must_use]
    pub fn leader(&self) -> String {
        self.leader.borrow().clone()
    }

    /// Subscribes to the address of the presumed leader.
    #[must_use]
    pub fn watch_leader(&self) -> watch::Receiver<String> {
        self.leader.subscribe()
    }

    /// Returns the cached connection to a member, creating it on first use.
    ///
    /// # Errors
    /// Fails if `address` is not host:port.
    pub fn connection(&self, address: &str) -> Result<Connection, Invalid> {
        let channels = &mut self.members.lock().channels;
        if !channels.contains_key(address) {
            channels.insert(address.into(), channel(address)?);
        }
        Ok(self.version.intercept(channels[address].clone()))
    }

    /// Records the member addresses that the group reported at Raft log index `version`. Ignores
    /// invalid addresses and stale reports.
    pub fn update_members(&self, reported: Vec<String>, version: u64) {
        let valid = reported.into_iter().filter(|address| channel(address).is_ok());
        let mut addresses: Vec<String> = valid.take(LEARNED_MAX).collect();
        let mut members = self.members.lock();
        if addresses.is_empty() || version < self.version.get() {
            return;
        }
        // The configured addresses may still reach the group after all members were replaced.
        let fallback = self.configured.iter().filter(|address| !addresses.contains(address));
        let fallback: Vec<String> = fallback.cloned().collect();
        addresses.extend(fallback);
        let leader = self.leader();
        members.channels.retain(|address, _| addresses.contains(address) || *address == leader);
        members.addresses = addresses;
        self.version.raise(version);
    }

    /// Makes the coordinators of all other clusters reject the calls of this process.
    pub fn join_cluster(&self, cluster: u64) {
        self.version.cluster.store(cluster, Ordering::Relaxed);
    }

    /// Forgets the cluster and its membership version, so that any coordinator serves this process.
    pub fn leave_cluster(&self) {
        self.version.cluster.store(0, Ordering::Relaxed);
        self.version.index.store(0, Ordering::Relaxed);
    }

    /// Makes a hinted address the presumed leader, and returns true. Returns false instead if the
    /// address is invalid, or if it is new and too many hinted connections are open.
    pub fn accept_hint(&self, hint: String) -> bool {
        let Members { addresses, channels } = &*self.members.lock();
        let known = channels.contains_key(&hint) || addresses.contains(&hint);
        let has_capacity = channels.len() < addresses.len() + LEARNED_MAX;
        let accepted = known || (has_capacity && channel(&hint).is_ok());
        if accepted {
            self.leader.send_replace(hint);
        }
        accepted
    }

    /// Switches to the member after `failed`, unless another call already changed the leader.
    pub fn skip(&self, failed: &str) {
        let addresses = self.addresses();
        let index = addresses.iter().position(|address| address == failed);
        self.follow(failed, &addresses[index.map_or(0, |index| (index + 1) % addresses.len())]);
    }

    /// Changes the presumed leader from `from` to `to`, unless another call already changed it.
    pub fn follow(&self, from: &str, to: &str) {
        self.leader.send_if_modified(|leader| {
            let change = leader == from && leader != to;
            if change {
                to.clone_into(leader);
            }
            change
        });
    }
}

/// Returns a lazy channel to the coordinator at `address`.
///
/// # Errors
/// Fails if `address` is not host:port.
pub fn channel(address: &str) -> Result<Channel, Invalid> {
    grpc::channel(address, Role::Coordinator)
}

/// Returns the reason if a call to the coordinator at `address` ended with `status` because of TLS.
/// Takes up to a second.
pub async fn tls_refusal(address: &str, status: &Status) -> Option<tls::Refusal> {
    // Only the errors of the transport have a source, and the simulation has no TLS.
    std::error::Error::source(status).filter(|_| !cfg!(feature = "sim"))?;
    Box::pin(stream::diagnose(address, Role::Coordinator, tls::installed())).await
}

/// Returns a client for the `Coordinator` service with Downpour's message size limits.
#[must_use]
pub fn client(connection: Connection) -> CoordinatorClient<Connection> {
    CoordinatorClient::new(connection)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// Returns the leader's address from a follower's error, if the follower knows it.
#[must_use]
pub fn leader_hint(status: &Status) -> Option<&str> {
    status.metadata().get(LEADER_METADATA)?.to_str().ok()
}

/// A coordinator connection that sends the membership version with each call.
pub type Connection = InterceptedService<Channel, MembershipVersion>;

/// The newest Raft membership version that this process has seen. Clones share the value.
#[derive(Clone, Debug, Default)]
pub struct MembershipVersion {
    /// The ID of the cluster whose log this is, or 0 if the process is bound to none.
    cluster: Arc<AtomicU64>,
    index: Arc<AtomicU64>,
    /// See [`Group::for_client`].
    is_client: bool,
}

impl MembershipVersion {
    /// Records a membership change at Raft log index `version`.
    pub fn raise(&self, version: u64) {
        self.index.fetch_max(version, Ordering::Relaxed);
    }

    /// Returns the highest version seen, or 0 if there is none.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.index.load(Ordering::Relaxed)
    }

    /// Wraps `channel` so that each call carries the version.
    #[must_use]
    pub fn intercept(&self, channel: Channel) -> Connection {
        InterceptedService::new(channel, self.clone())
    }
}

impl Interceptor for MembershipVersion {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let version = self.get();
        if version > 0 {
            request.metadata_mut().insert(METADATA, MetadataValue::from(version));
        }
        let cluster = self.cluster.load(Ordering::Relaxed);
        if cluster > 0 {
            request.metadata_mut().insert(CLUSTER_METADATA, MetadataValue::from(cluster));
        }
        if self.is_client {
            request.metadata_mut().insert(PROTOCOL_METADATA, MetadataValue::from(PROTOCOL_VERSION));
        }
        Ok(request)
    }
}

/// Returns the membership version in a request's metadata, or 0 if there is none.
///
/// # Errors
/// Fails if the value is not a log index.
pub fn membership_version(metadata: &MetadataMap) -> Result<u64, Invalid> {
    let Some(value) = metadata.get(METADATA) else { return Ok(0) };
    let position = value.to_str().ok().and_then(|text| text.parse().ok());
    position.ok_or_else(|| Invalid::new(METADATA, format!("{value:?} is not a valid log index")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn replaced_members_are_tried_last_and_stale_lists_ignored() {
        let group = Group::new(vec!["a:1".into(), "b:1".into()]).expect("addresses");
        group.update_members(vec!["b:1".into(), "c:1".into(), "no address".into()], 7);
        assert_eq!(group.addresses(), ["b:1", "c:1", "a:1"]);
        group.update_members(vec!["a:1".into(), "b:1".into()], 6);
        group.update_members(Vec::new(), 9);
        assert_eq!(group.addresses(), ["b:1", "c:1", "a:1"], "stale and empty lists are ignored");
        assert_eq!(group.version.get(), 7);
        group.update_members(vec!["d:1".into()], 8);
        assert_eq!(group.addresses(), ["d:1", "a:1", "b:1"]);
        assert_eq!(group.version.get(), 8, "calls carry the newest membership version");
        // Failover cycles through the current members, then the configured addresses.
        for next in ["b:1", "d:1", "a:1"] {
            group.skip(&group.leader());
            assert_eq!(*group.watch_leader().borrow(), next);
        }
    }

    #[test]
    fn calls_carry_highest_version_and_bad_values_are_rejected() {
        let local_version = MembershipVersion::default();
        let send =
            || local_version.clone().call(Request::new(())).expect("the interceptor never fails");
        assert_eq!(membership_version(send().metadata()), Ok(0));
        local_version.raise(7);
        local_version.raise(5);
        assert_eq!(membership_version(send().metadata()), Ok(7));
        let mut request = send();
        for invalid in ["", "-1", "7 ", "99999999999999999999"] {
            request.metadata_mut().insert(METADATA, invalid.parse().expect("ASCII"));
            assert_eq!(
                membership_version(request.metadata()).unwrap_err().field,
                METADATA,
                "{invalid}"
            );
        }
    }
}
