//! Records the [metric events](downpour_engine::events) of a job as one MLflow run, for both SDKs
//! (docs/guides/mlflow.md).
//!
//! Callers only fill bounded buffers. A thread of its own sends them, so a server that is down or
//! slow costs no time until the worker leaves the job.
//!
//! This is a crate apart from the client, because exports and model servers use that one and must
//! not depend on the engine.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod sender;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_core::model::optimizer::OptimizerSpec;
use downpour_core::model::spec::Shape;
use downpour_engine::events::{Interval, LoopSettings, LoopStart, MetricEvent, Outcome};
use downpour_engine::{Job, Schema};
use downpour_mlflow::batch::{Buffer, Metric, numbers, valid_name};
use downpour_mlflow::{Client, now_ms};
use parking_lot::{Condvar, Mutex, MutexGuard};
use serde_json::{Value, json};

/// The longest wait for a server that has not answered yet, or whose last request failed.
const SILENT_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest wait for the buffers to be sent before a worker closes its session.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(7);
/// The same after a failure or a stop signal, when other workers wait for the session's tasks.
const HURRIED_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest wait for the buffers and the final status together.
const END_TIMEOUT: Duration = Duration::from_secs(10);

/// A handle to this process's part in the job's MLflow run.
///
/// Its calls do nothing unless `MLFLOW_TRACKING_URI` is set, and never fail. Logging does not wait
/// for the server.
#[derive(Clone, Debug, Default)]
pub struct Tracker(Option<Arc<Shared>>);

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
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
    /// The time at which this process began to leave the job.
    leaving: Option<Instant>,
    /// Set once this process has left the job.
    outcome: Option<Outcome>,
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
    /// Subscribes to the events of `job`, until this process has left it.
    #[must_use]
    pub fn start(job: &Job) -> Self {
        let Some(env) = Client::environment() else { return Self::default() };
        let connection = job.connection().clone();
        let state = Mutex::new(State { is_worker: connection.is_worker(), ..State::default() });
        let shared = Arc::new(Shared { state, changed: Condvar::new() });
        let for_sender = shared.clone();
        let thread = std::thread::Builder::new().name("downpour-mlflow".into());
        if let Err(error) = thread.spawn(move || sender::run(&connection, &for_sender, env)) {
            tracing::warn!("MLflow tracking is off: cannot start a thread: {error}");
            return Self::default();
        }
        let tracker = Self(Some(shared));
        let subscriber = tracker.clone();
        job.events().subscribe(move |event| subscriber.observe(event));
        tracker
    }

    fn observe(&self, event: &MetricEvent) {
        match event {
            MetricEvent::LoopStarted(start) => {
                let params = job_params(start);
                self.record(true, |state| {
                    state.clock = state.clock.max(start.clock);
                    state.job_params.extend(params);
                });
            }
            MetricEvent::Stepped { clock, .. } => self.update(|state| state.clock = *clock),
            MetricEvent::Interval(interval) => self.record(true, |state| {
                state.curves.extend(curves(interval, state.others_rate));
            }),
            MetricEvent::StreamWindow(window) if window.is_own => self.record(true, |state| {
                state.metrics.extend(defined_metrics(&window.values(), state.clock));
            }),
            // The worker that has closed the window or validated the model sends the result.
            MetricEvent::StreamWindow(_) | MetricEvent::ValidationRecorded { .. } => {}
            // MLflow shows the value of a metric's highest step, so results that replace each other
            // all have step 0.
            MetricEvent::Validated { clock, report, is_best } => self.record(true, |state| {
                state.metrics.extend(metrics(numbers("validation", report), *clock));
                if *is_best {
                    state.metrics.extend(metrics(numbers("best", report), 0));
                }
            }),
            MetricEvent::Evaluated { report } => self.record(false, |state| {
                state.metrics.extend(metrics(numbers("final", report), 0));
            }),
            MetricEvent::Leaving { is_hurried } => self.flush(*is_hurried),
            MetricEvent::Left(outcome) => self.end_run(*outcome),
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

    /// Sends the buffers while the session is open, because other workers take over once it closes.
    fn flush(&self, hurried: bool) {
        let Some(shared) = &self.0 else { return };
        let mut state = shared.state.lock();
        let since = *state.leaving.get_or_insert_with(Instant::now);
        shared.wait(&mut state, since, if hurried { HURRIED_FLUSH_TIMEOUT } else { FLUSH_TIMEOUT });
    }

    /// Sends the rest and the final status, and stops the sender.
    fn end_run(&self, outcome: Outcome) {
        let Some(shared) = &self.0 else { return };
        let mut state = shared.state.lock();
        state.outcome = Some(outcome);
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

fn defined_metrics(values: &[(&str, Option<f64>)], step: u64) -> Vec<Metric> {
    metrics(values.iter().filter_map(|&(name, value)| Some((name, value?))), step)
}

/// Returns the points of the training curves. `others_rate` is in samples per second.
fn curves(interval: &Interval, others_rate: Option<f64>) -> Vec<Metric> {
    let mut values = vec![("samples_per_s", others_rate.map(|rate| rate + interval.samples_per_s))];
    values.extend(interval.values());
    defined_metrics(&values, interval.clock)
}

fn loop_params(settings: &LoopSettings) -> Value {
    let depth = settings.pipeline_depth.map_or_else(|| "auto".into(), |depth| depth.to_string());
    json!({
        "batch_size": settings.batch_size, "epochs": settings.epochs,
        "shuffle": settings.shuffle, "seed": settings.seed, "pipeline_depth": depth,
        "data": settings.paths.as_ref().map(|paths| paths.join(", ")),
    })
}

/// Returns the parameters that all workers of a training loop have.
fn job_params(start: &LoopStart) -> BTreeMap<String, String> {
    let LoopStart { job: view, model, warm_start, settings, .. } = start;
    let options = settings.as_ref().map(loop_params).unwrap_or_default();
    let mut params = json!({
        "model": model.name(), "schema": model.schema.as_ref().map(Schema::spec),
        "shards": view.spec.shards, "replicas": view.spec.replicas,
        "consistency": view.consistency.to_string(),
        "warm_start": warm_start,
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
