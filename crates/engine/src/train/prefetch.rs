//! Chooses how many batches to pull ahead of the caller. Pure: the caller supplies the times.
//!
//! Parameters that wait in a queue only get older, so the pipeline pulls just far enough ahead to
//! cover the latency of a pull.

use std::collections::VecDeque;
use std::time::Duration;

/// The number of recent steps that the estimate is based on.
const HISTORY: usize = 15;
/// Headroom for pulls that are slower, and steps that are faster, than the median.
const MARGIN: f64 = 1.5;

/// The recent pull latencies and compute times of a training loop.
#[derive(Debug, Default)]
pub(super) struct Prefetch {
    /// The latency of each step's pull, and the caller's time for the step before it.
    recent: VecDeque<[Duration; 2]>,
}

impl Prefetch {
    /// Records the time to load one batch, and the time that the caller spent on one step.
    pub(super) fn observe(&mut self, pull: Duration, compute: Duration) {
        if self.recent.len() == HISTORY {
            self.recent.pop_front();
        }
        self.recent.push_back([pull, compute]);
    }

    /// Returns the number of batches to pull ahead, which is at least 1, or `None` before the first
    /// measurement. Medians ignore single outliers, such as a failover or a validation run.
    pub(super) fn batches(&self) -> Option<usize> {
        let median = |kind: usize| {
            let mut times: Vec<Duration> = self.recent.iter().map(|times| times[kind]).collect();
            times.sort_unstable();
            times.get(times.len() / 2).map(Duration::as_secs_f64)
        };
        let batches = MARGIN * median(0)? / median(1)?.max(1e-9);
        Some((batches.ceil() as usize).max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefetch_follows_the_latency_and_ignores_outliers() {
        let mut prefetch = Prefetch::default();
        assert_eq!(prefetch.batches(), None);
        let mut after = |steps, pull_ms, compute_ms| {
            for _ in 0..steps {
                prefetch.observe(Duration::from_millis(pull_ms), Duration::from_millis(compute_ms));
            }
            prefetch.batches()
        };
        assert_eq!(after(HISTORY, 1, 8), Some(1));
        assert_eq!(after(2, 3000, 8), Some(1), "a failover");
        assert_eq!(after(HISTORY, 20, 8), Some(4));
        assert_eq!(after(1, 20, 60_000), Some(4), "a validation run");
        assert_eq!(after(HISTORY, 0, 0), Some(1));
    }
}
