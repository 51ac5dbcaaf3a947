//! Keys dealt to shards.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use downpour_core::id::ShardId;
use downpour_core::instruction_set::InstructionSet;
use downpour_core::routing::{all_on, shard_of, shards_of};
use downpour_core::tensor_bytes::all_rise;
use downpour_proto::tensor::{KEY_BYTES, Places, put_keys_at};

use crate::Error;

/// The order of a table's keys in which those of one shard are neighbours. Keys of a pull or a push may come in any order; in this one rows are copied shard by shard as they lie.
/// In another they are gathered from all over memory, which for large batches costs more than all else that a client does; keys that do not even rise are sorted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrangement {
    /// Of the table's group ([`downpour_core::spec::VariableSpec::routing_salt`]).
    pub salt: u64,
    /// Of the job.
    pub shards: u32,
}

/// Bits of a key, at most, that [`Arrangement::arrange`] sorts by.
const DIGIT_BITS_MAX: u32 = 11;
/// Keys of a shard that may share them: these are put right one by one.
const SAME_DIGIT_MAX: u32 = 32;
/// Keys for one turn of a loop. The compiler unrolls none that may panic, and counting turns is a quarter of these.
const UNROLLED: usize = 4;
/// Keys of a shard, on average, from which on they are checked together.
const MANY_KEYS: usize = 64;
/// Their end is looked for in steps of so many.
const STRIDE: usize = 16;

impl Arrangement {
    /// Puts keys into this order, each once.
    ///
    /// Two passes of a radix sort: by the highest bits, then by shard. Of evenly spread keys that leaves few out of place; others are sorted before.
    pub fn arrange(self, keys: &mut Vec<u64>) {
        let count = InstructionSet::best().run(
            #[inline(always)]
            || self.sort(keys),
        );
        keys.truncate(count);
    }

    /// Moves the arranged keys to the front, and says how many they are.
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
            sum_before(&mut digits);
            deal(keys, keys, digit, &mut sorted, &mut digits);
        }
        let mut starts = vec![0u32; self.shards as usize + 1];
        let homes = shards_of(&sorted, self.salt, self.shards);
        count(&homes, |home| home as usize, &mut starts);
        sum_before(&mut starts);
        deal(&sorted, &homes, |home| home as usize, keys, &mut starts.clone());
        let mut end = 0;
        for shard in starts.windows(2) {
            end = settle(keys, shard[0] as usize..shard[1] as usize, end);
        }
        end
    }

    fn home(self, key: u64) -> u32 {
        shard_of(key, self.salt, self.shards).0
    }

    /// Where the keys of each shard begin, and where those of the last one end; nothing unless they are arranged.
    fn starts(self, keys: &[u64]) -> Option<Vec<u32>> {
        if cfg!(target_endian = "little") && keys.len() >= MANY_KEYS * self.shards as usize {
            return self.starts_of_many(keys);
        }
        // No branch depends on where a shard ends: after some ten keys, no processor foresees it.
        let homes = shards_of(keys, self.salt, self.shards);
        let (mut starts, mut arranged) = (vec![0; self.shards as usize + 1], true);
        for (homes, keys) in homes.windows(2).zip(keys.windows(2)) {
            arranged &= homes[0] + u32::from(keys[0] >= keys[1]) <= homes[1];
        }
        for (end, &home) in (1..).zip(&homes) {
            starts[home as usize + 1] = end;
        }
        let mut end = 0;
        for start in &mut starts {
            end = end.max(*start);
            *start = end;
        }
        arranged.then_some(starts)
    }

    /// The same by looking for where each shard would end, and then at all its keys at once.
    fn starts_of_many(self, keys: &[u64]) -> Option<Vec<u32>> {
        let (mut starts, mut rest) = (Vec::with_capacity(self.shards as usize + 1), keys);
        starts.push(0);
        for shard in 0..self.shards {
            let here = |key: &&u64| self.home(**key) == shard;
            let strides = rest.iter().skip(STRIDE).step_by(STRIDE).take_while(here).count();
            let count = strides * STRIDE + rest[strides * STRIDE..].iter().take_while(here).count();
            let own = bytemuck::cast_slice(rest.split_off(..count)?);
            if !all_rise(own) || !all_on(ShardId(shard), own, self.salt, self.shards) {
                return None;
            }
            starts.push((keys.len() - rest.len()) as u32);
        }
        rest.is_empty().then_some(starts)
    }
}

/// Replaces each count by the sum of those before it.
fn sum_before(counts: &mut [u32]) {
    let mut sum = 0;
    for count in counts {
        sum += std::mem::replace(count, sum);
    }
}

/// Adds how many marks each class has.
#[inline(always)]
fn count<T: Copy>(marks: &[T], class: impl Fn(T) -> usize, counts: &mut [u32]) {
    let mut count = |marks: &[T]| marks.iter().for_each(|&mark| counts[class(mark)] += 1);
    let (groups, rest) = marks.as_chunks::<UNROLLED>();
    for group in groups {
        count(group);
    }
    count(rest);
}

/// Copies keys, in their order, to where those begin whose mark has the same class.
#[inline(always)]
fn deal<T: Copy>(
    keys: &[u64],
    marks: &[T],
    class: impl Fn(T) -> usize,
    to: &mut [u64],
    starts: &mut [u32],
) {
    let mut deal = |key: u64, mark: T| {
        let next = &mut starts[class(mark)];
        to[std::mem::replace(next, *next + 1) as usize] = key;
    };
    let (keys, marks) = (keys.as_chunks::<UNROLLED>(), marks.as_chunks::<UNROLLED>());
    for (keys, marks) in keys.0.iter().zip(marks.0) {
        for at in 0..UNROLLED {
            deal(keys[at], marks[at]);
        }
    }
    for (&key, &mark) in keys.1.iter().zip(marks.1) {
        deal(key, mark);
    }
}

/// Moves the keys of a shard, nearly all of which rise, down to `first`, rising and each once. Returns where they end.
fn settle(keys: &mut [u64], mut shard: Range<usize>, first: usize) -> usize {
    let Some(mut last) = shard.next().map(|at| keys[at]) else { return first };
    keys[first] = last;
    let mut end = first + 1;
    for at in shard {
        let key = keys[at];
        if key >= last {
            // Written in any case: no processor foresees which keys come again.
            keys[end] = key;
            end += usize::from(key > last);
            last = key;
            continue;
        }
        let place = end - keys[first..end].iter().rev().take_while(|&&one| one >= key).count();
        if keys[place] != key {
            keys.copy_within(place..end, place + 1);
            keys[place] = key;
            end += 1;
        }
    }
    end
}

/// Where the keys of each shard are, rising within each.
#[derive(Debug)]
pub(crate) struct Partition {
    /// Positions, shard after shard; nothing where the keys are arranged.
    order: Option<Vec<u32>>,
    /// Those from `starts[s]` to `starts[s + 1]` belong to shard s.
    starts: Vec<u32>,
    /// As they travel, shard after shard: one copy of all costs less than one for each shard.
    keys: Bytes,
}

impl Partition {
    /// Deals keys.
    ///
    /// # Errors
    /// One is there twice.
    pub(crate) fn new(keys: &[u64], arrangement: Arrangement) -> Result<Self, Error> {
        if u32::try_from(keys.len()).is_err() {
            return Err(Error::invalid("keys", format!("{} are too many", keys.len())));
        }
        if let Some(starts) = arrangement.starts(keys) {
            return Ok(Partition::with_keys(keys, None, starts));
        }
        let homes = shards_of(keys, arrangement.salt, arrangement.shards);
        // Counted two to the right and summed: `starts[s + 1]` is where shard s begins.
        let mut starts = vec![0u32; arrangement.shards as usize + 2];
        for &home in &homes {
            starts[home as usize + 2] += 1;
        }
        for shard in 2..starts.len() {
            starts[shard] += starts[shard - 1];
        }
        let rising = || keys.windows(2).all(|pair| pair[0] < pair[1]);
        let order = if rising() {
            // What is sorted before stays sorted on its shard.
            let (mut order, mut cursors) = (vec![0; keys.len()], starts[1..].to_vec());
            for (position, &home) in (0u32..).zip(&homes) {
                let cursor = &mut cursors[home as usize];
                order[*cursor as usize] = position;
                *cursor += 1;
            }
            order
        } else {
            let key = |at: u32| keys[at as usize];
            let mut order: Vec<u32> = (0..keys.len() as u32).collect();
            order.sort_unstable_by_key(|&at| (homes[at as usize], key(at)));
            if let Some(pair) = order.windows(2).find(|pair| key(pair[0]) == key(pair[1])) {
                return Err(Error::invalid("keys", format!("{} is there twice", key(pair[0]))));
            }
            order
        };
        starts.remove(0);
        Ok(Partition::with_keys(keys, Some(order), starts))
    }

    fn with_keys(keys: &[u64], order: Option<Vec<u32>>, starts: Vec<u32>) -> Self {
        let mut bytes = BytesMut::with_capacity(keys.len() * KEY_BYTES);
        let all = order.as_deref().map_or(Places::Range(0..keys.len()), Places::At);
        put_keys_at(&mut bytes, keys, &all);
        Partition { order, starts, keys: bytes.freeze() }
    }

    /// Some of the keys of one shard, as they travel.
    pub(crate) fn keys(&self, shard: ShardId, some: Range<usize>) -> Bytes {
        let first = self.starts[shard.0 as usize] as usize;
        self.keys.slice((first + some.start) * KEY_BYTES..(first + some.end) * KEY_BYTES)
    }

    /// Whether the keys of each shard are neighbours.
    pub(crate) fn arranged(&self) -> bool {
        self.order.is_none()
    }

    /// Where the keys of one shard are.
    pub(crate) fn on(&self, shard: ShardId) -> Places<'_> {
        let at = shard.0 as usize;
        let range = self.starts[at] as usize..self.starts[at + 1] as usize;
        match &self.order {
            Some(order) => Places::At(&order[range]),
            None => Places::Range(range),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use downpour_core::mix::mix64;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn each_key_is_on_its_shard_once_and_in_order_however_they_come(
            keys: std::collections::BTreeSet<u64>, salt: u64, shards in 1u32..100,
        ) {
            let arrangement = Arrangement { salt, shards };
            let rising: Vec<u64> = keys.into_iter().collect();
            let mut expected = rising.clone();
            expected.sort_by_key(|&key| (shard_of(key, salt, shards), key));
            let falling: Vec<u64> = rising.iter().rev().copied().collect();
            let mut arranged = [&falling[..], &rising].concat();
            arrangement.arrange(&mut arranged);
            prop_assert_eq!(&arranged, &expected);
            for keys in [rising, falling, arranged] {
                let partition = Partition::new(&keys, arrangement).unwrap();
                let mut dealt = Vec::new();
                for shard in (0..shards).map(ShardId) {
                    let here: Vec<u64> = match partition.on(shard) {
                        Places::Range(range) => keys[range].to_vec(),
                        Places::At(positions) => positions.iter().map(|&at| keys[at as usize]).collect(),
                    };
                    prop_assert!(here.windows(2).all(|pair| pair[0] < pair[1]));
                    prop_assert!(here.iter().all(|&key| shard_of(key, salt, shards) == shard));
                    let raw: Vec<u8> = here.iter().flat_map(|key| key.to_le_bytes()).collect();
                    let half = here.len() / 2;
                    prop_assert_eq!([0..half, half..here.len()].map(|some| partition.keys(shard, some)).concat(), raw);
                    dealt.extend(here);
                }
                prop_assert_eq!(&dealt, &expected);
            }
        }
    }

    #[test]
    fn keys_of_any_spread_are_arranged() {
        let mixed = |key: u64| mix64(key % 20_000);
        let clustered = |key: u64| if key == 7 { u64::MAX } else { mixed(key) >> 40 };
        for spread in [&mixed as &dyn Fn(u64) -> u64, &clustered, &|key| key, &|_| 3] {
            let keys: Vec<u64> = (0..30_000).map(spread).collect();
            for shards in [1, 64] {
                let arrangement = Arrangement { salt: 5, shards };
                let (mut arranged, mut expected) = (keys.clone(), keys.clone());
                arrangement.arrange(&mut arranged);
                expected.sort_unstable_by_key(|&key| (arrangement.home(key), key));
                expected.dedup();
                assert!(arranged == expected);
            }
        }
    }

    #[test]
    fn among_many_keys_one_that_is_out_of_place_or_there_twice_is_noticed() {
        let arrangement = Arrangement { salt: 5, shards: 3 };
        let mut keys: Vec<u64> = (0..4 * MANY_KEYS as u64).map(mix64).collect();
        arrangement.arrange(&mut keys);
        let before =
            |shard| keys.iter().filter(|&&key| arrangement.home(key) < shard).count() as u32;
        assert_eq!(arrangement.starts(&keys), Some((0..=3).map(before).collect()));
        for at in 1..keys.len() {
            // The last is in order, but may be of another shard.
            for wrong in [keys[at - 1], keys[0], keys[at] + 1] {
                let mut keys = keys.clone();
                keys[at] = wrong;
                let in_order =
                    keys.is_sorted_by(|&a, &b| (arrangement.home(a), a) < (arrangement.home(b), b));
                assert_eq!(arrangement.starts(&keys).is_some(), in_order, "{wrong} at {at}");
            }
        }
    }

    #[test]
    fn a_key_that_is_there_twice_is_named() {
        for keys in [[1, 3, 3], [3, 1, 3]] {
            let error = Partition::new(&keys, Arrangement { salt: 0, shards: 4 }).unwrap_err();
            assert_eq!(error.to_string(), "keys: 3 is there twice");
        }
    }
}
