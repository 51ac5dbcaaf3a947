//! Changes to the optimizer and storage of an existing variable (docs/internals/protocol.md 2.9).

use crate::hash::salt;
use crate::model::optimizer::{OptimizerSpec, PushRate, Schedule, ScheduleTime, StepScalars};
use crate::model::spec::{Shape, Variable};
use crate::model::storage::{Age, Storage};

/// A schedule has decayed to 0 once the rate is at most this fraction of the base rate. A step
/// schedule never reaches exactly 0.
const DECAYED_FRACTION: f32 = 1e-6;

/// What a job remembers about the changes to a variable's optimizer.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct OptimizerHistory {
    /// The number of changes so far.
    pub revision: u64,
    /// The last revision that reset the optimizer state, or 0. A shard may skip revisions, so it
    /// cannot tell this from the optimizers alone.
    pub reset_revision: u64,
    /// The optimizer that a training program last asked for, if it is not the current one.
    pub declared: Option<OptimizerSpec>,
    /// The point from which the schedule counts.
    pub schedule_start: ScheduleTime,
    /// Whether that point is only the coordinators' estimate, for a variable that was added to a
    /// trained model. The next declaration replaces it.
    pub is_start_estimated: bool,
    /// The number of epochs of the run on the current data that restarted the schedule, or 0. Other
    /// workers of that run do not restart it again.
    pub restarted_for_epochs: u64,
    /// The storage that a training program last asked for, if it is not the current one.
    pub declared_storage: Option<Storage>,
    /// The number of runs that have finished while the table's rows expired after runs.
    pub finished_runs: u64,
    /// A hash of the data of the last of those runs.
    pub last_run_data: u64,
    /// The number of times that this run has finished again, after further epochs.
    pub last_run_extensions: u64,
}

impl Variable {
    /// Returns the optimizer that a training program last asked for.
    #[must_use]
    pub fn declared(&self) -> OptimizerSpec {
        self.history.declared.unwrap_or(self.spec.optimizer)
    }

    /// Replaces the optimizer and keeps the declaration. Another schedule starts at `now`.
    pub fn set_optimizer(&mut self, optimizer: OptimizerSpec, now: ScheduleTime) {
        self.history.declared = Some(self.declared()).filter(|declared| *declared != optimizer);
        if !self.spec.optimizer.schedule.has_same_course(&optimizer.schedule) {
            self.history.schedule_start = now;
        }
        self.spec.optimizer = optimizer;
    }

    /// Applies the settings in which `declared` differs from the previous declaration. Repeating a
    /// declaration therefore does not undo the changes that were made since.
    pub fn declare(&mut self, declared: OptimizerSpec, now: ScheduleTime) {
        if std::mem::take(&mut self.history.is_start_estimated) {
            self.history.schedule_start = now;
        }
        let merged = match self.history.declared {
            Some(before) if before == declared => return,
            Some(before) => self.spec.optimizer.merged(&before, &declared),
            None => declared,
        };
        self.set_optimizer(merged, now);
        self.history.declared = (declared != merged).then_some(declared);
    }

    /// Replaces a table's storage settings and keeps the declaration.
    pub fn set_storage(&mut self, storage: Storage) {
        let Shape::Table(table) = &mut self.spec.shape else { return };
        let declared = self.history.declared_storage.unwrap_or(table.storage);
        self.history.declared_storage = (declared != storage).then_some(declared);
        table.storage = storage;
    }

    /// Like [`Variable::declare`], for a table's storage settings.
    pub fn declare_storage(&mut self, declared: Storage) {
        let Shape::Table(table) = &mut self.spec.shape else { return };
        let before = self.history.declared_storage.unwrap_or(table.storage);
        table.storage = table.storage.merged(&before, &declared);
        self.history.declared_storage = (declared != table.storage).then_some(declared);
    }

    /// Ages the rows of a table that expire after runs. A frozen table keeps its rows.
    ///
    /// `data` identifies the run's data. Further epochs on the same data extend the last run.
    pub fn finish_run(&mut self, data: &str) {
        let ages = matches!(self.spec.storage().expire_after, Some(Age::Runs(_)));
        if !ages || self.spec.optimizer.frozen {
            return;
        }
        let history = &mut self.history;
        if history.last_run_data == salt(data) {
            history.last_run_extensions = history.last_run_extensions.saturating_add(1);
        } else {
            history.finished_runs = history.finished_runs.saturating_add(1);
            history.last_run_data = salt(data);
            history.last_run_extensions = 0;
        }
    }

    /// Makes the schedule start again at `now`, if the variable has one.
    pub fn restart_schedule(&mut self, now: ScheduleTime) {
        if self.spec.optimizer.schedule != Schedule::default() {
            self.history.schedule_start = now;
        }
    }

    /// Forgets what applied only to the previous data, because epochs count from 0 again.
    pub fn start_new_data(&mut self) {
        (self.history.schedule_start.epoch, self.history.restarted_for_epochs) = (0.0, 0);
    }

    /// Returns the next revision of this variable, which has the settings of `changed`.
    #[must_use]
    pub fn revised(&self, mut changed: Variable) -> Variable {
        let revision = self.history.revision.saturating_add(1);
        let keeps_state = self.spec.optimizer.shares_state_with(&changed.spec.optimizer);
        changed.history.revision = revision;
        changed.history.reset_revision =
            if keeps_state { self.history.reset_revision } else { revision };
        changed
    }

    /// Returns true if `other` is this variable, at any revision.
    #[must_use]
    pub fn is_same_variable(&self, other: &Variable) -> bool {
        (self.id, &self.spec.name) == (other.id, &other.spec.name)
            && self.spec.shape.matches(&other.spec.shape)
    }

    /// Returns true if the optimizer state must be reset on the way from this revision to `later`.
    #[must_use]
    pub fn is_reset_by(&self, later: &Variable) -> bool {
        self.history.reset_revision != later.history.reset_revision
            || !self.spec.optimizer.shares_state_with(&later.spec.optimizer)
    }

    /// Describes the changes from this revision to `later`. Returns an empty string if training is
    /// not affected.
    #[must_use]
    pub fn describe_change(&self, later: &Variable) -> String {
        let mut changes = self.spec.optimizer.changes(&later.spec.optimizer);
        if self.is_reset_by(later) {
            changes.push("optimizer state reset".into());
        }
        changes.extend(self.spec.storage().changes(&later.spec.storage()));
        let ScheduleTime { steps, epoch, .. } = later.history.schedule_start;
        let schedule = later.spec.optimizer.schedule;
        if self.history.schedule_start != later.history.schedule_start
            && schedule != Schedule::default()
        {
            changes.push(match schedule.counts_epochs() {
                true => format!("schedule starts after {epoch:.2} epochs"),
                false => format!("schedule starts at step {steps}"),
            });
        }
        changes.join(", ")
    }

    /// Returns the scalars for update number `step` of this variable on a shard.
    #[must_use]
    pub fn scalars(&self, step: u64, rate: PushRate) -> StepScalars {
        let optimizer = &self.spec.optimizer;
        let time = rate.time().since(self.history.schedule_start);
        let scalars = optimizer.scalars(step, time);
        // Backups reject a record whose rate is not finite.
        let learning_rate = (scalars.learning_rate * rate.scale).clamp(f32::MIN, f32::MAX);
        StepScalars { learning_rate, ..scalars }
    }

    /// Returns true if the schedule has brought the learning rate down to 0 at `now`.
    #[must_use]
    pub fn has_decayed(&self, now: ScheduleTime) -> bool {
        let optimizer = self.spec.optimizer;
        let time = now.since(self.history.schedule_start);
        let rate = |time: ScheduleTime| optimizer.learning_rate(time).abs();
        // The start of a very long warm-up is also close to 0.
        let rising = rate(time.after(1, 1)) > rate(time);
        !rising && rate(time) <= optimizer.base_rate().abs() * DECAYED_FRACTION
    }
}

/// Describes the changes to several variables, with one line for each distinct change.
#[must_use]
pub fn describe_changes(changes: &[(Variable, Variable)]) -> Vec<String> {
    /// Maximum number of names in a line.
    const NAMES_MAX: usize = 4;
    let mut groups: Vec<(String, Vec<&str>)> = Vec::new();
    for (old, new) in changes {
        let text = old.describe_change(new);
        match groups.iter_mut().find(|(other, _)| *other == text) {
            Some((_, names)) => names.push(&old.spec.name),
            None if text.is_empty() => {}
            None => groups.push((text, vec![&old.spec.name])),
        }
    }
    let line = |(text, names): (String, Vec<&str>)| match names.split_at_checked(NAMES_MAX) {
        Some((first, rest @ [_, ..])) => {
            format!("{} and {} more: {text}", first.join(", "), rest.len())
        }
        _ => format!("{}: {text}", names.join(", ")),
    };
    groups.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::VariableId;
    use crate::model::init::Init;
    use crate::model::optimizer::{LrDecay, OptimizerKind};
    use crate::model::spec::{TableSpec, VariableSpec};

    fn cosine(rate: f32) -> OptimizerSpec {
        let then = LrDecay::Cosine { steps: 10.into(), floor: rate / 4.0 };
        let schedule = Schedule { then, ..Schedule::default() };
        OptimizerSpec { schedule, ..OptimizerSpec::new(OptimizerKind::Adam.rule(rate)) }
    }

    fn variable(optimizer: OptimizerSpec) -> Variable {
        let shape = Shape::Table(TableSpec::new(1, Init::Zeros, "item"));
        let spec = VariableSpec { name: "item".into(), optimizer, shape };
        Variable { id: VariableId(1), spec, history: OptimizerHistory::default() }
    }

    #[test]
    fn declaration_applies_only_the_settings_that_it_changes() {
        let mut item = variable(cosine(1.0));
        item.set_optimizer(cosine(0.5), 7.into());
        let before = item.clone();
        item.declare(cosine(1.0), 8.into());
        assert_eq!(item, before, "the same declaration keeps the operator's rate");
        item.declare(OptimizerSpec { l2_decay: 0.1, ..cosine(1.0) }, 9.into());
        assert_eq!(item.spec.optimizer, OptimizerSpec { l2_decay: 0.1, ..cosine(0.5) });
        item.declare(cosine(2.0), 10.into());
        assert_eq!(item, variable(cosine(2.0)), "another rate does not restart the schedule");
    }

    #[test]
    fn declared_storage_keeps_the_changes_of_an_operator() {
        let mut item = variable(cosine(1.0));
        let default = Storage::default();
        item.set_storage(Storage { max_rows: Some(5), ..default });
        item.declare_storage(Storage { admit_after: 2, ..default });
        assert_eq!(item.spec.storage(), Storage { admit_after: 2, max_rows: Some(5), ..default });
        item.declare_storage(Storage { max_rows: Some(9), ..default });
        assert_eq!(item.spec.storage(), Storage { max_rows: Some(9), ..default });
        assert_eq!(item.history, OptimizerHistory::default());
    }

    #[test]
    fn replaced_schedule_starts_now() {
        let mut item = variable(OptimizerSpec { schedule: Schedule::default(), ..cosine(1.0) });
        item.declare(cosine(1.0), 100.into());
        let rate = |steps| item.scalars(1, PushRate { steps, ..PushRate::default() });
        assert_eq!([90, 100, 110].map(|steps| rate(steps).learning_rate), [1.0, 1.0, 0.25]);
    }

    #[test]
    fn only_the_first_declaration_replaces_an_estimated_start() {
        let mut item = variable(cosine(1.0));
        item.history.is_start_estimated = true;
        item.declare(cosine(1.0), 100.into());
        item.declare(cosine(1.0), 200.into());
        assert_eq!(item.history.schedule_start, 100.into());
    }

    #[test]
    fn returning_to_an_earlier_rule_still_resets_its_state() {
        let adam = variable(cosine(1.0));
        let sgd = adam.revised(variable(OptimizerSpec::new(OptimizerKind::Sgd.rule(1.0))));
        let again = sgd.revised(adam.clone());
        assert!(adam.is_reset_by(&again));
        assert!(!again.is_reset_by(&again.revised(variable(cosine(0.5)))));
    }
}
