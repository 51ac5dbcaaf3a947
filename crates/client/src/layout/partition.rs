//! Partitions keys by shard.

use std::ops::Range;

use downpour_core::id::ShardId;
use downpour_core::model::tensor_bytes::strictly_ascending;
use downpour_core::routing::{all_on, shard_of, shards_of};
use downpour_core::simd::instruction_set::InstructionSet;
use downpour_proto::tensor::RowSelection;

use crate::Error;

/// The order of a table's keys that groups them by shard, ascending within each shard.
///
/// Pulls and pushes accept keys in any order, but in this one each shard's rows are copied
/// contiguously. In any other order the rows are gathered from scattered memory, which dominates
/// the client's cost for large batches, and keys that are not ascending must be sorted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrangement {
    /// The routing salt of the table's group
    /// ([`downpour_core::model::spec::VariableSpec::routing_salt`]).
    pub salt: u64,
    /// The number of shards in the job.
    pub shards: u32,
}

/// Maximum number of high key bits that [`Arrangement::arrange`] radix-sorts by.
const DIGIT_BITS_MAX: u32 = 11;
/// Maximum number of keys per shard that may share a radix digit. Such keys are ordered by
/// insertion sort.
const SAME_DIGIT_MAX: u32 = 32;
/// The number of keys per loop iteration. The compiler does not unroll loops that may panic, and
/// loop overhead is a quarter of the time here.
const UNROLLED: usize = 4;
/// The average number of keys per shard at which each shard's keys are checked in bulk.
const MANY_KEYS: usize = 64;
/// The step size of the search for the end of a shard's keys.
const STRIDE: usize = 16;

impl Arrangement {
    /// Sorts `keys` into this order and removes duplicates.
    ///
    /// Uses two radix sort passes, by the highest bits and then by shard, which leaves few
    /// uniformly distributed keys out of order. Skewed keys get a comparison sort instead of the
    /// first pass.
    pub fn arrange(self, keys: &mut Vec<u64>) {
        let count = InstructionSet::best().run(
            #[inline(always)]
            || self.sort(keys),
        );
        keys.truncate(count);
    }

    /// Moves the arranged, unique keys to the front and returns their count.
    #[inline(always)]
    fn sort(self, keys: &mut [u64]) -> usize {
        let digit_bits = keys.len().max(2).ilog2().min(DIGIT_BITS_MAX);
        let highest = keys.iter().fold(0, |all, key| all | key);
        let shift = (u64::BITS - highest.leading_zeros()).saturating_sub(digit_bits);
        let digit = |key: u64| (key >> shift) as usize;
        let mut digits = vec![0u32; 1 << digit_bits];
        count(keys, digit, &mut digits);
        let same_max = SAME_DIGIT_MAX.saturating_mul(self.shards);
        let mut sorted = vec![0; keys.len()];
        if digits.iter().fold(0, |most, &count| count.max(most)) > same_max {
            sorted.copy_from_slice(keys);
            sorted.sort_unstable();
        } else {
            exclusive_prefix_sum(&mut digits);
            scatter(keys, keys, digit, &mut sorted, &mut digits);
        }
        let mut starts = vec![0u32; self.shards as usize + 1];
        let shard_ids = shards_of(&sorted, self.salt, self.shards);
        count(&shard_ids, |shard_id| shard_id as usize, &mut starts);
        exclusive_prefix_sum(&mut starts);
        scatter(&sorted, &shard_ids, |shard_id| shard_id as usize, keys, &mut starts.clone());
        let mut end = 0;
        for shard in starts.windows(2) {
            end = insertion_sort(keys, shard[0] as usize..shard[1] as usize, end);
        }
        end
    }

    fn shard_index(self, key: u64) -> u32 {
        shard_of(key, self.salt, self.shards).0
    }

    /// Returns the start offset of each shard's keys, followed by the total, or `None` if the keys
    /// are not arranged.
    fn starts(self, keys: &[u64]) -> Option<Vec<u32>> {
        if cfg!(target_endian = "little") && keys.len() >= MANY_KEYS * self.shards as usize {
            return self.starts_of_many(keys);
        }
        // Avoid branching on shard boundaries, which are unpredictable with a few dozen keys per
        // shard.
        let shard_ids = shards_of(keys, self.salt, self.shards);
        let mut starts = vec![0; self.shards as usize + 1];
        let mut arranged = true;
        for (shard_ids, keys) in shard_ids.windows(2).zip(keys.windows(2)) {
            arranged &= shard_ids[0] + u32::from(keys[0] >= keys[1]) <= shard_ids[1];
        }
        for (end, &shard_id) in (1..).zip(&shard_ids) {
            starts[shard_id as usize + 1] = end;
        }
        let mut end = 0;
        for start in &mut starts {
            end = end.max(*start);
            *start = end;
        }
        arranged.then_some(starts)
    }

    /// Like `starts`, for many keys: searches for the end of each shard, then validates its keys in
    /// bulk.
    fn starts_of_many(self, keys: &[u64]) -> Option<Vec<u32>> {
        let mut starts = Vec::with_capacity(self.shards as usize + 1);
        let mut rest = keys;
        starts.push(0);
        for shard in 0..self.shards {
            let here = |key: &&u64| self.shard_index(**key) == shard;
            let strides = rest.iter().skip(STRIDE).step_by(STRIDE).take_while(here).count();
            let count = strides * STRIDE + rest[strides * STRIDE..].iter().take_while(here).count();
            let own = bytemuck::cast_slice(rest.split_off(..count)?);
            if !strictly_ascending(own) || !all_on(ShardId(shard), own, self.salt, self.shards) {
                return None;
            }
            starts.push((keys.len() - rest.len()) as u32);
        }
        rest.is_empty().then_some(starts)
    }
}

/// Replaces the counts with their exclusive prefix sums.
fn exclusive_prefix_sum(counts: &mut [u32]) {
    let mut sum = 0;
    for count in counts {
        sum += std::mem::replace(count, sum);
    }
}

/// Adds the number of items in each class to `counts`.
#[inline(always)]
fn count<T: Copy>(items: &[T], class: impl Fn(T) -> usize, counts: &mut [u32]) {
    let mut count = |items: &[T]| items.iter().for_each(|&item| counts[class(item)] += 1);
    let (groups, rest) = items.as_chunks::<UNROLLED>();
    for group in groups {
        count(group);
    }
    count(rest);
}

/// Performs the scatter step of a stable counting sort: copies each key to the next free position
/// of its class.
#[inline(always)]
fn scatter<T: Copy>(
    keys: &[u64],
    items: &[T],
    class: impl Fn(T) -> usize,
    to: &mut [u64],
    starts: &mut [u32],
) {
    let mut scatter = |key: u64, item: T| {
        let next = &mut starts[class(item)];
        to[std::mem::replace(next, *next + 1) as usize] = key;
    };
    let keys = keys.as_chunks::<UNROLLED>();
    let items = items.as_chunks::<UNROLLED>();
    for (keys, items) in keys.0.iter().zip(items.0) {
        for at in 0..UNROLLED {
            scatter(keys[at], items[at]);
        }
    }
    for (&key, &item) in keys.1.iter().zip(items.1) {
        scatter(key, item);
    }
}

/// Insertion-sorts and deduplicates the nearly sorted keys of a shard, moving them down to index
/// `first`. Returns the end index.
fn insertion_sort(keys: &mut [u64], mut shard: Range<usize>, first: usize) -> usize {
    let Some(mut last) = shard.next().map(|at| keys[at]) else { return first };
    keys[first] = last;
    let mut end = first + 1;
    for at in shard {
        let key = keys[at];
        if key >= last {
            // Write unconditionally, because a branch on duplicates would be unpredictable.
            keys[end] = key;
            end += usize::from(key > last);
            last = key;
            continue;
        }
        let position = end - keys[first..end].iter().rev().take_while(|&&one| one >= key).count();
        if keys[position] != key {
            keys.copy_within(position..end, position + 1);
            keys[position] = key;
            end += 1;
        }
    }
    end
}

/// The positions of each shard's keys, in ascending key order.
#[derive(Debug)]
pub(crate) struct Partition {
    /// The key positions grouped by shard, or `None` if the keys are already arranged.
    order: Option<Vec<u32>>,
    /// Shard `s` owns the range `starts[s]..starts[s + 1]`.
    starts: Vec<u32>,
}

impl Partition {
    /// Partitions `keys` by shard.
    ///
    /// # Errors
    /// Fails if a key appears twice.
    pub(crate) fn new(keys: &[u64], arrangement: Arrangement) -> Result<Self, Error> {
        if u32::try_from(keys.len()).is_err() {
            return Err(Error::invalid(
                "keys",
                format!("{} keys are too many for one request", keys.len()),
            ));
        }
        if let Some(starts) = arrangement.starts(keys) {
            return Ok(Partition { order: None, starts });
        }
        let shard_ids = shards_of(keys, arrangement.salt, arrangement.shards);
        // Counts are offset by two, so that after summing, `starts[s + 1]` is the start of shard
        // `s`.
        let mut starts = vec![0u32; arrangement.shards as usize + 2];
        for &shard_id in &shard_ids {
            starts[shard_id as usize + 2] += 1;
        }
        for shard in 2..starts.len() {
            starts[shard] += starts[shard - 1];
        }
        let ascending = || keys.windows(2).all(|pair| pair[0] < pair[1]);
        let order = if ascending() {
            // A stable counting sort keeps each shard's keys in ascending order.
            let mut order = vec![0; keys.len()];
            let mut cursors = starts[1..].to_vec();
            for (position, &shard_id) in (0u32..).zip(&shard_ids) {
                let cursor = &mut cursors[shard_id as usize];
                order[*cursor as usize] = position;
                *cursor += 1;
            }
            order
        } else {
            let key = |at: u32| keys[at as usize];
            let mut order: Vec<u32> = (0..keys.len() as u32).collect();
            order.sort_unstable_by_key(|&at| (shard_ids[at as usize], key(at)));
            if let Some(pair) = order.windows(2).find(|pair| key(pair[0]) == key(pair[1])) {
                return Err(Error::invalid("keys", format!("key {} appears twice", key(pair[0]))));
            }
            order
        };
        starts.remove(0);
        Ok(Partition { order: Some(order), starts })
    }

    /// Returns true if each shard's keys are contiguous in the input.
    pub(crate) fn arranged(&self) -> bool {
        self.order.is_none()
    }

    /// Returns the positions of one shard's keys.
    pub(crate) fn on(&self, shard: ShardId) -> RowSelection<'_> {
        let at = shard.0 as usize;
        let range = self.starts[at] as usize..self.starts[at + 1] as usize;
        match &self.order {
            Some(order) => RowSelection::At(&order[range]),
            None => RowSelection::Range(range),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::BytesMut;
    use downpour_core::hash::mix64;
    use downpour_proto::tensor::put_keys_at;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn partition_sorts_keys_by_shard_for_any_input_order(
            keys: std::collections::BTreeSet<u64>, salt: u64, shards in 1u32..100,
        ) {
            let arrangement = Arrangement { salt, shards };
            let ascending: Vec<u64> = keys.into_iter().collect();
            let mut expected = ascending.clone();
            expected.sort_by_key(|&key| (shard_of(key, salt, shards), key));
            let descending: Vec<u64> = ascending.iter().rev().copied().collect();
            let mut arranged = [&descending[..], &ascending].concat();
            arrangement.arrange(&mut arranged);
            prop_assert_eq!(&arranged, &expected);
            for keys in [ascending, descending, arranged] {
                let partition = Partition::new(&keys, arrangement).unwrap();
                let mut partitioned = Vec::new();
                for shard in (0..shards).map(ShardId) {
                    let here: Vec<u64> = match partition.on(shard) {
                        RowSelection::Range(range) => keys[range].to_vec(),
                        RowSelection::At(positions) => positions.iter().map(|&at| keys[at as usize]).collect(),
                    };
                    prop_assert!(here.windows(2).all(|pair| pair[0] < pair[1]));
                    prop_assert!(here.iter().all(|&key| shard_of(key, salt, shards) == shard));
                    let raw: Vec<u8> = here.iter().flat_map(|key| key.to_le_bytes()).collect();
                    let half = here.len() / 2;
                    let mut sent = BytesMut::new();
                    for part in [0..half, half..here.len()] {
                        put_keys_at(&mut sent, &keys, &partition.on(shard).part(part));
                    }
                    prop_assert_eq!(sent.to_vec(), raw);
                    partitioned.extend(here);
                }
                prop_assert_eq!(&partitioned, &expected);
            }
        }
    }

    #[test]
    fn keys_of_any_distribution_are_arranged() {
        let mixed = |key: u64| mix64(key % 20_000);
        let clustered = |key: u64| if key == 7 { u64::MAX } else { mixed(key) >> 40 };
        for spread in [&mixed as &dyn Fn(u64) -> u64, &clustered, &|key| key, &|_| 3] {
            let keys: Vec<u64> = (0..30_000).map(spread).collect();
            for shards in [1, 64] {
                let arrangement = Arrangement { salt: 5, shards };
                let mut arranged = keys.clone();
                let mut expected = keys.clone();
                arrangement.arrange(&mut arranged);
                expected.sort_unstable_by_key(|&key| (arrangement.shard_index(key), key));
                expected.dedup();
                assert!(arranged == expected);
            }
        }
    }

    #[test]
    fn misplaced_or_duplicate_key_is_detected_among_many() {
        let arrangement = Arrangement { salt: 5, shards: 3 };
        let mut keys: Vec<u64> = (0..4 * MANY_KEYS as u64).map(mix64).collect();
        arrangement.arrange(&mut keys);
        let before =
            |shard| keys.iter().filter(|&&key| arrangement.shard_index(key) < shard).count() as u32;
        assert_eq!(arrangement.starts(&keys), Some((0..=3).map(before).collect()));
        for at in 1..keys.len() {
            // The last candidate is in ascending order but may belong to another shard.
            for wrong in [keys[at - 1], keys[0], keys[at] + 1] {
                let mut keys = keys.clone();
                keys[at] = wrong;
                let in_order = keys.is_sorted_by(|&a, &b| {
                    (arrangement.shard_index(a), a) < (arrangement.shard_index(b), b)
                });
                assert_eq!(arrangement.starts(&keys).is_some(), in_order, "{wrong} at {at}");
            }
        }
    }

    #[test]
    fn duplicate_key_is_named_in_the_error() {
        for keys in [[1, 3, 3], [3, 1, 3]] {
            let error = Partition::new(&keys, Arrangement { salt: 0, shards: 4 }).unwrap_err();
            assert_eq!(error.to_string(), "keys: key 3 appears twice");
        }
    }
}
