//! Estimates from load reports whether a server has capacity for another replica.
//!
//! A server's capacity is its `--capacity-bytes`, or is derived from its limits on memory and disk.
//! The estimate is not replicated. A shard without a report counts as empty, and a server that
//! reported no limit is unlimited.

use std::collections::{BTreeMap, BTreeSet};

use downpour_core::cluster::capacity::{Headroom, ReplicaSize, Space};
use downpour_core::id::{JobId, ServerRef, ShardId};
use downpour_proto::v1;

use crate::leader::liveness::Liveness;
use crate::state::Cluster;

/// Fraction of a server's memory limit up to which replicas are assigned to it.
const MEMORY_FILL_RATIO: f64 = 0.9;

fn usable_memory(load: &v1::NodeLoad) -> Option<u64> {
    (load.memory_limit > 0).then_some((MEMORY_FILL_RATIO * load.memory_limit as f64) as u64)
}

/// Returns the memory and disk space of an empty server, if it has a disk.
fn space(load: &v1::NodeLoad) -> Option<Space> {
    Some(Space { memory_bytes: usable_memory(load)?, disk_bytes: load.disk?.limit_bytes })
}

/// Returns a server's capacity in bytes for replicas that are made up like `typical`, or 0 if it is
/// unlimited.
#[must_use]
pub fn capacity(load: &v1::NodeLoad, typical: ReplicaSize) -> u64 {
    if load.capacity_bytes > 0 {
        return load.capacity_bytes;
    }
    let with_disk = Headroom { bytes: None, space: space(load) }.room_for(typical);
    with_disk.or_else(|| usable_memory(load)).unwrap_or(0)
}

/// Returns the room of a server that is `assigned` replicas, of which `incoming` are to come.
fn headroom_of(load: &v1::NodeLoad, assigned: ReplicaSize, incoming: ReplicaSize) -> Headroom {
    // A disk that takes no more rows leaves only the free memory, like no disk.
    let space = space(load).filter(|_| load.disk.is_some_and(|disk| !disk.is_full()));
    let capacity = (load.capacity_bytes > 0).then_some(load.capacity_bytes);
    let mut headroom = Headroom { bytes: capacity, space };
    headroom.take(assigned);
    if space.is_none() {
        let used = load.memory_bytes.saturating_add(incoming.bytes);
        let free = usable_memory(load).map(|usable| usable.saturating_sub(used));
        headroom.bytes = headroom.bytes.into_iter().chain(free).min();
    }
    headroom
}

/// The free capacity of each server. Planned replicas are subtracted from it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClusterHeadroom {
    free: BTreeMap<ServerRef, Headroom>,
    sizes: BTreeMap<(JobId, ShardId), ReplicaSize>,
    /// Shards that their primary has not loaded from a checkpoint yet.
    loading: BTreeSet<(JobId, ShardId)>,
    blocked: bool,
}

impl ClusterHeadroom {
    /// Computes the free capacity from the reports that this leader has received.
    #[must_use]
    pub fn new(cluster: &Cluster, liveness: &Liveness) -> Self {
        let mut headroom = ClusterHeadroom::default();
        let mut assigned = BTreeMap::new();
        let mut incoming = BTreeMap::new();
        for (job, shard, _, route) in cluster.routes() {
            let report = liveness.last_report(job, shard);
            let restore = cluster.job(job).and_then(|job| job.view.requests.restore_of(shard));
            if restore.is_some_and(|restore| restore.epoch == route.epoch)
                && report.is_none_or(|report| report.epoch < route.epoch.0)
            {
                headroom.loading.insert((job, shard));
            }
            let Some(report) = report else { continue };
            let size = ReplicaSize::from(report);
            headroom.sizes.insert((job, shard), size);
            let add = |sums: &mut BTreeMap<ServerRef, ReplicaSize>, server: ServerRef| {
                let sum = sums.entry(server).or_default();
                *sum = sum.plus(size);
            };
            let more = route.learner.into_iter().chain(route.moving.map(|moving| moving.to));
            let mut more: Vec<_> = more.filter(|one| !route.in_sync.contains(one)).collect();
            more.dedup();
            route.in_sync.iter().chain(&more).for_each(|&server| add(&mut assigned, server));
            more.into_iter().for_each(|server| add(&mut incoming, server));
        }
        for server in cluster.nodes.values().map(|node| node.view.server) {
            let Some(load) = liveness.load(server) else { continue };
            let of = |sums: &BTreeMap<ServerRef, ReplicaSize>| {
                sums.get(&server).copied().unwrap_or_default()
            };
            headroom.free.insert(server, headroom_of(&load, of(&assigned), of(&incoming)));
        }
        headroom
    }

    /// Returns the size of one replica of every shard.
    #[must_use]
    pub fn total_size(&self) -> ReplicaSize {
        self.sizes.values().copied().fold(ReplicaSize::default(), ReplicaSize::plus)
    }

    /// Returns the free capacity of `server`.
    #[must_use]
    pub fn of(&self, server: ServerRef) -> Headroom {
        self.free.get(&server).copied().unwrap_or_default()
    }

    /// Checks whether a replica of the shard fits on `server`.
    ///
    /// # Errors
    /// Returns the free bytes and the required bytes if it does not fit.
    pub fn fits(
        &mut self,
        server: ServerRef,
        job: JobId,
        shard: ShardId,
    ) -> Result<(), (u64, u64)> {
        let size = self.sizes.get(&(job, shard)).copied().unwrap_or_default();
        let headroom = self.of(server);
        if headroom.fits(size) {
            return Ok(());
        }
        self.blocked = true;
        Err((headroom.room_for(size).unwrap_or(0), size.bytes))
    }

    /// Returns true if a replica did not fit or a shard is still loading from a checkpoint. New
    /// reports can change this without a commit, so the caller should plan again.
    #[must_use]
    pub fn blocked(&self) -> bool {
        self.blocked || !self.loading.is_empty()
    }

    /// Returns true if the shard's primary is still loading it from a checkpoint, so that it cannot
    /// be transferred yet.
    #[must_use]
    pub fn is_loading(&self, job: JobId, shard: ShardId) -> bool {
        self.loading.contains(&(job, shard))
    }

    /// Reserves capacity on `server` for a replica of the shard.
    pub fn reserve(&mut self, server: ServerRef, job: JobId, shard: ShardId) {
        let size = self.sizes.get(&(job, shard)).copied().unwrap_or_default();
        if let Some(headroom) = self.free.get_mut(&server) {
            headroom.take(size);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use downpour_core::cluster::view::Admission;
    use downpour_core::id::NodeId;
    use downpour_proto::v1;
    use parking_lot::Mutex;

    use super::*;
    use crate::leader::balance;
    use crate::leader::learners::{self, Limits};
    use crate::state::command::{Command, Registration};
    use crate::state::moves::{Placement, PlacementAction};
    use crate::state::tests::{job_spec, registration};
    use crate::state::{Reply, State};

    const JOB: JobId = JobId(1);
    const SHARDS: u32 = 8;
    const BYTES: u64 = 1000;
    const LIMITS: Limits = Limits { transfers_per_server: 100, moves: 100 };

    /// Two servers with a job of equally sized shards, and a third server that registered later.
    struct Fixture {
        state: State,
        index: u64,
        liveness: Mutex<Liveness>,
        servers: Vec<ServerRef>,
    }

    impl Fixture {
        fn new(replicas: u32) -> Self {
            let state = State::default();
            let liveness = Mutex::new(Liveness::new(Instant::now()));
            let mut fixture = Fixture { state, index: 0, liveness, servers: Vec::new() };
            fixture.register();
            fixture.register();
            fixture.apply(Command::CreateJob(job_spec("ctr", SHARDS, replicas)));
            fixture.register();
            for shard in 0..SHARDS {
                fixture.liveness.lock().report(report(shard));
            }
            fixture
        }

        fn register(&mut self) {
            let number = self.servers.len();
            let registered = self.apply(Command::RegisterServer(registration(number, number)));
            let Reply::Registered(server) = registered else { panic!("{registered:?}") };
            self.servers.push(server);
        }

        fn apply(&mut self, command: Command) -> Reply {
            self.index += 1;
            self.state.apply(self.index, command).expect("allowed")
        }

        fn load(&mut self, server: usize, load: v1::NodeLoad) {
            self.liveness.lock().record_load(self.servers[server], load);
        }

        fn headroom(&self) -> ClusterHeadroom {
            ClusterHeadroom::new(self.state.cluster(), &self.liveness.lock())
        }

        fn evacuations(&self) -> Vec<Placement> {
            balance::evacuations(self.state.cluster(), &self.liveness, &BTreeMap::new()).placements
        }

        /// Drains the first server and returns the destination of each of its replicas.
        fn evacuated_to(&mut self) -> Vec<ServerRef> {
            self.apply(Command::Admit(NodeId(1), Admission::Draining));
            let moves = self.evacuations();
            let to = moves.iter().map(|one| match one.action {
                PlacementAction::Move(moving) => moving.to,
                other => panic!("{other:?}"),
            });
            to.collect()
        }
    }

    fn capacity(capacity_bytes: u64) -> v1::NodeLoad {
        v1::NodeLoad { capacity_bytes, ..Default::default() }
    }

    /// With a disk, a replica of this shard takes 80 bytes of memory and 1,519 of disk.
    fn report(shard: u32) -> v1::ShardReport {
        let size = v1::ShardReport { rows: 2, row_bytes: BYTES, ..Default::default() };
        v1::ShardReport { job: 1, shard, replica_bytes: BYTES, ..size }
    }

    /// Returns the load of a server whose cache has filled its memory.
    fn with_disk(memory_limit: u64, limit_bytes: u64, free_bytes: u64) -> v1::NodeLoad {
        let disk = Some(v1::DiskLoad { limit_bytes, free_bytes, ..Default::default() });
        v1::NodeLoad { memory_limit, memory_bytes: memory_limit, disk, ..Default::default() }
    }

    #[test]
    fn assigned_replicas_count_against_memory_and_disk() {
        let mut fixture = Fixture::new(1);
        fixture.load(2, capacity(1));
        // The second server already has four shards, and memory for six.
        fixture.load(1, with_disk(600, 100_000, 100_000));
        assert_eq!(fixture.evacuated_to().len(), 2);
        fixture.load(1, with_disk(600, 8000, 2000));
        assert_eq!(fixture.evacuations().len(), 1);
    }

    #[test]
    fn fair_share_of_a_large_disk_is_bounded_by_memory() {
        let typical = ReplicaSize::from(report(0));
        let of = |load: v1::NodeLoad| super::capacity(&load, typical) / BYTES;
        assert_eq!(of(v1::NodeLoad { memory_limit: 10_000, ..Default::default() }), 9);
        assert_eq!(of(with_disk(10_000, 31_000, 31_000)), 27);
        assert_eq!(of(with_disk(10_000, 1 << 40, 1 << 40)), 112);
    }

    #[test]
    fn drain_moves_only_replicas_that_fit_elsewhere() {
        let mut fixture = Fixture::new(1);
        fixture.load(2, capacity(2 * BYTES));
        let to = fixture.evacuated_to();
        let second = fixture.servers[1];
        let third = fixture.servers[2];
        assert_eq!(to.len(), 4, "the second server has no limit");
        assert_eq!(to.iter().filter(|to| **to == third).count(), 2);
        // The second server already has four shards.
        fixture.load(1, capacity(5 * BYTES));
        let to = fixture.evacuated_to();
        assert_eq!(to.iter().filter(|to| **to == second).count(), 1, "{to:?}");
        assert_eq!(to.len(), 3, "one replica does not fit anywhere");
    }

    #[test]
    fn learner_is_added_only_where_it_fits() {
        for (load, expected) in [
            (v1::NodeLoad::default(), 8),
            (capacity(3 * BYTES), 3),
            (capacity(BYTES - 1), 0),
            // Only 90% of the memory limit is usable.
            (v1::NodeLoad { memory_limit: 5000, memory_bytes: 1000, ..Default::default() }, 3),
            (with_disk(500, 100_000, 100_000), 5),
            (with_disk(500, 3100, 3100), 2),
            // The disk's writes fail.
            (with_disk(500, 100_000, 0), 0),
        ] {
            let mut fixture = Fixture::new(2);
            fixture.load(2, load);
            let gone = fixture.servers[1];
            let again = Registration { exclusive_name: true, ..registration(1, "again") };
            fixture.apply(Command::RegisterServer(again));
            assert!(fixture.state.cluster().nodes[&gone.node].view.server != gone);
            fixture.apply(Command::Admit(gone.node, Admission::Cordoned));
            // The first server is now the primary of all shards.
            for shard in 0..SHARDS {
                fixture.liveness.lock().report(report(shard));
            }
            let mut headroom = fixture.headroom();
            let planned =
                learners::plan(fixture.state.cluster(), &BTreeMap::new(), LIMITS, &mut headroom);
            assert_eq!(planned.len(), expected, "{load:?}");
        }
    }

    #[test]
    fn planned_and_moving_replicas_reserve_capacity() {
        let mut fixture = Fixture::new(1);
        fixture.load(2, capacity(BYTES));
        let third = fixture.servers[2];
        let mut headroom = fixture.headroom();
        assert_eq!(headroom.fits(third, JOB, ShardId(0)), Ok(()));
        headroom.reserve(third, JOB, ShardId(0));
        assert!(!headroom.blocked());
        assert_eq!(headroom.fits(third, JOB, ShardId(1)), Err((0, BYTES)));
        assert!(headroom.blocked());
        assert_eq!(
            headroom.fits(third, JOB, ShardId(99)),
            Ok(()),
            "a shard without a report counts as empty"
        );
        fixture.apply(Command::Admit(NodeId(1), Admission::Draining));
        let moves = fixture.evacuations();
        fixture.apply(Command::Place(moves));
        assert_eq!(fixture.headroom().fits(third, JOB, ShardId(1)), Err((0, BYTES)));
    }
}
