//! Clocks, modes and rounds (docs/internals/protocol.md 7).

use downpour_core::cluster::checkpoint::Rollback;
use downpour_core::cluster::view::JobView;
use downpour_core::hash::{mix64, salt};
use downpour_core::protocol::clocks::Round;
use downpour_core::protocol::consistency::{Consistency, Mode};
use downpour_core::protocol::marks::TaskStep;
use downpour_core::protocol::progress::{JobProgress, StepProgress};
use downpour_core::routing::shard_of;
use proptest::prelude::*;

use super::fixture::*;
use super::rollback::snapshot_state;
use super::*;
use crate::shard::snapshot_loader::Loader;
use crate::shard::state::Version;
use crate::shard::{AdvanceOutcome, ClockReport, ClockStatus};
use crate::storage::record::{Change, Push, Update};
use downpour_proto::v1;

const SYNC: Mode = Mode::Sync { backup_workers: 0 };

/// Returns the fixture job with two shards on the same servers and the given consistency.
fn view_in(version: u64, route: ShardRoute, consistency: Consistency) -> Arc<JobView> {
    changed(&view(version, route.clone()), |view| {
        view.spec.shards = 2;
        view.shards = vec![route.clone(), route];
        view.consistency = consistency;
    })
}

/// Returns replicas of a shard on servers 1 and 2, with server 1 serving.
fn pair(shard: u32, consistency: &Consistency) -> [Shard; 2] {
    let view = view_in(1, route(1, 1, 1, &[1, 2]), consistency.clone());
    let replica = |node| Shard::new(server(node), ShardId(shard), LOG_BYTES_MAX, Arc::clone(&view));
    let mut pair = [replica(1), replica(2)];
    let (primary, backups) = pair.split_at_mut(1);
    promote(&mut primary[0], backups);
    pair
}

/// Promotes the backup, and returns the new primary first.
fn fail_over([old, new]: [Shard; 2]) -> [Shard; 2] {
    let epoch = new.epoch().0 + 1;
    let view = changed(&old.view, |view| {
        let primary = new.me.node.0;
        let set_version = view.shards[0].set_version + 1;
        let both = route(epoch, set_version, primary, &[1, 2]);
        view.version += 1;
        view.shards = vec![both.clone(), both];
    });
    let mut pair = [new, old];
    pair[1].on_view(Arc::clone(&view));
    pair[0].on_view(view);
    let (primary, backups) = pair.split_at_mut(1);
    promote(&mut primary[0], backups);
    assert!(matches!(pair[0].role(), Role::Primary(_)));
    pair
}

fn sync(pair: &mut [Shard; 2]) {
    let (primary, backups) = pair.split_at_mut(1);
    replicate(&mut primary[0], &mut backups[0]);
}

fn report_clock(
    shard: &mut Shard,
    session: u64,
    clock: u64,
    contributes: bool,
) -> (Ticket, ClockStatus) {
    let report = ClockReport { clock, contributes, participant_id: 1, ..ClockReport::default() };
    match shard.advance((shard.epoch(), 1), SessionId(session), report, Contact::Leased) {
        AdvanceOutcome::Granted(ticket, status) => (ticket, status),
        other => panic!("{other:?}"),
    }
}

fn status_after(shard: &mut Shard, session: u64, clock: u64, contributes: bool) -> ClockStatus {
    report_clock(shard, session, clock, contributes).1
}

/// Returns the first key at or after `from` that maps to `shard` in a job of two shards.
fn key_on(shard: u32, table: &str, mut from: u64) -> u64 {
    while shard_of(from, salt(table), 2) != ShardId(shard) {
        from += 1;
    }
    from
}

fn contribution(round: u64, update: Update) -> Update {
    let change = Change::Contribution { round, gradients: Box::new(update.change.clone()) };
    Update { change, ..update }
}

fn value(shard: &Shard, key: u64) -> f32 {
    count(shard, key)
}

#[test]
fn clock_is_committed_before_use_and_survives_failover() {
    let mut pair = pair(0, &Consistency::all(Mode::Ssp { bound: 1 }));
    (1..=2).for_each(|session| assert!(status_after(&mut pair[0], session, 0, false).may_start));
    let (ticket, status) = report_clock(&mut pair[0], 1, 1, false);
    assert_eq!((status.may_start, status.min_clock), (true, 0));
    assert_eq!(pair[0].settle(&ticket, Contact::Leased), CommitStatus::Pending);
    sync(&mut pair);
    assert!(acknowledged(&pair[0], &ticket));
    assert!(!status_after(&mut pair[0], 1, 2, false).may_start);
    sync(&mut pair);
    assert_eq!(encoded(&pair[0]), encoded(&pair[1]));

    let mut pair = fail_over(pair);
    assert!(!status_after(&mut pair[0], 1, 2, false).may_start, "2 is more than 1 ahead of 0");
    let report = pair[0].take_effects();
    assert!(!report.clocks || report.serving, "a repeated report wakes no waiter");
    assert!(status_after(&mut pair[0], 2, 1, false).may_start);
    assert!(pair[0].take_effects().clocks, "waiters are woken");
    assert!(status_after(&mut pair[0], 1, 2, false).may_start);
    let last = pair[0].last();
    status_after(&mut pair[0], 1, 2, false);
    assert_eq!(pair[0].last(), last, "a repeated report logs nothing");
}

#[test]
fn waiters_are_woken_only_when_the_round_ends() {
    let [primary, _] = &mut pair(0, &Consistency::all(SYNC));
    (1..=3).for_each(|session| _ = status_after(primary, session, 0, false));
    primary.take_effects();
    let woken = [1, 2, 3].map(|session| {
        status_after(primary, session, 1, true);
        primary.take_effects().clocks
    });
    assert_eq!(woken, [false, false, true]);
}

#[test]
fn only_shard_0_primary_accepts_clocks_of_open_sessions() {
    let report = ClockReport { participant_id: 1, ..ClockReport::default() };
    let [primary, backup] = &mut pair(0, &Consistency::all(SYNC));
    let at = (PrimaryEpoch(1), 1);
    let outcome = backup.advance(at, SESSION, report, Contact::Leased);
    assert_eq!(outcome, AdvanceOutcome::NotServed(redirect(1, 1)));
    let not_ready = AdvanceOutcome::NotServed(NotServed::Retry(RetryReason::NotReady));
    assert_eq!(primary.advance((PrimaryEpoch(1), 99), SESSION, report, Contact::Leased), not_ready);
    let [other, _] = &mut pair(1, &Consistency::all(SYNC));
    assert_eq!(other.advance(at, SESSION, report, Contact::Leased), not_ready);
    status_after(primary, SESSION.0, 0, false);
    let ended = changed(&primary.view, |view| {
        view.version += 1;
        view.sessions.high_water = SESSION.0;
    });
    primary.on_view(ended);
    assert_eq!(
        primary.advance(at, SESSION, report, Contact::Leased),
        AdvanceOutcome::SessionClosed
    );
    assert!(
        primary.state().clock_table().participants().is_empty(),
        "a closed session is not waited for"
    );
}

#[test]
fn mode_change_applies_to_all_from_a_clock_not_yet_reached() {
    let mut pair = pair(0, &Consistency::all(Mode::Ssp { bound: 2 }));
    (1..=2).for_each(|session| _ = status_after(&mut pair[0], session, 0, false));
    status_after(&mut pair[0], 1, 2, false);
    let changed = changed(&pair[0].view, |view| {
        view.version += 1;
        view.consistency = Consistency::all(SYNC);
    });
    pair[0].on_view(Arc::clone(&changed));
    pair[1].on_view(changed);
    let selected = |status: ClockStatus| (status.clock, status.consistency);
    let before = Consistency::all(Mode::Ssp { bound: 2 });
    assert_eq!(selected(status_after(&mut pair[0], 1, 2, false)), (2, before.clone()));
    assert_eq!(selected(status_after(&mut pair[0], 2, 2, false)), (2, before));
    assert_eq!(selected(status_after(&mut pair[0], 1, 3, false)), (3, Consistency::all(SYNC)));
    assert_eq!(selected(status_after(&mut pair[0], 2, 3, false)), (3, Consistency::all(SYNC)));
    sync(&mut pair);
    assert_eq!(encoded(&pair[0]), encoded(&pair[1]));
    let mut pair = fail_over(pair);
    assert_eq!(selected(status_after(&mut pair[0], 2, 3, false)), (3, Consistency::all(SYNC)));
}

#[test]
fn progress_counts_each_step_once_and_with_its_round() {
    let mut pair = pair(0, &Consistency::all(SYNC));
    let train = |shard: &mut Shard, session, task, samples, round| {
        let steps = vec![TaskStep { run: 1, task, rows: 8, floor: 0 }];
        let trained = Some(StepProgress { added: JobProgress::of_step(samples), round });
        ticket(push(shard, Push { steps, trained, ..push_of(SessionId(session), 1, Vec::new()) }));
    };
    train(&mut pair[0], 3, 0, 1, None);
    // The same records again, as after a fault.
    train(&mut pair[0], 4, 0, 1, None);
    (1..=2).for_each(|session| assert!(status_after(&mut pair[0], session, 0, false).may_start));
    train(&mut pair[0], 1, 1, 10, Some(1));
    train(&mut pair[0], 2, 2, 100, Some(1));
    assert_eq!(pair[0].state().progress().samples, 1);
    assert_eq!(snapshot_state(&mut pair[0]).digest(), pair[0].state().digest());
    status_after(&mut pair[0], 1, 1, true);
    status_after(&mut pair[0], 2, 1, true);
    // This one is late.
    train(&mut pair[0], 5, 3, 1000, Some(1));
    sync(&mut pair);
    let expected = JobProgress { samples: 111, steps: 3, ..JobProgress::default() };
    assert_eq!([pair[0].state().progress(), pair[1].state().progress()], [expected; 2]);
}

#[test]
fn contribution_is_marked_only_when_its_round_counts_it() {
    let mut pair = pair(1, &Consistency::all(SYNC));
    let key = key_on(1, "counts", 1);
    let step = |task| TaskStep { run: 1, task, rows: 8, floor: 0 };
    let contribute = |shard: &mut Shard, session, round, tasks: &[u64]| {
        let update = contribution(round, rows(COUNTS, 1, &[key], 1.0));
        let steps = tasks.iter().copied().map(step).collect();
        ticket(push(shard, Push { steps, ..push_of(SessionId(session), 1, vec![update]) }));
    };
    let end_round = |shard: &mut Shard, number, session| {
        let round = Round::new(number, [SessionId(session)].into());
        shard.end_round(PrimaryEpoch(1), round, Contact::Leased).expect("applied");
    };
    let marked = |shard: &Shard| {
        [0, 1, 2, 3].map(|task| shard.state().dedup_table().marks.contains(&step(task)))
    };
    contribute(&mut pair[0], 3, 1, &[0, 1]);
    contribute(&mut pair[0], 4, 1, &[2]);
    assert_eq!(marked(&pair[0]), [false; 4]);
    end_round(&mut pair[0], 1, 3);
    // This one is late, and the next one is a repeat.
    contribute(&mut pair[0], 5, 1, &[3]);
    contribute(&mut pair[0], 6, 2, &[0, 1]);
    end_round(&mut pair[0], 2, 6);
    sync(&mut pair);
    for shard in &pair {
        assert_eq!((marked(shard), value(shard, key)), ([true, true, false, false], 1.0));
    }
}

#[test]
fn asynchronous_part_of_an_uncounted_step_is_applied_once() {
    let mut pair = pair(1, &Consistency::all(SYNC));
    let [in_round, at_once] = [1, 100].map(|from| key_on(1, "counts", from));
    let train = |shard: &mut Shard, session| {
        let updates = vec![
            contribution(1, rows(COUNTS, 1, &[in_round], 1.0)),
            rows(COUNTS, 1, &[at_once], 1.0),
        ];
        let steps = vec![TaskStep { run: 1, task: 0, rows: 8, floor: 0 }];
        ticket(push(shard, Push { steps, ..push_of(SessionId(session), 1, updates) }));
    };
    // The first worker dies before it has reported its clock.
    train(&mut pair[0], 3);
    sync(&mut pair);
    let mut pair = fail_over(pair);
    train(&mut pair[0], 4);
    let round = Round::new(1, [SessionId(4)].into());
    pair[0].end_round(PrimaryEpoch(2), round, Contact::Leased).expect("applied");
    assert_eq!([in_round, at_once].map(|key| value(&pair[0], key)), [1.0, 1.0]);
    assert!(pair[0].state().dedup_table().marks.0[0].asynchronous_rows.is_empty());
}

#[test]
fn contributions_are_buffered_then_applied_as_one_mean() {
    let mut pair = pair(1, &Consistency::all(SYNC));
    let [one, two] = [1, 100].map(|from| key_on(1, "counts", from));
    // Push out of session order, with a key that only one session has.
    for (session, keys, gradient) in
        [(9, vec![one, two], 0.1), (3, vec![one], 0.7), (5, vec![one], 1e9)]
    {
        let update = contribution(1, rows(COUNTS, 1, &keys, gradient));
        let pushed = ticket(push(&mut pair[0], push_of(SessionId(session), 1, vec![update])));
        assert_eq!(pushed.rejection, None);
    }
    sync(&mut pair);
    assert_eq!(
        (value(&pair[0], one), pair[0].state().contributed_bytes()),
        (0.0, 3 * 128 + 4 * 12)
    );
    assert_eq!(encoded(&pair[0]), encoded(&pair[1]));
    // Session 5 was too slow.
    let round = Round::new(1, [SessionId(3), SessionId(9)].into());
    let ended =
        pair[0].end_round(PrimaryEpoch(1), round.clone(), Contact::Leased).expect("applied");
    assert_eq!(pair[0].settle(&ended, Contact::Leased), CommitStatus::Pending);
    sync(&mut pair);
    assert!(acknowledged(&pair[0], &ended));
    for shard in &pair {
        assert_eq!(value(shard, one), (0.7f32 + 0.1) / 2.0);
        assert_eq!(value(shard, two), 0.1 / 2.0);
        assert_eq!(shard.state().contributed_bytes(), 0);
    }
    assert_eq!(encoded(&pair[0]), encoded(&pair[1]));
    let again = pair[0]
        .end_round(PrimaryEpoch(1), round, Contact::Leased)
        .expect("the round has already ended");
    assert_eq!(
        (again.lsn, pair[0].last()),
        (ended.lsn, ended.lsn),
        "ending a round again logs nothing"
    );

    // A late contribution is rejected, including on retry, while updates outside the round are
    // applied.
    let late = vec![
        contribution(1, rows(COUNTS, 1, &[one], 5.0)),
        rows(EMBEDDING, 3, &[key_on(1, "embedding", 0)], 1.0),
    ];
    for repeated in [false, true] {
        let pushed = ticket(push(&mut pair[0], push_of(SessionId(5), 2, late.clone())));
        let rejection = Rejection { reason: RejectionReason::RoundOver, variable: COUNTS };
        assert_eq!((pushed.rejection, pushed.duplicate), (Some(rejection), repeated));
    }
    sync(&mut pair);
    assert_eq!(encoded(&pair[0]), encoded(&pair[1]));
    assert_eq!((value(&pair[0], one), pair[0].state().rows()), ((0.7f32 + 0.1) / 2.0, 3));
}

#[test]
fn dense_variable_with_adam_takes_one_step_per_round() {
    // Use a single shard so that it holds all blocks.
    let [mut primary, mut backup] = cluster();
    let [mut plain] = cluster();
    let first = || vec![update(DENSE, Change::Values(blocks(&[0, 1, 2], 21, 1.0)))];
    let gradient = |value| update(DENSE, Change::Gradients(blocks(&[1], 8, value)));
    let sessions = [1, 2].map(SessionId);
    for shard in [&mut primary, &mut plain] {
        ticket(push(shard, push_of(sessions[0], 1, first())));
    }
    // Use the same clock, because the learning rate depends on it.
    ticket(push(&mut plain, push_of(sessions[0], 2, vec![gradient(0.25)])));
    let [one, two] = [0.125, 0.375].map(|value| vec![contribution(1, gradient(value))]);
    ticket(push(&mut primary, push_of(sessions[0], 2, one)));
    ticket(push(&mut primary, push_of(sessions[1], 1, two)));
    let sync = changed(&primary.view, |view| {
        view.version += 1;
        view.consistency = Consistency::hybrid(0);
    });
    primary.on_view(sync);
    for clock in 0..=1 {
        for session in sessions {
            status_after(&mut primary, session.0, clock, clock > 0);
        }
    }
    assert_eq!(primary.state().clock_table().last_round().number, 1);
    replicate(&mut primary, &mut backup);
    assert_eq!(encoded(&primary), encoded(&backup));
    let floats = |shard: &Shard| {
        let out = shard
            .state()
            .pull_dense(DENSE, Lsn::ZERO, &ALL_BLOCKS, Encoding::Exact, Version::Stored)
            .expect("dense")
            .values
            .into_contiguous();
        downpour_core::model::tensor_bytes::floats(&out).map(f32::to_bits).collect::<Vec<_>>()
    };
    assert_eq!(
        floats(&primary),
        floats(&plain),
        "a round equals one Adam step with the mean gradient"
    );
}

#[test]
fn new_primary_closes_round_whose_last_clock_was_logged() {
    let mut pair = pair(0, &Consistency::all(SYNC));
    (1..=2).for_each(|session| _ = status_after(&mut pair[0], session, 0, false));
    status_after(&mut pair[0], 1, 1, true);
    sync(&mut pair);
    status_after(&mut pair[0], 2, 1, true);
    // Replicate the clock update but not the end of the round.
    let batch = pair[0]
        .batch(server(2), BatchCapacity::EmptyMessage(1))
        .expect("a clock update is pending");
    assert!(matches!(batch.records[0].body, Body::ClockUpdate(..)) && batch.more);
    let incoming = received(server(1), &batch);
    pair[1].replicate(incoming, Contact::Leased).1.expect("applied");
    let [mut old, mut new] = pair;
    let view = changed(&old.view, |view| {
        view.version += 1;
        let alone = route(2, 2, 2, &[2]);
        view.shards = vec![alone.clone(), alone];
    });
    new.on_view(view);
    assert!(matches!(new.role(), Role::Primary(_)));
    let both = Round::new(1, [SessionId(1), SessionId(2)].into());
    assert_eq!(*new.state().clock_table().last_round(), both);
    assert_eq!(
        *old.state().clock_table().last_round(),
        both,
        "the old primary made the same decision"
    );
    assert!(status_after(&mut new, 1, 1, true).may_start);
    old.fence(PrimaryEpoch(2), server(2));
}

#[test]
fn session_closed_mid_round_is_not_awaited_or_counted() {
    let mut pair = pair(0, &Consistency::all(SYNC));
    let key = key_on(0, "counts", 7);
    (1..=3).for_each(|session| _ = status_after(&mut pair[0], session, 0, false));
    for session in 1..=2 {
        let update = contribution(1, rows(COUNTS, 1, &[key], session as f32));
        ticket(push(&mut pair[0], push_of(SessionId(session), 1, vec![update])));
    }
    assert!(!status_after(&mut pair[0], 1, 1, true).may_start);
    let ended = changed(&pair[0].view, |view| {
        view.version += 1;
        view.sessions = ClosedSessions { high_water: 3, open: [SessionId(1)].into() };
    });
    pair[0].on_view(ended);
    let status = status_after(&mut pair[0], 1, 1, true);
    assert_eq!((status.may_start, status.counted), (true, 1));
    sync(&mut pair);
    assert_eq!((value(&pair[0], key), value(&pair[1], key)), (1.0, 1.0));
    assert_eq!(pair[0].state().contributed_bytes(), 0);
    assert_eq!(encoded(&pair[0]), encoded(&pair[1]));
}

#[test]
fn snapshot_taken_mid_round_ends_the_round_identically() {
    let [mut primary, _] = pair(1, &Consistency::all(SYNC));
    let key = key_on(1, "counts", 7);
    for session in 1..=2 {
        let update = contribution(4, rows(COUNTS, 1, &[key], session as f32));
        ticket(push(&mut primary, push_of(SessionId(session), 1, vec![update])));
    }
    let mut restored = snapshot_state(&mut primary);
    assert_eq!(restored.digest(), primary.state().digest());
    let round = Round::new(4, [SessionId(1), SessionId(2)].into());
    primary.end_round(PrimaryEpoch(1), round, Contact::Leased).expect("applied");
    let record = primary
        .log
        .after(restored.last())
        .expect("the records are retained")
        .next()
        .expect("the record that ends the round");
    restored.apply(record).expect("the record continues the log");
    assert_eq!((restored.digest(), value(&primary, key)), (primary.state().digest(), 1.5));

    // Invalid contributions are rejected with the name of the field.
    let update = |contribution: &mut v1::SnapshotContribution, change: &dyn Fn(&mut v1::Update)| {
        contribution.updates.iter_mut().for_each(change);
    };
    let rejected = |change: &dyn Fn(&mut v1::SnapshotContribution)| {
        let mut one = v1::SnapshotContribution {
            session: 1,
            round: 9,
            steps: Vec::new(),
            updates: vec![v1::Update {
                variable: COUNTS.0,
                body: Some((&rows(COUNTS, 1, &[key], 1.0).change).into()),
                ..Default::default()
            }],
            trained: None,
        };
        change(&mut one);
        let identity = primary.state().identity();
        let mut loader = Loader::new(identity);
        let [mut fresh, _] = pair(1, &Consistency::all(SYNC));
        let snapshot = fresh.open_snapshot(Lsn::ZERO).expect("the shard is serving");
        for _ in 0..2 {
            loader
                .load(fresh.read_snapshot(snapshot, 100).expect("the snapshot is open"))
                .expect("the metadata and sessions load");
        }
        let taken = loader.load(Chunk::Contribution(one.clone()));
        taken
            .and_then(|_| loader.load(Chunk::Contribution(one)))
            .expect_err("the contribution is invalid")
            .field
    };
    assert_eq!(rejected(&|_| ()), "contribution.session", "duplicate session");
    assert_eq!(rejected(&|one| one.session = 0), "contribution.session");
    assert_eq!(rejected(&|one| one.round = 0), "contribution.round");
    assert_eq!(
        rejected(&|one| update(one, &|update| update.variable = 77)),
        "contribution.updates"
    );
    assert_eq!(rejected(&|one| update(one, &|update| update.body = None)), "updates.body");
}

#[test]
fn snapshot_loads_dense_contributions_before_block_values() {
    let [mut primary] = cluster();
    let first = update(DENSE, Change::Values(blocks(&[0, 1, 2], 21, 1.0)));
    let gradient = update(DENSE, Change::Gradients(blocks(&[1], 8, 0.5)));
    ticket(push(&mut primary, push_of(SESSION, 1, vec![first])));
    ticket(push(&mut primary, push_of(SESSION, 2, vec![contribution(1, gradient)])));
    let mut restored = snapshot_state(&mut primary);
    assert_eq!(restored.digest(), primary.state().digest());
    let sync = changed(&primary.view, |view| {
        view.version += 1;
        view.consistency = Consistency::hybrid(0);
    });
    primary.on_view(sync);
    (0..=1).for_each(|clock| _ = status_after(&mut primary, SESSION.0, clock, clock > 0));
    assert_eq!(primary.state().clock_table().last_round().number, 1);
    assert_eq!(primary.state().contributed_bytes(), 0);
    let round = primary.state().clock_table().last_round().clone();
    let end = restored.resolve_round(round).expect("the round is open in the restored state");
    let previous = restored.last();
    let record =
        Record { lsn: previous.next_in(PrimaryEpoch(1)), previous, body: Body::EndRound(end) };
    restored.apply(&record).expect("the record continues the log");
    let floats = |state: &ShardState| {
        state
            .pull_dense(DENSE, Lsn::ZERO, &ALL_BLOCKS, Encoding::Exact, Version::Stored)
            .expect("dense")
            .values
            .into_contiguous()
    };
    assert_eq!(floats(&restored), floats(primary.state()));
}

#[test]
fn round_numbers_may_restart_once_all_old_sessions_close() {
    let mut pair = pair(1, &Consistency::all(SYNC));
    let key = key_on(1, "counts", 7);
    let contributes = |session, number| {
        let update = contribution(number, rows(COUNTS, 1, &[key], 1.0));
        push_of(SessionId(session), 1, vec![update])
    };
    let round = |number, contributor| Round::new(number, [SessionId(contributor)].into());
    ticket(push(&mut pair[0], contributes(1, 50)));
    pair[0].end_round(PrimaryEpoch(1), round(50, 1), Contact::Leased).expect("applied");
    assert_eq!(value(&pair[0], key), 1.0);
    let ended = changed(&pair[0].view, |view| {
        view.version += 1;
        view.sessions.high_water = 1;
    });
    pair[0].on_view(ended);
    assert_eq!(ticket(push(&mut pair[0], contributes(2, 11))).rejection, None);
    pair[0].end_round(PrimaryEpoch(1), round(50, 1), Contact::Leased).expect("a delayed duplicate");
    assert_eq!(value(&pair[0], key), 1.0, "the old round has no contributions left");
    sync(&mut pair);
    assert_eq!(encoded(&pair[0]), encoded(&pair[1]));
}

#[test]
fn late_session_can_contribute_once_old_sessions_close() {
    let mut pair = pair(1, &Consistency::all(SYNC));
    let key = key_on(1, "counts", 7);
    let contributes = |session, sequence, number| {
        let update = contribution(number, rows(COUNTS, 1, &[key], 1.0));
        push_of(SessionId(session), sequence, vec![update])
    };
    let round = |number, contributor| Round::new(number, [SessionId(contributor)].into());
    ticket(push(&mut pair[0], contributes(1, 1, 50)));
    pair[0].end_round(PrimaryEpoch(1), round(50, 1), Contact::Leased).expect("applied");
    // Shard 0 was rolled back, and the dead worker's session is still open.
    let late = ticket(push(&mut pair[0], contributes(2, 1, 11))).rejection;
    assert_eq!(late.map(|rejection| rejection.reason), Some(RejectionReason::RoundOver));
    let ended = changed(&pair[0].view, |view| {
        view.version += 1;
        view.sessions = ClosedSessions { high_water: 1, open: [].into() };
    });
    pair[0].on_view(ended);
    assert_eq!(ticket(push(&mut pair[0], contributes(2, 2, 12))).rejection, None);
    pair[0].end_round(PrimaryEpoch(1), round(12, 2), Contact::Leased).expect("applied");
    assert_eq!(pair[0].state().reserved_bytes(), 0);
    assert_eq!(value(&pair[0], key), 2.0);
    sync(&mut pair);
    assert_eq!(encoded(&pair[0]), encoded(&pair[1]));
}

#[test]
fn memory_is_reserved_only_for_new_keys_in_kept_contributions() {
    let [mut shard, _] = pair(1, &Consistency::all(SYNC));
    let known = key_on(1, "counts", 1);
    let new = key_on(1, "counts", known + 1);
    ticket(push(&mut shard, push_of(SessionId(2), 1, vec![rows(COUNTS, 1, &[known], 1.0)])));
    let reserved = [(1, new), (2, new), (3, known)].map(|(round, key)| {
        let update = contribution(round, rows(COUNTS, 1, &[key], 1.0));
        ticket(push(&mut shard, push_of(SessionId(1), round, vec![update])));
        shard.state().reserved_bytes()
    });
    assert!(reserved[0] > 0);
    assert_eq!(reserved[1..], [reserved[0], 0]);
}

#[test]
fn all_replicas_drop_contributions_of_closed_sessions() {
    let mut pair = pair(1, &Consistency::all(SYNC));
    let key = key_on(1, "counts", 1);
    for session in [1, 2] {
        let update = contribution(1, rows(COUNTS, 1, &[key], 1.0));
        ticket(push(&mut pair[0], push_of(SessionId(session), 1, vec![update])));
    }
    let ended = changed(&pair[0].view, |view| {
        view.version += 1;
        view.sessions.high_water = 1;
    });
    pair[0].on_view(ended);
    let (open, left) = pair[0].state().contributed();
    assert!(open > 0 && open == left, "the round may still include both sessions");
    let reserved = pair[0].state().reserved_bytes();
    assert!(reserved > 0);
    pair[0].drop_closed_contributions();
    let last = pair[0].last();
    pair[0].drop_closed_contributions();
    assert_eq!(pair[0].last(), last, "there is nothing to drop");
    sync(&mut pair);
    assert_eq!(pair.each_ref().map(|shard| shard.state().contributed()), [(open, 0); 2]);
    assert_eq!(pair.each_ref().map(|shard| shard.state().reserved_bytes()), [reserved / 2; 2]);
    assert_eq!(encoded(&pair[0]), encoded(&pair[1]));
}

#[test]
fn contribution_pins_no_more_memory_than_it_accounts_for() {
    let [mut primary] = cluster();
    let contributes = |keys: &[u64]| contribution(1, rows(COUNTS, 1, keys, 1.0));
    let part = contributes(&[7]);
    let Change::Contribution { gradients, .. } = &part.change else {
        panic!("expected a contribution")
    };
    let message = gradients.rows().expect("rows").1.clone();
    ticket(push(&mut primary, push_of(SESSION, 1, vec![part])));
    assert!(message.is_unique(), "the contribution is copied and the request is freed");
    let kept = primary.state().contributed_bytes();
    // Empty contributions can arrive indefinitely without using memory.
    for sequence in 2..100 {
        ticket(push(&mut primary, push_of(SESSION, sequence, vec![contributes(&[])])));
    }
    assert_eq!(primary.state().contributed_bytes(), kept);
}

#[test]
fn waiting_request_does_not_readd_a_session_that_left() {
    let [primary, _] = &mut pair(0, &Consistency::all(Mode::Ssp { bound: 0 }));
    (1..=2).for_each(|session| _ = status_after(primary, session, 0, false));
    assert!(!status_after(primary, 1, 1, false).may_start);
    let leaves =
        ClockReport { clock: 1, leaves: true, participant_id: 1, ..ClockReport::default() };
    primary.advance((PrimaryEpoch(1), 1), SessionId(1), leaves, Contact::Leased);
    let polled = primary.poll_clock(PrimaryEpoch(1), SessionId(1), Contact::Leased);
    assert!(matches!(polled, AdvanceOutcome::Granted(_, status) if !status.may_start));
    assert_eq!(primary.state().clock_table().participants().len(), 1);
    status_after(primary, 2, 1, false);
    assert!(status_after(primary, 2, 2, false).may_start, "no other participant remains");
}

#[test]
fn old_participant_id_is_ignored_even_after_failover() {
    let mut pair = pair(0, &Consistency::all(Mode::Ssp { bound: 0 }));
    (1..=2).for_each(|session| _ = status_after(&mut pair[0], session, 0, false));
    let report_as = |shard: &mut Shard, participant_id, clock, leaves| {
        let report = ClockReport { clock, leaves, participant_id, ..ClockReport::default() };
        let at = (shard.epoch(), 1);
        shard.advance(at, SessionId(1), report, Contact::Leased);
    };
    report_as(&mut pair[0], 1, 0, true);
    sync(&mut pair);
    let mut pair = fail_over(pair);
    report_as(&mut pair[0], 1, 0, false);
    let participants: Vec<_> =
        pair[0].state().clock_table().participants().keys().copied().collect();
    assert_eq!(participants, [SessionId(2)]);
    status_after(&mut pair[0], 2, 1, false);
    assert!(status_after(&mut pair[0], 2, 2, false).may_start);
    report_as(&mut pair[0], 2, 0, false);
    report_as(&mut pair[0], 1, 0, true);
    assert_eq!(
        pair[0].state().clock_table().participants().len(),
        2,
        "the session rejoined, and the old leave request is ignored"
    );
    report_as(&mut pair[0], 2, 0, true);
    report_as(&mut pair[0], 3, 0, true);
    report_as(&mut pair[0], 3, 0, false);
    assert_eq!(
        pair[0].state().clock_table().participants().len(),
        1,
        "the session left before its join request arrived"
    );
    sync(&mut pair);
    assert_eq!(encoded(&pair[0]), encoded(&pair[1]));
}

#[test]
fn rolled_back_shard_0_does_not_wait_for_departed_session() {
    let [mut old, _] = pair(0, &Consistency::all(Mode::Ssp { bound: 1 }));
    (1..=2).for_each(|session| _ = status_after(&mut old, session, 0, false));
    let checkpoint = snapshot_state(&mut old);
    let view = changed(&old.view, |view| {
        let alone = route(3, 2, 2, &[2]);
        view.version += 1;
        view.shards = vec![alone.clone(), alone];
        let uri = "file:///x".into();
        let job = "job".into();
        let checkpoint = "a".into();
        let shards = [(ShardId(0), PrimaryEpoch(3))].into();
        view.requests.add_rollback(Rollback { uri, job, checkpoint, shards });
    });
    let mut shard = Shard::restored(server(2), ShardId(0), LOG_BYTES_MAX, view, checkpoint);
    assert!(matches!(shard.role(), Role::Primary(_)));
    // Worker 2 has no task and reports nothing until worker 1 has finished the last one.
    assert!(status_after(&mut shard, 1, 9, false).may_start);
    assert_eq!(status_after(&mut shard, 2, 8, false).clock, 9);
    let restored = snapshot_state(&mut shard);
    assert_eq!(restored.digest(), shard.state().digest());
}

#[test]
fn oversized_contribution_is_rejected_and_session_continues() {
    let [mut primary] = cluster();
    let contributes = |sequence, count| {
        let update = contribution(1, rows(COUNTS, 1, &[7], 1.0));
        Push { updates: vec![update; count], ..push_of(SESSION, sequence, Vec::new()) }
    };
    // Push until the session has more updates than one snapshot chunk can hold.
    let max = downpour_proto::convert::validate::UPDATES_MAX;
    assert_eq!(ticket(push(&mut primary, contributes(1, max))).rejection, None);
    let kept = primary.state().contributed_bytes();
    let rejected = ticket(push(&mut primary, contributes(2, 1)));
    let rejection = Rejection { reason: RejectionReason::RoundTooLarge, variable: COUNTS };
    assert_eq!((rejected.rejection, primary.state().contributed_bytes()), (Some(rejection), kept));
    assert!(rejection.reason.to_string().contains("more shards"));
    assert_eq!(ticket(push(&mut primary, counting(3, &[9]))).rejection, None, "no gap");
    assert_eq!(count(&primary, 9), 1.0);
}

#[test]
fn only_shard_0_primary_reports_the_decided_round() {
    let [zero, backup] = &mut pair(0, &Consistency::all(SYNC));
    (0..=1).for_each(|clock| _ = status_after(zero, 1, clock, clock > 0));
    let (ticket, round) =
        zero.decided(PrimaryEpoch(1), Contact::Leased).expect("the shard is serving");
    assert_eq!(round, Round::new(1, [SessionId(1)].into()));
    assert_eq!(
        zero.settle(&ticket, Contact::Leased),
        CommitStatus::Pending,
        "the backup lacks the record"
    );
    assert_eq!(backup.decided(PrimaryEpoch(1), Contact::Leased), Err(redirect(1, 1)));
    let [other, _] = &mut pair(1, &Consistency::all(SYNC));
    let not_ready = NotServed::Retry(RetryReason::NotReady);
    assert_eq!(other.decided(PrimaryEpoch(1), Contact::Leased), Err(not_ready));
}

#[test]
fn ticket_of_a_stale_push_reports_its_staleness() {
    let mut pair = pair(0, &Consistency::default());
    let id = pair[0].view.variables[0].id;
    let key = key_on(0, "counts", 3);
    let read = ReadVersion { lsn: pair[0].last(), clock: pair[0].state().clock() };
    ticket(push(&mut pair[0], Push { clock: 3, ..counting(1, &[key]) }));
    let slow = push_of(SessionId(9), 1, vec![rows(id, 1, &[key], 1.0)]);
    let basis = PushContext { read: Some(read), ..context(pair[0].epoch(), 1) };
    let ticket = ticket(pair[0].push(basis, slow, Contact::Leased, u64::MAX));
    let staleness = Staleness { clocks: 3, records: Some(1) };
    assert_eq!(ticket.staleness, Some(staleness));
    sync(&mut pair);
    assert_eq!(encoded(&pair[0]), encoded(&pair[1]));
}

#[test]
fn closed_session_counts_even_if_no_other_session_pushed() {
    let mut pair = pair(1, &Consistency::all(Mode::Sync { backup_workers: 0 }));
    let key = key_on(1, "counts", 5);
    let update = contribution(1, rows(COUNTS, 1, &[key], 8.0));
    ticket(push(&mut pair[0], push_of(SessionId(3), 1, vec![update])));
    let ended = changed(&pair[0].view, |view| {
        view.version += 1;
        view.sessions = ClosedSessions { high_water: 3, open: [SessionId(1), SessionId(2)].into() };
    });
    pair[0].on_view(ended);
    // Shard 0 closed the round earlier. The other workers report that to this shard when they
    // continue.
    let round = Round::new(1, [SessionId(3)].into());
    let epoch = pair[0].epoch();
    pair[0].end_round(epoch, round, Contact::Leased).expect("the shard is serving");
    assert_eq!(value(&pair[0], key), 8.0);
}

/// Reference implementation of the mean of one round.
fn reference(contributions: &[(u64, f32)], contributors: usize) -> f32 {
    let mut sorted = contributions.to_vec();
    sorted.sort_by_key(|(session, _)| *session);
    sorted.iter().fold(0.0, |sum, (_, gradient)| sum + gradient) / contributors as f32
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(30))]
    /// Four workers, one of them a backup worker, train on two shards while primaries fail and
    /// sessions close. Each round must close once and identically on both shards, both shards must
    /// hold the sum of the exact means, replicas must be byte-identical, and some worker must
    /// always be able to proceed.
    #[test]
    fn both_shards_apply_the_same_exact_means_under_faults(seed in 0u64..1 << 30) {
        const WORKERS: usize = 4;
        let consistency = Consistency::all(Mode::Sync { backup_workers: 1 });
        let mut shards = [pair(0, &consistency), pair(1, &consistency)];
        let keys = [0, 1].map(|shard| key_on(shard, "counts", 5));
        let mut draws = 0;
        let mut draw = |below: u64| {
            draws += 1;
            mix64(seed << 32 ^ draws) % below
        };
        // Per worker: its clock, the gradient pushed for the current step, its next sequence
        // number, and whether it is alive.
        let mut workers = [(0u64, None::<f32>, 1u64, true); WORKERS];
        let mut contributed: Vec<(u64, u64, f32)> = Vec::new();
        let mut rounds: Vec<Round> = Vec::new();
        for _ in 0..300 {
            match draw(40) {
                0 => {
                    let at = draw(2) as usize;
                    let [zero, one] = shards;
                    shards = if at == 0 { [fail_over(zero), one] } else { [zero, fail_over(one)] };
                }
                1 if workers.iter().filter(|worker| worker.3).count() > 2 => {
                    let ends = draw(WORKERS as u64) as usize;
                    workers[ends].3 = false;
                    for pair in &mut shards {
                        let closed = changed(&pair[0].view, |view| {
                            view.version += 1;
                            let open = (1..).map(SessionId).zip(&workers);
                            let open = open.filter(|(_, worker)| worker.3).map(|(id, _)| id).collect();
                            view.sessions = ClosedSessions { high_water: WORKERS as u64, open };
                        });
                        pair[0].on_view(closed);
                    }
                }
                _ => {
                    let at = draw(WORKERS as u64) as usize;
                    let session = at as u64 + 1;
                    let (clock, pushed, sequence, alive) = workers[at];
                    if !alive {
                        continue;
                    }
                    match pushed {
                        None => {
                            let status = status_after(&mut shards[0][0], session, clock, clock > 0);
                            let round = status.last_round.clone();
                            if round.number > 0 {
                                shards[1][0].end_round(shards[1][0].epoch(), round, Contact::Leased).expect("the shard is serving");
                            }
                            if !status.may_start {
                                continue;
                            }
                            let gradient = draw(1000) as f32 / 7.0;
                            for (pair, key) in shards.iter_mut().zip(keys) {
                                let update = contribution(status.clock + 1, rows(COUNTS, 1, &[key], gradient));
                                ticket(push(&mut pair[0], push_of(SessionId(session), sequence, vec![update])));
                            }
                            contributed.push((status.clock + 1, session, gradient));
                            workers[at] = (status.clock, Some(gradient), sequence + 1, true);
                        }
                        Some(_) => {
                            status_after(&mut shards[0][0], session, clock + 1, true);
                            workers[at] = (clock + 1, None, sequence, true);
                        }
                    }
                    let last = shards[0][0].state().clock_table().last_round().clone();
                    if last.number > 0 && rounds.last() != Some(&last) {
                        prop_assert!(rounds.last().is_none_or(|before| before.number + 1 == last.number));
                        rounds.push(last);
                    }
                }
            }
        }
        // Closing the last session may have ended a round.
        let last = shards[0][0].state().clock_table().last_round().clone();
        if rounds.last() != Some(&last) {
            rounds.push(last.clone());
        }
        shards[1][0].end_round(shards[1][0].epoch(), last, Contact::Leased).expect("the shard is serving");
        let mut expected = 0.0f32;
        for Round { number, contributors, .. } in &rounds {
            let selected = contributed.iter().filter(|(round, session, _)| round == number && contributors.contains(&SessionId(*session)));
            let selected: Vec<_> = selected.map(|(_, session, gradient)| (*session, *gradient)).collect();
            prop_assert_eq!(selected.len(), contributors.len());
            if !selected.is_empty() {
                expected += reference(&selected, contributors.len());
            }
        }
        prop_assert!(rounds.len() > 5);
        for (pair, key) in shards.iter_mut().zip(keys) {
            sync(pair);
            prop_assert_eq!(encoded(&pair[0]), encoded(&pair[1]));
            prop_assert_eq!(value(&pair[0], key), expected);
        }
    }
}
