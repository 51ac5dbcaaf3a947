//! Limits concurrent promotions. A push spans all shards, so it stalls while any of them changes
//! primary. The leader enforces this rate, and clients extend their timeouts to match.

use std::time::Duration;

/// The interval between batches of promotions.
pub const BATCH_INTERVAL: Duration = Duration::from_millis(250);
/// The default number of promotions per batch. They run concurrently, so pushes stall once.
const BATCH_SIZE_MIN: usize = 16;
/// Maximum number of batches per request. Larger requests use larger batches.
const BATCHES_MAX: usize = 20;

/// Returns the batch size for a request with `promotions` promotions.
#[must_use]
pub fn batch_size(promotions: usize) -> usize {
    BATCH_SIZE_MIN.max(promotions.div_ceil(BATCHES_MAX))
}

/// Returns how long `promotions` promotions take.
#[must_use]
pub fn duration(promotions: usize) -> Duration {
    BATCH_INTERVAL * promotions.div_ceil(batch_size(promotions)) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn promotions_use_small_batches_but_at_most_twenty() {
        assert_eq!([0, 320, 321, 400].map(batch_size), [16, 16, 17, 20], "at most twenty batches");
        assert_eq!(
            [0, 1, 33, 320, 400].map(duration),
            [0, 1, 3, 20, 20].map(|turns| BATCH_INTERVAL * turns)
        );
    }
}
