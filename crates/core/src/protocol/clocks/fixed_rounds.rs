//! Tests the rules of rounds without backup workers (docs/internals/protocol.md 7.18 and 7.19).

use super::*;
use crate::protocol::consistency::Mode;
use crate::protocol::roster::Stage;

/// A job of two workers. Worker `i` has the sessions `i + 1`, `i + 3`, and so on.
struct Pair {
    table: ClockTable,
    /// The last participant ID of each session.
    ids: BTreeMap<u64, u64>,
    /// The stage of the next reports.
    stage: Stage,
}

impl Pair {
    fn new() -> Self {
        let mut table = ClockTable::default();
        let consistency = Consistency::all(Mode::Sync { backup_workers: 0 });
        table.set(ModeChange { since: 0, consistency });
        Self { table, ids: BTreeMap::new(), stage: Stage::default() }
    }

    fn membership(&self, session: u64) -> Membership {
        Membership { worker: (session as u32 - 1) % 2, workers: 2, stage: self.stage }
    }

    fn report(&mut self, session: u64, clock: u64, vote: Option<RoundEffect>) {
        let id = self.ids[&session];
        let membership = Some(self.membership(session));
        let session = SessionId(session);
        if let Some(entry) = self.table.resolve_report(session, id, clock, vote, membership) {
            self.table.apply_update(session, entry);
        }
        self.decide();
    }

    fn decide(&mut self) {
        while let Some(round) = self.table.due_round() {
            self.table.end_round(round);
        }
    }

    /// Returns true if the session may start a step.
    fn enter(&mut self, session: u64) -> bool {
        *self.ids.entry(session).or_default() += 1;
        self.report(session, 0, None);
        self.table.may_start(SessionId(session))
    }

    fn vote(&mut self, session: u64, effect: RoundEffect) {
        let clock = self.table.participants()[&SessionId(session)].clock;
        self.report(session, clock + 1, Some(effect));
    }

    fn leave(&mut self, session: u64, presence: Presence) {
        self.table.leave(SessionId(session), self.ids[&session]);
        let membership = self.membership(session);
        self.table.set_presence(SessionId(session), membership, presence);
        self.decide();
    }

    fn close(&mut self, high_water: u64) {
        self.table.close(&ClosedSessions { high_water, open: [].into() });
        self.decide();
    }

    /// Returns the number, the effect and the number of contributors of the last round.
    fn last(&self) -> (u64, RoundEffect, usize) {
        let round = self.table.last_round();
        (round.number, round.effect, round.contributors.len())
    }
}

#[test]
fn first_round_waits_for_a_worker_that_starts_late() {
    let mut pair = Pair::new();
    // The second run has new sessions.
    for (round, first) in [(1, 1), (2, 3)] {
        assert!(pair.enter(first));
        pair.vote(first, RoundEffect::Update);
        assert_eq!(pair.table.awaited(), (vec![1], Vec::new()));
        assert!(pair.enter(first + 1));
        assert_eq!(pair.last().0, round - 1);
        pair.vote(first + 1, RoundEffect::Update);
        assert_eq!(pair.last(), (round, RoundEffect::Update, 2));
        pair.close(first + 1);
    }
}

#[test]
fn restarted_last_worker_does_not_wait_for_done_ones() {
    for has_expired in [false, true] {
        let mut pair = Pair::new();
        assert!(pair.enter(1) && pair.enter(2));
        (1..=2).for_each(|session| pair.vote(session, RoundEffect::Update));
        pair.leave(1, Presence::Done);
        pair.close(if has_expired { 2 } else { 1 });
        assert!(pair.enter(4));
        assert_eq!(pair.table.roster().done_before(SessionId(4)), [0]);
        pair.close(2);
        pair.vote(4, RoundEffect::Update);
        assert_eq!(pair.last(), (2, RoundEffect::Update, 1));

        // The run is over, even before the shard learns that its last session has ended.
        pair.leave(4, Presence::Done);
        assert!(pair.enter(6));
        assert_eq!(pair.table.awaited().0, [0]);
    }
}

#[test]
fn run_without_a_step_leaves_no_seats_behind() {
    let endings = [Presence::Done, Presence::Away];
    for (first, second) in [(1, 3), (1, 4), (2, 3), (2, 4)] {
        for ending in endings {
            let mut pair = Pair::new();
            assert!(pair.enter(1) && pair.enter(2));
            pair.leave(first, ending);
            pair.leave(3 - first, ending);
            pair.close(2);
            assert!(pair.enter(second));
            assert_eq!(pair.table.awaited().0, [second as u32 % 2]);
        }
    }
}

#[test]
fn next_epoch_waits_for_a_member_that_had_no_task() {
    let mut pair = Pair::new();
    assert!(pair.enter(1) && pair.enter(2));
    pair.leave(2, Presence::Waiting);
    pair.vote(1, RoundEffect::Update);
    assert_eq!(pair.last(), (1, RoundEffect::Update, 1));
    // The member gets a task in the next epoch, but none in the one after.
    for (round, members) in [(2, 2), (3, 1)] {
        pair.leave(1, Presence::Waiting);
        pair.stage.number += 1;
        assert!(pair.enter(1));
        pair.vote(1, RoundEffect::Update);
        assert_eq!(pair.table.awaited().0, [1]);
        if members == 2 {
            assert!(pair.enter(2));
            pair.vote(2, RoundEffect::Update);
        }
        pair.leave(2, Presence::Waiting);
        assert_eq!(pair.last(), (round, RoundEffect::Update, members));
    }
}

#[test]
fn nobody_enters_between_a_measurement_and_its_update() {
    let mut pair = Pair::new();
    assert!(pair.enter(1) && pair.enter(2));
    pair.leave(2, Presence::Away);
    pair.vote(1, RoundEffect::Measure);
    assert!(!pair.enter(2));
    pair.vote(1, RoundEffect::Update);
    assert_eq!(pair.last(), (2, RoundEffect::Update, 1));
    assert!(pair.enter(2));
}

#[test]
fn next_loops_start_together_after_uneven_ones() {
    let mut pair = Pair::new();
    assert!(pair.enter(1) && pair.enter(2));
    pair.leave(1, Presence::Finished);
    assert!(!pair.enter(1), "session 2 has batches left");
    pair.vote(2, RoundEffect::Update);
    assert_eq!(pair.last(), (1, RoundEffect::Update, 1));
    pair.leave(2, Presence::Finished);
    assert!(pair.enter(1));
    pair.vote(1, RoundEffect::Update);
    assert!(pair.enter(2));
    pair.vote(2, RoundEffect::Update);
    assert_eq!(pair.last(), (2, RoundEffect::Update, 2));
}

#[test]
fn round_ends_without_a_member_that_has_lost_its_session() {
    let mut pair = Pair::new();
    assert!(pair.enter(1) && pair.enter(2));
    (1..=2).for_each(|session| pair.vote(session, RoundEffect::Update));
    pair.leave(1, Presence::Expected);
    pair.vote(2, RoundEffect::Update);
    assert_eq!(pair.last().0, 1);
    pair.close(1);
    assert_eq!(pair.last(), (2, RoundEffect::Update, 1));
}

#[test]
fn votes_decide_the_effect_of_a_round() {
    use RoundEffect::{Cancel, Measure, Overflow, Update, Wait, Weigh};
    let cases = [
        (Measure, Measure, Measure, 2),
        (Update, Measure, Measure, 1),
        (Update, Overflow, Overflow, 2),
        (Overflow, Measure, Overflow, 2),
        (Weigh, Overflow, Weigh, 1),
        (Wait, Wait, Wait, 2),
        (Overflow, Wait, Wait, 1),
        (Measure, Wait, Wait, 1),
        (Update, Cancel, Cancel, 0),
    ];
    for (first, second, effect, contributors) in cases {
        let mut pair = Pair::new();
        assert!(pair.enter(1) && pair.enter(2));
        pair.vote(1, first);
        pair.vote(2, second);
        assert_eq!(pair.last(), (1, effect, contributors));
    }
}

#[test]
fn waiting_member_cancels_only_a_round_that_is_open() {
    let mut pair = Pair::new();
    assert!(pair.enter(1));
    pair.vote(1, RoundEffect::Update);
    pair.report(1, 1, Some(RoundEffect::Cancel));
    assert_eq!(pair.last(), (1, RoundEffect::Cancel, 0));
    assert!(pair.enter(2));
    (1..=2).for_each(|session| pair.vote(session, RoundEffect::Update));
    pair.report(1, 2, Some(RoundEffect::Cancel));
    assert_eq!(pair.last(), (2, RoundEffect::Update, 2));
    assert_eq!(pair.table.participants()[&SessionId(1)].effect, RoundEffect::Update);
}
