//! Coordinator client that finds the leader by following redirects.

use std::time::Duration;

use anyhow::Context as _;
use downpour_proto::transport::group::{
    Connection, Group, channel, client, leader_hint, tls_refusal,
};
use downpour_proto::v1::coordinator_client::CoordinatorClient;
use tokio::sync::watch;
use tonic::{Code, Status};

/// A client of the coordinator group. Unlike the client library, it never backs off, because a late
/// heartbeat can get this server marked dead.
#[derive(Debug)]
pub(crate) struct Coordinators {
    pub(crate) group: Group,
    /// Address of the last member to serve a call, which only the leader does.
    answered: watch::Sender<String>,
}

impl Coordinators {
    /// # Errors
    /// Fails if `addresses` is empty or an address is not host:port.
    pub(crate) fn new(addresses: Vec<String>) -> anyhow::Result<Self> {
        for address in &addresses {
            channel(address)?;
        }
        let group = Group::new(addresses)
            .context("no coordinator address is configured; set --coordinators")?;
        Ok(Coordinators { group, answered: watch::Sender::default() })
    }

    /// Returns clients for all members except the presumed leader.
    pub(crate) fn others(&self) -> Vec<CoordinatorClient<Connection>> {
        let leader = self.group.leader();
        let others = self.group.addresses().into_iter().filter(|address| *address != leader);
        others.filter_map(|address| self.group.connection(&address).ok().map(client)).collect()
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
        let mut last = None;
        let mut unresponsive = None;
        for _ in 0..=self.group.addresses().len() {
            let address = self.group.leader();
            let called = tokio::select! {
                called = tokio::time::timeout(time_limit, call(self.group.connection(&address)?)) => called.ok(),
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
                    self.group.skip(&address);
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
            match leader_hint(&status) {
                Some(leader) if leader != address && channel(leader).is_ok() => {
                    self.group.follow(&address, leader);
                }
                _ => self.group.skip(&address),
            }
            let connected = !self.answered.borrow().is_empty();
            let refusal = if connected { None } else { tls_refusal(&address, &status).await };
            last = Some(
                refusal.map_or(status, |why| Status::unavailable(format!("{address}: {why}"))),
            );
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
}
