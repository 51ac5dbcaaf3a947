//! What a worker knows of its job's progress (docs/internals/protocol.md 2.7). Does no I/O.

use std::sync::{Arc, Weak};

use downpour_core::protocol::progress::JobProgress;

/// The job's progress as of this worker's current step, and the weights of that step.
#[derive(Debug, Default)]
pub(crate) struct KnownProgress {
    job: JobProgress,
    /// The sample weights that the next push brings to the job.
    unpushed: JobProgress,
    /// The divisor of the latest of those weights.
    divisor: Option<f64>,
    /// The mean weight that the members of a fixed round have found before the job had one.
    first_mean: Option<f64>,
    manual_step: Weak<()>,
    /// Whether the round of the last push was skipped, because another member overflowed.
    has_overflowed: bool,
}

impl KnownProgress {
    pub(crate) fn job(&self) -> JobProgress {
        self.job
    }

    /// Marks a step of a manual loop as open, until the result is dropped.
    pub(crate) fn open_manual_step(&mut self) -> Arc<()> {
        let guard = Arc::new(());
        self.manual_step = Arc::downgrade(&guard);
        guard
    }

    pub(crate) fn has_manual_step(&self) -> bool {
        self.manual_step.strong_count() > 0
    }

    /// Takes the progress of a pull that has missed no push of this worker.
    pub(crate) fn set(&mut self, pulled: JobProgress) {
        self.job = pulled;
    }

    /// Takes the progress of a pull that may have missed the latest pushes of this worker. A lone
    /// worker has counted all steps itself, so its progress does not depend on the timing.
    pub(crate) fn catch_up(&mut self, pulled: JobProgress) {
        if pulled.steps > self.job.steps {
            self.job = pulled;
        }
    }

    /// Counts sample weights for the next push.
    pub(crate) fn add_weights(&mut self, weights: &[f32]) {
        self.unpushed = self.unpushed.plus(JobProgress::of_weights(weights));
    }

    /// Returns this worker's weights, if the members of a round have no common mean yet.
    pub(crate) fn weights_to_share(&self) -> Option<JobProgress> {
        self.job.mean_weight().or(self.first_mean).is_none().then_some(self.unpushed)
    }

    pub(crate) fn set_first_mean(&mut self, mean: Option<f64>) {
        self.first_mean = mean;
    }

    /// Returns the divisor of the latest weights.
    ///
    /// The members of a round do not know each other's weights, so they use only earlier rounds.
    pub(crate) fn choose_divisor(&mut self, is_in_round: bool) -> f64 {
        let mean = if is_in_round {
            self.job.mean_weight().or(self.first_mean).or_else(|| self.unpushed.mean_weight())
        } else {
            self.job.plus(self.unpushed).mean_weight()
        };
        *self.divisor.insert(mean.unwrap_or(1.0))
    }

    /// Returns the last result of [`KnownProgress::choose_divisor`] since the last push.
    pub(crate) fn divisor(&self) -> Option<f64> {
        self.divisor
    }

    /// Counts a step that is about to be pushed, and returns what it adds. Shard 0 ignores a step
    /// that it has counted before a fault.
    pub(crate) fn push(&mut self, samples: u64, is_counted: bool) -> JobProgress {
        let added = JobProgress::of_step(samples).plus(std::mem::take(&mut self.unpushed));
        self.divisor = None;
        if !is_counted {
            self.job = self.job.plus(added);
        }
        self.has_overflowed = false;
        added
    }

    /// Undoes [`KnownProgress::push`] for a step that was skipped after all. Its weights count with
    /// the next push.
    pub(crate) fn take_back(&mut self, added: JobProgress, is_counted: bool) {
        self.unpushed = self.unpushed.plus(JobProgress { steps: 0, samples: 0, ..added });
        if !is_counted {
            self.job = JobProgress {
                samples: self.job.samples.saturating_sub(added.samples),
                steps: self.job.steps.saturating_sub(added.steps),
                weight: (self.job.weight - added.weight).max(0.0),
                weighted_samples: self.job.weighted_samples.saturating_sub(added.weighted_samples),
            };
        }
    }

    /// Records that another member's overflow has voided the last push. As on that member, its
    /// weights count with the next push, and so do the samples of a loop that `has_tasks`.
    pub(crate) fn retract(&mut self, added: JobProgress, has_tasks: bool) {
        let samples = if has_tasks { added.samples } else { 0 };
        self.unpushed = self.unpushed.plus(JobProgress { steps: 0, samples, ..added });
        self.has_overflowed = true;
    }

    pub(crate) fn has_overflowed(&self) -> bool {
        self.has_overflowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pull_that_missed_own_pushes_changes_nothing() {
        let mut known = KnownProgress::default();
        let first = known.push(4, false);
        known.push(3, false);
        known.push(9, true);
        known.catch_up(first);
        assert_eq!((known.job().steps, known.job().samples), (2, 7));
        known.catch_up(JobProgress { steps: 3, samples: 12, ..first });
        assert_eq!(known.job().samples, 12);
    }

    #[test]
    fn a_push_that_is_taken_back_leaves_only_its_weights() {
        let mut known = KnownProgress::default();
        let first = known.push(4, false);
        known.add_weights(&[2.0]);
        let skipped = known.push(3, false);
        known.take_back(skipped, false);
        assert_eq!(known.job(), first);
        assert_eq!(known.push(3, false), skipped);
    }

    fn divisor(known: &mut KnownProgress, weight: f32, is_in_round: bool) -> f64 {
        known.add_weights(&[weight]);
        known.choose_divisor(is_in_round)
    }

    #[test]
    fn a_round_divides_by_the_weights_of_earlier_rounds() {
        let mut known = KnownProgress::default();
        assert_eq!(divisor(&mut known, 0.0, true), 1.0);
        assert_eq!(known.weights_to_share(), Some(JobProgress::of_weights(&[0.0])));
        known.set_first_mean(Some(3.0));
        assert_eq!(known.weights_to_share(), None);
        assert_eq!(divisor(&mut known, 4.0, true), 3.0);
        assert_eq!(known.push(2, false).weight, 4.0);
        assert_eq!(divisor(&mut known, 8.0, true), 2.0);
        assert_eq!(divisor(&mut known, 8.0, false), 5.0);
    }
}
