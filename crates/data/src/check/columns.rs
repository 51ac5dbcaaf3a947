//! Compares the columns of each file with those of the schema.

use std::collections::HashSet;
use std::sync::Arc;

use arrow_array::{ArrayRef, Float32Array, RecordBatch};
use arrow_schema::{DataType, Field};
use downpour_features::{Chunk, Error, Result, Schema, Split};

use crate::{BatchReader, Dataset, Neighbors};

/// Names a set of files in a message. `files` has one split of each.
pub(super) fn name(files: &[Split]) -> String {
    match files {
        [] => "data".into(),
        [only] => only.file.clone(),
        [first, _] => format!("{} and 1 more file", first.file),
        [first, rest @ ..] => format!("{} and {} more files", first.file, rest.len()),
    }
}

/// Returns the files that do not list every column of the schema, each with the absent columns.
pub(super) fn incomplete_files<'a>(
    dataset: &dyn Dataset,
    schema: &'a Schema,
    files: &'a [Split],
) -> Result<Vec<(&'a Split, Vec<&'a str>)>> {
    let wanted = schema.columns();
    let mut incomplete = Vec::new();
    for split in files {
        let present = dataset.present(&split.file)?;
        let present: HashSet<&str> = present.iter().map(String::as_str).collect();
        let absent = Vec::from_iter(wanted.iter().copied().filter(|name| !present.contains(name)));
        // A custom dataset may not know its columns.
        if !present.is_empty() && !absent.is_empty() {
            incomplete.push((split, absent));
        }
    }
    Ok(incomplete)
}

/// Returns `weighted`, except that the files of `lacking` are read from `unweighted` and get a
/// `column` of ones.
pub(super) fn with_unit_weights(
    weighted: Arc<dyn Dataset>,
    unweighted: Arc<dyn Dataset>,
    column: &str,
    lacking: &[Split],
) -> Arc<dyn Dataset> {
    let lacking = lacking.iter().map(|split| split.file.clone()).collect();
    let field = Arc::new(Field::new(column, DataType::Float32, false));
    Arc::new(UnitWeights { weighted, unweighted, field, lacking })
}

struct UnitWeights {
    weighted: Arc<dyn Dataset>,
    unweighted: Arc<dyn Dataset>,
    field: Arc<Field>,
    lacking: HashSet<String>,
}

impl Dataset for UnitWeights {
    fn splits(&self) -> Result<Vec<Split>> {
        self.weighted.splits()
    }

    fn open(&self, split: &Split) -> Result<BatchReader> {
        if !self.lacking.contains(&split.file) {
            return self.weighted.open(split);
        }
        let field = self.field.clone();
        let file = split.file.clone();
        Ok(Box::new(self.unweighted.open(split)?.map(move |chunk| {
            let chunk = chunk?;
            let ones: ArrayRef = Arc::new(Float32Array::from_value(1.0, chunk.batch.num_rows()));
            let fields = chunk.batch.schema_ref().fields().iter().cloned().chain([field.clone()]);
            let schema = Arc::new(arrow_schema::Schema::new(Vec::from_iter(fields)));
            let batch = RecordBatch::try_new(schema, [chunk.batch.columns(), &[ones]].concat());
            Ok(Chunk { batch: batch.map_err(|error| Error::file(&file, error))?, ..chunk })
        })))
    }

    fn fingerprint(&self) -> Result<u64> {
        self.weighted.fingerprint()
    }

    fn prefetch(&self, split: &Split) {
        let lacks = self.lacking.contains(&split.file);
        let dataset = if lacks { &self.unweighted } else { &self.weighted };
        dataset.prefetch(split);
    }

    fn divide(&self, split: &Split, rows_max: u64) -> Vec<Split> {
        self.weighted.divide(split, rows_max)
    }

    fn neighbors(&self, split: &Split) -> Result<Neighbors> {
        self.weighted.neighbors(split)
    }

    fn present(&self, file: &str) -> Result<Vec<String>> {
        self.weighted.present(file)
    }

    fn estimated_rows(&self) -> Option<u64> {
        self.weighted.estimated_rows()
    }

    fn versions(&self) -> &[u64] {
        self.weighted.versions()
    }
}
