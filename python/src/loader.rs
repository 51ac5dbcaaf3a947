//! The engine's training and evaluation loops, as seen by `job.loader`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

use downpour_engine::options::{TrainOptions, ValidationOptions};
use downpour_engine::{
    CheckOptions, Computation, Error, Evaluation, Features, Feed, Paths, Received, Result, Sharing,
    Step, Steps, StreamScores, Validation,
};
use parking_lot::Mutex;
use pyo3::prelude::*;
use serde_json::json;

use crate::arrays::{Array, FloatsIn, KeysIn, to_keys, to_vec};
use crate::data::Schema;
use crate::error::usage;
use crate::events::{Event, Loaded, LoopEnd, ValidationDue};
use crate::job::{ComputationIn, Job, Shared, to_computation};
use crate::metrics::{Breakdown, Slicer, code_arrays, to_codes};
use crate::spec::Json;
use crate::wait::{Local, wait, wait_polling};

/// The arguments of `Job.loader`.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Options {
    train: bool,
    /// Whether a loop that does not train computes metrics.
    has_metrics: bool,
    /// Whether the steps of a training loop report the loss that the schema defines.
    has_schema_loss: bool,
    /// The argument of `Job.evaluate`.
    sampled: bool,
    /// A loop that does not train uses only the batch size.
    train_options: Json<TrainOptions>,
    /// The argument of `Loader.set_epoch`.
    first_epoch: Option<u64>,
    check_schema: bool,
    /// See [`Features::normalized_numbers`].
    #[pyo3(default)]
    normalized_numbers: Vec<String>,
    validation: Option<Json<ValidationOptions>>,
    assists: bool,
    /// See [`Passes::await_chief`](downpour_engine::Passes::await_chief).
    #[pyo3(default)]
    awaits_chief: bool,
    #[pyo3(default)]
    smallest_batch: usize,
    /// The size down to which the batches of small data are halved.
    #[pyo3(default)]
    batch_size_min: Option<usize>,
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
    Closed,
}

impl Running {
    fn start(
        shared: &Shared,
        paths: Paths,
        schema: &downpour_features::Schema,
        options: Options,
        (look_ahead, has_gradients): (Option<usize>, bool),
    ) -> Result<Self> {
        let job = &shared.job;
        let mut state = shared.state.lock();
        let mut tables = BTreeMap::new();
        for name in schema.tables()?.into_keys() {
            tables.insert(name.to_owned(), job.existing_table(name)?);
        }
        let mut features =
            Features::from_schema(schema, tables).normalized_numbers(options.normalized_numbers);
        if !options.check_schema {
            features = features.unchecked();
        }
        let Json(train_options) = options.train_options;
        state.end_manual()?;
        if !options.train {
            let checks = if options.has_metrics {
                CheckOptions::EVALUATION
            } else {
                CheckOptions::PREDICTION
            };
            let mut evaluation = job
                .evaluation(paths, features)
                .checks(checks)
                .sampled(options.sampled)
                .shared(options.sharing.map(|Json(sharing)| sharing))
                .batch_size(train_options.batch_size);
            if options.has_metrics {
                evaluation = evaluation.after(&shared.passes.lock())?;
            }
            return Ok(Self::Evaluating(Box::new((None, evaluation.start_during_step()?))));
        }
        state.expect_loader();
        let seed = train_options.shuffle.then_some(train_options.seed);
        if shared.passes.lock().skip_unchanged(job, &paths, seed)? {
            return Ok(Self::Skipped);
        }
        let mut builder = job
            .train(paths, features)
            .on_nonfinite(state.on_nonfinite())
            .smallest_batch(options.smallest_batch)
            .batch_size_min(options.batch_size_min)
            .options(&train_options)?;
        if let Some(Json(validation)) = options.validation {
            builder = builder
                .validation(Validation { assists: options.assists, ..validation.validation()? });
        }
        state.require_last_step(Some(&builder), has_gradients)?;
        shared.passes.lock().await_chief(options.awaits_chief);
        let Some(steps) = shared.passes.lock().start(builder, options.first_epoch)? else {
            return Ok(Self::Skipped);
        };
        if options.has_schema_loss {
            steps.expect_schema_loss();
        }
        state.begin_loader(&steps, look_ahead);
        Ok(Self::Training(Box::new(steps)))
    }

    fn receive(&mut self, shared: &Shared, computation: &Computation) -> Result<Event> {
        let mut state = shared.state.lock();
        let is_pass = matches!(self, Self::Training(_));
        match self {
            Self::Training(steps) | Self::Fed(steps, _) => {
                match state.receive(steps, computation) {
                    Ok(Received::Step { step, parameters, is_next, checks_lookups }) => {
                        Ok(Event::Step(
                            Loaded::new(step, parameters)
                                .in_training(steps, is_next, checks_lookups)
                                .into(),
                        ))
                    }
                    Ok(Received::Validate { held }) => {
                        Ok(Event::Validate(ValidationDue::new(steps.sharing(), held)))
                    }
                    Ok(Received::Idle) => Ok(Event::Idle),
                    Ok(Received::End) => {
                        if is_pass {
                            shared.passes.lock().complete(steps);
                        }
                        Ok(Event::End(LoopEnd::of_training(steps, state.is_step_void()).into()))
                    }
                    Err(Error::Stalled(_)) => {
                        state.end_loader();
                        *self = Self::Closed;
                        Ok(Event::End(LoopEnd::stalled().into()))
                    }
                    Err(error) => Err(error),
                }
            }
            Self::Evaluating(evaluating) => {
                let (step, evaluation) = &mut **evaluating;
                state.forget_rows();
                *step = None;
                *step = evaluation.next()?;
                Ok(match step {
                    Some(step) => {
                        let parameters = state.load(step);
                        Event::Step(Loaded::new(step, parameters).into())
                    }
                    None => Event::End(LoopEnd::of_evaluation(&evaluation.report()?).into()),
                })
            }
            Self::Skipped => Ok(Event::End(LoopEnd::skipped(state.is_step_void()).into())),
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
                if trains {
                    shared.metric_events.end_loop();
                    if state.is_left_midway() && state.has_finished_the_data() {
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
    scores: StreamScores,
}

impl Drop for Owned {
    fn drop(&mut self) {
        self.running.get_mut().close(self.shared.clone());
    }
}

#[pyclass(frozen, module = "downpour._native")]
pub(crate) struct Loop(Local<Owned>);

impl Loop {
    fn of(shared: Arc<Shared>, running: Running) -> Self {
        let scores = match &running {
            Running::Training(steps) => steps.stream_scores(),
            _ => StreamScores::default(),
        };
        Self(Local::new(Owned { shared, running: running.into(), scores }))
    }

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
        look_ahead: Option<usize>,
        has_gradients: bool,
    ) -> PyResult<Self> {
        let shared = job.0.get(py)?.clone();
        let paths = paths.get(py)?;
        let schema = schema.0.clone();
        wait(py, move || {
            let started =
                Running::start(&shared, paths, &schema, options, (look_ahead, has_gradients));
            let running = shared.explain(started)?;
            Ok(Self::of(shared, running))
        })
    }

    /// Returns a loop without batches if the job has left `paths` behind.
    #[staticmethod]
    fn skipping(
        py: Python<'_>,
        job: &Job,
        paths: Vec<String>,
        schema: &Schema,
        seed: Option<u64>,
    ) -> PyResult<Option<Self>> {
        let shared = job.0.get(py)?.clone();
        let schema = schema.0.clone();
        wait(py, move || {
            // The previous loop holds the state while it closes.
            drop(shared.state.lock());
            let skips =
                shared.explain(shared.passes.lock().skip(&shared.job, &paths, &schema, seed))?;
            Ok(skips.then(|| Self::of(shared, Running::Skipped)))
        })
    }

    /// Starts a training loop whose batches [`Loop::feed`] announces.
    #[staticmethod]
    fn fed(
        py: Python<'_>,
        job: &Job,
        tables: Vec<String>,
        depth: Option<usize>,
        has_gradients: bool,
    ) -> PyResult<Self> {
        let shared = job.0.get(py)?.clone();
        wait(py, move || {
            let mut state = shared.state.lock();
            let tables = tables.iter().map(|name| shared.job.existing_table(name));
            let tables = tables.collect::<Result<Vec<_>>>()?;
            let started = state
                .require_last_step(None, has_gradients)
                .and_then(|()| state.end_manual())
                .and_then(|()| shared.job.fed_loop(&tables, depth, state.on_nonfinite()));
            let (feed, steps) = shared.explain(started)?;
            // The feed reads ahead, but each batch reaches the program only with its own step.
            state.begin_loader(&steps, Some(0));
            drop(state);
            Ok(Self::of(shared, Running::Fed(Box::new(steps), Some(feed))))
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

    /// Returns a step, a validation that is due, the end, or `None` if the loop is idle. See
    /// [`StepState::receive`](downpour_engine::StepState::receive).
    fn receive<'py>(
        &self,
        py: Python<'py>,
        computation: ComputationIn<'py>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let computation = to_computation(computation);
        self.with(py, move |running, shared| running.receive(shared, &computation))?.into_object(py)
    }

    /// Like [`Loop::receive`], but calls `on_wait` many times a second while there is no event.
    fn receive_polling<'py>(
        &self,
        py: Python<'py>,
        computation: ComputationIn<'py>,
        on_wait: &Bound<'py, PyAny>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let computation = to_computation(computation);
        let owned = self.0.get(py)?.clone();
        let receive = move || {
            let event = owned.running.lock().receive(&owned.shared, &computation);
            owned.shared.explain(event)
        };
        wait_polling(py, receive, || on_wait.call0().map(drop))?.into_object(py)
    }

    /// Returns the size of a full batch, if this is a training loop that reads data.
    fn batch_size(&self, py: Python<'_>) -> PyResult<Option<usize>> {
        self.with(py, |running, _| match running {
            Running::Training(steps) => Ok(Some(steps.batch_size())),
            _ => Ok(None),
        })
    }

    /// Returns true if this training loop continues one that was left before its end.
    fn is_continuation(&self, py: Python<'_>) -> PyResult<bool> {
        self.with(py, |_, shared| Ok(shared.passes.lock().is_continuation()))
    }

    /// Takes back the end that [`Loop::receive`] has just returned, because the last push was
    /// rejected. Once this loop is closed, the next one continues its epochs with that batch.
    fn undo_end(&self, py: Python<'_>) -> PyResult<()> {
        self.with(py, |running, shared| {
            if matches!(running, Running::Training(_)) {
                shared.state.lock().undo_end();
                shared.passes.lock().undo_complete();
            }
            Ok(())
        })
    }

    /// Records that the loader does not yield its current batch.
    fn withhold_batch(&self, py: Python<'_>) -> PyResult<()> {
        self.with(py, |_, shared| {
            shared.state.lock().withhold_batch();
            Ok(())
        })
    }

    /// Reports the metrics of a validation, as a JSON object.
    fn validated(&self, py: Python<'_>, metrics: String) -> PyResult<()> {
        self.with(py, move |running, shared| {
            let metrics: serde_json::Value = serde_json::from_str(&metrics).map_err(usage)?;
            let Running::Training(steps) = running else { return Ok(()) };
            shared.state.lock().validated(steps, &metrics)
        })
    }

    /// Returns the codes of the current batch of an evaluation, for each column of `slicer`.
    fn slice<'py>(&self, py: Python<'py>, slicer: &Slicer) -> PyResult<Vec<Array<'py, i64>>> {
        let slicer = slicer.0.clone();
        let codes = self.with(py, move |running, shared| {
            let Running::Evaluating(evaluating) = running else { return Ok(Vec::new()) };
            let Some(step) = &evaluating.0 else { return Ok(Vec::new()) };
            let variables = shared.job.variables();
            slicer.lock().add(step.batch(), |table, keys| variables.missing_keys(table, keys))
        })?;
        Ok(code_arrays(py, codes))
    }

    /// Adds the model's outputs for the current batch of an evaluation to its metrics, and to
    /// `breakdown`, for which each row has one of the `codes` in each column.
    fn score(
        &self,
        py: Python<'_>,
        outputs: FloatsIn<'_>,
        kinds: Vec<String>,
        breakdown: &Breakdown,
        codes: Vec<KeysIn<'_>>,
    ) -> PyResult<()> {
        let outputs = to_vec(&outputs);
        let (sums, codes) = (breakdown.sums.clone(), Vec::from_iter(codes.iter().map(to_codes)));
        self.with(py, move |running, _| {
            let Running::Evaluating(evaluating) = running else { return Ok(()) };
            let (step, evaluation) = &mut **evaluating;
            let kinds: Vec<_> = serde_json::from_value(json!(kinds)).map_err(usage)?;
            evaluation.scorer.expect(&kinds);
            let Some(batch) = step.as_ref().map(Step::batch) else { return Ok(()) };
            evaluation.scorer.add(batch, &outputs)?;
            let mut sums = sums.lock();
            sums.iter_mut()
                .try_for_each(|sums| sums.add(&evaluation.scorer, batch, &outputs, &codes))
        })
    }

    /// Adds a batch of a stream to the job's progressive validation. This takes no lock of the
    /// loop, because [`Loop::receive`] may be waiting for the push that follows it.
    fn score_stream(
        &self,
        py: Python<'_>,
        logits: FloatsIn<'_>,
        labels: FloatsIn<'_>,
        weights: FloatsIn<'_>,
    ) -> PyResult<()> {
        let [logits, labels, weights] = [&logits, &labels, &weights].map(to_vec);
        let owned = self.0.get(py)?;
        py.detach(|| owned.scores.add(&logits, &labels, &weights));
        Ok(())
    }

    fn close(&self, py: Python<'_>) -> PyResult<()> {
        self.0.wait(py, |owned| {
            _ = owned.running.lock().close(owned.shared.clone()).recv();
            Ok(())
        })
    }
}
