//! Partitions keys by shard.

use std::ops::Range;

use downpour_core::id::ShardId;
use downpour_core::model::tensor_bytes::strictly_ascending;
use downpour_core::routing::{all_on, shard_of, shards_of};
use downpour_core::simd::prefetch::Prefetcher;
use downpour_proto::tensor::RowSelection;

use crate::Error;
use crate::layout::shared::Shared;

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

/// Maximum number of keys in a bucket of [`Arrangement::sort`] that an insertion sort may order.
const SAME_BUCKET_MAX: u32 = 32;
/// More buckets would not stay in the cache.
const BUCKETS_MAX: usize = 1 << 16;
/// The average number of keys per shard at which each shard's keys are checked in bulk.
const MANY_KEYS: usize = 64;
/// The step size of the search for the end of a shard's keys.
const STRIDE: usize = 16;

impl Arrangement {
    /// Sorts `keys` into this order and removes duplicates.
    pub fn arrange(self, keys: &mut Vec<u64>) {
        let (sorted, _) = self.sort(keys);
        keys.clear();
        keys.extend(sorted.into_iter().map(|(key, _)| key));
        keys.dedup();
    }

    /// Returns `keys` in this order, each with its position, and the start of each shard's keys,
    /// followed by the total.
    ///
    /// One counting sort by the shard and the highest bits leaves few uniformly distributed keys
    /// out of order. Skewed keys get a comparison sort within their shards.
    fn sort(self, keys: &[u64]) -> (Vec<(u64, u32)>, Vec<u32>) {
        let shards = self.shards as usize;
        let digit_bits = ((4 * keys.len()).min(BUCKETS_MAX) / shards).max(1).ilog2();
        let highest = keys.iter().fold(0, |all, key| all | key);
        let zeros = highest.leading_zeros() % u64::BITS;
        let mut buckets = shards_of(keys, self.salt, self.shards);
        let mut next = vec![0u32; shards << digit_bits];
        for (bucket, key) in buckets.iter_mut().zip(keys) {
            let digit = key << zeros >> u32::BITS >> (u32::BITS - digit_bits);
            *bucket = *bucket << digit_bits | digit as u32;
            next[*bucket as usize] += 1;
        }
        let is_skewed = next.iter().fold(0, |most, &count| count.max(most)) > SAME_BUCKET_MAX;
        exclusive_prefix_sum(&mut next);
        let starts = next.iter().copied().step_by(1 << digit_bits).chain([keys.len() as u32]);
        let starts = Vec::from_iter(starts);
        let mut sorted = vec![(0, 0); keys.len()];
        for ((&key, &bucket), position) in keys.iter().zip(&buckets).zip(0..) {
            let next = &mut next[bucket as usize];
            sorted[std::mem::replace(next, *next + 1) as usize] = (key, position);
        }
        for ends in starts.windows(2) {
            let own = &mut sorted[ends[0] as usize..ends[1] as usize];
            if is_skewed { own.sort_unstable_by_key(|&(key, _)| key) } else { insertion_sort(own) }
        }
        (sorted, starts)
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

/// Sorts keys that are nearly sorted.
#[inline]
fn insertion_sort(keys: &mut [(u64, u32)]) {
    for unsorted in 1..keys.len() {
        let mut at = unsorted;
        while at > 0 && keys[at - 1].0 > keys[at].0 {
            keys.swap(at - 1, at);
            at -= 1;
        }
    }
}

/// The distinct keys of one table in their [`Arrangement`], on their way into [`ArrangedKeys`].
#[derive(Debug)]
pub struct ArrangedTable {
    arrangement: Arrangement,
    sorted: Vec<(u64, u32)>,
    starts: Vec<u32>,
}

impl ArrangedTable {
    /// Arranges `keys`, which must be distinct. A server rejects a request that repeats one.
    #[must_use]
    pub fn new(arrangement: Arrangement, keys: &[u64]) -> Self {
        let (sorted, starts) = arrangement.sort(keys);
        Self { arrangement, sorted, starts }
    }

    /// Iterates over the arranged keys, each with the position that it had.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = (u64, u32)> + '_ {
        self.sorted.iter().copied()
    }
}

/// The arranged keys of several tables in one array. A pull or a push that is given these, and has
/// slices of that array for its keys, need not find their shards again.
#[derive(Debug, Default)]
pub struct ArrangedKeys {
    keys: Shared<u64>,
    /// For each table that has keys, the index of its first key, and the start of each shard.
    tables: Vec<(usize, Arrangement, Vec<u32>)>,
}

impl ArrangedKeys {
    /// Joins the keys of `tables`, in this order.
    #[must_use]
    pub fn new(tables: Vec<ArrangedTable>) -> Self {
        let mut keys = Vec::with_capacity(tables.iter().map(|table| table.sorted.len()).sum());
        let tables = tables.into_iter().filter(|table| !table.sorted.is_empty()).map(|table| {
            let first = keys.len();
            keys.extend(table.keys().map(|(key, _)| key));
            (first, table.arrangement, table.starts)
        });
        let tables = tables.collect();
        Self { keys: keys.into(), tables }
    }

    /// Returns the keys of all tables.
    #[must_use]
    pub fn all(&self) -> &Shared<u64> {
        &self.keys
    }

    /// Returns true if the table whose keys are this `range` of all has `key`.
    #[must_use]
    pub fn contains(&self, range: Range<usize>, key: u64) -> bool {
        let found = self.tables.binary_search_by_key(&range.start, |(first, ..)| *first);
        found.ok().filter(|_| !range.is_empty()).is_some_and(|at| {
            let (_, arrangement, starts) = &self.tables[at];
            let shard = arrangement.shard_index(key) as usize;
            self.keys[range][starts[shard] as usize..starts[shard + 1] as usize].contains(&key)
        })
    }

    /// Returns the start of each shard, if `keys` are the very memory of one of these tables.
    fn starts(&self, keys: &[u64], arrangement: Arrangement) -> Option<&[u32]> {
        let first = keys.as_ptr().addr().checked_sub(self.keys.as_ptr().addr())? / size_of::<u64>();
        let at = self.tables.binary_search_by_key(&first, |(first, ..)| *first).ok()?;
        let (_, own, starts) = &self.tables[at];
        (*own == arrangement && starts.last() == Some(&(keys.len() as u32))).then_some(starts)
    }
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
    /// Like [`Partition::new`], but without a look at the keys if they are among the `known` ones.
    pub(crate) fn among(
        known: Option<&ArrangedKeys>,
        keys: &[u64],
        arrangement: Arrangement,
    ) -> Result<Self, Error> {
        match known.and_then(|known| known.starts(keys, arrangement)) {
            Some(starts) => Ok(Partition { order: None, starts: starts.into() }),
            None => Self::new(keys, arrangement),
        }
    }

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
        let (sorted, starts) = arrangement.sort(keys);
        if let Some(pair) = sorted.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            return Err(Error::invalid("keys", format!("key {} appears twice", pair[0].0)));
        }
        let order = sorted.into_iter().map(|(_, position)| position).collect();
        Ok(Partition { order: Some(order), starts })
    }

    /// Returns true if each shard's keys are contiguous in the input.
    pub(crate) fn arranged(&self) -> bool {
        self.order.is_none()
    }

    /// Returns the positions of one shard's keys.
    #[inline]
    pub(crate) fn on(&self, shard: ShardId) -> RowSelection<'_> {
        let at = shard.0 as usize;
        let range = self.starts[at] as usize..self.starts[at + 1] as usize;
        match &self.order {
            Some(order) => RowSelection::At(&order[range]),
            None => RowSelection::Range(range),
        }
    }
}

/// Prefetches the start of a range of rows that have `dim` elements each. A pack has a short range
/// of each table, whose copies would otherwise wait for memory in turn.
#[inline]
pub(crate) fn prefetch_start<T>(matrix: &[T], dim: usize, selection: &RowSelection<'_>) {
    /// The CPU follows a longer range by itself.
    const BYTES_MAX: usize = 512;
    if let RowSelection::Range(rows) = selection {
        let count = (rows.len() * dim).min(BYTES_MAX / size_of::<T>());
        Prefetcher::best().range(matrix.as_ptr().wrapping_add(rows.start * dim), count);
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
    fn only_the_whole_memory_of_an_arranged_table_is_known() {
        let arrangement = Arrangement { salt: 5, shards: 3 };
        let tables =
            [&[9, 4, 7][..], &[], &[1, 2]].map(|keys| ArrangedTable::new(arrangement, keys));
        let known = ArrangedKeys::new(tables.into());
        let all = known.all();
        for own in [&all[..3], &all[3..]] {
            assert_eq!(known.starts(own, arrangement), arrangement.starts(own).as_deref());
            assert_eq!(known.starts(own, Arrangement { shards: 4, ..arrangement }), None);
            assert_eq!(known.starts(&own[1..], arrangement), None);
            assert_eq!(known.starts(&own[..1], arrangement), None);
            assert_eq!(known.starts(&Vec::from(own), arrangement), None);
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
