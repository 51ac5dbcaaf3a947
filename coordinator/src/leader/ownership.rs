//! Claims checkpoint locations, and notices when another cluster has taken one over
//! (docs/internals/protocol.md 8.11).

use downpour_checkpoint::Error as StoreError;
use downpour_checkpoint::catalog::Catalog;
use downpour_checkpoint::claim::{Claim, Takeover, Writer};
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::store::Access;
use downpour_core::id::JobId;
use downpour_core::sim_bugs::{Bug, planted};
use tracing::{info, warn};

use crate::leader::checkpointer::{Failure, open};
use crate::raft::Handle;
use crate::state::Job;
use crate::state::command::Body;
use crate::state::command::saving::{LocationChange, UpdateLocation};

/// The number of times that a writer tries to take the next epoch before others do.
const ATTEMPTS_MAX: usize = 4;

/// Records in the location `uri` that the job has started or was restored, and will save there.
///
/// # Errors
/// See [`claim`].
pub(crate) async fn announce(handle: &Handle, id: JobId, uri: &str) -> Result<(), Failure> {
    let cluster = handle.read().await?;
    let job = cluster.job(id).ok_or(Failure::NoJob(id))?;
    let is_new = job.newest_checkpoint().is_none();
    let takeover = if is_new { Takeover::FreshStart } else { Takeover::Save };
    let catalog = Catalog::new(open(uri, Access::Write).await?);
    claim(handle, &catalog, job, takeover).await.map(drop)
}

/// Returns the job's claim on a location. If the job has never had one, it takes the location over:
/// as a restore if it came from there, and otherwise as `takeover`.
///
/// # Errors
/// Fails with [`Failure::TakenOver`] if the job has lost the location, or if the store fails.
pub(crate) async fn claim(
    handle: &Handle,
    catalog: &Catalog,
    job: &Job,
    takeover: Takeover,
) -> Result<Claim, Failure> {
    let id = job.view.job;
    let name = &job.view.spec.name;
    let uri = catalog.store().uri();
    let writer = Writer { cluster: handle.cluster().id, job: id.0 };
    let known = job.checkpoints.location(uri).filter(|location| location.writer_epoch > 0);
    let restored = job.restored_from(uri).and_then(|name| CheckpointName::new(name).ok());
    let takeover = restored.map_or(takeover, Takeover::Restore);
    let mut attempts = 0;
    let claim = loop {
        let previous = match catalog.newest_claim(name).await? {
            Some(own) if own.writer == writer => break own,
            // This task was delayed, and its job has been replaced since.
            Some(next) if next.writer.cluster == writer.cluster && next.writer.job > id.0 => {
                return Err(Failure::NoJob(id));
            }
            Some(other)
                if known.is_some()
                    && other.writer.cluster != writer.cluster
                    && !planted(Bug::KeepWritingAfterTakeover) =>
            {
                if known.is_some_and(|location| !location.taken_over) {
                    warn!(job = name, uri, "another cluster has taken over the location");
                    update(handle, id, uri, LocationChange::TakenOver(other.epoch)).await?;
                }
                return Err(Failure::TakenOver { job: name.clone(), uri: uri.into() });
            }
            previous => previous,
        };
        attempts += 1;
        match catalog.take_over(name, previous.as_ref(), (writer, &job.life), &takeover).await {
            Err(StoreError::Exists(_)) if attempts < ATTEMPTS_MAX => {}
            taken => break taken?,
        }
    };
    if known.is_none_or(|location| location.writer_epoch != claim.epoch || location.taken_over) {
        update(handle, id, uri, LocationChange::Claimed(claim.epoch)).await?;
        info!(job = name, uri, epoch = claim.epoch, "became the writer of the location");
    }
    Ok(claim)
}

/// Returns true if the cluster `cluster` may delete the checkpoints of `job` in a location.
pub(crate) async fn may_delete(
    catalog: &Catalog,
    job: &str,
    cluster: u64,
) -> Result<bool, StoreError> {
    Ok(catalog.newest_claim(job).await?.is_none_or(|claim| claim.writer.cluster == cluster))
}

/// Commits a change of what the job knows of a location.
pub(crate) async fn update(
    handle: &Handle,
    id: JobId,
    uri: &str,
    change: LocationChange,
) -> Result<(), Failure> {
    let update = UpdateLocation { job: id.0, uri: uri.into(), change: Some(change) };
    handle.propose(Body::UpdateLocation(update)).await?;
    Ok(())
}
