//! Tests the outbox against model servers that redirect, reject, crash and respond late.

use std::collections::{BTreeMap, VecDeque};

use downpour_core::id::VariableId;
use downpour_core::protocol::dedup::{DedupTable, DedupVerdict, RejectionReason};
use downpour_proto::convert::validate;
use proptest::prelude::*;

use super::*;
use crate::control::state::tests::server;

const MESSAGE_BYTES: usize = 1 << 20;
const SHARDS: u32 = 4;
const SERVERS: u32 = 3;
const SESSION: SessionId = SessionId(9);

/// A model of a replicated shard. Applied pushes survive every change of primary, unless all
/// replicas fail at once.
#[derive(Clone, Default)]
struct Shard {
    rollback_epoch: u64,
    dedup: DedupTable,
    lsn: Lsn,
    /// The markers of the pushes whose parts were applied or rejected, in order.
    consumed: Vec<u32>,
    rejected: Vec<u32>,
}

/// A stream with its in-flight requests and responses.
struct Wire {
    server: ServerRef,
    requests: VecDeque<v1::PushRequest>,
    replies: VecDeque<v1::PushResponse>,
}

struct World {
    outbox: Outbox,
    now: Duration,
    shards: Vec<Shard>,
    /// The checkpointed state of each shard.
    saved: Vec<Shard>,
    /// Requests on connections that the client closed but the server may still read.
    late: VecDeque<(ServerRef, v1::PushRequest)>,
    rolled_back: Vec<RolledBack>,
    /// The true routes. `known` holds the client's view of them.
    routes: Vec<Route>,
    known: Vec<Route>,
    wires: BTreeMap<StreamId, Wire>,
    /// The marker and the shards of each push.
    pushed: BTreeMap<PushId, (u32, Vec<ShardId>)>,
    outcomes: BTreeMap<PushId, PushOutcome>,
}

/// How a server treats the parts of a request for which it is the primary.
#[derive(Clone, Copy, Debug)]
enum Behavior {
    Accepts,
    /// Returns a retryable error for the first part and accepts the rest.
    RetriesFirst,
    Overloaded,
    /// Rejects the gradients as not finite.
    Rejects,
}

#[derive(Clone, Debug)]
enum Step {
    Push(Vec<u32>),
    Deliver(usize, Behavior),
    Respond(usize),
    Break(usize),
    Lanes(u32),
    Move(u32, u32),
    /// Checkpoints a shard. `RollBack` then fails all its replicas and restores that checkpoint.
    Save(u32),
    RollBack(u32, u32),
    /// A server reads a request from a connection that the client has closed.
    Late,
    Learn,
    Wait(u64),
}

fn step() -> impl Strategy<Value = Step> {
    let behavior = prop_oneof![
        6 => Just(Behavior::Accepts),
        1 => Just(Behavior::RetriesFirst),
        1 => Just(Behavior::Overloaded),
        1 => Just(Behavior::Rejects),
    ];
    prop_oneof![
        6 => prop::sample::subsequence((0..SHARDS).collect::<Vec<_>>(), 0..=SHARDS as usize)
            .prop_map(Step::Push),
        10 => (any::<usize>(), behavior).prop_map(|(wire, behavior)| Step::Deliver(wire, behavior)),
        10 => any::<usize>().prop_map(Step::Respond),
        1 => any::<usize>().prop_map(Step::Break),
        1 => (0..SHARDS, 1..=SERVERS).prop_map(|(shard, node)| Step::Move(shard, node)),
        1 => (0..SHARDS).prop_map(Step::Save),
        1 => (0..SHARDS, 1..=SERVERS).prop_map(|(shard, node)| Step::RollBack(shard, node)),
        2 => (1..=4u32).prop_map(Step::Lanes),
        2 => Just(Step::Late),
        2 => Just(Step::Learn),
        4 => (0u64..150).prop_map(Step::Wait),
    ]
}

impl World {
    fn new() -> Self {
        let route = |shard: u32| Route {
            epoch: PrimaryEpoch(1),
            primary: Some(server(1 + shard % SERVERS, u64::from(1 + shard % SERVERS))),
        };
        let routes: Vec<Route> = (0..SHARDS).map(route).collect();
        World {
            outbox: Outbox::new(
                JobId(1),
                SESSION,
                MESSAGE_BYTES,
                Lanes::new(2, 1),
                routes.iter().copied(),
            ),
            now: Duration::ZERO,
            shards: vec![Shard::default(); SHARDS as usize],
            saved: vec![Shard::default(); SHARDS as usize],
            late: VecDeque::new(),
            rolled_back: Vec::new(),
            known: routes.clone(),
            routes,
            wires: BTreeMap::new(),
            pushed: BTreeMap::new(),
            outcomes: BTreeMap::new(),
        }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Push(shards) => {
                let mark = self.pushed.len() as u32 + 1;
                let shards: Vec<ShardId> = shards.into_iter().map(ShardId).collect();
                let parts = shards.iter().map(|&shard| part(shard, mark, 100)).collect();
                let push = self.outbox.push(mark.into(), 1, parts);
                self.pushed.insert(push, (mark, shards));
            }
            Step::Deliver(wire, behavior) => {
                if let Some(stream) = self.pick(wire) {
                    self.deliver(stream, behavior);
                }
            }
            Step::Respond(wire) => {
                if let Some(stream) = self.pick(wire) {
                    self.respond(stream);
                }
            }
            Step::Break(wire) => {
                if let Some(stream) = self.pick(wire)
                    && let Some(wire) = self.wires.remove(&stream)
                {
                    let late = wire.requests.into_iter().map(|request| (wire.server, request));
                    self.late.extend(late);
                    self.outbox.stream_down(stream, self.now);
                }
            }
            Step::Move(shard, node) => {
                let route = &mut self.routes[shard as usize];
                route.epoch = PrimaryEpoch(route.epoch.0 + 1);
                route.primary = Some(server(node, node.into()));
            }
            Step::Save(shard) => {
                self.saved[shard as usize] = self.shards[shard as usize].clone();
            }
            Step::RollBack(shard, node) => {
                self.step(Step::Move(shard, node));
                let mut state = self.saved[shard as usize].clone();
                state.rollback_epoch = self.routes[shard as usize].epoch.0;
                self.shards[shard as usize] = state;
            }
            Step::Lanes(lanes) => self.outbox.use_lanes(Lanes::new(lanes, 1)),
            Step::Late => {
                if let Some((server, request)) = self.late.pop_front() {
                    self.take(server, &request, Behavior::Accepts);
                }
            }
            Step::Learn => {
                self.known.clone_from(&self.routes);
                self.reroute();
                let rollback_epoch = |shard: ShardId| self.shards[shard.0 as usize].rollback_epoch;
                let rollback_epoch_of =
                    |shard| Some(PrimaryEpoch(rollback_epoch(shard))).filter(|epoch| epoch.0 > 0);
                self.outbox.note_rollbacks(rollback_epoch_of);
            }
            Step::Wait(ms) => self.now += Duration::from_millis(ms),
        }
        self.send();
    }

    fn pick(&self, index: usize) -> Option<StreamId> {
        let streams: Vec<StreamId> = self.wires.keys().copied().collect();
        Some(*streams.get(index.checked_rem(streams.len())?)?)
    }

    fn send(&mut self) {
        for send in self.outbox.sends(self.now) {
            validate::push_request(&send.request).expect("a well-formed request");
            assert!(!send.request.parts.is_empty());
            let wire = self.wires.entry(send.stream).or_insert_with(|| Wire {
                server: send.server,
                requests: VecDeque::new(),
                replies: VecDeque::new(),
            });
            assert_eq!(wire.server, send.server);
            wire.requests.push_back(send.request);
        }
        self.rolled_back.extend(self.outbox.take_rolled_back());
        for (push, outcome) in self.outbox.take_completed() {
            let outcome = outcome.expect("no permanent failure");
            if self.pushed.contains_key(&push) {
                let again = self.outcomes.insert(push, outcome);
                assert_eq!(again, None, "a push has one outcome");
            }
        }
    }

    fn reroute(&mut self) {
        let known = &self.known;
        self.outbox.reroute(|shard| known[shard.0 as usize]);
    }

    fn deliver(&mut self, stream: StreamId, behavior: Behavior) {
        let Some(wire) = self.wires.get_mut(&stream) else { return };
        let Some(request) = wire.requests.pop_front() else { return };
        let server = wire.server;
        let parts = self.take(server, &request, behavior);
        let Some(wire) = self.wires.get_mut(&stream) else { return };
        wire.replies.push_back(v1::PushResponse { request: request.request, parts });
    }

    fn take(
        &mut self,
        server: ServerRef,
        request: &v1::PushRequest,
        behavior: Behavior,
    ) -> Vec<v1::PushPartResponse> {
        let parts = request.parts.iter().enumerate().map(|(index, part)| {
            let route = self.routes[part.shard as usize];
            let shard = &mut self.shards[part.shard as usize];
            let ready = match behavior {
                Behavior::Overloaded => false,
                Behavior::RetriesFirst => index > 0,
                Behavior::Accepts | Behavior::Rejects => true,
            };
            let result = if (route.primary, route.epoch.0) != (Some(server), part.epoch) {
                PartResult::Redirect(v1::Redirect {
                    epoch: route.epoch.0,
                    primary: route.primary.map(Into::into),
                })
            } else if !ready {
                PartResult::Retry(v1::Retry { reason: v1::RetryReason::Overloaded.into() })
            } else {
                let reject = matches!(behavior, Behavior::Rejects);
                take(shard, part, route.epoch, reject)
            };
            v1::PushPartResponse {
                shard: part.shard,
                sequence: part.sequence,
                result: Some(result),
            }
        });
        parts.collect()
    }

    fn respond(&mut self, stream: StreamId) {
        let Some(wire) = self.wires.get_mut(&stream) else { return };
        let Some(reply) = wire.replies.pop_front() else { return };
        let redirects = self.outbox.reply(stream, reply, self.now);
        for Redirected { shard, epoch, primary } in redirects.expect("a valid response") {
            let known = &mut self.known[shard.0 as usize];
            if epoch > known.epoch {
                *known = Route { epoch, primary };
            }
        }
        self.reroute();
    }

    /// Stops injecting faults and runs until every push has completed.
    fn settle(&mut self) {
        self.step(Step::Learn);
        for _ in 0..10_000 {
            if self.outbox.settled(self.outbox.newest()) {
                return;
            }
            self.step(Step::Wait(5));
            for wire in 0..self.wires.len() {
                self.step(Step::Deliver(wire, Behavior::Accepts));
                self.step(Step::Respond(wire));
            }
        }
        panic!("pushes are stuck: {:#?}", self.outbox);
    }

    fn check(&self) {
        assert_eq!(self.outcomes.len(), self.pushed.len(), "each push has its outcome");
        for (push, (_, shards)) in &self.pushed {
            let outcome = &self.outcomes[push];
            assert_eq!(&outcome.lsns.keys().copied().collect::<Vec<_>>(), shards);
        }
        for (id, shard) in (0..).map(ShardId).zip(&self.shards) {
            let wanted = self.pushed.values().filter(|(_, shards)| shards.contains(&id));
            let mut wanted: Vec<u32> = wanted.map(|(mark, _)| *mark).collect();
            let mut lost = Vec::new();
            for back in self.rolled_back.iter().filter(|back| back.shard == id) {
                let (first, last) = back.clocks.expect("few runs");
                let start =
                    wanted.iter().position(|mark| u64::from(*mark) == first).expect("named");
                let end = wanted.iter().position(|mark| u64::from(*mark) == last).expect("named");
                let gone = wanted.drain(start..=end);
                lost.extend(gone);
            }
            assert_eq!(
                shard.consumed, wanted,
                "shard {id} applies each part once and in order, except those reported as rolled \
                 back"
            );
            let rejected = self.outcomes.values().flat_map(|outcome| &outcome.rejections);
            let rejected = rejected.filter(|(shard, _)| *shard == id);
            let rejected = rejected.map(|(_, rejection)| rejection.variable.0);
            let rejected: Vec<u32> = rejected.filter(|mark| !lost.contains(mark)).collect();
            assert_eq!(shard.rejected, rejected, "shard {id}: every rejection is reported");
        }
    }
}

/// Models how a primary deduplicates and applies a part.
fn take(shard: &mut Shard, part: &v1::PushPart, epoch: PrimaryEpoch, reject: bool) -> PartResult {
    let rollback_epoch = shard.rollback_epoch;
    if part.rollback_epoch != rollback_epoch {
        let expected = shard.dedup.next(SESSION);
        return PartResult::Gap(v1::Gap { expected, rollback_epoch });
    }
    match shard.dedup.check(SESSION, part.sequence) {
        DedupVerdict::Apply => {
            let mark = part.updates.first().map_or(0, |update| update.variable);
            let reject = reject && mark > 0;
            let variable = VariableId(mark);
            let rejection =
                reject.then_some(Rejection { reason: RejectionReason::NotFinite, variable });
            shard.lsn = shard.lsn.next_in(epoch);
            shard.dedup.record(SESSION, part.sequence, shard.lsn, rejection);
            shard.consumed.extend(Some(mark).filter(|mark| *mark > 0));
            shard.rejected.extend(reject.then_some(mark));
            let rejection = rejection.map(Into::into);
            PartResult::Done(v1::PushOutcome { lsn: shard.lsn.0, rejection, ..Default::default() })
        }
        DedupVerdict::Duplicate { lsn, rejection } => {
            let rejection = rejection.map(Into::into);
            PartResult::Done(v1::PushOutcome {
                lsn: lsn.0,
                repeated: true,
                rejection,
                ..Default::default()
            })
        }
        DedupVerdict::Gap { expected } => PartResult::Gap(v1::Gap { expected, rollback_epoch }),
        DedupVerdict::Closed => PartResult::SessionClosed(v1::SessionClosed {}),
    }
}

/// Returns a part identified by `mark`.
fn part(shard: ShardId, mark: u32, bytes: usize) -> OutPart {
    let body = v1::update::Body::Values(v1::DenseBlocks::default());
    OutPart {
        shard,
        updates: vec![v1::Update { variable: mark, body: Some(body), ..Default::default() }],
        bytes,
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]

    #[test]
    fn each_part_is_applied_once_and_in_order(
        steps in prop::collection::vec(step(), 0..200),
    ) {
        let mut world = World::new();
        steps.into_iter().for_each(|step| world.step(step));
        world.settle();
        world.check();
    }

    #[test]
    fn rejection_is_reported_even_if_the_response_is_lost(lose: bool) {
        let mut world = World::new();
        world.step(Step::Push(vec![0]));
        world.step(Step::Deliver(0, Behavior::Rejects));
        if lose {
            world.step(Step::Break(0));
        }
        world.settle();
        world.check();
        let outcome = world.outcomes.values().next().unwrap();
        prop_assert_eq!(outcome.rejections.len(), 1);
    }
}

fn one_shard() -> Outbox {
    let route = Route { epoch: PrimaryEpoch(1), primary: Some(server(1, 1)) };
    Outbox::new(JobId(1), SESSION, MESSAGE_BYTES, Lanes::new(1, 1), [route].into_iter())
}

fn sequences(sends: &[OutRequest]) -> Vec<u64> {
    sends.iter().flat_map(|send| &send.request.parts).map(|part| part.sequence).collect()
}

fn reply(send: &OutRequest, result: &PartResult) -> v1::PushResponse {
    let part = |part: &v1::PushPart| v1::PushPartResponse {
        shard: part.shard,
        sequence: part.sequence,
        result: Some(*result),
    };
    let parts = send.request.parts.iter().map(part).collect();
    v1::PushResponse { request: send.request.request, parts }
}

fn done(lsn: u64) -> PartResult {
    PartResult::Done(v1::PushOutcome { lsn, ..Default::default() })
}

const OVERLOADED: PartResult =
    PartResult::Retry(v1::Retry { reason: v1::RetryReason::Overloaded as i32 });
const START: Duration = Duration::ZERO;
const LATER: Duration = Duration::from_secs(1);

#[test]
fn parts_for_one_server_are_batched_up_to_message_size() {
    let route = Route { epoch: PrimaryEpoch(1), primary: Some(server(1, 1)) };
    let mut outbox =
        Outbox::new(JobId(1), SESSION, MESSAGE_BYTES, Lanes::new(1, 1), [route; 3].into_iter());
    let shards = || (0..3).map(ShardId);
    outbox.push(7, 3, shards().map(|shard| part(shard, 1, 100)).collect());
    let sends = outbox.sends(START);
    assert_eq!(sends.len(), 1);
    let v1::PushRequest { clock, view_version, incarnation, .. } = sends[0].request;
    assert_eq!((clock, view_version, incarnation), (7, 3, 1));
    outbox.push(8, 3, shards().map(|shard| part(shard, 2, MESSAGE_BYTES / 2)).collect());
    let sends = outbox.sends(START);
    let parts: Vec<usize> = sends.iter().map(|send| send.request.parts.len()).collect();
    assert_eq!(parts, [2, 1]);
    for mark in [3, 4] {
        outbox.push(9, 3, shards().map(|shard| part(shard, mark, 100)).collect());
    }
    let sends = outbox.sends(START);
    let parts: Vec<usize> = sends.iter().map(|send| send.request.parts.len()).collect();
    assert_eq!(parts, [3, 3], "one request per push, even if several were queued");
}

#[test]
fn shard_changes_lane_only_with_nothing_in_flight() {
    let route = Route { epoch: PrimaryEpoch(1), primary: Some(server(1, 1)) };
    let mut outbox =
        Outbox::new(JobId(1), SESSION, MESSAGE_BYTES, Lanes::new(2, 1), [route; 2].into_iter());
    let push = |outbox: &mut Outbox, mark| {
        outbox.push(1, 1, vec![part(ShardId(1), mark, 100)]);
        outbox.sends(START).remove(0)
    };
    let first = push(&mut outbox, 1);
    outbox.use_lanes(Lanes::new(1, 1));
    let second = push(&mut outbox, 2);
    for send in [first, second] {
        assert_eq!(send.lane, 1);
        outbox.reply(send.stream, reply(&send, &done(1)), START).unwrap();
    }
    assert_eq!(push(&mut outbox, 3).lane, 0);
}

#[test]
fn at_most_half_the_outcome_window_is_in_flight() {
    let mut outbox = one_shard();
    for mark in 0..OUTCOME_WINDOW as u32 {
        outbox.push(1, 1, vec![part(ShardId(0), mark + 1, 1)]);
    }
    let sends = outbox.sends(START);
    assert_eq!(sequences(&sends), (1..=WINDOW as u64).collect::<Vec<_>>());
    assert!(outbox.sends(LATER).is_empty());
    outbox.reply(sends[0].stream, reply(&sends[0], &done(1)), START).unwrap();
    assert_eq!(sequences(&outbox.sends(START)), [WINDOW as u64 + 1]);
}

#[test]
fn error_from_an_old_generation_causes_no_resend() {
    let mut outbox = one_shard();
    let mut old = Vec::new();
    for mark in 1..=3 {
        outbox.push(1, 1, vec![part(ShardId(0), mark, 1)]);
        old.extend(outbox.sends(START));
    }
    outbox.reply(old[0].stream, reply(&old[0], &OVERLOADED), START).unwrap();
    assert!(outbox.sends(START).is_empty(), "the shard backs off");
    assert!(outbox.next_wakeup().is_some_and(|wake| wake > START && wake < LATER));
    let new = outbox.sends(LATER);
    assert_eq!(sequences(&new), [1], "the first part probes alone");
    let gap = PartResult::Gap(v1::Gap { expected: 1, rollback_epoch: 0 });
    outbox.reply(old[1].stream, reply(&old[1], &gap), LATER).unwrap();
    outbox.reply(old[2].stream, reply(&old[2], &gap), LATER).unwrap();
    assert!(outbox.sends(LATER + LATER).is_empty(), "the new generation is already in flight");
    outbox.reply(new[0].stream, reply(&new[0], &done(1)), LATER).unwrap();
    let rest = outbox.sends(LATER);
    assert_eq!(sequences(&rest), [2, 3]);
    for (send, lsn) in rest.iter().zip(2..) {
        outbox.reply(send.stream, reply(send, &done(lsn)), LATER).unwrap();
    }
    assert_eq!(outbox.take_completed().len(), 3);
}

#[test]
fn a_shard_without_a_primary_waits_for_its_route() {
    let mut outbox = one_shard();
    outbox.reroute(|_| Route { epoch: PrimaryEpoch(2), primary: None });
    outbox.push(1, 1, vec![part(ShardId(0), 1, 1)]);
    assert!(outbox.sends(LATER).is_empty());
    assert_eq!(outbox.next_wakeup(), None);
    outbox.reroute(|_| Route { epoch: PrimaryEpoch(3), primary: Some(server(2, 2)) });
    let sends = outbox.sends(LATER);
    assert_eq!((sends[0].server, sends[0].request.parts[0].epoch), (server(2, 2), 3));
}

#[test]
fn closed_session_makes_pending_pushes_unknown() {
    let mut outbox = one_shard();
    let push = outbox.push(1, 1, vec![part(ShardId(0), 1, 1)]);
    let sends = outbox.sends(START);
    let closed = PartResult::SessionClosed(v1::SessionClosed {});
    outbox.reply(sends[0].stream, reply(&sends[0], &closed), START).unwrap();
    let completed = outbox.take_completed();
    assert!(matches!(&completed[..], [(id, Err(Error::Unknown { .. }))] if *id == push));
    assert!(matches!(outbox.failed(), Some(Error::SessionClosed(SESSION))));
    outbox.push(2, 1, vec![part(ShardId(0), 2, 1)]);
    assert!(outbox.sends(LATER).is_empty());
    assert!(matches!(&outbox.take_completed()[..], [(_, Err(Error::SessionClosed(_)))]));
}

#[test]
fn unexplained_loss_of_a_push_ends_the_session() {
    let mut outbox = one_shard();
    for mark in 1..=2 {
        outbox.push(1, 1, vec![part(ShardId(0), mark, 1)]);
    }
    let sends = outbox.sends(START);
    let stream = sends[0].stream;
    outbox.reply(stream, reply(&sends[0], &done(1)), START).unwrap();
    let gap = PartResult::Gap(v1::Gap { expected: 1, rollback_epoch: 0 });
    outbox.reply(stream, reply(&sends[1], &gap), START).unwrap();
    let rolled_back = Some(&Error::RolledBack { shard: ShardId(0), expected: 1, acknowledged: 1 });
    assert_eq!(outbox.failed().map(ToString::to_string), rolled_back.map(ToString::to_string));
}

#[test]
fn mismatched_response_is_detected() {
    let mut outbox = one_shard();
    outbox.push(1, 1, vec![part(ShardId(0), 1, 1)]);
    let sends = outbox.sends(START);
    let stream = sends[0].stream;
    let mut other = reply(&sends[0], &done(1));
    other.parts[0].sequence = 2;
    assert!(outbox.reply(stream, other, START).is_err());
    outbox.stream_down(stream, START);
    let again = outbox.sends(LATER);
    assert_ne!(again[0].stream, stream);
    assert_eq!(sequences(&again), [1]);
    let unrelated = v1::PushResponse { request: 999, parts: Vec::new() };
    assert!(outbox.reply(again[0].stream, unrelated, LATER).is_err());
}

#[test]
fn acknowledgment_from_the_previous_primary_counts() {
    let mut outbox = one_shard();
    let push = outbox.push(1, 1, vec![part(ShardId(0), 1, 1)]);
    let old = outbox.sends(START);
    outbox.reroute(|_| Route { epoch: PrimaryEpoch(2), primary: Some(server(2, 2)) });
    let new = outbox.sends(START);
    assert_eq!(sequences(&new), [1]);
    outbox.reply(old[0].stream, reply(&old[0], &done(5)), START).unwrap();
    assert_eq!(outbox.take_completed()[0].0, push);
    outbox.reply(new[0].stream, reply(&new[0], &done(5)), START).unwrap();
    assert!(outbox.take_completed().is_empty(), "once");
    assert!(outbox.settled(push));
}

#[test]
fn rollback_reports_lost_pushes_and_renumbers_the_rest() {
    let mut outbox = one_shard();
    let mut sends = Vec::new();
    for mark in 1..=6 {
        outbox.push(10 + u64::from(mark), 1, vec![part(ShardId(0), mark, 1)]);
        sends.extend(outbox.sends(START));
    }
    for send in &sends[..4] {
        outbox.reply(send.stream, reply(send, &done(1)), START).unwrap();
    }
    outbox.reroute(|_| Route { epoch: PrimaryEpoch(2), primary: Some(server(2, 2)) });
    let probe = outbox.sends(START);
    assert_eq!(sequences(&probe), [5]);
    let gap = PartResult::Gap(v1::Gap { expected: 3, rollback_epoch: 2 });
    outbox.reply(probe[0].stream, reply(&probe[0], &gap), START).unwrap();
    let shard = ShardId(0);
    let epoch = PrimaryEpoch(2);
    let lost = RolledBack { shard, epoch, first: 3, last: 4, clocks: Some((13, 14)) };
    assert_eq!(outbox.take_rolled_back(), [lost]);
    // The old primary's acknowledgment arrives late, when its sequence number refers to another
    // push.
    outbox.reply(sends[4].stream, reply(&sends[4], &done(1)), START).unwrap();
    let again = outbox.sends(LATER);
    let part = &again[0].request.parts[0];
    assert_eq!((part.sequence, part.rollback_epoch, part.updates[0].variable), (3, 2, 5));
    outbox.reply(again[0].stream, reply(&again[0], &done(9)), LATER).unwrap();
    assert_eq!(sequences(&outbox.sends(LATER)), [4]);
    assert!(outbox.failed().is_none());
    let nonsense = PartResult::Gap(v1::Gap { expected: 9, rollback_epoch: 7 });
    let mut outbox = one_shard();
    outbox.push(1, 1, vec![self::part(ShardId(0), 1, 1)]);
    let sends = outbox.sends(START);
    outbox.reply(sends[0].stream, reply(&sends[0], &nonsense), START).unwrap();
    assert!(matches!(outbox.failed(), Some(Error::Protocol { .. })));
}

#[test]
fn part_carries_its_read_position_also_when_resent() {
    let route = Route { epoch: PrimaryEpoch(1), primary: Some(server(1, 1)) };
    let mut outbox =
        Outbox::new(JobId(1), SESSION, MESSAGE_BYTES, Lanes::new(1, 1), [route; 2].into_iter());
    let read = PullPosition {
        lsns: [(ShardId(1), Lsn(9))].into(),
        clocks: [(ShardId(1), 4)].into(),
        ..PullPosition::default()
    };
    let parts = (0..2).map(|shard| part(ShardId(shard), 1, 1)).collect();
    let push =
        outbox.push_read(7, 1, Some(Arc::new(read)), Default::default(), Bytes::new(), parts);
    let named = |sends: &[OutRequest]| {
        let parts = sends.iter().flat_map(|send| &send.request.parts);
        parts.map(|part| (part.shard, part.read)).collect::<Vec<_>>()
    };
    let sends = outbox.sends(START);
    let expected = [(0, None), (1, Some(v1::Read { lsn: 9, clock: 4 }))];
    assert_eq!(named(&sends), expected, "nothing was read from shard 0");
    outbox.stream_down(sends[0].stream, START);
    let sends = outbox.sends(LATER);
    assert_eq!(named(&sends), expected);
    let stale = |stale_clocks| {
        PartResult::Done(v1::PushOutcome { lsn: 10, stale_clocks, ..Default::default() })
    };
    let mut answer = reply(&sends[0], &stale(Some(3)));
    answer.parts[0].result = Some(stale(None));
    outbox.reply(sends[0].stream, answer, LATER).expect("a valid response");
    let completed = outbox.take_completed();
    let [(done, Ok(outcome))] = &completed[..] else { panic!("{completed:?}") };
    assert_eq!((*done, outcome.stale_clocks), (push, Some(3)));
}

#[test]
fn new_shards_start_at_sequence_one() {
    let route = Route { epoch: PrimaryEpoch(1001), primary: Some(server(2, 2)) };
    let mut outbox = one_shard();
    outbox.push(1, 1, vec![part(ShardId(0), 1, 1)]);
    let sends = outbox.sends(START);
    outbox.reply(sends[0].stream, reply(&sends[0], &done(1)), START).unwrap();
    outbox.replace_shards([route; 3].into_iter());
    outbox.push(2, 2, vec![part(ShardId(0), 2, 1), part(ShardId(2), 2, 1)]);
    let sends = outbox.sends(START);
    let parts = sends.iter().flat_map(|send| &send.request.parts);
    let sent = Vec::from_iter(parts.map(|part| (part.shard, part.epoch, part.sequence)));
    assert_eq!(sent, [(0, 1001, 1), (2, 1001, 1)]);
}

#[test]
fn push_to_replaced_shards_is_unknown_and_never_resent() {
    let route = Route { epoch: PrimaryEpoch(1001), primary: Some(server(2, 2)) };
    let mut outbox = one_shard();
    let push = outbox.push(1, 1, vec![part(ShardId(0), 1, 1)]);
    outbox.replace_shards([route; 3].into_iter());
    let completed = outbox.take_completed();
    assert!(matches!(completed[..], [(id, Err(Error::Unknown { .. }))] if id == push));
    assert!(outbox.failed().is_some() && outbox.sends(LATER).is_empty());
}
