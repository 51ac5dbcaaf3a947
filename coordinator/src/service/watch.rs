//! Watch streams: the full state first, then the changes since the previous event.
//!
//! Events skip intermediate states. Nothing is queued for a watcher, so a slow one uses no extra
//! memory.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;

use downpour_core::id::JobId;
use downpour_proto::v1;
use futures::Stream;
use tokio::sync::watch::Receiver;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::leader::traces::Traces;
use crate::raft::peers::Group;
use crate::state::{Cluster, Job};

/// A stream of watch events.
pub type Events = Pin<Box<dyn Stream<Item = Result<v1::WatchEvent, Status>> + Send>>;

/// Returns a stream of events for all nodes and for `job`, or for all jobs if it is `None`. Ends
/// when `stop` is canceled or the driver stops.
#[must_use]
pub fn events(
    mut clusters: Receiver<Arc<Cluster>>,
    job: Option<JobId>,
    group: Group,
    traces: Traces,
    stop: CancellationToken,
) -> Events {
    clusters.mark_changed();
    let watcher =
        (clusters, WatchCursor { job, group, traces, version: None, jobs: BTreeSet::new() }, stop);
    Box::pin(futures::stream::unfold(watcher, async |(mut clusters, mut cursor, stop)| {
        loop {
            tokio::select! {
                changed = clusters.changed() => changed.ok()?,
                () = stop.cancelled() => return None,
            }
            let cluster = clusters.borrow_and_update().clone();
            if let Some(event) = cursor.next_event(&cluster) {
                return Some((Ok(event), (clusters, cursor, stop)));
            }
        }
    }))
}

/// What has been sent to one watcher.
struct WatchCursor {
    /// The watched job, or `None` for all jobs.
    job: Option<JobId>,
    group: Group,
    traces: Traces,
    /// The last version sent, or `None` before the first event.
    version: Option<u64>,
    jobs: BTreeSet<JobId>,
}

impl WatchCursor {
    /// Returns the changes since the previous event, or `None` if nothing that the watcher
    /// subscribes to has changed.
    fn next_event(&mut self, cluster: &Cluster) -> Option<v1::WatchEvent> {
        let full = self.version.is_none();
        let since = self.version.unwrap_or(0);
        let wanted = |id: &JobId| self.job.is_none_or(|job| job == *id);
        let jobs = cluster.jobs.iter().filter(|(id, _)| wanted(id));
        let (ids, jobs): (BTreeSet<JobId>, Vec<&Arc<Job>>) = jobs.unzip();
        let changed = jobs.into_iter().filter(|job| full || job.view.version > since);
        let nodes = cluster.nodes.values().filter(|node| full || node.version > since);
        let membership_changed = cluster.members.version > since;
        let coordinators = match full || membership_changed {
            true => self
                .group
                .current_members(cluster)
                .list
                .into_values()
                .map(|one| one.address)
                .collect(),
            false => Vec::new(),
        };
        let event = v1::WatchEvent {
            version: cluster.version,
            full,
            jobs: changed.map(|job| (&job.view).into()).collect(),
            deleted_jobs: self.jobs.difference(&ids).map(|job| job.0).collect(),
            nodes: nodes.map(|node| (&node.view).into()).collect(),
            coordinators,
            coordinators_version: cluster.members.version,
            traced: Vec::new(),
        };
        self.version = Some(cluster.version);
        self.jobs = ids;
        let has_changes = full
            || membership_changed
            || !(event.jobs.is_empty() && event.deleted_jobs.is_empty() && event.nodes.is_empty());
        // Only servers watch all jobs.
        let traced = || if self.job.is_none() { self.traces.work() } else { Vec::new() };
        has_changes.then(|| v1::WatchEvent { traced: traced(), ..event })
    }
}
