//! Retry delays.

use std::time::Duration;

use downpour_core::hash::mix64;

/// Capped exponential backoff. The jitter is a pure function of the seed and the attempt, so
/// clients differ from each other but each is reproducible.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    pub(crate) first: Duration,
    pub(crate) max: Duration,
}

impl Backoff {
    /// Returns the delay before retry `attempt` (from 0): between 50% and 100% of the exponential
    /// delay.
    pub(crate) fn delay(self, seed: u64, attempt: u32) -> Duration {
        let full = self.first.saturating_mul(1 << attempt.min(20)).min(self.max);
        let jitter = (mix64(seed ^ u64::from(attempt).rotate_left(32)) >> 40) as f64;
        full.mul_f64(0.5 + jitter / f64::from(1 << 25))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_cap_with_seeded_jitter() {
        let backoff = Backoff { first: Duration::from_millis(2), max: Duration::from_millis(100) };
        for attempt in 0..64 {
            let full = Duration::from_millis(2 << attempt.min(20)).min(backoff.max);
            let wait = backoff.delay(7, attempt);
            assert!(wait >= full / 2 && wait <= full, "{attempt}: {wait:?}");
        }
        assert_ne!(backoff.delay(1, 5), backoff.delay(2, 5));
    }
}
