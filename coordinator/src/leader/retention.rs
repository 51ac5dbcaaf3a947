//! Leader task that deletes checkpoints marked for deletion, concurrently for each location
//! (docs/internals/protocol.md 8.6).
//!
//! A checkpoint stays marked until it is gone, so deletion is safe for any leader at any time, even
//! for several at once.

use std::collections::BTreeMap;
use std::time::Duration;

use downpour_checkpoint::Error as StoreError;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::Access;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::leader::checkpointer::{newest_in_location, open};
use crate::leader::keyed_tasks::KeyedTasks;
use crate::leader::ownership::is_writer;
use crate::leader::wakeup::{IDLE_INTERVAL, Wakeup};
use crate::raft::Handle;
use crate::state::Cluster;
use crate::state::command::Body;
use crate::state::command::deleting::{CHECKPOINTS_MAX, CheckpointList};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Delay before a failed deletion is retried.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Checkpoints to delete by location and job name, newest first, so that an incremental checkpoint
/// is deleted before its base.
type PendingDeletions = BTreeMap<(String, String), Vec<CheckpointName>>;

/// Deletes marked checkpoints whenever this member is the leader, until `stop` is canceled.
pub async fn run(handle: Handle, stop: CancellationToken) {
    let mut tasks = KeyedTasks::new();
    let mut wakeup = Wakeup::new(handle.watch_status());
    loop {
        let is_idle = handle.cluster().deletions.pending_deletion.is_empty();
        let longest = if is_idle { IDLE_INTERVAL } else { POLL_INTERVAL };
        tokio::select! {
            () = wakeup.next(POLL_INTERVAL, longest) => {}
            () = stop.cancelled() => return,
        }
        if !handle.status().is_leader() {
            continue;
        }
        let cluster = handle.cluster();
        for ((uri, job_name), names) in pending_deletions(&cluster) {
            let handle = handle.clone();
            let known = newest_in_location(&cluster, &uri, &job_name).is_some();
            tasks.spawn((uri.clone(), job_name.clone()), async move {
                let own = handle.cluster().id;
                match delete(own, &uri, &job_name, &names, known).await {
                    Ok(()) => {
                        let gone = CheckpointList::of(&uri, &job_name, &names);
                        // If this is not committed, a later iteration repeats the deletion.
                        _ = handle.propose(Body::ConfirmDeleted(gone)).await;
                    }
                    Err(error) => {
                        warn!(job = job_name, uri, %error, "failed to delete checkpoints; will retry");
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
            });
        }
    }
}

fn pending_deletions(cluster: &Cluster) -> PendingDeletions {
    let mut pending_deletions = PendingDeletions::new();
    for one in cluster.deletions.pending_deletion.iter().rev() {
        let names = pending_deletions.entry((one.uri.clone(), one.job.clone())).or_default();
        if let Ok(name) = CheckpointName::new(one.checkpoint.as_str())
            && names.len() < CHECKPOINTS_MAX
        {
            names.push(name);
        }
    }
    pending_deletions
}

/// Deletes the named checkpoints. `known` is true if the job has other checkpoints in this
/// location.
async fn delete(
    cluster: u64,
    uri: &str,
    job_name: &str,
    names: &[CheckpointName],
    known: bool,
) -> Result<(), StoreError> {
    let repository = Repository::new(open(uri, Access::Read).await?);
    // An unmounted directory looks missing or empty. Reporting success would leak the checkpoints
    // in the real directory.
    if known && repository.names(job_name).await?.is_empty() {
        return Err(StoreError::Missing(repository.store().full_name(job_name)));
    }
    // The new writer may have resumed from one of them, and its retention covers the others.
    if !is_writer(&repository, job_name, cluster).await? {
        info!(job = job_name, uri, "checkpoints not deleted: another cluster writes there now");
        return Ok(());
    }
    let needed = repository.delete_all(job_name, names).await?;
    for name in names {
        match needed.iter().find(|(one, _)| one == name) {
            None => info!(job = job_name, checkpoint = %name, "checkpoint deleted"),
            Some((_, by)) => {
                warn!(job = job_name, checkpoint = %name, %by, "checkpoint not deleted: it is the base of another checkpoint");
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Job;
    use crate::state::tests::Machine;
    use crate::state::tests::checkpoints::{ended, saved, start_in};
    use downpour_core::id::JobId;

    #[tokio::test]
    async fn aborted_checkpoint_is_not_listed_even_with_a_manifest() {
        let directory = tempfile::tempdir().expect("create temporary directory");
        let uri = format!("file://{}", directory.path().display());
        let repository = Repository::new(open(&uri, Access::Write).await.expect("open store"));
        let listed = async || repository.list("ctr").await.expect("readable").len();
        let (mut machine, _) = Machine::with_job(1, 1);
        let mut manifests = Vec::new();
        let [older, newer] = [1, 2].map(|unix_ms| CheckpointName::at(unix_ms, 0));
        for name in [older.as_str(), newer.as_str()] {
            for command in [start_in(&uri, name), saved(name, 1, 9)] {
                machine.apply(command).expect("allowed");
            }
            let manifest = machine.state.cluster().job(JobId(1)).and_then(Job::manifest);
            manifests.push(manifest.expect("all shards are saved"));
            machine.apply(ended(name, "given up")).expect("allowed");
        }
        repository.create_manifest(&manifests[0]).await.expect("write manifest");
        assert_eq!(listed().await, 1);
        let pending_deletions = pending_deletions(machine.state.cluster());
        let names: Vec<&str> =
            pending_deletions.values().flatten().map(CheckpointName::as_str).collect();
        assert_eq!(names, [newer.as_str(), older.as_str()], "newest first");
        for ((uri, job_name), names) in &pending_deletions {
            delete(0, uri, job_name, names, false).await.expect("deleted");
        }
        assert_eq!(listed().await, 0);
        // Stale leaders try to write the manifests after the deletion.
        for manifest in &manifests {
            let late = repository.create_manifest(manifest).await;
            assert!(matches!(late, Err(StoreError::Missing(_))), "{late:?}");
        }
        assert_eq!(listed().await, 0);
    }

    #[tokio::test]
    async fn deletion_fails_if_directory_is_not_mounted() {
        let directory = tempfile::tempdir().expect("create temporary directory");
        let names = [CheckpointName::at(1, 0)];
        let root = format!("file://{}", directory.path().display());
        for uri in [format!("{root}/mount"), root] {
            let deleted = delete(0, &uri, "ctr", &names, true).await;
            assert!(matches!(deleted, Err(StoreError::Missing(_))), "{uri}: {deleted:?}");
        }
        assert_eq!(
            directory.path().read_dir().expect("readable").count(),
            0,
            "no deletion marker may be written"
        );
    }
}
