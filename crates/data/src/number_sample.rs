//! Draws the sample of a schema's numbers from which a model takes their quantiles.

use std::sync::Arc;

use downpour_features::{Encoded, Encoder, Result, Schema, Spec};

use crate::check::spread;
use crate::{Batches, Dataset as _, Files, permutation};

/// The size of the sample, unless wide rows reach [`VALUES_MAX`] first.
const ROWS: usize = 1 << 14;
const ROWS_MIN: usize = 1 << 10;
const VALUES_MAX: usize = 1 << 20;
/// The sample comes from this many places, because the data may be sorted.
const SPLITS: usize = 8;
/// More splits are read if they are small, up to this number.
const SPLITS_MAX: usize = 64;
/// A split's part of the sample is drawn from its first rows, up to this many times the sample.
const READ_FACTOR: usize = 4;

impl Files {
    /// Returns the numbers of rows from all over these files, row-major and with NaN for a missing
    /// value. The same files give the same sample. They must have been opened for `schema`.
    ///
    /// A split that cannot be read adds no rows, because training reports it with more context.
    ///
    /// # Errors
    /// Fails if the files cannot be divided into splits.
    pub fn sample_numbers(&self, schema: &Schema) -> Result<Vec<f32>> {
        let width = schema.numbers().len();
        if width == 0 {
            return Ok(Vec::new());
        }
        let spec = schema.spec();
        let only_numbers = Schema::new(Spec {
            missing: spec.missing.clone(),
            condition: spec.condition.clone(),
            file: spec.file.clone(),
            columns: spec.columns.clone(),
            numbers: spec.numbers.clone(),
            ..Spec::default()
        })?;
        let files = Arc::new(self.clone().read_for(&only_numbers));
        let encoder = Encoder::new(only_numbers.for_training([].into(), 1.0));
        let splits = spread(files.splits()?);
        let rows = (VALUES_MAX / width).clamp(ROWS_MIN, ROWS);
        let mut parts: Vec<Encoded> = Vec::new();
        let mut read = 0;
        for split in splits.into_iter().take(SPLITS_MAX) {
            if parts.len() >= SPLITS && read >= rows {
                break;
            }
            let mut batches =
                Batches::new(files.clone(), encoder.clone(), [split], READ_FACTOR * rows);
            if let Some(Ok(part)) = batches.next() {
                read += part.rows();
                parts.push(part);
            }
        }
        let mut sample = Vec::new();
        for part in &parts {
            let share = (part.rows() * rows).div_ceil(read.max(1));
            for row in permutation(part.rows(), 0, 0).into_iter().take(share) {
                let range = row * width..(row + 1) * width;
                let values = part.numbers[range.clone()].iter().zip(&part.missing_numbers[range]);
                sample.extend(
                    values.map(|(&value, &is_missing)| if is_missing { f32::NAN } else { value }),
                );
            }
        }
        Ok(sample)
    }
}
