//! Pushes whose new keys do not fit (docs/internals/protocol.md 2.2).

use downpour_core::protocol::dedup::{Rejection, RejectionReason};
use downpour_core::protocol::marks::TaskStep;

use super::eviction::{send, set};
use super::fixture::*;
use crate::shard::state::RejectedNewKeys;
use crate::shard::{Contact, Shard};
use crate::storage::record::Push;

/// The memory of one row of [`COUNTS`].
const ROW_BYTES: u64 = 16 + 4 + 8;

#[test]
fn step_without_memory_can_be_trained_again() {
    let [mut primary, mut backup] = cluster();
    let step = |shard: &mut Shard, rows, keys: &[u64], headroom| {
        let sequence = shard.state().dedup_table().next(SESSION);
        let steps = vec![TaskStep { run: 1, task: 0, rows, floor: 0 }];
        let push = Push { steps, ..counting(sequence, keys) };
        ticket(shard.push(context(shard.epoch(), 1), push, Contact::Leased, headroom)).rejection
    };
    let counts = |shard: &Shard| [1, 5, 7].map(|key| count(shard, key));
    let rejection = Some(Rejection { reason: RejectionReason::OutOfMemory, variable: COUNTS });
    assert_eq!(step(&mut primary, 1, &[5], ROW_BYTES), None);
    assert_eq!(step(&mut primary, 2, &[1, 5, 7], ROW_BYTES), rejection);
    let rejected_keys = primary.take_effects().rejected_keys;
    assert_eq!(rejected_keys, Some(RejectedNewKeys { keys: 1, first: (COUNTS, 7) }));
    assert_eq!(step(&mut primary, 3, &[5], u64::MAX), rejection, "its mark would hide step 2");
    assert_eq!(counts(&primary), [0.0, 1.0, 0.0]);
    let repeat = ticket(push(&mut primary, counting(2, &[7])));
    assert_eq!((repeat.duplicate, repeat.rejection), (true, rejection));

    assert_eq!(send(&mut primary, Vec::new(), 0), None);
    assert_eq!(step(&mut primary, 2, &[1, 5, 7], u64::MAX), None);
    assert_eq!(step(&mut primary, 3, &[5], 0), None, "known keys need no memory");
    assert_eq!(counts(&primary), [1.0, 3.0, 1.0]);
    replicate(&mut primary, &mut backup);
    assert_eq!(encoded(&primary), encoded(&backup));
    assert_eq!(backup.state().row_updates.dropped, 0);
}

#[test]
fn table_with_nothing_to_evict_loses_only_new_keys() {
    let [mut primary, mut backup] = cluster();
    set(&mut primary, COUNTS, "eviction=lru");
    let counted = |keys: &[u64]| vec![rows(COUNTS, 1, keys, 1.0)];
    assert_eq!(send(&mut primary, counted(&[5, 9]), u64::MAX), None);
    let rejection = Some(Rejection { reason: RejectionReason::MemoryLimit, variable: COUNTS });
    assert_eq!(send(&mut primary, counted(&[1, 5, 7, 9, 11]), ROW_BYTES), rejection);
    let rejected_keys = primary.take_effects().rejected_keys;
    assert_eq!(rejected_keys, Some(RejectedNewKeys { keys: 2, first: (COUNTS, 7) }));
    assert_eq!(send(&mut primary, counted(&[1, 5]), 0), None);
    assert_eq!([1, 5, 7, 9, 11].map(|key| count(&primary, key)), [2.0, 3.0, 0.0, 2.0, 0.0]);
    replicate(&mut primary, &mut backup);
    assert_eq!(encoded(&primary), encoded(&backup));
    let updates = backup.state().row_updates;
    assert_eq!((updates.dropped, updates.total), (2, 9));
}
