//! Embedding rows of one table on one shard.
//!
//! A row is key, LSN, weights and optimizer slots in an [`Arena`]. They change as one (docs/protocol.md 2.4), and never move while the table grows. The
//! [`Index`] holds row numbers and finds keys in the rows themselves.
//!
//! A batch is looked up in short passes over all its keys: the index guesses their rows (for a push the pull before it may know them: [`Pulled`]), the rows are
//! asked for, their keys are compared, and then they are used. So the waits for memory overlap, which is most of the speed (docs/performance.md, "The table").
//!
//! **Price.** 16 bytes of header and about 7 of index beside a row's floats. Growing pauses for some thousand rows at once (0.1 ms), never for all.

mod guesses;

use std::cell::RefCell;
use std::ops::RangeInclusive;

use bytes::BytesMut;
use downpour_core::id::Lsn;
use downpour_core::init::{Drawn, Init, Initializer};
use downpour_core::instruction_set::InstructionSet;
use downpour_core::mix::mix64;
use downpour_core::optimizer::{OptimizerSpec, StepScalars, Update};
use downpour_core::tensor_bytes::{FLOAT_BYTES, floats};
use downpour_proto::tensor::{KEY_BYTES, Keys, put_floats};

use guesses::FEW;
pub(crate) use guesses::{Access, Guesses};

use crate::arena::{Arena, Batch, Borrowed, put_key, put_lsn};
use crate::cut::{self, CutId, CutRange, RowCuts, RowsOut};
use crate::index::{BATCH, Index, NONE};
use crate::pool::LINE_WORDS;
use crate::pulled::Pulled;

/// Bytes of a row in the index, at most (measured by its tests).
const INDEX_ROW_BYTES: u64 = 8;

/// The rows of one table on one shard.
#[derive(Debug)]
pub(crate) struct Table {
    dim: usize,
    initializer: Initializer,
    optimizer: OptimizerSpec,
    salt: u64,
    index: Index,
    arena: Arena,
    cuts: RowCuts,
    pulled: RefCell<Pulled>,
}

/// Where the first values of a table come from, and what changes them.
pub(crate) struct TableRules {
    pub(crate) dim: usize,
    pub(crate) init: Init,
    pub(crate) optimizer: OptimizerSpec,
    pub(crate) seed: u64,
    /// Of the variable's name.
    pub(crate) salt: u64,
}

impl Table {
    pub(crate) fn new(rules: TableRules) -> Self {
        let TableRules { dim, init, optimizer, seed, salt } = rules;
        let arena = Arena::new(dim + optimizer.state_width(dim));
        Table {
            dim,
            initializer: Initializer::new(init, seed, salt),
            optimizer,
            salt,
            index: Index::default(),
            arena,
            cuts: RowCuts::default(),
            pulled: RefCell::default(),
        }
    }

    /// Floats of a row's weights.
    pub(crate) fn dim(&self) -> usize {
        self.dim
    }

    pub(crate) fn rows(&self) -> u64 {
        self.arena.len() as u64
    }

    /// Bytes that the rows and their index occupy.
    pub(crate) fn bytes(&self) -> u64 {
        (self.arena.bytes() + self.index.bytes()) as u64
    }

    /// Bytes that the rows take on their way to another server.
    pub(crate) fn copy_bytes(&self) -> u64 {
        self.rows() * self.arena.row_bytes() as u64
    }

    /// Appends the weights of `keys` to `out`. A key that was never pushed has its initial value, and no row is made for it. True if every key has a row.
    pub(crate) fn pull(&self, keys: Keys<'_>, guesses: &mut Guesses, out: &mut BytesMut) -> bool {
        out.reserve(keys.len() * self.dim * FLOAT_BYTES);
        if let Some((rows, drawn)) = guesses.take(keys) {
            return self.pull_batch::<FEW>(keys, rows, Some(drawn), out);
        }
        let (mut rows, mut all) = ([NONE; BATCH], true);
        for keys in keys.chunks(BATCH) {
            let rows = &mut rows[..keys.len()];
            self.guess(keys, rows);
            all &= InstructionSet::best().run(
                #[inline(always)]
                || self.pull_batch::<BATCH>(keys, rows, None, out),
            );
            self.pulled.borrow_mut().keep(keys, rows, self.arena.len());
        }
        all
    }

    /// `drawn` is given where the rows are of [`Guesses`].
    #[inline(always)]
    fn pull_batch<const N: usize>(
        &self,
        keys: Keys<'_>,
        rows: &mut [u32],
        drawn: Option<&mut Drawn>,
        out: &mut BytesMut,
    ) -> bool {
        let mut batch = Batch::<_, N>::new(&self.arena);
        let ask = drawn.is_none().then_some(self.dim);
        if !self.finder().settle(&mut batch, keys, rows, ask) {
            match drawn {
                Some(drawn) => self.put_with_new(&batch, keys, drawn, out),
                None => self.put_with_new(&batch, keys, &mut self.draw(keys, rows), out),
            }
            return false;
        }
        match self.dim {
            // Copies of a length that the compiler knows need no call, which for a short row takes longer than the copy.
            LINE_WORDS => put_rows(&batch, LINE_WORDS, out),
            dim => put_rows(&batch, dim, out),
        }
        true
    }

    /// Appends the weights of a batch, whose rows are those of `keys`, and first values where there is none.
    #[inline(never)]
    fn put_with_new<const N: usize>(
        &self,
        batch: &Batch<&Arena, N>,
        keys: Keys<'_>,
        drawn: &mut Drawn,
        out: &mut BytesMut,
    ) {
        let mut initial = vec![0.0; self.dim];
        for (weights, key) in batch.floats(self.dim).zip(keys.iter()) {
            let weights = weights.unwrap_or_else(|| {
                self.initializer.write(key, drawn, &mut initial);
                &initial
            });
            put_floats(out, weights);
        }
    }

    /// For the first values of the keys without a row.
    #[inline(never)]
    fn draw(&self, keys: Keys<'_>, rows: &[u32]) -> Drawn {
        let new = keys.iter().zip(rows).filter(|&(_, &row)| row == NONE);
        Initializer::draw(new.map(|(key, _)| (&self.initializer, key, self.dim)))
    }

    /// Applies one gradient to each of `keys`, which rise. `gradients` holds `dim` floats for each. Returns how many elements were left as they were
    /// because they would not be finite.
    pub(crate) fn push(
        &mut self,
        keys: Keys<'_>,
        guesses: &mut Guesses,
        gradients: &[u8],
        scalars: &StepScalars,
        lsn: Lsn,
    ) -> u64 {
        let update = self.optimizer.update(scalars);
        if let Some((rows, drawn)) = guesses.take(keys) {
            return self.push_batch::<FEW>(keys, rows, Some(drawn), gradients, &update, lsn);
        }
        let gradients = gradients.chunks(BATCH * self.dim * FLOAT_BYTES);
        let (mut rows, mut skipped) = ([NONE; BATCH], 0);
        for (keys, gradients) in keys.chunks(BATCH).zip(gradients) {
            let rows = &mut rows[..keys.len()];
            if !self.pulled.get_mut().take(keys, rows) {
                self.guess(keys, rows);
            }
            skipped += InstructionSet::best().run(
                #[inline(always)]
                || self.push_batch::<BATCH>(keys, rows, None, gradients, &update, lsn),
            );
        }
        skipped
    }

    /// `drawn` is given where the rows are of [`Guesses`].
    #[inline(always)]
    fn push_batch<const N: usize>(
        &mut self,
        keys: Keys<'_>,
        rows: &mut [u32],
        drawn: Option<&mut Drawn>,
        gradients: &[u8],
        update: &Update,
        lsn: Lsn,
    ) -> u64 {
        let finder = Finder { index: &self.index, salt: self.salt };
        let ask = drawn.is_none().then_some(self.width());
        let mut batch = Batch::<_, N>::new(&mut self.arena);
        if !finder.settle(&mut batch, keys, rows, ask) || !self.cuts.is_empty() {
            match drawn {
                Some(drawn) => self.prepare(keys, rows, drawn),
                None => {
                    let mut drawn = self.draw(keys, rows);
                    self.prepare(keys, rows, &mut drawn);
                }
            }
            batch = Batch::new(&mut self.arena);
            batch.locate(rows);
        }
        batch.change(lsn, |rows| update.apply_all(self.dim, rows, gradients))
    }

    /// Makes the rows that are missing, and has the cuts save the others.
    fn prepare(&mut self, keys: Keys<'_>, rows: &mut [u32], drawn: &mut Drawn) {
        for (row, key) in rows.iter_mut().zip(keys.iter()) {
            match *row {
                NONE => *row = self.create(key, drawn),
                row => self.cuts.before_write(&self.arena, row),
            }
        }
    }

    /// Bytes that a new row costs, its place in the index included.
    pub(crate) fn row_cost(&self) -> u64 {
        self.arena.row_bytes() as u64 + INDEX_ROW_BYTES
    }

    /// Bytes that a push of `keys` would add now.
    pub(crate) fn growth(&self, keys: Keys<'_>) -> u64 {
        let mut bytes = 0;
        self.for_each_new(keys, |_| bytes += self.row_cost());
        bytes
    }

    /// Places in `keys` of those that have no row and for which `room`, in bytes, is too small. Takes what the others cost from `room`.
    pub(crate) fn without_room(&self, keys: Keys<'_>, room: &mut u64) -> Vec<usize> {
        let cost = self.row_cost();
        let mut refused = Vec::new();
        self.for_each_new(keys, |place| match room.checked_sub(cost) {
            Some(left) => *room = left,
            None => refused.push(place),
        });
        refused
    }

    /// Calls `each` with the place of every key that has no row, in their order.
    fn for_each_new(&self, keys: Keys<'_>, mut each: impl FnMut(usize)) {
        let mut batch = [NONE; BATCH];
        for (keys, first) in keys.chunks(BATCH).zip((0..).step_by(BATCH)) {
            let rows = &mut batch[..keys.len()];
            self.look_up(keys, rows, 0);
            (0..rows.len()).filter(|&at| rows[at] == NONE).for_each(|at| each(first + at));
        }
    }

    /// Hands the canonical encoding to `sink`: by rising key, header and floats of each row.
    pub(crate) fn encode(&self, sink: &mut impl FnMut(u64)) {
        self.encode_rows(self.arena.numbers(), sink);
    }

    /// The same of the rows whose hash is in `range` (by its low word): members with the same rows choose the same, wherever these lie.
    pub(crate) fn sample(&self, range: RangeInclusive<u32>, sink: &mut impl FnMut(u64)) {
        let inside = |row: &u32| range.contains(&(hash(self.arena.key(*row), self.salt) as u32));
        // All are asked for before any is read: pushes to the shard wait meanwhile.
        let near: Vec<u32> = self.index.near(range.clone()).collect();
        near.iter().for_each(|&row| self.arena.prefetch_row(row, self.dim.min(LINE_WORDS)));
        self.encode_rows(near.into_iter().filter(inside), sink);
    }

    fn encode_rows(&self, rows: impl Iterator<Item = u32>, sink: &mut impl FnMut(u64)) {
        let mut rows: Vec<(u64, u32)> = rows.map(|row| (self.arena.key(row), row)).collect();
        rows.sort_unstable();
        sink(rows.len() as u64);
        for (_, row) in rows {
            self.arena.header(row).iter().for_each(|&word| sink(word.into()));
            self.arena.floats(row).iter().for_each(|float| sink(float.to_bits().into()));
        }
    }

    /// Writes the row that each of `keys`, at most [`BATCH`], is likely to have.
    fn guess(&self, keys: Keys<'_>, rows: &mut [u32]) {
        let finder = self.finder();
        InstructionSet::best().run(
            #[inline(always)]
            move || finder.index.guess(keys.iter().map(move |key| hash(key, finder.salt)), rows),
        );
    }

    /// Writes the row of each of `keys`, at most [`BATCH`], or [`NONE`], and asks for the first `floats` of each.
    fn look_up(&self, keys: Keys<'_>, rows: &mut [u32], floats: usize) {
        self.guess(keys, rows);
        self.finder().settle(&mut Batch::<_, BATCH>::new(&self.arena), keys, rows, Some(floats));
    }

    fn finder(&self) -> Finder<'_> {
        Finder { index: &self.index, salt: self.salt }
    }

    fn create(&mut self, key: u64, drawn: &mut Drawn) -> u32 {
        let row = self.add(key);
        let (_, floats) = self.arena.row_mut(row);
        let (weights, state) = floats.split_at_mut(self.dim);
        self.initializer.write(key, drawn, weights);
        self.optimizer.init_state(state);
        row
    }

    /// A row for a key that has none. Its floats and its LSN are arbitrary.
    fn add(&mut self, key: u64) -> u32 {
        let row = self.arena.push();
        put_key(self.arena.row_mut(row).0, key);
        let (arena, salt) = (&self.arena, self.salt);
        let soon = |row| arena.prefetch_header(row);
        self.index.insert(hash(key, salt), row, soon, |row| hash(arena.key(row), salt));
        row
    }

    /// Floats of a row, its optimizer slots included.
    pub(crate) fn width(&self) -> usize {
        self.arena.width()
    }

    /// Puts back rows as a cut had them, over those up to `base`. `raw` holds the floats of a row for each key.
    ///
    /// # Errors
    /// A key whose row is newer: it comes twice.
    pub(crate) fn restore(
        &mut self,
        keys: Keys<'_>,
        lsns: Keys<'_>,
        raw: &[u8],
        base: Lsn,
    ) -> Result<(), u64> {
        let width = self.arena.width();
        let mut rows = lsns.iter().zip(raw.chunks_exact(width * FLOAT_BYTES));
        let mut batch = [NONE; BATCH];
        for keys in keys.chunks(BATCH) {
            let found = &mut batch[..keys.len()];
            self.look_up(keys, found, width);
            for ((&row, key), (lsn, raw)) in found.iter().zip(keys.iter()).zip(&mut rows) {
                // It may have come earlier in this batch.
                let find = || self.finder().find(&self.arena, key);
                let row = match (row != NONE).then_some(row).or_else(find) {
                    Some(row) if cut::row_lsn(self.arena.header(row)) > base => {
                        return Err(key);
                    }
                    Some(row) => row,
                    None => self.add(key),
                };
                let (header, row) = self.arena.row_mut(row);
                put_lsn(header, Lsn(lsn));
                row.iter_mut().zip(floats(raw)).for_each(|(float, value)| *float = value);
            }
        }
        Ok(())
    }

    pub(crate) fn open_cut(&mut self, range: CutRange) {
        self.cuts.open(range, self.arena.end());
    }

    pub(crate) fn close_cut(&mut self, id: CutId) {
        self.cuts.close(id);
    }

    pub(crate) fn saved_bytes(&self, id: CutId) -> usize {
        self.cuts.saved_bytes(id)
    }

    /// The next rows of a cut, and whether these were the last.
    pub(crate) fn read_cut(&mut self, id: CutId, bytes_max: usize) -> (RowsOut, bool) {
        let mut out = RowsOut::with_capacity(bytes_max, self.arena.width());
        let end = self.cuts.read(id, &self.arena, bytes_max, &mut out);
        (out, end)
    }
}

/// What finds the rows of keys, apart from the rows: these may be borrowed to be changed.
#[derive(Clone, Copy)]
struct Finder<'a> {
    index: &'a Index,
    salt: u64,
}

impl Finder<'_> {
    /// Turns guesses into the row of each key, or [`NONE`], and makes them the batch's. True if every key has a row. `ask`: how many floats of each are
    /// asked for, unless that was done before.
    #[inline(always)]
    fn settle<const N: usize>(
        self,
        batch: &mut Batch<impl Borrowed, N>,
        keys: Keys<'_>,
        rows: &mut [u32],
        ask: Option<usize>,
    ) -> bool {
        match ask {
            Some(floats) => batch.ask(rows, floats, |place| self.prefetch(keys, place)),
            None => batch.locate(rows),
        }
        batch.settle(keys, rows, |arena, key| self.find(arena, key))
    }

    /// Asks for the bucket of the key at a place.
    #[cold]
    #[inline(never)]
    fn prefetch(self, keys: Keys<'_>, place: usize) {
        if let Some(key) = keys.get(place) {
            self.index.prefetch(hash(key, self.salt));
        }
    }

    #[cold]
    #[inline(never)]
    fn find(self, arena: &Arena, key: u64) -> Option<u32> {
        self.index.find(hash(key, self.salt), |row| arena.key(row) == key)
    }
}

/// Appends the weights of a batch in which no row is missing.
#[inline(always)]
fn put_rows<const N: usize>(batch: &Batch<&Arena, N>, dim: usize, out: &mut BytesMut) {
    for weights in batch.floats(dim) {
        put_floats(out, weights.expect("every key has a row"));
    }
}

#[inline(always)]
fn hash(key: u64, salt: u64) -> u64 {
    mix64(key ^ salt)
}

/// How a raw tensor of keys and one of rows belong together.
pub(crate) fn fits(keys: &[u8], rows: &[u8], row_bytes: usize) -> bool {
    let count = keys.len() / KEY_BYTES;
    count.checked_mul(row_bytes) == Some(rows.len())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use downpour_core::optimizer::Sgd;
    use downpour_core::tensor_bytes::floats;
    use proptest::prelude::*;

    use super::*;
    use crate::pool::LARGE_BYTES;

    pub(super) fn counting(dim: usize, init: Init) -> Table {
        let optimizer = OptimizerSpec::Sgd(Sgd { learning_rate: -1.0 });
        Table::new(TableRules { dim, init, optimizer, seed: 1, salt: 2 })
    }

    pub(super) fn raw_keys(keys: impl IntoIterator<Item = u64>) -> Vec<u8> {
        keys.into_iter().flat_map(u64::to_le_bytes).collect()
    }

    pub(super) fn pulled(table: &Table, keys: &[u64]) -> Vec<f32> {
        let mut out = BytesMut::new();
        table.pull(
            Keys::trusted(&raw_keys(keys.iter().copied())),
            &mut Guesses::default(),
            &mut out,
        );
        floats(&out).collect()
    }

    pub(super) fn push_ones(table: &mut Table, keys: &[u64], lsn: u64) {
        push_guessed(table, keys, &mut Guesses::default(), lsn);
    }

    pub(super) fn push_guessed(table: &mut Table, keys: &[u64], guesses: &mut Guesses, lsn: u64) {
        let gradients: Vec<u8> =
            (0..keys.len() * table.dim()).flat_map(|_| 1f32.to_le_bytes()).collect();
        let scalars = StepScalars { learning_rate: -1.0, beta1_power: 0.0, beta2_power: 0.0 };
        let raw = raw_keys(keys.iter().copied());
        assert_eq!(table.push(Keys::trusted(&raw), guesses, &gradients, &scalars, Lsn(lsn)), 0);
    }

    #[test]
    fn pulling_creates_no_row_and_a_push_starts_from_the_pulled_value() {
        let mut table = counting(3, Init::Uniform { low: -1.0, high: 1.0 });
        let before = pulled(&table, &[5, 9]);
        assert_eq!(table.rows(), 0);
        push_ones(&mut table, &[9], 1);
        assert_eq!(table.rows(), 1);
        let after = pulled(&table, &[5, 9]);
        assert_eq!(after[..3], before[..3]);
        let sums: Vec<f32> = before[3..].iter().map(|value| value + 1.0).collect();
        assert_eq!(after[3..], sums);
    }

    #[test]
    fn many_rows_cost_at_most_24_bytes_each_beside_their_floats_and_are_all_found() {
        let mut table = counting(4, Init::Zeros);
        let rows = 100_000u64;
        let keys: Vec<u64> = (0..rows).map(|key| key * 3).collect();
        push_ones(&mut table, &keys, 1);
        push_ones(&mut table, &keys[..50_000], 2);
        // The last slab is not full.
        let most = rows * (16 + 24) + LARGE_BYTES as u64;
        assert!(table.bytes() < most, "{} bytes a row", table.bytes() / rows);
        let all: Vec<u64> = (0..rows * 3).collect();
        for (row, key) in pulled(&table, &all).chunks_exact(4).zip(all) {
            let pushed = if key < 150_000 { 2.0 } else { 1.0 };
            assert_eq!(row, [if key % 3 == 0 { pushed } else { 0.0 }; 4], "{key}");
        }
    }

    #[test]
    fn a_push_finds_its_rows_whatever_the_pull_before_it_found() {
        let mut table = counting(1, Init::Zeros);
        push_ones(&mut table, &(0..10_000).map(|key| key * 2).collect::<Vec<_>>(), 1);
        let mut keys: Vec<u64> = (0..100).map(|key| key * 10).collect();
        (keys[1], keys[2], keys[3]) = (11, 21, 31);
        pulled(&table, &keys);
        // A key gets its row in between, and the push only looks like the pull.
        push_ones(&mut table, &[11], 2);
        (keys[3], keys[4], keys[5]) = (32, 42, 51);
        push_ones(&mut table, &keys, 3);
        assert!(!table.pulled.get_mut().take(Keys::trusted(&raw_keys(keys)), &mut [0; 100]));
        let counts = pulled(&table, &[11, 21, 31, 32, 40, 42, 50, 51, 60]);
        assert_eq!(counts, [2.0, 1.0, 0.0, 2.0, 1.0, 2.0, 1.0, 1.0, 2.0]);
        assert_eq!(table.rows(), 10_003);
    }

    #[test]
    fn new_keys_are_counted_and_refused_across_batches() {
        let mut table = counting(1, Init::Zeros);
        push_ones(&mut table, &(0..700).filter(|key| key % 300 != 7).collect::<Vec<_>>(), 1);
        let (raw, mut room) = (raw_keys(0..700), table.row_cost());
        assert_eq!(table.growth(Keys::trusted(&raw)), 3 * table.row_cost());
        assert_eq!(table.without_room(Keys::trusted(&raw), &mut room), [307, 607]);
    }

    proptest! {
        #[test]
        fn a_table_counts_like_a_map(pushes: Vec<std::collections::BTreeSet<u16>>) {
            let mut table = counting(2, Init::Zeros);
            let mut model = BTreeMap::new();
            for (keys, lsn) in pushes.iter().zip(1..) {
                let keys: Vec<u64> = keys.iter().map(|&key| u64::from(key) << 40 | 3).collect();
                push_ones(&mut table, &keys, lsn);
                for key in keys {
                    let entry = model.entry(key).or_insert((0u64, 0.0));
                    *entry = (lsn, entry.1 + 1.0);
                }
            }
            let mut encoded = Vec::new();
            table.encode(&mut |word| encoded.push(word as u32));
            let mut expected = vec![model.len() as u32];
            for (key, (lsn, count)) in model {
                let count = f32::to_bits(count);
                expected.extend([key as u32, (key >> 32) as u32, lsn as u32, 0, count, count]);
            }
            prop_assert_eq!(encoded, expected);
        }
    }
}
