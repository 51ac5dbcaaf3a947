//! Coordinator client that finds the leader by following redirects.

use std::collections::HashMap;
use std::time::Duration;

use downpour_proto::transport::group::{Connection, MembershipVersion};
use downpour_proto::transport::grpc::{LEADER_METADATA, MESSAGE_BYTES_MAX, channel};
use downpour_proto::v1::coordinator_client::CoordinatorClient;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// A client of the coordinator group.
#[derive(Debug)]
pub(crate) struct Coordinators {
    configured: Vec<String>,
    members: Mutex<Members>,
    channels: Mutex<HashMap<String, Channel>>,
    /// Sent with each call. A coordinator with an older membership rejects the call.
    membership_version: MembershipVersion,
    /// Address of the presumed leader, which is tried first.
    leader: watch::Sender<String>,
    /// Address of the last member to serve a call, which only the leader does.
    answered: watch::Sender<String>,
}

/// The known coordinator addresses.
#[derive(Debug)]
struct Members {
    /// Addresses last reported by the group, followed by any other configured addresses.
    addresses: Vec<String>,
    /// Raft log index of the reported membership.
    version: u64,
}

impl Coordinators {
    /// # Errors
    /// Fails if `addresses` is empty or an address is not host:port.
    pub(crate) fn new(addresses: Vec<String>) -> anyhow::Result<Self> {
        for address in &addresses {
            channel(address)?;
        }
        let first = addresses.first().cloned();
        let first = first.ok_or_else(|| {
            anyhow::anyhow!("no coordinator address is configured; set --coordinators")
        })?;
        let leader = watch::Sender::new(first);
        let members = Mutex::new(Members { addresses: addresses.clone(), version: 0 });
        let known = MembershipVersion::default();
        let (channels, answered) = (Mutex::default(), watch::Sender::default());
        Ok(Coordinators {
            configured: addresses,
            members,
            channels,
            membership_version: known,
            leader,
            answered,
        })
    }

    /// Updates the member addresses to those of Raft log index `version`, ignoring stale updates.
    pub(crate) fn update_members(&self, addresses: Vec<String>, version: u64) {
        let known = addresses.into_iter().filter(|address| channel(address).is_ok());
        let mut addresses: Vec<String> = known.collect();
        let mut members = self.members.lock();
        if addresses.is_empty() || version < members.version {
            return;
        }
        // Keep the configured addresses as a fallback, in case all known members get replaced.
        let configured = self.configured.iter().filter(|one| !addresses.contains(one)).cloned();
        let configured: Vec<String> = configured.collect();
        addresses.extend(configured);
        *members = Members { addresses, version };
        self.membership_version.raise(version);
        let Members { addresses, .. } = &*members;
        let leader = self.leader.borrow().clone();
        self.channels.lock().retain(|one, _| addresses.contains(one) || *one == leader);
    }

    /// Subscribes to the address of the presumed leader.
    pub(crate) fn leader(&self) -> watch::Receiver<String> {
        self.leader.subscribe()
    }

    /// Returns a client for one member.
    pub(crate) fn client(&self, address: &str) -> Result<CoordinatorClient<Connection>, Status> {
        Ok(client(self.connection(address)?))
    }

    /// Returns clients for all members except the presumed leader.
    pub(crate) fn others(&self) -> Vec<CoordinatorClient<Connection>> {
        let leader = self.leader.borrow().clone();
        let addresses = self.members.lock().addresses.clone();
        let others = addresses.iter().filter(|address| **address != leader);
        others.filter_map(|address| self.client(address).ok()).collect()
    }

    fn connection(&self, address: &str) -> Result<Connection, Status> {
        let mut channels = self.channels.lock();
        let channel = match channels.get(address) {
            Some(channel) => channel.clone(),
            None => channel(address)?,
        };
        channels.insert(address.to_owned(), channel.clone());
        Ok(self.membership_version.intercept(channel))
    }

    /// Switches to the next member after a call to `failed` did not succeed.
    pub(crate) fn skip(&self, failed: &str) {
        let next = {
            let addresses = &self.members.lock().addresses;
            let index = addresses.iter().position(|address| address == failed);
            addresses[index.map_or(0, |index| (index + 1) % addresses.len())].clone()
        };
        self.follow(failed, &next);
    }

    /// Makes one call to the leader, trying each member about once.
    ///
    /// A member is skipped if it does not respond within `time_limit`, or if another member serves
    /// a different call in the meantime. Further retries are up to the caller.
    ///
    /// # Errors
    /// Returns the leader's error if it rejects the call, [`Code::DeadlineExceeded`] if a member
    /// timed out and no leader responded, and otherwise the last member's error.
    pub(crate) async fn call<T, F>(
        &self,
        time_limit: Duration,
        call: impl Fn(CoordinatorClient<Connection>) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        self.at_leader(time_limit, |connection| call(client(connection))).await
    }

    /// Like [`call`](Self::call), but for any service of the coordinators.
    pub(crate) async fn at_leader<T, F>(
        &self,
        time_limit: Duration,
        call: impl Fn(Connection) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let (mut last, mut unresponsive) = (None, None);
        let count = self.members.lock().addresses.len();
        for _ in 0..=count {
            let address = self.leader.borrow().clone();
            let called = tokio::select! {
                called = tokio::time::timeout(time_limit, call(self.connection(&address)?)) => called.ok(),
                () = self.answered_by_another(&address) => None,
            };
            let status = match called {
                Some(Ok(reply)) => {
                    self.answered.send_if_modified(|last| {
                        let change = *last != address;
                        last.clone_from(&address);
                        change
                    });
                    return Ok(reply);
                }
                Some(Err(status)) => status,
                None => {
                    self.skip(&address);
                    unresponsive = Some(address);
                    continue;
                }
            };
            match status.code() {
                Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => {}
                // Tonic uses these codes for a connection that breaks during a call.
                Code::Unknown | Code::Internal => {}
                _ => return Err(status),
            }
            match status.metadata().get(LEADER_METADATA).and_then(|leader| leader.to_str().ok()) {
                Some(leader) if leader != address && channel(leader).is_ok() => {
                    self.follow(&address, leader);
                }
                _ => self.skip(&address),
            }
            last = Some(status);
        }
        let unresponsive =
            unresponsive.map(|address| format!("coordinator {address} did not respond"));
        let unresponsive = unresponsive.map(Status::deadline_exceeded);
        Err(unresponsive
            .or(last)
            .unwrap_or_else(|| Status::unavailable("no coordinator is available")))
    }

    /// Completes when a member other than `address` serves a call. That member is the leader, so
    /// there is no point in waiting for `address`.
    async fn answered_by_another(&self, address: &str) {
        let mut answered = self.answered.subscribe();
        // `self` owns the sender, so the channel never closes.
        while answered.changed().await.is_ok() {
            if *answered.borrow_and_update() != address {
                return;
            }
        }
    }

    /// Changes the presumed leader from `from` to `to`, unless another call already changed it.
    fn follow(&self, from: &str, to: &str) {
        self.leader.send_if_modified(|leader| {
            let change = leader == from && leader != to;
            if change {
                to.clone_into(leader);
            }
            change
        });
    }
}

fn client(connection: Connection) -> CoordinatorClient<Connection> {
    CoordinatorClient::new(connection)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn replaced_members_are_tried_last_and_stale_updates_ignored() {
        let coordinators = Coordinators::new(vec!["a:1".into(), "b:1".into()]).expect("addresses");
        let known = || coordinators.members.lock().addresses.clone();
        coordinators.update_members(vec!["b:1".into(), "c:1".into(), "no address".into()], 7);
        assert_eq!(known(), ["b:1", "c:1", "a:1"]);
        coordinators.update_members(vec!["a:1".into()], 6);
        coordinators.update_members(Vec::new(), 9);
        assert_eq!(known(), ["b:1", "c:1", "a:1"]);
        assert_eq!(
            coordinators.membership_version.get(),
            7,
            "calls carry the newest membership version"
        );
        coordinators.skip("a:1");
        assert_eq!(*coordinators.leader().borrow(), "b:1");
    }
}
