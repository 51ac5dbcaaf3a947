//! Infers the `length` of numbers that are lists.

use std::collections::{BTreeMap, BTreeSet};

use downpour_features::encode::column::Column;
use downpour_features::encode::rules::PLAIN;
use downpour_features::{Error, NumberSpec, Result, Schema, Spec, Split};

use crate::{Dataset as _, Files, Rejects};

impl Files {
    /// Returns `schema` with a `length` for each `[[number]]` column that has none and is a list or
    /// vector in these files. It is the length of the first one that is not null. The files must
    /// have been opened for those columns.
    ///
    /// # Errors
    /// Fails if the files cannot be read, or if that list is empty.
    pub fn infer_list_lengths(&self, schema: &Schema) -> Result<Schema> {
        let scalars = schema.numbers().iter().filter(|number| number.element.is_none());
        let mut unknown: BTreeSet<&str> = scalars.map(|number| number.column.as_str()).collect();
        let mut lengths = BTreeMap::new();
        for file in self.files_with_lists() {
            if unknown.is_empty() {
                break;
            }
            let mut chunks = self.open_with_rejects(&Split::whole(file), Rejects::default())?;
            // A column without values may have no type in this file, and be a list in the next.
            let mut untyped = BTreeSet::new();
            while !unknown.is_subset(&untyped)
                && let Some(chunk) = chunks.next().transpose()?
            {
                unknown.retain(|&name| {
                    let column = chunk.batch.schema_ref().fields().find(name);
                    if column.is_some_and(|(_, field)| field.data_type().is_null()) {
                        untyped.insert(name);
                        return true;
                    }
                    let column = column
                        .map(|(at, field)| Column::new(field, chunk.batch.column(at), &PLAIN));
                    let Some(Ok(column)) = column else { return false };
                    let first = (0..chunk.batch.num_rows()).find(|&i| !column.is_null(i));
                    if let Some((i, Ok(Some(length)))) = first.map(|i| (i, column.length(i))) {
                        lengths.insert(name, (length as u32, file, chunk.rows[i]));
                    }
                    first.is_none() && (column.is_list() || column.is_vector())
                });
            }
        }
        if let Some((&column, &(_, file, row))) = lengths.iter().find(|(_, found)| found.0 == 0) {
            let reason = "the list is empty; use null for a missing list".into();
            return Err(Error::Value { file: file.into(), row, column: column.into(), reason });
        }
        let mut numbers = Vec::new();
        for number in &schema.spec().numbers {
            let columns = number.columns.expand()?;
            if number.length.is_some()
                || !columns.iter().any(|name| lengths.contains_key(name.as_str()))
            {
                numbers.push(number.clone());
                continue;
            }
            numbers.extend(columns.iter().map(|name| NumberSpec {
                columns: name.as_str().into(),
                length: lengths.get(name.as_str()).map(|found| found.0),
                ..number.clone()
            }));
        }
        Schema::new(Spec { numbers, ..schema.spec().clone() })
    }
}
