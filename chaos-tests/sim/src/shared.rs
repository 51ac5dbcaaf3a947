//! State shared between the simulated hosts and the fault injector, outside the simulated network.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use downpour_core::id::ShardId;
use downpour_node::metrics::Registry;
use downpour_probe::Tally;

use crate::crash::{Crash, PlannedMove};
use crate::disk::{self, ServerDisk};
use crate::monitor::Observations;
use crate::options::Run;
use crate::rng::Rng;

/// The phase of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// The job is being created.
    Start,
    /// Clients push while faults are injected.
    Faults,
    /// All faults have been reverted, and clients finish their in-flight pushes.
    Recovery,
    /// All in-sync sets are full and the clients are idle. The data is read back and verified.
    Verification,
}

/// The cluster settings that vary with the seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Settings {
    pub(crate) replicas: u32,
    pub(crate) min_in_sync: u32,
    /// Whether rollback is enabled and exercised for shards whose replicas are unreachable only
    /// from the coordinators.
    pub(crate) rolls_back: bool,
}

impl Settings {
    fn of(Run { seed, crash, .. }: Run) -> Self {
        if crash.is_some() {
            // With two replicas on three servers, every shard has a server to move to.
            return Settings { replicas: 2, min_in_sync: 1, rolls_back: false };
        }
        let replicas = 2 + Rng::new(seed, 0).below(2) as u32;
        let mut rng = Rng::new(seed, 2);
        // With three replicas on three servers, no server is left to restore the shard on.
        let rolls_back = replicas == 2 && rng.below(2) == 0;
        let min_in_sync = if replicas == 3 { 1 + rng.below(2) as u32 } else { 1 };
        Settings { replicas, min_in_sync, rolls_back }
    }
}

/// The final values of the dense counter tensor, and the push counts to check them against.
#[derive(Clone, Debug)]
pub(crate) struct DenseReadback {
    /// The shard and the values of each block.
    pub(crate) blocks: Vec<(ShardId, Vec<f32>)>,
    pub(crate) acknowledged: u64,
    pub(crate) unknown: u64,
    pub(crate) rolled_back: BTreeMap<ShardId, u64>,
}

/// The shared state of one run.
pub(crate) struct Shared {
    pub(crate) seed: u64,
    /// If set, the only fault of the run.
    pub(crate) crash: Option<Crash>,
    /// The cluster settings derived from the seed.
    pub(crate) settings: Settings,
    /// Number of replicas per shard.
    pub(crate) replicas: u32,
    pub(crate) phase: Cell<Phase>,
    pub(crate) observed: RefCell<Observations>,
    /// Number of clients that have joined the job. `quiet` counts those that have finished pushing.
    pub(crate) joined: Cell<u32>,
    pub(crate) quiet: Cell<u32>,
    pub(crate) acknowledged: Cell<u64>,
    /// Number of records whose updates were counted at the end.
    pub(crate) records: Cell<u64>,
    /// Number of records that the reader's queue has skipped, because they fail.
    pub(crate) skipped_records: Cell<u64>,
    /// Number of checkpoints that the monitor has yet to start.
    pub(crate) pending_checkpoints: Cell<u32>,
    /// Number of moves that the monitor has yet to start.
    pub(crate) pending_moves: Cell<u32>,
    /// The move during which `crash` happens.
    pub(crate) planned: RefCell<Option<PlannedMove>>,
    pub(crate) tallies: RefCell<Vec<Tally>>,
    pub(crate) counters: RefCell<Vec<(ShardId, f32)>>,
    /// The trainer's dense tensor, as read back at the end.
    pub(crate) dense: RefCell<Option<DenseReadback>>,
    /// Invariant violations, in the order in which they were detected.
    pub(crate) violations: RefCell<Vec<String>>,
    /// Hosts whose process is not running. They refuse connections.
    pub(crate) down: RefCell<BTreeSet<String>>,
    /// The metrics registry of each server's latest process.
    pub(crate) registries: RefCell<BTreeMap<String, Registry>>,
    pub(crate) servers_with_disk: Vec<&'static str>,
    /// The disks of all their processes so far, in the order of their starts.
    pub(crate) disks: RefCell<Vec<ServerDisk>>,
}

impl Shared {
    pub(crate) fn new(run: Run) -> Self {
        let settings = Settings::of(run);
        Shared {
            seed: run.seed,
            crash: run.crash,
            settings,
            replicas: settings.replicas,
            phase: Cell::new(Phase::Start),
            observed: RefCell::default(),
            joined: Cell::new(0),
            quiet: Cell::new(0),
            acknowledged: Cell::new(0),
            records: Cell::new(0),
            skipped_records: Cell::new(0),
            pending_checkpoints: Cell::new(0),
            pending_moves: Cell::new(0),
            planned: RefCell::default(),
            tallies: RefCell::default(),
            counters: RefCell::default(),
            dense: RefCell::default(),
            violations: RefCell::default(),
            down: RefCell::default(),
            registries: RefCell::default(),
            servers_with_disk: disk::servers_with_disk(run.seed),
            disks: RefCell::default(),
        }
    }

    pub(crate) fn report_violation(&self, invariant: &str, details: impl std::fmt::Display) {
        self.violations.borrow_mut().push(format!("{invariant}: {details}"));
    }

    /// Calls `change` with the disk of the latest process of `host`, if that has one.
    pub(crate) fn with_disk(&self, host: &str, change: impl FnOnce(&ServerDisk)) {
        if let Some(disk) = self.disks.borrow().iter().rfind(|disk| disk.host == host) {
            change(disk);
        }
    }

    pub(crate) async fn wait_for(&self, phase: Phase) {
        while self.phase.get() < phase {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    }
}

/// One more.
pub(crate) fn increment(cell: &Cell<u32>) {
    cell.set(cell.get() + 1);
}
