//! Creating and deleting jobs, and managing their variables and properties.

use std::collections::BTreeMap;
use std::sync::Arc;

use downpour_checkpoint::manifest::LAST_IMPORT_PROPERTY;
use downpour_core::cluster::checkpoint::BarrierState;
use downpour_core::cluster::view::JobView;
use downpour_core::hash::mix64;
use downpour_core::id::{JobId, PrimaryEpoch, ServerRef, SessionId, VariableId};
use downpour_core::model::history::OptimizerHistory;
use downpour_core::model::spec::{JobSpec, Shape, Variable, VariableSpec};
use downpour_core::protocol::dedup::ClosedSessions;
use downpour_core::routing::ShardRoute;
use downpour_proto::v1;
use prost::Message as _;

use super::lost::RollbackProgress;
use super::size::{JOB_BYTES, SHARD_BYTES, VARIABLE_BYTES, property_bytes};
use super::{Defined, DenseInit, Job, Outcome, Rejection, Reply, State};
use crate::state::command::{COMMAND_BYTES_MAX, PropertyChange};

/// Maximum number of jobs.
const JOBS_MAX: usize = 4096;
/// Maximum number of variables per job.
const VARIABLES_MAX: usize = 4096;
/// Maximum total number of dense blocks per job. Servers iterate over all of them when a variable
/// is defined.
const BLOCKS_MAX: u64 = 4 << 20;
/// Maximum number of properties per job.
const PROPERTIES_MAX: usize = 1024;
/// Maximum total size of a job's properties, in bytes. A restore or rollback must fit them into one
/// command.
const PROPERTIES_BYTES_MAX: usize = COMMAND_BYTES_MAX / 4;
/// Maximum total size of a job's variable definitions, in bytes. A restore must fit them into the
/// same command.
const VARIABLES_BYTES_MAX: usize = COMMAND_BYTES_MAX * 7 / 32;

impl State {
    pub(super) fn create_job(&mut self, spec: JobSpec) -> Outcome {
        let jobs = &self.cluster.jobs;
        if let Some(job) = jobs.values().find(|job| job.view.spec.name == spec.name) {
            return if job.view.spec == spec {
                Ok(Reply::Created { job: job.view.job, created: false })
            } else {
                Err(Rejection::AlreadyExists(difference(&job.view.spec, &spec)))
            };
        }
        if jobs.len() == JOBS_MAX {
            let problem = format!(
                "cannot create job: the cluster already has the maximum of {JOBS_MAX} jobs"
            );
            return Err(Rejection::FailedPrecondition(problem));
        }
        self.check_size_limit(JOB_BYTES + spec.shards as usize * SHARD_BYTES)?;
        let plan = self.cluster.place_new_shards(spec.shards, spec.replicas)?;
        let to = self.cluster.tally(plan.iter().flatten().copied());
        let text = format!("job {} created; replicas per server: {to}", spec.name);
        self.record_event("placement", text);
        self.cluster.last_job += 1;
        let job = JobId(self.cluster.last_job);
        let view = JobView {
            job,
            spec,
            version: self.cluster.version,
            variables: Vec::new(),
            shards: plan.into_iter().map(first_route).collect(),
            sessions: ClosedSessions::default(),
            requests: downpour_core::cluster::checkpoint::JobRequests::default(),
            consistency: downpour_core::protocol::consistency::Consistency::default(),
        };
        let job_state = Job {
            view: Arc::new(view),
            // The time distinguishes clusters that were started from copies of one data directory.
            life: format!("{:016x}", mix64(mix64(self.cluster.id ^ job.0) ^ self.now_ms)),
            properties: BTreeMap::new(),
            claims: Arc::default(),
            fresh_start: None,
            sessions: BTreeMap::new(),
            checkpoints: downpour_proto::v1::JobCheckpoints::default(),
            dense: BTreeMap::new(),
            rollback_progress: RollbackProgress::default(),
        };
        self.cluster.jobs.insert(job, Arc::new(job_state));
        Ok(Reply::Created { job, created: true })
    }

    /// Deletes a job. Succeeds if it was already deleted.
    pub(super) fn delete_job(&mut self, job: JobId, if_version: Option<u64>) -> Outcome {
        if job.0 > self.cluster.last_job {
            return Err(Rejection::NotFound(format!("job {job} has never existed")));
        }
        if let Some(known) = self.cluster.job(job) {
            check_version(known, if_version)?;
            let text = format!("job {} deleted", known.view.spec.name);
            self.record_event("job", text);
        }
        self.abort_checkpoint(job, "the job was deleted", None);
        self.cluster.jobs.remove(&job);
        self.set_task_queue(job, None);
        Ok(Reply::Done)
    }

    /// Pauses or resumes a job. The workers of a paused job start no new steps.
    pub(super) fn pause_job(&mut self, id: JobId, paused: bool) -> Outcome {
        let version = self.cluster.version;
        let name = self.job(id)?.view.spec.name.clone();
        let view = self.job_mut(id).view_mut();
        let changed = view.requests.paused != paused;
        if changed {
            (view.requests.paused, view.version) = (paused, version);
            let action = if paused { "paused" } else { "resumed" };
            self.record_event("job", format!("job {name} {action}"));
            if self.job(id)?.barrier() == BarrierState::Awaited {
                // Paused workers would never finish their tasks and reach the barrier.
                self.abort_checkpoint(id, "the job was paused", None);
            }
        }
        Ok(Reply::Changed(changed))
    }

    pub(super) fn define(
        &mut self,
        id: JobId,
        session: SessionId,
        specs: Vec<VariableSpec>,
    ) -> Outcome {
        let version = self.cluster.version;
        let job = self.job(id)?;
        check_open(job, session)?;
        let name = &job.view.spec.name;
        let mut variables = job.view.variables.clone();
        // The schedule of a variable that is added to a trained model starts now. Only shard 0
        // knows the exact progress.
        let clock = self.cluster.task_queues.get(&id).map_or(0, |queue| queue.totals().clock);
        let history = OptimizerHistory {
            schedule_start: clock.into(),
            is_start_estimated: clock > 0,
            ..Default::default()
        };
        let mut numbers = Vec::with_capacity(specs.len());
        for spec in specs {
            let known = variables.iter().find(|variable| variable.spec.name == spec.name);
            numbers.push(match known {
                // The optimizer and the storage may differ. See `set_optimizers`.
                Some(variable) if variable.spec.shape.matches(&spec.shape) => variable.id,
                Some(variable) => {
                    let difference = variable.spec.difference(&spec).map(|one| {
                        format!(": {} is {}, not {}", one.field, one.existing, one.wanted)
                    });
                    let problem = format!(
                        "variable {:?} of job {name:?} already exists with another definition{}",
                        spec.name,
                        difference.unwrap_or_default(),
                    );
                    return Err(Rejection::AlreadyExists(problem));
                }
                None if variables.len() == VARIABLES_MAX => {
                    let problem =
                        format!("job {name:?} can have at most {VARIABLES_MAX} variables");
                    return Err(Rejection::FailedPrecondition(problem));
                }
                None => {
                    let variable = VariableId(variables.len() as u32 + 1);
                    variables.push(Variable { id: variable, spec, history });
                    variable
                }
            });
        }
        let more = variables.len() - job.view.variables.len();
        let blocks = variables.iter().map(|variable| blocks(&variable.spec)).sum::<u64>();
        if more > 0 && blocks > BLOCKS_MAX {
            return Err(Rejection::FailedPrecondition(format!(
                "dense.block_floats: the dense variables of job {:?} would have {blocks} blocks, \
                 but the limit is {BLOCKS_MAX}; use larger blocks",
                job.view.spec.name
            )));
        }
        if more > 0 {
            check_variable_bytes(name, &variables)?;
        }
        self.check_size_limit(more * VARIABLE_BYTES)?;
        let job = self.job_mut(id);
        if variables.len() > job.view.variables.len() {
            job.view_mut().variables = variables;
            job.view_mut().version = version;
        }
        let defined = numbers.into_iter().map(|number| define_one(job, number, session)).collect();
        Ok(Reply::Defined { variables: defined, version: job.view.version })
    }

    pub(super) fn mark_initialized(
        &mut self,
        id: JobId,
        session: SessionId,
        variables: &[VariableId],
    ) -> Outcome {
        let job = self.job(id)?;
        for variable in variables {
            let Some(dense) = job.dense.get(variable) else {
                let problem = format!("job {id} has no dense variable {variable}");
                return Err(Rejection::NotFound(problem));
            };
            if !dense.initialized && dense.initializer != session {
                return Err(Rejection::FailedPrecondition(format!(
                    "variable {variable} must be initialized by session {}, not {session}",
                    dense.initializer
                )));
            }
        }
        let job = self.job_mut(id);
        for variable in variables {
            job.dense.entry(*variable).and_modify(|dense| dense.initialized = true);
        }
        Ok(Reply::Done)
    }

    /// Sets a property, or removes it if the value is empty. Acts as a compare-and-swap if
    /// `expected` is set.
    pub(super) fn set_property(&mut self, id: JobId, change: PropertyChange) -> Outcome {
        let job = self.job(id)?;
        let name = &job.view.spec.name;
        let now = job.properties.get(&change.key).cloned().unwrap_or_default();
        if change.expected.is_some_and(|expected| expected != now) {
            return Ok(Reply::PropertySet { changed: false, value: now });
        }
        if now.is_empty() && !change.value.is_empty() && job.properties.len() == PROPERTIES_MAX {
            let problem = format!("job {name:?} can have at most {PROPERTIES_MAX} properties");
            return Err(Rejection::FailedPrecondition(problem));
        }
        let others = job.properties.iter().filter(|(key, _)| **key != change.key);
        let bytes: usize = others.map(|(key, value)| property_bytes(key, value)).sum();
        if !change.value.is_empty()
            && bytes + property_bytes(&change.key, &change.value) > PROPERTIES_BYTES_MAX
        {
            let problem = format!(
                "the properties of job {name:?} cannot exceed {PROPERTIES_BYTES_MAX} bytes"
            );
            return Err(Rejection::FailedPrecondition(problem));
        }
        self.check_size_limit(property_bytes(&change.key, &change.value))?;
        if change.value != now {
            if change.key == LAST_IMPORT_PROPERTY
                && let Some(task_queue) = self.cluster.task_queues.get_mut(&id)
            {
                Arc::make_mut(task_queue).note_row_change();
            }
            let properties = &mut self.job_mut(id).properties;
            if change.value.is_empty() {
                properties.remove(&change.key);
            } else {
                properties.insert(change.key, change.value.clone());
            }
            self.reconcile_attachments(id);
        }
        Ok(Reply::PropertySet { changed: true, value: change.value })
    }
}

/// Checks that a restore could fit the definitions into one command.
pub(super) fn check_variable_bytes(job: &str, variables: &[Variable]) -> Result<(), Rejection> {
    let bytes = |variable: &Variable| v1::Variable::from(variable).encoded_len();
    if variables.iter().map(bytes).sum::<usize>() > VARIABLES_BYTES_MAX {
        return Err(Rejection::FailedPrecondition(format!(
            "the variable definitions of job {job:?} would exceed {VARIABLES_BYTES_MAX} bytes, \
             so the job could not be restored; use shorter names"
        )));
    }
    Ok(())
}

fn blocks(spec: &VariableSpec) -> u64 {
    match &spec.shape {
        Shape::Dense(dense) => dense.blocks().into(),
        Shape::Table(_) => 0,
    }
}

pub(super) fn check_open(job: &Job, session: SessionId) -> Result<(), Rejection> {
    if job.sessions.contains_key(&session) {
        return Ok(());
    }
    Err(Rejection::NotFound(format!("job {} has no open session {session}", job.view.job)))
}

impl Job {
    /// Returns true if the variable with this name exists and has its initial values.
    pub(crate) fn is_initialized(&self, name: &str) -> bool {
        let variable = self.view.variables.iter().find(|variable| variable.spec.name == name);
        variable.is_some_and(|one| self.dense.get(&one.id).is_none_or(|dense| dense.initialized))
    }
}

/// Returns a variable with its initializer. The first session to define a dense variable
/// initializes it. If that session closes before finishing, the next one takes over.
fn define_one(job: &mut Job, number: VariableId, session: SessionId) -> Defined {
    let variable = job.view.variable(number).expect("the variable was just defined").clone();
    if matches!(variable.spec.shape, Shape::Table(_)) {
        return Defined { variable, initializer: None, initialized: true };
    }
    let fresh = DenseInit { initializer: session, initialized: false };
    let dense = job.dense.entry(number).or_insert(fresh);
    if !dense.initialized && !job.sessions.contains_key(&dense.initializer) {
        dense.initializer = session;
    }
    Defined { variable, initializer: Some(dense.initializer), initialized: dense.initialized }
}

/// Rejects the command if the job has changed since the caller read it. It may have been rolled
/// back and be training again, so the caller must decide again whether to delete it.
pub(super) fn check_version(job: &Job, if_version: Option<u64>) -> Result<(), Rejection> {
    let JobView { version, spec, .. } = &*job.view;
    if if_version.is_none_or(|seen| seen == *version) {
        return Ok(());
    }
    Err(Rejection::Conflict(format!(
        "job {:?} was modified concurrently; check its state and retry",
        spec.name
    )))
}

/// Returns the route of a new shard. All replicas start equal, and are therefore in sync.
pub(super) fn first_route(servers: Vec<ServerRef>) -> ShardRoute {
    let primary = servers.first().copied();
    let mut in_sync = servers;
    in_sync.sort_unstable();
    ShardRoute {
        epoch: PrimaryEpoch(1),
        set_version: 1,
        primary,
        in_sync,
        learner: None,
        moving: None,
    }
}

fn difference(actual: &JobSpec, wanted: &JobSpec) -> String {
    let fields = [
        ("shards", u64::from(actual.shards), u64::from(wanted.shards)),
        ("replicas", actual.replicas.into(), wanted.replicas.into()),
        ("min_in_sync", actual.min_in_sync.into(), wanted.min_in_sync.into()),
        ("seed", actual.seed, wanted.seed),
    ];
    let differences = fields.iter().filter(|(_, actual, wanted)| actual != wanted);
    let differences: Vec<_> = differences
        .map(|(field, actual, wanted)| format!("{field} is {actual}, not {wanted}"))
        .collect();
    format!(
        "job {:?} already exists with a different configuration: {}",
        actual.name,
        differences.join("; ")
    )
}
