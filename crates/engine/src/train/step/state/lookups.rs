//! Serves the lookups of a forward pass from the rows of its step, and pulls the others.

use super::StepState;
use crate::Result;
use crate::batch::{RowCache, Selection, UniqueKeys};
use crate::spec::TableHandle;
use crate::train::Step;

/// The keys that a model needs from one table.
#[derive(Debug)]
pub struct Lookup {
    /// The name of the table.
    pub table: String,
    /// The keys, which may repeat.
    pub keys: Vec<u64>,
    /// A key that has no row, and stands for zeros.
    pub padding: Option<u64>,
}

/// The rows for a group of [`Lookup`]s, whose tables have the same dimension.
#[derive(Default)]
pub struct Found {
    /// The distinct keys of each lookup in turn, and their rows.
    pub selection: Selection,
    /// The number of selected rows for each lookup.
    pub counts: Vec<usize>,
    /// The row of each requested key. Padding points to a row of zeros after the others.
    pub positions: Vec<u32>,
}

/// A table, and the result of [`RowCache::locate`] for a lookup in it.
type Located = (TableHandle, (Vec<u32>, UniqueKeys));

impl StepState {
    /// Pulls the rows that are not cached, in one round trip. A table may appear once. The new rows
    /// stay in the cache only if the lookup is part of a training step.
    ///
    /// # Errors
    /// Fails if a table does not exist, or as [`Job::pull`](crate::job::Job::pull) does.
    pub fn lookup(&mut self, groups: &[Vec<Lookup>], trains: bool) -> Result<Vec<Found>> {
        let (located, pulled) = self.pull_missing(groups.iter().flatten(), trains)?;
        let manual = self.manual.as_ref().map(|manual| &manual.context);
        if let Some(context) = self.step.as_ref().map(Step::context).or(manual).filter(|_| trains) {
            for (lookup, (table, (positions, _))) in groups.iter().flatten().zip(&located) {
                // A loader's step has counted the keys of its batch.
                let cached = self.rows[&lookup.table].count();
                let counted = if self.step.is_some() { cached as u32 } else { 0 };
                let new = lookup.keys.iter().zip(positions).filter(|(_, at)| **at >= counted);
                context.pulled_rows.lock().count(table.id(), new.map(|(key, _)| key));
            }
        }
        let mut results = located.into_iter().zip(pulled);
        let select = |group: &Vec<Lookup>| {
            let mut found = Found::default();
            let mut all = Vec::new();
            let mut dim = 0;
            for ((table, (mut positions, missing)), values) in results.by_ref().take(group.len()) {
                let Some(cache) = self.rows.get_mut(table.name()) else { continue };
                let selected = found.selection.keys.len();
                let pulled = if trains {
                    cache.extend(&missing, &values);
                    Selection::default()
                } else {
                    Selection { keys: missing, values }
                };
                cache.select(pulled, &mut positions, &mut found.selection);
                found.counts.push(found.selection.keys.len() - selected);
                all.append(&mut positions);
                dim = table.dim() as usize;
            }
            let zeros = found.selection.keys.len();
            if all.contains(&RowCache::PADDING) {
                found.selection.values.resize((zeros + 1) * dim, 0.0);
            }
            // The position of padding is larger than any other.
            found.positions = all.into_iter().map(|at| at.min(zeros as u32)).collect();
            found
        };
        Ok(groups.iter().map(select).collect())
    }

    /// Like [`StepState::lookup`] for an evaluation, but ignores the step's rows, which may
    /// [differ from the model's](crate::job::Job::steps_differ_from_model).
    ///
    /// # Errors
    /// Fails as [`StepState::lookup`] does.
    pub fn lookup_exact(&mut self, groups: &[Vec<Lookup>]) -> Result<Vec<Found>> {
        let rounded = std::mem::take(&mut self.rows);
        let found = self.lookup(groups, false);
        self.rows = rounded;
        found
    }

    /// Pulls rows that the lookups of a training step will probably need, in one round trip. A
    /// table may appear once. Rows that no lookup uses have no effect.
    ///
    /// # Errors
    /// Fails as [`StepState::lookup`] does.
    pub fn pull_ahead(&mut self, lookups: &[Lookup]) -> Result<()> {
        // A loader's step would take these rows for those of its batch, which it has counted.
        if self.backlog.is_running() {
            return Ok(());
        }
        let (located, pulled) = self.pull_missing(lookups.iter(), true)?;
        for ((table, (_, missing)), values) in located.into_iter().zip(pulled) {
            if let Some(cache) = self.rows.get_mut(table.name()) {
                cache.extend(&missing, &values);
            }
        }
        Ok(())
    }

    /// Returns the place of each lookup's keys in the cache, and the rows that it lacks.
    fn pull_missing<'a>(
        &mut self,
        lookups: impl Iterator<Item = &'a Lookup>,
        trains: bool,
    ) -> Result<(Vec<Located>, Vec<Vec<f32>>)> {
        let mut located = Vec::new();
        for Lookup { table, keys, padding } in lookups {
            if !self.rows.contains_key(table) {
                self.rows.insert(table.clone(), RowCache::new(self.job.existing_table(table)?));
            }
            let cache = &self.rows[table];
            located.push((cache.table().clone(), cache.locate(keys, *padding)));
        }
        let wanted = located.iter().map(|(table, (_, missing))| (table, missing.as_slice()));
        let wanted: Vec<(&TableHandle, &[u64])> = wanted.collect();
        let pulled = match &self.step {
            _ if wanted.iter().all(|(_, keys)| keys.is_empty()) => vec![Vec::new(); wanted.len()],
            _ if trains && !self.backlog.is_running() => self.manual()?.pull(&wanted)?,
            Some(step) if trains => self.job.pull_during(step, &wanted)?,
            _ => self.job.wait_for_pushes().and_then(|()| self.job.pull(&wanted))?,
        };
        Ok((located, pulled))
    }
}
