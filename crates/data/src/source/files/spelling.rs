//! Makes up for the ways in which a file spells the names of its columns, numbers and dates.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use arrow_array::RecordBatch;
use downpour_features::encode::notation::{DecimalMark, Notation};
use downpour_features::{Result, Schema};

use super::{Files, has_fields_of, names};
use crate::source::split;
use crate::source::survey::{Content, DataFile};

/// What becomes of a row that has only delimiters, as spreadsheets write an empty one.
#[derive(Clone, Default)]
pub(super) enum EmptyRows {
    #[default]
    Skipped,
    /// Each is a sample, all of whose values are missing.
    Kept,
    /// They are kept in a file that has only these columns. Leaving one out would shift the scores
    /// of rows that have no ID.
    KeptAmong(Arc<[String]>),
}

impl EmptyRows {
    /// Keeps the rows unless they cannot be samples of `schema`.
    pub(super) fn of(schema: &Schema) -> Self {
        let spec = schema.spec();
        let needs_value = schema.labels().iter().any(|label| label.optional != Some(true))
            || [&spec.weight, &spec.user, &spec.group].iter().any(|column| column.is_some());
        if needs_value { Self::Skipped } else { Self::Kept }
    }
}

impl Files {
    pub(super) fn skips_empty_rows(&self, file: &DataFile) -> bool {
        match &self.empty_rows {
            EmptyRows::Skipped => true,
            EmptyRows::Kept => false,
            EmptyRows::KeptAmong(inputs) => {
                let inputs: HashSet<_> = inputs.iter().map(|name| name.to_lowercase()).collect();
                !file.columns.iter().all(|name| inputs.contains(&name.to_lowercase()))
            }
        }
    }

    /// Returns the wanted columns that a file has only in another letter case, each with that name.
    pub(super) fn respelled<'a>(&'a self, file: &'a DataFile) -> BTreeMap<&'a str, &'a str> {
        // In these files, a field that does not occur is a missing value.
        let is_sparse = matches!(file.content, Content::Libfm)
            || (file.is_followed && matches!(file.content, Content::Records { .. }));
        let Some(wanted) = self.wanted.as_ref().filter(|_| !is_sparse) else {
            return BTreeMap::new();
        };
        let spellings = |column: &'a String| {
            let aliases = self.listing.spec.aliases.get(column).into_iter().flatten();
            std::iter::once(column).chain(aliases)
        };
        let mut present: HashSet<&str> = names(file).into_iter().collect();
        let absent = Vec::from_iter(wanted.iter().filter(|&column| {
            spellings(column).all(|name| !present.contains(name.as_str()))
                && !has_fields_of(file, column)
        }));
        if absent.is_empty() {
            return BTreeMap::new();
        }
        // Two inputs whose names differ only in case are two columns.
        for input in wanted.iter().filter(|column| !self.structs.contains(column)) {
            present.remove(input.as_str());
        }
        let mut by_lowercase = HashMap::new();
        for name in present {
            // Of two candidates, neither is taken.
            by_lowercase
                .entry(name.to_lowercase())
                .and_modify(|one| *one = None)
                .or_insert(Some(name));
        }
        let stored = |column: &'a String| {
            let found =
                spellings(column).find_map(|name| *by_lowercase.get(&name.to_lowercase())?);
            Some((column.as_str(), found?))
        };
        absent.into_iter().filter_map(stored).collect()
    }

    pub(super) fn notation(&self, file: &DataFile) -> Notation {
        let date_order = self.listing.spec.date_order;
        match &file.content {
            Content::Delimited { layout, .. } => {
                // Models have been trained on such keys as they stand, with a declared delimiter.
                let spec = &self.listing.spec;
                let may_rewrite = spec.decimal.is_some() || spec.delimiter.is_none();
                let has_comma_keys = may_rewrite && layout.decimal != DecimalMark::Point;
                let decimal = layout.decimal;
                Notation { decimal, date_order, has_comma_keys, ..Notation::default() }
            }
            _ => Notation {
                date_order,
                ..self.notations.get(file.path()).copied().unwrap_or_default()
            },
        }
    }

    /// Sets the notation of frames, by their names.
    pub(crate) fn with_notations(self, notations: HashMap<String, Notation>) -> Self {
        Self { notations: notations.into(), ..self }
    }
}

/// Tells whoever reads the values of `batch` how its file writes numbers and dates.
pub(super) fn attach(file: &str, notation: Notation, batch: RecordBatch) -> Result<RecordBatch> {
    if notation == Notation::default() {
        return Ok(batch);
    }
    let (schema, arrays, rows) = batch.into_parts();
    let fields = Vec::from_iter(schema.fields().iter().map(|field| notation.attach(field)));
    split::batch(file, Arc::new(arrow_schema::Schema::new(fields)), arrays, rows)
}
