//! A training loop for callers that read their own data, and so cannot prefetch.

use std::sync::Arc;
use std::time::SystemTime;

use downpour_client::{Clock, DenseCache, PullOptions, PullPosition, Ramp, Slot, StepInfo};
use downpour_core::id::VariableId;
use downpour_core::protocol::progress::JobProgress;
use downpour_core::protocol::roster::Presence;
use downpour_features::Encoded;
use downpour_node::trace::Span;

use super::pipeline::{PushStats, clock_after};
use super::rounds::Member;
use crate::Result;
use crate::batch::{TableGradient, pull};
use crate::connection::with_session_error;
use crate::job::Job;
use crate::spec::TableHandle;
use crate::tasks::TrainProgress;
use crate::train::OnNonFinite;
use crate::train::reports::metrics_log::MetricsLogger;
use crate::train::reports::traces;
use crate::train::step::covered::Covered;
use crate::train::step::push::Push;
use crate::train::step::{Context, GradientSource, NOT_FINITE};

/// A loop of [`pull`](ManualLoop::pull) and [`push`](ManualLoop::push) calls, returned by
/// [`Job::manual_loop`]. Each step sees all of this worker's earlier pushes.
///
/// The loop follows the job's consistency mode, pauses and checkpoint barriers. In a synchronous
/// round with backup workers, a contribution that arrives late is dropped. Without backup workers,
/// the others wait for this one until it calls [`ManualLoop::finish`] or leaves the job.
pub struct ManualLoop {
    job: Job,
    pub(crate) context: Context,
    clocks: Clock,
    /// The permission for the current step. `None` while other workers do not wait for this one.
    grant: Option<StepInfo>,
    /// The current step's slot. It is declared before the ramp, which then reports its release.
    slot: Option<Slot>,
    /// `None` if the workers run in lockstep, or the others wait for a validation.
    ramp: Option<Ramp>,
    clock: u64,
    /// The job's progress through its data in epochs, if another process reads the data.
    pub(crate) epoch: f32,
    /// True until the first push.
    adopt_job_clock: bool,
    /// False for the steps of a loader, which has its own check.
    checks_saves: bool,
    dense: DenseCache,
    /// The state of the shards at the time of the last pull.
    pulled: Arc<PullPosition>,
    /// The session's revision before the first pull of rows since the last push.
    began: Option<u64>,
    /// The span of the current step, from its first pull on.
    span: Option<Span>,
    /// Keeps the job's progress as of that pull.
    open_step: Option<Arc<()>>,
    /// When the caller last got control: after the previous step, or after this step's first pull.
    returned: SystemTime,
}

impl Job {
    /// Prepares the job for a loop on the caller's data. Returns the loop's logger and first clock.
    pub(crate) fn start_own_loop(&self) -> Result<(MetricsLogger, u64)> {
        self.optimizers().require_schedules_in_steps("a loop on the program's own batches")?;
        self.finish_warm_start()?;
        self.connection().require_whole_model()?;
        self.optimizers().apply()?;
        self.checkpointer().schedule_checkpoints()?;
        self.optimizers().set_plateau_scale(1.0);
        let TrainProgress { clock, samples } = self.loops().progress();
        self.log_loop_start(clock, None);
        let every = crate::train::TrainBuilder::LOG_EVERY_DEFAULT;
        Ok((MetricsLogger::new((None, false), every, self, (clock, samples), None)?, clock))
    }

    /// Starts a loop on batches that rank 0 of a process group reads. That rank's loop has prepared
    /// the job.
    pub(crate) fn following_loop(&self, on_nonfinite: OnNonFinite) -> Result<ManualLoop> {
        let TrainProgress { clock, samples } = self.loops().progress();
        let every = crate::train::TrainBuilder::LOG_EVERY_DEFAULT;
        let metrics = MetricsLogger::new((None, false), every, self, (clock, samples), None)?;
        self.loops().read_job_progress()?;
        ManualLoop::new(self, metrics, on_nonfinite, clock)
    }

    /// Starts a loop that trains the variables defined so far on data that the caller supplies.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable.
    pub fn manual_loop(&self, on_nonfinite: OnNonFinite) -> Result<ManualLoop> {
        let (metrics, clock) = self.start_own_loop()?;
        // The first step may have nothing to pull.
        self.loops().read_job_progress()?;
        let takes_slots = self.asynchrony().lock().takes_slots();
        let ramp = async { takes_slots.then(|| Ramp::new(self.session(), 1)) };
        let ramp = self.cluster().block_on(ramp)?;
        Ok(ManualLoop {
            ramp,
            checks_saves: true,
            ..ManualLoop::new(self, metrics, on_nonfinite, clock)?
        })
    }
}

impl ManualLoop {
    /// Creates a loop that takes no slots, and leaves the job's optimizers as they are.
    pub(crate) fn new(
        job: &Job,
        metrics: MetricsLogger,
        on_nonfinite: OnNonFinite,
        clock: u64,
    ) -> Result<Self> {
        let context = Context::new(job, Some(metrics), on_nonfinite);
        let dense: Vec<VariableId> = context.dense.iter().map(|variable| variable.id).collect();
        Ok(Self {
            slot: None,
            ramp: None,
            job: job.clone(),
            context,
            clocks: Clock::new(job.session()),
            grant: None,
            clock,
            epoch: 0.0,
            adopt_job_clock: true,
            checks_saves: false,
            dense: job.session().dense_cache(&dense)?,
            pulled: Arc::default(),
            began: None,
            span: None,
            open_step: None,
            returned: SystemTime::now(),
        })
    }

    /// Pulls rows for the current step, like [`Job::pull`]. The first call of a step may wait for
    /// other workers.
    ///
    /// # Errors
    /// Fails if the pull fails or the session has ended.
    pub fn pull(&mut self, tables: &[(&TableHandle, &[u64])]) -> Result<Vec<Vec<f32>>> {
        let is_first = self.span.is_none();
        if is_first && self.checks_saves {
            self.job.checkpointer().check_periodic()?;
        }
        // The caller has presumably read its batch since the previous step.
        let sample = || traces::step(&self.context.session, self.returned..SystemTime::now());
        let traceparent = self.span.get_or_insert_with(sample).traceparent();
        let rows = self.run(async |this| {
            this.start_step().await?;
            this.began.get_or_insert_with(|| this.context.session.revision());
            let options = this.context.pull_options(traceparent);
            let options = PullOptions { progress: is_first, ..options };
            let (rows, pulled) = pull(&this.context.session, tables, None, options).await?;
            if is_first {
                let mut known = this.context.known_progress.lock();
                known.set(pulled.progress);
                this.open_step = Some(known.open_manual_step());
            }
            this.pulled = Arc::new(pulled);
            this.context.keep_pulled(tables, &rows);
            Ok(rows)
        });
        if is_first {
            self.returned = SystemTime::now();
        }
        rows
    }

    /// Ends the step: pushes its gradients, waits until they take effect and the next step may
    /// start, and pulls the [dense weights](ManualLoop::weights). `samples` is added to the
    /// [job's progress](Job::progress). The other arguments are those of
    /// [`Step::push`](crate::Step::push).
    ///
    /// # Errors
    /// Fails if the push or the pull fails. If the loss or a gradient is not finite, the loop's
    /// [`OnNonFinite`] policy applies.
    pub fn push(
        &mut self,
        samples: u64,
        loss: Option<f64>,
        table_gradients: Vec<TableGradient>,
        dense_gradients: Vec<(VariableId, Vec<f32>)>,
    ) -> Result<()> {
        self.push_covering(Covered::default(), samples, loss, table_gradients, dense_gradients)
    }

    /// Like [`ManualLoop::push`], for gradients of batches that a loader has read.
    pub(crate) fn push_covering(
        &mut self,
        covered: Covered,
        samples: u64,
        loss: Option<f64>,
        table_gradients: Vec<TableGradient>,
        dense_gradients: Vec<(VariableId, Vec<f32>)>,
    ) -> Result<()> {
        let sample = || traces::step(&self.context.session, self.returned..self.returned);
        let span = self.span.take().unwrap_or_else(sample);
        span.past_child("compute", self.returned..SystemTime::now());
        let covered = covered.since(self.began.take());
        let ended = self.end_step(&span, covered, samples, loss, table_gradients, dense_gradients);
        drop(self.open_step.take());
        self.returned = SystemTime::now();
        span.check(ended)
    }

    fn end_step(
        &mut self,
        span: &Span,
        covered: Covered,
        samples: u64,
        loss: Option<f64>,
        table_gradients: Vec<TableGradient>,
        dense_gradients: Vec<(VariableId, Vec<f32>)>,
    ) -> Result<()> {
        let grant = self.run(Self::start_step)?;
        // Checkpoints follow the highest clock of any push, so a late joiner starts at the job's.
        if std::mem::take(&mut self.adopt_job_clock) {
            self.clock = self.clock.max(clock_after(&self.pulled));
            self.context.metrics.lock().set_start_clock(self.clock);
        }
        let batch = &Encoded::default();
        let source =
            GradientSource { clock: self.clock, progress: self.epoch, epoch: 0, samples, batch };
        span.int("downpour.step", self.clock).int("downpour.samples", samples);
        let buffers = self.context.buffer_changes(&dense_gradients);
        let ending = self.context.end_step();
        let checked = self.context.check(source, ending, loss, table_gradients, dense_gradients);
        if !matches!(checked, Ok(Some(_))) {
            self.report_overflow(buffers)?;
        }
        match checked? {
            Some(push) => {
                let span = Span::client(&span.traceparent(), "push");
                let push = self.context.cover(push, covered, samples);
                span.check(self.send(&push, &grant, &span))?;
            }
            None => span.fail(NOT_FINITE),
        }
        self.clock += 1;
        let samples = self.context.metrics.lock().total_samples();
        self.job.loops().set_progress(TrainProgress { clock: self.clock, samples });
        self.context.metrics.lock().write_due(&self.context.session, false)?;
        self.run(async |this| {
            let waiting = span.child("wait");
            this.start_step().await?;
            drop(waiting);
            let dense = Some(&mut this.dense);
            let options = this.context.pull_options(span.traceparent());
            let options = PullOptions { progress: true, ..options };
            this.pulled = Arc::new(pull(&this.context.session, &[], dense, options).await?.1);
            this.context.known_progress.lock().set(this.pulled.progress);
            Ok(())
        })
    }

    /// Returns the row-major values of a dense variable as of the last [`ManualLoop::push`].
    #[must_use]
    pub fn weights(&self, variable: VariableId) -> Option<&[f32]> {
        self.dense.values(variable)
    }

    /// Returns true if the current step is in a round that waits for all of its members.
    ///
    /// # Errors
    /// Fails as [`ManualLoop::pull`] does.
    pub fn is_in_fixed_round(&mut self) -> Result<bool> {
        Ok(self.run(Self::start_step)?.is_in_fixed_round())
    }

    /// See [`Step::averaged_norm`](crate::Step::averaged_norm).
    ///
    /// # Errors
    /// Fails if a member does not come, or the cluster is unreachable.
    pub fn averaged_norm(
        &mut self,
        table_gradients: Vec<TableGradient>,
        dense_gradients: Vec<(VariableId, Vec<f32>)>,
    ) -> Result<f64> {
        let gradients = Push::for_measuring(table_gradients, dense_gradients);
        if !self.is_in_fixed_round()? {
            return Ok(gradients.norm());
        }
        self.run(async |this| this.member().measure(&gradients).await)
    }

    /// See [`Step::report_overflow`](crate::Step::report_overflow).
    ///
    /// # Errors
    /// Fails as [`ManualLoop::averaged_norm`] does.
    pub fn report_overflow(&mut self, buffers: Vec<(VariableId, Vec<f32>)>) -> Result<()> {
        let buffers = Push::for_buffers(buffers);
        if !self.is_in_fixed_round()? {
            return self.context.merge_buffers(&buffers);
        }
        self.grant = None;
        self.run(async |this| this.member().report_overflow(&buffers).await)
    }

    /// See [`StepState::wait_for_members`](crate::StepState::wait_for_members).
    pub(crate) fn wait_for_members(&mut self) -> Result<()> {
        self.run(async |this| this.member().wait_for_members().await)
    }

    /// Returns the mean of the sample weights of all members of the current fixed round.
    pub(crate) fn weigh(&mut self, weights: JobProgress) -> Result<Option<f64>> {
        self.run(async |this| this.member().weigh(weights).await)
    }

    fn member(&mut self) -> Member<'_> {
        Member { clocks: &mut self.clocks, session: &self.context.session, has_tasks: false }
    }

    /// Announces a long break, such as an evaluation. Rounds without backup workers wait for this
    /// worker meanwhile. In other modes, the others continue until its next pull or push.
    ///
    /// # Errors
    /// Fails if the servers are unreachable.
    pub fn pause(&mut self) -> Result<()> {
        if self.clocks.has_fixed_rounds() { self.interrupt() } else { self.leave(Presence::Away) }
    }

    /// Announces that this worker has no batch left, so that the others continue without it. If it
    /// has [declared them](crate::options::JobOptions::workers), its next step in a round waits
    /// until they have finished too.
    ///
    /// # Errors
    /// Fails if the servers are unreachable.
    pub fn finish(&mut self) -> Result<()> {
        self.leave(Presence::Finished)
    }

    pub(crate) fn leave(&mut self, presence: Presence) -> Result<()> {
        self.interrupt()?;
        self.run(async |this| Ok(this.clocks.leave_as(presence).await?))
    }

    fn interrupt(&mut self) -> Result<()> {
        self.grant = None;
        self.slot = None;
        self.span = None;
        drop(self.open_step.take());
        self.context.metrics.lock().write_due(&self.context.session, true)
    }

    fn send(&mut self, push: &Push, grant: &StepInfo, span: &Span) -> Result<()> {
        let session = self.context.session.clone();
        // Unlike the push itself, this wait ends with a stop signal.
        if session.is_held_back() {
            self.run(async |_| {
                session.wait_for_held_back(false).await;
                Ok(())
            })?;
        }
        let round = grant.round(&session.state().view);
        let pulled = self.pulled.clone();
        self.grant = None;
        let outcome = if grant.is_in_fixed_round() {
            let progress = self.context.known_progress.clone();
            self.run(async |this| this.member().update(push, true, &pulled, span, &progress).await)?
        } else {
            // A stop signal must not interrupt this call, or only some shards would get the push.
            let sent = push.send(&session, (round.as_ref(), false), true, pulled, span);
            let ticket = self.job.cluster().block_on(sent)?;
            let outcome = self.run(async |_| Ok(ticket?.await?.applied_to_known_keys()?))?;
            self.clocks.finish_step(round.as_ref().map(|round| round.number), outcome.late());
            outcome
        };
        let stats = PushStats::new(&outcome, Some(0), grant.ahead, round.is_some());
        self.context.metrics.lock().acknowledged(&[stats]);
        self.job.warn_of_staleness();
        Ok(())
    }

    /// Waits until the current step may start, unless it already has.
    async fn start_step(&mut self) -> Result<StepInfo> {
        if let Some(grant) = &self.grant {
            return Ok(grant.clone());
        }
        self.slot = None;
        let session = &self.context.session;
        let mut grant = self.clocks.start_step().await?;
        if grant.counted == Some(false) {
            tracing::debug!(clock = self.clock, "dropped a contribution that missed its round");
        }
        if grant.is_in_fixed_round() {
            // The worker stays a member. At a barrier, it stops only before its push.
            if session.paused() {
                session.resumed().await;
            }
        } else if session.paused() || session.barrier_requested() {
            self.clocks.leave().await?;
            session.resumed().await;
            grant = self.clocks.start_step().await?;
        }
        if let Some(ramp) = &self.ramp
            && grant.consistency.backup_workers().is_none()
        {
            let slot = ramp.request();
            slot.granted().await;
            self.slot = Some(slot);
        }
        Ok(self.grant.insert(grant).clone())
    }

    /// Runs a cancel-safe operation until it completes or a stop signal arrives.
    fn run<T>(&mut self, operation: impl AsyncFnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let job = self.job.clone();
        job.cluster().block_on_interruptible(async {
            with_session_error(job.session(), operation(self).await).await
        })
    }
}
