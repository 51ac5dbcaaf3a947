//! Copies the variables of a warm start into the job, and logs where each one came from.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use downpour_client::{Assignment, Content};
use downpour_core::model::optimizer::OptimizerSpec;
use downpour_core::model::spec::{Shape, Variable, VariableSpec};
use downpour_model::claims::PinnedSource;
use downpour_model::export::{FrozenBy, InitInfo};
use downpour_model::inherited::InheritedMeaning;
use downpour_model::properties::{INHERITED_MEANING, OPTIMIZER_STATE};

use super::WarmStart;
use super::overlap::Mapping;
use super::plan::Plan;
use crate::connection::{Connection, ReportProgress};
use crate::lifecycle::saved::{Piece, SavedModel, VariableShape, same_state};
use crate::records::ModelRecord;
use crate::variables::Variables;
use crate::{Error, Result};

/// Interval between progress messages.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// From this many rows on, a worker's share tells the size of a table within a tenth.
const ESTIMATED_ROWS_MIN: usize = 2000;

/// A source, and the plan by which it fits the job's variables.
pub(super) struct Copier<'a> {
    connection: &'a Connection,
    variables: &'a Variables,
    source: SavedModel,
    plan: Plan,
    /// What remains to be checked once the job has a schema.
    meaning: Option<InheritedMeaning>,
    parts: u32,
    parts_done: u32,
    /// What this worker has copied, by variable.
    copied: BTreeMap<String, Copied>,
    logged: Instant,
}

/// What has been copied into one variable.
#[derive(Clone, Copy, Default)]
struct Copied {
    rows: usize,
    /// The rows that the table cannot evict.
    pinned_rows: usize,
    has_state: bool,
}

impl<'a> Copier<'a> {
    /// Plans the copy. The job must have all of its variables.
    pub(super) fn new(
        connection: &'a Connection,
        variables: &'a Variables,
        model: &ModelRecord,
        warm_start: &WarmStart,
        source: SavedModel,
        pinned: Option<&PinnedSource>,
    ) -> Result<Self> {
        let state = connection.session().state();
        let specs = state.view.variables.iter().map(|variable| &variable.spec);
        let shapes = specs.map(|spec| (spec.name.clone(), (&spec.shape).into()));
        let model = model.model()?;
        let plan = Plan::new(warm_start, &source, &model, &shapes.collect())?;
        tracing::info!("warm start from {}", source.name());
        let parts = pinned.map_or(1, |pinned| pinned.parts);
        let meaning = plan.meaning(warm_start, &source).filter(|_| model.schema.is_none());
        let copier = Self {
            connection,
            variables,
            source,
            plan,
            meaning,
            parts,
            parts_done: 0,
            copied: BTreeMap::new(),
            logged: Instant::now(),
        };
        copier.inherit_settings()?;
        Ok(copier)
    }

    pub(super) fn copy(&mut self, part: u32, report: ReportProgress<'_>) -> Result<()> {
        if part == 0 {
            super::positions::inherit(self.connection, &self.source)?;
            self.inherit_workers_state()?;
            if let Some(meaning) = &self.meaning {
                self.connection.properties().set(INHERITED_MEANING, Some(meaning))?;
            }
        }
        let state = self.connection.session().state();
        let mut all = std::mem::take(&mut self.copied);
        // A single part is repeated only after a rollback.
        all.retain(|_, _| self.parts > 1);
        all.values_mut().for_each(|copied| copied.pinned_rows = 0);
        let mut logged = self.logged;
        self.source.read_part(
            (part, self.parts),
            |name| self.plan.taken.contains_key(name),
            |name, piece| {
                let found = state.variable_named(name).zip(self.plan.taken.get(name));
                let Some((variable, mapping)) = found else { return Ok(()) };
                let copied = all.entry(name.into()).or_default();
                copied.rows += piece.keys.len();
                let pinned =
                    if variable.spec.optimizer.frozen { &piece.keys } else { &piece.imported };
                copied.pinned_rows += pinned.len();
                check_budget(&variable.spec, copied.pinned_rows)?;
                for part in piece.split_imported() {
                    copied.has_state = self.copy_piece(mapping, variable, part)?;
                }
                if logged.elapsed() > LOG_INTERVAL {
                    let rows: usize = all.values().map(|copied| copied.rows).sum();
                    tracing::info!("warm start: copied {rows} rows");
                    logged = Instant::now();
                }
                report()
            },
        )?;
        // The other parts count toward a budget too.
        for variable in
            state.view.variables.iter().filter(|variable| variable.spec.row_budget().is_some())
        {
            if all.get(&variable.spec.name).is_some_and(|copied| copied.pinned_rows > 0) {
                let count = self.connection.session().count_rows(variable);
                let count = self.connection.cluster().block_on_interruptible(count)?;
                check_budget(&variable.spec, count.pinned as usize)?;
            }
        }
        self.copied = all;
        self.logged = logged;
        self.parts_done += 1;
        Ok(())
    }

    /// Copies the state of the workers' optimizers, if all weights that they own are taken whole.
    fn inherit_workers_state(&self) -> Result<()> {
        let Some((repository, manifest)) = self.source.checkpoint() else { return Ok(()) };
        let state = self.connection.session().state();
        let specs = state.view.variables.iter().map(|variable| &variable.spec);
        let owned = Vec::from_iter(specs.filter(|spec| spec.optimizer.is_owned_by_workers()));
        let is_taken = |name: &String| self.plan.taken.get(name).is_some_and(Mapping::is_identity);
        if owned.is_empty() || !owned.iter().all(|spec| is_taken(&spec.name)) {
            return Ok(());
        }
        let content = OPTIMIZER_STATE.saved_content(repository, manifest);
        let Some(content) = self.connection.cluster().block_on_interruptible(content)? else {
            return Ok(());
        };
        tracing::info!("warm start: took the state of the workers' optimizers");
        self.variables.store_workers_state(content)
    }

    /// Logs what this worker has copied.
    pub(super) fn log(&self) -> Result<()> {
        let Self { parts, parts_done, .. } = *self;
        let has_all = parts_done >= parts;
        if !has_all {
            tracing::info!("warm start: this worker has copied {parts_done} of {parts} parts");
        }
        for variable in &self.connection.session().state().view.variables {
            let copied = self.copied.get(&variable.spec.name).copied().unwrap_or_default();
            if has_all || copied.rows > 0 || self.plan.fresh.contains_key(&variable.spec.name) {
                self.log_outcome(&variable.spec, copied);
            }
            // Keys are spread evenly, so this is a low estimate of the rows of all parts.
            let estimate = copied.rows * (parts as usize - 1) / parts_done.max(1) as usize * 9 / 10;
            let is_reliable = copied.rows > ESTIMATED_ROWS_MIN;
            self.warn_of_evictions(
                variable,
                if is_reliable { estimate.max(copied.rows) } else { copied.rows },
            )?;
        }
        if let Some(change) = &self.plan.other_labels {
            tracing::warn!(
                "the warm start took weights that were trained for other labels: {change}"
            );
        }
        Ok(())
    }

    /// Freezes what an operator froze in the source, as a resume would. Warns of the settings that
    /// the new job's program overrides.
    fn inherit_settings(&self) -> Result<()> {
        let state = self.connection.session().state();
        for name in self.plan.taken.keys() {
            let Some(saved) = self.source.variables().get(name) else { continue };
            match saved.frozen {
                Some(FrozenBy::Operator) => {
                    self.variables
                        .optimizers()
                        .set_optimizer(name, |old| OptimizerSpec { frozen: true, ..old })?;
                }
                Some(FrozenBy::Program) if !self.variables.optimizers().optimizer(name)?.frozen => {
                    tracing::warn!(
                        "warm start: `{name}` was frozen in the source, but this program trains it"
                    );
                }
                _ => {}
            }
            let shape = state.variable_named(name).map(|variable| &variable.spec.shape);
            if let (Some(Shape::Table(table)), Some(init)) = (shape, saved.init)
                && InitInfo::from(init) != InitInfo::from(table.init)
            {
                tracing::warn!(
                    "warm start: the keys of `{name}` that have no row change their values; to \
                     keep them, use the source's initializer, {init:?}"
                );
            }
        }
        Ok(())
    }

    /// Counts the rows, because a shard can exceed its share of a budget that the table meets.
    fn warn_of_evictions(&self, variable: &Variable, copied_rows: usize) -> Result<()> {
        if variable.spec.storage().policy().is_none() {
            return Ok(());
        }
        let count = self.connection.session().count_rows(variable);
        let count = self.connection.cluster().block_on_interruptible(count)?;
        let kept = count.rows - count.over_budget;
        if kept < copied_rows as u64 {
            tracing::warn!(
                "warm start: `{}` keeps only {kept} of {copied_rows} rows; raise its budget or add \
                 memory to keep all",
                variable.spec.name
            );
        }
        Ok(())
    }

    fn log_outcome(&self, spec: &VariableSpec, Copied { rows, has_state, .. }: Copied) {
        let name = &spec.name;
        if let Some(reason) = self.plan.fresh.get(name) {
            tracing::info!("warm start: `{name}` starts fresh: {reason}");
            return;
        }
        let Some(mapping) = self.plan.taken.get(name) else { return };
        let rows = match spec.shape {
            Shape::Table(_) => format!("{rows} rows of "),
            Shape::Dense(_) => String::new(),
        };
        let saved = self.source.variables().get(name);
        let is_whole =
            mapping.is_identity() && saved.is_some_and(|saved| saved.shape == (&spec.shape).into());
        let part = if is_whole { "" } else { "the overlapping part of " };
        let state = if has_state { "with" } else { "without" };
        let changes: String =
            mapping.changes.iter().flat_map(|change| ["; ", change.as_str()]).collect();
        tracing::info!("warm start: took {part}{rows}`{name}`, {state} optimizer state{changes}");
    }

    /// Assigns one piece to `variable`. Returns true if it included optimizer state.
    fn copy_piece(&self, mapping: &Mapping, variable: &Variable, piece: Piece) -> Result<bool> {
        let Variable { id, ref spec, .. } = *variable;
        let Some(saved) = self.source.variables().get(&spec.name) else { return Ok(false) };
        let imported = !piece.imported.is_empty();
        let steps = piece.steps.filter(|_| {
            saved.optimizer.is_some_and(|optimizer| same_state(&optimizer, &spec.optimizer))
        });
        let content = steps.map_or(Content::Weights, |steps| Content::WeightsAndState { steps });
        let (keys, values, content) = match (&saved.shape, &spec.shape) {
            (&VariableShape::Table(dim), Shape::Table(table))
                if dim == table.dim && steps.is_some() =>
            {
                (piece.keys, piece.values, content)
            }
            (&VariableShape::Table(dim), Shape::Table(table)) => {
                let count = dim.min(table.dim);
                let Piece { keys, values, .. } = piece.without_state(count as usize);
                (keys, values, Content::Columns { first: 0, count })
            }
            (VariableShape::Dense(_), Shape::Dense(dense)) => {
                let floats = dense.floats() as usize;
                let (values, content) = if mapping.is_identity() {
                    (
                        if steps.is_some() {
                            piece.values
                        } else {
                            piece.without_state(floats).values
                        },
                        content,
                    )
                } else {
                    let cluster = self.connection.cluster();
                    let current =
                        cluster.block_on_interruptible(self.variables.pull_dense(&[id]))?;
                    let mut values: Vec<f32> =
                        current.into_iter().flat_map(|(_, values)| values).collect();
                    mapping.copy(&piece.values, &mut values);
                    (values, Content::Weights)
                };
                // Each block's weights are followed by its part of each slot.
                let blocks = (0..dense.blocks()).flat_map(|block| {
                    let start = block as usize * dense.block_floats as usize;
                    values
                        .chunks(floats)
                        .flat_map(move |all| all.iter().skip(start).take(dense.block_len(block)))
                });
                ((0..u64::from(dense.blocks())).collect(), blocks.copied().collect(), content)
            }
            _ => return Ok(false),
        };
        let assignment =
            Assignment { variable: id, keys: &keys, values: &values, content, imported };
        self.connection
            .cluster()
            .block_on_interruptible(self.connection.session().assign(assignment))?;
        Ok(matches!(content, Content::WeightsAndState { .. }) && !spec.optimizer.slots().is_empty())
    }
}

fn check_budget(spec: &VariableSpec, pinned_rows: usize) -> Result<()> {
    match spec.row_budget() {
        Some(budget) if pinned_rows as u64 > budget => Err(Error::usage(format!(
            "cannot warm-start table {:?}: its imported or frozen rows exceed its budget of \
             {budget} rows; raise the budget with `psctl table set`, and start again",
            spec.name
        ))),
        _ => Ok(()),
    }
}
