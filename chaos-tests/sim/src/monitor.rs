//! Watches the committed state during a run, and starts the requested checkpoints and moves.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use downpour_client::{Error, RejectionKind};
use downpour_core::cluster::view::{JobView, NodeView};
use downpour_core::id::{JobId, PrimaryEpoch, ServerRef, ShardId};
use downpour_proto::v1;
use downpour_proto::v1::shard_placement::Placing;
use tokio::time::sleep;
use tracing::info;

use crate::cluster::{self, CHECKPOINTS, SERVERS, SHARDS};
use crate::invariants::{checkpoints, epochs};
use crate::rng::Rng;
use crate::shared::{Phase, Shared};
use crate::system;

const INTERVAL: Duration = Duration::from_millis(50);
const DEADLINE: Duration = Duration::from_secs(2);

/// The latest observed cluster state, and event counts over all observed states.
#[derive(Clone, Debug, Default)]
pub(crate) struct Observations {
    pub(crate) job: Option<JobView>,
    /// The incarnation and liveness of each server, by name.
    pub(crate) servers: BTreeMap<String, (ServerRef, bool)>,
    /// The incarnations that are marked slow, and when each mark was first seen.
    pub(crate) slow: BTreeMap<ServerRef, Duration>,
    pub(crate) leader: Option<u64>,
    pub(crate) terms: BTreeSet<u64>,
    pub(crate) promotions: u64,
    pub(crate) in_sync_changes: u64,
    /// Number of snapshots: replicas added to in-sync sets plus completed checkpoints.
    pub(crate) snapshots: u64,
    /// Number of completed moves.
    pub(crate) moves: u64,
    pub(crate) last_complete_checkpoint: Option<String>,
    /// Time at which the latest state was requested.
    pub(crate) requested_at: Duration,
    /// The primary of each job, shard and epoch.
    pub(crate) primaries: BTreeMap<(JobId, usize, PrimaryEpoch), ServerRef>,
}

impl Observations {
    /// Returns true if every shard is fully replicated. A learner is allowed only as part of a
    /// move.
    pub(crate) fn fully_replicated(&self, replicas: u32) -> bool {
        let route_is_full = |route: &downpour_core::routing::ShardRoute| {
            let not_recovering = route.learner.is_none() || route.moving.is_some();
            route.in_sync.len() >= replicas as usize && not_recovering
        };
        self.job.as_ref().is_some_and(|job| job.shards.iter().all(route_is_full))
    }

    pub(crate) fn all_alive(&self) -> bool {
        self.servers.len() == SERVERS.len() && self.servers.values().all(|(_, alive)| *alive)
    }

    pub(crate) fn moving(&self) -> bool {
        self.job.as_ref().is_some_and(|job| job.shards.iter().any(|route| route.moving.is_some()))
    }

    /// Returns the number of shards that have been rolled back at least once.
    pub(crate) fn rollbacks(&self) -> u64 {
        let shards = (0..SHARDS).map(ShardId);
        self.job.as_ref().map_or(0, |job| {
            shards.filter(|&shard| job.requests.rollback_epoch(shard).is_some()).count() as u64
        })
    }

    pub(crate) fn checkpointing(&self) -> bool {
        self.job.as_ref().is_some_and(|job| job.requests.checkpoint.is_some())
    }

    /// Returns the host name of a server incarnation.
    pub(crate) fn host_of(&self, server: ServerRef) -> Option<&'static str> {
        let (name, _) = self.servers.iter().find(|(_, (known, _))| *known == server)?;
        SERVERS.into_iter().find(|known| known == name)
    }

    /// Returns the host of the shard's primary and the hosts of its backups.
    pub(crate) fn replica_hosts(&self, shard: usize) -> Option<(&'static str, Vec<&'static str>)> {
        let route = self.job.as_ref()?.shards.get(shard)?;
        let primary = route.primary?;
        let others =
            route.others(primary).map(|other| self.host_of(other)).collect::<Option<_>>()?;
        Some((self.host_of(primary)?, others))
    }

    fn observe_cluster(
        &mut self,
        cluster: v1::GetClusterResponse,
        requested_at: Duration,
        shared: &Shared,
    ) {
        self.requested_at = requested_at;
        if let Some(leader) = cluster.members.iter().find(|member| member.leader) {
            self.leader = Some(leader.id);
            self.terms.insert(leader.term);
        }
        for node in cluster.nodes {
            if let Ok(NodeView { name, server, alive, slow, .. }) = NodeView::try_from(node) {
                self.servers.insert(name, (server, alive));
                if slow {
                    self.slow.entry(server).or_insert(requested_at);
                } else {
                    self.slow.remove(&server);
                }
            }
        }
        for status in cluster.jobs {
            let spec = status.view.as_ref().and_then(|view| view.spec.as_ref());
            if spec.is_some_and(|spec| spec.name != cluster::JOB) {
                continue;
            }
            if let Some(complete) = status.checkpoints.and_then(|checkpoints| checkpoints.complete)
                && self.last_complete_checkpoint.replace(complete.checkpoint.clone())
                    != Some(complete.checkpoint)
            {
                self.snapshots += 1;
            }
            match status.view.map(JobView::try_from) {
                Some(Ok(view)) => self.observe_view(view, shared),
                view => shared.report_violation("job views are valid", format!("{view:?}")),
            }
        }
    }

    fn observe_view(&mut self, view: JobView, shared: &Shared) {
        epochs::check_committed(&mut self.primaries, self.job.as_ref(), &view, shared);
        for (shard, route) in view.shards.iter().enumerate() {
            let Some(old) = self.job.as_ref().and_then(|job| job.shards.get(shard)) else {
                continue;
            };
            self.promotions += route.epoch.0.saturating_sub(old.epoch.0);
            self.in_sync_changes += u64::from(route.in_sync != old.in_sync);
            let added = |replica: &&ServerRef| !old.in_sync.contains(replica);
            self.snapshots += route.in_sync.iter().filter(added).count() as u64;
            let done = old.moving.filter(|_| route.moving.is_none()).is_some_and(|moving| {
                route.in_sync.contains(&moving.to) && !route.in_sync.contains(&moving.from)
            });
            self.moves += u64::from(done);
            if old.set_version != route.set_version || old.epoch != route.epoch {
                info!(shard, ?route, "route changed");
            }
        }
        self.job = Some(view);
    }
}

/// Chooses a random placement: a move to a server without a replica or, if there is none, a
/// promotion.
fn placement(
    observed: &Observations,
    shared: &Shared,
    rng: &mut Rng,
) -> Option<v1::ShardPlacement> {
    if !observed.fully_replicated(shared.replicas) || observed.moving() {
        return None;
    }
    let job = observed.job.as_ref()?;
    let shard = rng.below(job.shards.len() as u64) as usize;
    let route = &job.shards[shard];
    let mut alive =
        observed.servers.values().filter(|(_, alive)| *alive).map(|(server, _)| *server);
    let replica = rng.choose(&route.in_sync);
    let placing = match alive.find(|server| !route.in_sync.contains(server)) {
        Some(free) => {
            let from = Some(replica.into());
            let to = Some(free.into());
            Placing::Move(v1::ShardMove { from, to })
        }
        None => Placing::Promote(replica.into()),
    };
    Some(v1::ShardPlacement {
        job: job.job.0,
        shard: shard as u32,
        epoch: route.epoch.0,
        set_version: route.set_version,
        reason: "the simulation".into(),
        placing: Some(placing),
    })
}

/// Polls the coordinators until the verification phase, then checks the checkpoints.
pub(crate) async fn watch(shared: Rc<Shared>) -> turmoil::Result {
    let coordinators = cluster::coordinators().with_deadline(DEADLINE);
    let mut started = 0;
    let mut rng = Rng::new(shared.seed, 400);
    while shared.phase.get() < Phase::Verification {
        let requested_at = system::elapsed();
        // The request fails while there is no leader.
        if let Ok(state) = coordinators.cluster().await {
            shared.observed.borrow_mut().observe_cluster(state, requested_at, &shared);
        }
        let pending = shared.pending_checkpoints.get();
        let job = shared.observed.borrow().job.as_ref().map(|job| job.job);
        if let (Some(job), 1..) = (job, pending) {
            shared.pending_checkpoints.set(pending - 1);
            started += 1;
            let incremental = started % 3 > 0;
            let started = coordinators.create_checkpoint(job, CHECKPOINTS, incremental).await;
            info!(?started, "requested a checkpoint");
            if let Err(Error::Rejected { code: RejectionKind::InvalidArgument, message, .. }) =
                started
            {
                shared.report_violation("checkpoints can be taken", message);
            }
        }
        let pending = shared.pending_moves.get();
        let placement = placement(&shared.observed.borrow(), &shared, &mut rng);
        if let (Some(placement), 1.., Phase::Faults) = (placement, pending, shared.phase.get()) {
            shared.pending_moves.set(pending - 1);
            let placed = coordinators.place_shards(vec![placement.clone()]).await;
            info!(?placement, ?placed, "requested a move");
        }
        let planned = shared.planned.borrow_mut().as_mut().and_then(|one| one.placement.take());
        if let Some(placement) = planned {
            let placed = coordinators.place_shards(vec![placement]).await;
            info!(?placed, "requested the planned move");
        }
        sleep(INTERVAL).await;
    }
    checkpoints::check(&shared).await;
    Ok(())
}
