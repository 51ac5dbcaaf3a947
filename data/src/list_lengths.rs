//! Infers the `length` of numbers that are lists.

use std::collections::{BTreeMap, BTreeSet};

use crate::encode::column::Column;
use crate::encode::rules::Rules;
use crate::source::files;
use crate::{Dataset as _, Error, NumberSpec, Result, Schema, Spec, Task};

impl Schema {
    /// Returns this schema with a `length` for each `[[number]]` column that has none and is a list
    /// in the Parquet files among `paths`. It is the length of the first list that is not null.
    ///
    /// # Errors
    /// Fails if the files cannot be read, or if that list is empty.
    pub fn with_list_lengths<S: AsRef<str>>(self, paths: &[S]) -> Result<Self> {
        let scalars = self.numbers().iter().filter(|number| number.element.is_none());
        let mut unknown: BTreeSet<&str> = scalars.map(|number| number.column.as_str()).collect();
        let (mut lengths, rules) = (BTreeMap::new(), Rules::new(self.encoding(), &[]));
        let data = files::open(paths, &self)?;
        for file in data.parquet_files() {
            if unknown.is_empty() {
                break;
            }
            let mut chunks = data.open(&Task::whole(file))?;
            while !unknown.is_empty()
                && let Some(chunk) = chunks.next().transpose()?
            {
                unknown.retain(|&name| {
                    let column = chunk.batch.schema_ref().fields().find(name);
                    let column =
                        column.map(|(at, it)| Column::new(it, chunk.batch.column(at), &rules));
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
        for number in &self.spec().numbers {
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
        Self::new(Spec { numbers, ..self.spec().clone() })
    }
}
