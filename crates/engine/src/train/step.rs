//! One step of a loop: parameter buffers in, gradient buffers out.

mod backlog;
pub(super) mod covered;
mod end;
pub(super) mod parameters;
mod pulled_rows;
pub(super) mod push;
pub(super) mod replay;
pub(super) mod state;
mod unpushed;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use downpour_client::{DenseCache, DenseTensor, PullOptions, PushBatch, Session};
use downpour_core::id::VariableId;
use downpour_core::model::item_set;
use downpour_core::model::optimizer::ScheduleTime;
use downpour_core::protocol::progress::JobProgress;
use downpour_data::RowOrder;
use downpour_features::{Encoded, Objective};
use downpour_node::trace::Span;
use downpour_threads::COPYING;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use self::covered::Covered;
use self::parameters::BatchRows;
use self::pulled_rows::PulledRows;
use self::push::Push;
use self::replay::PushReplayer;
use super::loops::pipeline::{Command, LoadedBatch, LookupCommand, RoundCommand};
use super::loops::rounds::divisor;
use super::reports::loss_check::LossCheck;
use super::reports::metrics_log::{GradientStats, MetricsLogger, StepRecord};
use super::{OnNonFinite, STOP_GRACE};
use crate::asynchrony::Asynchrony;
use crate::batch::{BatchPlace, Gather, PreparedBatch, Rows, SharedFloats, TableGradient};
use crate::connection::{Connection, InFlight, with_session_error};
use crate::job::Job;
use crate::metrics::MemorizingCheck;
use crate::spec::{Layout, TableHandle};
use crate::tasks::{KnownProgress, Trials};
use crate::variables::{DenseVariable, LrScales, Optimizers};
use crate::{Error, NonFinite, Result};
pub use end::DeferredPush;

/// The error in the trace of a step that [`OnNonFinite::Skip`] skips.
pub(super) const NOT_FINITE: &str = "skipped: the loss or a gradient is not finite";

/// A batch with its parameters pulled. Finish it with [`Step::push`], or drop it to skip the batch.
///
/// The engine does not read the public fields again, so a binding can move the buffers out.
#[derive(Debug)]
pub struct Step {
    /// The rows of each table, in the order of [`Layout::tables`].
    pub rows: Vec<Rows>,
    /// The dense weights. `None` if there are none, and after the first step of an evaluation.
    pub weights: Option<DenseWeights>,
    /// Where the batch's rows are in the data.
    pub order: RowOrder,
    layout: Arc<Layout>,
    /// The batch, and the buffer of which `rows` are views.
    pub(super) buffer: BatchRows,
    /// The size of the batch, which only the caller knows in a fed loop.
    pub(super) samples: u64,
    /// The samples of all batches that the push covers. By default, those of its own.
    pub(super) covered_samples: u64,
    /// The result of [`Step::mean_weight`], which counts the weights once.
    mean_weight: OnceLock<f64>,
    /// Why [`Step::mean_weight`] has not found the divisor.
    divisor_error: Mutex<Option<Error>>,
    number: u64,
    epoch: u64,
    /// The progress through the data before this step, in epochs.
    pub(super) progress: f32,
    pub(super) place: Option<BatchPlace>,
    /// The number of starts that the batch has cost.
    pub(super) failures: u32,
    is_from_task: bool,
    /// The records that the step's push names. By default, they are those of its batch.
    pub(super) covered: Covered,
    /// The number of batches, up to this one, that the step's push does not cover.
    pub(super) held: usize,
    is_scored: bool,
    is_in_fixed_round: bool,
    guard: StepGuard,
}

/// The dense weights pulled for a step. Dropping them lets a later pull reuse their buffers.
#[derive(Debug)]
pub struct DenseWeights {
    cache: Option<DenseCache>,
    /// The values with the worker's recent updates added. The cache must keep the pulled values,
    /// because the next pull replaces only the blocks that changed.
    refreshed: BTreeMap<VariableId, Vec<f32>>,
    caches: mpsc::UnboundedSender<DenseCache>,
}

/// State shared by all steps of a loop.
#[derive(Debug)]
pub(crate) struct Context {
    /// True for a training loop, false for an evaluation.
    pub(crate) trains: bool,
    pub(super) compresses: bool,
    pub(crate) on_nonfinite: OnNonFinite,
    pub(crate) metrics: Mutex<MetricsLogger>,
    pub(crate) losses: Mutex<LossCheck>,
    pub(super) memorizing: Arc<Mutex<MemorizingCheck>>,
    pub(crate) dense: Vec<DenseVariable>,
    pub(crate) optimizers: Optimizers,
    /// Number of open steps.
    pub(crate) open: Arc<AtomicUsize>,
    /// Clocks of dropped steps. They count as skipped only if the loop continues, so that after an
    /// error or panic their rows are not marked as trained.
    pub(crate) skipped: Mutex<Vec<u64>>,
    /// The number of deferred pushes that are yet to come, or have failed.
    pub(super) missing_pushes: AtomicUsize,
    pub(crate) in_flight: InFlight,
    pub(crate) session: Session,
    pub(super) connection: Connection,
    /// `None` if steps use exactly the pulled values: in order, in an evaluation, and in a
    /// manual loop.
    pub(crate) replayer: Option<Mutex<PushReplayer>>,
    pub(super) asynchrony: Arc<Mutex<Asynchrony>>,
    pub(super) pulled_rows: Mutex<PulledRows>,
    pub(super) known_progress: Arc<Mutex<KnownProgress>>,
    /// The time that the current step has waited for further rows.
    pub(super) lookup_time: Mutex<Duration>,
    pub(super) trials: Arc<Mutex<Trials>>,
}

/// A guard that reports the end of a step to the pipeline exactly once.
#[derive(Debug)]
struct StepGuard {
    commands: mpsc::Sender<Command>,
    context: Arc<Context>,
    clock: u64,
    phase: StepPhase,
    /// Covers the time that the caller has the step.
    span: Span,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StepPhase {
    Open,
    /// See [`DeferredPush`].
    Deferred,
    Pushed,
}

/// What a push takes from the moment at which its step ends.
#[derive(Debug)]
pub(super) struct Ending {
    lr_scales: LrScales,
    /// The job's progress before the step.
    progress: JobProgress,
    mean_weight: Option<f64>,
    pulled_rows: PulledRows,
}

/// The step that gradients come from.
#[derive(Clone, Copy)]
pub(super) struct GradientSource<'a> {
    pub(super) clock: u64,
    /// The progress through the data before the step, in epochs.
    pub(super) progress: f32,
    /// The epoch of `batch`, counted from 0.
    pub(super) epoch: u64,
    pub(super) samples: u64,
    /// Empty if the caller supplied the data.
    pub(super) batch: &'a Encoded,
}

impl Context {
    /// Creates the context of a loop. A loop without `metrics` is an evaluation.
    pub(super) fn new(job: &Job, metrics: Option<MetricsLogger>, policy: OnNonFinite) -> Self {
        Self {
            session: job.session().clone(),
            connection: job.connection().clone(),
            replayer: None,
            asynchrony: job.asynchrony().clone(),
            pulled_rows: Mutex::default(),
            known_progress: job.loops().known_progress().clone(),
            lookup_time: Mutex::default(),
            trials: Arc::default(),
            trains: metrics.is_some(),
            compresses: metrics.is_some() && job.network().choose_compression(),
            on_nonfinite: policy,
            open: if metrics.is_some() { job.loops().open_steps().clone() } else { Arc::default() },
            metrics: Mutex::new(metrics.unwrap_or_else(MetricsLogger::disabled)),
            losses: Mutex::default(),
            memorizing: job.loops().memorizing().clone(),
            dense: match job.session().is_in_group() {
                true => Vec::new(),
                false => job.variables().dense_variables(),
            },
            optimizers: job.optimizers().clone(),
            skipped: Mutex::default(),
            missing_pushes: AtomicUsize::new(0),
            in_flight: job.in_flight().clone(),
        }
    }

    pub(super) fn pull_options(&self, traceparent: Bytes) -> PullOptions<'static> {
        self.asynchrony.lock().pull_options(self.trains, self.compresses, traceparent)
    }

    /// Takes the job's progress from the pull of a step, and returns the time of that step.
    pub(super) fn observe_progress(&self, loaded: &LoadedBatch) -> ScheduleTime {
        let mut known = self.known_progress.lock();
        if loaded.is_in_round {
            // The last round may not have counted the step that this worker has pushed.
            known.set(loaded.job_progress);
        } else {
            known.catch_up(loaded.job_progress);
        }
        let JobProgress { steps, samples, .. } = known.job();
        ScheduleTime { steps, samples, epoch: loaded.prepared.progress.into() }
    }

    /// Completes a checked push with the batches that it covers, which have `samples` samples.
    pub(super) fn cover(&self, push: Push, covered: Covered, samples: u64) -> Push {
        let trained = Some(self.known_progress.lock().push(samples, covered.is_counted));
        Push { covered, trained, ..push }
    }

    /// Remembers rows that the model reads, if their gradients will be stale.
    pub(super) fn keep_pulled(&self, tables: &[(&TableHandle, &[u64])], rows: &[Vec<f32>]) {
        if self.is_stale() {
            let state = self.session.state();
            for (&(table, keys), values) in tables.iter().zip(rows) {
                let (keys, values) = (keys.to_vec().into(), values.clone().into());
                let rows = Rows { table: table.clone(), keys, values };
                self.pulled_rows.lock().add_lookup(&state.view, &rows);
            }
        }
    }

    fn is_stale(&self) -> bool {
        self.trains && self.asynchrony.lock().missed_steps() > 0
    }

    fn check_loss(&self, source: GradientSource, loss: f64) -> Result<bool> {
        if !loss.is_finite() {
            self.reject(source, "loss", loss)?;
        }
        Ok(loss.is_finite())
    }

    fn reject(&self, source: GradientSource, name: &str, loss: f64) -> Result<()> {
        let fault =
            NonFinite { name: name.into(), loss, clock: source.clock, batch: source.batch.clone() };
        self.on_nonfinite.decide(fault, &self.metrics)
    }

    /// Takes what belongs to the current step, and would change with the next one.
    pub(super) fn end_step(&self) -> Ending {
        let lr_scales = self.optimizers.scales();
        let pulled_rows = std::mem::take(&mut *self.pulled_rows.lock());
        let known = self.known_progress.lock();
        Ending { lr_scales, progress: known.job(), mean_weight: known.divisor(), pulled_rows }
    }

    /// Records the metrics of a step and returns its push, or `None` if the step is skipped because
    /// a value is not finite.
    pub(super) fn check(
        &self,
        source: GradientSource,
        ending: Ending,
        loss: Option<f64>,
        table_gradients: Vec<TableGradient>,
        dense_gradients: Vec<(VariableId, Vec<f32>)>,
    ) -> Result<Option<Push>> {
        if !loss.map_or(Ok(true), |loss| self.check_loss(source, loss))? {
            return Ok(None);
        }
        let Ending { lr_scales, progress, mean_weight, pulled_rows } = ending;
        let mut push =
            Push { clock: source.clock, lr_scales, epoch: source.progress, ..Push::default() };
        push.progress = progress;
        let (mut tables, mut dense) = <(GradientStats, GradientStats)>::default();
        let mut not_finite = None;
        let bytes = table_gradients.iter().map(|table| size_of_val(&table.gradient[..])).sum();
        let checked = COPYING.map(bytes, &table_gradients, |table| {
            let mut stats = GradientStats::default();
            stats.add(&table.gradient);
            stats
        });
        for (TableGradient { table, keys, gradient }, stats) in
            table_gradients.into_iter().zip(checked)
        {
            if item_set::owner(table.name()).is_none() && tables.merge(&stats) > 0 {
                not_finite.get_or_insert_with(|| table.name().to_owned());
            }
            push.rows.push((table.id(), keys, gradient));
        }
        push.compresses = self.compresses;
        push.summaries = pulled_rows.into_summaries(&push, source.samples);
        let has_momentum = self.has_momentum();
        self.asynchrony.lock().has_momentum = has_momentum;
        push.missed_steps = self.asynchrony.lock().missed_steps();
        // With its full momentum, a straight descent would overshoot by far.
        if !has_momentum && self.descends_straight(&dense_gradients) {
            push.missed_steps = 0;
            push.summaries.clear();
        }
        let deflations = self.asynchrony.lock().deflations.clone();
        for (id, mut gradient) in dense_gradients {
            let variable = self.dense.iter().find(|variable| variable.id == id);
            let is_finite = if variable.is_some_and(DenseVariable::is_statistic) {
                gradient.iter().all(|value| value.is_finite())
            } else {
                dense.add(&gradient) == 0
            };
            if !is_finite {
                not_finite.get_or_insert_with(|| {
                    variable.map_or_else(|| id.to_string(), |v| v.name.clone())
                });
            } else if push.missed_steps > 0 {
                let view = &self.session.state().view;
                deflations.lock().apply(view, id, &mut gradient, push.missed_steps);
            }
            push.dense.push((id, gradient.into()));
        }
        // The samples of a step that is not pushed do not count as trained.
        let samples = if not_finite.is_none() { source.samples } else { 0 };
        if not_finite.is_none() {
            let gradient_norm = (tables.squares() + dense.squares()).sqrt();
            self.losses.lock().add_step(source.batch, mean_weight, loss, gradient_norm);
            let keys = source.batch.features.iter().map(|feature| feature.keys.as_slice());
            self.memorizing.lock().add_step(source.epoch, source.batch.rows(), loss, keys);
        }
        let record = StepRecord {
            clock: push.clock,
            job_steps: progress.steps,
            samples,
            loss,
            tables,
            dense,
        };
        self.metrics.lock().step(&record);
        self.metrics.lock().set_rate_inputs(push.rate(), &push.lr_scales);
        match not_finite {
            Some(name) => self.reject(source, &name, loss.unwrap_or(f64::NAN)).map(|()| None),
            None => Ok(Some(push)),
        }
    }

    /// Copies the changes of the buffers with a merge rule, which outlast a rejected step. Running
    /// statistics do not, because the batch that is at fault could distort them for a long time.
    pub(super) fn buffer_changes(
        &self,
        dense_gradients: &[(VariableId, Vec<f32>)],
    ) -> Vec<(VariableId, Vec<f32>)> {
        let merged = Vec::from_iter(self.dense.iter().filter(|variable| variable.is_merged()));
        let is_merged = |id: VariableId| merged.iter().any(|variable| variable.id == id);
        dense_gradients.iter().filter(|(id, _)| is_merged(*id)).cloned().collect()
    }

    /// Merges the changes of buffers of a step that is skipped outside of a fixed round.
    pub(super) fn merge_buffers(&self, buffers: &Push) -> Result<()> {
        if buffers.dense.is_empty() {
            return Ok(());
        }
        self.connection.wait_for_pushes()?;
        let dense = buffers
            .dense
            .iter()
            .map(|(variable, change)| DenseTensor { variable: *variable, floats: change.into() });
        let batch = PushBatch { dense: dense.collect(), ..PushBatch::default() };
        let push = async {
            self.session.push(&batch).await?.await?.applied()?;
            Ok::<(), Error>(())
        };
        let merged = async { with_session_error(&self.session, push.await).await };
        let merged = self.connection.cluster().block_on_interruptible(merged);
        self.asynchrony.lock().note_assignment();
        merged
    }

    pub(super) fn has_momentum(&self) -> bool {
        let state = self.session.state();
        let mut optimizers = state.view.variables.iter().map(|variable| &variable.spec.optimizer);
        // The optimizer of a worker may have a momentum too.
        optimizers.any(|optimizer| {
            (optimizer.has_momentum() || optimizer.is_owned_by_workers()) && !optimizer.frozen
        })
    }

    fn descends_straight(&self, gradients: &[(VariableId, Vec<f32>)]) -> bool {
        let is_statistic =
            |id| self.dense.iter().any(|variable| variable.id == id && variable.is_statistic());
        let trained = gradients.iter().filter(|(id, _)| !is_statistic(*id));
        let trained = trained.map(|(_, gradient)| gradient.as_slice());
        self.asynchrony.lock().descent.is_straight(trained)
    }

    /// Applies the worker's pushes that the pull missed to the rows of `loaded`, and returns the
    /// dense weights that they change. Returns `None` if the step must be pulled again.
    pub(super) fn replay(
        &self,
        loaded: &mut LoadedBatch,
    ) -> Option<BTreeMap<VariableId, Vec<f32>>> {
        let Some(replayer) = &self.replayer else { return Some(BTreeMap::new()) };
        let Asynchrony { assigned, defers, .. } = *self.asynchrony.lock();
        replayer.lock().replay(loaded, &self.session.state().view, assigned, defers)
    }
}

impl Step {
    pub(crate) fn new(
        loaded: LoadedBatch,
        refreshed: BTreeMap<VariableId, Vec<f32>>,
        caches: &mpsc::UnboundedSender<DenseCache>,
        commands: mpsc::Sender<Command>,
        context: Arc<Context>,
    ) -> Self {
        context.open.fetch_add(1, Ordering::Relaxed);
        let span = Span::internal(&loaded.traceparent, "compute");
        let guard =
            StepGuard { commands, context, clock: loaded.clock, phase: StepPhase::Open, span };
        let PreparedBatch {
            layout,
            encoded: batch,
            epoch,
            progress,
            place,
            trial,
            is_scored,
            order,
            keys,
            ..
        } = loaded.prepared;
        let values = SharedFloats::from_owner(loaded.rows);
        let rows = keys.rows(&values);
        let samples = batch.rows() as u64;
        if guard.context.is_stale() {
            let view = &guard.context.session.state().view;
            guard.context.pulled_rows.lock().add_batch(view, &keys, &rows, samples);
        }
        let weights = loaded.dense.map(|cache| DenseWeights {
            cache: Some(cache),
            refreshed,
            caches: caches.clone(),
        });
        let number = loaded.number;
        Self {
            rows,
            weights,
            layout,
            buffer: BatchRows { keys, values, batch },
            samples,
            covered_samples: samples,
            mean_weight: OnceLock::new(),
            divisor_error: Mutex::default(),
            number,
            epoch,
            progress,
            covered: Covered::new(std::slice::from_ref(&place)).since(Some(loaded.began)),
            place,
            is_from_task: trial.is_some(),
            failures: trial.map_or(0, |trial| trial.suspect.failures),
            held: 0,
            is_scored,
            is_in_fixed_round: loaded.is_in_fixed_round,
            order,
            guard,
        }
    }

    /// Returns true if the batch comes from a stream, and the model has not seen it.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.is_scored
    }

    /// Returns true if the model's results for this batch should go to [`super::Steps::score`]: it
    /// comes from a stream, the model has not seen it, and its first label is binary.
    #[must_use]
    pub fn wants_scores(&self) -> bool {
        let label = self.layout.schema.labels().first();
        let objective = label.map(|label| label.objective.unwrap_or_default());
        self.is_scored && objective == Some(Objective::Binary)
    }

    /// Returns the number of the batch, which rises by 1 with each. A batch that is trained again,
    /// because it missed its round, keeps its number.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the number of steps that this worker finished before this one. If the loop joined a
    /// job that was further along, counting starts at the job's clock.
    #[must_use]
    pub fn clock(&self) -> u64 {
        self.guard.clock
    }

    /// Returns the epoch that the batch belongs to, counted from 0.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the encoded batch: keys, numbers, labels and the origin of each row.
    #[must_use]
    pub fn batch(&self) -> &Encoded {
        &self.buffer.batch
    }

    /// Returns how each feature is pooled from the rows of its table, in the order of
    /// [`Layout::features`].
    #[must_use]
    pub fn gathers(&self) -> Vec<Gather> {
        self.buffer.keys.gathers(self.batch())
    }

    /// Returns the divisor for the batch's sample weights: the mean weight of all samples that the
    /// job has trained. It is above 0, and it is 1 without weights and in an evaluation.
    ///
    /// Outside of rounds, the mean includes the batch. In a round, it has only the earlier rounds,
    /// so all members get the same result. A job's first [fixed round](Step::is_in_fixed_round)
    /// waits here for the members, and uses the mean of their first batches. If that fails, so does
    /// [`Step::push`].
    #[must_use]
    pub fn mean_weight(&self) -> f64 {
        let weights = &self.batch().weights;
        if weights.is_empty() || !self.context().trains {
            return 1.0;
        }
        *self.mean_weight.get_or_init(|| {
            self.divisor_of(weights).unwrap_or_else(|error| {
                *self.divisor_error.lock() = Some(error);
                1.0
            })
        })
    }

    /// Counts sample weights for the next push, and returns their divisor.
    pub(super) fn divisor_of(&self, weights: &[f32]) -> Result<f64> {
        let Context { session, known_progress, .. } = self.context();
        let weigh = |own: JobProgress| match self.is_in_fixed_round {
            true => self.ask(|reply| RoundCommand::Weigh(own, reply)),
            false => Ok(None),
        };
        divisor(session, known_progress, weights, weigh)
    }

    /// Returns the tables and features of the batch.
    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Returns the numeric features as a row-major `[samples, numbers]` matrix.
    #[must_use]
    pub fn dense(&self) -> &[f32] {
        &self.batch().numbers
    }

    /// Pulls rows for keys that are not in the batch, such as sampled negatives. Each key is pulled
    /// once, and the returned [`Gather`] arranges the rows in the order of `keys`.
    ///
    /// # Errors
    /// Fails if the pull fails or the loop has ended.
    pub fn lookup(&self, table: &TableHandle, keys: &[u64]) -> Result<(Rows, Gather)> {
        let used = keys;
        Rows::fetch(table, used, |keys| {
            let started = Instant::now();
            let (reply, response) = oneshot::channel();
            let tables = [(table, keys)];
            let keys = keys.to_vec();
            let traceparent = self.guard.span.traceparent();
            let command =
                Command::Lookup(LookupCommand { table: table.clone(), keys, traceparent, reply });
            self.guard.commands.blocking_send(command).map_err(|_| loop_ended())?;
            let rows = response.blocking_recv().map_err(|_| loop_ended())??;
            self.guard.context.keep_pulled(&tables, std::slice::from_ref(&rows));
            self.guard.context.pulled_rows.lock().count(table.id(), used);
            *self.guard.context.lookup_time.lock() += started.elapsed();
            Ok(rows)
        })
    }

    /// Returns true if `loss` is finite. Call this to skip the backward pass if it is not.
    ///
    /// # Errors
    /// A non-finite loss is handled by the loop's [`OnNonFinite`] policy: this either fails with
    /// [`Error::NonFinite`] or returns false, in which case the step must be dropped.
    pub fn check_loss(&self, loss: f64) -> Result<bool> {
        let checked = self.guard.context.check_loss(self.source(), loss);
        self.count_rejection(&checked);
        if !loss.is_finite() && !self.leaves_round(&checked) {
            self.report_overflow(Vec::new())?;
        }
        self.guard.span.check(checked)
    }

    /// Counts a failed attempt at the step's batches, if a value of theirs is not finite.
    fn count_rejection<T>(&self, outcome: &Result<T>) {
        if matches!(outcome, Err(Error::NonFinite(_))) {
            self.context().trials.lock().reject(self.number, self.held);
        }
    }

    /// Returns true if the round goes on without this step. The batch of a failed step returns to
    /// the job, but those of the other members would be lost if they skipped their steps too. The
    /// ranks of a process group all fail together.
    fn leaves_round<T>(&self, outcome: &Result<T>) -> bool {
        let is_shared = self.is_from_task && !self.context().session.is_in_group();
        outcome.is_err() && self.is_in_fixed_round && is_shared
    }

    /// Returns true if the step is in a round that waits for all of its members, as in `sync` mode.
    #[must_use]
    pub fn is_in_fixed_round(&self) -> bool {
        self.is_in_fixed_round
    }

    /// Returns the L2 norm of the mean of the gradients that the members of a
    /// [fixed round](Step::is_in_fixed_round) pass to this method. It waits for them, and changes
    /// nothing. The norm is infinite if any member's gradient is not finite.
    ///
    /// The arguments are those of [`Step::push`]. Outside of a fixed round, the result is the norm
    /// of this worker's gradients.
    ///
    /// # Errors
    /// Fails if a member does not come, if the cluster is unreachable, or if the loop has ended.
    pub fn averaged_norm(
        &self,
        table_gradients: Vec<TableGradient>,
        dense_gradients: Vec<(VariableId, Vec<f32>)>,
    ) -> Result<f64> {
        let gradients = Push::for_measuring(table_gradients, dense_gradients);
        if !self.is_in_fixed_round {
            return Ok(gradients.norm());
        }
        self.ask(|reply| RoundCommand::Measure(Box::new(gradients), reply))
    }

    /// Makes the other members of a [fixed round](Step::is_in_fixed_round) skip their steps, and
    /// waits for them. Call it before dropping a step whose gradient is not finite.
    /// [`Step::check_loss`] and [`Step::push`] do so themselves.
    ///
    /// `buffers` has what the step would have pushed for its buffers. The finite ones are merged
    /// in any mode, as PyTorch keeps the buffers of a step that it skips.
    ///
    /// # Errors
    /// Fails as [`Step::averaged_norm`] does.
    pub fn report_overflow(&self, buffers: Vec<(VariableId, Vec<f32>)>) -> Result<()> {
        let buffers = Push::for_buffers(buffers);
        if !self.is_in_fixed_round {
            return self.guard.context.merge_buffers(&buffers);
        }
        self.ask(|reply| RoundCommand::ReportOverflow(Box::new(buffers), reply))
    }

    /// See [`StepState::wait_for_members`](super::StepState::wait_for_members).
    pub(super) fn wait_for_members(&self) -> Result<()> {
        if self.is_in_fixed_round { self.ask(RoundCommand::WaitForMembers) } else { Ok(()) }
    }

    /// Sends a command that waits for other workers, and returns its result.
    fn ask<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<Result<T>>) -> RoundCommand,
    ) -> Result<T> {
        let (reply, response) = oneshot::channel();
        self.guard
            .commands
            .blocking_send(Command::Round(command(reply)))
            .map_err(|_| loop_ended())?;
        let cluster = self.guard.context.connection.cluster();
        let stopped = async {
            cluster.stop().cancelled().await;
            tokio::time::sleep(STOP_GRACE).await;
        };
        cluster.block_on(async {
            tokio::select! {
                result = response => result.unwrap_or_else(|_| Err(loop_ended())),
                () = stopped => Err(Error::Stopped),
            }
        })?
    }

    pub(super) fn context(&self) -> &Context {
        &self.guard.context
    }

    fn source(&self) -> GradientSource<'_> {
        let clock = self.clock();
        GradientSource {
            clock,
            progress: self.progress,
            epoch: self.epoch,
            samples: self.samples,
            batch: self.batch(),
        }
    }
}

fn loop_ended() -> Error {
    Error::usage("the loop of this step has ended; `Steps::next` returns the cause")
}

impl Job {
    /// Like [`Job::pull`], but as a part of `step`. The pull sees the earlier steps.
    ///
    /// # Errors
    /// Fails as [`Job::pull`] does.
    pub fn pull_during(
        &self,
        step: &Step,
        tables: &[(&TableHandle, &[u64])],
    ) -> Result<Vec<Vec<f32>>> {
        let started = Instant::now();
        self.wait_for_pushes()?;
        let options = step.guard.context.pull_options(step.guard.span.traceparent());
        let rows = self.variables().pull_with(tables, options)?;
        *step.guard.context.lookup_time.lock() += started.elapsed();
        step.guard.context.keep_pulled(tables, &rows);
        Ok(rows)
    }
}

impl DenseWeights {
    /// Returns the row-major values of a variable, or `None` if the loop does not pull it.
    #[must_use]
    pub fn values(&self, variable: VariableId) -> Option<&[f32]> {
        let refreshed = self.refreshed.get(&variable).map(Vec::as_slice);
        refreshed.or_else(|| self.cache.as_ref()?.values(variable))
    }
}

impl Drop for DenseWeights {
    fn drop(&mut self) {
        if let Some(cache) = self.cache.take() {
            // Ignore the error: a pipeline that has ended does not need the cache.
            _ = self.caches.send(cache);
        }
    }
}

impl StepGuard {
    fn enter(&mut self, phase: StepPhase) {
        if std::mem::replace(&mut self.phase, phase) == StepPhase::Open {
            self.context.open.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Ends the step by queueing `push`.
    fn push(mut self, push: Push) {
        let push = Arc::new(push);
        if let Some(replayer) = &self.context.replayer {
            replayer.lock().record(push.clone());
        }
        self.span = Span::default();
        self.enter(StepPhase::Pushed);
        // The channel has capacity for every open step, so it is never full. If it is closed, the
        // pipeline has failed and `next` reports the error.
        _ = self.commands.try_send(Command::Push(push, self.context.in_flight.guard()));
    }
}

impl Drop for StepGuard {
    fn drop(&mut self) {
        match self.phase {
            StepPhase::Open => {
                // Record the skip first: a thread that sees the step closed must also see the skip.
                self.context.skipped.lock().push(self.clock);
                self.context.open.fetch_sub(1, Ordering::Relaxed);
            }
            // The caller may already be waiting for a step that depends on this one.
            StepPhase::Deferred => _ = self.commands.try_send(Command::Skip(self.clock)),
            StepPhase::Pushed => {}
        }
    }
}
