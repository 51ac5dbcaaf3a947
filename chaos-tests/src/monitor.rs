//! Watches primary epochs, in-sync sets and leaders in the committed state while faults are
//! injected.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use downpour_client::Coordinators;
use downpour_core::cluster::view::JobView;
use downpour_core::id::PrimaryEpoch;
use downpour_core::routing::Move;
use downpour_proto::v1;
use tokio::task::JoinHandle;

const INTERVAL: Duration = Duration::from_millis(50);

/// The latest observed cluster state, and event counts over all observed states.
#[derive(Clone, Debug, Default)]
pub struct Observations {
    /// The coordinator leader of each Raft term that had one.
    leaders: BTreeMap<u64, u64>,
    epochs: Vec<PrimaryEpoch>,
    /// Number of primary changes.
    pub promotions: u64,
    /// Number of times a shard's primary epoch was lower than previously observed.
    pub epochs_regressed: u64,
    /// Number of under-replicated shards in the latest state.
    pub under_replicated: usize,
    /// Number of shards without any replica in the latest state.
    pub lost: usize,
    /// Number of shards with a move in flight in the latest state.
    pub moving: usize,
    /// The in-flight move of each shard in the latest state.
    in_flight: Vec<Option<Move>>,
    /// Number of completed moves.
    pub moves: u64,
    /// Whether a checkpoint is in progress in the latest state.
    pub checkpointing: bool,
    /// Number of live servers in the latest state.
    pub alive: usize,
    /// Time at which the latest state was requested.
    pub requested_at: Option<Instant>,
}

impl Observations {
    fn observe_cluster(
        &mut self,
        cluster: &v1::GetClusterResponse,
        job: &str,
        requested_at: Instant,
    ) {
        for member in cluster.members.iter().filter(|member| member.leader) {
            self.leaders.insert(member.term, member.id);
        }
        self.alive = cluster.nodes.iter().filter(|node| node.alive).count();
        let views = cluster.jobs.iter().filter_map(|job| job.view.clone());
        let mut views = views.filter_map(|view| JobView::try_from(view).ok());
        if let Some(view) = views.find(|view| view.spec.name == job) {
            self.observe_job(&view);
            self.requested_at = Some(requested_at);
        }
    }

    fn observe_job(&mut self, view: &JobView) {
        self.epochs.resize(view.shards.len(), PrimaryEpoch(1));
        for (known, route) in self.epochs.iter_mut().zip(&view.shards) {
            self.promotions += route.epoch.0.saturating_sub(known.0);
            self.epochs_regressed += u64::from(route.epoch < *known);
            *known = route.epoch.max(*known);
        }
        for (before, route) in self.in_flight.iter().zip(&view.shards) {
            let over = before.filter(|_| route.moving != *before);
            self.moves += u64::from(over.is_some_and(|Move { from, to }| {
                route.in_sync.contains(&to) && !route.in_sync.contains(&from)
            }));
        }
        self.in_flight = view.shards.iter().map(|route| route.moving).collect();
        self.checkpointing = view.requests.checkpoint.is_some();
        let wanted = view.spec.replicas as usize;
        self.under_replicated =
            view.shards.iter().filter(|route| route.in_sync.len() < wanted).count();
        self.moving = self.in_flight.iter().flatten().count();
        self.lost = view.shards.iter().filter(|route| route.lost()).count();
    }

    /// Returns the number of coordinator leader changes. A new term counts even if the same member
    /// leads it.
    #[must_use]
    pub fn leader_changes(&self) -> u64 {
        self.leaders.len().saturating_sub(1) as u64
    }
}

/// Polls the coordinators in the background until dropped.
#[derive(Debug)]
pub struct Monitor {
    observed: Arc<Mutex<Observations>>,
    poller: JoinHandle<()>,
}

impl Monitor {
    /// Starts watching the job named `job`. Must be called within a tokio runtime.
    #[must_use]
    pub fn start(coordinators: &Coordinators, job: &str) -> Self {
        let observed: Arc<Mutex<Observations>> = Arc::default();
        let coordinators = coordinators.clone().with_deadline(Duration::from_secs(2));
        let job = job.to_owned();
        let shared = observed.clone();
        let poller = tokio::spawn(async move {
            loop {
                // The request fails while there is no leader.
                let requested_at = Instant::now();
                if let Ok(cluster) = coordinators.cluster().await {
                    lock(&shared).observe_cluster(&cluster, &job, requested_at);
                }
                tokio::time::sleep(INTERVAL).await;
            }
        });
        Monitor { observed, poller }
    }

    /// Returns the observations so far.
    #[must_use]
    pub fn observed(&self) -> Observations {
        lock(&self.observed).clone()
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.poller.abort();
    }
}

fn lock(observed: &Mutex<Observations>) -> MutexGuard<'_, Observations> {
    observed.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use downpour_core::id::{Incarnation, JobId, NodeId, ServerRef};
    use downpour_core::protocol::dedup::ClosedSessions;
    use downpour_core::routing::ShardRoute;

    use super::*;

    fn view(epochs: [u64; 2]) -> JobView {
        let route = |epoch| ShardRoute {
            epoch: PrimaryEpoch(epoch),
            set_version: 1,
            primary: None,
            in_sync: Vec::new(),
            learner: None,
            moving: None,
        };
        JobView {
            job: JobId(1),
            spec: downpour_probe::job("watched", 2, 2),
            version: 1,
            variables: Vec::new(),
            shards: epochs.map(route).into(),
            sessions: ClosedSessions::default(),
            requests: downpour_core::cluster::checkpoint::JobRequests::default(),
            consistency: downpour_core::protocol::consistency::Consistency::default(),
        }
    }

    #[test]
    fn counts_promotions_and_epoch_regressions() {
        let mut observed = Observations::default();
        observed.observe_job(&view([1, 1]));
        observed.observe_job(&view([3, 2]));
        assert_eq!((observed.promotions, observed.epochs_regressed), (3, 0));
        observed.observe_job(&view([3, 1]));
        observed.observe_job(&view([3, 2]));
        assert_eq!((observed.promotions, observed.epochs_regressed), (3, 1));
        assert_eq!((observed.under_replicated, observed.lost), (2, 2));
    }

    #[test]
    fn counts_completed_moves_but_not_aborted_ones() {
        let [from, to] =
            [1, 2].map(|node| ServerRef { node: NodeId(node), incarnation: Incarnation(1) });
        let mut started = view([1, 1]);
        let mut ended = view([1, 1]);
        for route in &mut started.shards {
            (route.in_sync, route.moving) = (vec![from], Some(Move { from, to }));
        }
        ended.shards[0].in_sync = vec![to];
        ended.shards[1].in_sync = vec![from];
        let mut observed = Observations::default();
        observed.observe_job(&started);
        assert_eq!((observed.moving, observed.moves), (2, 0));
        observed.observe_job(&ended);
        observed.observe_job(&ended);
        assert_eq!((observed.moving, observed.moves), (0, 1));
    }
}
