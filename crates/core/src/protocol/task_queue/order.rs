//! The order of the tasks in an epoch, as a permutation computed on demand.

use crate::hash::mix64;

/// Maps positions in an epoch to tasks. The mapping depends only on the task count, the seed and
/// the epoch, and is the same on every machine.
///
/// It is a Feistel network over the smallest even number of bits that covers all tasks.
/// Out-of-range results are permuted again ("cycle walking": Black and Rogaway, "Ciphers with
/// arbitrary finite domains", 2002), which takes fewer than four iterations on average.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskOrder {
    tasks: u32,
    /// The permutation key, or `None` for dataset order.
    key: Option<u64>,
    half_bits: u32,
}

const ROUNDS: u64 = 6;

impl TaskOrder {
    /// Creates the order of `tasks` tasks for an epoch. Without a seed, tasks stay in dataset
    /// order.
    #[must_use]
    pub fn new(tasks: u32, seed: Option<u64>, epoch: u64) -> Self {
        let bits = u32::BITS - tasks.saturating_sub(1).leading_zeros();
        let key = seed.map(|seed| mix64(mix64(seed.wrapping_add(GOLDEN)) ^ epoch.wrapping_add(1)));
        TaskOrder { tasks, key, half_bits: bits.div_ceil(2).max(1) }
    }

    /// Returns the task at `position`, which must be less than the number of tasks.
    #[must_use]
    pub fn task(&self, position: u32) -> u32 {
        let Some(key) = self.key else { return position };
        let mut at = u64::from(position);
        loop {
            at = self.permute(key, at);
            if at < u64::from(self.tasks) {
                return at as u32;
            }
        }
    }

    fn permute(&self, key: u64, at: u64) -> u64 {
        let mask = (1 << self.half_bits) - 1;
        let mut left = at >> self.half_bits;
        let mut right = at & mask;
        for round in 1..=ROUNDS {
            let mixed = mix64(key ^ mix64(right.wrapping_add(round.wrapping_mul(GOLDEN))));
            (left, right) = (right, left ^ (mixed & mask));
        }
        left << self.half_bits | right
    }
}

/// 2^64 divided by the golden ratio.
const GOLDEN: u64 = 0x9E37_79B9_7F4A_7C15;

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn each_task_has_one_position(tasks in 1u32..3000, seed: u64, epoch: u64) {
            let order = TaskOrder::new(tasks, Some(seed), epoch);
            let mut seen: Vec<u32> = (0..tasks).map(|position| order.task(position)).collect();
            seen.sort_unstable();
            prop_assert_eq!(seen, (0..tasks).collect::<Vec<_>>());
        }
    }

    #[test]
    fn order_depends_on_seed_and_epoch() {
        let order = |seed, epoch| {
            let order = TaskOrder::new(1000, seed, epoch);
            (0..1000).map(|position| order.task(position)).collect::<Vec<u32>>()
        };
        assert_eq!(order(None, 3), (0..1000).collect::<Vec<_>>());
        assert_eq!(order(Some(1), 0), order(Some(1), 0));
        assert_ne!(order(Some(1), 0), order(Some(1), 1));
        assert_ne!(order(Some(1), 0), order(Some(2), 0));
        // A random permutation has one fixed point and one consecutive pair on average.
        let mixed = order(Some(1), 0);
        let fixed = mixed.iter().zip(0..).filter(|(task, position)| *task == position).count();
        let consecutive = mixed.windows(2).filter(|pair| pair[0] + 1 == pair[1]).count();
        assert!(fixed < 8 && consecutive < 8, "{fixed} {consecutive}");
    }

    #[test]
    fn order_is_stable_across_versions() {
        let order = TaskOrder::new(10, Some(7), 1);
        let order: Vec<u32> = (0..10).map(|position| order.task(position)).collect();
        assert_eq!(order, [0, 7, 2, 5, 3, 4, 8, 9, 1, 6]);
    }
}
