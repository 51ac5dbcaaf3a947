//! Each test is named after the rule in docs/internals/protocol.md that it checks.

mod assignment;
mod attachments;
mod averaging;
mod clocks;
mod deletion;
mod eviction;
pub(crate) mod fixture;
mod identity;
mod learner;
mod memory;
mod optimizers;
mod packs;
mod reshard;
mod rollback;
mod simulation;
mod snapshot;

use downpour_core::id::{Lsn, PrimaryEpoch, SessionId, VariableId};
use downpour_core::model::encoding::Encoding;
use downpour_core::protocol::dedup::{
    ClosedSessions, Rejection, RejectionReason, TRACKED_SESSIONS_MAX,
};
use downpour_proto::v1::RetryReason;
use fixture::*;

use super::*;
use crate::shard::state::{ApplyError, Version};
use crate::storage::dense::ALL_BLOCKS;
use crate::storage::record::Change;

/// Returns a batch from server 1 that commits nothing.
fn uncommitted(epoch: PrimaryEpoch, records: Vec<Record>) -> IncomingBatch {
    IncomingBatch { epoch, source: server(1), commit: Lsn::ZERO, records, check: None }
}

fn retry(reason: RetryReason) -> PushOutcome {
    PushOutcome::NotServed(NotServed::Retry(reason))
}

fn redirect(epoch: u64, primary: u32) -> NotServed {
    NotServed::Redirect(Redirect { epoch: PrimaryEpoch(epoch), primary: Some(server(primary)) })
}

#[test]
fn push_is_acknowledged_once_every_replica_has_it() {
    let [mut primary, mut second, mut third] = cluster();
    let pushed = ticket(push(&mut primary, counting(1, &[5])));
    assert_eq!(primary.settle(&pushed, Contact::Leased), CommitStatus::Pending);
    replicate(&mut primary, &mut second);
    assert_eq!(primary.settle(&pushed, Contact::Leased), CommitStatus::Pending);
    replicate(&mut primary, &mut third);
    assert!(acknowledged(&primary, &pushed));
    assert_eq!((count(&primary, 5), count(&third, 5)), (1.0, 1.0));
}

#[test]
fn duplicate_is_acknowledged_only_after_commit() {
    let [mut primary, mut backup] = cluster();
    push(&mut primary, counting(1, &[5]));
    let repeat = ticket(push(&mut primary, counting(1, &[5])));
    assert!(repeat.duplicate);
    assert_eq!(primary.settle(&repeat, Contact::Leased), CommitStatus::Pending);
    replicate(&mut primary, &mut backup);
    assert!(acknowledged(&primary, &repeat));
    assert_eq!(count(&primary, 5), 1.0);
}

#[test]
fn gap_is_rejected_with_the_expected_sequence_number() {
    let [mut primary] = cluster();
    assert_eq!(
        push(&mut primary, counting(2, &[5])),
        PushOutcome::Gap { expected: 1, rollback_epoch: PrimaryEpoch(0) }
    );
    push(&mut primary, counting(1, &[5]));
    assert_eq!(
        push(&mut primary, counting(3, &[5])),
        PushOutcome::Gap { expected: 2, rollback_epoch: PrimaryEpoch(0) }
    );
}

#[test]
fn rejected_push_consumes_its_sequence_number_on_every_replica() {
    let [mut primary, mut backup] = cluster();
    let nan = push_of(SESSION, 1, vec![rows(COUNTS, 1, &[5], f32::NAN)]);
    let unknown = push_of(SESSION, 2, vec![rows(VariableId(9), 1, &[5], 1.0)]);
    let wide = push_of(SESSION, 3, vec![rows(COUNTS, 2, &[5], 1.0)]);
    // The entire part is rejected, including its valid update.
    let half = vec![rows(COUNTS, 1, &[5], 1.0), rows(EMBEDDING, 3, &[5], f32::INFINITY)];
    let pushes = [
        (nan, RejectionReason::NotFinite, COUNTS),
        (unknown, RejectionReason::UnknownVariable, VariableId(9)),
        (wide, RejectionReason::WrongShape, COUNTS),
        (push_of(SESSION, 4, half), RejectionReason::NotFinite, EMBEDDING),
    ];
    for (rejected, reason, variable) in pushes {
        let pushed = ticket(push(&mut primary, rejected));
        assert_eq!(pushed.rejection, Some(Rejection { reason, variable }));
        replicate(&mut primary, &mut backup);
        assert!(acknowledged(&primary, &pushed));
    }
    assert!(matches!(push(&mut primary, counting(5, &[5])), PushOutcome::Logged(_)));
    replicate(&mut primary, &mut backup);
    assert_eq!((count(&primary, 5), count(&backup, 5)), (1.0, 1.0));
    assert_eq!(encoded(&primary), encoded(&backup));
    let repeat = ticket(push(&mut primary, counting(1, &[5])));
    assert_eq!(
        repeat.rejection.map(|rejection| rejection.reason),
        Some(RejectionReason::NotFinite)
    );
}

#[test]
fn blocks_reject_gradients_until_initialized_once() {
    let [mut primary] = cluster();
    let gradient = |sequence| {
        let change = Change::Gradients(blocks(&[1], 8, 1.0));
        push_of(SESSION, sequence, vec![update(DENSE, change)])
    };
    let values = |sequence, value| {
        let change = Change::Values(blocks(&[0, 1, 2], 21, value));
        push_of(SESSION, sequence, vec![update(DENSE, change)])
    };
    let rejected = ticket(push(&mut primary, gradient(1)));
    assert_eq!(
        rejected.rejection.map(|rejection| rejection.reason),
        Some(RejectionReason::WrongShape)
    );
    push(&mut primary, values(2, 4.0));
    push(&mut primary, values(3, 5.0));
    let pulled = primary
        .state()
        .pull_dense(DENSE, Lsn::ZERO, &ALL_BLOCKS, Encoding::Exact, Version::Stored)
        .expect("defined");
    assert_eq!((pulled.blocks, pulled.uninitialized), (vec![0, 1, 2], 0));
    assert!(
        downpour_core::model::tensor_bytes::floats(&pulled.values.into_contiguous())
            .all(|value| value == 4.0)
    );
    assert_eq!(ticket(push(&mut primary, gradient(4))).rejection, None);
}

#[test]
fn pull_from_a_lost_lsn_returns_all_blocks() {
    let [mut old, mut new] = cluster();
    let values = Change::Values(blocks(&[0, 1, 2], 21, 4.0));
    push(&mut old, push_of(SESSION, 1, vec![update(DENSE, values)]));
    replicate(&mut old, &mut new);
    // A client reads this record, but it never reaches a backup.
    push(&mut old, counting(2, &[5]));
    new.on_view(view(2, route(2, 1, 2, &[2])));
    let newer_than = |have| {
        new.state()
            .pull_dense(DENSE, have, &ALL_BLOCKS, Encoding::Exact, Version::Stored)
            .expect("defined")
            .blocks
    };
    assert_eq!(newer_than(old.last()), [0, 1, 2]);
    assert_eq!(newer_than(new.last()), [0; 0]);
}

#[test]
fn push_below_min_in_sync_keeps_its_sequence_number() {
    let needs_two = changed(&view(1, route(1, 1, 1, &[1])), |view| view.spec.min_in_sync = 2);
    let mut primary = replica(server(1), &needs_two);
    let before = encoded(&primary);
    assert_eq!(push(&mut primary, counting(1, &[5])), retry(RetryReason::TooFewInSync));
    assert_eq!(encoded(&primary), before);
    let [mut again] = cluster();
    assert!(matches!(push(&mut again, counting(1, &[5])), PushOutcome::Logged(_)));
}

#[test]
fn push_and_duplicate_need_min_in_sync_to_be_acknowledged() {
    let two = changed(&view(1, route(1, 1, 1, &[1, 2])), |view| view.spec.min_in_sync = 2);
    let mut primary = replica(server(1), &two);
    let mut backup = replica(server(2), &two);
    promote(&mut primary, std::slice::from_mut(&mut backup));
    let had_by_two = ticket(push(&mut primary, counting(1, &[5])));
    replicate(&mut primary, &mut backup);
    assert!(acknowledged(&primary, &had_by_two));
    let had_by_one = ticket(push(&mut primary, counting(2, &[5])));
    primary.on_route(&route(1, 2, 1, &[1]));
    let too_few = CommitStatus::NotServed(NotServed::Retry(RetryReason::TooFewInSync));
    assert_eq!(primary.settle(&had_by_one, Contact::Leased), too_few);
    let repeat = ticket(push(&mut primary, counting(2, &[5])));
    assert!(repeat.duplicate);
    assert_eq!(primary.settle(&repeat, Contact::Leased), too_few);
    assert_eq!(count(&primary, 5), 2.0);
}

#[test]
fn sole_primary_serves_nothing_without_a_lease() {
    let [mut primary] = cluster();
    let epoch = primary.epoch();
    let not_served = primary.push(context(epoch, 1), counting(1, &[5]), Contact::Late, u64::MAX);
    assert_eq!(not_served, retry(RetryReason::NoLease));
    let pushed = ticket(push(&mut primary, counting(1, &[5])));
    let no_lease = NotServed::Retry(RetryReason::NoLease);
    assert_eq!(primary.settle(&pushed, Contact::Late), CommitStatus::NotServed(no_lease));
    assert_eq!(primary.read(epoch, Contact::Late).err(), Some(no_lease));
    assert!(acknowledged(&primary, &pushed) && primary.read(epoch, Contact::Leased).is_ok());
}

#[test]
fn isolated_primary_or_backup_acknowledges_nothing() {
    let [mut primary, mut backup] = cluster();
    let epoch = primary.epoch();
    let no_lease = NotServed::Retry(RetryReason::NoLease);
    let late = ticket(primary.push(context(epoch, 1), counting(1, &[5]), Contact::Late, u64::MAX));
    let batch = primary.batch(server(2), BatchCapacity::EmptyMessage(usize::MAX)).unwrap();
    let incoming = |records: &[Arc<Record>]| uncommitted(epoch, owned(records));
    let before = backup.last();
    let (ack, _) = backup.replicate(incoming(&batch.records), Contact::Isolated);
    assert!(ack.not_ready && backup.last() == before, "{ack:?}");
    let (ack, _) = backup.replicate(incoming(&batch.records), Contact::Late);
    assert!(!ack.not_ready && ack.last == late.lsn);
    primary.acked(server(2), ack).unwrap();
    assert_eq!(primary.settle(&late, Contact::Isolated), CommitStatus::NotServed(no_lease));
    assert_eq!(primary.read(epoch, Contact::Isolated).err(), Some(no_lease));
    let not_served =
        primary.push(context(epoch, 1), counting(2, &[5]), Contact::Isolated, u64::MAX);
    assert_eq!(not_served, PushOutcome::NotServed(no_lease));
    assert_eq!(primary.settle(&late, Contact::Late), CommitStatus::Acknowledged);
}

#[test]
fn primary_with_a_backup_needs_no_lease() {
    let [mut primary, mut backup] = cluster();
    let pushed = ticket(primary.push(
        context(PrimaryEpoch(1), 1),
        counting(1, &[5]),
        Contact::Late,
        u64::MAX,
    ));
    replicate(&mut primary, &mut backup);
    assert_eq!(primary.settle(&pushed, Contact::Late), CommitStatus::Acknowledged);
}

#[test]
fn new_session_is_retried_while_the_dedup_table_is_full() {
    let [mut primary] = cluster();
    for session in 1..=TRACKED_SESSIONS_MAX as u64 {
        ticket(push(&mut primary, push_of(SessionId(session), 1, Vec::new())));
    }
    let last = primary.last();
    let new_session = || push_of(SessionId(u64::MAX), 1, Vec::new());
    assert_eq!(push(&mut primary, new_session()), retry(RetryReason::Overloaded));
    assert_eq!(primary.last(), last);
    ticket(push(&mut primary, counting(2, &[5])));
    primary.on_view(changed(&primary.view, |view| {
        view.version = 2;
        view.sessions = ClosedSessions { high_water: TRACKED_SESSIONS_MAX as u64, open: [].into() };
    }));
    ticket(push(&mut primary, new_session()));
}

#[test]
fn full_log_causes_retries_until_it_drains() {
    let [mut primary, mut backup] = cluster();
    let keys: Vec<u64> = (0..LOG_BYTES_MAX as u64 / 12 + 1).collect();
    assert!(matches!(push(&mut primary, counting(1, &keys)), PushOutcome::Logged(_)));
    assert_eq!(push(&mut primary, counting(2, &[5])), retry(RetryReason::Overloaded));
    replicate(&mut primary, &mut backup);
    assert!(matches!(push(&mut primary, counting(2, &[5])), PushOutcome::Logged(_)));
}

#[test]
fn committed_records_are_trimmed_from_the_log() {
    let [mut alone] = cluster();
    push(&mut alone, counting(1, &[5]));
    assert_eq!(alone.log_size(), (0, 0));
    let [mut primary, mut backup] = cluster();
    push(&mut primary, counting(1, &[5]));
    assert_eq!(primary.log_size().0, 1);
    replicate(&mut primary, &mut backup);
    assert_eq!(primary.log_size(), (0, 0));
    // The backup learns of the commit from the next message.
    push(&mut primary, counting(2, &[5]));
    replicate(&mut primary, &mut backup);
    replicate(&mut primary, &mut backup);
    assert_eq!(backup.log_size(), (0, 0));
}

#[test]
fn closed_session_stays_rejected_after_failover() {
    let [mut primary, mut backup] = cluster();
    push(&mut primary, counting(1, &[5]));
    let closing = changed(&primary.view, |view| {
        view.version = 2;
        view.sessions = ClosedSessions { high_water: SESSION.0, open: [].into() };
    });
    primary.on_view(closing.clone());
    assert_eq!(push(&mut primary, counting(2, &[5])), PushOutcome::SessionClosed);
    replicate(&mut primary, &mut backup);
    // An older view does not reopen the session.
    primary.on_view(changed(&closing, |view| view.sessions = ClosedSessions::default()));
    assert_eq!(push(&mut primary, counting(2, &[5])), PushOutcome::SessionClosed);
    backup.on_view(changed(&closing, |view| view.shards[0] = route(2, 2, 2, &[2])));
    assert!(matches!(backup.role(), Role::Primary(_)));
    assert_eq!(push(&mut backup, counting(2, &[5])), PushOutcome::SessionClosed);
    assert_eq!(
        push(&mut backup, counting(1, &[5])),
        PushOutcome::SessionClosed,
        "duplicates are rejected too"
    );
}

#[test]
fn request_with_newer_view_or_epoch_is_retried() {
    let [mut primary] = cluster();
    let ahead =
        primary.push(context(PrimaryEpoch(1), 2), counting(1, &[5]), Contact::Leased, u64::MAX);
    assert_eq!(ahead, retry(RetryReason::NotReady));
    let ahead =
        primary.push(context(PrimaryEpoch(2), 1), counting(1, &[5]), Contact::Leased, u64::MAX);
    assert_eq!(ahead, retry(RetryReason::NotReady));
    assert!(matches!(push(&mut primary, counting(1, &[5])), PushOutcome::Logged(_)));
}

#[test]
fn candidate_does_not_serve_until_all_replicas_are_fenced() {
    let view = view(1, route(1, 1, 1, &[1, 2]));
    let mut candidate = replica(server(1), &view);
    let mut backup = replica(server(2), &view);
    assert_eq!(candidate.promotion(), Promotion::Fence(vec![server(2)]));
    assert_eq!(push(&mut candidate, counting(1, &[5])), retry(RetryReason::NotReady));
    assert!(candidate.read(PrimaryEpoch(1), Contact::Leased).is_err());
    assert!(
        candidate.batch(server(2), BatchCapacity::EmptyMessage(1000)).is_none(),
        "nothing is sent before the fence"
    );
    let not_yet = FenceResult { epoch: PrimaryEpoch(1), last: Lsn::ZERO, not_ready: true };
    candidate.fenced(PrimaryEpoch(1), server(2), not_yet).expect("the replica has not diverged");
    assert_eq!(candidate.promotion(), Promotion::Fence(vec![server(2)]));
    promote(&mut candidate, std::slice::from_mut(&mut backup));
    assert_eq!(candidate.promotion(), Promotion::Done);
    assert!(matches!(push(&mut candidate, counting(1, &[5])), PushOutcome::Logged(_)));
}

#[test]
fn fenced_backup_rejects_the_old_epoch() {
    let [mut primary, mut backup] = cluster();
    push(&mut primary, counting(1, &[5]));
    let batch =
        primary.batch(server(2), BatchCapacity::EmptyMessage(1000)).expect("something to send");
    let before = encoded(&backup);
    assert_eq!(backup.fence(PrimaryEpoch(2), server(3)).epoch, PrimaryEpoch(2));
    let incoming = received(server(1), &batch);
    let (ack, _) = backup.replicate(incoming, Contact::Leased);
    assert_eq!(ack.epoch, PrimaryEpoch(2));
    assert_eq!(encoded(&backup), before);
    assert_eq!(
        backup.fence(PrimaryEpoch(1), server(1)).epoch,
        PrimaryEpoch(2),
        "the old candidate is rejected too"
    );
}

#[test]
fn old_primary_cannot_acknowledge_after_backup_is_fenced() {
    let [mut primary, mut backup] = cluster();
    let pushed = ticket(push(&mut primary, counting(1, &[5])));
    backup.fence(PrimaryEpoch(2), server(3));
    replicate(&mut primary, &mut backup);
    assert_eq!(
        primary.settle(&pushed, Contact::Leased),
        CommitStatus::NotServed(NotServed::Redirect(Redirect {
            epoch: PrimaryEpoch(2),
            primary: None
        }))
    );
    assert!(matches!(primary.role(), Role::Backup), "the primary learned of the higher epoch");
    assert!(matches!(push(&mut primary, counting(2, &[5])), PushOutcome::NotServed(_)));
}

#[test]
fn fenced_primary_redirects_clients_to_the_candidate() {
    let [mut primary, _] = cluster();
    let pushed = ticket(push(&mut primary, counting(1, &[5])));
    primary.fence(PrimaryEpoch(2), server(2));
    assert_eq!(primary.settle(&pushed, Contact::Leased), CommitStatus::NotServed(redirect(2, 2)));
    let late =
        primary.push(context(PrimaryEpoch(1), 1), counting(2, &[5]), Contact::Leased, u64::MAX);
    assert_eq!(late, PushOutcome::NotServed(redirect(2, 2)));
}

#[test]
fn candidate_fetches_records_from_a_replica_that_is_ahead() {
    let [mut primary, mut second, mut third] = cluster();
    for sequence in 1..=3 {
        push(&mut primary, counting(sequence, &[5]));
    }
    // Only the third replica has the records when the primary dies.
    replicate(&mut primary, &mut third);
    let next = view(2, route(2, 2, 2, &[2, 3]));
    second.on_view(next.clone());
    third.on_view(next);
    let response = third.fence(PrimaryEpoch(2), server(2));
    second.fenced(PrimaryEpoch(2), server(3), response).expect("the histories agree");
    let after = second.last();
    assert_eq!(second.promotion(), Promotion::Fetch { from: server(3), after });
    let records =
        third.fetch(PrimaryEpoch(2), after, usize::MAX).expect("the records are retained");
    second.fetched(PrimaryEpoch(2), owned(&records)).expect("the histories agree");
    assert!(matches!(second.role(), Role::Primary(_)));
    assert_eq!(count(&second, 5), 3.0);
    let repeat = ticket(push(&mut second, counting(3, &[5])));
    assert!(repeat.duplicate, "the client's retry is recognized");
    replicate(&mut second, &mut third);
    assert_eq!(encoded(&second), encoded(&third));
}

#[test]
fn candidate_catches_up_a_lagging_replica_before_serving() {
    let [mut primary, mut second, mut third] = cluster();
    push(&mut primary, counting(1, &[5]));
    replicate(&mut primary, &mut second);
    let next = view(2, route(2, 2, 2, &[2, 3]));
    second.on_view(next);
    let response = third.fence(PrimaryEpoch(2), server(2));
    second.fenced(PrimaryEpoch(2), server(3), response).expect("the histories agree");
    assert_eq!(second.promotion(), Promotion::CatchUp(vec![server(3)]));
    assert_eq!(push(&mut second, counting(2, &[5])), retry(RetryReason::NotReady));
    replicate(&mut second, &mut third);
    assert!(matches!(second.role(), Role::Primary(_)));
    assert_eq!((count(&second, 5), count(&third, 5)), (1.0, 1.0));
}

#[test]
fn planned_promotion_fences_old_primary_and_loses_nothing() {
    let [mut old, mut new] = cluster();
    push(&mut old, counting(1, &[5]));
    new.on_view(view(2, route(2, 2, 2, &[1, 2])));
    promote(&mut new, std::slice::from_mut(&mut old));
    assert!(matches!(new.role(), Role::Primary(_)) && matches!(old.role(), Role::Backup));
    assert_eq!(count(&new, 5), 1.0);
    let pushed = ticket(push(&mut new, counting(2, &[5])));
    assert_eq!(pushed.lsn, Lsn::new(PrimaryEpoch(2), 1));
    replicate(&mut new, &mut old);
    assert!(acknowledged(&new, &pushed));
    assert_eq!(encoded(&new), encoded(&old));
}

#[test]
fn out_of_order_record_is_rejected() {
    let [mut primary, mut backup] = cluster();
    push(&mut primary, counting(1, &[5]));
    push(&mut primary, counting(2, &[5]));
    let batch = primary
        .batch(server(2), BatchCapacity::EmptyMessage(usize::MAX))
        .expect("something to send");
    let records = owned(&batch.records);
    let send = |backup: &mut Shard, records| {
        backup.replicate(uncommitted(PrimaryEpoch(1), records), Contact::Leased)
    };
    let before = (backup.last(), encoded(&backup));
    let (ack, rejected) = send(&mut backup, vec![records[1].clone()]);
    assert!(ack.not_ready && matches!(rejected, Err(ApplyError::OutOfOrder { .. })));
    assert_eq!((backup.last(), encoded(&backup)), before);
    // A batch that starts with a duplicate record is accepted.
    assert!(send(&mut backup, vec![records[0].clone()]).1.is_ok());
    let (ack, taken) = send(&mut backup, records);
    assert!(taken.is_ok() && !ack.not_ready);
    assert_eq!((ack.last, count(&backup, 5)), (primary.last(), 2.0));
}

#[test]
fn record_from_another_history_is_rejected_not_skipped() {
    let [mut primary, mut backup] = cluster();
    push(&mut primary, counting(1, &[5]));
    replicate(&mut primary, &mut backup);
    backup.on_view(view(2, route(3, 2, 2, &[2])));
    push(&mut backup, counting(2, &[5]));
    // Epoch 2 is not in this history, and its record sorts before the last local one.
    let previous = primary.last();
    let body = Body::Push(counting(2, &[5]));
    let record = Record { lsn: Lsn::new(PrimaryEpoch(2), 1), previous, body };
    backup.on_view(view(3, route(4, 3, 1, &[1, 2])));
    let (ack, rejected) =
        backup.replicate(uncommitted(PrimaryEpoch(4), vec![record]), Contact::Leased);
    assert!(ack.not_ready && matches!(rejected, Err(ApplyError::OutOfOrder { .. })));
}

#[test]
fn older_epoch_is_redirected_even_if_primary_is_unchanged() {
    let [mut primary] = cluster();
    let pushed = ticket(push(&mut primary, counting(1, &[5])));
    primary.on_view(view(1, route(3, 2, 1, &[1])));
    let not_served = redirect(3, 1);
    assert_eq!(primary.settle(&pushed, Contact::Leased), CommitStatus::NotServed(not_served));
    let late =
        primary.push(context(PrimaryEpoch(1), 1), counting(2, &[5]), Contact::Leased, u64::MAX);
    assert_eq!(late, PushOutcome::NotServed(not_served));
    assert_eq!(primary.read(PrimaryEpoch(1), Contact::Leased).err(), Some(not_served));
}

#[test]
fn invalid_record_changes_nothing_and_is_not_acknowledged() {
    let [mut primary, mut backup] = cluster();
    push(&mut primary, counting(1, &[5]));
    let batch = primary
        .batch(server(2), BatchCapacity::EmptyMessage(usize::MAX))
        .expect("something to send");
    let good = Record::clone(&batch.records[0]);
    let Body::Push(push) = good.body.clone() else { panic!("a push") };
    let corrupted = [
        Push { sequence: 2, ..push.clone() },
        Push { updates: vec![rows(VariableId(9), 1, &[5], 1.0)], ..push.clone() },
        Push { updates: vec![rows(COUNTS, 2, &[5], 1.0)], ..push.clone() },
        Push { updates: vec![rows(COUNTS, 1, &[6], 1.0), rows(DENSE, 1, &[5], 1.0)], ..push },
    ];
    let before = encoded(&backup);
    for push in corrupted {
        let record = Record { body: Body::Push(push), ..good.clone() };
        let incoming = uncommitted(PrimaryEpoch(1), vec![record]);
        let (ack, rejected) = backup.replicate(incoming, Contact::Leased);
        assert!(ack.not_ready && rejected.is_err());
        assert_eq!(encoded(&backup), before);
    }
}

#[test]
fn replica_is_waited_for_until_its_removal_is_read_back() {
    let [mut primary, mut second, _] = cluster();
    let pushed = ticket(push(&mut primary, counting(1, &[5])));
    replicate(&mut primary, &mut second);
    assert_eq!(primary.settle(&pushed, Contact::Leased), CommitStatus::Pending);
    // A route with an older set version changes nothing.
    primary.on_route(&route(1, 0, 1, &[1, 2]));
    assert_eq!(primary.settle(&pushed, Contact::Leased), CommitStatus::Pending);
    primary.on_route(&route(1, 2, 1, &[1, 2]));
    assert!(acknowledged(&primary, &pushed));
    primary.on_route(&route(1, 1, 1, &[1, 2, 3]));
    let next = ticket(push(&mut primary, counting(2, &[5])));
    replicate(&mut primary, &mut second);
    assert!(acknowledged(&primary, &next), "an older route adds no replica");
}

#[test]
fn promotion_completes_once_unresponsive_replica_is_removed() {
    let view = view(1, route(1, 1, 1, &[1, 2]));
    let mut candidate = replica(server(1), &view);
    assert!(matches!(candidate.role(), Role::Promoting(_)));
    candidate.on_route(&route(1, 2, 1, &[1]));
    assert!(matches!(candidate.role(), Role::Primary(_)));
}

#[test]
fn replica_missing_from_the_route_is_removed() {
    let [mut primary, mut backup] = cluster();
    let pushed = ticket(push(&mut primary, counting(1, &[5])));
    backup.take_effects();
    backup.on_route(&route(1, 2, 1, &[1]));
    assert!(matches!(backup.role(), Role::Removed) && backup.take_effects().removed);
    assert!(backup.fence(PrimaryEpoch(2), server(3)).not_ready);
    primary.on_route(&route(2, 3, 2, &[2]));
    assert!(matches!(primary.settle(&pushed, Contact::Leased), CommitStatus::NotServed(_)));
    assert!(matches!(push(&mut primary, counting(2, &[5])), PushOutcome::NotServed(_)));
}

#[test]
fn diverged_replica_does_not_count_toward_commit() {
    let [mut primary, _] = cluster();
    let pushed = ticket(push(&mut primary, counting(1, &[5])));
    let ahead = Lsn::new(PrimaryEpoch(1), 99);
    let ack = Ack { epoch: PrimaryEpoch(1), last: ahead, not_ready: false, diverged: false };
    let diverged = Diverged { replica: server(2), last: ahead };
    assert_eq!(primary.acked(server(2), ack), Err(diverged));
    assert_eq!(primary.settle(&pushed, Contact::Leased), CommitStatus::Pending);
    let mut candidate = replica(server(1), &view(1, route(3, 1, 1, &[1, 2])));
    let ahead_result = FenceResult {
        epoch: PrimaryEpoch(3),
        last: Lsn::new(PrimaryEpoch(1), 1),
        not_ready: false,
    };
    candidate
        .fenced(PrimaryEpoch(3), server(2), ahead_result)
        .expect("the replica is ahead, so its records are fetched");
    assert!(matches!(candidate.promotion(), Promotion::Fetch { .. }));
}

#[test]
fn candidate_accepts_ack_from_a_replica_that_is_ahead() {
    let [mut primary, mut second, mut third] = cluster();
    push(&mut primary, counting(1, &[5]));
    replicate(&mut primary, &mut third);
    second.on_view(view(2, route(2, 2, 2, &[2, 3])));
    let response = third.fence(PrimaryEpoch(2), server(2));
    second.fenced(PrimaryEpoch(2), server(3), response).expect("the histories agree");
    let ack = Ack { epoch: PrimaryEpoch(2), last: third.last(), not_ready: false, diverged: false };
    second.acked(server(3), ack).expect("the replica is ahead, not diverged");
    assert!(matches!(second.promotion(), Promotion::Fetch { .. }));
}

#[test]
fn replica_removed_while_ahead_is_ignored() {
    let [mut primary, mut second, mut third] = cluster();
    push(&mut primary, counting(1, &[5]));
    replicate(&mut primary, &mut third);
    second.on_view(view(2, route(2, 2, 2, &[2, 3])));
    let response = third.fence(PrimaryEpoch(2), server(2));
    // The response arrives too late: the replica was removed, and the candidate serves without its
    // records.
    second.on_route(&route(2, 3, 2, &[2]));
    second.fenced(PrimaryEpoch(2), server(3), response).expect("a removed replica is ignored");
    push(&mut second, counting(1, &[5]));
    let ack = Ack { epoch: PrimaryEpoch(2), last: third.last(), not_ready: false, diverged: false };
    second.acked(server(3), ack).expect("a removed replica is ignored");
    assert_eq!(count(&second, 5), 1.0);
}

#[test]
fn out_of_range_epoch_does_not_depose_the_primary() {
    let [mut primary, _] = cluster();
    let absurd = PrimaryEpoch(u64::MAX);
    let ack = Ack { epoch: absurd, last: Lsn::ZERO, not_ready: false, diverged: false };
    primary.acked(server(2), ack).expect("ignored");
    assert_eq!(primary.fence(absurd, server(2)).epoch, PrimaryEpoch(1));
    assert!(matches!(push(&mut primary, counting(1, &[5])), PushOutcome::Logged(_)));
}

#[test]
fn lost_batch_is_resent_after_rewind() {
    let [mut primary, mut backup] = cluster();
    let pushed = ticket(push(&mut primary, counting(1, &[5])));
    primary
        .batch(server(2), BatchCapacity::EmptyMessage(1000))
        .expect("a batch is sent and then lost");
    replicate(&mut primary, &mut backup);
    assert_eq!(primary.settle(&pushed, Contact::Leased), CommitStatus::Pending);
    primary.rewind(server(2));
    replicate(&mut primary, &mut backup);
    assert!(acknowledged(&primary, &pushed));
}

#[test]
fn ack_from_an_older_epoch_is_ignored() {
    let [mut primary, mut backup] = cluster();
    push(&mut primary, counting(1, &[5]));
    replicate(&mut primary, &mut backup);
    let stale =
        Ack { epoch: PrimaryEpoch(1), last: primary.last(), not_ready: false, diverged: false };
    primary.on_view(view(2, route(3, 2, 1, &[1, 2])));
    primary.acked(server(2), stale).expect("the replica has not diverged");
    assert_eq!(primary.promotion(), Promotion::Fence(vec![server(2)]));
}

#[test]
fn diverged_backup_stops_acknowledging_and_yields_promotion() {
    let [mut primary, mut backup] = cluster();
    push(&mut primary, counting(1, &[5]));
    let batch =
        primary.batch(server(2), BatchCapacity::EmptyMessage(1000)).expect("something to send");
    assert_eq!(batch.check, None, "digests are sent only on request");
    let mut records = owned(&batch.records);
    // Simulate a backup whose arithmetic gives different results.
    if let Body::Push(push) = &mut records[0].body {
        push.updates[0].runs[0].scalars.learning_rate = -2.0;
    }
    let send = |primary: &mut Shard, backup: &mut Shard, batch: Batch, records| {
        let incoming = IncomingBatch { records, ..received(server(1), &batch) };
        let (ack, _) = backup.replicate(incoming, Contact::Leased);
        primary.acked(server(2), ack).expect("the histories agree");
        ack
    };
    let ack = send(&mut primary, &mut backup, batch, records);
    assert!(!ack.diverged && !ack.not_ready, "no digest was compared");
    primary.request_check();
    let pushed = ticket(push(&mut primary, counting(2, &[6])));
    let batch =
        primary.batch(server(2), BatchCapacity::EmptyMessage(1000)).expect("something to send");
    assert_eq!(batch.check.map(|check| check.lsn), Some(pushed.lsn));
    let records = owned(&batch.records);
    let ack = send(&mut primary, &mut backup, batch, records);
    assert!(ack.diverged && ack.not_ready);
    assert_eq!(primary.settle(&pushed, Contact::Leased), CommitStatus::Pending);
    primary.rewind(server(2));
    let batch =
        primary.batch(server(2), BatchCapacity::EmptyMessage(1000)).expect("the batch is resent");
    let records = owned(&batch.records);
    assert!(send(&mut primary, &mut backup, batch, records).diverged, "the backup stays diverged");
    assert!(backup.fence(PrimaryEpoch(2), server(3)).not_ready);
    // A diverged replica does not become the primary while another replica exists.
    backup.on_view(view(2, route(3, 2, 2, &[2, 3])));
    assert_eq!(backup.promotion(), Promotion::Yield(vec![server(3)]));
    backup.on_view(view(3, route(3, 3, 2, &[2])));
    assert_eq!(
        backup.promotion(),
        Promotion::Done,
        "the last replica serves even if it has diverged"
    );
}

#[test]
fn sample_digests_match_on_replicas_and_detect_one_bad_row() {
    let [mut primary, mut backup] = cluster();
    let keys: Vec<u64> = (0..20_000).collect();
    push(&mut primary, push_of(SESSION, 1, vec![rows(COUNTS, 1, &keys, 1.0)]));
    replicate(&mut primary, &mut backup);
    let [mut other, _] = cluster();
    push(&mut other, push_of(SESSION, 1, vec![rows(COUNTS, 1, &keys, 1.0)]));
    // Change one float of one row, then apply identical pushes.
    let Body::Push(mut odd) = Body::Push(counting(2, &[77])) else { return };
    odd.updates = vec![rows(COUNTS, 1, &[77], 1.5)];
    push(&mut primary, counting(2, &[77]));
    push(&mut other, odd);
    let mut seen = 0;
    for sequence in 3..200 {
        push(&mut primary, counting(sequence, &[5]));
        push(&mut other, counting(sequence, &[5]));
        replicate(&mut primary, &mut backup);
        assert_eq!(primary.state().sample_digest(), backup.state().sample_digest());
        seen += u32::from(primary.state().sample_digest() != other.state().sample_digest());
    }
    assert!(
        (10..150).contains(&seen),
        "{seen} of 197 samples include the row; each should cover a fifth of the table"
    );
}

#[test]
fn records_for_lagging_replica_do_not_pin_their_requests() {
    let [mut primary, _] = cluster();
    let keys: Vec<u64> = (0..1000).collect();
    let pins = |primary: &mut Shard, sequence| {
        let pushed = counting(sequence, &keys);
        let Change::Rows { gradients, .. } = &pushed.updates[0].change else { panic!("rows") };
        let message = gradients.clone();
        ticket(push(primary, pushed));
        !message.is_unique()
    };
    assert!(pins(&mut primary, 1), "a short log is not worth copying");
    let first_detached = (2..100).find(|&sequence| !pins(&mut primary, sequence));
    assert!(first_detached.is_some_and(|sequence| sequence < 10), "{first_detached:?}");
}
