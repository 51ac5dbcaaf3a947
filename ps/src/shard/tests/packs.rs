//! Packs (docs/internals/protocol.md 2.20).

use bytes::BytesMut;
use downpour_core::id::VariableId;
use downpour_core::model::encoding::Encoding;
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::{OptimizerKind, OptimizerSpec};
use downpour_core::model::spec::{Shape, TableSpec, Variable, VariableSpec};
use downpour_core::protocol::clocks::Round;
use downpour_core::protocol::dedup::{Rejection, RejectionReason};
use downpour_proto::tensor::put_values;
use downpour_proto::v1;

use super::eviction::{revise, send, set};
use super::fixture::*;
use crate::shard::{BatchCapacity, Contact, IncomingBatch, Shard};
use crate::storage::record::{Body, Change, Push, Record, Run, Update};

const DIM: usize = 3;
/// The optimizer, learning rate and storage of the tables that follow those of the fixture.
const TABLES: [(OptimizerKind, f32, &str); 8] = [
    (OptimizerKind::Adam, 0.1, ""),
    (OptimizerKind::Adam, 0.1, ""),
    (OptimizerKind::Adam, 0.3, ""),
    (OptimizerKind::Sgd, 0.1, "max_rows=12"),
    (OptimizerKind::Adagrad, 0.1, "admit_after=2"),
    (OptimizerKind::Adagrad, 0.1, ""),
    (OptimizerKind::RowwiseAdagrad, 0.2, "precision=bf16"),
    (OptimizerKind::Ftrl, 0.1, "admit_after=3 max_rows=5"),
];
const FROZEN: VariableId = VariableId(9);

/// Defines tables with these dimensions and optimizers, after the existing variables.
fn define(shard: &mut Shard, tables: impl Iterator<Item = (usize, OptimizerSpec)>) {
    shard.on_view(changed(&shard.view, |view| {
        view.version += 1;
        for (dim, optimizer) in tables {
            let id = VariableId(view.variables.len() as u32 + 1);
            let init = Init::Normal { mean: 0.0, std: 0.1 };
            let shape = Shape::Table(TableSpec::new(dim as u32, init, "tables"));
            let spec = VariableSpec { name: format!("table{id}"), optimizer, shape };
            view.variables.push(Variable { id, spec, history: Default::default() });
        }
    }));
}

/// Returns a primary and its backup, with the [`TABLES`].
fn replicas() -> [Shard; 2] {
    let [mut primary, backup] = cluster();
    let tables = TABLES.iter().map(|(kind, rate, _)| (DIM, OptimizerSpec::new(kind.rule(*rate))));
    define(&mut primary, tables);
    for (id, (.., storage)) in (4..).map(VariableId).zip(TABLES) {
        set(&mut primary, id, storage);
    }
    revise(&mut primary, FROZEN, |variable| variable.spec.optimizer.frozen = true);
    [primary, backup]
}

/// Joins row updates of single tables into one update.
fn pack(updates: &[Update]) -> Update {
    let mut runs = Vec::new();
    let mut start = 0;
    let lists = || updates.iter().flat_map(Update::lists);
    for list in lists() {
        runs.push(Run { start, ..*list.run });
        start += list.keys.len();
    }
    let keys = lists().flat_map(|list| list.keys.as_bytes().to_vec()).collect();
    let gradients = lists().flat_map(|list| list.values.to_vec()).collect();
    let summaries = lists().flat_map(|list| list.summaries().to_vec()).collect();
    Update { runs, change: Change::Rows { keys, gradients }, summaries, ..updates[0].clone() }
}

/// Returns the gradients of a step. Each table has other keys, and misses some steps.
fn gradients(step: u64, encoding: Encoding) -> Vec<Update> {
    let tables = (EMBEDDING.0..12).filter(|&id| !(u64::from(id) + step).is_multiple_of(7));
    let table = |id: u32| {
        let first = step + u64::from(id);
        let keys = Vec::from_iter(first..first + first * u64::from(id) % 9);
        let values = Vec::from_iter((0..keys.len() * DIM).map(|at| at as f32 - id as f32));
        let mut gradients = BytesMut::new();
        put_values(&mut gradients, encoding, &values, DIM);
        let change = Change::Rows { keys: raw_keys(&keys), gradients: gradients.freeze() };
        Update { compressed: encoding.is_compressed(), ..update(VariableId(id), change) }
    };
    tables.map(table).collect()
}

/// Like `replicate`, but the records pass through their wire format.
fn replicate_messages(primary: &mut Shard, backup: &mut Shard) {
    while let Some(batch) = primary.batch(backup.me, BatchCapacity::EmptyMessage(usize::MAX)) {
        let messages = batch.records.iter().map(|record| v1::Record::from(&**record));
        let records = messages.map(|message| Record::try_from(message).unwrap()).collect();
        let incoming = IncomingBatch { records, ..received(primary.me, &batch) };
        let (ack, followed) = backup.replicate(incoming, Contact::Leased);
        followed.unwrap();
        primary.acked(backup.me, ack).unwrap();
    }
}

#[test]
fn pack_has_the_effect_of_one_update_per_table() {
    let contribution = |round, update: Update| {
        let change = Change::Contribution { round, gradients: Box::new(update.change) };
        Update { change, ..update }
    };
    let [mut packed, mut backup] = replicas();
    let [mut separate, _] = replicas();
    let mut rejections = 0;
    for step in 0..60 {
        let is_in_round = step % 5 == 4;
        let encoding = Encoding::RowGradients.when(step % 2 == 1 && !is_in_round);
        let headroom = if step % 4 == 3 { 200 } else { u64::MAX };
        let mut updates = gradients(step, encoding);
        if step % 3 == 2 && !is_in_round {
            updates = updates.into_iter().map(|update| stale(update, 40)).collect();
        }
        // Neither the order of the packs nor that of their tables matters.
        let (low, high) = updates.split_at(step as usize % 6 + 1);
        let mut packs = vec![pack(&Vec::from_iter(high.iter().rev().cloned())), pack(low)];
        if is_in_round {
            packs = packs.into_iter().map(|update| contribution(step, update)).collect();
            updates = updates.into_iter().map(|update| contribution(step, update)).collect();
        }
        let rejection = send(&mut packed, packs, headroom);
        assert_eq!(rejection, send(&mut separate, updates, headroom), "step {step}");
        if let Some(Rejection { reason, .. }) = rejection {
            assert!(matches!(reason, RejectionReason::MemoryLimit | RejectionReason::OutOfMemory));
            rejections += 1;
            for shard in [&mut packed, &mut separate] {
                assert_eq!(send(shard, Vec::new(), 0), None);
            }
        }
        if is_in_round {
            for shard in [&mut packed, &mut separate] {
                let round = Round::new(step, [SESSION].into());
                let end = shard.state().resolve_round(round).unwrap();
                shard.append(Body::EndRound(end));
            }
        }
        replicate_messages(&mut packed, &mut backup);
        assert!(encoded(&packed) == encoded(&separate), "step {step}");
        assert!(encoded(&packed) == encoded(&backup), "step {step}");
    }
    let effects = packed.take_effects();
    assert!(rejections > 0 && effects.unadmitted_keys > 0 && effects.evicted_rows[1] > 0);
    assert_eq!(packed.state.table_mut(FROZEN).map(|(table, _)| table.rows()), Some(0));
}

#[test]
fn pack_that_exceeds_the_cache_updates_all_its_rows() {
    let tables = 4..44;
    let dim = 200;
    let optimizer = OptimizerSpec::new(OptimizerKind::Adagrad.rule(0.1));
    let [mut packed, mut separate] = [(); 2].map(|()| {
        let [mut shard] = cluster();
        define(&mut shard, tables.clone().map(|_| (dim, optimizer)));
        shard
    });
    for first in [0, 0, 5] {
        let keys = Vec::from_iter(first..first + 10);
        let table = |id| rows(VariableId(id), dim, &keys, id as f32);
        let updates = Vec::from_iter(tables.clone().map(table));
        assert_eq!(send(&mut packed, vec![pack(&updates)], u64::MAX), None);
        assert_eq!(send(&mut separate, updates, u64::MAX), None);
    }
    assert_eq!(packed.state().rows(), 40 * 15);
    assert!(encoded(&packed) == encoded(&separate));
}

#[test]
fn invalid_table_of_a_pack_is_named_and_nothing_is_applied() {
    let [mut shard, _] = replicas();
    let valid = |id| rows(VariableId(id), DIM, &[1, 2], 1.0);
    for (invalid, reason) in [
        (valid(99), RejectionReason::UnknownVariable),
        (valid(COUNTS.0), RejectionReason::WrongShape),
        (valid(DENSE.0), RejectionReason::WrongShape),
        (rows(VariableId(5), DIM, &[1], f32::NAN), RejectionReason::NotFinite),
    ] {
        let rejection = Rejection { reason, variable: invalid.variable() };
        let mut updates = [valid(4), valid(6), invalid];
        for _ in 0..updates.len() {
            updates.rotate_left(1);
            assert_eq!(send(&mut shard, vec![pack(&updates)], u64::MAX), Some(rejection));
        }
    }
    assert_eq!(shard.state().rows(), 0);
}

#[test]
fn record_has_scalars_once_for_tables_that_are_trained_alike() {
    let [shard, _] = replicas();
    let updates = [4, 5, 6].map(|id| rows(VariableId(id), DIM, &[1], 1.0));
    let (push, _) = shard.state().resolve(push_of(SESSION, 1, vec![pack(&updates)]), u64::MAX);
    let record = v1::PushRecord::from(&push);
    let scalars = record.updates[0].scalars.iter();
    let rates = Vec::from_iter(scalars.map(|scalars| (scalars.variables, scalars.learning_rate)));
    assert_eq!(rates, [(2, 0.1), (1, 0.3)]);

    let rejected = |change: fn(&mut Vec<v1::ResolvedUpdate>)| {
        let mut record = record.clone();
        change(&mut record.updates);
        Push::try_from(record).unwrap_err().field
    };
    assert_eq!(rejected(|updates| updates[0].step_counts.truncate(2)), "record.update.step_counts");
    assert_eq!(rejected(|updates| updates[0].scalars.truncate(1)), "record.update.scalars");
    assert_eq!(rejected(|updates| updates[0].scalars[1].variables = 2), "record.update.scalars");
    assert_eq!(rejected(|updates| updates[0].scalars[1].variables = 0), "record.update.scalars");
    assert_eq!(rejected(|updates| updates.extend_from_within(..)), "updates.variable");
}
