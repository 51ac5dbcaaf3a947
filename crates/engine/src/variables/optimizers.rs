//! The optimizers of the variables that this process trains.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use downpour_core::cluster::view::JobView;
use downpour_core::id::VariableId;
use downpour_core::model::history::describe_changes;
use downpour_core::model::optimizer::{OptimizerSpec, PushRate, Schedule, ScheduleTime};
use downpour_core::model::pattern;
use downpour_core::model::spec::{InvalidSpec, Shape, Variable};
use downpour_core::model::storage::Storage;
use downpour_core::protocol::progress::JobProgress;
use downpour_core::protocol::task_queue::Plan;
use downpour_core::setting::Setting;
use downpour_proto::v1;
use parking_lot::Mutex;

use crate::connection::{Connection, with_session_error};
use crate::{Error, Result};

/// Learning rate multipliers, by variable.
pub(crate) type LrScales = BTreeMap<VariableId, f32>;

/// The optimizers of a job's variables, and what this process has specified about them. Returned by
/// [`Job::optimizers`](crate::Job::optimizers). Clones share the state.
#[derive(Clone, Debug)]
pub struct Optimizers {
    connection: Connection,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// The variables that this process trains, and the optimizers that it defined them with.
    declared: BTreeMap<VariableId, OptimizerSpec>,
    /// The storage of the tables for which this process has specified one.
    storage: BTreeMap<VariableId, Storage>,
    /// The variables for which this process computes no gradients. See
    /// [`Optimizers::declare_frozen`].
    frozen: BTreeSet<VariableId>,
    scales: LrScales,
    /// The job's multiplier of all learning rates, if a plateau has lowered it.
    plateau_scale: Option<f32>,
}

impl State {
    /// Returns the optimizer that this process asks for, if it has defined the variable.
    fn wanted(&self, id: VariableId) -> Option<OptimizerSpec> {
        let declared = *self.declared.get(&id)?;
        Some(OptimizerSpec { frozen: declared.frozen || self.frozen.contains(&id), ..declared })
    }
}

/// How a training loop starts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunStart {
    pub(crate) restart_schedule: bool,
    /// The total number of epochs on the current data, or `None` if the loop does not share it.
    pub(crate) shared_epochs: Option<u64>,
}

impl Optimizers {
    pub(super) fn new(connection: Connection) -> Self {
        Self { connection, state: Arc::default() }
    }

    /// Forgets all variables, because a restored job may number them differently.
    pub(super) fn clear(&self) {
        *self.state.lock() = State::default();
    }

    /// Records that this process trains a variable.
    pub(crate) fn declare(&self, variable: VariableId, optimizer: OptimizerSpec) {
        self.state.lock().declared.insert(variable, optimizer);
    }

    /// Records the storage that this process specifies for a table, if it does.
    pub(crate) fn declare_storage(&self, table: VariableId, storage: Option<Storage>) {
        self.state.lock().storage.extend(storage.map(|storage| (table, storage)));
    }

    /// Fails if this process has declared a schedule in epochs, which would stand still in a loop
    /// that has none. `what` names that loop.
    pub(crate) fn require_schedules_in_steps(&self, what: &str) -> Result<()> {
        if !self.state.lock().declared.values().any(|spec| spec.schedule.counts_epochs()) {
            return Ok(());
        }
        Err(Error::usage(format!(
            "the learning rate schedule counts epochs, but {what} has none; give {} and {} in \
             steps or samples",
            Setting::Named("warm_up"),
            Setting::Named("lr_steps")
        )))
    }

    /// Returns true if a variable of the job has a schedule, which depends on the job's progress.
    pub(crate) fn has_schedules(&self) -> bool {
        let state = self.connection.session().state();
        state.view.variables.iter().any(|one| one.spec.optimizer.schedule != Schedule::default())
    }

    /// Returns the multipliers that are in force.
    pub(crate) fn scales(&self) -> LrScales {
        let state = self.state.lock();
        let mut scales = state.scales.clone();
        if let Some(plateau) = state.plateau_scale {
            for (&id, _) in state.declared.iter().filter(|(_, spec)| spec.is_trainable()) {
                *scales.entry(id).or_insert(1.0) *= plateau;
            }
        }
        scales
    }

    /// Sets the multiplier that applies to all trainable variables, on top of their own.
    pub(crate) fn set_plateau_scale(&self, scale: f32) {
        self.state.lock().plateau_scale = (scale < 1.0).then_some(scale);
    }

    /// Returns the job's multiplier of all learning rates, which a plateau may have lowered.
    #[must_use]
    pub fn plateau_scale(&self) -> f32 {
        self.state.lock().plateau_scale.unwrap_or(1.0)
    }

    /// Returns true if this process trains dense weights at rates that the job does not know.
    fn owns_weights(&self) -> bool {
        self.state.lock().declared.values().any(OptimizerSpec::is_owned_by_workers)
    }

    /// Returns the variables of `view` that this process trains.
    fn trained<'a>(&self, view: &'a JobView) -> Vec<&'a Variable> {
        let state = self.state.lock();
        let ids = state.declared.keys().filter(|id| !state.frozen.contains(id));
        let declared = ids.filter_map(|&id| view.variable(id));
        declared.filter(|variable| variable.spec.optimizer.is_trainable()).collect()
    }

    /// Applies this process's definition of a variable, if it has one.
    fn redeclare(&self, variable: &mut Variable, now: ScheduleTime) {
        let state = self.state.lock();
        if let Some(declared) = state.wanted(variable.id) {
            variable.declare(declared, now);
        }
        if let Some(storage) = state.storage.get(&variable.id) {
            variable.declare_storage(*storage);
        }
    }

    /// Makes the changes to a variable that take effect when a loop starts.
    fn start(&self, variable: &mut Variable, run: RunStart, mut now: ScheduleTime) {
        if !self.state.lock().declared.contains_key(&variable.id) {
            return;
        }
        if run.shared_epochs.is_none() {
            variable.start_new_data();
            now.epoch = 0.0;
        }
        self.redeclare(variable, now);
        let restarted = run.shared_epochs == Some(variable.history.restarted_for_epochs);
        if run.restart_schedule && !restarted {
            variable.restart_schedule(now);
            variable.history.restarted_for_epochs = run.shared_epochs.unwrap_or(0);
        }
    }

    /// Explains why a step at `now` would not change the model, and how to fix that. Returns `None`
    /// if it would.
    pub(crate) fn why_idle(&self, view: &JobView, now: ScheduleTime) -> Option<String> {
        let trained = self.trained(view);
        let job = &view.spec.name;
        let unfrozen = Vec::from_iter(trained.iter().filter(|one| !one.spec.optimizer.frozen));
        let has_decayed = unfrozen.iter().all(|variable| variable.has_decayed(now));
        if trained.is_empty() || !has_decayed || self.owns_weights() {
            return None;
        }
        why_untrainable(job, trained.iter().map(|one| one.spec.optimizer)).or_else(|| {
            let every = if unfrozen.len() < trained.len() { "every unfrozen" } else { "every" };
            Some(format!(
                "the learning rate of {every} variable has decayed to 0 by step {}, so training \
                 does not change the model; {}",
                now.steps,
                restart_hint(job)
            ))
        })
    }

    /// Fails if a loop on new data would continue schedules that are about to reach 0. A schedule
    /// that was meant to end with the previous data rarely ends at exactly its last step.
    fn check_inherited(&self, mut view: JobView, run: RunStart, now: ScheduleTime) -> Result<()> {
        view.variables.iter_mut().for_each(|variable| self.start(variable, run, now));
        let mut unfrozen = self.trained(&view);
        unfrozen.retain(|variable| !variable.spec.optimizer.frozen);
        let is_ending = unfrozen.iter().all(|variable| is_about_to_end(variable, now));
        if unfrozen.is_empty() || !is_ending || self.owns_weights() {
            return Ok(());
        }
        Err(Error::usage(format!(
            "the learning rate schedule of the previous data is almost over at step {}, so \
             training on the new data would hardly change the model; {}",
            now.steps,
            restart_hint(&view.spec.name)
        )))
    }

    /// Fails if a loop that starts at `now` would not change the model. `view` is the job before
    /// the loop's changes.
    pub(crate) fn check_start(
        &self,
        mut view: JobView,
        run: RunStart,
        now: ScheduleTime,
    ) -> Result<()> {
        view.variables.iter_mut().for_each(|variable| self.start(variable, run, now));
        self.why_idle(&view, now).map_or(Ok(()), |problem| Err(Error::usage(problem)))
    }

    /// Like [`Optimizers::check_start`], for a loop that is about to share the data of `plan`.
    pub(crate) fn check_join(
        &self,
        mut view: JobView,
        status: &v1::JobStatus,
        plan: &Plan,
        progress: JobProgress,
        restart_schedule: bool,
    ) -> Result<()> {
        // The variables of the status match its task queue, and may be newer than those of `view`.
        let variables = status.view.iter().flat_map(|committed| committed.variables.clone());
        let variables = variables.map(Variable::try_from).collect::<std::result::Result<_, _>>();
        view.variables = variables.map_err(downpour_client::Error::from)?;
        let queue = status.task_queue.clone().unwrap_or_default();
        let stopped = queue.validation.as_ref().is_some_and(|validation| validation.stopped);
        let known = queue.plan.and_then(|known| Plan::try_from(known).ok());
        let mut now = ScheduleTime::default().after(progress.steps, progress.samples);
        let mut epochs = plan.epochs;
        let known = known.filter(|known| known.differences(plan).is_empty());
        let is_new_data = known.is_none();
        if let Some(known) = known {
            (now.epoch, epochs) = (queue.epoch as f64, epochs.max(known.epochs));
            // A worker that rejoins a run in the middle of an epoch may finish it, with a warning.
            let in_progress = queue.epoch < known.epochs && queue.done + queue.leased > 0;
            if stopped || queue.epoch >= epochs || (in_progress && self.is_declared(&view)) {
                return Ok(());
            }
        } else {
            view.variables.iter_mut().for_each(Variable::start_new_data);
        }
        let run = RunStart { restart_schedule, shared_epochs: Some(epochs) };
        self.check_start(view.clone(), run, now)?;
        if is_new_data { self.check_inherited(view, run, now) } else { Ok(()) }
    }

    /// Returns true if the job already has this process's definitions.
    fn is_declared(&self, view: &JobView) -> bool {
        let state = self.state.lock();
        state
            .declared
            .keys()
            .all(|&id| view.variable(id).map(Variable::declared) == state.wanted(id))
    }

    /// Describes an optimizer of the job that this process has defined differently.
    pub(crate) fn changed_definition(&self) -> Option<String> {
        let job = self.connection.session().state();
        let state = self.state.lock();
        state.declared.keys().find_map(|&id| {
            let (variable, new) = job.view.variable(id).zip(state.wanted(id))?;
            let (name, old) = (&variable.spec.name, variable.declared());
            (old != new).then(|| format!("the optimizer of {name} was {old}, and is {new}"))
        })
    }

    /// Returns the highest learning rate of a step, for the tables and for the dense variables.
    pub(crate) fn learning_rates(
        &self,
        view: &JobView,
        rate: PushRate,
        scales: &LrScales,
    ) -> [f32; 2] {
        let mut highest = [0f32; 2];
        for variable in self.trained(view).into_iter().filter(|one| !one.spec.optimizer.frozen) {
            let rate = PushRate { scale: scales.get(&variable.id).copied().unwrap_or(1.0), ..rate };
            let rate = variable.scalars(1, rate).learning_rate;
            let kind = usize::from(matches!(variable.spec.shape, Shape::Dense(_)));
            highest[kind] = highest[kind].max(rate);
        }
        highest
    }

    /// Multiplies the learning rate of the matching variables by `scale` in this process's pushes,
    /// starting with the next call of [`Step::push`](crate::Step::push). Default: 1.
    ///
    /// `variables` is a name or a pattern such as `net/*`; `*` selects all variables that are
    /// defined so far. The scale replaces the previous one and applies on top of the schedule. It
    /// travels with each push, so a scheduler can set it at every step at no cost. It does not
    /// affect other workers and is not stored in checkpoints.
    ///
    /// # Errors
    /// Fails if `scale` is negative or not finite, or if no variable matches.
    pub fn set_lr_scale(&self, variables: &str, scale: f32) -> Result<()> {
        let valid = PushRate { scale, ..PushRate::default() }.validate();
        valid.map_err(|invalid| Error::usage(InvalidSpec::from(invalid).to_string()))?;
        let selected = self.select(variables)?;
        self.state.lock().scales.extend(selected.into_iter().map(|id| (id, scale)));
        Ok(())
    }

    /// Returns the optimizer that a variable is trained with, including any changes that were made
    /// with [`Self::set_optimizer`] or `psctl job set`.
    ///
    /// # Errors
    /// Fails if the job has no variable of this name.
    pub fn optimizer(&self, variable: &str) -> Result<OptimizerSpec> {
        Ok(self.declared_variable(variable)?.spec.optimizer)
    }

    /// Returns a variable as it will be once this process's definitions apply.
    pub(super) fn declared_variable(&self, variable: &str) -> Result<Variable> {
        let state = self.connection.session().state();
        let missing = || Error::usage(format!("the job has no variable {variable:?}"));
        let mut variable = state.variable_named(variable).ok_or_else(missing)?.clone();
        self.redeclare(&mut variable, ScheduleTime::default());
        Ok(variable)
    }

    /// Changes the optimizer of the matching variables for all workers, atomically and durably.
    ///
    /// `variables` is a name or a pattern such as `net/*`. `change` maps each current optimizer to
    /// the new one, which applies from this process's next step. Another rule keeps the weights and
    /// resets the optimizer state, and another schedule starts now. Running statistics can only be
    /// frozen and unfrozen. This takes a round trip to the coordinators: to change the learning
    /// rate at every step, use [`Self::set_lr_scale`].
    ///
    /// # Errors
    /// Fails without changing anything if no variable matches or a new optimizer is invalid.
    pub fn set_optimizer(
        &self,
        variables: &str,
        change: impl Fn(OptimizerSpec) -> OptimizerSpec,
    ) -> Result<()> {
        self.change_selected(variables, |variable, now| {
            variable.set_optimizer(changed(variable.spec.optimizer, &change), now);
        })
    }

    /// Makes the learning rate schedule of the matching variables start again, for all workers.
    /// See also [`restart_schedule`](crate::options::TrainOptions::restart_schedule).
    ///
    /// # Errors
    /// Fails if no variable matches or the coordinators are unreachable.
    pub fn restart_schedule(&self, variables: &str) -> Result<()> {
        self.change_selected(variables, Variable::restart_schedule)
    }

    /// Amends the optimizer that this process defined the matching variables with, as if it had
    /// been passed to [`Job::table`](crate::Job::table) or [`Job::dense`](crate::Job::dense). Use
    /// it to give single variables their own settings. Unlike with [`Self::set_optimizer`], a later
    /// run that omits the call undoes it.
    ///
    /// # Errors
    /// Fails if no variable matches.
    pub fn declare_optimizer(
        &self,
        variables: &str,
        change: impl Fn(OptimizerSpec) -> OptimizerSpec,
    ) -> Result<()> {
        for id in self.select(variables)? {
            let declared = self.state.lock().declared.get(&id).copied();
            if let Some(declared) = declared {
                self.declare(id, changed(declared, &change));
            }
        }
        Ok(())
    }

    /// Tells the job at once for which variables this process has stopped or resumed computing
    /// gradients, as with `requires_grad` in PyTorch. `frozen` is true for the former.
    ///
    /// This does not undo a freeze by [`Self::set_optimizer`]. It sends no request if the job
    /// knows.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn declare_frozen(
        &self,
        frozen: impl IntoIterator<Item = (VariableId, bool)>,
    ) -> Result<()> {
        let job = self.connection.session().state();
        let mut changes = BTreeMap::new();
        let mut state = self.state.lock();
        for (id, is_frozen) in frozen {
            if is_frozen {
                state.frozen.insert(id);
            } else {
                state.frozen.remove(&id);
            }
            if let Some((wanted, known)) = state.wanted(id).zip(job.view.variable(id))
                && wanted.frozen != known.declared().frozen
            {
                changes.insert(id, wanted.frozen);
            }
        }
        drop(state);
        if changes.is_empty() {
            return Ok(());
        }
        self.change_after_pushes(|variable, now| {
            if let Some(&frozen) = changes.get(&variable.id) {
                variable.declare(OptimizerSpec { frozen, ..variable.declared() }, now);
            }
        })
    }

    /// Applies this process's definitions now, instead of when the next training loop starts.
    ///
    /// # Errors
    /// Fails if an optimizer is invalid or the coordinators are unreachable.
    pub fn apply(&self) -> Result<()> {
        self.change_selected("*", |_, _| {})
    }

    /// Applies the projections that this process has declared, if the job lacks any. They change
    /// what a lookup returns, so they cannot wait for a training loop.
    pub(super) fn apply_projections(&self) -> Result<()> {
        let job = self.connection.session().state();
        let mut changes = BTreeMap::new();
        let state = self.state.lock();
        for (&id, wanted) in &state.declared {
            let known = job.view.variable(id).and_then(|table| table.declared().projection);
            if wanted.projection.is_some() && wanted.projection != known {
                changes.insert(id, wanted.projection);
            }
        }
        drop(state);
        if changes.is_empty() {
            return Ok(());
        }
        self.change_after_pushes(|variable, now| {
            if let Some(&projection) = changes.get(&variable.id) {
                variable.declare(OptimizerSpec { projection, ..variable.declared() }, now);
            }
        })
    }

    /// Applies the storage that this process has specified for a table, if the job lacks it.
    pub(super) fn apply_storage(&self, table: VariableId) -> Result<()> {
        let Some(storage) = self.state.lock().storage.get(&table).copied() else {
            return Ok(());
        };
        let state = self.connection.session().state();
        let declared = |known: &Variable| {
            known.history.declared_storage.unwrap_or_else(|| known.spec.storage())
        };
        if state.view.variable(table).map(declared) == Some(storage) {
            return Ok(());
        }
        self.change_optimizers(|variable, _| {
            if variable.id == table {
                variable.declare_storage(storage);
            }
        })
    }

    fn change_selected(
        &self,
        variables: &str,
        change: impl Fn(&mut Variable, ScheduleTime),
    ) -> Result<()> {
        let selected = self.select(variables)?;
        self.change_after_pushes(|variable, now| {
            if selected.contains(&variable.id) {
                self.redeclare(variable, now);
                change(variable, now);
            }
        })
    }

    fn change_after_pushes(&self, change: impl Fn(&mut Variable, ScheduleTime)) -> Result<()> {
        // Steps that have been pushed keep the settings that they were pushed with. In rounds they
        // may be waiting for other workers, and the round uses the settings at its end.
        if self.connection.session().state().view.consistency.backup_workers().is_none() {
            self.connection.wait_for_pushes()?;
        }
        self.change_optimizers(change)
    }

    /// Applies this process's definitions when a loop starts.
    pub(crate) fn start_run(&self, run: RunStart) -> Result<()> {
        self.change_optimizers(|variable, now| self.start(variable, run, now))?;
        let state = self.connection.session().state();
        let kept = self.trained(&state.view).into_iter().map(|variable| {
            let mut declared = variable.clone();
            declared.spec.optimizer = variable.declared();
            let specified = self.state.lock().storage.get(&variable.id).copied();
            declared.set_storage(specified.unwrap_or_default());
            (declared, variable.clone())
        });
        for line in describe_changes(&Vec::from_iter(kept)) {
            tracing::info!("keeping an earlier change to {line}");
        }
        Ok(())
    }

    fn change_optimizers(&self, change: impl Fn(&mut Variable, ScheduleTime)) -> Result<()> {
        let changes = self.connection.session().change_optimizers(|variable, now| {
            change(variable, now);
            Ok::<_, Error>(())
        });
        let changes = async { with_session_error(self.connection.session(), changes.await).await };
        for line in describe_changes(&self.connection.cluster().block_on(changes)??) {
            tracing::info!("changed {line}");
        }
        Ok(())
    }

    /// Returns the variables whose names match `pattern`, of which there must be at least one.
    fn select(&self, pattern: &str) -> Result<Vec<VariableId>> {
        let state = self.connection.session().state();
        let all = state.view.variables.iter();
        let names = all.clone().map(|variable| variable.spec.name.as_str());
        pattern::require_match(pattern, names).map_err(Error::usage)?;
        Ok(all.filter(|one| pattern::matches(pattern, &one.spec.name)).map(|one| one.id).collect())
    }
}

/// Explains why training `job` with these optimizers would not change the model at any step, and
/// how to fix that. Returns `None` if it would, or if there are no optimizers.
///
/// Training loops check this when they start. Call it to fail before a job is created or replaced.
pub fn why_untrainable(
    job: &str,
    optimizers: impl IntoIterator<Item = OptimizerSpec>,
) -> Option<String> {
    let (frozen, unfrozen): (Vec<_>, Vec<_>) = optimizers
        .into_iter()
        .filter(OptimizerSpec::is_trainable)
        .partition(|optimizer| optimizer.frozen);
    let (cause, fix) = match (frozen.is_empty(), unfrozen.is_empty()) {
        (true, true) => return None,
        _ if unfrozen.iter().any(|optimizer| optimizer.base_rate() != 0.0) => return None,
        (false, true) => (
            "every variable is frozen",
            format!(
                "use {} for fewer variables, or run `psctl job set {job} --unfreeze`",
                Setting::Freeze
            ),
        ),
        (_, false) => (
            "the learning rate of every unfrozen variable is 0",
            format!("set a rate with {} or `psctl job set {job} --lr RATE`", Setting::LearningRate),
        ),
    };
    Some(format!("{cause}, so training does not change the model; {fix}"))
}

/// Returns true if at most 1/16 of a schedule remains before it reaches 0. A cosine schedule is
/// then at about 1% of its base rate.
fn is_about_to_end(variable: &Variable, now: ScheduleTime) -> bool {
    let elapsed = now.since(variable.history.schedule_start);
    variable.has_decayed(now.after(elapsed.steps.div_ceil(15), elapsed.samples.div_ceil(15)))
}

fn restart_hint(job: &str) -> String {
    format!(
        "restart the schedule with {} or `psctl job set {job} --restart-schedule`, or replace it, \
         for example with {}",
        Setting::RestartSchedule,
        Setting::ConstantSchedule
    )
}

/// Applies `change` to an optimizer. Running statistics can only be frozen and unfrozen.
fn changed(old: OptimizerSpec, change: impl Fn(OptimizerSpec) -> OptimizerSpec) -> OptimizerSpec {
    let new = change(old);
    if old.is_trainable() { new } else { OptimizerSpec { frozen: new.frozen, ..old } }
}
