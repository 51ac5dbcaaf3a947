//! Assignments and scans (docs/internals/protocol.md 2.10).

use std::collections::BTreeMap;

use downpour_core::id::VariableId;
use downpour_core::model::tensor_bytes::floats;
use downpour_core::protocol::dedup::RejectionReason;
use downpour_proto::tensor::Keys;

use super::fixture::*;
use crate::shard::{Contact, Shard};
use crate::storage::record::{Change, Update};

const WEIGHTS: (u32, Option<u64>) = (0, None);

/// Pushes one update as the session's next push, and returns the reason if it is rejected.
fn send(shard: &mut Shard, update: Update) -> Option<RejectionReason> {
    let sequence = shard.state().dedup_table().next(SESSION);
    let pushed = push(shard, push_of(SESSION, sequence, vec![update]));
    ticket(pushed).rejection.map(|rejection| rejection.reason)
}

/// Returns all floats of a variable, with the optimizer state, and its step count.
fn stored(shard: &Shard, variable: VariableId) -> (Vec<f32>, Option<u64>) {
    let page = shard.state().scan(variable, 0, 1 << 20, &Default::default()).unwrap().page.unwrap();
    (floats(&page.values).collect(), page.steps)
}

#[test]
fn assignment_replaces_weights_and_state_on_every_replica() {
    let [mut primary, mut backup] = cluster();
    assert_eq!(send(&mut primary, rows(EMBEDDING, 3, &[5], 1.0)), None);
    let linear = stored(&primary, EMBEDDING).0[0];
    assert_eq!(send(&mut primary, assignment(EMBEDDING, &[5], &[1.0, 2.0], (1, None))), None);
    let reset = vec![linear, 1.0, 2.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0];
    assert_eq!(stored(&primary, EMBEDDING), (reset, Some(1)));
    assert_eq!(send(&mut primary, assignment(EMBEDDING, &[5], &[3.0; 9], (0, Some(40)))), None);
    assert_eq!(stored(&primary, EMBEDDING), (vec![3.0; 9], Some(40)));

    assert_eq!(send(&mut primary, assignment(DENSE, &[2], &[4.0; 15], (0, Some(9)))), None);
    assert_eq!(stored(&primary, DENSE), (vec![4.0; 15], Some(9)));
    assert_eq!(send(&mut primary, assignment(DENSE, &[2], &[5.0; 5], WEIGHTS)), None);
    assert_eq!(stored(&primary, DENSE).0, [[5.0; 5], [0.0; 5], [0.0; 5]].concat());
    replicate(&mut primary, &mut backup);
    assert_eq!(encoded(&primary), encoded(&backup));
}

#[test]
fn assignment_can_keep_the_optimizer_state_of_rows() {
    let keeping = |mut update: Update| {
        if let Change::Assignment(assignment) = &mut update.change {
            assignment.keeps_state = true;
        }
        update
    };
    let [mut primary, mut backup] = cluster();
    assert_eq!(send(&mut primary, rows(EMBEDDING, 3, &[5], 1.0)), None);
    let mut expected = stored(&primary, EMBEDDING).0;
    expected[..3].fill(7.0);
    // Key 6 is new, so it starts with the initial state.
    expected.extend([7.0, 7.0, 7.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0]);
    let update = keeping(assignment(EMBEDDING, &[5, 6], &[7.0; 6], WEIGHTS));
    assert_eq!(send(&mut primary, update), None);
    assert_eq!(stored(&primary, EMBEDDING).0, expected);
    for update in [
        assignment(EMBEDDING, &[5], &[3.0; 9], (0, Some(40))),
        assignment(DENSE, &[2], &[5.0; 5], WEIGHTS),
    ] {
        assert_eq!(send(&mut primary, keeping(update)), Some(RejectionReason::WrongShape));
    }
    replicate(&mut primary, &mut backup);
    assert_eq!(encoded(&primary), encoded(&backup));
}

#[test]
fn repeated_assignment_does_not_undo_later_updates() {
    let [mut shard] = cluster();
    let assign = || push_of(SESSION, 1, vec![assignment(COUNTS, &[5], &[10.0], WEIGHTS)]);
    ticket(push(&mut shard, assign()));
    ticket(push(&mut shard, counting(2, &[5])));
    assert!(ticket(push(&mut shard, assign())).duplicate);
    assert_eq!(count(&shard, 5), 11.0);
}

#[test]
fn invalid_assignment_is_rejected_entirely() {
    let [mut shard] = cluster();
    let not_finite = assignment(COUNTS, &[1, 2], &[1.0, f32::NAN], WEIGHTS);
    assert_eq!(send(&mut shard, not_finite), Some(RejectionReason::NotFinite));
    for wrong in [
        assignment(EMBEDDING, &[], &[], WEIGHTS),
        assignment(EMBEDDING, &[1], &[1.0; 3], (1, None)),
        assignment(EMBEDDING, &[1], &[1.0; 9], WEIGHTS),
        assignment(EMBEDDING, &[1], &[1.0; 3], (0, Some(1))),
        assignment(EMBEDDING, &[1, 2], &[1.0; 5], WEIGHTS),
        assignment(DENSE, &[2], &[1.0; 8], WEIGHTS),
        assignment(DENSE, &[0], &[1.0; 8], (1, None)),
        assignment(DENSE, &[1 << 32], &[1.0; 8], WEIGHTS),
    ] {
        assert_eq!(send(&mut shard, wrong), Some(RejectionReason::WrongShape));
    }
    assert_eq!((shard.state().rows(), stored(&shard, DENSE).0.len()), (0, 0));
}

#[test]
fn assignment_at_the_memory_limit_changes_only_known_keys() {
    let [mut shard] = cluster();
    ticket(push(&mut shard, counting(1, &[5])));
    let assign = push_of(SESSION, 2, vec![assignment(COUNTS, &[4, 5], &[8.0, 9.0], WEIGHTS)]);
    let pushed = ticket(shard.push(context(shard.epoch(), 1), assign, Contact::Leased, 0));
    assert_eq!(pushed.rejection.unwrap().reason, RejectionReason::MemoryLimit);
    assert_eq!((count(&shard, 4), count(&shard, 5)), (0.0, 9.0));
}

#[test]
fn scan_lists_each_row_once_across_replicas_and_growth() {
    let mut shards = cluster::<2>();
    let keys: Vec<u64> = (0..5000).collect();
    assert_eq!(send(&mut shards[0], rows(COUNTS, 1, &keys, 1.0)), None);
    let (mut seen, mut cursor, mut pages) = (BTreeMap::<u64, u32>::new(), Some(0), 0);
    while let Some(at) = cursor {
        pages += 1;
        let new: Vec<u64> = (0..50).map(|key| 5000 + 50 * pages + key).collect();
        let [primary, backup] = &mut shards;
        assert_eq!(send(primary, rows(COUNTS, 1, &new, 1.0)), None);
        replicate(primary, backup);
        let response =
            shards[pages as usize % 2].state().scan(COUNTS, at, 4096, &Default::default()).unwrap();
        let page = response.page.unwrap();
        Keys::trusted(&page.keys).iter().for_each(|key| *seen.entry(key).or_default() += 1);
        cursor = response.next;
    }
    assert!(pages > 10 && seen.values().all(|&times| times == 1));
    assert!(keys.iter().all(|key| seen.contains_key(key)));
}
