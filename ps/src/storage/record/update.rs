//! The updates of a push. One update has the row gradients of a whole pack of tables
//! (docs/internals/protocol.md 2.20), or any other change of one variable.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use downpour_core::id::VariableId;
use downpour_core::model::optimizer::{PushRate, StepScalars};
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use downpour_core::sim_bugs::{Bug, planted};
use downpour_proto::pack::{TABLE_BYTES, put_table};
use downpour_proto::tensor::{KEY_BYTES, Keys};
use downpour_proto::{Invalid, v1};

use super::{Change, Push, required, scalars};
use crate::storage::table::remove_items;

/// An update, including all values that the primary resolved.
#[derive(Clone, Debug, PartialEq)]
pub struct Update {
    /// The variables to update: at least one, and several only for row gradients.
    pub runs: Vec<Run>,
    /// The gradients or values to apply.
    pub change: Change,
    /// Whether the gradients are compressed. The log keeps them so, and every replica decodes them.
    pub compressed: bool,
    /// Empty, or one f32 per row that describes the weights that its gradient was computed from.
    pub summaries: Bytes,
    /// The worker's inputs to the learning rate. Only a contribution needs them after it is
    /// resolved, because its round ends later.
    pub rate: PushRate,
}

/// One variable of an update.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Run {
    /// The variable to update.
    pub variable: VariableId,
    /// The position of its first row. Its rows end where those of the next run start.
    pub start: usize,
    /// Number of updates to the variable on this shard, including this one. Setting initial values
    /// does not count.
    pub step: u64,
    /// The learning rate and the powers of beta.
    pub scalars: StepScalars,
}

/// One variable of an update, with its part of the tensors. Those are empty for dense gradients and
/// initial values.
#[derive(Clone, Copy, Debug)]
pub(crate) struct List<'a> {
    pub(crate) update: &'a Update,
    pub(crate) run: &'a Run,
    pub(crate) keys: Keys<'a>,
    pub(crate) values: &'a [u8],
}

impl<'a> List<'a> {
    pub(crate) fn variable(self) -> VariableId {
        self.run.variable
    }

    /// Returns true if the list goes through the optimizer.
    pub(crate) fn is_gradient(self) -> bool {
        self.update.change.is_gradient()
    }

    /// Returns the size of the keys and values, in bytes.
    pub(crate) fn bytes(self) -> usize {
        self.keys.as_bytes().len() + self.values.len()
    }

    /// Returns the summaries of the rows, if the update has any.
    pub(crate) fn summaries(self) -> &'a [u8] {
        let start = self.run.start * FLOAT_BYTES;
        self.update.summaries.get(start..start + self.keys.len() * FLOAT_BYTES).unwrap_or_default()
    }

    /// Returns a copy of this variable's part of `gradients`, which are those of the update.
    pub(crate) fn detach(self, gradients: &Change) -> Change {
        match gradients {
            Change::Rows { .. } => Change::Rows {
                keys: Bytes::copy_from_slice(self.keys.as_bytes()),
                gradients: Bytes::copy_from_slice(self.values),
            },
            other => other.detached(),
        }
    }
}

impl Push {
    /// Returns the round that the push contributes to, with gradients or only with its progress.
    pub(crate) fn round(&self) -> Option<u64> {
        let of_progress = self.trained.and_then(|trained| trained.round);
        self.updates.iter().find_map(Update::round).or(of_progress)
    }

    /// Iterates over the variables of all updates.
    pub(crate) fn variables(&self) -> impl Iterator<Item = VariableId> {
        self.updates.iter().flat_map(|update| &update.runs).map(|run| run.variable)
    }

    /// Iterates over the lists of all updates.
    pub(crate) fn lists(&self) -> impl Iterator<Item = List<'_>> + Clone {
        self.updates.iter().flat_map(Update::lists)
    }

    /// Returns the lists that are `wanted`, in ascending variable order. Tables get scarce memory
    /// in that order, so that it does not matter how they are packed.
    pub(crate) fn sorted_lists(&self, wanted: impl Fn(List<'_>) -> bool) -> Vec<List<'_>> {
        let mut lists = Vec::from_iter(self.lists().filter(|&list| wanted(list)));
        lists.sort_by_key(|list| list.variable());
        lists
    }

    /// Removes the rows at the ascending positions in the lists of some variables, and then those
    /// of these variables that have no row.
    pub(crate) fn remove_rows(&mut self, refused: &BTreeMap<VariableId, Vec<usize>>) {
        if !refused.is_empty() {
            self.updates.retain_mut(|update| update.remove_rows(refused, false));
        }
    }

    /// Like [`Push::remove_rows`], but a table without rows stays, and so still counts the step.
    pub(crate) fn drop_gradients(&mut self, dropped: &BTreeMap<VariableId, Vec<usize>>) {
        self.updates.iter_mut().for_each(|update| _ = update.remove_rows(dropped, true));
    }
}

impl Update {
    /// Converts a validated update as sent by a client, before the primary has resolved its steps
    /// and scalars.
    ///
    /// # Errors
    /// Fails if the update has no body.
    pub fn unresolved(update: v1::Update) -> Result<Self, Invalid> {
        let scalars = StepScalars { missed_steps: update.missed_steps, ..scalars(0.0, 0.0, 0.0)? };
        let run = |(variable, start)| Run { variable, start, step: 0, scalars };
        Ok(Update {
            runs: update.pack().starts().map(run).collect(),
            rate: PushRate::from(&update),
            change: required("updates.body", update.body)?.try_into()?,
            compressed: update.compressed,
            summaries: update.summaries,
        })
    }

    /// Converts an update of a log record, whose inner update was validated.
    pub(super) fn resolved(resolved: v1::ResolvedUpdate) -> Result<Self, Invalid> {
        let mut update = Self::unresolved(required("record.update", resolved.update)?)?;
        let mismatch = |field| Invalid::new(field, "must cover each variable of the update once");
        if resolved.step_counts.len() != update.runs.len() {
            return Err(mismatch("record.update.step_counts"));
        }
        for (run, step) in update.runs.iter_mut().zip(resolved.step_counts) {
            run.step = step;
        }
        let mut rest = &mut update.runs[..];
        for shared in resolved.scalars {
            let scalars = StepScalars {
                missed_steps: shared.missed_steps,
                ..scalars(shared.learning_rate, shared.beta1_power, shared.beta2_power)?
            };
            let runs = rest.split_off_mut(..shared.variables as usize);
            let runs = runs.filter(|runs| !runs.is_empty());
            for run in runs.ok_or_else(|| mismatch("record.update.scalars"))? {
                run.scalars = scalars;
            }
        }
        if !rest.is_empty() {
            return Err(mismatch("record.update.scalars"));
        }
        Ok(update)
    }

    /// Returns the variable, or the first table of a pack.
    #[must_use]
    pub fn variable(&self) -> VariableId {
        self.runs[0].variable
    }

    /// Returns the round that the update contributes to, or `None` if it takes effect at once.
    pub(crate) fn round(&self) -> Option<u64> {
        match self.change {
            Change::Contribution { round, .. } => Some(round),
            _ => None,
        }
    }

    /// Iterates over the variables, each with its part of the tensors.
    #[inline]
    pub(crate) fn lists(&self) -> impl Iterator<Item = List<'_>> + Clone {
        let tensors = self.change.rows().map(|(keys, values)| (&keys[..], &values[..]));
        let (keys, values) = tensors.unwrap_or_default();
        let keys = Keys::trusted(keys);
        let row_bytes = values.len() / keys.len().max(1);
        self.runs.iter().enumerate().map(move |(at, run)| {
            // The last list takes the rest, because only the rows of a pack all have one size.
            let next = self.runs.get(at + 1);
            let end = next.map_or(keys.len(), |next| next.start);
            let values_end = next.map_or(values.len(), |next| next.start * row_bytes);
            List {
                update: self,
                run,
                keys: keys.slice(run.start..end),
                values: &values[run.start * row_bytes..values_end],
            }
        })
    }

    pub(super) fn bytes(&self) -> usize {
        let tensors = self.change.bytes() + self.summaries.len();
        size_of::<Update>() + self.runs.len() * size_of::<Run>() + tensors
    }

    /// See [`Push::remove_rows`]. Returns false if no variable is left.
    fn remove_rows(
        &mut self,
        refused: &BTreeMap<VariableId, Vec<usize>>,
        keeps_empty: bool,
    ) -> bool {
        let mut runs = Vec::new();
        let mut positions = Vec::new();
        for List { run, keys, .. } in self.lists() {
            let own = refused.get(&run.variable);
            if keeps_empty || own.is_none_or(|own| own.len() < keys.len()) {
                runs.push(Run { start: run.start - positions.len(), ..*run });
            }
            positions.extend(own.into_iter().flatten().map(|at| run.start + at));
        }
        if runs.is_empty() {
            return false;
        }
        self.runs = runs;
        if let Some((keys, rows)) = self.change.rows_mut().filter(|_| !positions.is_empty()) {
            *rows = remove_items(rows, rows.len() / (keys.len() / KEY_BYTES), &positions);
            *keys = remove_items(keys, KEY_BYTES, &positions);
            self.summaries = remove_items(&self.summaries, FLOAT_BYTES, &positions);
        }
        true
    }
}

impl From<&Update> for v1::ResolvedUpdate {
    fn from(update: &Update) -> Self {
        let more = &update.runs[1..];
        let mut more_tables = BytesMut::with_capacity(more.len() * TABLE_BYTES);
        more.iter().for_each(|run| put_table(&mut more_tables, run.variable, run.start));
        let shared = |runs: &[Run]| {
            let StepScalars { learning_rate, beta1_power, beta2_power, missed_steps } =
                runs[0].scalars;
            let variables = runs.len() as u32;
            v1::StepScalars { variables, learning_rate, missed_steps, beta1_power, beta2_power }
        };
        let same_scalars = update.runs.chunk_by(|run, next| run.scalars == next.scalars);
        v1::ResolvedUpdate {
            update: Some(v1::Update {
                more_tables: more_tables.freeze(),
                compressed: update.compressed,
                summaries: if planted(Bug::DampOnlyOnPrimary) {
                    Bytes::new()
                } else {
                    update.summaries.clone()
                },
                ..update.change.to_proto(update.variable(), update.rate)
            }),
            step_counts: update.runs.iter().map(|run| run.step).collect(),
            scalars: same_scalars.map(shared).collect(),
        }
    }
}
