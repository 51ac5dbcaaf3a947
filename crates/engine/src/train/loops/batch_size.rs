//! Lowers the batch size for small data.

use downpour_data::DataCheck;

use crate::Result;
use crate::train::{Steps, TrainBuilder};

/// A model learns by steps, so an epoch of only a few large batches teaches it little. With more
/// steps than this, rankers overfit sooner and gain nothing.
const EPOCH_STEPS_MIN: u64 = 32;

impl TrainBuilder {
    /// Lets the loop halve its batch size until an epoch has 32 steps, but not below `samples`.
    /// Default: the batch size stays as it is. It always does for a stream.
    ///
    /// The result depends only on the data of the job's run, so all workers and restarts get the
    /// same. [`Steps::batch_size`] returns it.
    pub fn batch_size_min(mut self, samples: Option<usize>) -> Self {
        self.batch_size_min = samples;
        self
    }

    /// Returns the batch size that suits `data`, which is at most `largest`.
    pub(crate) fn batch_size_for(&self, data: &DataCheck, largest: usize) -> Result<usize> {
        let Some(smallest) = self.batch_size_min.filter(|_| self.stream().is_none()) else {
            return Ok(largest);
        };
        Ok(epoch_samples(data)?.map_or(largest, |samples| halved(samples, smallest, largest)))
    }
}

impl Steps {
    /// Returns the number of samples in a full batch, or 0 if the caller reads the data.
    #[must_use]
    pub fn batch_size(&self) -> usize {
        self.start_position.batch_size
    }
}

/// Estimates the number of samples that all workers train in one epoch.
pub(crate) fn epoch_samples(data: &DataCheck) -> Result<Option<u64>> {
    let counted: Option<u64> = data.dataset().splits()?.iter().map(|split| split.rows).sum();
    let rows = counted.or_else(|| data.dataset().estimated_rows());
    Ok(rows.map(|rows| (rows as f64 * data.selected_share()) as u64))
}

fn halved(samples: u64, smallest: usize, largest: usize) -> usize {
    let mut size = largest;
    while size / 2 >= smallest.max(1) && samples.div_ceil(size as u64) < EPOCH_STEPS_MIN {
        size /= 2;
    }
    size
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_is_halved_until_an_epoch_has_enough_steps() {
        let samples = [0, 1_000, 10_000, 31_744, 31_745, u64::MAX];
        assert_eq!(
            samples.map(|samples| halved(samples, 32, 1024)),
            [32, 32, 256, 512, 1024, 1024]
        );
        assert_eq!(halved(0, 3 * 32, 3 * 1024), 3 * 32, "three ranks get equal parts");
    }
}
