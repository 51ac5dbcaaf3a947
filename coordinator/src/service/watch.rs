//! Watch streams: the full state first, then the changes since the previous event
//! (docs/internals/protocol.md 12.8).
//!
//! A publisher task follows the applied state and works out once what has changed. It wakes the
//! watchers only if a view has, and less often the more of them there are. Events skip intermediate
//! states. Nothing is queued for a watcher, so a slow one uses no extra memory.

mod published;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;

use downpour_core::id::JobId;
use downpour_proto::v1;
use futures::Stream;
use tokio::sync::watch::{Receiver, channel};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::wakeup_interval;
use crate::leader::traces::Traces;
use crate::raft::Handle;
use crate::raft::peers::Group;
use crate::state::Cluster;
use published::Published;

/// A stream of watch events.
pub type Events = Pin<Box<dyn Stream<Item = Result<v1::WatchEvent, Status>> + Send>>;

/// Opens watch streams. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Watches {
    /// Servers have their own publisher, so that many workers do not delay a failover.
    servers: Feed,
    clients: Feed,
    group: Group,
    traces: Traces,
    stop: CancellationToken,
}

/// The output of one publisher.
#[derive(Clone, Debug)]
struct Feed {
    published: Receiver<Arc<Published>>,
    /// The latest version of the state that the publisher has looked at.
    checked: Receiver<u64>,
}

impl Feed {
    fn new(mut clusters: Receiver<Arc<Cluster>>) -> (Self, impl Future<Output = ()>) {
        let first = clusters.borrow_and_update().clone();
        let (checked_sender, checked) = channel(first.version);
        let (sender, published) = channel(Arc::new(Published::new(first)));
        let publishing = async move {
            while clusters.changed().await.is_ok() {
                let cluster = clusters.borrow_and_update().clone();
                let version = cluster.version;
                let next = sender.borrow().advance(cluster);
                let changed = next.map(|next| sender.send_replace(Arc::new(next))).is_some();
                checked_sender.send_replace(version);
                let interval = wakeup_interval(sender.receiver_count());
                if changed && !interval.is_zero() {
                    tokio::time::sleep(interval).await;
                }
            }
        };
        (Feed { published, checked }, publishing)
    }
}

impl Watches {
    /// Returns the watches and the task that feeds them. The task and all streams end when `stop`
    /// is canceled or the driver stops.
    pub fn new(
        handle: &Handle,
        group: Group,
        traces: Traces,
        stop: CancellationToken,
    ) -> (Self, impl Future<Output = ()> + use<>) {
        let (servers, to_servers) = Feed::new(handle.watch_cluster());
        let (clients, to_clients) = Feed::new(handle.watch_cluster());
        let watches = Watches { servers, clients, group, traces, stop: stop.clone() };
        let publishing = futures::future::join(to_servers, to_clients);
        (watches, async move { _ = stop.run_until_cancelled(publishing).await })
    }

    /// Returns a stream of events for all nodes and for the requested jobs. The first event has all
    /// changes up to log index `applied`.
    pub(super) fn open(&self, request: v1::WatchRequest, applied: u64) -> Events {
        let job = Some(request.job).filter(|&job| job != 0).map(JobId);
        let mut feed = if job.is_none() { &self.servers } else { &self.clients }.clone();
        feed.published.mark_changed();
        let known = job.filter(|_| request.view_version > 0);
        let cursor = WatchCursor {
            job,
            deltas: request.deltas,
            group: self.group.clone(),
            traces: self.traces.clone(),
            version: None,
            views: known.map(|job| (job, request.view_version)).into_iter().collect(),
        };
        let next = move |(mut feed, mut cursor, stop): (Feed, WatchCursor, CancellationToken)| async move {
            let next_event = async {
                feed.checked.wait_for(|checked| *checked >= applied).await.ok()?;
                loop {
                    feed.published.changed().await.ok()?;
                    let published = feed.published.borrow_and_update().clone();
                    if let Some(event) = cursor.next_event(&published) {
                        return Some(event);
                    }
                }
            };
            let event = stop.run_until_cancelled(next_event).await??;
            Some((Ok(event), (feed, cursor, stop)))
        };
        Box::pin(futures::stream::unfold((feed, cursor, self.stop.clone()), next))
    }
}

/// What has been sent to one watcher.
struct WatchCursor {
    /// The watched job, or `None` for all jobs.
    job: Option<JobId>,
    /// True if the watcher understands deltas.
    deltas: bool,
    group: Group,
    traces: Traces,
    /// The last version sent, or `None` before the first event.
    version: Option<u64>,
    /// The version of each view that the watcher has.
    views: BTreeMap<JobId, u64>,
}

impl WatchCursor {
    /// Returns the changes since the previous event, or `None` if nothing that the watcher
    /// subscribes to has changed.
    fn next_event(&mut self, published: &Published) -> Option<v1::WatchEvent> {
        let cluster = &published.cluster;
        let full = self.version.is_none();
        let since = self.version.replace(cluster.version).unwrap_or(0);
        let mut event = v1::WatchEvent {
            version: cluster.version,
            full,
            coordinators_version: cluster.members.version,
            ..v1::WatchEvent::default()
        };
        let deleted = self.views.extract_if(.., |id, _| !published.jobs.contains_key(id));
        // The job of a first event may only be unknown to this member so far.
        event.deleted_jobs = deleted.filter(|_| !full).map(|(id, _)| id.0).collect();
        let wanted = self.job.map_or(JobId(0)..=JobId(u64::MAX), |job| job..=job);
        for (&id, job) in published.jobs.range(wanted) {
            let known = self.views.insert(id, job.view.version);
            if full || known != Some(job.view.version) {
                match known.filter(|_| self.deltas).and_then(|known| job.delta_from(known)) {
                    Some(delta) => event.deltas.push(delta),
                    None => event.jobs.push(job.view.as_ref().into()),
                }
            }
        }
        if full || published.nodes_version > since {
            let nodes = cluster.nodes.values().filter(|node| full || node.version > since);
            event.nodes = nodes.map(|node| (&node.view).into()).collect();
        }
        let membership_changed = cluster.members.version > since;
        if full || membership_changed {
            let members = self.group.current_members(cluster).list.into_values();
            event.coordinators = members.map(|one| one.address).collect();
        }
        let changes =
            event.jobs.len() + event.deltas.len() + event.deleted_jobs.len() + event.nodes.len();
        // Only servers watch all jobs.
        let traced = || if self.job.is_none() { self.traces.work() } else { Vec::new() };
        (full || membership_changed || changes > 0)
            .then(|| v1::WatchEvent { traced: traced(), ..event })
    }
}
