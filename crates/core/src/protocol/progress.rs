//! What all workers of a job have trained together (docs/internals/protocol.md 2.7).
//!
//! Shard 0 keeps the sums. They change with the same log records as the model, so they count a step
//! exactly once, and every checkpoint has those of its model.

/// Sums over training steps: those of a whole job, or what some steps add to them.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct JobProgress {
    /// The number of samples.
    pub samples: u64,
    /// The number of optimizer steps. A round has one for each contributor.
    pub steps: u64,
    /// The sum of the sample weights. Finite and at least 0.
    pub weight: f64,
    /// The number of weights in that sum.
    pub weighted_samples: u64,
}

/// What a push adds to the progress of its job.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct StepProgress {
    /// The sums of the step.
    pub added: JobProgress,
    /// If set, the sums are added only when this round counts the push.
    pub round: Option<u64>,
}

/// The row gradients that one shard or all shards have received. Unlike the other sums, every shard
/// keeps its own (docs/internals/protocol.md 2.2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowUpdates {
    /// The number of gradients. A key counts once for each push that has it.
    pub total: u64,
    /// The number of those that were dropped, because their key was rejected for lack of memory.
    pub dropped: u64,
}

impl RowUpdates {
    /// Returns the sums of both. They saturate.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            total: self.total.saturating_add(other.total),
            dropped: self.dropped.saturating_add(other.dropped),
        }
    }
}

impl JobProgress {
    /// Returns the sums of one step without sample weights.
    #[must_use]
    pub fn of_step(samples: u64) -> Self {
        Self { samples, steps: 1, ..Self::default() }
    }

    /// Returns the sums of sample weights that belong to no step yet.
    #[must_use]
    pub fn of_weights(weights: &[f32]) -> Self {
        let weight = weights.iter().copied().map(f64::from).sum();
        Self { weight, weighted_samples: weights.len() as u64, ..Self::default() }
    }

    /// Returns the sums over the steps of both. They saturate.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            samples: self.samples.saturating_add(other.samples),
            steps: self.steps.saturating_add(other.steps),
            weight: (self.weight + other.weight).min(f64::MAX),
            weighted_samples: self.weighted_samples.saturating_add(other.weighted_samples),
        }
    }

    /// Returns the mean sample weight, or `None` until there is a weight above 0.
    #[must_use]
    pub fn mean_weight(self) -> Option<f64> {
        let has_weight = self.weight > 0.0 && self.weighted_samples > 0;
        has_weight.then_some(self.weight / self.weighted_samples as f64)
    }

    /// Returns the canonical encoding, for digests.
    #[must_use]
    pub fn words(self) -> [u64; 4] {
        [self.samples, self.steps, self.weight.to_bits(), self.weighted_samples]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mean_weight_ignores_samples_without_a_weight() {
        let plain = JobProgress::of_step(100);
        assert_eq!(plain.plus(JobProgress::of_weights(&[0.0])).mean_weight(), None);
        assert_eq!(plain.plus(JobProgress::of_weights(&[1.0, 0.0, 5.0])).mean_weight(), Some(2.0));
    }

    #[test]
    fn sums_saturate() {
        let max = u64::MAX;
        let full =
            JobProgress { samples: max, steps: max, weight: f64::MAX, weighted_samples: max };
        assert_eq!(full.plus(full), full);
    }
}
