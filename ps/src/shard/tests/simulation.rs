//! A deterministic simulation of one shard's replicas, a scripted coordinator and two clients,
//! driven by a single seed.
//!
//! The network drops, duplicates and reorders messages. Servers crash, restart empty and rejoin
//! through a snapshot and the log after it. Meanwhile, replicas move between servers; one test
//! kills each party of a move at each of its steps. Each replica has other rows on its disk.
//!
//! Two invariants of the design are checked at every step. A primary that acknowledges has
//! everything that any epoch acknowledged, including what an older epoch acknowledges later because
//! of a delayed response (invariant 2). Replicas at the same LSN are equal (invariant 3). Once the
//! faults stop, the shard must serve again and the probe of docs/internals/protocol.md 10 must show
//! that every push was counted exactly once (invariant 1).

mod disks;
mod moves;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use downpour_core::cluster::view::JobView;
use downpour_core::hash::mix64;
use downpour_core::id::{Incarnation, Lsn, PrimaryEpoch, ServerRef, SessionId};
use downpour_core::routing::{Move, MoveStep, ShardRoute};

use self::disks::Residency;
use super::fixture::*;
use crate::shard::snapshot_loader::Loader;
use crate::shard::{
    Ack, BatchCapacity, CommitStatus, Contact, FenceResult, IncomingBatch, Promotion, Proposal,
    PushOutcome, Redirect, Role, Shard, SnapshotTransfer, Ticket,
};
use crate::storage::record::Record;

const SERVERS: u32 = 5;
/// Matches the fixture job. The remaining servers are targets for moves.
const REPLICAS: usize = 3;
const CLIENTS: u64 = 2;
const PUSHES: u64 = 60;
const FAULTY_STEPS: u32 = 2_000;
const IN_FLIGHT_MAX: usize = 40;
const CALM_STEPS: u32 = 20_000;

#[derive(Clone, Debug)]
enum Message {
    View(Arc<JobView>),
    Route(ShardRoute),
    Push {
        client: u64,
        sequence: u64,
        epoch: PrimaryEpoch,
    },
    Replicate(IncomingBatch),
    Ack {
        from: ServerRef,
        ack: Ack,
    },
    Fence {
        epoch: PrimaryEpoch,
        candidate: ServerRef,
    },
    Fenced {
        epoch: PrimaryEpoch,
        from: ServerRef,
        response: FenceResult,
    },
    Fetch {
        epoch: PrimaryEpoch,
        candidate: ServerRef,
        after: Lsn,
    },
    Fetched {
        epoch: PrimaryEpoch,
        records: Vec<Record>,
    },
    /// The primary requests that the learner be added to the in-sync set.
    Add {
        proposal: Proposal,
        primary: ServerRef,
    },
    /// The primary requests that a replica be removed.
    Remove {
        epoch: PrimaryEpoch,
        set_version: u64,
        primary: ServerRef,
        backup: ServerRef,
    },
}

/// One incarnation of a server.
struct Server {
    me: ServerRef,
    shard: Option<Shard>,
    waiting: Vec<(u64, u64, Ticket)>,
    residency: Residency,
}

impl Server {
    fn new(me: ServerRef, seed: u64) -> Self {
        let residency = Residency::new(mix64(seed << 32 ^ me.incarnation.0));
        Server { me, shard: None, waiting: Vec::new(), residency }
    }
}

/// A snapshot transfer in flight. Its stream is ordered but may break.
struct InFlightTransfer {
    from: ServerRef,
    transfer: SnapshotTransfer,
    loader: Loader,
}

struct Client {
    session: SessionId,
    /// The epoch and primary that the client believes are current.
    route: (PrimaryEpoch, Option<ServerRef>),
    acknowledged: BTreeSet<u64>,
}

struct Simulation {
    seed: u64,
    draws: u64,
    view: Arc<JobView>,
    lost: bool,
    incarnations: u64,
    servers: Vec<Server>,
    clients: Vec<Client>,
    network: Vec<(Option<ServerRef>, Message)>,
    /// The newest epoch that acknowledged a push, and its primary.
    acknowledging: (PrimaryEpoch, ServerRef),
    acknowledged: BTreeSet<Lsn>,
    digests: BTreeMap<Lsn, u64>,
    transfers: Vec<InFlightTransfer>,
    coverage: Coverage,
    /// True once faults have stopped and no new moves start.
    faults_stopped: bool,
    /// Number of remaining steps without a coordinator leader.
    leaderless: u32,
}

/// Event counters, used to check that the schedules exercise enough behavior.
#[derive(Clone, Copy, Debug, Default)]
struct Coverage {
    served: u32,
    state_changes: u32,
    transfers: u32,
    added: u32,
    promoted: u32,
    checks: u32,
    moved: u32,
    moves_undone: u32,
    /// Counted on the last incarnations only.
    disk_reads: u64,
    compacted_bytes: u64,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let backups: Vec<u32> = (1..=SERVERS).collect();
        let view = view(1, route(1, 1, 1, &backups[..REPLICAS]));
        let idle = |node| Server::new(server(node), seed);
        let client = |session| Client {
            session: SessionId(session),
            route: (PrimaryEpoch(1), Some(server(1))),
            acknowledged: BTreeSet::new(),
        };
        Simulation {
            seed,
            draws: 0,
            view,
            lost: false,
            incarnations: 1000,
            servers: backups.into_iter().map(idle).collect(),
            clients: (1..=CLIENTS).map(client).collect(),
            network: Vec::new(),
            acknowledging: (PrimaryEpoch(0), server(1)),
            acknowledged: BTreeSet::new(),
            digests: BTreeMap::new(),
            transfers: Vec::new(),
            coverage: Coverage::default(),
            faults_stopped: false,
            leaderless: 0,
        }
    }

    fn draw(&mut self, below: usize) -> usize {
        self.draws += 1;
        (mix64(self.seed << 32 ^ self.draws) % below.max(1) as u64) as usize
    }

    fn route(&self) -> &ShardRoute {
        &self.view.shards[0]
    }

    fn send(&mut self, to: ServerRef, message: Message) {
        self.network.push((Some(to), message));
    }

    fn run(mut self) -> Coverage {
        for _ in 0..FAULTY_STEPS {
            self.move_rows();
            match self.draw(1000) {
                _ if self.network.len() > IN_FLIGHT_MAX => self.drop_one(),
                0..2 => self.crash(),
                2..10 => self.change_primary(),
                10..14 => self.request_removal(),
                14 => self.break_transfers(),
                15..20 => self.drop_learners(),
                20..30 => self.request_check(),
                30..40 => self.rewind(),
                40..45 => self.view = with_random_optimizer(&self.view.clone(), self.draw(10)),
                45..150 => self.send_pushes(),
                150..250 => self.publish(),
                250..500 => self.tick(),
                500..540 => self.drop_one(),
                540..600 => self.repeat_one(),
                _ => self.deliver(),
            }
            if self.lost {
                return self.coverage;
            }
        }
        self.faults_stopped = true;
        for _ in 0..CALM_STEPS {
            self.calm_step();
            if self.finished() {
                self.probe();
                self.coverage.served = 1;
                for stats in self.servers.iter().map(|server| server.residency.disk.stats()) {
                    self.coverage.disk_reads += stats.reads;
                    self.coverage.compacted_bytes += stats.compacted_bytes;
                }
                return self.coverage;
            }
        }
        panic!("seed {}: the shard does not serve after the faults ended", self.seed);
    }

    fn calm_step(&mut self) {
        self.move_rows();
        match self.draw(10) {
            _ if self.network.len() > IN_FLIGHT_MAX => self.deliver(),
            0 => self.send_pushes(),
            1 => self.publish(),
            2 | 3 => self.tick(),
            4 => self.rewind(),
            _ => self.deliver(),
        }
    }

    /// Restarts a random server. The new incarnation's registration removes the old one from the
    /// in-sync set.
    fn crash(&mut self) {
        let index = self.draw(SERVERS as usize);
        self.crash_server(index);
    }

    fn crash_server(&mut self, index: usize) {
        let old = self.servers[index].me;
        self.incarnations += 1;
        let me = ServerRef { node: old.node, incarnation: Incarnation(self.incarnations) };
        self.servers[index] = Server::new(me, self.seed);
        if !self.route().in_sync.contains(&old) {
            let moves = self.route().moving.is_some_and(|moving| moving.to == old);
            if self.route().learner == Some(old) || moves {
                self.commit(None, Some(old));
            }
            return;
        }
        if self.route().in_sync == [old] {
            self.lost = true;
            return;
        }
        let next = if self.route().primary == Some(old) { self.other_replica() } else { None };
        self.commit(next, Some(old));
    }

    /// The coordinator marks the primary dead, correctly or not, or makes a planned promotion.
    fn change_primary(&mut self) {
        let next = self.other_replica();
        if next.is_some() {
            self.coverage.promoted += 1;
            let dead = if self.draw(3) == 0 { self.route().primary } else { None };
            self.commit(next, dead);
        }
    }

    fn other_replica(&mut self) -> Option<ServerRef> {
        let primary = self.route().primary?;
        let others: Vec<_> = self.route().others(primary).collect();
        let index = self.draw(others.len());
        others.get(index).copied()
    }

    fn commit(&mut self, primary: Option<ServerRef>, removed: Option<ServerRef>) {
        self.view = changed(&self.view, |view| {
            view.version += 1;
            let route = &mut view.shards[0];
            route.set_version += 1;
            if primary.is_some() {
                route.epoch.0 += 1;
                route.primary = primary;
                route.learner = None;
            }
            route.learner = route.learner.filter(|server| Some(*server) != removed);
            route.in_sync.retain(|backup| Some(*backup) != removed);
        });
        if removed.is_some() && self.route().moving.map(|moving| moving.to) == removed {
            self.coverage.moves_undone += 1;
            self.view = changed(&self.view, |view| view.shards[0].moving = None);
        }
        self.end_move();
    }

    /// Clears a finished move from the route.
    fn end_move(&mut self) {
        let Some(Move { from, to }) = self.route().moving else { return };
        let (in_sync, alive) =
            (&self.route().in_sync, |server| self.servers.iter().any(|one| one.me == server));
        let done = !in_sync.contains(&from);
        if done || (!in_sync.contains(&to) && !alive(to)) {
            if done && in_sync.contains(&to) {
                self.coverage.moved += 1;
            } else {
                self.coverage.moves_undone += 1;
            }
            self.view = changed(&self.view, |view| view.shards[0].moving = None);
        }
    }

    /// Acts as the coordinator leader for moves: starts one, names its learner, promotes its
    /// target, or aborts it.
    fn plan_move(&mut self) {
        let route = self.route().clone();
        match (route.moving, route.step()) {
            (None, _) if route.learner.is_none() && !self.faults_stopped => {
                let from = route.in_sync[self.draw(route.in_sync.len())];
                let alive = self.servers.iter().map(|one| one.me);
                let free: Vec<_> = alive.filter(|one| !route.in_sync.contains(one)).collect();
                if let Some(&to) = free.get(self.draw(free.len())) {
                    self.change(|route| route.moving = Some(Move { from, to }));
                }
            }
            (Some(Move { to, .. }), Some(MoveStep::Queued)) if route.learner.is_none() => {
                self.change(|route| route.learner = Some(to));
            }
            (Some(Move { to, .. }), Some(MoveStep::Promotion)) => self.commit(Some(to), None),
            (Some(Move { from, to }), _)
                if !self.faults_stopped && self.draw(40) == 0 && route.primary != Some(to) =>
            {
                self.coverage.moves_undone += 1;
                if route.in_sync.contains(&to) {
                    self.change(|route| route.moving = Some(Move { from: to, to: from }));
                } else {
                    self.change(|route| (route.moving, route.learner) = (None, None));
                }
            }
            _ => {}
        }
    }

    fn change(&mut self, change: impl FnOnce(&mut ShardRoute)) {
        self.view = changed(&self.view, |view| {
            view.version += 1;
            view.shards[0].set_version += 1;
            change(&mut view.shards[0]);
        });
    }

    /// The coordinator names a learner if the shard is under-replicated.
    fn plan_learner(&mut self) {
        if let Some(learner) = self.route().learner {
            // The learner becomes unreachable, possibly only briefly.
            if !self.faults_stopped && self.draw(16) == 0 {
                self.commit(None, Some(learner));
            }
            return;
        }
        let route = self.route();
        if route.staying().count() >= REPLICAS {
            return;
        }
        let free: Vec<_> = self
            .servers
            .iter()
            .map(|one| one.me)
            .filter(|me| !route.in_sync.contains(me))
            .collect();
        let Some(&learner) = free.get(self.draw(free.len())) else { return };
        self.view = changed(&self.view, |view| {
            view.version += 1;
            let route = &mut view.shards[0];
            route.set_version += 1;
            route.learner = Some(learner);
        });
    }

    fn break_transfers(&mut self) {
        for InFlightTransfer { from, transfer, .. } in std::mem::take(&mut self.transfers) {
            if let Some(shard) = self.shard_of(from) {
                shard.abort_transfer(transfer.snapshot);
            }
        }
        (0..SERVERS as usize).for_each(|index| self.settle(index));
    }

    /// Aborts a random server's transfer, as if it made no progress.
    fn drop_learners(&mut self) {
        let index = self.draw(SERVERS as usize);
        if let Some(shard) = self.servers[index].shard.as_mut() {
            shard.drop_learner(|_| true);
        }
        self.settle(index);
    }

    fn request_check(&mut self) {
        let index = self.draw(SERVERS as usize);
        if let Some(shard) = self.servers[index].shard.as_mut() {
            shard.request_check();
        }
    }

    fn shard_of(&mut self, server: ServerRef) -> Option<&mut Shard> {
        self.servers.iter_mut().find(|one| one.me == server)?.shard.as_mut()
    }

    /// Delivers one chunk of each transfer.
    fn advance_transfers(&mut self) {
        for mut one in std::mem::take(&mut self.transfers) {
            let bytes = 100 + self.draw(400);
            let (from, transfer) = (one.from, one.transfer);
            let Some(shard) = self.shard_of(from) else { continue };
            let Ok(chunk) = shard.read_snapshot(transfer.snapshot, bytes) else { continue };
            if !one.loader.load(chunk).expect("the snapshot is consistent") {
                self.transfers.push(one);
                continue;
            }
            self.coverage.transfers += 1;
            let state = one.loader.finish().expect("the snapshot is complete");
            let view = Arc::clone(&self.view);
            let Some(target) = self.servers.iter_mut().find(|server| server.me == transfer.server)
            else {
                continue;
            };
            let replaceable = |shard: &Shard| match shard.role() {
                Role::Learner | Role::Removed => shard.epoch() <= transfer.epoch,
                _ => false,
            };
            if target.shard.as_ref().is_none_or(replaceable) {
                let version = (transfer.epoch, transfer.set_version);
                target.shard =
                    Some(Shard::new_learner(target.me, LOG_BYTES_MAX, view, state, version));
                if let Some(shard) = self.shard_of(from) {
                    shard.finish_transfer(transfer.snapshot);
                }
            } else if let Some(shard) = self.shard_of(from) {
                shard.abort_transfer(transfer.snapshot);
            }
        }
    }

    fn publish(&mut self) {
        if self.draw(4) == 0 && self.leaderless == 0 {
            self.plan_learner();
        }
        if self.draw(2) == 0 && self.leaderless == 0 {
            self.plan_move();
        }
        let index = self.draw(SERVERS as usize);
        let (to, view) = (self.servers[index].me, Arc::clone(&self.view));
        self.send(to, Message::View(view));
        let index = self.draw(CLIENTS as usize);
        let known = (self.route().epoch, self.route().primary);
        let client = &mut self.clients[index];
        client.route = client.route.max(known);
    }

    fn leading(&self, index: usize) -> Option<&Shard> {
        self.servers[index].shard.as_ref().filter(|shard| shard.wait_set().is_some())
    }

    /// A primary requests the removal of a replica that has not responded for some time.
    fn request_removal(&mut self) {
        let index = self.draw(SERVERS as usize);
        let Some(shard) = self.leading(index) else { return };
        let learner = shard.learner().map(crate::shard::Learner::server);
        let backups: Vec<_> = shard.replicas().map(|(backup, _)| backup).chain(learner).collect();
        let (epoch, set_version, primary) = (shard.epoch(), shard.set_version(), shard.me);
        let backup = self.draw(backups.len());
        let Some(&backup) = backups.get(backup) else { return };
        let message = Message::Remove { epoch, set_version, primary, backup };
        self.network.push((None, message));
    }

    fn rewind(&mut self) {
        let index = self.draw(SERVERS as usize);
        let Some(shard) = self.servers[index].shard.as_mut() else { return };
        let peers: Vec<_> = shard.peers().map(|(peer, _)| peer).collect();
        peers.into_iter().for_each(|peer| shard.rewind(peer));
    }

    fn send_pushes(&mut self) {
        let index = self.draw(CLIENTS as usize);
        let client = &self.clients[index];
        let (epoch, Some(primary)) = client.route else { return };
        // Send the oldest few unacknowledged pushes, in order.
        let pending = (1..=PUSHES).filter(|sequence| !client.acknowledged.contains(sequence));
        let pending: Vec<_> = pending.take(3).collect();
        for sequence in pending {
            self.send(primary, Message::Push { client: index as u64, sequence, epoch });
        }
    }

    /// A random server performs the actions that its state machine requests.
    fn tick(&mut self) {
        let index = self.draw(SERVERS as usize);
        let me = self.servers[index].me;
        let bytes = 200 + self.draw(400);
        let Some(shard) = self.servers[index].shard.as_mut() else { return };
        let epoch = shard.epoch();
        let mut out = Vec::new();
        match shard.promotion() {
            Promotion::Fence(backups) => {
                let fence = Message::Fence { epoch, candidate: me };
                out.extend(backups.into_iter().map(|backup| (backup, fence.clone())));
            }
            Promotion::Fetch { from, after } => {
                out.push((from, Message::Fetch { epoch, candidate: me, after }));
            }
            Promotion::Yield(_) | Promotion::CatchUp(_) | Promotion::Done => {}
        }
        assert_eq!(shard.diverged(), [], "seed {}", self.seed);
        if let Some(transfer) = shard.start_transfer() {
            let loader = Loader::new(shard.state().identity());
            self.transfers.push(InFlightTransfer { from: me, transfer, loader });
        }
        if let Some(backup) = shard.retiring() {
            let (set_version, primary) = (shard.set_version(), me);
            self.network.push((None, Message::Remove { epoch, set_version, primary, backup }));
        }
        if let Some(proposal) = shard.proposal() {
            self.network.push((None, Message::Add { proposal, primary: me }));
        }
        let backups: Vec<_> = shard.peers().map(|(peer, _)| peer).collect();
        for backup in backups {
            if let Some(batch) = shard.batch(backup, BatchCapacity::EmptyMessage(bytes)) {
                let incoming = received(me, &batch);
                out.push((backup, Message::Replicate(incoming)));
            }
        }
        out.into_iter().for_each(|(to, message)| self.send(to, message));
        self.settle(index);
        self.advance_transfers();
        (0..SERVERS as usize).for_each(|index| self.settle(index));
    }

    fn settle(&mut self, index: usize) {
        let mut waiting = std::mem::take(&mut self.servers[index].waiting);
        let mut acknowledged = Vec::new();
        let Some(shard) = self.servers[index].shard.as_ref() else { return };
        let (me, epoch) = (shard.me, shard.epoch());
        waiting.retain(|(client, sequence, ticket)| match shard.settle(ticket, Contact::Leased) {
            CommitStatus::Pending => true,
            CommitStatus::NotServed(_) => false,
            CommitStatus::Acknowledged => {
                acknowledged.push(ticket.lsn);
                // The response may be lost like any other message. A retry delivers it again.
                let lost = mix64(self.seed ^ ticket.lsn.0).is_multiple_of(4);
                if !lost || ticket.duplicate {
                    self.clients[*client as usize].acknowledged.insert(*sequence);
                }
                false
            }
        });
        self.servers[index].waiting = waiting;
        if acknowledged.is_empty() {
            return;
        }
        self.acknowledged.extend(acknowledged);
        let before = self.acknowledging;
        self.acknowledging = before.max((epoch, me));
        // Check everything that was ever acknowledged once per epoch, and afterwards only what is
        // new.
        let (seed, (_, newest)) = (self.seed, self.acknowledging);
        if before.0 != epoch
            && let Some(shard) = self.servers.iter().find(|server| server.me == newest)
            && let Some(shard) = shard.shard.as_ref()
            && shard.wait_set().is_some()
        {
            let has = |lsn: &Lsn| shard.state().lineage().contains(*lsn);
            assert!(self.acknowledged.iter().all(has), "seed {seed}: {newest} lacks a push");
        }
    }

    fn drop_one(&mut self) {
        let index = self.draw(self.network.len());
        if index < self.network.len() {
            self.network.swap_remove(index);
        }
    }

    fn repeat_one(&mut self) {
        let index = self.draw(self.network.len());
        if let Some(message) = self.network.get(index).cloned() {
            self.network.push(message);
        }
    }

    fn deliver(&mut self) {
        let index = self.draw(self.network.len());
        if index >= self.network.len() {
            return;
        }
        let (to, message) = self.network.swap_remove(index);
        let Some(to) = to else { return self.coordinate(message) };
        let Some(index) = self.servers.iter().position(|server| server.me == to) else { return };
        if let Message::View(view) = &message
            && self.servers[index].shard.is_none()
            && view.shards[0].in_sync.contains(&to)
        {
            self.servers[index].shard = Some(replica(to, view));
        }
        let Some(shard) = self.servers[index].shard.as_mut() else { return };
        let before = shard.last();
        let mut out = Vec::new();
        match message {
            Message::View(view) => shard.on_view(view),
            Message::Route(route) => shard.on_route(&route),
            Message::Push { client, sequence, epoch } => {
                let session = self.clients[client as usize].session;
                let push = counting_of(session, sequence);
                match shard.push(context(epoch, 0), push, Contact::Leased, u64::MAX) {
                    PushOutcome::Logged(ticket) => {
                        self.servers[index].waiting.push((client, sequence, ticket));
                    }
                    PushOutcome::NotServed(crate::shard::NotServed::Redirect(Redirect {
                        epoch,
                        primary,
                    })) => {
                        let client = &mut self.clients[client as usize];
                        client.route = client.route.max((epoch, primary));
                    }
                    PushOutcome::SessionClosed => panic!("no session ends"),
                    PushOutcome::NotServed(_) | PushOutcome::Gap { .. } => {}
                }
            }
            Message::Replicate(incoming) => {
                let source = incoming.source;
                self.coverage.checks += u32::from(incoming.check.is_some());
                let (ack, _) = shard.replicate(incoming, Contact::Leased);
                assert!(!ack.diverged, "seed {}: {to} diverged from {source}", self.seed);
                out.push((source, Message::Ack { from: to, ack }));
            }
            Message::Ack { from, ack } => {
                shard.acked(from, ack).unwrap_or_else(|e| panic!("seed {}: {e}", self.seed));
            }
            Message::Fence { epoch, candidate } => {
                let response = shard.fence(epoch, candidate);
                out.push((candidate, Message::Fenced { epoch, from: to, response }));
            }
            Message::Fenced { epoch, from, response } => {
                let fenced = shard.fenced(epoch, from, response);
                fenced.unwrap_or_else(|e| panic!("seed {}: {e}", self.seed));
            }
            Message::Fetch { epoch, candidate, after } => {
                if let Ok(records) = shard.fetch(epoch, after, 500) {
                    let records = owned(&records);
                    out.push((candidate, Message::Fetched { epoch, records }));
                }
            }
            Message::Fetched { epoch, records } => {
                // Reordered responses do not continue the history, so the candidate fetches again.
                let _ = shard.fetched(epoch, records);
            }
            Message::Remove { .. } | Message::Add { .. } => {
                unreachable!("this message goes to the coordinator")
            }
        }
        out.into_iter().for_each(|(to, message)| self.send(to, message));
        self.compare(index, before);
        self.settle(index);
    }

    fn coordinate(&mut self, message: Message) {
        if self.leaderless > 0 {
            return;
        }
        let (epoch, set_version, primary) = match &message {
            Message::Remove { epoch, set_version, primary, .. } => (*epoch, *set_version, *primary),
            Message::Add { proposal, primary } => (proposal.epoch, proposal.set_version, *primary),
            _ => return,
        };
        let route = self.route();
        if (route.epoch, route.set_version, route.primary) == (epoch, set_version, Some(primary)) {
            match message {
                Message::Remove { backup, .. } if backup != primary => {
                    self.commit(None, Some(backup));
                }
                Message::Add { proposal, .. } if route.learner == Some(proposal.server) => {
                    self.coverage.added += 1;
                    self.view = changed(&self.view, |view| {
                        view.version += 1;
                        let route = &mut view.shards[0];
                        route.set_version += 1;
                        route.learner = None;
                        route.in_sync.push(proposal.server);
                        route.in_sync.sort_unstable();
                    });
                }
                _ => {}
            }
        }
        let route = self.route().clone();
        self.send(primary, Message::Route(route));
    }

    /// Checks that replicas at the same LSN are equal.
    fn compare(&mut self, index: usize, before: Lsn) {
        let Some(shard) = self.servers[index].shard.as_ref() else { return };
        if shard.last() == before || matches!(shard.role(), Role::Removed) {
            return;
        }
        self.coverage.state_changes += 1;
        // LSNs are never reused, so each has one digest. Checking one in eight is enough and much
        // faster.
        if !mix64(shard.last().0).is_multiple_of(8) || shard.state().is_rewriting() {
            return;
        }
        let digest = *self.digests.entry(shard.last()).or_insert_with(|| shard.state().digest());
        assert_eq!(digest, shard.state().digest(), "seed {}: at {}", self.seed, shard.last());
    }

    /// Returns true once every push is acknowledged and no move is in progress.
    fn finished(&self) -> bool {
        let primary = self.servers.iter().find(|server| Some(server.me) == self.route().primary);
        let role = primary.and_then(|server| server.shard.as_ref()).map(Shard::role);
        self.clients.iter().all(|client| client.acknowledged.len() as u64 == PUSHES)
            && self.route().moving.is_none()
            && matches!(role, Some(Role::Primary(_)))
    }

    /// Checks that each push was counted once, both in its own row and in the row that counts all
    /// pushes.
    fn probe(&self) {
        let primary = self.route().primary.expect("the shard has a primary");
        let serving = self.servers.iter().find(|server| server.me == primary);
        let shard =
            serving.and_then(|server| server.shard.as_ref()).expect("the primary hosts the shard");
        assert!(matches!(shard.role(), Role::Primary(_)), "seed {}", self.seed);
        for session in self.clients.iter().map(|client| client.session) {
            for sequence in 1..=PUSHES {
                let counted = count(shard, serial(session, sequence));
                assert_eq!(counted, 1.0, "seed {}: {session}/{sequence}", self.seed);
            }
        }
        assert_eq!(count(shard, 0), (CLIENTS * PUSHES) as f32, "seed {}", self.seed);
    }
}

fn serial(session: SessionId, sequence: u64) -> u64 {
    session.0 << 32 | sequence
}

fn counting_of(session: SessionId, sequence: u64) -> crate::storage::record::Push {
    let count = rows(COUNTS, 1, &[0, serial(session, sequence)], 1.0);
    // Assignments and gradients do not commute, so replicas are equal only if their order is.
    let (keys, value) = ([sequence % 5], (session.0 + sequence) as f32);
    let other = match sequence % 3 {
        0 => assignment(EMBEDDING, &keys, &[value; 9], (0, Some(sequence))),
        1 => assignment(EMBEDDING, &keys, &[value; 2], (1, None)),
        _ => rows(EMBEDDING, 3, &keys, value),
    };
    push_of(session, sequence, vec![count, other])
}

#[test]
fn pushes_apply_exactly_once_under_crashes_and_network_faults() {
    let mut all = Coverage::default();
    for seed in 1..=200 {
        let one = Simulation::new(seed).run();
        all = Coverage {
            served: all.served + one.served,
            state_changes: all.state_changes + one.state_changes,
            transfers: all.transfers + one.transfers,
            added: all.added + one.added,
            promoted: all.promoted + one.promoted,
            checks: all.checks + one.checks,
            moved: all.moved + one.moved,
            moves_undone: all.moves_undone + one.moves_undone,
            disk_reads: all.disk_reads + one.disk_reads,
            compacted_bytes: all.compacted_bytes + one.compacted_bytes,
        };
    }
    // The schedules must be harsh, but not so harsh that nothing is left to check.
    let Coverage {
        served,
        state_changes: moves,
        transfers,
        added,
        checks,
        moved,
        moves_undone,
        ..
    } = all;
    assert!(
        served > 100 && moves > 20_000 && transfers > 500 && added > 300 && checks > 100,
        "{all:?}"
    );
    assert!(moved > 50 && moves_undone > 100, "{all:?}");
    assert!(all.disk_reads > 2_000 && all.compacted_bytes > 0, "{all:?}");
}
