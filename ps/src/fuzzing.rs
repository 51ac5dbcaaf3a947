//! Gives the `requests` fuzz target in `chaos-tests/fuzz` access to the request handlers.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use downpour_core::cluster::view::JobView;
use downpour_core::id::{JobId, PrimaryEpoch, ShardId};
use downpour_proto::v1;
use tonic::Status;

use crate::host::hosted::ShardKey;
use crate::host::lease::BootTime;
use crate::host::membership::Current;
use crate::host::replication::install_snapshot::install_snapshot;
use crate::host::server_state::ServerState;
use crate::rpc::decode_limits::{INSTALL_SNAPSHOT, PULL, PUSH, REPLICATE, decode};
use crate::rpc::{pull, push, replica};

/// A server without a network: node 1, incarnation 101. It must be used within a Tokio runtime.
#[derive(Debug)]
pub struct Server(Arc<ServerState>, Current);

impl Default for Server {
    fn default() -> Self {
        let (host, current) = crate::test_support::serving();
        Server(host, current)
    }
}

impl Server {
    /// Deletes all jobs and renews the lease.
    pub fn reset(&self) {
        self.0.retain_jobs(&[]);
        self.0.lease.renew(BootTime::now(), Duration::from_secs(3600), 0);
    }

    /// Applies a view from the coordinator.
    pub fn on_view(&self, view: JobView) {
        self.0.on_view(view);
    }

    /// Returns the highest epoch that shard 0 of a job has seen, if it is hosted.
    #[must_use]
    pub fn epoch(&self, job: JobId) -> Option<PrimaryEpoch> {
        Some(self.0.hosted(ShardKey { job, shard: ShardId(0) })?.shard.lock().epoch())
    }

    /// Handles an encoded `PullRequest`.
    pub async fn pull(&self, body: Bytes) -> Result<v1::PullResponse, Status> {
        pull::serve(Some(&self.0), decode(PULL, body)?, &mut BytesMut::new()).await
    }

    /// Handles an encoded `PushRequest`.
    pub async fn push(&self, body: Bytes) -> Result<v1::PushResponse, Status> {
        let pending = push::apply(&self.0.process, &self.1, decode(PUSH, body)?).await?;
        Ok(pending.settle(&self.0.process).await)
    }

    /// Handles an encoded `ReplicateRequest`.
    pub async fn replicate(&self, body: Bytes) -> Result<v1::ReplicateResponse, Status> {
        replica::apply_records(&self.1, decode(REPLICATE, body)?).await
    }

    /// Handles a stream of encoded `InstallSnapshotRequest`s.
    pub async fn install_snapshot(&self, bodies: Vec<Bytes>) -> Result<(), Status> {
        let request = |body| decode::<v1::InstallSnapshotRequest>(INSTALL_SNAPSHOT, body);
        let mut requests = bodies.into_iter().map(request);
        let header = requests.next().transpose()?.and_then(|first| first.header);
        let chunks = futures::stream::iter(requests);
        install_snapshot(&self.0, header.unwrap_or_default(), chunks).await.map(drop)
    }
}
