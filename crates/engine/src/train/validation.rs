//! Validation during training: tells the caller when it is due, and applies the result to the job.

pub(super) mod early_stopping;
pub(super) mod progressive;
pub(super) mod sharing;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use downpour_core::hash::mix64;
use downpour_core::protocol::claims::Work;
use downpour_core::protocol::task_queue::SKIPPED_FROM;
use downpour_core::protocol::task_queue::STATE_BYTES_MAX;
use downpour_core::setting::Setting;
use downpour_features::Schema;
use downpour_proto::v1;
use serde::Serialize;
use serde_json::{Value, json};

use self::early_stopping::{BestScore, Decision, Observed, Rates, State, Validation};
use super::loops::wakeup::Wakeup;
use super::{Sharing, Step, Steps, TrainBuilder};
use crate::events::{Events, MetricEvent};
use crate::job::Job;
use crate::lifecycle::BestModel;
use crate::records::versioned_id;
use crate::spec::Source;
use crate::tasks::{Stop, Tasks, ValidationPlan};
use crate::{Error, Result};

/// What a training loop must do next. Returned by [`Steps::next_event`].
pub enum Event<S = Step> {
    /// Train on this step.
    Step(S),
    /// Evaluate the model on the validation data, and pass the metrics to [`Steps::validated`]. No
    /// worker trains until then.
    Validate,
}

/// The outcome of a job's validations on its current data.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ValidationSummary {
    /// The best score, unless no validation had a defined one.
    pub best: Option<BestScore>,
    /// The name and URI of the checkpoint with the best score, if it was saved.
    pub checkpoint: Option<(String, String)>,
    /// True if the job was stopped early.
    pub stopped_early: bool,
}

/// A loop's view of the job's validations. Workers that do not validate also follow them.
pub(super) struct Validator {
    options: Option<Validation>,
    tasks: Arc<Tasks>,
    best: BestModel,
    view: v1::Validation,
    state: State,
    /// The number of the job's validations before this loop.
    earlier_validations: u64,
    log: Option<(PathBuf, File)>,
    events: Events,
    /// True once the work at the end of training is done.
    concluded: bool,
    /// The latest validation of another worker that this one was asked to help with.
    assisted: Option<u64>,
    is_assisting: bool,
}

impl Validation {
    /// Sets [`Validation::data`] to a hash of `source`, so that its scores are not compared with
    /// those of other data. All workers of a job must validate on the same data.
    ///
    /// # Errors
    /// Fails if the data cannot be opened.
    pub fn with_data(self, source: impl Source, schema: &Schema) -> Result<Self> {
        let paths = source.paths();
        Ok(Self { data: versioned_id(source.open(schema)?.as_ref())?, paths, ..self })
    }
}

impl TrainBuilder {
    /// Validates the model during training. Default: never.
    ///
    /// The caller must use [`Steps::next_event`]. The scores, the learning rate reduction and the
    /// decision to stop belong to the job: they apply to all workers, are stored in checkpoints,
    /// and are reset when the job starts on other data. Each result is appended to
    /// `evaluations.jsonl` in the [`log_dir`](crate::options::TrainOptions::log_dir).
    ///
    /// The best model is saved in the job's checkpoint location. If there is none and the cluster
    /// is on this machine, it is saved in `best-model` under `log_dir`, or else in a directory
    /// that ends with a local cluster, or else under `~/.local/state/downpour`.
    pub fn validation(mut self, validation: Validation) -> Self {
        self.options.validation = Some(validation);
        self
    }

    /// Returns true if the epochs are only an upper limit, so that the end is unknown.
    pub(super) fn may_stop_early(&self) -> bool {
        self.options.validation.as_ref().is_some_and(|validation| validation.patience.is_some())
    }

    /// Checks the validation options before the loop joins the task queue.
    pub(super) fn validation_plan(&self) -> Result<Option<ValidationPlan>> {
        let Some(validation) = &self.options.validation else { return Ok(None) };
        validation.check()?;
        let is_pretrained =
            self.job.loops().progress().clock > 0 || self.job.warm_starter().is_warm_started()?;
        Ok(Some(ValidationPlan {
            every: validation.every,
            at_end: validation.keeps_best(),
            is_pretrained,
        }))
    }
}

impl Validator {
    /// Starts following the job's validations. The log in `out` is truncated unless `appends`.
    pub(super) fn new(
        job: &Job,
        options: Option<Validation>,
        tasks: Arc<Tasks>,
        (out, appends): (Option<&Path>, bool),
    ) -> Result<Self> {
        let log = out.filter(|_| options.is_some()).map(|dir| {
            let path = dir.join("evaluations.jsonl");
            let mut file = File::options();
            let file = file.create(true).write(true).append(appends).truncate(!appends).open(&path);
            file.map_err(|error| Error::write(&path, error)).map(|file| (path, file))
        });
        let view = tasks.validation_since(None).unwrap_or_default();
        let mut state = parse(&view)?;
        state.adopt_rates(options.as_ref(), rates(job));
        if state.lr_scale < 1.0 && !view.stopped && tasks.epochs_done() < tasks.plan().epochs {
            tracing::warn!(
                "earlier plateaus have multiplied the learning rates by {:e}; to undo that, use \
                 {} or another learning rate",
                state.lr_scale as f32,
                Setting::RestartSchedule
            );
        }
        let best = job.best_model(&tasks);
        Ok(Self {
            options,
            tasks,
            best,
            view,
            earlier_validations: state.validations,
            state,
            log: log.transpose()?,
            events: job.events().clone(),
            concluded: false,
            assisted: None,
            is_assisting: false,
        })
    }

    /// Identifies the data of a validation that has `evaluated` these datasets.
    ///
    /// Only a loop's first validation can bring other data. A caller that draws a new sample each
    /// time would otherwise never have a score to beat.
    fn data(&self, options: &Validation, evaluated: BTreeSet<String>) -> String {
        let is_first = self.state.validations == self.earlier_validations;
        match () {
            () if !options.data.is_empty() => options.data.clone(),
            () if is_first && !evaluated.is_empty() => Vec::from_iter(evaluated).join("+"),
            () => self.state.data.clone(),
        }
    }

    /// Takes the result of [`changed`].
    pub(super) fn assist(&mut self, id: Option<u64>) {
        self.is_assisting = id.is_some();
        self.assisted = id.or(self.assisted);
    }

    /// Returns the result that leaves the job with `state`.
    fn result(
        &self,
        state: &State,
        best: Option<v1::BestCheckpoint>,
        stop: bool,
    ) -> v1::ValidationResult {
        let keep_best = self.options.as_ref().is_some_and(Validation::keeps_best)
            && state.best.as_ref().is_some_and(|best| best.saved);
        v1::ValidationResult { state: json!(state).to_string(), best, stop, keep_best }
    }

    fn has_outdated_best(&self) -> Result<bool> {
        let keeps_best = self.options.as_ref().is_some_and(Validation::keeps_best);
        Ok(keeps_best && self.state.is_best_outdated(self.best.last_import()?))
    }

    /// Logs the latest result if it is new.
    fn follow(&mut self) -> Result<()> {
        if let Some(view) = self.tasks.validation_since(Some(self.view.phase)) {
            let state = parse(&view)?;
            if state.validations > self.state.validations {
                tracing::info!(report = %state.last, "evaluated");
                let job_steps = state.last["job_steps"].as_u64().unwrap_or_default();
                let result = state.last.clone();
                self.events.emit(&MetricEvent::ValidationRecorded { job_steps, result });
                if let Some((path, file)) = &mut self.log {
                    let line = format!("{}\n", state.last);
                    file.write_all(line.as_bytes()).map_err(|error| Error::write(path, error))?;
                }
                self.state = state;
            }
            self.view = view;
        }
        Ok(())
    }
}

impl Drop for Validator {
    /// Logs a result that has arrived while the loop was being left.
    fn drop(&mut self) {
        if let Err(error) = self.follow() {
            tracing::warn!("{error}");
        }
    }
}

fn rates(job: &Job) -> Rates {
    let mut rates = Rates::default();
    let state = job.session().state();
    for variable in &state.view.variables {
        let declared = u64::from(variable.declared().base_rate().to_bits());
        rates.id = mix64(mix64(rates.id ^ declared) ^ variable.history.restarted_for_epochs);
        rates.highest = rates.highest.max(variable.spec.optimizer.base_rate().abs().into());
    }
    rates
}

fn parse(view: &v1::Validation) -> Result<State> {
    if view.state.is_empty() {
        return Ok(State::default());
    }
    serde_json::from_str(&view.state)
        .map_err(|error| Error::usage(format!("cannot read the job's validation state: {error}")))
}

impl Steps {
    /// Waits for the next batch and its parameters. Returns `None` at the end of the data, or once
    /// the token passed to [`Cluster::connect`](crate::Cluster::connect) has been canceled.
    ///
    /// # Errors
    /// Fails if reading, pulling or an earlier push failed, or with [`Error::Usage`] if the
    /// pipeline cannot continue until an open step is pushed or dropped. A loop with
    /// [validation](TrainBuilder::validation) must call [`Steps::next_event`] instead.
    #[allow(
        clippy::should_implement_trait,
        reason = "a fallible iterator that returns `Result<Option<_>>` for use with `?`"
    )]
    pub fn next(&mut self) -> Result<Option<Step>> {
        match self.next_event()? {
            Some(Event::Step(step)) => Ok(Some(step)),
            Some(Event::Validate) => {
                Err(Error::usage("a validation is due; call `next_event` instead of `next`"))
            }
            None => Ok(None),
        }
    }

    /// Like [`Steps::next`], but also returns when this worker must validate the model.
    ///
    /// If the job [keeps its best model](Validation::keep_best), it holds that model again by the
    /// time this returns `None` at the end of training.
    ///
    /// # Errors
    /// Fails as [`Steps::next`] does, or if the best checkpoint cannot be restored.
    pub fn next_event(&mut self) -> Result<Option<Event>> {
        let (event, validator) = loop {
            let event = self.wait_for_event()?;
            if matches!(&event, Some(Event::Step(step)) if step.failures >= SKIPPED_FROM) {
                continue;
            }
            if self.wakeup == Wakeup::Woken {
                return Ok(event);
            }
            let Some(validator) = &mut self.validator else {
                // An evaluation must leave the scale of the loop around it unchanged.
                if self.context.trains {
                    self.job.optimizers().set_plateau_scale(1.0);
                }
                return Ok(event);
            };
            // Reading this first ensures that the state is the one of this worker's hold.
            let is_validator = validator.tasks.is_validator();
            let known = validator.state.validations;
            validator.follow()?;
            self.job.optimizers().set_plateau_scale(validator.state.lr_scale as f32);
            if !matches!(event, Some(Event::Validate)) || validator.is_assisting {
                break (event, validator);
            }
            // A program that gets no batch must still hear of a result, for which it may stop.
            if validator.state.validations > known && self.wakeup == Wakeup::Armed {
                self.wakeup = Wakeup::Woken;
                return Ok(event);
            }
            match (is_validator, validator.tasks.wanted_stop()) {
                // Only a validation forgets a best model that has deleted rows.
                (true, Some(Stop::AtOnce)) if !validator.has_outdated_best()? => {
                    validator.tasks.set_result(validator.result(&validator.state, None, true));
                }
                (true, _) => break (event, validator),
                (false, _) => {}
            }
        };
        if let (Some(Event::Validate), Some(options)) = (&event, &mut validator.options)
            && options
                .paths
                .as_ref()
                .and_then(|paths| paths.pin(&validator.state.data, None))
                .is_some()
        {
            options.data.clone_from(&validator.state.data);
        }
        if event.is_none() && !self.job.stopping() && !validator.concluded {
            validator.concluded = true;
            if validator.view.restore_due {
                if validator.view.best_is_start {
                    tracing::warn!(
                        "training on this data made the validation score worse or no better, so \
                         the job returns to the model that it started from; check the data"
                    );
                }
                validator.best.restore()?;
            } else if self.finished_by_us
                && validator.options.as_ref().is_some_and(Validation::keeps_best)
            {
                // The best checkpoint was taken before its score was recorded.
                validator.best.save()?;
            }
        }
        Ok(event)
    }

    /// Returns how to [share](super::EvaluateBuilder::shared) the evaluation that
    /// [`Event::Validate`] asks for. Only one evaluation of a validation can be shared.
    #[must_use]
    pub fn sharing(&self) -> Option<Sharing> {
        let validator = self.validator.as_ref()?;
        if validator.is_assisting {
            return validator.assisted.map(Sharing::Assistant);
        }
        validator.tasks.validation_id().map(Sharing::Validator)
    }

    /// Answers [`Event::Validate`] and lets the job continue or stop.
    ///
    /// `metrics` is a [`Report`](crate::metrics::Report), or any other map from names to numbers. A
    /// metric that is `None` or NaN is undefined: it logs a warning and uses up no patience. If the
    /// job keeps its best model and this is it, the call blocks until it is saved.
    ///
    /// # Errors
    /// Fails if no validation is due, if `metrics` lacks the monitored metric, or if the checkpoint
    /// fails.
    pub fn validated(&mut self, metrics: &impl Serialize) -> Result<()> {
        if matches!(self.sharing(), Some(Sharing::Assistant(_))) {
            return Ok(());
        }
        let evaluated = std::mem::take(&mut *self.job.loops().validated_data().lock());
        let Some(
            validator @ Validator { options: Some(options), tasks, best: best_model, state, .. },
        ) = &self.validator
        else {
            return Err(Error::usage("the loop was started without `validation`"));
        };
        let view = tasks.validation_since(None).unwrap_or_default();
        if tasks.is_closed() {
            // Another worker takes over. If the lease loop failed, `next_event` returns the error.
            return Ok(());
        }
        if !tasks.is_validator() {
            return Err(Error::usage("no validation is due; wait for `Event::Validate`"));
        }
        let Ok(Value::Object(mut line)) = serde_json::to_value(metrics) else {
            return Err(Error::usage("validation metrics must be a map from names to numbers"));
        };
        // They have been logged once, and would be repeated with every result.
        line.remove("warnings");
        let options = &Validation { data: validator.data(options, evaluated), ..options.clone() };
        let mut state = state.clone();
        let clock = view.clock;
        let epoch = tasks.epochs_done();
        let steps = match options.patience_steps {
            0 => 0,
            _ => self.job.loops().job_progress()?.steps,
        };
        let import = best_model.last_import()?;
        let observed = Observed { clock, steps, epoch, import, rates: rates(&self.job) };
        let Decision { metric, value, improved, stop, forgot_best, rate_exhausted } =
            state.observe(options, &line.clone().into(), observed)?;
        let stop = stop || tasks.wanted_stop().is_some();
        let report = json!(line);
        self.job.events().emit(&MetricEvent::Validated { clock, report, is_best: improved });
        if let Some(reason) = forgot_best {
            tracing::warn!(clock, "forgetting the earlier best score, because {reason}");
        }
        if rate_exhausted {
            tracing::warn!(
                clock,
                "plateaus have multiplied the learning rates by {:e}, so training hardly changes \
                 the model; stop earlier with {}, or set {}",
                state.lr_scale as f32,
                Setting::Patience,
                Setting::PlateauFloor
            );
        }
        if value.is_none() {
            tracing::warn!(
                clock,
                "{metric} is undefined on the validation data, so this validation uses no \
                 patience and keeps no model"
            );
        }
        if json!(line).to_string().len() > STATE_BYTES_MAX / 2 {
            tracing::warn!("the validation result is too large to log in full");
            line.clear();
        }
        state.last = line.into();
        for (name, value) in [
            ("validation", json!(state.validations)),
            ("clock", json!(clock)),
            ("job_steps", json!(self.job.trained_steps()?)),
            ("epoch", json!(epoch)),
            ("monitor", json!(metric)),
            ("value", json!(value)),
            ("best", json!(improved)),
            ("lr_scale", json!(state.lr_scale)),
            ("stop", json!(stop)),
        ] {
            state.last[name] = value;
        }
        let mut best = None;
        if improved && options.keeps_best() {
            best = Some(best_model.replace(view.phase)?);
        }
        tasks.set_result(validator.result(&state, best, stop));
        Ok(())
    }

    /// Returns true if a loop that has reached its end has left the job with its best model.
    #[must_use]
    pub fn ends_on_best_model(&self) -> bool {
        self.validator.as_ref().is_some_and(|Validator { options, view, .. }| {
            let keeps_best = options.as_ref().is_some_and(Validation::keeps_best);
            view.restore_due || (keeps_best && view.best.is_some())
        })
    }

    /// Returns the outcome of the job's validations so far, including those of earlier runs on the
    /// same data.
    #[must_use]
    pub fn validation_summary(&self) -> ValidationSummary {
        let Some(Validator { view, state, .. }) = &self.validator else {
            return ValidationSummary::default();
        };
        let saved =
            view.best.clone().filter(|_| state.best.as_ref().is_some_and(|best| best.saved));
        ValidationSummary {
            best: state.best.clone(),
            checkpoint: saved.map(|best| (best.checkpoint, best.uri)),
            stopped_early: view.stopped,
        }
    }
}

/// Waits until this worker must validate the model, or another worker may have done so. Returns the
/// ID of a validation if another worker has parts of it to share.
pub(super) async fn changed(job: &Job, validator: Option<&Validator>) -> Option<u64> {
    let Some(Validator { tasks, view, options, assisted, .. }) = validator else {
        return std::future::pending().await;
    };
    let id = tasks.validation_id();
    let assists = options.as_ref().is_some_and(|options| options.assists) && id != *assisted;
    let declared = async { job.connection().claim(Work::Evaluation(id?)).declared().await.ok() };
    tokio::select! {
        biased;
        () = tasks.validation_changed(view.phase, id) => None,
        Some(()) = declared, if assists => id,
    }
}
