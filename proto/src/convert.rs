//! Converts between wire and domain types. This is where untrusted input becomes trusted.

pub mod attachment;
mod capacity;
mod checkpoints;
pub mod clock;
pub mod delta;
pub mod lifecycle;
mod marks;
mod network_check;
pub mod progress;
mod reshard;
mod storage;
mod stream;
mod task_queue;
pub mod validate;
mod validation;
mod variable;

use std::collections::BTreeSet;

use downpour_core::cluster::checkpoint::{
    BarrierState, CheckpointSpec, JobRequests, NetworkCheck, RestoreSpec, Rollback,
};
use downpour_core::cluster::view::{Admission, JobView, NodeView};
use downpour_core::id::{
    Incarnation, JobId, Lsn, NodeId, PrimaryEpoch, ServerRef, SessionId, ShardId, VariableId,
};
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::{
    Adagrad, Adam, AdamW, Average, Count, Ftrl, Latest, Merge, MergeRule, Momentum, OptimizerSpec,
    Projection, RmsProp, RowwiseAdagrad, Rule, Schedule, Sgd, SparseAdam,
};
use downpour_core::model::row_format::RowFormat;
use downpour_core::model::spec::{
    DenseSpec, InvalidSpec, JobSpec, Shape, TableSpec, Variable, VariableSpec, check_name,
};
use downpour_core::protocol::claims::Hold;
use downpour_core::protocol::dedup::{ClosedSessions, Rejection, RejectionReason};
use downpour_core::routing::{Move, ShardRoute};

use crate::{Invalid, v1};

/// Maximum size of an in-sync set on the wire. A set can exceed `replicas` during a move.
const IN_SYNC_MAX: usize = 16;

fn required<T>(field: &'static str, value: Option<T>) -> Result<T, Invalid> {
    value.ok_or_else(|| Invalid::new(field, "is required"))
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl From<RowFormat> for v1::RowFormat {
    fn from(format: RowFormat) -> Self {
        match format {
            RowFormat::F32 => v1::RowFormat::F32,
            RowFormat::Bf16 => v1::RowFormat::Bf16,
        }
    }
}

impl From<InvalidSpec> for Invalid {
    fn from(invalid: InvalidSpec) -> Self {
        Invalid { field: invalid.field, problem: invalid.problem }
    }
}

impl From<ServerRef> for v1::ServerRef {
    fn from(server: ServerRef) -> Self {
        v1::ServerRef { node: server.node.0, incarnation: server.incarnation.0 }
    }
}

impl TryFrom<v1::ServerRef> for ServerRef {
    type Error = Invalid;

    fn try_from(server: v1::ServerRef) -> Result<Self, Invalid> {
        if server.node == 0 || server.incarnation == 0 {
            return Err(Invalid::new("server", "must have a nonzero node and incarnation"));
        }
        Ok(ServerRef { node: NodeId(server.node), incarnation: Incarnation(server.incarnation) })
    }
}

/// Converts a required server field.
///
/// # Errors
/// Fails if the field is missing or has no node or incarnation.
pub fn server(field: &'static str, server: Option<v1::ServerRef>) -> Result<ServerRef, Invalid> {
    required(field, server)?.try_into()
}

impl From<&Init> for v1::Init {
    fn from(init: &Init) -> Self {
        use v1::init::Kind;
        v1::Init {
            kind: Some(match *init {
                Init::Zeros => Kind::Constant(0.0),
                Init::Constant(value) => Kind::Constant(value),
                Init::Uniform { low, high } => Kind::Uniform(v1::UniformInit { low, high }),
                Init::Normal { mean, std } => Kind::Normal(v1::NormalInit { mean, std }),
            }),
        }
    }
}

impl TryFrom<v1::Init> for Init {
    type Error = Invalid;

    fn try_from(init: v1::Init) -> Result<Self, Invalid> {
        use v1::init::Kind;
        let init = match required("table.init", init.kind)? {
            Kind::Constant(0.0) => Init::Zeros,
            Kind::Constant(value) => Init::Constant(value),
            Kind::Uniform(v1::UniformInit { low, high }) => Init::Uniform { low, high },
            Kind::Normal(v1::NormalInit { mean, std }) => Init::Normal { mean, std },
        };
        init.validate().map_err(InvalidSpec::from)?;
        Ok(init)
    }
}

impl From<&OptimizerSpec> for v1::Optimizer {
    fn from(optimizer: &OptimizerSpec) -> Self {
        let &OptimizerSpec { ref rule, schedule, clip_row_norm, l2_decay, projection, frozen } =
            optimizer;
        v1::Optimizer {
            kind: Some(rule.into()),
            schedule: (schedule != Schedule::default()).then(|| schedule.into()),
            clip_row_norm,
            l2_decay,
            projection: projection.map(v1::Projection::from),
            frozen,
        }
    }
}

impl TryFrom<v1::Optimizer> for OptimizerSpec {
    type Error = Invalid;

    fn try_from(optimizer: v1::Optimizer) -> Result<Self, Invalid> {
        let v1::Optimizer { kind, schedule, clip_row_norm, l2_decay, projection, frozen } =
            optimizer;
        let optimizer = OptimizerSpec {
            rule: required("optimizer", kind)?.into(),
            schedule: schedule.map(Schedule::from).unwrap_or_default(),
            clip_row_norm,
            l2_decay,
            projection: projection.map(Projection::from),
            frozen,
        };
        optimizer.validate().map_err(InvalidSpec::from)?;
        Ok(optimizer)
    }
}

impl From<&Rule> for v1::optimizer::Kind {
    fn from(rule: &Rule) -> Self {
        match *rule {
            Rule::Sgd(Sgd { learning_rate }) => Self::Sgd(v1::Sgd { learning_rate }),
            Rule::Momentum(Momentum { learning_rate, momentum, nesterov }) => {
                Self::Momentum(v1::Momentum { learning_rate, momentum, nesterov })
            }
            Rule::Adagrad(Adagrad { learning_rate, epsilon, initial_accumulator }) => {
                Self::Adagrad(v1::Adagrad { learning_rate, epsilon, initial_accumulator })
            }
            Rule::RowwiseAdagrad(RowwiseAdagrad {
                learning_rate,
                epsilon,
                initial_accumulator,
            }) => Self::RowwiseAdagrad(v1::Adagrad { learning_rate, epsilon, initial_accumulator }),
            Rule::RmsProp(RmsProp { learning_rate, alpha, epsilon, momentum }) => {
                Self::RmsProp(v1::RmsProp { learning_rate, alpha, epsilon, momentum })
            }
            Rule::Adam(Adam { learning_rate, beta1, beta2, epsilon }) => {
                Self::Adam(v1::Adam { learning_rate, beta1, beta2, epsilon })
            }
            Rule::AdamW(AdamW { learning_rate, beta1, beta2, epsilon, weight_decay }) => {
                Self::AdamW(v1::AdamW { learning_rate, beta1, beta2, epsilon, weight_decay })
            }
            Rule::SparseAdam(SparseAdam { learning_rate, beta1, beta2, epsilon }) => {
                Self::SparseAdam(v1::Adam { learning_rate, beta1, beta2, epsilon })
            }
            Rule::Ftrl(Ftrl { learning_rate, beta, l1, l2 }) => {
                Self::Ftrl(v1::Ftrl { learning_rate, beta, l1, l2 })
            }
            Rule::Average(Average { momentum }) => Self::Average(v1::Average { momentum }),
            Rule::Merge(Merge { rule, parts, is_integer }) => {
                let merge = v1::Merge { parts, is_integer };
                match rule {
                    MergeRule::Last => Self::Last(merge),
                    MergeRule::Sum => Self::Sum(merge),
                    MergeRule::Max => Self::Max(merge),
                    MergeRule::Weight => Self::Weight(merge),
                }
            }
            Rule::Count(_) => Self::Count(v1::Count {}),
            Rule::Latest(_) => Self::Latest(v1::Latest {}),
        }
    }
}

impl From<v1::optimizer::Kind> for Rule {
    fn from(kind: v1::optimizer::Kind) -> Self {
        use v1::optimizer::Kind;
        let merged = |rule: MergeRule, merge: v1::Merge| {
            Self::Merge(Merge { rule, parts: merge.parts, is_integer: merge.is_integer })
        };
        match kind {
            Kind::Sgd(v1::Sgd { learning_rate }) => Self::Sgd(Sgd { learning_rate }),
            Kind::Momentum(v1::Momentum { learning_rate, momentum, nesterov }) => {
                Self::Momentum(Momentum { learning_rate, momentum, nesterov })
            }
            Kind::Adagrad(v1::Adagrad { learning_rate, epsilon, initial_accumulator }) => {
                Self::Adagrad(Adagrad { learning_rate, epsilon, initial_accumulator })
            }
            Kind::RowwiseAdagrad(v1::Adagrad { learning_rate, epsilon, initial_accumulator }) => {
                Self::RowwiseAdagrad(RowwiseAdagrad { learning_rate, epsilon, initial_accumulator })
            }
            Kind::RmsProp(v1::RmsProp { learning_rate, alpha, epsilon, momentum }) => {
                Self::RmsProp(RmsProp { learning_rate, alpha, epsilon, momentum })
            }
            Kind::Adam(v1::Adam { learning_rate, beta1, beta2, epsilon }) => {
                Self::Adam(Adam { learning_rate, beta1, beta2, epsilon })
            }
            Kind::AdamW(v1::AdamW { learning_rate, beta1, beta2, epsilon, weight_decay }) => {
                Self::AdamW(AdamW { learning_rate, beta1, beta2, epsilon, weight_decay })
            }
            Kind::SparseAdam(v1::Adam { learning_rate, beta1, beta2, epsilon }) => {
                Self::SparseAdam(SparseAdam { learning_rate, beta1, beta2, epsilon })
            }
            Kind::Ftrl(v1::Ftrl { learning_rate, beta, l1, l2 }) => {
                Self::Ftrl(Ftrl { learning_rate, beta, l1, l2 })
            }
            Kind::Average(v1::Average { momentum }) => Self::Average(Average { momentum }),
            Kind::Last(merge) => merged(MergeRule::Last, merge),
            Kind::Sum(merge) => merged(MergeRule::Sum, merge),
            Kind::Max(merge) => merged(MergeRule::Max, merge),
            Kind::Weight(merge) => merged(MergeRule::Weight, merge),
            Kind::Count(_) => Self::Count(Count),
            Kind::Latest(_) => Self::Latest(Latest),
        }
    }
}

impl From<&JobSpec> for v1::JobSpec {
    fn from(spec: &JobSpec) -> Self {
        v1::JobSpec {
            name: spec.name.clone(),
            shards: spec.shards,
            replicas: spec.replicas,
            min_in_sync: spec.min_in_sync,
            seed: spec.seed,
        }
    }
}

impl TryFrom<v1::JobSpec> for JobSpec {
    type Error = Invalid;

    fn try_from(spec: v1::JobSpec) -> Result<Self, Invalid> {
        let v1::JobSpec { name, shards, replicas, min_in_sync, seed } = spec;
        let spec = JobSpec { name, shards, replicas, min_in_sync, seed };
        spec.validate()?;
        Ok(spec)
    }
}

impl From<&VariableSpec> for v1::VariableSpec {
    fn from(spec: &VariableSpec) -> Self {
        use v1::variable_spec::Shape as Wire;
        let shape = match &spec.shape {
            Shape::Table(table) => Wire::Table(v1::TableSpec {
                dim: table.dim,
                init: Some((&table.init).into()),
                group: table.group.clone(),
                row_format: 0,
                storage: (!is_default(&table.storage)).then(|| table.storage.into()),
            }),
            Shape::Dense(dense) => Wire::Dense(v1::DenseSpec {
                shape: dense.shape.clone(),
                block_floats: dense.block_floats,
                striped: dense.striped,
            }),
        };
        v1::VariableSpec {
            name: spec.name.clone(),
            optimizer: Some((&spec.optimizer).into()),
            shape: Some(shape),
        }
    }
}

impl TryFrom<v1::VariableSpec> for VariableSpec {
    type Error = Invalid;

    fn try_from(spec: v1::VariableSpec) -> Result<Self, Invalid> {
        use v1::variable_spec::Shape as Wire;
        let shape = match required("shape", spec.shape)? {
            Wire::Table(table) => Shape::Table(TableSpec {
                dim: table.dim,
                init: required("table.init", table.init)?.try_into()?,
                storage: table.storage.unwrap_or_default().try_into()?,
                group: if table.group.is_empty() { spec.name.clone() } else { table.group },
            }),
            Wire::Dense(dense) => Shape::Dense(DenseSpec {
                shape: dense.shape,
                block_floats: dense.block_floats,
                striped: dense.striped,
            }),
        };
        let optimizer = required("optimizer", spec.optimizer)?.try_into()?;
        let spec = VariableSpec { name: spec.name, optimizer, shape };
        spec.validate()?;
        Ok(spec)
    }
}

/// Returns the wire form of a shard's route.
#[must_use]
pub fn shard_route(shard: ShardId, route: &ShardRoute) -> v1::ShardRoute {
    v1::ShardRoute {
        shard: shard.0,
        epoch: route.epoch.0,
        set_version: route.set_version,
        primary: route.primary.map(Into::into),
        in_sync: route.in_sync.iter().map(|&server| server.into()).collect(),
        lost: route.lost(),
        learner: route.learner.map(Into::into),
        moving: route.moving.map(Into::into),
    }
}

impl From<Move> for v1::ShardMove {
    fn from(moving: Move) -> Self {
        v1::ShardMove { from: Some(moving.from.into()), to: Some(moving.to.into()) }
    }
}

impl TryFrom<v1::ShardMove> for Move {
    type Error = Invalid;

    fn try_from(moving: v1::ShardMove) -> Result<Self, Invalid> {
        let from = server("moving.from", moving.from)?;
        let to = server("moving.to", moving.to)?;
        if from.node == to.node {
            return Err(Invalid::new("moving.to", "must be a different node from moving.from"));
        }
        Ok(Move { from, to })
    }
}

impl TryFrom<v1::ShardRoute> for ShardRoute {
    type Error = Invalid;

    fn try_from(route: v1::ShardRoute) -> Result<Self, Invalid> {
        if route.epoch == 0 || PrimaryEpoch(route.epoch) > Lsn::EPOCH_MAX {
            return Err(Invalid::new("route.epoch", "is out of range"));
        }
        if route.in_sync.len() > IN_SYNC_MAX {
            return Err(Invalid::new(
                "route.in_sync",
                format!("has more than {IN_SYNC_MAX} replicas"),
            ));
        }
        let mut in_sync =
            route.in_sync.into_iter().map(ServerRef::try_from).collect::<Result<Vec<_>, _>>()?;
        in_sync.sort_unstable();
        in_sync.dedup();
        let primary = route.primary.map(ServerRef::try_from).transpose()?;
        match primary {
            Some(primary) if !in_sync.contains(&primary) => {
                return Err(Invalid::new("route.primary", "is not in the in-sync set"));
            }
            None if !route.lost => {
                return Err(Invalid::new("route.primary", "is required unless the shard is lost"));
            }
            _ => {}
        }
        let learner = route.learner.map(ServerRef::try_from).transpose()?;
        if learner.is_some_and(|server| primary.is_none() || in_sync.contains(&server)) {
            return Err(Invalid::new(
                "route.learner",
                "must not be in the in-sync set or be set for a lost shard",
            ));
        }
        let moving = route.moving.map(Move::try_from).transpose()?;
        if moving.is_some_and(|moving| !in_sync.contains(&moving.from)) {
            return Err(Invalid::new(
                "route.moving",
                "must move a replica that is in the in-sync set",
            ));
        }
        Ok(ShardRoute {
            epoch: PrimaryEpoch(route.epoch),
            set_version: route.set_version,
            primary,
            in_sync,
            learner,
            moving,
        })
    }
}

impl From<&ClosedSessions> for v1::ClosedSessions {
    fn from(sessions: &ClosedSessions) -> Self {
        v1::ClosedSessions {
            high_water: sessions.high_water,
            open: sessions.open.iter().map(|session| session.0).collect(),
        }
    }
}

impl TryFrom<v1::ClosedSessions> for ClosedSessions {
    type Error = Invalid;

    fn try_from(sessions: v1::ClosedSessions) -> Result<Self, Invalid> {
        let open: BTreeSet<SessionId> = sessions.open.into_iter().map(SessionId).collect();
        if open.last().is_some_and(|last| last.0 > sessions.high_water) {
            return Err(Invalid::new("sessions.open", "contains a session above high_water"));
        }
        Ok(ClosedSessions { high_water: sessions.high_water, open })
    }
}

impl From<&JobView> for v1::JobView {
    fn from(view: &JobView) -> Self {
        job_view(view, (0..).map(ShardId).zip(&view.shards))
    }
}

/// Converts a job's view, with only the routes in `shards`.
pub fn job_view<'a>(
    view: &JobView,
    shards: impl Iterator<Item = (ShardId, &'a ShardRoute)>,
) -> v1::JobView {
    v1::JobView {
        job: view.job.0,
        spec: Some((&view.spec).into()),
        version: view.version,
        variables: view.variables.iter().map(Into::into).collect(),
        shards: shards.map(|(shard, route)| shard_route(shard, route)).collect(),
        sessions: Some((&view.sessions).into()),
        attachments: (!is_default(&view.requests.attachments))
            .then(|| (&view.requests.attachments).into()),
        checkpoint: view.requests.checkpoint.as_ref().map(Into::into),
        network_check: v1::NetworkCheck::from(view.requests.network_check).into(),
        reshard: view.requests.reshard.as_ref().map(Into::into),
        resharded_by: view.requests.resharded_by.clone(),
        restore: view.requests.restore.as_ref().map(Into::into),
        rollbacks: view.requests.rollbacks.iter().map(Into::into).collect(),
        paused: view.requests.paused,
        holds: (view.requests.holds.iter())
            .map(|hold| v1::Hold { session: hold.session.0, number: hold.number })
            .collect(),
        temporary: view.requests.temporary,
        evicted: view.requests.evicted.iter().map(|session| session.0).collect(),
        eviction_reasons: (view.requests.eviction_reasons.clone().into_iter())
            .map(|(session, reason)| v1::EvictionReason { session: session.0, reason })
            .collect(),
        consistency: Some((&view.consistency).into()),
    }
}

impl TryFrom<v1::JobView> for JobView {
    type Error = Invalid;

    fn try_from(view: v1::JobView) -> Result<Self, Invalid> {
        if view.job == 0 {
            return Err(Invalid::new("job", "is required"));
        }
        let network_check = NetworkCheck::from(view.network_check());
        let spec: JobSpec = required("spec", view.spec)?.try_into()?;
        if view.shards.len() != spec.shards as usize {
            return Err(Invalid::new("shards", "must have one route for each shard of the job"));
        }
        let variables =
            (view.variables.into_iter().map(Variable::try_from)).collect::<Result<Vec<_>, _>>()?;
        if !variables.iter().zip(1..).all(|(variable, id)| variable.id.0 == id) {
            return Err(Invalid::new("variables", "must be numbered consecutively from 1"));
        }
        if !view.shards.iter().zip(0..).all(|(route, shard)| route.shard == shard) {
            return Err(Invalid::new("shards", "must be in shard order"));
        }
        Ok(JobView {
            job: JobId(view.job),
            spec,
            version: view.version,
            variables,
            shards: (view.shards.into_iter().map(ShardRoute::try_from))
                .collect::<Result<_, _>>()?,
            sessions: view.sessions.unwrap_or_default().try_into()?,
            requests: JobRequests {
                attachments: view.attachments.unwrap_or_default().try_into()?,
                checkpoint: view.checkpoint.map(Into::into),
                network_check,
                reshard: view.reshard.map(TryInto::try_into).transpose()?,
                resharded_by: view.resharded_by,
                restore: view.restore.map(Into::into),
                rollbacks: view.rollbacks.into_iter().map(Into::into).collect(),
                paused: view.paused,
                holds: (view.holds.into_iter())
                    .map(|hold| Hold { session: SessionId(hold.session), number: hold.number })
                    .collect(),
                temporary: view.temporary,
                evicted: (view.evicted.into_iter().take(JobRequests::EVICTED_MAX))
                    .map(SessionId)
                    .collect(),
                eviction_reasons: (view.eviction_reasons.into_iter())
                    .take(JobRequests::EVICTED_MAX)
                    .map(|one| (SessionId(one.session), one.reason))
                    .collect(),
            },
            consistency: view.consistency.unwrap_or_default().try_into()?,
        })
    }
}

impl From<&CheckpointSpec> for v1::CheckpointSpec {
    fn from(spec: &CheckpointSpec) -> Self {
        let CheckpointSpec { uri, checkpoint, newer_than, barrier } = spec.clone();
        let newer_than = newer_than.into_iter().map(|lsn| lsn.0).collect();
        let barrier = match barrier {
            BarrierState::None => v1::CheckpointBarrier::None,
            BarrierState::Awaited => v1::CheckpointBarrier::Pending,
            BarrierState::Complete => v1::CheckpointBarrier::Reached,
        };
        v1::CheckpointSpec { uri, checkpoint, newer_than, barrier: barrier.into() }
    }
}

impl From<v1::CheckpointSpec> for CheckpointSpec {
    fn from(spec: v1::CheckpointSpec) -> Self {
        let barrier = match spec.barrier() {
            v1::CheckpointBarrier::None => BarrierState::None,
            v1::CheckpointBarrier::Pending => BarrierState::Awaited,
            v1::CheckpointBarrier::Reached => BarrierState::Complete,
        };
        let v1::CheckpointSpec { uri, checkpoint, newer_than, .. } = spec;
        let newer_than = newer_than.into_iter().map(Lsn).collect();
        CheckpointSpec { uri, checkpoint, newer_than, barrier }
    }
}

impl From<&RestoreSpec> for v1::RestoreSpec {
    fn from(spec: &RestoreSpec) -> Self {
        let RestoreSpec { uri, job, checkpoint, epoch } = spec.clone();
        v1::RestoreSpec { uri, job, checkpoint, epoch: epoch.0 }
    }
}

impl From<v1::RestoreSpec> for RestoreSpec {
    fn from(spec: v1::RestoreSpec) -> Self {
        let v1::RestoreSpec { uri, job, checkpoint, epoch } = spec;
        RestoreSpec { uri, job, checkpoint, epoch: PrimaryEpoch(epoch) }
    }
}

impl From<&Rollback> for v1::Rollback {
    fn from(back: &Rollback) -> Self {
        let Rollback { uri, job, checkpoint, shards } = back.clone();
        let shard = |(shard, epoch): (ShardId, PrimaryEpoch)| v1::RollbackShard {
            shard: shard.0,
            epoch: epoch.0,
        };
        v1::Rollback { uri, job, checkpoint, shards: shards.into_iter().map(shard).collect() }
    }
}

impl From<v1::Rollback> for Rollback {
    fn from(back: v1::Rollback) -> Self {
        let v1::Rollback { uri, job, checkpoint, shards } = back;
        let shards =
            shards.into_iter().map(|one| (ShardId(one.shard), PrimaryEpoch(one.epoch))).collect();
        Rollback { uri, job, checkpoint, shards }
    }
}

impl From<&NodeView> for v1::NodeView {
    fn from(node: &NodeView) -> Self {
        v1::NodeView {
            node: node.server.node.0,
            name: node.name.clone(),
            incarnation: node.server.incarnation.0,
            address: node.address.clone(),
            zone: node.zone.clone(),
            alive: node.alive,
            admission: v1::Admission::from(node.admission).into(),
            drain_deadline_ms: node.drain_deadline_ms,
            slow: node.slow,
        }
    }
}

impl From<Admission> for v1::Admission {
    fn from(admission: Admission) -> Self {
        match admission {
            Admission::Open => v1::Admission::Open,
            Admission::Cordoned => v1::Admission::Cordoned,
            Admission::Draining => v1::Admission::Draining,
        }
    }
}

impl From<v1::Admission> for Admission {
    fn from(admission: v1::Admission) -> Self {
        match admission {
            v1::Admission::Open => Admission::Open,
            v1::Admission::Cordoned => Admission::Cordoned,
            v1::Admission::Draining => Admission::Draining,
        }
    }
}

impl TryFrom<v1::NodeView> for NodeView {
    type Error = Invalid;

    fn try_from(node: v1::NodeView) -> Result<Self, Invalid> {
        check_name("node.name", &node.name)?;
        let unknown = |_| Invalid::new("node.admission", "has an unknown value");
        let admission = v1::Admission::try_from(node.admission).map_err(unknown)?.into();
        let server = v1::ServerRef { node: node.node, incarnation: node.incarnation };
        Ok(NodeView {
            admission,
            drain_deadline_ms: node.drain_deadline_ms,
            slow: node.slow,
            name: node.name,
            server: server.try_into()?,
            address: node.address,
            zone: node.zone,
            alive: node.alive,
        })
    }
}

impl From<Rejection> for v1::Rejection {
    fn from(rejection: Rejection) -> Self {
        let reason = match rejection.reason {
            RejectionReason::NotFinite => v1::RejectionReason::NotFinite,
            RejectionReason::UnknownVariable => v1::RejectionReason::UnknownVariable,
            RejectionReason::WrongShape => v1::RejectionReason::WrongShape,
            RejectionReason::MemoryLimit => v1::RejectionReason::MemoryLimit,
            RejectionReason::OutOfMemory => v1::RejectionReason::OutOfMemory,
            RejectionReason::RoundOver => v1::RejectionReason::RoundOver,
            RejectionReason::RoundTooLarge => v1::RejectionReason::RoundTooLarge,
        };
        v1::Rejection { reason: reason.into(), variable: rejection.variable.0 }
    }
}

impl TryFrom<v1::Rejection> for Rejection {
    type Error = Invalid;

    fn try_from(rejection: v1::Rejection) -> Result<Self, Invalid> {
        let reason = match rejection.reason() {
            v1::RejectionReason::NotFinite => RejectionReason::NotFinite,
            v1::RejectionReason::UnknownVariable => RejectionReason::UnknownVariable,
            v1::RejectionReason::WrongShape => RejectionReason::WrongShape,
            v1::RejectionReason::MemoryLimit => RejectionReason::MemoryLimit,
            v1::RejectionReason::OutOfMemory => RejectionReason::OutOfMemory,
            v1::RejectionReason::RoundOver => RejectionReason::RoundOver,
            v1::RejectionReason::RoundTooLarge => RejectionReason::RoundTooLarge,
            v1::RejectionReason::Unspecified => {
                return Err(Invalid::new("rejection.reason", "is required"));
            }
        };
        Ok(Rejection { reason, variable: VariableId(rejection.variable) })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message;

    use super::*;
    use downpour_core::model::optimizer::{Length, LrDecay};
    use downpour_core::protocol::consistency::{Consistency, Mode};

    fn view() -> JobView {
        let server = |node, incarnation| ServerRef {
            node: NodeId(node),
            incarnation: Incarnation(incarnation),
        };
        let table = VariableSpec {
            name: "user".into(),
            optimizer: OptimizerSpec {
                schedule: Schedule {
                    warm_up: 10.into(),
                    then: LrDecay::Cosine { steps: 100.into(), floor: 0.01 },
                },
                clip_row_norm: Some(1.5),
                l2_decay: 0.001,
                projection: Some(Projection::fixed_norm(2.0).norm_type(1).width(4)),
                ..Adam { learning_rate: 0.1, beta1: 0.9, beta2: 0.999, epsilon: 1e-8 }.into()
            },
            shape: Shape::Table(TableSpec {
                dim: 8,
                init: Init::Normal { mean: 0.0, std: 0.01 },
                group: "people".into(),
                storage: downpour_core::model::storage::Storage {
                    admit_after: 2,
                    max_rows: Some(7),
                    ..Default::default()
                },
            }),
        };
        let dense = VariableSpec {
            name: "net/weight".into(),
            optimizer: OptimizerSpec::Sgd(Sgd { learning_rate: 0.5 }),
            shape: Shape::Dense(DenseSpec { shape: vec![3, 4], block_floats: 5, striped: false }),
        };
        let route = ShardRoute {
            epoch: PrimaryEpoch(3),
            set_version: 4,
            primary: Some(server(2, 9)),
            in_sync: vec![server(1, 7), server(2, 9)],
            learner: Some(server(3, 8)),
            moving: Some(Move { from: server(1, 7), to: server(3, 8) }),
        };
        let lost = ShardRoute {
            epoch: PrimaryEpoch(5),
            set_version: 6,
            primary: None,
            in_sync: vec![],
            learner: None,
            moving: None,
        };
        JobView {
            job: JobId(1),
            spec: JobSpec { name: "ctr".into(), shards: 2, replicas: 2, min_in_sync: 1, seed: 7 },
            version: 11,
            variables: vec![
                Variable { id: VariableId(1), spec: table, history: Default::default() },
                Variable { id: VariableId(2), spec: dense, history: Default::default() },
            ],
            shards: vec![route, lost],
            sessions: ClosedSessions { high_water: 9, open: [SessionId(4)].into() },
            requests: JobRequests {
                network_check: NetworkCheck::Requested,
                paused: true,
                holds: vec![Hold { session: SessionId(4), number: 1 }],
                evicted: vec![SessionId(8)],
                eviction_reasons: [(SessionId(8), "a reason".into())].into(),
                ..JobRequests::default()
            },
            consistency: Consistency {
                variables: [(VariableId(1), Mode::Ssp { bound: 3 })].into(),
                ..Consistency::hybrid(2)
            },
        }
    }

    fn rejected(change: impl FnOnce(&mut v1::JobView)) -> &'static str {
        let mut wire = v1::JobView::from(&view());
        change(&mut wire);
        JobView::try_from(wire).unwrap_err().field
    }

    #[test]
    fn job_view_round_trips() {
        let wire = v1::JobView::from(&view()).encode_to_vec();
        let back = JobView::try_from(v1::JobView::decode(wire.as_slice()).unwrap()).unwrap();
        assert_eq!(back, view());
    }

    #[test]
    fn every_optimizer_and_schedule_round_trips() {
        let learning_rate = 0.1;
        let epsilon = 1e-8;
        let initial_accumulator = 0.2;
        let momentum = 0.7;
        let beta1 = 0.9;
        let beta2 = 0.999;
        let weight_decay = 0.3;
        let optimizers: [OptimizerSpec; 9] = [
            Sgd { learning_rate }.into(),
            Momentum { learning_rate, momentum, nesterov: true }.into(),
            Adagrad { learning_rate, epsilon, initial_accumulator }.into(),
            RowwiseAdagrad { learning_rate, epsilon, initial_accumulator }.into(),
            RmsProp { learning_rate, alpha: 0.99, epsilon, momentum }.into(),
            Adam { learning_rate, beta1, beta2, epsilon }.into(),
            AdamW { learning_rate, beta1, beta2, epsilon, weight_decay }.into(),
            SparseAdam { learning_rate, beta1, beta2, epsilon }.into(),
            Ftrl { learning_rate, beta: 1.0, l1: 0.2, l2: 0.3 }.into(),
        ];
        let decays = [
            LrDecay::Constant,
            LrDecay::Step { every: 3.into(), factor: 0.5 },
            LrDecay::Cosine { steps: 4.into(), floor: 0.25 },
            LrDecay::Cosine { steps: Length::Epochs(0.5), floor: 0.25 },
            LrDecay::Cosine { steps: Length::Samples(640), floor: 0.25 },
        ];
        for (spec, then) in optimizers.iter().flat_map(|spec| decays.map(|then| (spec, then))) {
            for (warm_up_steps, clip_row_norm) in [(0, None), (7, Some(2.0))] {
                let schedule = Schedule { warm_up: Length::Steps(warm_up_steps), then };
                let spec = OptimizerSpec { schedule, clip_row_norm, ..*spec };
                let wire = v1::Optimizer::from(&spec).encode_to_vec();
                let back = v1::Optimizer::decode(wire.as_slice()).unwrap();
                assert_eq!(OptimizerSpec::try_from(back), Ok(spec));
            }
        }
    }

    #[test]
    fn invalid_job_view_error_names_the_field() {
        assert_eq!(rejected(|view| view.job = 0), "job");
        assert_eq!(rejected(|view| view.spec = None), "spec");
        assert_eq!(rejected(|view| drop(view.shards.pop())), "shards");
        assert_eq!(rejected(|view| view.shards.swap(0, 1)), "shards");
        assert_eq!(rejected(|view| view.variables[1].id = 1), "variables");
        assert_eq!(rejected(|view| view.shards[0].epoch = 1 << 24), "route.epoch");
        assert_eq!(rejected(|view| view.shards[0].primary = None), "route.primary");
        assert_eq!(rejected(|view| view.shards[0].in_sync.clear()), "route.primary");
        let learner_in_sync =
            |view: &mut v1::JobView| view.shards[0].learner = view.shards[0].primary;
        assert_eq!(rejected(learner_in_sync), "route.learner");
        assert_eq!(rejected(|view| view.shards[0].in_sync[0].incarnation = 0), "server");
        let none = v1::ClosedSessions { high_water: 3, open: vec![4] };
        assert_eq!(rejected(|view| view.sessions = Some(none)), "sessions.open");
    }

    #[test]
    fn invalid_variable_spec_error_names_the_field() {
        let rejected = |change: fn(&mut v1::VariableSpec)| {
            let mut wire = v1::VariableSpec::from(&view().variables[0].spec);
            change(&mut wire);
            VariableSpec::try_from(wire).unwrap_err().field
        };
        assert_eq!(rejected(|spec| spec.optimizer = None), "optimizer");
        fn optimizer(spec: &mut v1::VariableSpec) -> &mut v1::Optimizer {
            spec.optimizer.as_mut().expect("the spec has an optimizer")
        }
        assert_eq!(rejected(|spec| optimizer(spec).kind = None), "optimizer");
        assert_eq!(rejected(|spec| optimizer(spec).clip_row_norm = Some(0.0)), "clip_row_norm");
        assert_eq!(rejected(|spec| optimizer(spec).l2_decay = f32::NAN), "l2_decay");
        assert_eq!(
            rejected(|spec| {
                let step = v1::StepSchedule { every: 0, factor: 0.5 };
                let then = Some(v1::schedule::Then::Step(step));
                optimizer(spec).schedule = Some(v1::Schedule { then, ..Default::default() });
            }),
            "schedule.step.every"
        );
        assert_eq!(
            rejected(|spec| {
                let dense = v1::DenseSpec { shape: vec![2], block_floats: 1, striped: false };
                spec.shape = Some(v1::variable_spec::Shape::Dense(dense));
            }),
            "optimizer",
            "row clipping applies only to tables"
        );
        assert_eq!(rejected(|spec| spec.shape = None), "shape");
        assert_eq!(rejected(|spec| spec.name.clear()), "name");
        assert_eq!(
            rejected(|spec| {
                optimizer(spec).clip_row_norm = None;
                optimizer(spec).projection = None;
                let dense =
                    v1::DenseSpec { shape: vec![u64::MAX, 2], block_floats: 1, striped: false };
                spec.shape = Some(v1::variable_spec::Shape::Dense(dense));
            }),
            "dense.shape (product)"
        );
    }

    proptest! {
        /// Also covers a valid view with one byte replaced.
        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes: Vec<u8>, at: prop::sample::Index, byte: u8) {
            let mut mutated = v1::JobView::from(&view()).encode_to_vec();
            let at = at.index(mutated.len());
            mutated[at] = byte;
            for bytes in [bytes, mutated] {
                if let Ok(wire) = v1::JobView::decode(bytes.as_slice()) {
                    let _ = JobView::try_from(wire);
                }
                if let Ok(wire) = v1::NodeView::decode(bytes.as_slice()) {
                    let _ = NodeView::try_from(wire);
                }
                if let Ok(wire) = v1::VariableSpec::decode(bytes.as_slice()) {
                    let _ = VariableSpec::try_from(wire);
                }
            }
        }
    }
}
