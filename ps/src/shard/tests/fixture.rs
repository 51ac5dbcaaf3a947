//! A small test job and helpers to drive its replicas.

use std::sync::Arc;

use bytes::Bytes;
use downpour_core::cluster::view::JobView;
use downpour_core::id::{
    Incarnation, JobId, NodeId, PrimaryEpoch, ServerRef, SessionId, ShardId, VariableId,
};
use downpour_core::model::encoding::Encoding;
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::{Adam, LrDecay, OptimizerSpec, Schedule, Sgd, StepScalars};
use downpour_core::model::spec::{DenseSpec, JobSpec, Shape, TableSpec, Variable, VariableSpec};
use downpour_core::protocol::dedup::ClosedSessions;
use downpour_core::routing::ShardRoute;

use crate::shard::state::Version;
use crate::shard::{
    Batch, BatchCapacity, CommitStatus, Contact, IncomingBatch, PushContext, PushOutcome, Role,
    Shard, Ticket,
};
use crate::storage::record::{Blocks, Change, Push, Record, Run, Update};

/// A table that counts pushes: zero init, SGD with a learning rate of −1, and gradients of 1
/// (docs/internals/protocol.md 10).
pub(crate) const COUNTS: VariableId = VariableId(1);
/// A dense tensor of 21 floats in 3 blocks, trained with Adam.
pub(crate) const DENSE: VariableId = VariableId(2);
/// A table of dimension 3 with normal init, trained with Adam plus a schedule, clipping and decay.
pub(crate) const EMBEDDING: VariableId = VariableId(3);

pub(crate) const SESSION: SessionId = SessionId(7);

pub(crate) fn server(node: u32) -> ServerRef {
    ServerRef { node: NodeId(node), incarnation: Incarnation(100 + u64::from(node)) }
}

pub(crate) fn route(epoch: u64, set_version: u64, primary: u32, in_sync: &[u32]) -> ShardRoute {
    ShardRoute {
        epoch: PrimaryEpoch(epoch),
        set_version,
        primary: Some(server(primary)),
        in_sync: in_sync.iter().map(|&node| server(node)).collect(),
        learner: None,
        moving: None,
    }
}

fn variables() -> Vec<Variable> {
    let adam =
        OptimizerSpec::Adam(Adam { learning_rate: 0.01, beta1: 0.9, beta2: 0.999, epsilon: 1e-8 });
    let schedule =
        Schedule { warm_up: 2.into(), then: LrDecay::Cosine { steps: 5.into(), floor: 0.001 } };
    let modified = OptimizerSpec { schedule, clip_row_norm: Some(0.5), l2_decay: 0.1, ..adam };
    let table = |name: &str, dim, init, optimizer| VariableSpec {
        name: name.into(),
        optimizer,
        shape: Shape::Table(TableSpec::new(dim, init, name)),
    };
    let counting = OptimizerSpec::Sgd(Sgd { learning_rate: -1.0 });
    let dense = VariableSpec {
        name: "dense".into(),
        optimizer: adam,
        shape: Shape::Dense(DenseSpec { shape: vec![3, 7], block_floats: 8, striped: false }),
    };
    let specs = [
        table("counts", 1, Init::Zeros, counting),
        dense,
        table("embedding", 3, Init::Normal { mean: 0.0, std: 0.1 }, modified),
    ];
    (1..)
        .map(VariableId)
        .zip(specs)
        .map(|(id, spec)| Variable { id, spec, history: Default::default() })
        .collect()
}

/// Returns the view of a job with one shard and the three variables above.
pub(crate) fn view(version: u64, route: ShardRoute) -> Arc<JobView> {
    let spec = JobSpec { name: "job".into(), shards: 1, replicas: 3, min_in_sync: 1, seed: 11 };
    Arc::new(JobView {
        job: JobId(1),
        spec,
        version,
        variables: variables(),
        shards: vec![route],
        sessions: ClosedSessions::default(),
        requests: downpour_core::cluster::checkpoint::JobRequests::default(),
        consistency: downpour_core::protocol::consistency::Consistency::default(),
    })
}

/// Returns a copy of the view with `change` applied.
pub(crate) fn changed(view: &Arc<JobView>, change: impl FnOnce(&mut JobView)) -> Arc<JobView> {
    let mut view = JobView::clone(view);
    change(&mut view);
    Arc::new(view)
}

pub(crate) const LOG_BYTES_MAX: usize = 1 << 20;

pub(crate) fn replica(me: ServerRef, view: &Arc<JobView>) -> Shard {
    Shard::new(me, ShardId(0), LOG_BYTES_MAX, Arc::clone(view))
}

/// Returns in-sync replicas on servers 1 to `N`, with server 1 serving.
pub(crate) fn cluster<const N: usize>() -> [Shard; N] {
    let nodes: Vec<u32> = (1..=N as u32).collect();
    let view = view(1, route(1, 1, 1, &nodes));
    let mut shards: [Shard; N] = std::array::from_fn(|i| replica(server(i as u32 + 1), &view));
    let (primary, backups) = shards.split_first_mut().expect("at least one");
    promote(primary, backups);
    assert!(matches!(primary.role(), Role::Primary(_)));
    shards
}

/// Fences all of `others` and reconciles their logs with the candidate's.
pub(crate) fn promote(candidate: &mut Shard, others: &mut [Shard]) {
    let epoch = candidate.epoch();
    for other in others.iter_mut() {
        let response = other.fence(epoch, candidate.me);
        candidate.fenced(epoch, other.me, response).expect("the histories agree");
    }
    for other in others.iter() {
        if other.last() > candidate.last() {
            let records =
                other.fetch(epoch, candidate.last(), usize::MAX).expect("the records are retained");
            candidate.fetched(epoch, owned(&records)).expect("the histories agree");
        }
    }
    others.iter_mut().for_each(|other| replicate(candidate, other));
}

pub(crate) fn owned(records: &[Arc<Record>]) -> Vec<Record> {
    records.iter().map(|record| Record::clone(record)).collect()
}

/// Returns `batch` as a replica receives it from `source`.
pub(crate) fn received(source: ServerRef, batch: &Batch) -> IncomingBatch {
    let Batch { epoch, commit, check, .. } = *batch;
    IncomingBatch { epoch, source, commit, records: owned(&batch.records), check }
}

/// Sends all pending records to one replica and processes its acknowledgments.
pub(crate) fn replicate(primary: &mut Shard, backup: &mut Shard) {
    while let Some(batch) = primary.batch(backup.me, BatchCapacity::EmptyMessage(300)) {
        let incoming = received(primary.me, &batch);
        let (ack, followed) = backup.replicate(incoming, Contact::Leased);
        followed.expect("the backup can apply the records");
        primary.acked(backup.me, ack).expect("the histories agree");
    }
}

pub(crate) fn raw_keys(keys: &[u64]) -> Bytes {
    keys.iter().flat_map(|key| key.to_le_bytes()).collect()
}

pub(crate) fn raw_floats(values: impl IntoIterator<Item = f32>) -> Bytes {
    values.into_iter().flat_map(f32::to_le_bytes).collect()
}

pub(crate) fn update(variable: VariableId, change: Change) -> Update {
    let scalars =
        StepScalars { learning_rate: 0.0, beta1_power: 0.0, beta2_power: 0.0, missed_steps: 0 };
    Update {
        runs: vec![Run { variable, start: 0, step: 0, scalars }],
        change,
        compressed: false,
        summaries: Default::default(),
        rate: Default::default(),
    }
}

/// Returns a table update in which every gradient element has the same value.
pub(crate) fn rows(variable: VariableId, dim: usize, keys: &[u64], gradient: f32) -> Update {
    let gradients = raw_floats(std::iter::repeat_n(gradient, keys.len() * dim));
    update(variable, Change::Rows { keys: raw_keys(keys), gradients })
}

/// Returns an assignment from `first_column` on. `steps` is set if `values` has optimizer state.
pub(crate) fn assignment(
    variable: VariableId,
    keys: &[u64],
    values: &[f32],
    (first_column, steps): (u32, Option<u64>),
) -> Update {
    let keys = raw_keys(keys);
    let values = raw_floats(values.iter().copied());
    let assignment =
        downpour_proto::v1::Assignment { keys, values, first_column, steps, ..Default::default() };
    update(variable, Change::Assignment(assignment))
}

/// Makes an update one that has missed some steps, and whose rows take no shorter steps.
pub(crate) fn stale(mut update: Update, missed_steps: u32) -> Update {
    if let Change::Rows { keys, .. } = &update.change {
        update.summaries = raw_floats(vec![f32::NAN; keys.len() / size_of::<u64>()]);
    }
    update.runs.iter_mut().for_each(|run| run.scalars.missed_steps = missed_steps);
    update
}

pub(crate) fn blocks(numbers: &[u32], len: usize, value: f32) -> Blocks {
    let floats = raw_floats(std::iter::repeat_n(value, len));
    Blocks { numbers: numbers.to_vec(), floats }
}

pub(crate) fn context(epoch: PrimaryEpoch, view_version: u64) -> PushContext {
    PushContext { epoch, view_version, rollback_epoch: PrimaryEpoch(0), read: None, began: 0 }
}

pub(crate) fn push_of(session: SessionId, sequence: u64, updates: Vec<Update>) -> Push {
    Push {
        session,
        sequence,
        clock: sequence,
        rejection: None,
        updates,
        steps: Vec::new(),
        trained: None,
        dropped_rows: 0,
    }
}

/// Returns push `sequence` of [`SESSION`], which increments the count of each of `keys`.
pub(crate) fn counting(sequence: u64, keys: &[u64]) -> Push {
    push_of(SESSION, sequence, vec![rows(COUNTS, 1, keys, 1.0)])
}

/// Pushes in the replica's current epoch, with a valid lease.
pub(crate) fn push(shard: &mut Shard, push: Push) -> PushOutcome {
    shard.push(context(shard.epoch(), 1), push, Contact::Leased, u64::MAX)
}

pub(crate) fn ticket(pushed: PushOutcome) -> Ticket {
    match pushed {
        PushOutcome::Logged(ticket) => ticket,
        other => panic!("not logged: {other:?}"),
    }
}

pub(crate) fn acknowledged(shard: &Shard, ticket: &Ticket) -> bool {
    shard.settle(ticket, Contact::Leased) == CommitStatus::Acknowledged
}

/// Returns the count of `key`.
pub(crate) fn count(shard: &Shard, key: u64) -> f32 {
    let mut out = bytes::BytesMut::new();
    let keys = raw_keys(&[key]);
    let keys = downpour_proto::tensor::Keys::trusted(&keys);
    shard
        .state()
        .pull_rows(&[(COUNTS, keys, Encoding::Exact)], Version::Stored, &mut out)
        .expect("the table is defined");
    downpour_core::model::tensor_bytes::floats(&out).next().expect("one float")
}

/// Returns the canonical encoding of the replica's state.
pub(crate) fn encoded(shard: &Shard) -> Vec<u64> {
    let mut words = Vec::new();
    shard.state().encode(&mut |word| words.push(word));
    words
}

/// Returns the next version of the view, in which a variable has the optimizer that `change`
/// returns.
pub(crate) fn with_optimizer(
    view: &Arc<JobView>,
    id: VariableId,
    change: impl FnOnce(OptimizerSpec) -> OptimizerSpec,
) -> Arc<JobView> {
    changed(view, |view| {
        view.version += 1;
        let variable = &mut view.variables[id.0 as usize - 1];
        let mut new = variable.clone();
        new.set_optimizer(change(new.spec.optimizer), view.version.into());
        *variable = variable.revised(new);
    })
}

/// Returns the next version of the view, with a change to the optimizer of [`DENSE`] or
/// [`EMBEDDING`] that is determined by `draw`. Below 10, the number of slots stays the same.
pub(crate) fn with_random_optimizer(view: &Arc<JobView>, draw: usize) -> Arc<JobView> {
    use downpour_core::model::optimizer::OptimizerKind::{Adagrad, Adam, AdamW, Sgd};
    with_optimizer(view, [EMBEDDING, DENSE][draw % 2], |old| match draw / 2 % 7 {
        0 => OptimizerSpec { frozen: !old.frozen, ..old },
        1 | 2 => old.with_base_rate(old.base_rate() / 2.0),
        other => OptimizerSpec::new([Adam, AdamW, Sgd, Adagrad][other - 3].rule(0.1)),
    })
}
