//! Adding a replica while pushes continue (docs/internals/protocol.md 3.2, 3.4 and 6).

use downpour_core::id::Lsn;
use downpour_proto::v1::RetryReason;

use super::*;
use crate::shard::snapshot_loader::Loader;
use crate::shard::{Proposal, SnapshotTransfer};

fn with_learner(mut route: ShardRoute, node: u32) -> ShardRoute {
    route.learner = Some(server(node));
    route
}

/// Reads a snapshot to the end, calling `between` after each chunk.
fn read(
    primary: &mut Shard,
    transfer: SnapshotTransfer,
    mut between: impl FnMut(&mut Shard),
) -> ShardState {
    let mut loader = Loader::new(primary.state().identity());
    loop {
        let chunk = primary.read_snapshot(transfer.snapshot, 64).expect("the snapshot is open");
        if loader.load(chunk).expect("the chunk is valid") {
            return loader.finish().expect("the snapshot is complete");
        }
        between(primary);
    }
}

fn install(transfer: SnapshotTransfer, view: &Arc<JobView>, state: ShardState) -> Shard {
    let version = (transfer.epoch, transfer.set_version);
    Shard::new_learner(transfer.server, LOG_BYTES_MAX, Arc::clone(view), state, version)
}

/// Returns a sole primary with some pushes applied, whose route names server 2 as the learner at
/// set version 3.
fn alone() -> (Shard, Arc<JobView>) {
    let [mut primary] = cluster();
    let values = Change::Values(blocks(&[0, 1, 2], 21, 2.0));
    ticket(push(&mut primary, push_of(SessionId(9), 1, vec![update(DENSE, values)])));
    for sequence in 1..=20 {
        ticket(push(&mut primary, counting(sequence, &[5, sequence + 100])));
    }
    let view = view(2, with_learner(route(1, 3, 1, &[1]), 2));
    primary.on_view(Arc::clone(&view));
    (primary, view)
}

/// Like `alone`, after the learner has loaded the snapshot.
fn with_loaded_learner() -> (Shard, Shard, Arc<JobView>) {
    let (mut primary, view) = alone();
    let transfer = primary.start_transfer().expect("the route names a learner");
    let state = read(&mut primary, transfer, |_| ());
    let learner = install(transfer, &view, state);
    primary.finish_transfer(transfer.snapshot);
    (primary, learner, view)
}

fn proposed() -> Option<Proposal> {
    Some(Proposal { epoch: PrimaryEpoch(1), set_version: 3, server: server(2) })
}

#[test]
fn learner_gets_snapshot_and_log_without_blocking_pushes() {
    let (mut primary, view) = alone();
    assert!(primary.take_effects().send_snapshot);
    let transfer = primary.start_transfer().expect("the route names a learner");
    assert_eq!(primary.start_transfer(), None, "the transfer starts only once");
    let mut sequence = 20;
    let state = read(&mut primary, transfer, |primary| {
        sequence += 1;
        let pushed = ticket(push(primary, counting(sequence, &[5, sequence])));
        assert!(acknowledged(primary, &pushed));
    });
    assert!(sequence > 30);
    let mut learner = install(transfer, &view, state);
    assert!(matches!(learner.role(), Role::Learner));
    assert!(learner.last() < primary.last());
    primary.finish_transfer(transfer.snapshot);
    replicate(&mut primary, &mut learner);
    assert_eq!(encoded(&primary), encoded(&learner));
    assert!(primary.take_effects().propose);
    assert_eq!(primary.proposal(), proposed());
    // The addition is committed, and both replicas read it back.
    let with_it = view_of(&view, route(1, 4, 1, &[1, 2]));
    primary.on_view(Arc::clone(&with_it));
    learner.on_view(with_it);
    assert!(matches!(learner.role(), Role::Backup) && primary.learner().is_none());
    let pushed = ticket(push(&mut primary, counting(sequence + 1, &[5])));
    assert_eq!(
        primary.settle(&pushed, Contact::Late),
        CommitStatus::Pending,
        "a primary with a backup needs no lease"
    );
    replicate(&mut primary, &mut learner);
    assert_eq!(primary.settle(&pushed, Contact::Late), CommitStatus::Acknowledged);
    // The new replica can become the primary, and it recognizes the session's duplicates.
    learner
        .on_view(changed(&view, |view| (view.version, view.shards[0]) = (9, route(2, 5, 2, &[2]))));
    assert!(ticket(push(&mut learner, counting(sequence + 1, &[5]))).duplicate);
}

fn view_of(view: &Arc<JobView>, route: ShardRoute) -> Arc<JobView> {
    changed(view, |view| (view.version, view.shards[0]) = (view.version + 1, route))
}

#[test]
fn proposed_learner_is_waited_for_until_outcome_is_read_back() {
    let (mut primary, mut learner, _) = with_loaded_learner();
    assert_eq!(primary.proposal(), proposed());
    let pushed = ticket(push(&mut primary, counting(21, &[5])));
    assert_eq!(
        primary.settle(&pushed, Contact::Leased),
        CommitStatus::Pending,
        "the learner may already be in sync"
    );
    primary.drop_learner(|_| true);
    primary.on_route(&with_learner(route(1, 3, 1, &[1]), 2));
    primary.on_route(&route(1, 2, 1, &[1]));
    assert_eq!(
        primary.settle(&pushed, Contact::Leased),
        CommitStatus::Pending,
        "the known set is no newer than the proposal"
    );
    assert_eq!(primary.proposal(), proposed(), "the proposal is repeated");
    // A newer set without the learner means that the proposal can no longer succeed.
    primary.on_route(&route(1, 4, 1, &[1]));
    assert!(acknowledged(&primary, &pushed));
    assert_eq!(primary.proposal(), None);
    replicate(&mut primary, &mut learner);
    assert_eq!(count(&learner, 5), 20.0, "nothing is sent to a dropped learner");
}

#[test]
fn proposal_is_repeated_on_the_new_set_version() {
    let [mut primary, mut second] = cluster();
    primary.on_route(&with_learner(route(1, 2, 1, &[1, 2]), 3));
    let transfer = primary.start_transfer().expect("the route names a learner");
    read(&mut primary, transfer, |_| ());
    primary.finish_transfer(transfer.snapshot);
    assert_eq!(primary.proposal().map(|one| one.set_version), Some(2));
    let pushed = ticket(push(&mut primary, counting(1, &[5])));
    replicate(&mut primary, &mut second);
    primary.on_route(&with_learner(route(1, 3, 1, &[1]), 3));
    assert_eq!(
        primary.settle(&pushed, Contact::Leased),
        CommitStatus::Pending,
        "the learner is still waited for"
    );
    assert_eq!(primary.proposal().map(|one| one.set_version), Some(3));
}

#[test]
fn transfer_restarts_after_a_skipped_set_version() {
    let (mut primary, mut learner, view) = with_loaded_learner();
    // The learner becomes unreachable and then recovers, giving set versions 4 and 5. The learner
    // sees both, and the primary sees only version 5.
    learner.on_view(view_of(&view, route(1, 4, 1, &[1])));
    assert!(matches!(learner.role(), Role::Removed));
    primary.take_effects();
    primary.on_route(&with_learner(route(1, 5, 1, &[1]), 2));
    assert_eq!(primary.proposal(), None, "the learner has dropped its state");
    assert!(primary.take_effects().send_snapshot && primary.start_transfer().is_some());
}

#[test]
fn uncommitted_learner_counts_for_neither_lease_nor_min_in_sync() {
    let (mut primary, mut learner, view) = with_loaded_learner();
    assert_eq!(primary.proposal(), proposed());
    let pushed = ticket(push(&mut primary, counting(21, &[5])));
    replicate(&mut primary, &mut learner);
    let no_lease = NotServed::Retry(RetryReason::NoLease);
    assert_eq!(primary.settle(&pushed, Contact::Late), CommitStatus::NotServed(no_lease));
    assert!(acknowledged(&primary, &pushed));
    let strict = changed(&view, |view| view.spec.min_in_sync = 2);
    primary.on_view(Arc::clone(&strict));
    assert_eq!(push(&mut primary, counting(22, &[5])), retry(RetryReason::TooFewInSync));
    primary.on_view(view_of(&strict, route(1, 4, 1, &[1, 2])));
    ticket(push(&mut primary, counting(22, &[5])));
}

#[test]
fn learner_is_proposed_only_after_it_has_caught_up() {
    let (mut primary, view) = alone();
    let transfer = primary.start_transfer().expect("the route names a learner");
    let state = read(&mut primary, transfer, |_| ());
    let mut learner = install(transfer, &view, state);
    ticket(push(&mut primary, counting(21, &[5])));
    primary.finish_transfer(transfer.snapshot);
    let pushed = ticket(push(&mut primary, counting(22, &[5])));
    assert_eq!(
        primary.settle(&pushed, Contact::Leased),
        CommitStatus::Pending,
        "a learner that has nearly caught up is waited for"
    );
    assert_eq!(primary.proposal(), None);
    replicate(&mut primary, &mut learner);
    assert_eq!(primary.proposal(), proposed());
}

#[test]
fn learner_is_not_proposed_until_snapshot_lsn_is_committed() {
    // The other replicas could not get earlier records from the learner, whose log starts at the
    // snapshot.
    let [mut primary, mut second] = cluster();
    ticket(push(&mut primary, counting(1, &[5])));
    primary.on_route(&with_learner(route(1, 2, 1, &[1, 2]), 3));
    let transfer = primary.start_transfer().expect("the route names a learner");
    read(&mut primary, transfer, |_| ());
    primary.finish_transfer(transfer.snapshot);
    assert_eq!(primary.proposal(), None);
    replicate(&mut primary, &mut second);
    assert!(primary.proposal().is_some());
}

#[test]
fn learner_log_does_not_pin_requests() {
    let (mut primary, _) = alone();
    primary.start_transfer().expect("the route names a learner");
    let message = raw_keys(&[5, 6, 7]);
    let one = rows(COUNTS, 1, &[5], 1.0);
    let (_, gradients) = one.change.rows().expect("rows");
    let change = Change::Rows { keys: message.slice(..8), gradients: gradients.clone() };
    ticket(push(&mut primary, push_of(SESSION, 21, vec![update(COUNTS, change)])));
    assert!(primary.learner().is_some() && primary.log_size().1 > 0);
    assert!(message.is_unique());
}

#[test]
fn lagging_learner_is_dropped_and_restarted_without_blocking() {
    let [mut primary, mut second] = cluster();
    primary.on_route(&with_learner(route(1, 2, 1, &[1, 2]), 3));
    let transfer = primary.start_transfer().expect("the route names a learner");
    primary.take_effects();
    let keys: Vec<u64> = (0..LOG_BYTES_MAX as u64 / 16).collect();
    let mut sequence = 0;
    while primary.learner().is_some() {
        sequence += 1;
        let pushed = ticket(push(&mut primary, counting(sequence, &keys)));
        replicate(&mut primary, &mut second);
        assert!(acknowledged(&primary, &pushed));
    }
    assert!(sequence > 3);
    assert_eq!(
        primary.read_snapshot(transfer.snapshot, 100),
        Err(crate::storage::snapshot::SnapshotClosed)
    );
    assert_eq!(primary.log_size(), (0, 0));
    assert!(primary.take_effects().send_snapshot && primary.start_transfer().is_some());
}

#[test]
fn sole_primary_accepts_pushes_after_dropping_its_learner() {
    let [mut primary] = cluster();
    primary.on_route(&with_learner(route(1, 2, 1, &[1]), 2));
    primary.start_transfer().expect("the route names a learner");
    // A single record reaches the log limit.
    let keys: Vec<u64> = (0..LOG_BYTES_MAX as u64 / 8).collect();
    let mut sequence = 0;
    while primary.learner().is_some() {
        sequence += 1;
        ticket(push(&mut primary, counting(sequence, &keys)));
    }
    assert_eq!(primary.log_size(), (0, 0));
    ticket(push(&mut primary, counting(sequence + 1, &keys)));
}

#[test]
fn transfer_becomes_urgent_well_before_the_lag_limit() {
    let [mut primary] = cluster();
    primary.on_route(&with_learner(route(1, 2, 1, &[1]), 2));
    primary.start_transfer().expect("the route names a learner");
    // None of these keys existed when the transfer started, so nothing is saved for the snapshot.
    let keys: Vec<u64> = (0..LOG_BYTES_MAX as u64 / 16).collect();
    let urgent_after = (1..=5).find(|&sequence| {
        ticket(push(&mut primary, counting(sequence, &keys)));
        primary.transfer_is_urgent()
    });
    assert!(urgent_after.is_some_and(|pushes| pushes > 1), "{urgent_after:?}");
    assert!(!primary.snapshot_backlog_high() && primary.learner().is_some());
}

#[test]
fn learner_serves_neither_clients_nor_candidates() {
    let (_, mut learner, view) = with_loaded_learner();
    assert!(matches!(push(&mut learner, counting(21, &[5])), PushOutcome::NotServed(_)));
    assert!(learner.read(PrimaryEpoch(1), Contact::Leased).is_err());
    assert!(learner.fence(PrimaryEpoch(2), server(3)).not_ready);
    assert!(learner.fetch(PrimaryEpoch(2), Lsn::ZERO, 100).is_err());
    // The learner adopted the epoch, and takes the role that the epoch's committed set gives it.
    learner.on_view(view_of(&view, route(2, 4, 3, &[2, 3])));
    assert!(!learner.fence(PrimaryEpoch(2), server(3)).not_ready);
}

#[test]
fn only_a_newer_view_without_the_learner_removes_it() {
    let (_, mut learner, view) = with_loaded_learner();
    learner.on_view(view_of(&view, route(1, 2, 1, &[1])));
    assert!(matches!(learner.role(), Role::Learner));
    learner.on_view(view_of(&view, route(1, 4, 1, &[1])));
    assert!(matches!(learner.role(), Role::Removed) && learner.take_effects().removed);
}

#[test]
fn transfer_ends_with_the_primary_epoch() {
    let (mut primary, learner, _) = with_loaded_learner();
    primary.fence(PrimaryEpoch(2), server(3));
    assert!(primary.learner().is_none() && !primary.needs_transfer());
    assert!(matches!(learner.role(), Role::Learner));
    let (mut primary, _) = alone();
    let transfer = primary.start_transfer().expect("the route names a learner");
    primary.fence(PrimaryEpoch(2), server(3));
    assert_eq!(
        primary.read_snapshot(transfer.snapshot, 100),
        Err(crate::storage::snapshot::SnapshotClosed)
    );
    primary.finish_transfer(transfer.snapshot);
    assert!(primary.learner().is_none());
}
