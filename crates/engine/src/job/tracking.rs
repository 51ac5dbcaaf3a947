//! Records a job as one MLflow run (docs/guides/mlflow.md).
//!
//! Callers only fill bounded buffers. A thread of its own sends them, so a server that is down or
//! slow costs no time until the worker leaves the job.

mod sender;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use downpour_client::{Session, SessionKind};
use downpour_core::model::optimizer::OptimizerSpec;
use downpour_core::model::spec::Shape;
use downpour_data::Schema;
use downpour_mlflow::batch::{Buffer, Metric, numbers, valid_name};
use downpour_mlflow::{Client, now_ms};
use parking_lot::{Condvar, Mutex, MutexGuard};
use serde::Serialize;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{Cluster, Job};

/// The longest wait for a server that has not answered yet, or whose last request failed.
const SILENT_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest wait for the buffers to be sent before a worker closes its session.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(7);
/// The same after a failure or a stop signal, when other workers wait for the session's tasks.
const HURRIED_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest wait for the buffers and the final status together.
const END_TIMEOUT: Duration = Duration::from_secs(10);

/// The curve that every logging interval has a point of.
const THROUGHPUT: &str = "worker_samples_per_s";

/// A handle to this process's part in the job's MLflow run. Returned by [`Job::tracker`].
///
/// Its calls do nothing unless `MLFLOW_TRACKING_URI` is set, and never fail. Logging does not wait
/// for the server.
#[derive(Clone, Debug, Default)]
pub struct Tracker(Option<Arc<Shared>>);

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    /// Canceled by a stop signal, after which the run ends as `KILLED`.
    stop: CancellationToken,
}

#[derive(Debug, Default)]
struct State {
    /// The ID of this process's current session.
    session: u64,
    /// False for an evaluator, which neither creates a run nor changes its status.
    is_worker: bool,
    /// True once this worker has trained or logged something, which justifies creating a run.
    trains: bool,
    /// True once there is something to send.
    is_active: bool,
    /// The number of steps that the job has trained, as far as this process knows.
    clock: u64,
    /// The training curves, which only one worker sends.
    curves: Buffer,
    metrics: Buffer,
    /// The parameters that all workers have, and that only one sends.
    job_params: BTreeMap<String, String>,
    params: BTreeMap<String, String>,
    /// The samples per second of all other workers, if all have reported theirs.
    others_rate: Option<f64>,
    run: Option<String>,
    waited_for_run: bool,
    /// True if the server has answered, and has not failed since.
    is_responsive: bool,
    /// True if the user has been told of the current outage.
    warned: bool,
    /// Numbers the waits of callers. An attempt to send everything completes a wait.
    requested: u64,
    completed: u64,
    failed: bool,
    /// The time at which this process began to leave the job.
    leaving: Option<Instant>,
    /// The run's final status, once this process has left the job.
    outcome: Option<&'static str>,
}

impl Shared {
    /// Waits for an attempt to send everything, until `timeout` after `since`. Returns false if
    /// the time ran out.
    fn wait(&self, state: &mut MutexGuard<State>, since: Instant, timeout: Duration) -> bool {
        state.requested += 1;
        let request = state.requested;
        self.changed.notify_all();
        while state.is_active && state.completed < request {
            let timeout = if state.is_responsive { timeout } else { timeout.min(SILENT_TIMEOUT) };
            if since.elapsed() >= timeout {
                return false;
            }
            self.changed.wait_until(state, since + timeout);
        }
        true
    }
}

impl Tracker {
    pub(super) fn new(cluster: &Cluster, session: &Session, name: &str, kind: SessionKind) -> Self {
        let Some(env) = Client::environment() else { return Self::default() };
        let is_worker = kind == SessionKind::Worker;
        let state = Mutex::new(State { session: session.id().0, is_worker, ..State::default() });
        let shared =
            Arc::new(Shared { state, changed: Condvar::new(), stop: cluster.stop().clone() });
        let names = (session.state().view.spec.name.clone(), name.to_owned());
        let cluster = cluster.clone();
        let for_sender = shared.clone();
        let thread = std::thread::Builder::new().name("downpour-mlflow".into());
        match thread.spawn(move || sender::run(&cluster, &for_sender, env, names)) {
            Ok(_) => Self(Some(shared)),
            Err(error) => {
                tracing::warn!("MLflow tracking is off: cannot start a thread: {error}");
                Self::default()
            }
        }
    }

    /// Adds points to curves of the job's MLflow run. `step` defaults to the job's current step.
    /// Characters that MLflow rejects in names are replaced.
    pub fn log_metrics(&self, values: &[(&str, f64)], step: Option<u64>) {
        self.record(true, |state| {
            let step = step.unwrap_or(state.clock);
            state.metrics.extend(metrics(values.iter().copied(), step));
        });
    }

    /// Adds parameters to the job's MLflow run. If the run has another value for one, the new value
    /// becomes the tag `changed.NAME`.
    pub fn log_params(&self, values: &[(&str, String)]) {
        let values = values.iter().map(|(name, value)| (valid_name(name), value.clone()));
        self.record(true, |state| state.params.extend(values));
    }

    /// Returns the ID of the job's MLflow run, which a worker creates if necessary. The first call
    /// waits a few seconds for the server. Returns `None` while the run is unknown.
    #[must_use]
    pub fn run_id(&self) -> Option<String> {
        self.record(true, |_| ());
        let shared = self.0.as_ref()?;
        let mut state = shared.state.lock();
        if state.run.is_none() && !std::mem::replace(&mut state.waited_for_run, true) {
            shared.wait(&mut state, Instant::now(), END_TIMEOUT);
        }
        state.run.clone()
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        if let Some(shared) = &self.0 {
            change(&mut shared.state.lock());
        }
    }

    /// Like [`Tracker::update`], for a change that the sender must learn of.
    fn record(&self, trains: bool, change: impl FnOnce(&mut State)) {
        let Some(shared) = &self.0 else { return };
        let mut state = shared.state.lock();
        change(&mut state);
        let trains = state.trains || (trains && state.is_worker);
        if (state.is_active, state.trains) != (true, trains) {
            state.is_active = true;
            state.trains = trains;
            shared.changed.notify_all();
        }
    }

    pub(super) fn set_session(&self, session: &Session) {
        self.update(|state| state.session = session.id().0);
    }

    /// Starts the run for a training loop at `clock`. `options` is an object of its parameters.
    pub(crate) fn start_loop(&self, job: &Job, clock: u64, options: Value) {
        if self.0.is_none() {
            return;
        }
        let params = job_params(job, options);
        self.record(true, |state| {
            state.clock = state.clock.max(clock);
            state.job_params.extend(params);
        });
    }

    pub(crate) fn set_clock(&self, clock: u64) {
        self.update(|state| state.clock = clock);
    }

    /// Records one logging interval of a training loop. `rate` is in samples per second.
    pub(crate) fn log_curves(&self, step: u64, rate: f64, values: &[(&str, Option<f64>)]) {
        self.record(true, |state| {
            let job_rate = state.others_rate.map(|others| others + rate);
            let rates = [("samples_per_s", job_rate), (THROUGHPUT, Some(rate))];
            let all = values.iter().chain(&rates).filter_map(|&(name, value)| Some((name, value?)));
            state.curves.extend(metrics(all, step));
        });
    }

    /// Records the result of a validation. MLflow shows the value of a metric's highest step, so
    /// results that replace each other all have step 0.
    pub(crate) fn log_validation(&self, report: &Value, step: u64, is_best: bool) {
        self.record(true, |state| {
            state.metrics.extend(metrics(numbers("validation", report), step));
            if is_best {
                state.metrics.extend(metrics(numbers("best", report), 0));
            }
        });
    }

    /// Sends the buffers while the session is open, because other workers take over once it closes.
    pub(super) fn flush(&self, hurried: bool) {
        let Some(shared) = &self.0 else { return };
        let mut state = shared.state.lock();
        let since = *state.leaving.get_or_insert_with(Instant::now);
        shared.wait(&mut state, since, if hurried { HURRIED_FLUSH_TIMEOUT } else { FLUSH_TIMEOUT });
    }

    /// Makes the job's MLflow run end as `FAILED` if this worker is the last to leave. Dropping a
    /// job without [`Job::finish`] has the same effect.
    pub fn mark_failed(&self) {
        self.update(|state| state.failed = true);
    }

    /// Ends this process's part in the job's MLflow run, and waits at most 10 seconds for the
    /// server. Also exports the remaining traces. [`Job::finish`] does this itself.
    pub fn end(&self) {
        self.end_run();
        downpour_node::trace::flush();
    }

    /// Sends the rest and the final status, and stops the sender.
    fn end_run(&self) {
        let Some(shared) = &self.0 else { return };
        let mut state = shared.state.lock();
        let unless_failed = if shared.stop.is_cancelled() { "KILLED" } else { "FINISHED" };
        let outcome = if state.failed { "FAILED" } else { unless_failed };
        state.outcome.get_or_insert(outcome);
        let since = *state.leaving.get_or_insert_with(Instant::now);
        if !shared.wait(&mut state, since, END_TIMEOUT) && !state.warned {
            state.warned = true;
            tracing::warn!("MLflow did not answer in time, so the job's run may be incomplete");
        }
    }
}

fn metrics<N: Into<String>>(values: impl IntoIterator<Item = (N, f64)>, step: u64) -> Vec<Metric> {
    let time_ms = now_ms();
    values
        .into_iter()
        .map(move |(name, value)| Metric { name: name.into(), value, step, time_ms })
        .collect()
}

/// Returns the parameters that all workers of a training loop have. `options` are the loop's own.
fn job_params(job: &Job, options: Value) -> BTreeMap<String, String> {
    let state = job.session().state();
    let view = &state.view;
    let model = job.model_in_use();
    let mut params = json!({
        "model": model.name(), "schema": model.schema.as_ref().map(Schema::spec),
        "shards": view.spec.shards, "replicas": view.spec.replicas,
        "consistency": view.consistency.to_string(),
        "warm_start": job.inner.warm_start.as_ref().map(|warm_start| &warm_start.source),
    });
    for (kind, is_table) in [("table", true), ("dense", false)] {
        let optimizers = (view.variables.iter())
            .filter(|variable| matches!(variable.spec.shape, Shape::Table(_)) == is_table)
            .map(|variable| variable.spec.optimizer)
            .filter(OptimizerSpec::is_trainable);
        let distinct = |texts: BTreeSet<String>| {
            json!((!texts.is_empty()).then(|| Vec::from_iter(texts).join(", ")))
        };
        let rates = optimizers.clone().map(|optimizer| optimizer.base_rate().to_string());
        params[format!("lr_{kind}")] = distinct(rates.collect());
        params[format!("optimizer_{kind}")] =
            distinct(optimizers.map(|optimizer| optimizer.to_string()).collect());
    }
    let all = [json!(model.built_in().map(|network| &network.options)), params, options];
    let all =
        all.iter().filter_map(Value::as_object).flatten().filter(|(_, value)| !value.is_null());
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), Into::into);
    all.map(|(name, value)| (valid_name(name), text(value))).collect()
}

impl Job {
    /// Returns this process's part in the job's MLflow run.
    #[must_use]
    pub fn tracker(&self) -> &Tracker {
        &self.inner.tracker
    }

    /// Records the numbers in `report` as the metrics `final/NAME` of the job's MLflow run, if it
    /// has one. Evaluation loops do this themselves. A report is ignored during a validation, and
    /// for a job that was opened from a checkpoint.
    pub fn log_evaluation(&self, report: &impl Serialize) {
        let tasks = self.inner.tasks.lock().clone();
        let validates = tasks.iter().filter_map(Weak::upgrade).any(|tasks| tasks.is_validator());
        if !validates && self.checkpoint().is_none() {
            self.tracker().record(false, |state| {
                let report = serde_json::to_value(report).unwrap_or_default();
                state.metrics.extend(metrics(numbers("final", &report), 0));
            });
        }
    }
}
