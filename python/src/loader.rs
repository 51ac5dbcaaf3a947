//! The engine's training and evaluation loops, as seen by `job.loader`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

use downpour_engine::options::{TrainOptions, ValidationOptions};
use downpour_engine::{
    BatchRows, CheckOptions, DenseValues, Error, Evaluation, Event, Features, Feed, Paths, Result,
    Sharing, Step, StepState, Steps, Validation,
};
use parking_lot::Mutex;
use pyo3::prelude::*;
use pyo3::types::PyDict;
use serde_json::json;

use crate::arrays::{FloatsIn, KeysIn, array, key_array, to_keys, to_vec};
use crate::data::{Columns, Schema};
use crate::error::usage;
use crate::job::{Job, Shared, dense_arrays};
use crate::spec::Json;
use crate::wait::{Local, wait};

/// The arguments of `Job.loader`.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Options {
    train: bool,
    /// Whether a loop that does not train computes metrics.
    has_metrics: bool,
    /// The argument of `Job.evaluate`.
    sampled: bool,
    allow_unlearnable: bool,
    batch_size: usize,
    epochs: u64,
    /// The argument of `Loader.set_epoch`.
    first_epoch: Option<u64>,
    shuffle: bool,
    seed: u64,
    pipeline_depth: Option<usize>,
    check_schema: bool,
    log_dir: Option<PathBuf>,
    log_every: String,
    restart_schedule: bool,
    validation: Option<Json<ValidationOptions>>,
    assists: bool,
    sharing: Option<Json<Sharing>>,
}

enum Running {
    Training(Box<Steps>),
    /// A loop on the program's own batches, and its feed until they have ended.
    Fed(Box<Steps>, Option<Feed>),
    /// The current step of an evaluation, which must be dropped first, and the evaluation.
    Evaluating(Box<(Option<Step>, Evaluation)>),
    /// The job has moved on from this data.
    Skipped,
    /// The other workers have taken the tasks of this loop.
    Stalled,
    Closed,
}

/// What Python must do next.
enum Next {
    Batch(Box<Loaded>),
    Validate,
    End,
}

/// A step, as Python gets it.
struct Loaded {
    /// `None` if the program has read the batch itself.
    columns: Option<Columns>,
    number: u64,
    rows: BatchRows,
    dense: Option<DenseValues>,
    /// The job's samples so far and in all, if the loop trains.
    samples: Option<(u64, Option<u64>)>,
    depth: Option<usize>,
    is_new: bool,
}

fn load(step: &mut Step, state: &mut StepState, steps: Option<&Steps>) -> Next {
    let order = std::mem::take(&mut step.order);
    Next::Batch(Box::new(Loaded {
        columns: (step.batch().rows() > 0).then(|| Columns::new(step.batch(), step.epoch(), order)),
        number: step.number(),
        rows: BatchRows::new(step),
        dense: state.load(step),
        samples: steps.map(Steps::job_samples),
        depth: steps.map(Steps::depth),
        is_new: step.is_new(),
    }))
}

impl Running {
    fn start(
        shared: &Shared,
        paths: Paths,
        schema: &downpour_data::Schema,
        options: Options,
    ) -> Result<Self> {
        let job = &shared.job;
        let mut state = shared.state.lock();
        let mut tables = BTreeMap::new();
        for name in schema.tables()?.into_keys() {
            tables.insert(name.to_owned(), job.existing_table(name)?);
        }
        let mut features = Features::from_schema(schema, tables);
        if !options.check_schema {
            features = features.unchecked();
        }
        state.end_manual()?;
        if !options.train {
            let checks = if options.has_metrics {
                CheckOptions::EVALUATION
            } else {
                CheckOptions::PREDICTION
            };
            let evaluation = job
                .evaluation(paths, features)
                .checks(checks)
                .sampled(options.sampled)
                .shared(options.sharing.map(|Json(sharing)| sharing))
                .batch_size(options.batch_size);
            return Ok(Self::Evaluating(Box::new((None, evaluation.start_during_step()?))));
        }
        let allow_unlearnable = options.allow_unlearnable;
        let mut builder = job
            .train(paths, features)
            .checks(CheckOptions { allow_unlearnable, ..CheckOptions::TRAINING })
            .on_nonfinite(state.on_nonfinite())
            .options(&TrainOptions {
                batch_size: options.batch_size,
                epochs: options.epochs,
                shuffle: options.shuffle,
                seed: options.seed,
                pipeline_depth: options.pipeline_depth,
                restart_schedule: options.restart_schedule,
                log_dir: options.log_dir,
                log_every: options.log_every,
            })?;
        if let Some(Json(validation)) = options.validation {
            builder = builder
                .validation(Validation { assists: options.assists, ..validation.validation()? });
        }
        let Some(steps) =
            shared.passes.lock().start(builder, options.first_epoch, options.epochs)?
        else {
            return Ok(Self::Skipped);
        };
        state.begin_loader(&steps);
        Ok(Self::Training(Box::new(steps)))
    }

    fn next(&mut self, shared: &Shared) -> Result<Next> {
        let mut state = shared.state.lock();
        state.forget_rows();
        let is_pass = matches!(self, Self::Training(_));
        match self {
            Self::Training(steps) | Self::Fed(steps, _) => {
                state.check_accumulation()?;
                state.set_step(None);
                let event = steps.next_event();
                if let Err(Error::Stalled(_)) = event {
                    state.end_loader();
                    *self = Self::Stalled;
                    return Ok(Next::End);
                }
                Ok(match event? {
                    Some(Event::Step(mut step)) => {
                        let next = load(&mut step, &mut state, Some(steps));
                        state.set_step(Some(step));
                        next
                    }
                    Some(Event::Validate) => Next::Validate,
                    None if shared.job.stopping() => return Err(Error::Stopped),
                    None => {
                        steps.finish()?;
                        state.complete_loader();
                        if is_pass {
                            shared.passes.lock().complete();
                        }
                        Next::End
                    }
                })
            }
            Self::Evaluating(evaluating) => {
                let (step, evaluation) = &mut **evaluating;
                *step = None;
                *step = evaluation.next()?;
                Ok(step.as_mut().map_or(Next::End, |step| load(step, &mut state, None)))
            }
            Self::Skipped | Self::Stalled => Ok(Next::End),
            Self::Closed => Err(usage(
                "this training loop was closed, because a restore or another loader has \
                 started; validate with job.evaluate, or on batches without job.prefetch",
            )),
        }
    }

    /// Ends the loop on another thread, because its last pushes may take long. That thread holds
    /// the job's state, so later calls wait for it. The receiver disconnects once it does.
    fn close(&mut self, shared: Arc<Shared>) -> Receiver<()> {
        let running = std::mem::replace(self, Self::Closed);
        let (locked, receiver) = channel();
        if !matches!(running, Self::Closed) {
            _ = std::thread::Builder::new().spawn(move || {
                let mut state = shared.state.lock();
                drop(locked);
                state.forget_rows();
                // A loop that is dropped with its step leaves that batch for another worker.
                let trains = matches!(running, Self::Training(_) | Self::Fed(..));
                if trains {
                    state.end_loader();
                }
                drop(running);
                if trains && state.is_midway() {
                    if state.has_finished_the_data() {
                        shared.passes.lock().interrupt();
                    }
                    state.return_untrained();
                }
            });
        }
        receiver
    }
}

/// A loop that ends when its last handle is dropped, even if its start was interrupted.
struct Owned {
    shared: Arc<Shared>,
    running: Mutex<Running>,
}

impl Drop for Owned {
    fn drop(&mut self) {
        self.running.get_mut().close(self.shared.clone());
    }
}

#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct Loop(Local<Owned>);

impl Loop {
    fn with<T: Send + 'static>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(&mut Running, &Shared) -> Result<T> + Send + 'static,
    ) -> PyResult<T> {
        self.0
            .wait(py, |owned| owned.shared.explain(call(&mut owned.running.lock(), &owned.shared)))
    }
}

#[pymethods]
impl Loop {
    #[new]
    fn new(
        py: Python<'_>,
        job: &Job,
        paths: &crate::data::Paths,
        schema: &Schema,
        options: Options,
    ) -> PyResult<Self> {
        let shared = job.0.get(py)?.clone();
        let paths = paths.get(py)?;
        let schema = schema.0.clone();
        wait(py, move || {
            let running = shared.explain(Running::start(&shared, paths, &schema, options))?.into();
            Ok(Self(Local::new(Owned { shared, running })))
        })
    }

    /// Returns a loop without batches if the job has left `paths` behind.
    #[staticmethod]
    fn skipping(
        py: Python<'_>,
        job: &Job,
        paths: Vec<String>,
        seed: Option<u64>,
    ) -> PyResult<Option<Self>> {
        let shared = job.0.get(py)?.clone();
        wait(py, move || {
            // The previous loop holds the state while it closes.
            drop(shared.state.lock());
            let skips = shared.explain(shared.passes.lock().skip(&shared.job, &paths, seed))?;
            Ok(skips.then(|| Self(Local::new(Owned { shared, running: Running::Skipped.into() }))))
        })
    }

    /// Starts a training loop whose batches [`Loop::feed`] announces.
    #[staticmethod]
    fn fed(py: Python<'_>, job: &Job, tables: Vec<String>, depth: Option<usize>) -> PyResult<Self> {
        let shared = job.0.get(py)?.clone();
        wait(py, move || {
            let mut state = shared.state.lock();
            let tables = tables.iter().map(|name| shared.job.existing_table(name));
            let tables = tables.collect::<Result<Vec<_>>>()?;
            let started = state
                .end_manual()
                .and_then(|()| shared.job.fed_loop(&tables, depth, state.on_nonfinite()));
            let (feed, steps) = shared.explain(started)?;
            state.begin_loader(&steps);
            drop(state);
            let running = Running::Fed(Box::new(steps), Some(feed)).into();
            Ok(Self(Local::new(Owned { shared, running })))
        })
    }

    /// Announces the keys of a batch for each table, or with `None` the end of the batches.
    fn feed(&self, py: Python<'_>, keys: Option<Vec<KeysIn<'_>>>) -> PyResult<()> {
        let keys = keys.map(|keys| keys.iter().map(to_keys).collect());
        self.with(py, |running, _| {
            match (running, keys) {
                (Running::Fed(_, Some(feed)), Some(keys)) => feed.send(keys),
                (Running::Fed(_, feed), None) => *feed = None,
                _ => {}
            }
            Ok(())
        })
    }

    /// Returns a batch, an empty dictionary if a validation is due, or `None` at the end.
    fn next<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyDict>>> {
        Ok(match self.with(py, Running::next)? {
            Next::Batch(loaded) => {
                let Loaded { columns, number, rows, dense, samples, depth, is_new } = *loaded;
                let batch =
                    columns.map_or_else(|| Ok(PyDict::new(py)), |columns| columns.into_dict(py))?;
                batch.set_item("number", number)?;
                batch.set_item("depth", depth)?;
                batch.set_item("is_new", is_new)?;
                batch.set_item("tables", rows.tables)?;
                batch.set_item("keys", key_array(py, rows.selection.keys))?;
                batch.set_item("rows", array(py, rows.selection.values))?;
                batch.set_item("ids", key_array(py, rows.ids))?;
                batch.set_item("positions", array(py, rows.positions))?;
                batch.set_item("dense", dense_arrays(py, dense))?;
                batch.set_item("samples", samples)?;
                Some(batch)
            }
            Next::Validate => Some(PyDict::new(py)),
            Next::End => None,
        })
    }

    /// Returns true if this training loop continues one that was left before its end.
    fn is_continuation(&self, py: Python<'_>) -> PyResult<bool> {
        self.with(py, |_, shared| Ok(shared.passes.lock().is_continuation()))
    }

    /// Records that the loader does not yield its current batch.
    fn withhold_batch(&self, py: Python<'_>) -> PyResult<()> {
        self.with(py, |_, shared| {
            shared.state.lock().withhold_batch();
            Ok(())
        })
    }

    /// See [`StepState::reject_batch`].
    fn reject_batch(&self, py: Python<'_>) -> PyResult<String> {
        self.with(py, |_, shared| Ok(shared.state.lock().reject_batch()))
    }

    /// Returns the number of batches that the program fetches beyond the one that it trains.
    fn look_ahead(&self, py: Python<'_>) -> PyResult<usize> {
        self.with(py, |_, shared| Ok(shared.state.lock().look_ahead()))
    }

    /// See [`StepState::postpone_validation`].
    fn postpone_validation(&self, py: Python<'_>, held: usize) -> PyResult<bool> {
        self.with(py, move |running, shared| {
            let Running::Training(steps) = running else { return Ok(false) };
            shared.state.lock().postpone_validation(steps, held)
        })
    }

    /// Returns, as JSON, this worker's role in the validation that is due.
    fn sharing(&self, py: Python<'_>) -> PyResult<String> {
        self.with(py, |running, _| {
            let Running::Training(steps) = running else { return Ok("null".into()) };
            Ok(json!(steps.sharing()).to_string())
        })
    }

    /// Reports the metrics of a validation, as a JSON object.
    fn validated(&self, py: Python<'_>, metrics: String) -> PyResult<()> {
        self.with(py, move |running, shared| {
            let metrics: serde_json::Value = serde_json::from_str(&metrics).map_err(usage)?;
            let Running::Training(steps) = running else { return Ok(()) };
            shared.state.lock().resume_loader()?;
            steps.validated(&metrics)
        })
    }

    /// Adds the model's outputs for the current batch of an evaluation to its metrics.
    fn score(&self, py: Python<'_>, outputs: FloatsIn<'_>, kinds: Vec<String>) -> PyResult<()> {
        let outputs = to_vec(&outputs);
        self.with(py, move |running, _| {
            let Running::Evaluating(evaluating) = running else { return Ok(()) };
            let (step, evaluation) = &mut **evaluating;
            let kinds: Vec<_> = serde_json::from_value(json!(kinds)).map_err(usage)?;
            evaluation.scorer.expect(&kinds);
            step.as_ref().map_or(Ok(()), |step| evaluation.scorer.add(step.batch(), &outputs))
        })
    }

    /// Adds a batch of a stream to the job's progressive validation.
    fn score_stream(
        &self,
        py: Python<'_>,
        logits: FloatsIn<'_>,
        labels: FloatsIn<'_>,
        weights: FloatsIn<'_>,
    ) -> PyResult<()> {
        let [logits, labels, weights] = [&logits, &labels, &weights].map(to_vec);
        self.with(py, move |running, _| {
            if let Running::Training(steps) = running {
                steps.score(&logits, &labels, &weights);
            }
            Ok(())
        })
    }

    /// Returns, as JSON, the metrics of an evaluation or the state of a training loop.
    fn report(&self, py: Python<'_>) -> PyResult<String> {
        self.with(py, |running, _| {
            let report = match running {
                Running::Training(steps) => {
                    let start = steps.start_position();
                    let summary = steps.validation_summary();
                    let report = steps.report();
                    let [received, sent] = report.traffic.bytes_per_step();
                    let [reading, waiting, computing] = report.timing.shares();
                    let (bottleneck, remedy) = report.bottleneck();
                    json!({
                        "timing": {
                            "reading": reading,
                            "waiting": waiting,
                            "computing": computing,
                            "bottleneck": bottleneck,
                            "remedy": remedy,
                            "received_bytes_per_step": received,
                            "sent_bytes_per_step": sent,
                            "pipeline_depth": steps.staleness().depth,
                        },
                        "timing_text": report.to_string(),
                        "already_done": start.done, "epochs": start.epochs,
                        "finished_the_job": steps.finished_the_job(),
                        "best": summary.best, "stopped_early": summary.stopped_early,
                        "has_best_model": steps.ends_on_best_model(),
                    })
                }
                Running::Evaluating(evaluating) => json!(evaluating.1.report()?),
                Running::Skipped => json!({"skipped": true}),
                Running::Stalled => json!({"stalled": true}),
                Running::Fed(..) | Running::Closed => json!({}),
            };
            Ok(report.to_string())
        })
    }

    fn close(&self, py: Python<'_>) -> PyResult<()> {
        self.0.wait(py, |owned| {
            _ = owned.running.lock().close(owned.shared.clone()).recv();
            Ok(())
        })
    }
}
