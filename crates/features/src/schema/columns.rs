//! The settings that repair input: the `[[column]]` sections and the condition on rows.

use std::collections::{BTreeMap, BTreeSet};

use arrow_array::BooleanArray;
use arrow_select::filter::filter_record_batch;
use downpour_core::hash::salt;

use super::{Feature, Schema, Spec, unique};
use crate::filter::attribute::{Truth, evaluate_rows};
use crate::{Chunk, Error, Result, Split};

/// Returns the aliases of each column that has any.
pub(super) fn aliases(spec: &Spec) -> Result<BTreeMap<String, Vec<String>>> {
    let columns = spec.columns.iter();
    unique(
        "[[column]]",
        columns.clone().flat_map(|column| column.aliases.iter().chain([&column.name])),
    )?;
    let renamed = columns.filter(|column| !column.aliases.is_empty());
    Ok(renamed.map(|column| (column.name.clone(), column.aliases.clone())).collect())
}

/// Fails if a limit is no share.
pub(super) fn check_limits(spec: &Spec) -> Result<()> {
    for column in &spec.columns {
        if let Some(limit) = column.max_missing.filter(|limit| !(0.0..=1.0).contains(limit)) {
            return Err(Error::schema(format!(
                "[[column]] {:?}: `max_missing` is {limit}, but must be a share from 0 to 1",
                column.name
            )));
        }
    }
    Ok(())
}

impl Schema {
    /// Returns the missing-value words of the columns that have their own.
    #[must_use]
    pub fn missing_by_column(&self) -> BTreeMap<&str, &[String]> {
        let columns = self.spec.columns.iter();
        columns.filter_map(|column| Some((&*column.name, column.missing.as_deref()?))).collect()
    }

    /// Returns the words that mean "no value" in a column.
    #[must_use]
    pub fn missing_in(&self, column: &str) -> &[String] {
        self.missing_by_column().get(column).copied().unwrap_or(&self.spec.missing)
    }

    /// Returns false if one of `columns` has [`check = false`](super::ColumnSpec::check).
    #[must_use]
    pub fn checks(&self, columns: &[&str]) -> bool {
        let mut sections = self.spec.columns.iter();
        !sections.any(|column| column.check == Some(false) && columns.contains(&&*column.name))
    }

    /// Returns a schema that skips malformed records of files up to the share `max_malformed`, and
    /// in which the features in `single_valued` accept only one plain value per row.
    #[must_use]
    pub fn for_training(&self, single_valued: BTreeSet<String>, max_malformed: f64) -> Self {
        Self { single_valued, max_malformed: Some(max_malformed), ..self.clone() }
    }

    /// Fails if a `[[column]]` has no effect. A schema for other data than the training data may
    /// have lost the inputs that used it.
    pub fn require_used_columns(&self) -> Result<()> {
        let mut used = self.columns();
        used.extend(self.features.iter().flat_map(Feature::columns));
        used.extend(self.parallel.iter().map(|parallel| parallel.column.as_str()));
        match self.spec.columns.iter().find(|column| !used.contains(&*column.name)) {
            Some(column) => Err(Error::schema(format!(
                "[[column]] {:?} is not used by any input or label; give it the name that they use",
                column.name
            ))),
            None => Ok(()),
        }
    }

    /// Returns a hash of the settings that decide which rows a task has: the parsed condition and
    /// the group column. It is 0 if there is neither.
    pub fn selection_id(&self) -> u64 {
        let group = self.spec.group.as_ref().map_or(0, |name| salt(&format!("group {name}")));
        self.condition.as_ref().map_or(0, super::Filter::id) ^ group
    }

    /// Returns a hash of the settings that decide which rows form a list, or 0 without a `group`.
    #[must_use]
    pub fn lists_id(&self) -> u64 {
        if self.spec.group.is_some() { self.selection_id() } else { 0 }
    }

    /// Returns the rows of `chunk` that meet the condition, or `None` if the schema has none.
    /// With `is_strict`, a row is invalid if the condition depends on a value that it lacks.
    pub(crate) fn filter(
        &self,
        split: &Split,
        chunk: &Chunk,
        is_strict: bool,
    ) -> Result<Option<Chunk>> {
        let Some((condition, &first)) = self.condition.as_ref().zip(chunk.rows.first()) else {
            return Ok(None);
        };
        let invalid = |row, reason| Error::Value {
            file: split.file.clone(),
            row,
            column: Vec::from_iter(condition.columns()).join(", "),
            reason,
        };
        let truths = evaluate_rows(condition, &chunk.batch).map_err(|problem| {
            invalid(first, format!("`where` fails at or after this row: {problem}"))
        })?;
        if is_strict && let Some(at) = truths.iter().position(|truth| *truth == Truth::Unknown) {
            let reason =
                "`where` needs a value; if it may be missing, add `and COLUMN is not null`";
            return Err(invalid(chunk.rows[at], reason.into()));
        }
        let kept = Vec::from_iter(truths.into_iter().map(|truth| truth == Truth::True));
        let rows =
            chunk.rows.iter().zip(&kept).filter_map(|(&row, is_kept)| is_kept.then_some(row));
        let rows = rows.collect();
        let batch = filter_record_batch(&chunk.batch, &BooleanArray::from(kept));
        Ok(Some(Chunk { batch: batch.map_err(|error| Error::file(&split.file, error))?, rows }))
    }
}
