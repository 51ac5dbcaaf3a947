//! Rolling a shard back to a checkpoint while its sessions stay open (docs/internals/protocol.md
//! 8.5).

use downpour_core::cluster::checkpoint::Rollback;
use downpour_core::id::PrimaryEpoch;
use downpour_proto::v1::snapshot_chunk::Chunk;

use super::fixture::*;
use super::*;
use crate::shard::PushContext;
use crate::shard::snapshot_loader::Loader;

/// Takes a snapshot of `shard` and loads it into a new state.
pub(super) fn snapshot_state(shard: &mut Shard) -> ShardState {
    let snapshot = shard.open_snapshot(Lsn::ZERO).expect("the shard is serving");
    let mut loader = Loader::new(shard.state().identity());
    loop {
        let chunk = shard.read_snapshot(snapshot, 1 << 20).expect("the snapshot is open");
        let end = matches!(chunk, Chunk::End(_));
        loader.load(chunk).expect("the chunk is valid");
        if end {
            shard.close_snapshot(snapshot);
            return loader.finish().expect("the snapshot is complete");
        }
    }
}

/// Returns a view in which shard 0 is rolled back to a checkpoint and starts on `node` in epoch 3.
fn rolled_back_to(node: u32) -> Arc<JobView> {
    changed(&view(2, route(3, 2, node, &[node])), |view| {
        let uri = "file:///x".into();
        let job = "job".into();
        let checkpoint = "a".into();
        let shards = [(ShardId(0), PrimaryEpoch(3))].into();
        view.requests.add_rollback(Rollback { uri, job, checkpoint, shards });
    })
}

#[test]
fn old_state_is_dropped_if_epoch_is_seen_before_rollback() {
    let [mut old] = cluster::<1>();
    ticket(push(&mut old, counting(1, &[5])));
    let ack = Ack { epoch: PrimaryEpoch(3), last: Lsn::ZERO, not_ready: true, diverged: false };
    old.acked(server(2), ack).expect("the ack reports no position");
    assert_eq!(old.epoch(), PrimaryEpoch(3));
    old.on_view(rolled_back_to(1));
    assert!(matches!(old.role(), Role::Removed));
    assert!(
        old.epoch() < PrimaryEpoch(3),
        "otherwise the state loaded for that epoch would be rejected"
    );
}

#[test]
fn sequence_numbers_from_before_a_rollback_are_invalid() {
    let [mut old] = cluster::<1>();
    for sequence in 1..=2 {
        ticket(push(&mut old, counting(sequence, &[5])));
    }
    let checkpoint = snapshot_state(&mut old);
    for sequence in 3..=4 {
        ticket(push(&mut old, counting(sequence, &[5])));
    }
    let view = rolled_back_to(2);
    let mut shard =
        Shard::restored(server(2), ShardId(0), LOG_BYTES_MAX, Arc::clone(&view), checkpoint);
    assert!(matches!(shard.role(), Role::Primary(_)));
    assert_eq!(shard.state().rollback_epoch(), PrimaryEpoch(3));
    assert_eq!(
        shard.last(),
        Lsn::new(PrimaryEpoch(3), 1),
        "the epoch's first record marks the rollback"
    );

    let epoch = PrimaryEpoch(3);
    let rollback_epoch = PrimaryEpoch(3);
    let stale = context(epoch, 1);
    for sequence in [1, 3, 5] {
        let outcome = shard.push(stale, counting(sequence, &[5]), Contact::Leased, u64::MAX);
        assert_eq!(outcome, PushOutcome::Gap { expected: 3, rollback_epoch }, "{sequence}");
    }
    let now = PushContext { rollback_epoch, ..stale };
    ticket(shard.push(now, counting(3, &[5]), Contact::Leased, u64::MAX));
    assert!(ticket(shard.push(now, counting(2, &[5]), Contact::Leased, u64::MAX)).duplicate);

    let restored = snapshot_state(&mut shard);
    assert_eq!(restored.rollback_epoch(), rollback_epoch, "snapshots carry the rollback epoch");
    assert_eq!(restored.digest(), shard.state().digest());

    // Apply the same view to a replica that still has older state in memory. The epoch must not
    // start from that state.
    let named_again = changed(&view, |view| {
        view.shards[0].primary = Some(server(1));
        view.shards[0].in_sync = vec![server(1)];
    });
    // The replica had requested a change when it was partitioned, and reads the route back before
    // it gets the view.
    let read_back = named_again.shards[0].clone();
    old.on_route(&read_back);
    assert_eq!(
        old.epoch(),
        PrimaryEpoch(1),
        "the new epoch may be served only from the checkpoint"
    );
    old.on_view(named_again);
    assert!(matches!(old.role(), Role::Removed));
}
