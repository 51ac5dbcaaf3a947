//! A job with one shard, valid requests for it, and replicas that check each other.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use downpour_core::cluster::view::JobView;
use downpour_core::id::{
    Incarnation, Lsn, NodeId, PrimaryEpoch, ServerRef, SessionId, ShardId, VariableId,
};
use downpour_core::model::encoding::Encoding;
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::{
    LrDecay, OptimizerKind, OptimizerSpec, Projection, Schedule,
};
use downpour_core::model::spec::{DenseSpec, Shape, TableSpec, Variable, VariableSpec};
use downpour_proto::convert::validate;
use downpour_proto::pack::put_table;
use downpour_proto::v1;
use downpour_proto::v1::snapshot_chunk::Chunk;
use downpour_proto::v1::update::Body;
use downpour_ps::shard::snapshot_loader::Loader;
use downpour_ps::shard::state::ShardState;
use downpour_ps::shard::{BatchCapacity, Contact, IncomingBatch, PushContext, Shard};
use downpour_ps::storage::record::{Push, Record, Update};

/// Maximum bytes of a shard's log.
pub const LOG_BYTES_MAX: usize = 1 << 24;
/// Number of models that [`variables`] knows.
pub const MODELS: usize = 4;

/// Returns the server on a node.
pub fn server(node: u32) -> ServerRef {
    ServerRef { node: NodeId(node), incarnation: Incarnation(100 + u64::from(node)) }
}

/// Returns the variables of a model: two tables, a dense variable, and a table that can share a
/// pack with the second one. The models use all optimizers.
pub fn variables(model: usize) -> Vec<v1::Variable> {
    use OptimizerKind::*;
    let kinds = [
        [Sgd, Adagrad, Adam, Adam],
        [SparseAdam, RowwiseAdagrad, Momentum, Sgd],
        [Ftrl, RmsProp, AdamW, Ftrl],
        [Momentum, AdamW, Adagrad, Adagrad],
    ];
    let mut optimizers = kinds[model].map(|kind| OptimizerSpec::new(kind.rule(0.1)));
    let decays = [
        LrDecay::Cosine { steps: 5.into(), floor: 0.001 },
        LrDecay::Step { every: 2.into(), factor: 0.5 },
    ];
    optimizers[1].schedule = Schedule { warm_up: 2.into(), then: decays[model % 2] };
    optimizers[1].clip_row_norm = Some(0.5);
    optimizers[3].projection =
        Some(Projection { is_fixed: model > 1, ..Projection::max_norm(0.5) });
    let normal = TableSpec::new([3, 16, 1, 5][model], Init::Normal { mean: 0.0, std: 0.1 }, "a");
    let uniform = TableSpec::new(2, Init::Uniform { low: -1.0, high: 1.0 }, "b");
    let shapes = [
        Shape::Table(normal),
        Shape::Table(uniform.clone()),
        Shape::Dense(DenseSpec { shape: vec![2, 3], block_floats: 4, striped: false }),
        Shape::Table(uniform),
    ];
    let variable = |(id, (optimizer, shape))| {
        let spec = Some((&VariableSpec { name: format!("v{id}"), optimizer, shape }).into());
        v1::Variable { id, spec, ..Default::default() }
    };
    (1..).zip(optimizers.into_iter().zip(shapes)).map(variable).collect()
}

/// Returns the route of an epoch. The first of `in_sync` is the primary.
pub fn route(epoch: u64, in_sync: &[u32]) -> v1::ShardRoute {
    let in_sync = Vec::from_iter(in_sync.iter().map(|&node| server(node).into()));
    let primary = in_sync.first().copied();
    v1::ShardRoute { epoch, set_version: 1, primary, in_sync, ..Default::default() }
}

/// Returns a view with the variables, sessions and consistency of `from`, if they are valid.
pub fn view(job: u64, route: v1::ShardRoute, from: &v1::JobView) -> Option<JobView> {
    let spec = v1::JobSpec { name: "job".into(), shards: 1, replicas: 2, min_in_sync: 1, seed: 7 };
    let v1::JobView { variables, sessions, consistency, .. } = from.clone();
    let spec = Some(spec);
    let shards = vec![route];
    let version = 1;
    v1::JobView {
        job,
        spec,
        version,
        variables,
        shards,
        sessions,
        consistency,
        ..Default::default()
    }
    .try_into()
    .ok()
}

/// Returns the wire form of keys.
pub fn raw_keys(keys: impl IntoIterator<Item = u64>) -> Bytes {
    keys.into_iter().flat_map(u64::to_le_bytes).collect()
}

/// Returns `bytes` bytes that are finite values in every encoding.
pub fn raw_values(bytes: usize) -> Bytes {
    vec![0x3e; bytes].into()
}

/// Returns a gradient for the keys of a table, or for the first block of a dense variable.
pub fn gradient(variable: &Variable, keys: &Bytes) -> v1::Update {
    // The first table stays exact, and the other variables are compressed for an even key count.
    let rows = keys.len() / 8;
    let compressed = variable.id.0 > 1 && rows.is_multiple_of(2);
    let mut summaries = Bytes::new();
    let body = match &variable.spec.shape {
        Shape::Table(table) => {
            summaries = raw_values(if compressed { 4 * rows } else { 0 });
            let encoding = Encoding::RowGradients.when(compressed);
            let gradients = raw_values(rows * encoding.row_bytes(table.dim as usize));
            Body::Rows(v1::RowGradients { keys: keys.clone(), gradients: gradients.into() })
        }
        Shape::Dense(dense) => {
            let encoding = Encoding::DenseGradients.when(compressed);
            let values = raw_values(encoding.row_bytes(dense.block_len(0))).into();
            Body::Gradients(v1::DenseBlocks { blocks: vec![0], values })
        }
    };
    v1::Update {
        variable: variable.id.0,
        body: Some(body),
        compressed,
        summaries,
        missed_steps: if compressed { 3 } else { 0 },
        ..Default::default()
    }
}

/// Returns the `more_tables` field of a pack of variables 2 and 4, which both have `keys`.
pub fn more_tables(keys: &Bytes) -> Bytes {
    let mut more_tables = BytesMut::new();
    put_table(&mut more_tables, VariableId(4), keys.len() / 8);
    more_tables.freeze()
}

/// Returns a gradient for each variable of a model. Those of variables 2 and 4 are one pack.
pub fn gradients(model: usize, keys: &Bytes) -> Vec<v1::Update> {
    let variables = variables(model).into_iter().take(3).flat_map(Variable::try_from);
    let mut updates = Vec::from_iter(variables.map(|variable| gradient(&variable, keys)));
    let pack = &mut updates[1];
    pack.more_tables = more_tables(keys);
    pack.summaries = pack.summaries.repeat(2).into();
    if let Some(Body::Rows(rows)) = &mut pack.body {
        rows.keys = keys.repeat(2).into();
        rows.gradients = raw_values(2 * rows.gradients.len()).into();
    }
    updates
}

/// Returns a push to job 1 on server 1, in epoch 1.
pub fn push(session: u64, sequence: u64, updates: Vec<v1::Update>) -> v1::PushRequest {
    let read = Some(v1::Read { lsn: Lsn::new(PrimaryEpoch(1), 1).0, clock: 1 });
    let parts = vec![v1::PushPart { epoch: 1, sequence, updates, read, ..Default::default() }];
    let incarnation = server(1).incarnation.0;
    v1::PushRequest { job: 1, session, incarnation, clock: sequence, parts, ..Default::default() }
}

/// Returns pushes of session 1 that initialize, train and overwrite a model.
pub fn training(model: usize) -> Vec<v1::PushRequest> {
    let update = |variable, body| v1::Update { variable, body: Some(body), ..Default::default() };
    let values = v1::DenseBlocks { blocks: vec![0, 1], values: raw_values(24).into() };
    let assignment = |key, bytes| {
        let keys = raw_keys([key]);
        let values = raw_values(bytes);
        Body::Assignment(v1::Assignment { keys, values, ..Default::default() })
    };
    let updates = [
        vec![update(3, Body::Values(values))],
        gradients(model, &raw_keys([3, 9])),
        vec![update(1, assignment(4, 4)), update(3, assignment(1, 8))],
    ];
    let mut pushes =
        Vec::from_iter((1..).zip(updates).map(|(sequence, updates)| push(1, sequence, updates)));
    let step = v1::TaskStep { run: 1, task: 2, rows: 4, floor: 1 };
    pushes[1].steps = vec![step, v1::TaskStep { task: 3, ..step }];
    pushes
}

/// Applies a push to a shard, as the server does. New rows may use `headroom` bytes.
pub fn apply(shard: &mut Shard, request: v1::PushRequest, headroom: u64) {
    if validate::push_request(&request).is_err() {
        return;
    }
    for part in request.parts {
        let update = |update| Update::unresolved(update).expect("the request is valid");
        let push = Push {
            session: SessionId(request.session),
            sequence: part.sequence,
            clock: request.clock,
            rejection: None,
            updates: part.updates.into_iter().map(update).collect(),
            steps: request.steps.iter().copied().map(Into::into).collect(),
            trained: None,
            dropped_rows: 0,
        };
        let context = PushContext {
            epoch: shard.epoch(),
            rollback_epoch: shard.state().rollback_epoch(),
            view_version: 1,
            read: part.read.map(Into::into),
            began: request.began,
        };
        shard.push(context, push, Contact::Leased, headroom);
    }
}

/// Returns a full snapshot of a primary.
pub fn snapshot(primary: &mut Shard) -> Vec<Chunk> {
    let id = primary.open_snapshot(Lsn::ZERO).expect("the shard is a primary");
    let mut chunks = Vec::new();
    while !matches!(chunks.last(), Some(Chunk::End(_))) {
        chunks.push(primary.read_snapshot(id, 4096).expect("the snapshot is open"));
    }
    primary.close_snapshot(id);
    chunks
}

/// Loads a snapshot that must be valid, of a shard like `original`.
pub fn load(original: &ShardState, chunks: Vec<Chunk>) -> ShardState {
    let mut loader = Loader::new(original.identity());
    chunks.into_iter().for_each(|chunk| _ = loader.load(chunk).expect("the chunk is valid"));
    loader.finish().expect("the snapshot is complete")
}

/// The primary and the backup of the shard.
pub struct Replicas {
    /// The primary, on server 2.
    pub primary: Shard,
    backup: Shard,
}

impl Replicas {
    /// Creates the replicas of a job with the contents of `from`, which must be valid.
    pub fn new(from: &v1::JobView) -> Self {
        let view = Arc::new(view(1, route(1, &[2, 1]), from).expect("the view is valid"));
        let [mut primary, mut backup] =
            [2, 1].map(|node| Shard::new(server(node), ShardId(0), LOG_BYTES_MAX, view.clone()));
        let fenced = backup.fence(PrimaryEpoch(1), server(2));
        primary.fenced(PrimaryEpoch(1), server(1), fenced).expect("both replicas are empty");
        Replicas { primary, backup }
    }

    /// Sends the new records to the backup, which must accept them. Returns their wire form.
    pub fn replicate(&mut self) -> Vec<v1::Record> {
        let mut sent = Vec::new();
        while let Some(batch) = self.primary.batch(server(1), BatchCapacity::EmptyMessage(4096)) {
            let wire =
                Vec::from_iter(batch.records.iter().map(|record| v1::Record::from(&**record)));
            let record = |wire: &v1::Record| Record::try_from(wire.clone()).expect("it is valid");
            let epoch = batch.epoch;
            let commit = batch.commit;
            let check = batch.check;
            let records = wire.iter().map(record).collect();
            let incoming = IncomingBatch { epoch, source: server(2), commit, records, check };
            let (ack, applied) = self.backup.replicate(incoming, Contact::Leased);
            applied.expect("a backup accepts every record of its primary");
            self.primary.acked(server(1), ack).expect("the histories agree");
            sent.extend(wire);
        }
        sent
    }

    /// Checks that the backup, and a replica loaded from a snapshot, equal the primary.
    pub fn check(&mut self) {
        self.replicate();
        let chunks = snapshot(&mut self.primary);
        let state = self.primary.state();
        let digest = self.primary.state().digest();
        assert_eq!(self.backup.state().digest(), digest, "the backup differs");
        assert_eq!(load(state, chunks).digest(), digest, "the snapshot differs");
    }
}
