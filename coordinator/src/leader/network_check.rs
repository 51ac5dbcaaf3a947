//! Lets a worker check the stored network before a checkpoint (docs/internals/protocol.md 8.19).

use std::time::Duration;

use downpour_core::cluster::checkpoint::NetworkCheck;
use downpour_core::id::JobId;
use downpour_proto::v1;
use tokio::time::{Instant, sleep};

use crate::raft::{Error, Handle};
use crate::state::command::Body;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Workers that do not claim a check within this time are taken to have stopped training.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for a check and a conversion. It is shorter than a client waits for a checkpoint.
const CHECK_TIMEOUT: Duration = Duration::from_secs(40);

/// Asks for a check if a worker has trained since the last one, and waits until it has ended.
///
/// A request without an answer stays. No checkpoint waits for it while the job has no worker.
pub(super) async fn wait(handle: &Handle, id: JobId) -> Result<(), Error> {
    let state = || handle.cluster().job(id).map(|job| job.view.requests.network_check);
    match state() {
        Some(NetworkCheck::Outdated) => request(handle, id, NetworkCheck::OUTDATED.into()).await?,
        Some(NetworkCheck::Requested | NetworkCheck::Running) => {}
        _ => return Ok(()),
    }
    let may_be_answered = |waited: Duration| {
        let cluster = handle.cluster();
        let has_worker = cluster.job(id).is_some_and(|job| {
            job.sessions.values().any(|session| session.kind == v1::SessionKind::Worker)
        });
        has_worker && waited < ANSWER_TIMEOUT
    };
    let started = Instant::now();
    loop {
        match state() {
            Some(NetworkCheck::Requested) if may_be_answered(started.elapsed()) => {}
            Some(NetworkCheck::Running) if started.elapsed() < CHECK_TIMEOUT => {}
            Some(NetworkCheck::Running) => break,
            _ => return Ok(()),
        }
        sleep(POLL_INTERVAL).await;
    }
    let cluster = handle.cluster();
    let session = cluster.job(id).and_then(|job| job.properties.get(NetworkCheck::PROPERTY));
    match session {
        Some(session) => request(handle, id, session.clone()).await,
        None => Ok(()),
    }
}

/// Requests a check, unless the property no longer has the text `expected`.
async fn request(handle: &Handle, id: JobId, expected: String) -> Result<(), Error> {
    let change = v1::SetPropertyRequest {
        job: id.0,
        key: NetworkCheck::PROPERTY.into(),
        value: NetworkCheck::REQUESTED.into(),
        expected: Some(expected),
    };
    handle.propose(Body::SetProperty(change)).await?;
    handle.read().await.map(drop)
}
