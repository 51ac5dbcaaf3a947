//! Notices when an input vanishes or collapses to one value in some of the files.
//!
//! The [rules](super::rules) are those of a stream, but a worker reads only some splits, and in
//! any order. So it collects *stretches*, in which an input that usually varies has one value.
//!
//! Sorted data has such stretches too: in the *group* of all rows of one country, the state may be
//! missing. A stretch therefore proves a change only if the input has varied in each of its groups,
//! and earlier in the data. Otherwise, it gives at most a warning.
//!
//! A split has too few values of a sparse input for that. The [`timeline`] looks at many together.

mod evidence;
mod part;
mod scanner;
#[cfg(test)]
mod tests;
mod timeline;

use std::sync::Arc;

use parking_lot::Mutex;

use super::inputs::{Input, InputTally, PER_MILLE, Place};
use super::rules::{Series, Severity, schema_hash};
use super::{DataCheck, InputPatterns};
use crate::batches::{NewWatcher, Watcher as _};
use crate::encode::column::{Column, Scratch};
use crate::{Chunk, Dataset, Encoded, Encoder, Result, Schema, Split, SplitOrder};
pub(super) use evidence::Change;
use evidence::{Evidence, Judgment};
use scanner::Scanner;

/// Fewer values may be in order by chance.
const SORTED_VALUES_MIN: usize = 16;
/// The number of first values of a chunk that show whether it is sorted.
const SORTED_VALUES_MAX: usize = 64;

/// What the threads of one worker have seen of a dataset.
pub(super) struct FileMonitor {
    /// The series of the inputs, followed by the labels, which can only form groups.
    series: Vec<Series>,
    /// The splits, oldest first.
    order: SplitOrder,
    /// A hash of the data and the schema. `None` if it would not tell that the data was repaired.
    id: Option<u64>,
    evidence: Mutex<Evidence>,
}

impl FileMonitor {
    pub(super) fn new(schema: &Schema, dataset: &dyn Dataset, splits: &[Split]) -> Self {
        let inputs = Input::all(schema).len();
        let width = schema.labels().len();
        let mut series = Series::all(schema);
        series.extend((0..width).map(|index| Series {
            input: inputs + index,
            place: Place::Label { index, width },
            is_checked: false,
            skips_missing: false,
        }));
        let mut files = Vec::from_iter(splits.chunk_by(|split, next| split.file == next.file));
        files.sort_by_cached_key(|file| (dataset.added_ms(&file[0].file), padded(&file[0].file)));
        Self {
            order: SplitOrder::new(0, &files.concat()),
            id: dataset.revision().map(|revision| revision ^ schema_hash(schema)),
            evidence: Evidence::new(&series).into(),
            series,
        }
    }

    /// Learns from a chunk of the sample, and from the `batch` that `encoder` has made of it.
    pub(super) fn add_sample(
        self: &Arc<Self>,
        encoder: &Encoder,
        chunk: &Chunk,
        batch: &Encoded,
        tally: &InputTally,
    ) {
        for (index, input) in Input::all(encoder.schema()).iter().enumerate() {
            let is_known = self.evidence.lock().is_sorted(index);
            let is_sorted =
                is_known || input.columns.iter().any(|name| is_sorted(encoder, chunk, name));
            let is_id =
                matches!(input.place, Place::Feature(_)) && tally.has_hundreds_of_values(index);
            self.evidence.lock().describe(index, is_sorted, is_id);
        }
        let mut scanner = Scanner::new(self.clone());
        scanner.add(batch, 0);
        scanner.end_part();
    }

    /// Takes the [presence](DataCheck::presence) of the inputs in a model's first data.
    pub(super) fn expect_presence(&self, usual: &[u16]) {
        self.evidence.lock().set_established(|input| usual.get(input) == Some(&(PER_MILLE as u16)));
    }
}

/// Returns a key by which `day-9` sorts before `day-10`.
fn padded(text: impl AsRef<[u8]>) -> Vec<u8> {
    const DIGITS: usize = 20;
    let mut key = Vec::new();
    for run in text.as_ref().chunk_by(|byte, next| byte.is_ascii_digit() && next.is_ascii_digit()) {
        if run[0].is_ascii_digit() {
            key.resize(key.len() + DIGITS.saturating_sub(run.len()), b'0');
        }
        key.extend(run);
    }
    key
}

/// Returns true if the values of a column rise or fall. The hashed keys of an ID that never repeats
/// do not show that.
fn is_sorted(encoder: &Encoder, chunk: &Chunk, name: &str) -> bool {
    let Some((at, field)) = chunk.batch.schema_ref().fields().find(name) else { return false };
    let Ok(column) = Column::new(field, chunk.batch.column(at), encoder.rules(name)) else {
        return false;
    };
    let rows = || 0..chunk.rows.len();
    let text = |row| Some(column.text(row, &mut Scratch::default()).ok()?.map(Vec::from));
    is_monotonic(rows().map_while(|row| column.comparable(row).ok()).flatten())
        || is_monotonic(rows().map_while(text).flatten())
        || is_monotonic(rows().map_while(text).flatten().map(padded))
}

/// One step of ten may go back, because a second sort key starts over with each value of the first.
fn is_monotonic<T: PartialOrd>(values: impl Iterator<Item = T>) -> bool {
    let mut first = Vec::new();
    for value in values {
        if first.len() == SORTED_VALUES_MAX {
            break;
        }
        if first.last() != Some(&value) {
            first.push(value);
        }
    }
    let rises = first.windows(2).filter(|pair| pair[0] < pair[1]).count();
    first.len() >= SORTED_VALUES_MIN && 10 * rises.min(first.len() - 1 - rises) <= first.len()
}

impl DataCheck {
    /// Checks the rows that were [read](DataCheck::read_epoch) before the last
    /// [`DataCheck::observe`].
    ///
    /// # Errors
    /// Fails if an input has vanished or collapsed to one value in a part of the data.
    pub fn require_steady_inputs(&self) -> Result<()> {
        self.refuse(self.change().as_ref())
    }

    /// Adds the cause of that error to a job's `patterns`.
    pub fn record_change(&self, patterns: &mut InputPatterns) {
        patterns.stop_in_files = self.monitor_id().zip(self.change());
    }

    /// Repeats the error of a [recorded](DataCheck::record_change) change.
    ///
    /// # Errors
    /// Fails if neither the data nor the schema has changed since.
    pub fn recall_change(&self, patterns: &InputPatterns) -> Result<()> {
        let stop = patterns.stop_in_files.as_ref();
        self.refuse(stop.filter(|(id, _)| Some(*id) == self.monitor_id()).map(|(_, change)| change))
    }

    /// Returns true if there is a new warning, or if an input has changed.
    pub(super) fn judge_inputs(&self) -> bool {
        let Some(monitor) = &self.monitor else { return false };
        let Judgment { has_alarm, notes } = monitor.evidence.lock().judge();
        for change in notes {
            Input::all(&self.schema)[change.input].note(&self.name, change);
        }
        has_alarm
    }

    /// Returns a warning for each change that the order of the data may explain.
    pub(super) fn possible_changes(&self) -> Vec<String> {
        let Some(monitor) = &self.monitor else { return Vec::new() };
        let inputs = Input::all(&self.schema);
        let describe = |change: &Change| inputs[change.input].possibly_changed(change);
        monitor.evidence.lock().changes(Severity::Warning).map(describe).collect()
    }

    pub(super) fn new_watcher(&self) -> Option<NewWatcher> {
        let monitor = self.monitor.clone()?;
        Some(Arc::new(move || Box::new(Scanner::new(monitor.clone()))))
    }

    fn monitor_id(&self) -> Option<u64> {
        self.monitor.as_ref()?.id
    }

    fn change(&self) -> Option<Change> {
        self.monitor.as_ref()?.evidence.lock().change().cloned()
    }

    fn refuse(&self, change: Option<&Change>) -> Result<()> {
        if let Some(change) = change
            && let Some(input) = Input::all(&self.schema).get(change.input)
        {
            return Err(input.changed(&self.name, &format!("{change}, unlike in earlier rows")));
        }
        Ok(())
    }
}
