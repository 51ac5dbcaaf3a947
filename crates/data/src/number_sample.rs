//! Draws the sample of a schema's numbers from which a model takes their quantiles.

use std::sync::Arc;

use downpour_features::{Encoder, Result, Schema, Spec};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

use crate::check::spread;
use crate::{Batches, Dataset as _, Files};

/// The size of the sample, unless wide rows reach [`VALUES_MAX`] first.
const ROWS: usize = 1 << 14;
const ROWS_MIN: usize = 1 << 10;
const VALUES_MAX: usize = 1 << 20;
/// The sample comes from this many places, because the data may be sorted.
const SPLITS: usize = 8;
/// More splits are read if they are small, up to this number.
const SPLITS_MAX: usize = 64;
/// Splits are read to their end, because a compressed file is only one. To bound the wait for the
/// first step, no more than this many rows of each are read, and then no third split is begun.
const READ_MAX: usize = 1 << 25;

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
        let mut sample = Vec::new();
        let mut rng = SplitMix64::seed_from_u64(0);
        let mut read = 0;
        for (index, split) in splits.into_iter().take(SPLITS_MAX).enumerate() {
            if (index >= SPLITS && read >= rows) || (index >= 2 && read >= READ_MAX) {
                break;
            }
            let batches = Batches::new(files.clone(), encoder.clone(), [split], rows);
            for batch in batches.take(READ_MAX / rows).map_while(Result::ok) {
                let flags = batch.missing_numbers.chunks_exact(width);
                for (values, flags) in batch.numbers.chunks_exact(width).zip(flags) {
                    read += 1;
                    // Reservoir sampling: each row that has been read is equally likely to stay.
                    let slot = match read <= rows {
                        true => read - 1,
                        false => ((u128::from(rng.next_u64()) * read as u128) >> 64) as usize,
                    };
                    if slot < rows {
                        sample.resize(read.min(rows) * width, 0.0);
                        let row = values.iter().zip(flags);
                        for (kept, (value, is_missing)) in
                            sample[slot * width..].iter_mut().zip(row)
                        {
                            *kept = if *is_missing { f32::NAN } else { *value };
                        }
                    }
                }
            }
        }
        Ok(sample)
    }
}
