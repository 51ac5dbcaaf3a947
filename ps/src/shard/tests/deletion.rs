//! Deletions (docs/internals/protocol.md 2.23).

use downpour_core::id::{SessionId, VariableId};
use downpour_core::model::item_set;
use downpour_core::model::optimizer::Count;
use downpour_core::model::spec::Variable;
use downpour_core::protocol::claims::Hold;
use downpour_core::protocol::clocks::Round;
use downpour_core::protocol::dedup::RejectionReason;
use downpour_proto::convert::validate::LOOKUP_KEYS_MAX;
use downpour_proto::tensor::Keys;
use downpour_proto::v1;

use super::eviction::{revise, save, send, set, settle};
use super::fixture::*;
use crate::shard::snapshot_loader::Loader;
use crate::shard::state::ShardState;
use crate::shard::{Contact, DeleteContext, DeleteRefused, PushContext, Shard, Ticket};
use crate::storage::record::{Body, Change, Update};

const HOUR: u64 = 3600;

fn now(shard: &Shard) -> u64 {
    shard.view.sessions.revision()
}

/// Asks for a deletion in the session that [`end`] will close.
fn begin(shard: &mut Shard, id: VariableId, keys: &[u64]) -> Result<(Ticket, u64), DeleteRefused> {
    let session = shard.view.sessions.high_water.max(SESSION.0) + 1;
    let deletion =
        v1::Deletion { variable: id.0, keys: raw_keys(keys), session, ..Default::default() };
    let context = DeleteContext { epoch: shard.epoch(), view_version: 1, holds_model: false };
    shard.delete(context, deletion, Contact::Leased)
}

fn end(shard: &mut Shard) {
    shard.on_view(changed(&shard.view, |view| {
        view.sessions.high_water = view.sessions.high_water.max(SESSION.0) + 1;
        view.sessions.open.insert(SESSION);
    }));
}

pub(super) fn delete(shard: &mut Shard, id: VariableId, keys: &[u64]) -> u64 {
    let (_, rows) = begin(shard, id, keys).expect("the shard is serving");
    end(shard);
    rows
}

/// Pushes the updates of a step that `began` at a revision.
pub(super) fn step(shard: &mut Shard, began: u64, updates: Vec<Update>) -> Ticket {
    let push = push_of(SESSION, shard.state().dedup_table().next(SESSION), updates);
    let context = PushContext { began, ..context(shard.epoch(), 1) };
    ticket(shard.push(context, push, Contact::Leased, u64::MAX))
}

fn add(shard: &mut Shard, began: u64, keys: &[u64]) {
    assert_eq!(step(shard, began, vec![rows(COUNTS, 1, keys, 1.0)]).rejection, None);
}

fn counts<const N: usize>(shard: &Shard) -> [f32; N] {
    std::array::from_fn(|key| count(shard, key as u64))
}

fn status(shard: &Shard, id: VariableId, key: u64) -> v1::RowStatus {
    shard.state().table_with(id, Keys::trusted(&[])).expect("a table").inspect(key, 999)
}

/// Returns a sole primary with the state of `shard`, as a learner or a checkpoint has it.
fn copy(shard: &mut Shard, is_checkpoint: bool) -> Shard {
    let state = state_of(shard, is_checkpoint);
    serve(shard, state, is_checkpoint)
}

fn state_of(shard: &mut Shard, is_checkpoint: bool) -> ShardState {
    let mut loader = Loader::new(shard.state().identity());
    let open = if is_checkpoint { Shard::open_checkpoint } else { Shard::open_snapshot };
    let snapshot = open(shard, loader.at()).expect("the shard is serving");
    while !loader.load(shard.read_snapshot(snapshot, 64).expect("open")).expect("valid") {}
    loader.finish().expect("complete")
}

/// Returns a sole primary that has `state`, and the present view of `shard`.
fn serve(shard: &Shard, state: ShardState, is_checkpoint: bool) -> Shard {
    let view = changed(&shard.view, |view| view.shards[0] = route(9, 9, 2, &[2]));
    // Unlike the state of a checkpoint, that of a learner knows all of its deletions.
    let known = state.deletions.clone();
    let mut served = Shard::restored(server(2), shard.id(), LOG_BYTES_MAX, view, state);
    if !is_checkpoint {
        served.state.deletions = known;
    }
    served
}

#[test]
fn only_steps_from_after_a_deletion_train_its_keys() {
    let [mut primary, mut backup] = cluster();
    let before = now(&primary);
    add(&mut primary, before, &[0, 1]);
    let (ticket, rows) = begin(&mut primary, COUNTS, &[1, 2]).expect("served");
    assert!(rows == 1 && !acknowledged(&primary, &ticket));
    add(&mut primary, before, &[0, 1, 2, 3]);
    end(&mut primary);
    replicate(&mut primary, &mut backup);
    assert!(acknowledged(&primary, &ticket));
    assert_eq!(encoded(&backup), encoded(&primary));

    backup.on_view(changed(&primary.view, |view| view.shards[0] = route(2, 2, 2, &[2])));
    let learner = copy(&mut primary, false);
    for mut shard in [backup, learner] {
        add(&mut shard, before, &[0, 1, 2, 4]);
        assert_eq!((counts(&shard), shard.state().rows()), ([3.0, 0.0, 0.0, 1.0, 1.0], 3));
        let after = now(&shard);
        add(&mut shard, after, &[1]);
        add(&mut shard, before, &[1]);
        assert_eq!(count(&shard, 1), 1.0);
    }
}

#[test]
fn repeated_deletion_returns_its_count_and_deletes_nothing() {
    let [mut primary] = cluster();
    add(&mut primary, 0, &[0, 1]);
    assert_eq!(begin(&mut primary, COUNTS, &[0, 1, 2]).map(|(_, rows)| rows), Ok(2));
    step(&mut primary, 1, vec![assignment(COUNTS, &[1], &[5.0], (0, None))]);
    assert_eq!(begin(&mut primary, COUNTS, &[0, 1, 2]).map(|(_, rows)| rows), Ok(2));
    assert_eq!(counts(&primary), [0.0, 5.0]);
}

#[test]
fn deletion_is_refused_if_it_is_late_held_or_no_tables() {
    let [mut primary] = cluster();
    assert_eq!(begin(&mut primary, DENSE, &[1]), Err(DeleteRefused::Mismatch));
    end(&mut primary);
    let late = v1::Deletion { variable: 1, keys: raw_keys(&[1]), session: 1, ..Default::default() };
    let context = DeleteContext { epoch: primary.epoch(), view_version: 1, holds_model: true };
    let refused = primary.delete(context, late.clone(), Contact::Leased);
    assert_eq!(refused, Err(DeleteRefused::SessionClosed));
    let hold = Hold { session: SESSION, number: 1 };
    primary.on_view(changed(&primary.view, |view| view.requests.holds.push(hold)));
    assert_eq!(begin(&mut primary, COUNTS, &[1]), Err(DeleteRefused::NotServed));
    assert!(primary.delete(context, v1::Deletion { session: 99, ..late }, Contact::Leased).is_ok());
}

#[test]
fn step_without_its_deleted_rows_is_checked_and_counted() {
    let [mut primary, mut backup] = cluster();
    let before = now(&primary);
    delete(&mut primary, EMBEDDING, &[1]);
    let rejection = step(&mut primary, before, vec![rows(EMBEDDING, 3, &[1], f32::NAN)]).rejection;
    assert_eq!(rejection.map(|rejection| rejection.reason), Some(RejectionReason::NotFinite));
    assert_eq!(step(&mut primary, before, vec![rows(EMBEDDING, 3, &[1], 1.0)]).rejection, None);
    let page = primary.state().scan(EMBEDDING, 0, 1 << 20, &Default::default()).expect("defined");
    assert_eq!(page.page.map(|page| (page.keys.len(), page.steps)), Some((0, Some(1))));
    replicate(&mut primary, &mut backup);
    assert_eq!(encoded(&backup), encoded(&primary));
}

#[test]
fn open_round_and_leads_do_not_bring_a_deleted_row_back() {
    let [mut primary, mut backup] = cluster();
    for _ in 0..3 {
        send(&mut primary, vec![stale(rows(COUNTS, 1, &[0, 1], 1.0), 4)], u64::MAX);
    }
    let gradients = Box::new(rows(COUNTS, 1, &[1, 2, 3], 1.0).change);
    step(&mut primary, 1, vec![update(COUNTS, Change::Contribution { round: 1, gradients })]);
    assert_eq!(delete(&mut primary, COUNTS, &[1, 3]), 1);
    let end = primary.state().resolve_round(Round::new(1, [SESSION].into())).expect("open");
    primary.append(Body::EndRound(end));
    (0..100).for_each(|_| add(&mut primary, 0, &[4]));
    let exists = [0, 1, 2, 3].map(|key| status(&primary, COUNTS, key).exists);
    assert_eq!((exists, count(&primary, 2)), ([true, false, true, false], 1.0));
    replicate(&mut primary, &mut backup);
    assert_eq!(encoded(&backup), encoded(&primary));
}

#[test]
fn deletion_takes_pinned_rows_items_and_admission_counts() {
    const ITEMS: VariableId = VariableId(4);
    let [mut primary] = cluster();
    primary.on_view(changed(&primary.view, |view| {
        let mut items = Variable { id: ITEMS, ..view.variables[2].clone() };
        items.spec.name = item_set::counts_table("counts");
        items.spec.optimizer = Count.into();
        view.variables.push(items);
    }));
    set(&mut primary, COUNTS, "admit_after=3");
    let mut imported = assignment(COUNTS, &[0], &[5.0], (0, None));
    let Change::Assignment(inner) = &mut imported.change else { panic!("an assignment") };
    inner.imported = true;
    step(&mut primary, 0, vec![imported, rows(ITEMS, 3, &[0, 1, 2], 1.0)]);
    (0..2).for_each(|_| add(&mut primary, 0, &[1, 2]));
    assert!(status(&primary, COUNTS, 0).imported);
    let mut loader = Loader::new(primary.state().identity());
    save(&mut primary, &mut loader, |_| {});

    assert_eq!(delete(&mut primary, COUNTS, &[0, 1]), 1);
    step(&mut primary, 1, vec![rows(ITEMS, 3, &[0, 1], 1.0)]);
    assert_eq!([0, 1, 2].map(|key| status(&primary, ITEMS, key).exists), [false, false, true]);
    assert_eq!([0, 1, 2].map(|key| status(&primary, COUNTS, key).count), [0, 0, 2].map(Some));
    assert!(save(&mut primary, &mut loader, |_| {}), "the increment has the same state");
}

#[test]
fn step_older_than_a_forgotten_deletion_creates_no_row() {
    let [mut primary, mut backup] = cluster();
    let before = now(&primary);
    add(&mut primary, before, &[0, 1]);
    let base = primary.last();
    begin(&mut primary, COUNTS, &[1]).expect("served");
    settle(&mut primary, HOUR);
    end(&mut primary);
    settle(&mut primary, HOUR - 1);
    let restored = copy(&mut primary, true);
    assert!(primary.state().has_recent_deletions() && !restored.state().has_recent_deletions());
    settle(&mut primary, HOUR);
    replicate(&mut primary, &mut backup);
    assert!(!backup.state().has_recent_deletions());
    assert!(!backup.state().tables().all(|(_, table)| table.knows_removals_after(base)));

    let learner = copy(&mut primary, false);
    for mut shard in [primary, learner, restored] {
        step(
            &mut shard,
            before,
            vec![rows(COUNTS, 1, &[0, 1, 2], 1.0), rows(EMBEDDING, 3, &[1], 1.0)],
        );
        assert_eq!((counts(&shard), shard.state().rows()), ([2.0, 0.0, 0.0], 2));
        let after = now(&shard);
        add(&mut shard, after, &[1, 2]);
        assert_eq!(counts(&shard), [2.0, 1.0, 1.0]);
    }
}

#[test]
fn deletion_that_ends_after_its_checkpoint_is_not_undone() {
    let [mut primary] = cluster();
    let before = now(&primary);
    add(&mut primary, before, &[0, 1]);
    begin(&mut primary, COUNTS, &[1]).expect("served");
    let saved = state_of(&mut primary, true);
    end(&mut primary);
    let mut loaded = serve(&primary, saved, true);
    let learner = copy(&mut loaded, false);
    for mut shard in [loaded, learner] {
        add(&mut shard, before, &[0, 1]);
        assert_eq!((counts(&shard), shard.state().rows()), ([2.0, 0.0], 1));
        let after = now(&shard);
        add(&mut shard, after, &[1]);
        assert_eq!(counts(&shard), [2.0, 1.0]);
    }
}

#[test]
fn remembered_keys_stay_within_their_memory() {
    let [mut primary] = cluster();
    let mut keys = Vec::from_iter(0..LOOKUP_KEYS_MAX as u64);
    let session = SessionId(SESSION.0 + 1);
    let open = v1::Deletion { keys: raw_keys(&keys), session: session.0, ..Default::default() };
    while primary.state().deletions.has_room_for(&open.keys) {
        primary.state_mut().deletions.add(open.clone());
    }
    let bytes = primary.state().deletions.bytes();
    keys.iter_mut().for_each(|key| *key += 1);
    assert_eq!(begin(&mut primary, COUNTS, &keys), Err(DeleteRefused::NotServed));
    end(&mut primary);
    delete(&mut primary, COUNTS, &keys);
    assert_eq!(primary.state().deletions.bytes(), bytes);
}

#[test]
fn inspection_has_the_age_and_count_that_the_table_keeps() {
    let [mut primary] = cluster();
    add(&mut primary, 0, &[0]);
    assert_eq!(status(&primary, COUNTS, 0), v1::RowStatus { exists: true, ..Default::default() });
    assert_eq!(status(&primary, COUNTS, 1), v1::RowStatus::default());
    set(&mut primary, COUNTS, "expire_after=1h max_rows=100 eviction=lfu");
    for (key, seconds) in [(1, 100), (2, 200), (2, 300), (3, 301)] {
        add(&mut primary, 0, &[key]);
        settle(&mut primary, seconds);
    }
    let found = [1, 2, 3].map(|key| status(&primary, COUNTS, key));
    let found = found.map(|row| row.updated_seconds.zip(row.count));
    assert_eq!(found, [(100, 1), (300, 2), (999, 1)].map(Some));

    set(&mut primary, COUNTS, "expire_after=9runs");
    for key in 1..=3 {
        add(&mut primary, 0, &[key]);
        revise(&mut primary, COUNTS, |variable| variable.history.finished_runs += 1);
    }
    add(&mut primary, 0, &[4]);
    let idle = [1, 2, 3, 4].map(|key| status(&primary, COUNTS, key).idle_runs);
    assert_eq!(idle, [2, 1, 0, 0].map(Some));
}
