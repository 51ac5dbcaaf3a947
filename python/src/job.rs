//! A job, as seen by `downpour.Job`.

use std::collections::BTreeMap;
use std::time::Duration;

use downpour_checkpoint::migration::{self, Document, Versioned};
use downpour_core::cluster::checkpoint::NetworkCheck;
use downpour_engine::batch::Selection;
use downpour_engine::{
    self as engine, CancellationToken, Computation, DenseValues, Error, Failure, OnNonFinite,
    Passes, Result, StepState,
};
use downpour_mlflow_tracking::Tracker;
use parking_lot::Mutex;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::arrays::{Array, FloatsIn, KeysIn, array, key_array, to_keys, to_vec};
use crate::data::Schema;
use crate::error::{raise, usage};
use crate::events::RejectedKeys;
use crate::hold::ModelHold;
use crate::lookup::{LookupResult, RequestIn, to_lookups, to_result};
use crate::metric_events::{MetricEvent, MetricQueue};
use crate::push::{DeferredPush, RowUpdate, RowUpdateIn};
use crate::rows::{KeyRule, RowInfo};
use crate::signature::Signature;
use crate::spec::{Optimizer, TableDefinition, consistency};
use crate::wait::{Local, wait};

/// Time allowed for leaving a job after an exception or Ctrl-C.
const ABORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time allowed for counting the rejected keys before a job is left.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The fields of Python's `Computation`.
pub(crate) type ComputationIn<'py> = (bool, bool, bool, Vec<RequestIn<'py>>);

pub(crate) fn to_computation(computation: ComputationIn<'_>) -> Computation {
    let (has_forward, has_discarded, has_gradients, lookups) = computation;
    let lookups = lookups.iter().flat_map(to_lookups).collect();
    Computation { has_forward, has_discarded, has_gradients, lookups }
}

fn dense_arrays(py: Python<'_>, dense: Option<DenseValues>) -> Option<Vec<Array<'_, f32>>> {
    dense.map(|dense| dense.into_iter().map(|values| array(py, values)).collect())
}

pub(crate) struct Shared {
    pub(crate) job: engine::Job,
    stop: CancellationToken,
    tracker: Tracker,
    pub(crate) metric_events: MetricQueue,
    pub(crate) state: Mutex<StepState>,
    pub(crate) passes: Mutex<Passes>,
}

#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct Job(pub(crate) Local<Shared>);

impl Job {
    pub(crate) fn new(job: engine::Job, stop: CancellationToken) -> Self {
        let state = Mutex::new(without_model(&job));
        let tracker = Tracker::start(&job);
        let metric_events = MetricQueue::subscribe(&job);
        let passes = Mutex::default();
        Self(Local::new(Shared { job, stop, tracker, metric_events, state, passes }))
    }

    pub(crate) fn with_job<T: Send + 'static>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(&engine::Job) -> Result<T> + Send + 'static,
    ) -> PyResult<T> {
        self.0.wait(py, |shared| shared.explain(call(&shared.job)))
    }

    fn with_state<T: Send + 'static>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(&engine::Job, &mut StepState) -> Result<T> + Send + 'static,
    ) -> PyResult<T> {
        self.0.wait(py, |shared| shared.explain(call(&shared.job, &mut shared.state.lock())))
    }
}

fn without_model(job: &engine::Job) -> StepState {
    StepState::new(job.clone(), Vec::new(), OnNonFinite::default())
}

fn declare_frozen(job: &engine::Job, frozen: BTreeMap<String, bool>) -> Result<()> {
    let by_id =
        frozen.into_iter().map(|(name, is_frozen)| Ok((job.variables().id(&name)?, is_frozen)));
    job.optimizers().declare_frozen(by_id.collect::<Result<Vec<_>>>()?)
}

impl Shared {
    /// Reports a rollback in place of the errors that it causes.
    pub(crate) fn explain<T>(&self, result: Result<T>) -> Result<T> {
        match result {
            Err(Error::Cluster(_)) if self.job.connection().was_recreated() => {
                Err(Error::JobRolledBack)
            }
            result => result,
        }
    }
}

/// See [`engine::ModelVersion`].
#[pyclass(frozen, get_all, module = "downpour._native")]
pub(crate) struct ModelVersion {
    life: String,
    step: u64,
    version: u64,
    /// The location, the job and the name.
    checkpoint: Option<(String, String, String)>,
}

/// The names and shapes of dense variables, their initial values, and their optimizer.
type DenseGroup<'py> = (Vec<(String, Vec<u64>)>, Vec<FloatsIn<'py>>, Option<Optimizer>);

/// The keys and values that a table starts with.
type InitialRows<'py> = (KeysIn<'py>, FloatsIn<'py>);

type TableIn<'py> = (TableDefinition, Option<Optimizer>, Option<InitialRows<'py>>);

#[pymethods]
impl Job {
    /// Defines the variables of a model and returns the dense values. Variables without an
    /// optimizer must exist already. The `exact` ones are not part of steps, and are not returned.
    /// `tables` has the embedding tables, and the name and width of each table of the item set.
    fn define<'py>(
        &self,
        py: Python<'py>,
        tables: (Vec<TableIn<'py>>, Vec<(String, u32)>),
        dense: Vec<DenseGroup<'py>>,
        exact: Option<DenseGroup<'py>>,
        frozen: BTreeMap<String, bool>,
        skip_nonfinite: bool,
    ) -> PyResult<Option<Vec<Array<'py, f32>>>> {
        let (tables, item_set) = tables;
        let copied = |(shapes, values, optimizer): (_, Vec<_>, _)| {
            (shapes, Vec::from_iter(values.iter().map(to_vec)), optimizer)
        };
        let tables = Vec::from_iter(tables.into_iter().map(|(table, optimizer, rows)| {
            (table, optimizer, rows.map(|(keys, values)| (to_keys(&keys), to_vec(&values))))
        }));
        let step_variables = dense.iter().map(|(shapes, ..)| shapes.len()).sum();
        let dense: Vec<(Vec<_>, DenseValues, Option<Optimizer>)> =
            dense.into_iter().chain(exact).map(copied).collect();
        let values = self.with_state(py, move |job, state| {
            state.end_manual()?;
            let mut new = Vec::new();
            for (table, optimizer, _) in &tables {
                match optimizer {
                    Some(rule) => {
                        new.push((table.0.as_str(), table.table()?.optimizer(rule.spec()?)));
                    }
                    None => drop(job.existing_table(&table.0)?),
                }
            }
            job.tables(new)?;
            item_set.iter().try_for_each(|(name, dim)| job.variables().define_items(name, *dim))?;
            for (table, _, rows) in &tables {
                if let Some((keys, values)) = rows {
                    job.variables().write_initial_rows(
                        &job.existing_table(&table.0)?,
                        keys,
                        values,
                    )?;
                }
            }
            let mut ids = Vec::new();
            for (shapes, values, optimizer) in &dense {
                let values = Vec::from_iter(values.iter().map(Vec::as_slice));
                let defined = match optimizer {
                    Some(optimizer) => job.dense(shapes, &values, optimizer.spec()?)?,
                    None => job.existing_dense(shapes)?,
                };
                ids.extend(defined.into_iter().map(|(id, _)| id));
            }
            ids.truncate(step_variables);
            declare_frozen(job, frozen)?;
            job.finish_warm_start()?;
            // A model that trains is checked by its loop, so that it can repeat an import first.
            if tables.iter().any(|(_, optimizer, _)| optimizer.is_none()) {
                job.connection().require_whole_model()?;
            }
            let on_nonfinite = if skip_nonfinite { OnNonFinite::Skip } else { OnNonFinite::Stop };
            state.finish()?;
            *state = StepState::new(job.clone(), ids, on_nonfinite);
            state.pull_dense()
        })?;
        Ok(dense_arrays(py, Some(values)))
    }

    /// Returns the keys, row counts, rows and positions for each request. Also pulls `ahead`.
    #[pyo3(signature = (requests, trains, exact, ahead = Vec::new()))]
    fn lookup<'py>(
        &self,
        py: Python<'py>,
        requests: Vec<RequestIn<'py>>,
        trains: bool,
        exact: bool,
        ahead: Vec<RequestIn<'py>>,
    ) -> PyResult<Vec<LookupResult<'py>>> {
        let groups = Vec::from_iter(requests.iter().map(to_lookups));
        let ahead = Vec::from_iter(ahead.iter().flat_map(to_lookups));
        let found = self.with_state(py, move |_, state| {
            state.pull_ahead(&ahead)?;
            if exact { state.lookup_exact(&groups) } else { state.lookup(&groups, trains) }
        })?;
        Ok(found.into_iter().map(|found| to_result(py, found)).collect())
    }

    /// Ends the step. Returns the new dense values, unless a loader's next batch brings them. See
    /// [`StepState::push`].
    fn push<'py>(
        &self,
        py: Python<'py>,
        rows: Vec<RowUpdateIn<'py>>,
        dense: Vec<(usize, FloatsIn<'py>)>,
        samples: u64,
        loss: Option<f64>,
        computation: ComputationIn<'py>,
    ) -> PyResult<Option<Vec<Array<'py, f32>>>> {
        let rows = RowUpdate::all(rows)?;
        let dense = Vec::from_iter(dense.iter().map(|(index, values)| (*index, to_vec(values))));
        let computation = to_computation(computation);
        let values = self.with_state(py, move |job, state| {
            if state.is_pushed() {
                state.forget_rows();
                return Err(usage(
                    "optimizer.step() was called twice for one batch of job.loader or \
                     job.prefetch; accumulate the gradients and call it once, close an iterator \
                     that you have left, or read the data with downpour.Dataset",
                ));
            }
            let tables = RowUpdate::by_table(job, &rows)?;
            state.push(&computation, samples, loss, tables, dense)
        })?;
        Ok(dense_arrays(py, values))
    }

    /// Ends a loader's step that will have gradients for these tables and dense variables. Returns
    /// `None` for a step that must be pushed at once. See [`StepState::defer_push`].
    fn defer_push(
        &self,
        py: Python<'_>,
        tables: Vec<String>,
        dense: Vec<usize>,
        samples: u64,
        computation: ComputationIn<'_>,
    ) -> PyResult<Option<DeferredPush>> {
        let computation = to_computation(computation);
        let shared = self.0.get(py)?.clone();
        self.with_state(py, move |job, state| {
            let variables = state.dense_variables().to_vec();
            let mut trained = Vec::from_iter(dense.iter().map(|&at| variables[at]));
            for name in &tables {
                trained.push(job.variables().id(name)?);
            }
            let push = state.defer_push(&computation, samples, trained.into_iter())?;
            Ok(push.map(|push| DeferredPush::new(shared, variables, push)))
        })
    }

    fn is_in_fixed_round(&self, py: Python<'_>) -> PyResult<bool> {
        self.with_state(py, |_, state| state.is_in_fixed_round())
    }

    /// See [`StepState::averaged_norm`].
    fn averaged_norm<'py>(
        &self,
        py: Python<'py>,
        rows: Vec<RowUpdateIn<'py>>,
        dense: Vec<(usize, FloatsIn<'py>)>,
    ) -> PyResult<f64> {
        let rows = RowUpdate::all(rows)?;
        let dense = Vec::from_iter(dense.iter().map(|(index, values)| (*index, to_vec(values))));
        self.with_state(py, move |job, state| {
            let tables = RowUpdate::by_table(job, &rows)?;
            state.averaged_norm(tables, dense)
        })
    }

    /// See [`StepState::report_overflow`].
    fn report_overflow(&self, py: Python<'_>, buffers: Vec<(usize, FloatsIn<'_>)>) -> PyResult<()> {
        let buffers =
            Vec::from_iter(buffers.iter().map(|(index, change)| (*index, to_vec(change))));
        self.with_state(py, move |_, state| state.report_overflow(buffers))
    }

    /// See [`StepState::wait_for_members`].
    fn wait_for_members(&self, py: Python<'_>) -> PyResult<()> {
        self.with_state(py, |_, state| state.wait_for_members())
    }

    fn has_fixed_rounds(&self, py: Python<'_>) -> PyResult<bool> {
        Ok(self.0.get(py)?.job.connection().consistency().has_fixed_rounds())
    }

    fn has_round_overflowed(&self, py: Python<'_>) -> PyResult<bool> {
        self.with_state(py, |_, state| state.has_round_overflowed())
    }

    fn rejoin_rounds(&self, py: Python<'_>) -> PyResult<()> {
        self.with_state(py, |_, state| state.rejoin_rounds())
    }

    fn leave_rounds(&self, py: Python<'_>) -> PyResult<()> {
        self.with_state(py, |_, state| state.leave_rounds())
    }

    /// See [`StepState::repeat_batch`]. Returns true if the next step is void.
    fn repeat_batch(&self, py: Python<'_>) -> PyResult<bool> {
        self.with_state(py, |_, state| {
            state.repeat_batch();
            Ok(state.is_step_void())
        })
    }

    /// Ends a void step. Returns true if the next step is void too.
    fn drop_step(&self, py: Python<'_>) -> PyResult<bool> {
        self.with_state(py, |_, state| {
            state.drop_step();
            Ok(state.is_step_void())
        })
    }

    /// Forgets the rows of the step, so that the next lookup pulls them again.
    fn forget_rows(&self, py: Python<'_>) -> PyResult<()> {
        self.with_state(py, |_, state| {
            if !state.has_step() {
                state.forget_rows();
            }
            Ok(())
        })
    }

    /// Announces a break, and returns the current dense values. Returns `None` during a loader's
    /// step, which has its own.
    fn refresh<'py>(&self, py: Python<'py>) -> PyResult<Option<Vec<Array<'py, f32>>>> {
        let values = self.with_state(py, |_, state| {
            if state.has_step() {
                return Ok(None);
            }
            state.pause()?;
            state.pull_dense().map(Some)
        })?;
        Ok(dense_arrays(py, values))
    }

    fn declare_frozen(&self, py: Python<'_>, frozen: BTreeMap<String, bool>) -> PyResult<()> {
        self.with_state(py, |job, _| declare_frozen(job, frozen))
    }

    fn set_lr_scale(&self, py: Python<'_>, variables: Vec<String>, scale: f32) -> PyResult<()> {
        let job = &self.0.get(py)?.job;
        raise(
            py,
            variables
                .iter()
                .try_for_each(|variable| job.optimizers().set_lr_scale(variable, scale)),
        )
    }

    fn plateau_scale(&self, py: Python<'_>) -> PyResult<f32> {
        Ok(self.0.get(py)?.job.optimizers().plateau_scale())
    }

    fn missed_steps(&self, py: Python<'_>) -> PyResult<u32> {
        Ok(self.0.get(py)?.job.missed_steps())
    }

    fn store_optimizer_state(&self, py: Python<'_>, content: &[u8]) -> PyResult<()> {
        let content = content.to_vec();
        self.with_job(py, move |job| job.variables().store_workers_state(content))
    }

    fn offer_optimizer_state(&self, py: Python<'_>, content: &[u8]) -> PyResult<()> {
        let content = content.to_vec();
        self.with_job(py, move |job| job.variables().offer_workers_state(content))
    }

    fn optimizer_state<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyBytes>>> {
        let content = self.with_job(py, |job| job.variables().workers_state())?;
        Ok(content.map(|content| PyBytes::new(py, &content)))
    }

    fn set_optimizers(
        &self,
        py: Python<'_>,
        groups: Vec<(Vec<String>, Optimizer)>,
    ) -> PyResult<()> {
        self.with_job(py, move |job| {
            for (variables, optimizer) in &groups {
                let spec = optimizer.spec()?;
                for name in variables {
                    job.optimizers().declare_optimizer(name, |_| spec)?;
                }
            }
            job.optimizers().apply()
        })
    }

    /// Returns the job's name on the cluster, which is generated for a job from a checkpoint.
    fn name(&self, py: Python<'_>) -> PyResult<String> {
        Ok(self.0.get(py)?.job.connection().job_name())
    }

    /// Raises `ForkError` in a child process.
    fn check_process(&self, py: Python<'_>) -> PyResult<()> {
        self.0.get(py).map(drop)
    }

    fn steps_differ_from_model(&self, py: Python<'_>) -> PyResult<bool> {
        Ok(self.0.get(py)?.job.steps_differ_from_model())
    }

    fn variables(&self, py: Python<'_>) -> PyResult<Vec<String>> {
        Ok(self.0.get(py)?.job.variables().names())
    }

    fn read_dense<'py>(
        &self,
        py: Python<'py>,
        names: Vec<String>,
    ) -> PyResult<Vec<Array<'py, f32>>> {
        let values = self.with_job(py, move |job| {
            let ids = names.iter().map(|name| job.variables().id(name));
            job.dense_values(&ids.collect::<Result<Vec<_>>>()?)
        })?;
        Ok(values.into_iter().map(|(_, values)| array(py, values)).collect())
    }

    fn write_dense(&self, py: Python<'_>, name: String, values: FloatsIn<'_>) -> PyResult<()> {
        let values = to_vec(&values);
        self.with_job(py, move |job| job.variables().assign_dense(&name, &values))
    }

    fn merge_dense(&self, py: Python<'_>, name: String, change: FloatsIn<'_>) -> PyResult<()> {
        let change = to_vec(&change);
        self.with_job(py, move |job| job.variables().merge_dense(&name, &change))
    }

    fn table_dim(&self, py: Python<'_>, table: &str) -> PyResult<u32> {
        raise(py, self.0.get(py)?.job.existing_table(table).map(|table| table.dim()))
    }

    fn write_rows(
        &self,
        py: Python<'_>,
        table: String,
        keys: KeysIn<'_>,
        rows: FloatsIn<'_>,
    ) -> PyResult<()> {
        let keys = to_keys(&keys);
        let rows = to_vec(&rows);
        self.with_state(py, move |job, state| {
            state.forget_table(&table);
            job.wait_for_pushes()?;
            job.variables().assign_rows(&job.existing_table(&table)?, &keys, &rows)
        })
    }

    /// Like [`Job::write_rows`], but keeps the optimizer state.
    fn update_rows(
        &self,
        py: Python<'_>,
        table: String,
        keys: KeysIn<'_>,
        rows: FloatsIn<'_>,
    ) -> PyResult<()> {
        let keys = to_keys(&keys);
        let rows = to_vec(&rows);
        self.with_state(py, move |job, state| {
            state.forget_table(&table);
            job.wait_for_pushes()?;
            job.variables().update_rows(&job.existing_table(&table)?, &keys, &rows)
        })
    }

    /// Returns true if the projection of a table is exactly this limit.
    fn has_max_norm(&self, py: Python<'_>, table: String, limit: (f32, u8)) -> PyResult<bool> {
        let (norm, norm_type) = limit;
        let wanted = engine::Projection::max_norm(norm).norm_type(norm_type);
        self.with_job(py, move |job| {
            job.existing_table(&table)?;
            Ok(job.optimizers().optimizer(&table)?.projection == Some(wanted))
        })
    }

    fn scan_rows<'py>(
        &self,
        py: Python<'py>,
        table: String,
    ) -> PyResult<(Array<'py, i64>, Array<'py, f32>)> {
        let all = self.with_job(py, move |job| {
            let mut all = Selection::default();
            job.wait_for_pushes()?;
            job.variables().scan_rows(&job.existing_table(&table)?, |keys, values| {
                all.keys.extend(keys);
                all.values.extend(values);
            })?;
            Ok(all)
        })?;
        Ok((key_array(py, all.keys), array(py, all.values)))
    }

    fn schema(&self, py: Python<'_>) -> PyResult<Option<Schema>> {
        self.with_job(py, |job| Ok(job.model_record().model()?.schema.map(Schema)))
    }

    fn signature(&self, py: Python<'_>) -> PyResult<Signature> {
        self.with_job(py, |job| job.model_record().signature().map(Signature))
    }

    /// Adds to the job's signature, and returns the result.
    fn store_signature(&self, py: Python<'_>, given: String) -> PyResult<Signature> {
        self.with_job(py, move |job| {
            let given = serde_json::from_str(&given);
            let given = given.map_err(|error| usage(format!("signature: {error}")))?;
            job.model_record().store_signature(&given).map(Signature)
        })
    }

    fn key_rule(
        &self,
        py: Python<'_>,
        table: String,
        feature: Option<String>,
    ) -> PyResult<KeyRule> {
        self.with_job(py, move |job| job.key_rule(&table, feature.as_deref()).map(KeyRule))
    }

    fn require_hashed(&self, py: Python<'_>, table: String, ids: KeysIn<'_>) -> PyResult<()> {
        let ids = to_keys(&ids);
        self.with_job(py, move |job| job.require_hashed(&table, &ids))
    }

    fn delete_rows(&self, py: Python<'_>, table: String, keys: KeysIn<'_>) -> PyResult<u64> {
        let keys = to_keys(&keys);
        self.with_state(py, move |job, state| {
            state.forget_table(&table);
            job.delete_rows(&table, &keys)
        })
    }

    fn inspect_rows(
        &self,
        py: Python<'_>,
        table: String,
        keys: KeysIn<'_>,
    ) -> PyResult<Vec<RowInfo>> {
        let keys = to_keys(&keys);
        let rows = self.with_job(py, move |job| job.inspect_rows(&table, &keys))?;
        Ok(rows.into_iter().map(Into::into).collect())
    }

    fn revision(&self, py: Python<'_>) -> PyResult<u64> {
        Ok(self.0.get(py)?.job.revision())
    }

    fn last_row_change(&self, py: Python<'_>) -> PyResult<Option<u64>> {
        self.with_job(py, engine::Job::last_row_change)
    }

    fn save_periodic(&self, py: Python<'_>) -> PyResult<Option<String>> {
        self.with_job(py, |job| job.checkpointer().save_periodic())
    }

    fn missing_keys<'py>(
        &self,
        py: Python<'py>,
        table: String,
        keys: KeysIn<'_>,
    ) -> PyResult<Array<'py, i64>> {
        let keys = to_keys(&keys);
        Ok(key_array(
            py,
            self.with_job(py, move |job| job.variables().missing_keys(&table, &keys))?,
        ))
    }

    /// Sends the metrics of a report that Python has made, as JSON, to the job's MLflow run.
    fn log_evaluation(&self, py: Python<'_>, report: String) -> PyResult<()> {
        self.with_job(py, move |job| {
            job.log_evaluation(&serde_json::from_str::<serde_json::Value>(&report).map_err(usage)?);
            Ok(())
        })
    }

    fn staleness(&self, py: Python<'_>) -> PyResult<f64> {
        Ok(self.0.get(py)?.job.staleness())
    }

    fn progress(&self, py: Python<'_>) -> PyResult<u64> {
        self.with_job(py, engine::Job::progress)
    }

    fn rejected_keys(&self, py: Python<'_>) -> PyResult<Option<RejectedKeys>> {
        Ok(self.with_job(py, engine::Job::rejected_keys)?.map(RejectedKeys::from))
    }

    /// See [`engine::Job::report_rejected_keys`].
    fn report_rejected_keys(&self, py: Python<'_>) -> PyResult<Option<RejectedKeys>> {
        let rejected = self.with_job(py, |job| job.report_rejected_keys(REPORT_TIMEOUT))?;
        Ok(rejected.map(RejectedKeys::from))
    }

    fn trained_steps(&self, py: Python<'_>) -> PyResult<u64> {
        self.with_job(py, engine::Job::trained_steps)
    }

    fn mean_weight(&self, py: Python<'_>, weights: FloatsIn<'_>) -> PyResult<f64> {
        let weights = to_vec(&weights);
        self.with_state(py, move |_, state| state.mean_weight(&weights))
    }

    fn set_lockstep(&self, py: Python<'_>, is_lockstep: bool) -> PyResult<()> {
        self.0.get(py)?.job.set_lockstep(is_lockstep);
        Ok(())
    }

    fn warn(&self, py: Python<'_>, message: &str) -> PyResult<()> {
        self.0.get(py)?.job.warn(message);
        Ok(())
    }

    fn warnings(&self, py: Python<'_>) -> PyResult<Vec<String>> {
        Ok(self.0.get(py)?.job.warnings())
    }

    fn save(&self, py: Python<'_>, to: String) -> PyResult<String> {
        self.with_job(py, move |job| job.checkpointer().save_to(&to))
    }

    /// Returns the tables whose initial rows [`Job::define`] must get.
    fn announce_initial_rows(&self, py: Python<'_>, tables: Vec<String>) -> PyResult<Vec<String>> {
        self.with_job(py, |job| job.variables().announce_initial_rows(tables))
    }

    fn hold_model(&self, py: Python<'_>) -> PyResult<ModelHold> {
        self.with_state(py, |job, _| {
            let hold = job.hold_model()?;
            Ok(hold.into())
        })
    }

    /// See [`Passes::lead`].
    fn lead_loops(&self, py: Python<'_>, leads: bool) -> PyResult<()> {
        self.0.wait(py, move |shared| shared.explain(shared.passes.lock().lead(&shared.job, leads)))
    }

    /// Returns the model's version. `table` is any table of the job.
    fn model_version(&self, py: Python<'_>, table: String) -> PyResult<ModelVersion> {
        self.with_state(py, move |job, _| {
            let engine::ModelVersion { life, step, version, checkpoint } =
                job.checkpointer().model_version(&job.existing_table(&table)?)?;
            let checkpoint = checkpoint.map(|id| (id.uri, id.job, id.name));
            Ok(ModelVersion { life, step, version, checkpoint })
        })
    }

    fn open_paths(
        &self,
        py: Python<'_>,
        paths: &crate::data::Paths,
        schema: &crate::data::Schema,
    ) -> PyResult<()> {
        let paths = paths.get(py)?;
        let schema = schema.0.clone();
        self.with_job(py, move |job| job.data_record().open_paths(&paths, &schema))
    }

    /// Returns the job to a checkpoint. The model must then be defined again.
    fn restore(&self, py: Python<'_>, uri: String, job: String, name: String) -> PyResult<()> {
        self.0.wait(py, |shared| {
            let mut state = shared.state.lock();
            state.end_manual()?;
            state.forget_rows();
            shared.job.restore(&engine::CheckpointId { uri, job, name })?;
            *state = without_model(&shared.job);
            shared.passes.lock().rewind(&shared.job)
        })
    }

    /// Returns, as JSON, how far this process has come through its training loaders.
    fn passes(&self, py: Python<'_>) -> PyResult<String> {
        self.0.wait(py, |shared| {
            // A loader that is closing holds the state until it has updated the passes.
            let _state = shared.state.lock();
            Ok(serde_json::json!(Versioned::new(&*shared.passes.lock())).to_string())
        })
    }

    fn set_passes(&self, py: Python<'_>, passes: String) -> PyResult<()> {
        self.0.wait(py, move |shared| {
            let _state = shared.state.lock();
            let saved = migration::read(Document::Loaders, passes.as_bytes())
                .map_err(|error| usage(format!("state_dict is not that of a loader: {error}")))?;
            shared.passes.lock().load(saved);
            Ok(())
        })
    }

    fn store_graph(&self, py: Python<'_>, graph: Option<&str>) -> PyResult<()> {
        let graph = raise(py, graph.map(serde_json::from_str).transpose().map_err(usage))?;
        self.with_job(py, move |job| job.model_record().store_graph(graph.as_ref()))
    }

    fn withdraw_graph(&self, py: Python<'_>) -> PyResult<()> {
        self.with_job(py, |job| job.model_record().withdraw_graph())
    }

    /// Returns the stored network as JSON.
    fn graph(&self, py: Python<'_>) -> PyResult<Option<String>> {
        self.with_job(py, |job| {
            let graph = job.model_record().graph()?;
            graph.as_ref().map(serde_json::to_string).transpose().map_err(usage)
        })
    }

    fn graph_name(&self, py: Python<'_>) -> PyResult<Option<String>> {
        self.with_job(py, |job| job.model_record().graph_name())
    }

    /// Returns the state of the network's check. Every step asks, so this does not block.
    fn network_check(&self, py: Python<'_>) -> PyResult<&'static str> {
        Ok(match self.0.get(py)?.job.model_record().network_check() {
            NetworkCheck::Unneeded => "unneeded",
            NetworkCheck::Current => "current",
            NetworkCheck::Outdated => "outdated",
            NetworkCheck::Requested => "requested",
            NetworkCheck::Running => "running",
        })
    }

    fn outdate_network_check(&self, py: Python<'_>) -> PyResult<()> {
        self.with_job(py, |job| job.model_record().outdate_network_check())
    }

    fn doubt_network(&self, py: Python<'_>) -> PyResult<()> {
        self.with_job(py, |job| job.model_record().doubt_network())
    }

    fn list_length(&self, py: Python<'_>, estimate: Option<f64>) -> PyResult<Option<f64>> {
        self.with_job(py, move |job| job.model_record().list_length(estimate))
    }

    fn begin_network_check(&self, py: Python<'_>) -> PyResult<()> {
        self.with_job(py, |job| job.model_record().begin_network_check())
    }

    fn end_network_check(&self, py: Python<'_>) -> PyResult<()> {
        self.with_job(py, |job| job.model_record().end_network_check())
    }

    /// Returns true if the job stores a network for which the user gave arguments.
    fn has_custom_graph(&self, py: Python<'_>) -> PyResult<bool> {
        self.with_job(py, |job| {
            Ok(job.model_record().graph()?.is_some_and(|graph| !graph.automatic))
        })
    }

    fn consistency(&self, py: Python<'_>) -> PyResult<String> {
        Ok(self.0.get(py)?.job.connection().consistency().to_string())
    }

    fn set_consistency(&self, py: Python<'_>, mode: String) -> PyResult<()> {
        self.with_state(py, move |job, state| {
            let mode = consistency(&mode)?;
            state.pause()?;
            job.connection().set_consistency(&mode)
        })
    }

    fn other_workers(&self, py: Python<'_>) -> PyResult<Vec<String>> {
        self.with_job(py, |job| job.connection().other_workers())
    }

    fn log_metrics(
        &self,
        py: Python<'_>,
        values: Vec<(String, f64)>,
        step: Option<u64>,
    ) -> PyResult<()> {
        let values = Vec::from_iter(values.iter().map(|(name, value)| (name.as_str(), *value)));
        self.0.get(py)?.tracker.log_metrics(&values, step);
        Ok(())
    }

    fn log_params(&self, py: Python<'_>, values: Vec<(String, String)>) -> PyResult<()> {
        let values =
            Vec::from_iter(values.iter().map(|(name, value)| (name.as_str(), value.clone())));
        self.0.get(py)?.tracker.log_params(&values);
        Ok(())
    }

    /// Returns the events since the last call. Every step asks, so this does not block.
    fn take_metric_events(&self, py: Python<'_>, counts_rows: bool) -> PyResult<Vec<MetricEvent>> {
        let shared = self.0.get(py)?;
        if counts_rows {
            shared.metric_events.count_rows_if_due(shared.job.connection());
        }
        Ok(shared.metric_events.take())
    }

    /// Adds an event with the current sizes of the tables.
    fn count_rows(&self, py: Python<'_>) -> PyResult<()> {
        self.0.wait(py, |shared| {
            shared.metric_events.count_rows(shared.job.connection());
            Ok(())
        })
    }

    /// Gives a loop that is closing a short time to emit its last events.
    fn wait_for_last_events(&self, py: Python<'_>) -> PyResult<()> {
        self.0.wait(py, |shared| {
            shared.metric_events.wait_for_end();
            Ok(())
        })
    }

    fn life(&self, py: Python<'_>) -> PyResult<String> {
        self.with_job(py, |job| job.connection().life())
    }

    fn run_id(&self, py: Python<'_>) -> PyResult<Option<String>> {
        self.0.wait(py, |shared| Ok(shared.tracker.run_id()))
    }

    /// Waits for the last pushes and leaves the job. Returns the result of [`StepState::finish`].
    fn finish(&self, py: Python<'_>) -> PyResult<bool> {
        self.with_state(py, |job, state| {
            let ended = std::mem::replace(state, without_model(job))
                .finish()
                .inspect_err(|_| job.events().mark_failed());
            let finished = job.finish();
            ended.and_then(|has_skipped| finished.map(|()| has_skipped))
        })
    }

    /// See [`engine::Job::report_failure`]. Returns what the failure has counted for, if anything.
    fn report_failure(&self, py: Python<'_>) -> PyResult<Option<&'static str>> {
        // A loader that is closing holds the state until it has returned its batches.
        self.with_state(py, |job, _| {
            Ok(match job.report_failure()? {
                Failure::Unrelated => None,
                Failure::Batch => Some("batch"),
                Failure::Record => Some("record"),
            })
        })
    }

    /// See [`engine::Job::set_retries`].
    fn set_retries(&self, py: Python<'_>, retries: bool) -> PyResult<()> {
        self.0.get(py).map(|shared| shared.job.set_retries(retries))
    }

    fn stop_training(&self, py: Python<'_>, validates: bool) -> PyResult<()> {
        let stop = if validates { engine::Stop::AfterValidation } else { engine::Stop::AtOnce };
        self.0.get(py).map(|shared| shared.job.stop_training(stop))
    }

    fn has_too_many_failures(&self, py: Python<'_>) -> PyResult<bool> {
        self.0.wait(py, |shared| Ok(shared.job.has_too_many_failures()))
    }

    /// Ends all waits of this job, including those of abandoned calls, and leaves it if the cluster
    /// responds within [`ABORT_TIMEOUT`]. Otherwise the session expires. `failed` is false if the
    /// user or a signal has stopped the program. With `blames_batch`, it reports a failure first.
    #[pyo3(signature = (failed, blames_batch = false))]
    fn abort(&self, py: Python<'_>, failed: bool, blames_batch: bool) -> PyResult<()> {
        let shared = self.0.get(py)?.clone();
        let job = shared.job.clone();
        if failed {
            job.events().mark_failed();
        }
        shared.stop.cancel();
        wait(py, move || {
            let (sender, left) = std::sync::mpsc::channel();
            std::thread::spawn(move || {
                // A loader that is closing holds the state while it reports its finished tasks.
                drop(shared.state.try_lock_for(ABORT_TIMEOUT / 2));
                if blames_batch {
                    _ = shared.job.report_failure();
                }
                sender.send(shared.job.finish())
            });
            _ = left.recv_timeout(ABORT_TIMEOUT);
            job.events().end();
            Ok(())
        })
    }
}
