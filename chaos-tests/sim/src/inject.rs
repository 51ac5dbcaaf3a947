//! Injects the scheduled faults into the simulated cluster and reverts them.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use downpour_core::id::{PrimaryEpoch, ShardId};
use downpour_core::routing::Move;
use downpour_node::failpoint;
use downpour_proto::transport::net;
use downpour_proto::v1;
use downpour_proto::v1::shard_placement::Placing;
use downpour_ps::host::inspect;
use turmoil::Sim;

use crate::cluster::{COORDINATORS, OTHERS, PROBES, SERVERS, SHARDS};
use crate::crash::{Crash, Party, PlannedMove};
use crate::disk::Defect;
use crate::faults::{self, Kind};
use crate::invariants::replicas;
use crate::monitor::Observations;
use crate::rng::Rng;
use crate::run::TICK;
use crate::shared::{Shared, increment};
use crate::system;

type Host = &'static str;

const LATENCY_MAX: Duration = Duration::from_millis(10);
/// Minimum time between the end of a fault and the next server fault, so that in-flight removals
/// from in-sync sets become visible.
const SETTLE_TIME: Duration = Duration::from_millis(1300);
/// Interval between checks for a new primary.
const POLL_INTERVAL: Duration = Duration::from_millis(6);
/// Maximum size of a wall clock jump.
const CLOCK_SET_MAX_MS: u64 = 24 * 3600 * 1000;
/// Time within which a move must reach the crash point.
const MOVE_TIMEOUT: Duration = Duration::from_secs(20);

/// A single operation on the simulation.
#[derive(Clone, Copy, Debug)]
enum Action {
    /// Kills the process. Connections to it are refused, or get no response if the whole `machine`
    /// is down.
    Kill {
        host: Host,
        machine: bool,
    },
    Start(Host),
    /// Kills the process until the given time, unless it has a shard's last in-sync replica.
    KillUnlessLast(Host, Duration),
    Partition(Host, Host),
    /// Drops traffic from the first host to the second.
    PartitionOneWay(Host, Host),
    Repair(Host, Host),
    Hold(Host, Host),
    Release(Host, Host),
    Reset(Host, Host),
    Latency(Duration),
    /// Shifts the host's wall clock by the given number of milliseconds.
    SetClock(Host, i64),
    BreakDisk(Host, Defect),
    RepairDisk(Host, Defect),
    /// Waits until the shard has a primary in an epoch later than `after`, and kills it after a
    /// random delay.
    KillSuccessor {
        shard: usize,
        after: PrimaryEpoch,
        until: Duration,
        once: bool,
    },
    /// Kills a party of the planned move as soon as a process reaches the crash point.
    Crash {
        crash: Crash,
        until: Duration,
    },
}

/// Injects the faults of one run and reverts them.
pub(crate) struct Injector {
    shared: Rc<Shared>,
    rng: Rng,
    remaining: Vec<Kind>,
    next_at: Duration,
    /// Whether a move has been requested to overlap with the next fault.
    moved: bool,
    agenda: BTreeMap<(Duration, u64), Action>,
    planned: u64,
    /// Time of the last action that servers could notice.
    last_disruption: Duration,
    /// Whether any disk has had a defect so far.
    has_broken_disk: bool,
    pub(crate) done: Vec<String>,
}

impl Injector {
    pub(crate) fn new(shared: &Rc<Shared>) -> Self {
        let mut rng = Rng::new(shared.seed, 1);
        let left = match shared.crash {
            Some(_) => vec![Kind::CrashDuringMove],
            None => {
                faults::schedule(&mut rng, shared.settings, !shared.servers_with_disk.is_empty())
            }
        };
        Injector {
            shared: Rc::clone(shared),
            rng,
            remaining: left,
            next_at: Duration::ZERO,
            moved: false,
            agenda: BTreeMap::new(),
            planned: 0,
            last_disruption: Duration::ZERO,
            has_broken_disk: false,
            done: Vec::new(),
        }
    }

    /// Starts the fault phase.
    pub(crate) fn start(&mut self, now: Duration) {
        self.next_at = now + self.rng.millis(100, 600);
    }

    /// Returns true if no fault is left to inject or revert. With `--crash`, the interrupted move
    /// must also have ended, so that clients keep pushing until then.
    pub(crate) fn is_over(&self) -> bool {
        let moves = self.shared.crash.is_some() && self.shared.observed.borrow().moving();
        self.remaining.is_empty() && self.agenda.is_empty() && !moves
    }

    /// Runs the actions that are due and injects the next fault. Called between simulation steps.
    pub(crate) fn step(&mut self, sim: &mut Sim<'_>, now: Duration) {
        while let Some(entry) = self.agenda.first_entry()
            && entry.key().0 <= now
        {
            let action = entry.remove();
            self.execute(sim, action, now);
        }
        let Some(&kind) = self.remaining.last() else { return };
        if now < self.next_at {
            return;
        }
        // A damaged replica stays in its set until the coordinators have heard of it.
        if kind.can_lose_replica() && self.has_broken_disk && inspect::is_damage_pending() {
            self.last_disruption = now;
            return;
        }
        if kind == Kind::IsolateServers && self.lacks_checkpoint() {
            increment(&self.shared.pending_checkpoints);
            self.next_at = now + SETTLE_TIME;
            return;
        }
        if !self.can_inject(kind, now) {
            return;
        }
        let moves = kind != Kind::CrashDuringMove;
        if moves && !std::mem::take(&mut self.moved) && self.rng.below(2) == 0 {
            // Start a move that overlaps with the fault.
            increment(&self.shared.pending_moves);
            (self.moved, self.next_at) = (true, now + self.rng.millis(60, 500));
            return;
        }
        self.remaining.pop();
        if self.inject(kind, now) {
            tracing::info!(?kind, ?now, "fault");
            self.done.push(format!("{kind:?}"));
        }
        if moves && self.rng.below(3) == 0 {
            increment(&self.shared.pending_checkpoints);
        }
        self.next_at = now + faults::pause(&mut self.rng);
    }

    /// Returns true if there is no checkpoint to roll back to, and none is in progress or
    /// requested.
    fn lacks_checkpoint(&self) -> bool {
        let observed = self.shared.observed.borrow();
        let requested = self.shared.pending_checkpoints.get() > 0;
        observed.last_complete_checkpoint.is_none() && !observed.checkpointing() && !requested
    }

    fn can_inject(&self, kind: Kind, now: Duration) -> bool {
        let observed = self.shared.observed.borrow();
        let hit = |hosts: &[Host]| {
            self.agenda.values().any(|action| match action {
                Action::Start(host) => hosts.contains(host),
                Action::Repair(a, b) | Action::Release(a, b) => {
                    hosts.contains(a) || hosts.contains(b)
                }
                Action::RepairDisk(host, defect) => {
                    defect.can_lose_replica() && hosts.contains(host)
                }
                Action::KillSuccessor { .. } => hosts == SERVERS,
                _ => false,
            })
        };
        let full = observed.fully_replicated(self.shared.replicas)
            && observed.requested_at > self.last_disruption + SETTLE_TIME;
        match kind {
            // Finding the successor in the committed state requires a coordinator leader.
            Kind::KillPrimaryAndSuccessor | Kind::CrashDuringMove => {
                full && observed.all_alive() && self.agenda.is_empty()
            }
            // A rollback requires a checkpoint and an uninterrupted coordinator leader.
            Kind::IsolateServers => {
                full && observed.all_alive()
                    && self.agenda.is_empty()
                    && observed.last_complete_checkpoint.is_some()
                    && !observed.checkpointing()
            }
            kind if kind.can_lose_replica() => {
                full && !hit(&SERVERS) && now > self.last_disruption + SETTLE_TIME
            }
            kind if kind.affects_coordinator() => !hit(&COORDINATORS) && observed.leader.is_some(),
            Kind::HoldServers => !hit(&SERVERS),
            _ => true,
        }
    }

    fn plan(&mut self, at: Duration, action: Action) {
        self.planned += 1;
        self.agenda.insert((at, self.planned), action);
    }

    /// Partitions `host` from `others` between `now` and `end`.
    fn partition(
        &mut self,
        now: Duration,
        end: Duration,
        host: Host,
        others: &[Host],
        one_way: bool,
    ) {
        for &other in others.iter().filter(|&&other| other != host) {
            let action = if one_way { Action::PartitionOneWay } else { Action::Partition };
            self.plan(now, action(host, other));
            self.plan(end, Action::Repair(host, other));
        }
    }

    /// Schedules the actions of a fault. Returns false if the fault has no possible target.
    fn inject(&mut self, kind: Kind, now: Duration) -> bool {
        let shared = Rc::clone(&self.shared);
        let observed = shared.observed.borrow();
        let shard = self.rng.below(SHARDS.into()) as usize;
        let replica_hosts = observed.replica_hosts(shard);
        let all_hosts: Vec<Host> =
            [&COORDINATORS[..], &SERVERS[..], &PROBES[..], &OTHERS[..]].concat();
        let server = self.rng.choose(&SERVERS);
        let probe = self.rng.choose(&PROBES);
        let rng = &mut self.rng;
        match kind {
            Kind::KillServer | Kind::PowerOffServer => {
                let machine = kind == Kind::PowerOffServer;
                let end = now + rng.millis(300, 4000);
                self.plan(now, Action::Kill { host: server, machine });
                self.plan(end, Action::Start(server));
            }
            Kind::RestartServer => {
                let end = now + rng.millis(2, 250);
                self.plan(now, Action::Kill { host: server, machine: false });
                self.plan(end, Action::Start(server));
            }
            Kind::PartitionServer | Kind::PartitionServerOneWay => {
                let end = now + rng.millis(500, 6000);
                let one_way = kind == Kind::PartitionServerOneWay;
                self.partition(now, end, server, &all_hosts, one_way);
            }
            Kind::PartitionAndKillPrimary => {
                let Some((primary, _)) = replica_hosts else { return false };
                // Long enough for pushes to arrive and be resent, but rarely for the backups to be
                // removed. A new connection is refused, and its backup then counts as gone.
                let reset = now + rng.millis(30, 200);
                let kill = reset + rng.millis(20, 500);
                let end = kill + rng.millis(1000, 4000);
                self.partition(now, kill + Duration::from_millis(20), primary, &SERVERS, false);
                for host in PROBES.into_iter().chain(OTHERS) {
                    self.plan(reset, Action::Reset(host, primary));
                }
                self.plan(kill, Action::KillUnlessLast(primary, end));
            }
            Kind::KillPrimaryAndSuccessor => {
                let route = observed
                    .job
                    .as_ref()
                    .and_then(|job| job.route(downpour_core::id::ShardId(shard as u32)));
                let (Some((primary, others)), Some(route)) = (replica_hosts, route) else {
                    return false;
                };
                let missing = others[rng.below(others.len() as u64) as usize];
                let kill = now + rng.millis(50, 600);
                let until = kill + Duration::from_secs(4);
                let end = until + rng.millis(500, 1500);
                self.partition(now, kill + Duration::from_millis(20), primary, &[missing], false);
                self.plan(kill, Action::Kill { host: primary, machine: false });
                self.plan(
                    kill,
                    Action::KillSuccessor { shard, after: route.epoch, until, once: false },
                );
                self.plan(end, Action::Start(primary));
            }
            Kind::PartitionDuringCheckpoint => {
                let Some((primary, _)) = replica_hosts else { return false };
                increment(&shared.pending_checkpoints);
                let from = now + rng.millis(50, 500);
                let lasts = rng.millis(4000, 8000);
                self.partition(from, from + lasts, primary, &all_hosts, false);
            }
            Kind::KillLeader | Kind::KillCoordinator => {
                let leader =
                    observed.leader.and_then(|id| COORDINATORS.get(id as usize - 1).copied());
                let any = rng.choose(&COORDINATORS);
                let host = leader.filter(|_| kind == Kind::KillLeader).unwrap_or(any);
                let end = now + rng.millis(100, 3000);
                let machine = rng.below(2) == 0;
                self.plan(now, Action::Kill { host, machine });
                self.plan(end, Action::Start(host));
            }
            Kind::PartitionCoordinator => {
                let host = rng.choose(&COORDINATORS);
                let end = now + rng.millis(500, 4000);
                self.partition(now, end, host, &all_hosts, false);
            }
            Kind::HoldServers => {
                let other = rng.choose(&SERVERS);
                if other == server {
                    return false;
                }
                let end = now + rng.millis(50, 600);
                self.plan(now, Action::Hold(server, other));
                self.plan(end, Action::Release(server, other));
            }
            Kind::HoldClient => {
                let end = now + rng.millis(50, 3000);
                self.plan(now, Action::Hold(probe, server));
                self.plan(end, Action::Release(probe, server));
            }
            Kind::ResetClient => {
                for server in SERVERS {
                    self.plan(now, Action::Reset(probe, server));
                }
            }
            Kind::PauseServer => {
                let end = now + rng.millis(300, 6000);
                for other in all_hosts.into_iter().filter(|&other| other != server) {
                    self.plan(now, Action::Hold(server, other));
                    self.plan(end, Action::Release(server, other));
                }
            }
            Kind::IsolateServers => {
                let Some((primary, others)) = replica_hosts else { return false };
                let end = now + rng.millis(12_500, 16_500);
                for host in others.into_iter().chain([primary]) {
                    self.partition(now, end, host, &COORDINATORS, false);
                }
            }
            Kind::SetClocks => {
                let any = rng.choose(&[COORDINATORS, SERVERS].concat());
                let all = rng.below(2) == 0;
                let by_ms = rng.choose(&[1000, 60_000, CLOCK_SET_MAX_MS]);
                let by_ms = rng.below(by_ms) as i64 * rng.choose(&[1, -1]);
                for host in COORDINATORS.into_iter().chain(SERVERS) {
                    if all || host == any {
                        self.plan(now, Action::SetClock(host, by_ms));
                    }
                }
            }
            Kind::Disk(defect) => {
                self.has_broken_disk = true;
                let host = rng.choose(&shared.servers_with_disk);
                let end = now + rng.millis(500, 4000);
                self.plan(now, Action::BreakDisk(host, defect));
                self.plan(end, Action::RepairDisk(host, defect));
            }
            Kind::CrashDuringMove => {
                let (Some(crash), Some(planned)) = (shared.crash, planned(&observed, shard)) else {
                    return false;
                };
                failpoint::arm(crash.point);
                *shared.planned.borrow_mut() = Some(planned);
                self.plan(now, Action::Crash { crash, until: now + MOVE_TIMEOUT });
            }
            Kind::Slow => {
                let end = now + rng.millis(300, 3000);
                let latency = rng.millis(20, 120);
                self.plan(now, Action::Latency(latency));
                self.plan(end, Action::Latency(LATENCY_MAX));
            }
        }
        true
    }

    fn execute(&mut self, sim: &mut Sim<'_>, action: Action, now: Duration) {
        tracing::info!(?action, ?now, "action");
        match action {
            Action::Kill { host, machine } => {
                replicas::check_no_divergence(&self.shared, host);
                self.shared.registries.borrow_mut().remove(host);
                self.shared.down.borrow_mut().insert(host.into());
                sim.crash(host);
                if !machine {
                    sim.bounce(host);
                }
            }
            Action::Start(host) => {
                self.shared.down.borrow_mut().remove(host);
                sim.bounce(host);
            }
            Action::KillUnlessLast(host, until) => {
                let observed = self.shared.observed.borrow();
                let routes = observed.job.iter().flat_map(|job| &job.shards);
                let mut alone = routes.filter(|route| route.in_sync.len() == 1);
                let is_last = alone.any(|route| observed.host_of(route.in_sync[0]) == Some(host));
                drop(observed);
                if !is_last {
                    self.execute(sim, Action::Kill { host, machine: false }, now);
                    self.plan(until, Action::Start(host));
                }
            }
            Action::Partition(a, b) => sim.partition(a, b),
            Action::PartitionOneWay(a, b) => sim.partition_oneway(a, b),
            Action::Repair(a, b) => sim.repair(a, b),
            Action::Hold(a, b) => sim.hold(a, b),
            Action::Release(a, b) => sim.release(a, b),
            Action::Reset(a, b) => net::reset(sim.lookup(a), sim.lookup(b)),
            Action::Latency(max) => sim.set_max_message_latency(max),
            Action::SetClock(host, by_ms) => system::set_wall_clock(host, by_ms),
            Action::BreakDisk(host, defect) => {
                self.shared.with_disk(host, |disk| disk.add_defect(defect));
            }
            Action::RepairDisk(host, defect) => {
                self.shared.with_disk(host, |disk| disk.repair(defect));
            }
            Action::KillSuccessor { shard, after, until, once } => {
                let observed = self.shared.observed.borrow();
                let route = observed.job.as_ref().and_then(|job| job.shards.get(shard));
                // Another in-sync replica must survive the successor.
                let replaced = route.filter(|route| route.epoch > after && route.in_sync.len() > 1);
                let successor = replaced
                    .and_then(|_| observed.replica_hosts(shard))
                    .map(|(primary, _)| primary);
                drop(observed);
                if successor.is_some() && !once {
                    // Give the successor time to acknowledge the pushes that its predecessor could
                    // not.
                    let action = Action::KillSuccessor { shard, after, until, once: true };
                    let at = now + self.rng.millis(0, 600);
                    self.plan(at, action);
                } else if let Some(host) = successor {
                    self.plan(now, Action::Kill { host, machine: false });
                    let end = until + self.rng.millis(500, 1500);
                    self.plan(end, Action::Start(host));
                } else if now < until {
                    self.plan(now + POLL_INTERVAL, action);
                }
            }
            Action::Crash { crash, until } => match self.party(crash.party) {
                Some(host) if failpoint::reached() => {
                    let machine = self.rng.below(2) == 0;
                    self.execute(sim, Action::Kill { host, machine }, now);
                    failpoint::disarm();
                    let end = now + self.rng.millis(2, 3000);
                    self.plan(end, Action::Start(host));
                }
                _ if now < until => self.plan(now + TICK, action),
                _ => self.shared.report_violation(
                    "a move reaches every crash point",
                    format!("{crash:?} was not reached"),
                ),
            },
        }
        let seen_by_servers = !matches!(
            action,
            Action::Latency(_)
                | Action::SetClock(..)
                | Action::Reset(..)
                | Action::BreakDisk(_, Defect::FailedWrites)
                | Action::RepairDisk(_, Defect::FailedWrites)
                | Action::KillSuccessor { .. }
                | Action::Crash { .. }
        );
        if seen_by_servers {
            self.last_disruption = now;
        }
    }

    fn party(&self, party: Party) -> Option<Host> {
        let observed = self.shared.observed.borrow();
        let planned = self.shared.planned.borrow();
        let PlannedMove { moving, backup, .. } = planned.as_ref()?;
        match party {
            Party::Old => observed.host_of(moving.from),
            Party::New => observed.host_of(moving.to),
            Party::Backup => observed.host_of(*backup),
            Party::Leader => COORDINATORS.get(observed.leader? as usize - 1).copied(),
        }
    }
}

/// Plans a move of the shard's primary to the server that has no replica of it.
fn planned(observed: &Observations, shard: usize) -> Option<PlannedMove> {
    let job = observed.job.as_ref()?;
    let route = job.shards.get(shard)?;
    let from = route.primary?;
    let backup = route.others(from).next()?;
    let (to, _) = observed.servers.values().find(|(server, _)| !route.in_sync.contains(server))?;
    let moving = Move { from, to: *to };
    let placing = v1::ShardMove { from: Some(from.into()), to: Some(moving.to.into()) };
    let placement = v1::ShardPlacement {
        job: job.job.0,
        shard: shard as u32,
        epoch: route.epoch.0,
        set_version: route.set_version,
        reason: "crash test".into(),
        placing: Some(Placing::Move(placing)),
    };
    Some(PlannedMove { shard: ShardId(shard as u32), moving, backup, placement: Some(placement) })
}
