//! The likely rows of a few keys each of several tables, looked up as one batch.
//!
//! A model with 26 tables on 64 shards names some ten keys of each table in a part. A table by itself would wait for memory five times for them: for the list of
//! its pages, for two buckets, for the list of its slabs and for the rows. Here all tables of a part wait together (docs/measurements.md, "Many tables").
//!
//! Who takes guesses compares each row's key, so they change nothing but speed.

use downpour_core::init::{Drawn, Initializer};
use downpour_core::instruction_set::InstructionSet;
use downpour_proto::tensor::Keys;

use super::{Table, hash};
use crate::index::{self, BATCH, NONE};

/// More keys of a table are a batch by themselves.
pub(super) const FEW: usize = 64;
/// Bytes of rows that are asked for at most: they are to stay in the second cache until their turn.
const AHEAD_BYTES_MAX: usize = 256 << 10;

/// See the module. The default has none.
#[derive(Debug, Default)]
pub(crate) struct Guesses {
    /// Of the lists with [`FEW`] keys, one after the other.
    rows: Vec<u32>,
    taken: usize,
    /// For the keys among them that seem to be new.
    drawn: Drawn,
}

/// What rows are wanted for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Their weights are read.
    Pull,
    /// All their floats change, and those that are missing are made.
    Push,
}

impl Guesses {
    /// For lists of keys that will be pulled or pushed in this order. Asks for their rows.
    pub(crate) fn of<'a>(
        lists: impl Iterator<Item = (&'a Table, Keys<'a>)>,
        access: Access,
    ) -> Self {
        if lists.size_hint().1.is_some_and(|most| most < 2) {
            return Guesses::default();
        }
        let mut bytes = 0;
        let few = lists.filter(|(_, keys)| keys.len() <= FEW).take_while(|(table, keys)| {
            bytes += keys.len() * table.arena.row_bytes();
            bytes <= AHEAD_BYTES_MAX
        });
        let lists: Vec<_> = few.collect();
        if lists.len() < 2 {
            return Guesses::default();
        }
        let mut wanted = Vec::with_capacity(lists.iter().map(|(_, keys)| keys.len()).sum());
        for &(table, keys) in &lists {
            wanted.extend(keys.iter().map(|key| (table, key)));
        }
        let mut rows = vec![NONE; wanted.len()];
        // Of one length: a last one of three keys would wait as long as a full one.
        let batch = wanted.len().div_ceil(wanted.len() / BATCH + 1).max(1);
        for (wanted, rows) in wanted.chunks(batch).zip(rows.chunks_mut(batch)) {
            InstructionSet::best().run(
                #[inline(always)]
                || guess(wanted, rows),
            );
        }
        let (found, new) = found_and_new(&rows);
        for at in found {
            let (table, _) = wanted[at];
            let floats = if access == Access::Pull { table.dim } else { table.width() };
            table.arena.prefetch_row(rows[at], floats);
        }
        if access == Access::Push {
            let mut rows = rows.iter();
            for (table, keys) in lists {
                table.arena.prefetch_new(
                    rows.by_ref().take(keys.len()).filter(|&&row| row == NONE).count(),
                );
            }
        }
        let new = new.into_iter().map(|at| wanted[at]);
        let drawn = Initializer::draw(new.map(|(table, key)| (&table.initializer, key, table.dim)));
        Guesses { rows, taken: 0, drawn }
    }

    /// Those of the next list, if it has any.
    pub(super) fn take(&mut self, keys: Keys<'_>) -> Option<(&mut [u32], &mut Drawn)> {
        let count = Some(keys.len()).filter(|&count| count <= FEW)?;
        self.taken += count;
        Some((self.rows.get_mut(self.taken - count..self.taken)?, &mut self.drawn))
    }
}

/// Writes the likely row of each key in its table, and asks for what tells where that is. At most [`BATCH`].
#[inline(always)]
fn guess(wanted: &[(&Table, u64)], rows: &mut [u32]) {
    index::guess_in_each(
        wanted.iter().map(|&(table, key)| (&table.index, hash(key, table.salt))),
        rows,
    );
    for ((table, _), &row) in wanted.iter().zip(&*rows) {
        table.arena.prefetch_slab(row);
    }
}

/// The places that have a row, and those that have none.
fn found_and_new(rows: &[u32]) -> (Vec<usize>, Vec<usize>) {
    let (mut found, mut new, mut count) = (vec![0; rows.len()], vec![0; rows.len()], 0);
    for (at, &row) in rows.iter().enumerate() {
        // Written to both, and counted for one: no processor foresees which keys are new.
        (found[count], new[at - count]) = (at, at);
        count += usize::from(row != NONE);
    }
    found.truncate(count);
    new.truncate(rows.len() - count);
    (found, new)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use downpour_core::init::Init;
    use downpour_core::tensor_bytes::floats;
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;
    use crate::table::tests::{counting, pulled, push_guessed, push_ones, raw_keys};

    /// With rows for so many even keys.
    fn table(rows: u64) -> Table {
        let mut table = counting(3, Init::Normal { mean: 0.0, std: 1.0 });
        push_ones(&mut table, &(0..rows).map(|key| key * 2).collect::<Vec<_>>(), 1);
        table
    }

    #[test]
    fn lists_of_few_keys_get_what_their_tables_would_guess_and_the_others_nothing() {
        let sizes = [(3_000, 60), (0, 9), (700, 65), (5, 0), (9_000, 64), (20, 30)].repeat(3);
        let lists: Vec<_> =
            sizes.iter().map(|&(rows, keys)| (table(rows), raw_keys(7..7 + keys))).collect();
        let lists = || lists.iter().map(|(table, raw)| (table, Keys::trusted(raw)));
        for access in [Access::Pull, Access::Push] {
            let mut guesses = Guesses::of(lists(), access);
            for (table, keys) in lists() {
                let mut alone = vec![0; keys.len()];
                table.guess(keys, &mut alone);
                let together = guesses.take(keys).map(|(rows, _)| rows);
                assert_eq!(together, (keys.len() <= FEW).then_some(&mut alone[..]));
            }
        }
    }

    #[test]
    fn no_more_is_guessed_than_stays_in_the_cache() {
        let (table, raw) = (table(10), raw_keys(0..50));
        let keys = Keys::trusted(&raw);
        let mut guesses = Guesses::of(std::iter::repeat_n((&table, keys), 1_000), Access::Pull);
        let guessed = (0..1_000).filter(|_| guesses.take(keys).is_some()).count();
        assert_eq!(guessed, AHEAD_BYTES_MAX / (50 * table.arena.row_bytes()));
    }

    proptest! {
        #[test]
        fn wrong_guesses_change_nothing(
            keys in btree_set(0..150u64, 0..FEW),
            rows in vec(prop_oneof![0..60u32, Just(NONE), any::<u32>()], 2 * FEW),
        ) {
            let keys = Vec::from_iter(keys);
            let (mut misled, mut plain) = (table(50), table(50));
            let (mut guesses, mut out) = (Guesses { rows, ..Guesses::default() }, BytesMut::new());
            misled.pull(Keys::trusted(&raw_keys(keys.clone())), &mut guesses, &mut out);
            prop_assert_eq!(Vec::from_iter(floats(&out)), pulled(&plain, &keys));
            push_guessed(&mut misled, &keys, &mut guesses, 2);
            push_ones(&mut plain, &keys, 2);
            let all = Vec::from_iter(0..150);
            prop_assert_eq!((misled.rows(), pulled(&misled, &all)), (plain.rows(), pulled(&plain, &all)));
        }
    }
}
