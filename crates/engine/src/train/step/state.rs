//! The steps of a binding whose model looks up its rows during the forward pass.
//!
//! A step has three calls: [`StepState::receive`] brings a batch with its rows,
//! [`StepState::lookup`] serves the model while it computes, and [`StepState::push`] returns the
//! gradients. [`Backlog`] decides which batches they belong to.

mod lookups;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use downpour_client::Clock;
use downpour_core::hash::{mix64, salt};
use downpour_core::id::VariableId;
use downpour_core::protocol::progress::JobProgress;
use downpour_core::protocol::roster::Presence;
use downpour_core::protocol::task_queue::RunKey;

pub use self::lookups::{Found, Lookup};
use super::backlog::{Backlog, Fingerprints, Undeclared};
use super::parameters::Parameters;
use super::unpushed::Unpushed;
use crate::batch::{PADDING_KEY, RowCache, TableGradient};
use crate::job::Job;
use crate::tasks::Tasks;
use crate::train::loops::rounds::{Member, divisor};
use crate::train::loops::wakeup::Wakeup;
use crate::train::reports::metrics_log::MetricsLogger;
use crate::train::{
    DeferredPush, Event, ManualLoop, OnNonFinite, Sharing, Step, Steps, TrainBuilder,
};
use crate::{Error, Result};

/// The row-major values of each dense variable, in the order given to [`StepState::new`].
pub type DenseValues = Vec<Vec<f32>>;

/// What the model has done since the last call of [`StepState::receive`] or [`StepState::push`].
#[derive(Debug, Default)]
pub struct Computation {
    /// Whether it has run a forward pass.
    pub has_forward: bool,
    /// Whether the program has discarded gradients without a step.
    pub has_discarded: bool,
    /// Whether a backward pass has left gradients of rows since then.
    pub has_gradients: bool,
    /// The lookups that have got those gradients, if the batch came with `checks_lookups`.
    pub lookups: Vec<Lookup>,
}

/// The batches that a push covers.
struct StepBatches {
    batches: Unpushed,
    samples: u64,
    /// The number of later batches that wait for another push.
    held: usize,
    /// See [`Unpushed::began`]. It also counts the batches of a loader that the program has left.
    began: Option<u64>,
}

impl StepBatches {
    fn assign_to(self, mut step: Step) -> Step {
        if step.samples == 0 {
            step.samples = self.samples;
        }
        step.held = self.held;
        step.covered = self.batches.covered().since(self.began).since(step.covered.began);
        step.covered_samples = self.samples;
        step
    }
}

/// The result of [`StepState::receive`].
pub enum Received<'a> {
    /// A batch to compute.
    Step {
        /// The step, whose rows and weights have moved to `parameters`.
        step: &'a mut Step,
        /// The values to compute with.
        parameters: Parameters,
        /// Whether the program's next forward pass is known to be for this batch.
        is_next: bool,
        /// Whether the next [`Computation`] must list its lookups.
        checks_lookups: bool,
    },
    /// A validation is due. Answer with [`StepState::validated`].
    Validate {
        /// The number of batches, fetched ahead, that the program should push first.
        held: usize,
    },
    /// There is no batch yet, and a checkpoint has asked for a check of the stored network.
    Idle,
    /// The data has ended.
    End,
}

/// Hashes keys of a table, regardless of their order and of padding.
fn fingerprint<'a>(table: &str, keys: impl IntoIterator<Item = &'a u64>) -> u64 {
    let table = salt(table);
    let keys = keys.into_iter().filter(|key| **key != PADDING_KEY);
    keys.fold(0, |sum, key| sum.wrapping_add(mix64(key ^ table)))
}

/// Returns the fingerprint of each feature of a step's batch, and of each table as a whole.
fn fingerprints(step: &Step) -> Fingerprints {
    let layout = step.layout();
    let mut all = vec![0_u64; layout.tables.len()];
    for (feature, keys) in layout.features.iter().zip(&step.batch().features) {
        let own = fingerprint(layout.tables[feature.table].name(), &keys.keys);
        all[feature.table] = all[feature.table].wrapping_add(own);
        all.push(own);
    }
    // A lookup without keys could be for any batch.
    all.retain(|fingerprint| *fingerprint != 0);
    all
}

/// Leaves out the batches that all shards had applied before a fault. The program could accumulate
/// them with new ones, and a shard cannot drop a part of a gradient. Their steps still count, so
/// that schedules go on as they would have without the fault.
fn next_unapplied(steps: &mut Steps) -> Result<Option<Event>> {
    loop {
        match steps.next_event()? {
            Some(Event::Step(step)) if step.place.as_ref().is_some_and(|own| own.is_applied) => {}
            event => return Ok(event),
        }
    }
}

impl From<Undeclared> for Error {
    fn from(_: Undeclared) -> Self {
        Self::usage(
            "the program has fetched a batch before it had trained the previous one, so the loader \
             cannot tell which batches this step trains; before the loop, set `loader.look_ahead` \
             to the number of batches that the program fetches ahead, or to 0 if it only skips, \
             repeats or accumulates some",
        )
    }
}

/// Serves the lookups and pushes of a model that does not know which loop drives it.
///
/// A loader is a loop that reads the data, and its steps come with their rows. Outside a loader,
/// the first lookup of a training step starts a [`ManualLoop`].
pub struct StepState {
    /// The rows of the current step, by table name.
    rows: HashMap<String, RowCache>,
    dense: Vec<VariableId>,
    on_nonfinite: OnNonFinite,
    /// The loader's current step, until it is pushed.
    step: Option<Step>,
    backlog: Backlog,
    /// The batches that the program has got and no push has covered.
    places: Unpushed,
    /// The tasks of the latest training loader, until its untrained batches are returned.
    tasks: Option<Arc<Tasks>>,
    /// The loop for steps outside a loader, once there has been one.
    manual: Option<ManualLoop>,
    job: Job,
}

impl StepState {
    /// Creates the state of a model that has the dense variables `dense`.
    #[must_use]
    pub fn new(job: Job, dense: Vec<VariableId>, on_nonfinite: OnNonFinite) -> Self {
        let rows = HashMap::new();
        // Those of a process group do not travel in steps.
        let dense = if job.session().is_in_group() { Vec::new() } else { dense };
        Self {
            rows,
            dense,
            on_nonfinite,
            step: None,
            backlog: Backlog::default(),
            places: Unpushed::default(),
            tasks: None,
            manual: None,
            job,
        }
    }

    /// Returns what a step with a non-finite gradient does.
    #[must_use]
    pub fn on_nonfinite(&self) -> OnNonFinite {
        self.on_nonfinite
    }

    /// Prepares for a training loader that is about to join the job's task queue.
    pub fn expect_loader(&self) {
        if !self.backlog.carries_over() {
            self.skip_held();
        }
    }

    /// Refuses a loop on other data while the program has yet to push the last batches of the
    /// previous one. They could no longer return to the job. `next` is `None` for a loop on the
    /// program's own batches.
    ///
    /// # Errors
    /// Fails if the program holds such batches, and has fetched them ahead or `has_gradients`.
    pub fn require_last_step(
        &self,
        next: Option<&TrainBuilder>,
        has_gradients: bool,
    ) -> Result<()> {
        let is_due = self.backlog.owes_steps() || (has_gradients && self.backlog.holds_batches());
        let Some(tasks) = self.tasks.as_ref().filter(|_| is_due) else { return Ok(()) };
        let plan = next.map(TrainBuilder::plan_id).transpose()?;
        // Data that cannot be opened has no ID, and an error of its own.
        if plan.is_some_and(|id| id.is_empty() || RunKey::first(&id) == tasks.plan().run_key(1)) {
            return Ok(());
        }
        Err(Error::usage(
            "the last batches of the previous data have had no step, so a fault would lose them \
             once the job has gone on to other data; before the next loop, train any that were \
             fetched ahead and call optimizer.step(), or call optimizer.zero_grad() to skip \
             accumulated ones",
        ))
    }

    /// Marks the start of a training loader. Until it ends, each push needs one of its steps.
    ///
    /// `look_ahead` is the number of batches that the program has fetched and not yet computed
    /// whenever it pushes. `None` stands for 0, and makes the loader check that.
    pub fn begin_loader(&mut self, steps: &Steps, look_ahead: Option<usize>) {
        // A loader on the same queue has taken them over, and no other could return them.
        self.skip_held();
        if !self.backlog.carries_over() {
            self.places.clear();
        }
        self.backlog = self.backlog.followed_by(look_ahead);
        self.tasks = steps.tasks.as_ref().map(|(tasks, _)| tasks.clone());
        self.tasks.iter().for_each(|tasks| tasks.defer_skipped_steps());
        steps.context.trials.lock().set_look_ahead(look_ahead.unwrap_or(0));
    }

    /// Waits for the next batch of the training loader. If the previous one was not pushed, its
    /// gradients may accumulate, so it counts as trained with a later push.
    ///
    /// # Errors
    /// Fails if the program fetches ahead without having declared it, if the job could not keep
    /// track of more batches without a push, or as [`Steps::next_event`] does.
    pub fn receive(
        &mut self,
        steps: &mut Steps,
        computation: &Computation,
    ) -> Result<Received<'_>> {
        self.forget_rows();
        self.observe(computation);
        if let Some(step) = &self.step {
            self.backlog.fetch(|| fingerprints(step))?;
        }
        if let Some(tasks) = self.tasks.as_ref().filter(|_| self.backlog.has_trained()) {
            tasks.check_accumulation()?;
        }
        self.keep_keys();
        self.step = None;
        steps.wakeup = if self.tasks.is_some() { Wakeup::Armed } else { Wakeup::Off };
        match next_unapplied(steps)? {
            Some(Event::Step(mut step)) => {
                self.backlog.deliver();
                self.places.add(&step);
                let parameters = self.load(&mut step);
                let checks_lookups = self.backlog.checks_lookups();
                let is_next = self.backlog.is_latest_next();
                Ok(Received::Step {
                    step: self.step.insert(step),
                    parameters,
                    is_next,
                    checks_lookups,
                })
            }
            Some(Event::Validate) if steps.wakeup == Wakeup::Woken => Ok(Received::Idle),
            Some(Event::Validate) => Ok(Received::Validate { held: self.postpone(steps)? }),
            None if self.job.stopping() => Err(Error::Stopped),
            None => {
                steps.finish()?;
                self.backlog.end(steps.ends_on_best_model());
                if !self.backlog.holds_batches() {
                    self.places.clear();
                    // The program has yet to hear of a failed push, whose batch is not trained.
                    if steps.context.missing_pushes.load(Ordering::Relaxed) == 0 {
                        self.skip_held();
                    }
                }
                Ok(Received::End)
            }
        }
    }

    /// Keeps the keys of the current step's batch, which shares its push with others.
    fn keep_keys(&mut self) {
        let is_in_task = |step: &&Step| step.place.is_some() && self.backlog.is_latest_delivered();
        if let Some(step) = self.step.as_ref().filter(is_in_task) {
            self.places.keep_keys(step);
        }
    }

    fn observe(&mut self, computation: &Computation) {
        if computation.has_discarded {
            self.backlog.discard();
        }
        let Some(step) = &self.step else { return };
        if computation.has_forward {
            self.backlog.compute();
        }
        if computation.has_gradients {
            let lookups = computation.lookups.iter();
            let lookups = lookups.map(|lookup| fingerprint(&lookup.table, &lookup.keys));
            self.backlog.backward(&Vec::from_iter(lookups), || fingerprints(step));
        }
    }

    /// Lets the program push the batches that it has fetched ahead, if the validation that is due
    /// should see them. Returns their number.
    fn postpone(&mut self, steps: &Steps) -> Result<usize> {
        let held = self.backlog.fetched_ahead();
        let is_assistant = matches!(steps.sharing(), Some(Sharing::Assistant(_)));
        let waits = self.tasks.as_ref().is_some_and(|tasks| tasks.validates_whole_epochs());
        if held == 0 || !self.backlog.has_begun() || is_assistant || !waits {
            return Ok(0);
        }
        let metrics = MetricsLogger::disabled();
        self.manual = Some(ManualLoop::new(&self.job, metrics, self.on_nonfinite, steps.clock)?);
        self.backlog.postpone();
        Ok(held)
    }

    /// Gives the steps back to the loader, if a validation was postponed.
    fn resume(&mut self) -> Result<()> {
        // The loader may get no further task, and then takes no step that others could wait for.
        let manual = self.backlog.resume().then(|| self.manual.take()).flatten();
        manual.map_or(Ok(()), |mut manual| manual.leave(Presence::Waiting))
    }

    /// Answers [`Received::Validate`].
    ///
    /// # Errors
    /// Fails as [`ManualLoop::pause`] and [`Steps::validated`] do.
    pub fn validated(&mut self, steps: &mut Steps, metrics: &serde_json::Value) -> Result<()> {
        self.resume()?;
        steps.validated(metrics)
    }

    /// Moves the parameters of a loader's step to where lookups find them, and returns them.
    pub fn load(&mut self, step: &mut Step) -> Parameters {
        self.rows.clear();
        self.rows.extend(step.rows.drain(..).map(|own| (own.table.name().into(), own.into())));
        let dense = step.weights.take().and_then(|weights| {
            let parts = self.dense.iter().map(|&id| weights.values(id));
            let parts = parts.collect::<Option<Vec<_>>>()?;
            Some((parts.concat(), parts.iter().map(|part| part.len()).collect()))
        });
        Parameters { rows: step.buffer.clone(), dense }
    }

    /// Returns the dense variables that travel in steps, by their position.
    #[must_use]
    pub fn dense_variables(&self) -> &[VariableId] {
        &self.dense
    }

    /// Returns the job's progress through its data before the loader's current step, in epochs.
    #[must_use]
    pub fn epoch_progress(&self) -> f32 {
        self.step.as_ref().map_or(0.0, |step| step.progress)
    }

    /// Prepares for a part of a batch that rank 0 of a process group has read. The learning rates
    /// follow that rank's [progress](StepState::epoch_progress) and plateaus.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable.
    pub fn follow(&mut self, epoch: f32, plateau_scale: f32) -> Result<()> {
        self.forget_rows();
        self.job.optimizers().set_plateau_scale(plateau_scale);
        let manual = match &mut self.manual {
            Some(manual) => manual,
            empty => empty.insert(self.job.following_loop(self.on_nonfinite)?),
        };
        manual.epoch = epoch;
        Ok(())
    }

    /// Records that the loader's current batch does not reach the program.
    pub fn withhold_batch(&mut self) {
        if self.step.is_some() && self.backlog.is_latest_delivered() {
            self.backlog.withhold();
            self.places.remove_latest();
        }
    }

    /// Records that the program gets an earlier batch again, because the data has ended during a
    /// validation for which it held batches. Its next step [is void](StepState::is_step_void).
    pub fn repeat_batch(&mut self) {
        self.backlog.repeat();
    }

    /// Returns true if the next step must end with [`StepState::drop_step`] instead of a push. Its
    /// batch is a repeated one, or the loader has left the job with its best model.
    #[must_use]
    pub fn is_step_void(&self) -> bool {
        self.backlog.is_step_void()
    }

    /// Ends a void step.
    pub fn drop_step(&mut self) {
        self.forget_rows();
        self.backlog.drop_step();
        let message = format!(
            "job {:?} has finished training with its validation, so the step for a batch that was \
             fetched or accumulated before then is dropped",
            self.job.connection().job_name()
        );
        if self.backlog.delivered() > 0 {
            tracing::warn!("{message}");
        } else {
            tracing::info!("{message}");
        }
    }

    /// Marks the end of a training loader, and drops its step.
    pub fn end_loader(&mut self) {
        if let Err(error) = self.resume() {
            tracing::warn!("cannot tell the other workers that this one has paused: {error}");
        }
        self.step = None;
        self.backlog.close();
    }

    /// Makes a loader that has reached its end count as one that the program has left, so that the
    /// batch of a rejected [`DeferredPush`] can [return](StepState::return_untrained) to the job.
    pub fn undo_end(&mut self) {
        self.backlog.undo_end();
    }

    /// Returns true if the program has left the latest training loader in the middle of training.
    #[must_use]
    pub fn is_left_midway(&self) -> bool {
        self.backlog.is_left_midway()
    }

    /// Returns true if the latest training loader has completed the last task of the job, and its
    /// last push was not rejected.
    #[must_use]
    pub fn has_finished_the_data(&self) -> bool {
        let Some(tasks) = &self.tasks else { return false };
        tasks.finished_by() == self.job.session().id() && !tasks.trials().lock().is_rejected()
    }

    /// Returns the batches that no push has covered to the job, if the program has left the latest
    /// training loader before its end. The loader's [`Steps`] must have been dropped.
    pub fn return_untrained(&mut self) {
        if let Some(tasks) = self.tasks.take_if(|_| self.backlog.is_idle()) {
            tasks.return_unpushed(self.job.connection());
        }
    }

    /// Counts the batches that the program holds after the end of a loader as skipped. Returns true
    /// if there were any.
    fn skip_held(&self) -> bool {
        let tasks = self.tasks.as_ref().filter(|_| self.backlog.has_ended());
        tasks.is_some_and(|tasks| tasks.cover_unpushed(self.job.connection(), 0))
    }

    /// Ends the training of a program that has not failed. The batches that it still holds return
    /// to the job if they are a declared look-ahead. Otherwise they count as skipped, and the
    /// result is true, because a checkpoint since the loader's end has them as untrained.
    ///
    /// # Errors
    /// Fails as [`ManualLoop::pause`] does.
    pub fn finish(&mut self) -> Result<bool> {
        self.end_manual()?;
        if let Some(tasks) = self.tasks.take_if(|_| self.backlog.owes_steps()) {
            tasks.return_unpushed(self.job.connection());
        }
        Ok(self.skip_held())
    }

    /// Returns true from the arrival of a training loader's step until its push.
    #[must_use]
    pub fn has_step(&self) -> bool {
        self.step.is_some()
    }

    /// Returns true between the push of a training loader's step and its next step.
    #[must_use]
    pub fn is_pushed(&self) -> bool {
        self.backlog.is_running() && self.step.is_none()
    }

    /// Forgets the rows of the step, so that the next lookup pulls them again.
    pub fn forget_rows(&mut self) {
        self.rows.clear();
    }

    /// Like [`StepState::forget_rows`], for one table.
    pub fn forget_table(&mut self, table: &str) {
        self.rows.remove(table);
    }

    /// Announces a break between two steps outside a loader. See [`ManualLoop::pause`].
    ///
    /// # Errors
    /// Fails as [`ManualLoop::pause`] does.
    pub fn pause(&mut self) -> Result<()> {
        self.manual.as_mut().map_or(Ok(()), ManualLoop::pause)
    }

    /// Ends the loop for steps outside a loader.
    ///
    /// # Errors
    /// Fails as [`ManualLoop::pause`] does.
    pub fn end_manual(&mut self) -> Result<()> {
        self.manual.take().map_or(Ok(()), |mut manual| manual.leave(Presence::Expected))
    }

    /// Lets the other workers continue without this one in any mode, unless a loader is running.
    ///
    /// # Errors
    /// Fails if the servers are unreachable.
    pub fn leave_rounds(&mut self) -> Result<()> {
        self.set_presence(Presence::Away)
    }

    /// Undoes [`StepState::leave_rounds`] for rounds without backup workers.
    ///
    /// # Errors
    /// Fails if the servers are unreachable.
    pub fn rejoin_rounds(&mut self) -> Result<()> {
        self.set_presence(Presence::Expected)
    }

    fn set_presence(&mut self, presence: Presence) -> Result<()> {
        if self.backlog.is_running() {
            return Ok(());
        }
        if let Some(manual) = &mut self.manual {
            return manual.leave(presence);
        }
        let mut clocks = Clock::new(self.job.session());
        self.job.cluster().block_on_interruptible(clocks.leave_as(presence))
    }

    /// Returns true if the current step is in a round that waits for all of its members.
    ///
    /// # Errors
    /// Fails as [`ManualLoop::pull`] does.
    pub fn is_in_fixed_round(&mut self) -> Result<bool> {
        if let Some(step) = &self.step {
            return Ok(step.is_in_fixed_round());
        }
        let has_loop =
            self.manual.is_some() || self.job.connection().consistency().has_fixed_rounds();
        if self.backlog.is_running() || self.is_step_void() || !has_loop {
            return Ok(false);
        }
        self.manual()?.is_in_fixed_round()
    }

    /// See [`Step::averaged_norm`]. The arguments are those of [`StepState::push`].
    ///
    /// # Errors
    /// Fails unless the step [is in a fixed round](StepState::is_in_fixed_round), or as
    /// [`Step::averaged_norm`] does.
    pub fn averaged_norm(
        &mut self,
        tables: Vec<TableGradient>,
        dense: Vec<(usize, Vec<f32>)>,
    ) -> Result<f64> {
        if !self.is_in_fixed_round()? {
            return Err(Error::usage("the step is not in a round without backup workers"));
        }
        let dense =
            Vec::from_iter(dense.into_iter().map(|(at, gradient)| (self.dense[at], gradient)));
        // The servers ignore the gradients of a variable that has just been unfrozen.
        let table_ids = tables.iter().map(|gradient| gradient.table.id());
        let trained = table_ids.chain(dense.iter().map(|(id, _)| *id));
        self.job.optimizers().declare_frozen(trained.map(|id| (id, false)))?;
        if let Some(step) = &self.step {
            return step.averaged_norm(tables, dense);
        }
        self.manual()?.averaged_norm(tables, dense)
    }

    /// Like [`Step::mean_weight`], for any weights. Call it once for each batch, because the next
    /// push adds `weights` to the job's mean.
    ///
    /// # Errors
    /// Fails if a weight is negative or not finite, or as [`Step::averaged_norm`] does.
    pub fn mean_weight(&mut self, weights: &[f32]) -> Result<f64> {
        if let Some(weight) = weights.iter().find(|weight| !(0.0..f32::INFINITY).contains(*weight))
        {
            let message = format!("sample weights must be finite and at least 0, got {weight}");
            return Err(Error::usage(message));
        }
        if let Some(step) = &self.step {
            return step.divisor_of(weights);
        }
        let job = self.job.clone();
        let has_fixed_rounds = job.connection().consistency().has_fixed_rounds();
        // The worker enters its round first, because the progress changes until then.
        let is_member = has_fixed_rounds && self.is_in_fixed_round()?;
        job.loops().job_progress()?;
        let weigh = |own: JobProgress| {
            if is_member {
                return self.manual()?.weigh(own);
            }
            if has_fixed_rounds {
                tracing::warn!(
                    "the first sample weights were divided outside of a step, so each worker uses \
                     its own mean; call loss_weights in the body of the training loop"
                );
            }
            Ok(None)
        };
        divisor(job.session(), job.loops().known_progress(), weights, weigh)
    }

    /// Waits until every member of a job with fixed rounds has come to the end of its next step, or
    /// to this call. All of them have then pulled the result of the last round, and the next round
    /// waits for this worker, so that an assignment lies exactly between the two.
    ///
    /// # Errors
    /// Fails as [`Step::averaged_norm`] does.
    pub fn wait_for_members(&mut self) -> Result<()> {
        if let Some(step) = &self.step {
            return step.wait_for_members();
        }
        if self.backlog.is_running() || !self.job.connection().consistency().has_fixed_rounds() {
            return Ok(());
        }
        if let Some(manual) = &mut self.manual {
            return manual.wait_for_members();
        }
        let session = self.job.session();
        let mut clocks = Clock::new(session);
        self.job.cluster().block_on_interruptible(async {
            let member = Member { clocks: &mut clocks, session, has_tasks: false };
            member.wait_for_members().await?;
            clocks.leave_as(Presence::Expected).await?;
            Ok::<(), Error>(())
        })
    }

    /// See [`Step::report_overflow`]. `buffers` has the form of `dense` in [`StepState::push`], and
    /// must be empty unless the step [is in a fixed round](StepState::is_in_fixed_round).
    ///
    /// # Errors
    /// Fails as that does.
    pub fn report_overflow(&mut self, buffers: Vec<(usize, Vec<f32>)>) -> Result<()> {
        let buffers =
            Vec::from_iter(buffers.into_iter().map(|(at, change)| (self.dense[at], change)));
        if let Some(step) = &self.step {
            return step.report_overflow(buffers);
        }
        if self.is_in_fixed_round()? { self.manual()?.report_overflow(buffers) } else { Ok(()) }
    }

    /// Waits for the round of the last push. Returns true if another member's overflow has made
    /// all of them skip their steps.
    ///
    /// # Errors
    /// Fails as [`Job::wait_for_pushes`] does.
    pub fn has_round_overflowed(&self) -> Result<bool> {
        self.job.wait_for_pushes()?;
        Ok(self.job.loops().known_progress().lock().has_overflowed())
    }

    /// Waits for this process's pushes, then pulls the dense values.
    ///
    /// # Errors
    /// Fails as [`Job::dense_values`] does.
    pub fn pull_dense(&self) -> Result<DenseValues> {
        Ok(self.job.dense_values(&self.dense)?.into_iter().map(|(_, values)| values).collect())
    }

    /// Ends the step. `dense` has the gradients of the dense variables, each with its position.
    /// Returns the new dense values, unless a loader's next step brings them.
    ///
    /// # Errors
    /// Fails if the loader's step has been pushed, if the step is void, if the program fetches
    /// ahead without having declared it, or as [`Step::push`] does.
    pub fn push(
        &mut self,
        computation: &Computation,
        samples: u64,
        loss: Option<f64>,
        mut tables: Vec<TableGradient>,
        dense: Vec<(usize, Vec<f32>)>,
    ) -> Result<Option<DenseValues>> {
        let mut dense =
            Vec::from_iter(dense.into_iter().map(|(at, gradient)| (self.dense[at], gradient)));
        let table_ids = tables.iter().map(|gradient| gradient.table.id());
        let trained = table_ids.chain(dense.iter().map(|(id, _)| *id));
        let batches = self.end_step(computation, samples, trained)?;
        batches.batches.leave_out_applied(
            &self.job.session().state().view,
            &mut tables,
            &mut dense,
        );
        if let Some(step) = self.step.take() {
            return batches.assign_to(step).push(loss, tables, dense).map(|()| None);
        }
        let StepBatches { batches, samples, held, began } = batches;
        let ids = self.dense.clone();
        let manual = self.manual()?;
        manual.push_covering(batches.covered().since(began), samples, loss, tables, dense)?;
        let weights = ids.into_iter().map(|id| manual.weights(id).map(<[f32]>::to_vec)).collect();
        if let Some(tasks) = &self.tasks {
            tasks.cover_unpushed(self.job.connection(), held);
        }
        Ok(weights)
    }

    /// Like [`StepState::push`], for gradients that a device is still computing. `trained` has the
    /// variables that will get one.
    ///
    /// Returns `None`, and changes nothing, without a loader's step. It also does so in a job with
    /// momentum, which one missed step can make diverge, and for a batch that has failed before,
    /// whose next failure must not count for the following batch, or that some shards have applied.
    ///
    /// # Errors
    /// Fails if the program fetches ahead without having declared it.
    pub fn defer_push(
        &mut self,
        computation: &Computation,
        samples: u64,
        trained: impl Iterator<Item = VariableId>,
    ) -> Result<Option<DeferredPush>> {
        let must_wait = |step: &Step| {
            let context = step.context();
            context.has_momentum() || context.trials.lock().holds_suspects()
        };
        if self.step.as_ref().is_none_or(must_wait) || self.places.is_partly_applied() {
            return Ok(None);
        }
        let batches = self.end_step(computation, samples, trained)?;
        self.step.take().map(|step| batches.assign_to(step).defer_push()).transpose()
    }

    /// Does what comes before a push with gradients for the `trained` variables.
    fn end_step(
        &mut self,
        computation: &Computation,
        samples: u64,
        trained: impl Iterator<Item = VariableId>,
    ) -> Result<StepBatches> {
        self.rows.clear();
        if self.is_pushed() {
            return Err(Error::usage("the step of the loader has already been pushed"));
        }
        if self.is_step_void() {
            return Err(Error::usage("the step is void, because the loader has ended; drop it"));
        }
        self.observe(computation);
        self.check_backup_workers()?;
        if self.places.len() > 1 {
            self.keep_keys();
        }
        let coverage = self.backlog.push().inspect_err(|_| self.return_untrained())?;
        let began = self.places.began();
        let batches = self.take_covered();
        let known_samples = batches.samples();
        // Only the program knows the size of its own batches.
        let samples = if known_samples > 0 { known_samples } else { samples };
        // A gradient shows that its variable is trained, even if another worker leaves it frozen.
        self.job.optimizers().declare_frozen(trained.map(|id| (id, false)))?;
        Ok(StepBatches { batches, samples, held: coverage.held, began })
    }

    /// Only the latest batch of a step that misses its round is trained again.
    fn check_backup_workers(&self) -> Result<()> {
        if !self.backlog.pushes_earlier_batches()
            || self.job.session().state().view.consistency.backup_workers() <= Some(0)
        {
            return Ok(());
        }
        Err(Error::usage(
            "this loop accumulates gradients or fetches ahead, so a step that misses its round \
             would lose batches; use a consistency mode without backup workers, such as `sync`, \
             or take a step for each batch before the next one is fetched",
        ))
    }

    /// Returns the batches that the backlog has just counted as pushed.
    fn take_covered(&mut self) -> Unpushed {
        if self.backlog.is_idle() {
            // They have returned to the job, and the gradients may be those of any other data.
            self.places.clear();
        }
        self.places.take(self.backlog.delivered())
    }

    fn manual(&mut self) -> Result<&mut ManualLoop> {
        Ok(match &mut self.manual {
            Some(manual) => manual,
            empty => empty.insert(self.job.manual_loop(self.on_nonfinite)?),
        })
    }
}
