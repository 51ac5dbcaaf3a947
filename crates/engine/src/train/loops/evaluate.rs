//! The evaluation loop: the training pipeline without pushes.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use downpour_core::protocol::task_queue::{RunKey, order_id};
use downpour_data::{CheckOptions, DataCheck};

use super::reader::{Assignment, KnownInputs};
use crate::job::{Job, ModelHold};
use crate::metrics::{Objective, Report, Scorer};
use crate::records::data_id;
use crate::spec::{Features, Layout, Source};
use crate::tasks::{ReadOptions, StartPosition};
use crate::train::validation::sharing::{Share, Sharing};
use crate::train::{LoopOptions, Passes, Step, Steps, TrainBuilder};
use crate::{Error, Result};

/// Number of batches to prefetch.
const PIPELINE_DEPTH: usize = 3;

const TRAINED: &str = "an earlier run or another worker has already trained the model on this data";

/// A builder for an evaluation, returned by [`Job::evaluation`].
#[must_use = "call `start`"]
pub struct EvaluateBuilder {
    steps: TrainBuilder,
    objective: Option<Objective>,
    is_sampled: bool,
    sharing: Option<Sharing>,
    warnings: Vec<String>,
    withheld: Option<&'static str>,
}

/// What an evaluation reads.
struct Reading {
    job: Job,
    options: ReadOptions,
    data: (Arc<Layout>, Arc<DataCheck>),
}

impl Reading {
    fn start(&self, splits: Range<usize>) -> Result<Steps> {
        let options =
            (self.options, LoopOptions { depth: Some(PIPELINE_DEPTH), ..LoopOptions::default() });
        let start = StartPosition::default();
        Steps::start(
            self.job.clone(),
            options,
            self.data.clone(),
            None,
            start,
            Assignment::Splits(splits),
        )
    }
}

/// A running evaluation. Its steps create no rows and must be dropped, not pushed.
pub struct Evaluation {
    steps: Steps,
    reading: Reading,
    share: Option<Share>,
    warnings: Vec<String>,
    withheld: Option<&'static str>,
    /// Accumulates the metrics. Add the model's output for each step to it.
    pub scorer: Scorer,
}

impl Job {
    /// Returns a builder for an evaluation of `source` with the given features.
    pub fn evaluation(&self, source: impl Source, features: Features) -> EvaluateBuilder {
        let mut steps = self.loop_over(source, features);
        steps.checks = CheckOptions::EVALUATION;
        steps.read_options = ReadOptions { batch_size: 4096, shuffle: false, ..steps.read_options };
        EvaluateBuilder {
            steps,
            objective: None,
            is_sampled: false,
            sharing: None,
            warnings: Vec::new(),
            withheld: None,
        }
    }
}

impl EvaluateBuilder {
    /// Sets the objective of labels that name none in the schema. Default: the one in the job's
    /// [signature](crate::ModelRecord::signature), or else binary if all values of the label are 0
    /// or 1.
    pub fn objective(self, objective: Objective) -> Self {
        Self { objective: Some(objective), ..self }
    }

    /// Sets whether the data was sampled at the schema's `negative_sampling_rate`, like the
    /// training data. Each negative then counts `1 / rate` times. Default: the data is complete.
    pub fn sampled(self, is_sampled: bool) -> Self {
        Self { is_sampled, ..self }
    }

    /// Divides large data among the workers that take part. The loop then gets only this worker's
    /// batches, and must add each of them to [`Evaluation::scorer`]. Default: `None`.
    pub fn shared(self, sharing: Option<Sharing>) -> Self {
        Self { sharing, ..self }
    }

    /// Sets the batch size, in samples. Default: 4096.
    pub fn batch_size(mut self, samples: usize) -> Self {
        self.steps.read_options.batch_size = samples;
        self
    }

    /// Sets how the data is checked. Default: [`CheckOptions::EVALUATION`], with which files may
    /// lack the column of sample weights. See [`TrainBuilder::label_use`].
    pub fn checks(mut self, options: CheckOptions) -> Self {
        self.steps.checks = options;
        self
    }

    /// Checks whether the job is further than this program, as after a restart. If it has trained
    /// on the data, the report has no metrics. If it only may have, the report warns.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn after(mut self, passes: &Passes) -> Result<Self> {
        let job = &self.steps.job;
        let Ok((layout, dataset)) = &self.steps.opened else { return Ok(self) };
        if self.steps.stream().is_some() || job.stopping() || !job.connection().is_worker() {
            return Ok(self);
        }
        let data = data_id(dataset.as_ref())?;
        let mut seeds = vec![Some(TrainBuilder::READ_DEFAULT.seed), None];
        seeds.extend(job.data_record().seeds_of(&data)?.into_iter().map(Some));
        let plans = seeds.into_iter().map(|seed| RunKey::first(&order_id(&data, seed)));
        let files = self.steps.source.paths().and_then(|paths| paths.opened());
        let is_streamed = |files| passes.is_behind_in_stream(job, &files, &layout.schema);
        let warning = if passes.is_behind(job, &Vec::from_iter(plans))?
            || files.map_or(Ok(false), is_streamed)?
        {
            // A validation needs its score, and only compares it with others of the same data.
            self.withheld = (!job.loops().is_validator()).then_some(TRAINED);
            format!(
                "{TRAINED}, so it gives no metrics of unseen data; to score trained data on \
                 purpose, evaluate it after its training loop, or open the job without joining it"
            )
        } else if passes.is_overtaken(job)? {
            "an earlier run or another worker has already trained the model beyond this program's \
             last loop, so these may not be the metrics of unseen data"
                .to_owned()
        } else {
            return Ok(self);
        };
        job.warning_log().warn("evaluated after training", &warning);
        self.warnings.push(warning);
        Ok(self)
    }

    /// Calls [`Job::hold_model`], unless this worker only assists one that has. Call it before
    /// [`EvaluateBuilder::start`], or the evaluation reads each row as it is at that moment.
    ///
    /// # Errors
    /// Fails as [`Job::hold_model`] does.
    pub fn hold_model(&self) -> Result<Option<ModelHold>> {
        let assists = matches!(self.sharing, Some(Sharing::Assistant(_)));
        (!assists).then(|| self.steps.job.hold_model()).transpose()
    }

    /// Waits until earlier pushes are applied, then starts reading and pulling.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if a training step of this job is open.
    pub fn start(self) -> Result<Evaluation> {
        if self.steps.job.loops().open_steps().load(Ordering::Relaxed) > 0 {
            return Err(Error::usage(
                "cannot evaluate while a training step is open, because evaluation overwrites \
                 the dense weights; push or drop the step first",
            ));
        }
        self.start_during_step()
    }

    /// Like [`EvaluateBuilder::start`], for a binding that itself detects dense weights that were
    /// overwritten between a forward and a backward pass.
    ///
    /// # Errors
    /// Fails if the features are invalid or the data cannot be opened, or if a file lacks a column.
    pub fn start_during_step(mut self) -> Result<Evaluation> {
        // The dense weights are pulled with the first batch and must include all earlier pushes.
        self.steps.job.wait_for_pushes()?;
        // After a stop signal, the first step reports it.
        // A hold has checked the model, and a later import waits for it.
        if !self.steps.job.stopping() && !self.steps.job.session().holds_model() {
            self.steps.job.connection().require_whole_model()?;
        }
        let (layout, data) = self.steps.check_data()?;
        let mut scorer = Scorer::new(&layout.schema, self.objective);
        if !self.steps.job.stopping() {
            KnownInputs::check_weights(&self.steps.job, &data)?;
            scorer.follow(&self.steps.job.model_record().signature()?);
        }
        if self.is_sampled {
            scorer.expect_sampled_data()?;
        }
        if self.steps.stream().is_some() {
            return Err(Error::usage("a stream can only be trained on"));
        }
        if layout.schema.spec().user.is_some() {
            scorer.expect_user_rows(data.dataset().estimated_rows().unwrap_or(0));
        }
        if self.steps.job.loops().is_validator() {
            self.steps
                .job
                .loops()
                .validated_data()
                .lock()
                .insert(data_id(data.dataset().as_ref())?);
        }
        let TrainBuilder { job, read_options: options, .. } = self.steps;
        let share = match self.sharing.filter(|_| !job.stopping()) {
            Some(sharing) => Share::join(&job, sharing, &data, &scorer)?,
            None => None,
        };
        let reading = Reading { job, options, data: (layout, data) };
        let steps = reading.start(if share.is_some() { 0..0 } else { 0..usize::MAX })?;
        Ok(Evaluation {
            steps,
            reading,
            share,
            warnings: self.warnings,
            withheld: self.withheld,
            scorer,
        })
    }
}

impl Evaluation {
    /// Waits for the next batch. Returns `None` at the end of the data. Only the first step of a
    /// part carries dense weights.
    ///
    /// # Errors
    /// Returns [`Error::Stopped`] if the evaluation was canceled, because its metrics are partial.
    #[allow(
        clippy::should_implement_trait,
        reason = "a fallible iterator that returns `Result<Option<_>>` for use with `?`"
    )]
    pub fn next(&mut self) -> Result<Option<Step>> {
        loop {
            match (self.steps.next()?, &mut self.share) {
                (None, _) if self.steps.job.stopping() => return Err(Error::Stopped),
                (None, None) => return Ok(None),
                (None, Some(share)) => match share.next_splits(&mut self.scorer)? {
                    Some(splits) => self.steps = self.reading.start(splits)?,
                    None => return Ok(None),
                },
                (Some(step), Some(share)) => return share.report_progress().map(|()| Some(step)),
                (Some(step), None) => {
                    self.steps.context.losses.lock().add_labels(step.batch());
                    return Ok(Some(step));
                }
            }
        }
    }

    /// Returns the metrics of [`Evaluation::scorer`] with the warnings about the data. Also warns
    /// if the loss is far above that of a constant prediction.
    ///
    /// # Errors
    /// Fails only if the data was [checked](EvaluateBuilder::checks) as training data.
    pub fn report(&self) -> Result<Report> {
        let mut report = self.scorer.report();
        let losses = self.steps.context.losses.lock();
        for warning in &report.warnings {
            self.steps.job.warning_log().warn(&format!("sampled {:?}", report.sampled), warning);
        }
        report.warnings.extend_from_slice(&self.warnings);
        if let Some(data) = &self.steps.data {
            report.warnings.extend(data.warnings()?);
        }
        // The labels of one worker's parts say little about the loss of all.
        if self.share.is_none() {
            let loss = self.steps.warn_of_loss(&losses, |large| losses.evaluation(&report, large));
            report.warnings.extend(loss);
        }
        if let Some(reason) = self.withheld {
            report.withhold(reason);
        } else if report.samples > 0 {
            self.steps.job.log_evaluation(&report);
        }
        Ok(report)
    }
}
