//! Decides which checkpoints are full, and which older ones stay.

use std::collections::{BTreeMap, BTreeSet};

/// The longest chain that a job writes by default. A restore reads a file per shard from each link.
const CHAIN_DEFAULT_MAX: usize = 128;
/// A minute, an hour and a day, in milliseconds.
const PERIODS_MS: [u64; 3] = [60_000, 3_600_000, 86_400_000];
/// The number of periods of each length that keep a checkpoint. With three, one of these is always
/// at least a whole period old.
const KEPT_PERIODS: usize = 3;

/// Returns true if the next checkpoint should be full. `chain_bytes` has the sizes of the last full
/// one and of the increments since.
#[must_use]
pub fn is_full_due(chain_bytes: &[u64]) -> bool {
    let Some((&full, increments)) = chain_bytes.split_first() else { return true };
    chain_bytes.len() >= CHAIN_DEFAULT_MAX
        || increments.iter().copied().fold(0, u64::saturating_add) > full
}

/// Chooses older checkpoints at growing distances, and returns their times. `checkpoints` has the
/// time and the number of bases of each. A period keeps its first one with the fewest bases.
pub(crate) fn restore_points(checkpoints: &[(u64, usize)]) -> BTreeSet<u64> {
    let mut kept = BTreeSet::new();
    for period_ms in PERIODS_MS {
        let mut periods = BTreeMap::new();
        for &(created_ms, bases) in checkpoints {
            let best = periods.entry(created_ms / period_ms).or_insert((bases, created_ms));
            *best = (bases, created_ms).min(*best);
        }
        let latest = periods.into_values().rev().take(KEPT_PERIODS);
        kept.extend(latest.map(|(_, created_ms)| created_ms));
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_checkpoint_follows_a_heavy_or_long_chain() {
        assert!(!is_full_due(&[100, 60, 40]));
        assert!(is_full_due(&[100, 60, 41]));
        assert!(!is_full_due(&[0; CHAIN_DEFAULT_MAX - 1]));
        assert!(is_full_due(&[0; CHAIN_DEFAULT_MAX]));
    }

    #[test]
    fn a_checkpoint_of_each_age_survives_repeated_retention() {
        let mut checkpoints = Vec::new();
        for (now_ms, index) in (0..4 * PERIODS_MS[2]).step_by(47_000).zip(0..) {
            checkpoints.push((now_ms, index % CHAIN_DEFAULT_MAX));
            let kept = restore_points(&checkpoints);
            checkpoints.retain(|(created_ms, _)| kept.contains(created_ms));
            assert!(kept.len() <= 9);
            for period_ms in PERIODS_MS.into_iter().filter(|&period_ms| period_ms <= now_ms) {
                let ages = period_ms..3 * period_ms;
                assert!(kept.iter().any(|created_ms| ages.contains(&(now_ms - created_ms))));
            }
        }
    }
}
