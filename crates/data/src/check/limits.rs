//! Enforces the schema's `max_missing` (docs/reference/schema.md).
//!
//! Each limit is a token bucket: every row adds the declared share, and every missing value takes
//! one token. The decision depends only on the rows and the schema, so no worker has to tell
//! another one or a restart about a stop.

use std::sync::Arc;

use downpour_features::input::{Input, Place};
use downpour_features::{Encoded, Error, Result, Schema, Split};

/// The most rows between two checks of a limit, and the most whose tokens can be saved.
pub(super) const LIMIT_ROWS: usize = 8192;
/// The missing values that any limit above 0 tolerates, because a stream's task may have one row.
const TOLERATED_VALUES: f64 = 20.0;

/// The limit of one column.
#[derive(Clone)]
pub(super) struct MissingLimit {
    column: String,
    place: Place,
    max_missing: f64,
    /// The missing values that the rows before the last [`MissingLimit::enforce`] still allow.
    tokens: f64,
    /// The number of rows since then.
    rows: usize,
    /// How many of them lack the column.
    missing: usize,
    /// The split of the last one that does.
    split: Option<Arc<Split>>,
}

impl MissingLimit {
    /// Returns the limits of a schema, or fails if no input shows whether a column is missing.
    pub(super) fn all(schema: &Schema) -> Result<Vec<Self>> {
        let inputs = Input::all(schema);
        let mut limits = Vec::new();
        for column in &schema.spec().columns {
            let Some(max_missing) = column.max_missing else { continue };
            let Some(input) = inputs.iter().find(|input| input.columns == [&*column.name]) else {
                return Err(Error::schema(format!(
                    "[[column]] {:?} has `max_missing`, but is no [[key]], [[bucket]], [[number]] \
                     or [[label]]; make it one, or remove the limit",
                    column.name
                )));
            };
            limits.push(Self {
                column: column.name.clone(),
                place: input.place,
                max_missing,
                tokens: if max_missing > 0.0 { TOLERATED_VALUES } else { 0.0 },
                rows: 0,
                missing: 0,
                split: None,
            });
        }
        Ok(limits)
    }

    pub(super) fn add(&mut self, batch: &Encoded, rows: &[usize]) {
        self.rows += rows.len();
        let mut last = None;
        for &row in rows {
            if self.place.is_missing(batch, row) {
                self.missing += 1;
                last = Some(row);
            }
        }
        if let Some(row) = last {
            self.split = Some(batch.origins[row].split.clone());
        }
    }

    /// Fails if the rows since the last call break the limit.
    pub(super) fn enforce(&mut self) -> Result<()> {
        let rows = std::mem::take(&mut self.rows);
        let missing = std::mem::take(&mut self.missing);
        let tokens = self.tokens + self.max_missing * rows as f64 - missing as f64;
        self.tokens = tokens.min(self.max_missing * LIMIT_ROWS as f64 + TOLERATED_VALUES);
        let Some(split) = self.split.take().filter(|_| tokens < 0.0) else { return Ok(()) };
        let reason = format!(
            "{missing} of {rows} rows have no value, which breaks the schema's `max_missing = {}`. \
             The job keeps its position. If the field was renamed, give its [[column]] `aliases`. \
             Otherwise raise the limit, or leave out a stream's records with `psctl stream skip`",
            self.max_missing
        );
        Err(Error::Column { file: split.file.clone(), column: self.column.clone(), reason })
    }
}
