//! The store implementations that the benchmark compares.

use bytes::BytesMut;
use dashmap::DashMap;
use downpour_core::hash::mix64;
use downpour_core::id::Lsn;
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::{OptimizerSpec, StepScalars};
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use downpour_core::simd::prefetch::{Prefetcher, prefetch};
use downpour_proto::tensor::Keys;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use parking_lot::Mutex;

use super::workload::SHARDS;
use crate::storage::arena::{Arena, HEADER_WORDS};
use crate::storage::table::{RowHints, Table, TableConfig};

/// Rows of one table on all shards of a server.
pub(super) trait Store: Sync {
    /// Appends the rows for `keys` of one shard to `out`. All rows must exist.
    fn pull(&self, shard: usize, keys: Keys<'_>, out: &mut BytesMut);
    /// Applies gradients to `keys` of one shard, creating missing rows.
    fn push(&self, shard: usize, keys: Keys<'_>, gradients: &[u8]);
}

/// The configuration that all stores share.
#[derive(Clone, Copy)]
pub(super) struct StoreConfig {
    pub(super) dim: usize,
    pub(super) optimizer: OptimizerSpec,
}

impl StoreConfig {
    fn scalars(&self) -> StepScalars {
        self.optimizer.scalars(1, 0)
    }

    fn width(&self) -> usize {
        self.dim + self.optimizer.state_width(self.dim)
    }
}

/// The production table, with one instance and one lock per shard.
pub(super) struct ProductionStore(Vec<Mutex<Table>>, StoreConfig);

impl ProductionStore {
    pub(super) fn new(config: StoreConfig) -> Self {
        let StoreConfig { dim, optimizer } = config;
        let table = |_| {
            Mutex::new(Table::new(TableConfig {
                dim,
                init: Init::Zeros,
                optimizer,
                seed: 1,
                salt: 2,
            }))
        };
        ProductionStore((0..SHARDS).map(table).collect(), config)
    }
}

impl Store for ProductionStore {
    fn pull(&self, shard: usize, keys: Keys<'_>, out: &mut BytesMut) {
        self.0[shard].lock().pull(keys, &mut RowHints::default(), out);
    }

    fn push(&self, shard: usize, keys: Keys<'_>, gradients: &[u8]) {
        self.0[shard].lock().push(
            keys,
            &mut RowHints::default(),
            gradients,
            &self.1.scalars(),
            Lsn(1),
        );
    }
}

/// A single concurrent map of boxed rows for all shards.
pub(super) struct DashMapStore(DashMap<u64, Box<[f32]>>, StoreConfig);

impl DashMapStore {
    pub(super) fn new(config: StoreConfig) -> Self {
        DashMapStore(DashMap::new(), config)
    }
}

impl Store for DashMapStore {
    fn pull(&self, _shard: usize, keys: Keys<'_>, out: &mut BytesMut) {
        for key in keys.iter() {
            let row = self.0.get(&key).expect("rows that are pulled exist");
            out.extend_from_slice(bytemuck::cast_slice(&row[..self.1.dim]));
        }
    }

    fn push(&self, _shard: usize, keys: Keys<'_>, gradients: &[u8]) {
        let update = self.1.optimizer.update(&self.1.scalars());
        let gradients = gradients.chunks_exact(self.1.dim * FLOAT_BYTES);
        for (key, gradient) in keys.iter().zip(gradients) {
            let mut row =
                self.0.entry(key).or_insert_with(|| vec![0.0; self.1.width()].into_boxed_slice());
            let (weights, state) = row.split_at_mut(self.1.dim);
            update.apply(weights, state, gradient);
        }
    }
}

/// Storage for rows with a key and LSN header, looked up through a hashbrown index.
pub(super) trait Layout: Send {
    fn new(width: usize) -> Self;
    fn push(&mut self) -> u32;
    fn key(&self, row: u32) -> u64;
    fn floats(&self, row: u32) -> &[f32];
    fn row_mut(&mut self, row: u32) -> (&mut [u32], &mut [f32]);
    fn prefetch(&self, row: u32, floats: usize);
}

/// The production layout: inline headers, in slabs from the pool.
impl Layout for Arena {
    fn new(width: usize) -> Self {
        Arena::new(width)
    }

    fn push(&mut self) -> u32 {
        self.push()
    }

    fn key(&self, row: u32) -> u64 {
        self.key(row)
    }

    fn floats(&self, row: u32) -> &[f32] {
        self.floats(row)
    }

    fn row_mut(&mut self, row: u32) -> (&mut [u32], &mut [f32]) {
        self.row_mut(row)
    }

    fn prefetch(&self, row: u32, floats: usize) {
        Prefetcher::best().range(self.header(row).as_ptr(), HEADER_WORDS + floats);
    }
}

/// Rows with inline headers, in slabs from the global allocator that double in size.
pub(super) struct Inline {
    stride: usize,
    slabs: Vec<Box<[u32]>>,
    len: u32,
}

const FIRST_ROWS: u64 = 16;

impl Inline {
    fn words(&self, row: u32) -> &[u32] {
        let (slab, at) = locate(row);
        &self.slabs[slab][at * self.stride..][..self.stride]
    }
}

fn locate(row: u32) -> (usize, usize) {
    let position = u64::from(row) + FIRST_ROWS;
    let slab = position.ilog2() - FIRST_ROWS.ilog2();
    (slab as usize, (position - (FIRST_ROWS << slab)) as usize)
}

impl Layout for Inline {
    fn new(width: usize) -> Self {
        Inline { stride: HEADER_WORDS + width, slabs: Vec::new(), len: 0 }
    }

    fn push(&mut self) -> u32 {
        let row = self.len;
        let (slab, _) = locate(row);
        if slab == self.slabs.len() {
            let words = (FIRST_ROWS << slab) as usize * self.stride;
            self.slabs.push(vec![0; words].into_boxed_slice());
        }
        self.len += 1;
        row
    }

    fn key(&self, row: u32) -> u64 {
        let words = self.words(row);
        u64::from(words[0]) | u64::from(words[1]) << 32
    }

    fn floats(&self, row: u32) -> &[f32] {
        bytemuck::cast_slice(&self.words(row)[HEADER_WORDS..])
    }

    fn row_mut(&mut self, row: u32) -> (&mut [u32], &mut [f32]) {
        let (slab, at) = locate(row);
        let words = &mut self.slabs[slab][at * self.stride..][..self.stride];
        let (header, floats) = words.split_at_mut(HEADER_WORDS);
        (header, bytemuck::cast_slice_mut(floats))
    }

    fn prefetch(&self, row: u32, floats: usize) {
        self.words(row)[..HEADER_WORDS + floats]
            .chunks(16)
            .for_each(|line| prefetch(line.as_ptr()));
    }
}

/// A hashbrown table of row numbers over a row layout, with one instance and one lock per shard.
pub(super) struct Indexed<L, const PREFETCH: bool>(Vec<Mutex<Shard<L>>>, StoreConfig);

struct Shard<L> {
    index: HashTable<u32>,
    rows: L,
}

impl<L: Layout, const PREFETCH: bool> Indexed<L, PREFETCH> {
    pub(super) fn new(config: StoreConfig) -> Self {
        let shard = |_| Mutex::new(Shard { index: HashTable::new(), rows: L::new(config.width()) });
        Indexed((0..SHARDS).map(shard).collect(), config)
    }
}

/// Number of keys looked up together. hashbrown cannot prefetch buckets.
const BLOCK: usize = 32;

impl<L: Layout> Shard<L> {
    fn find(&self, key: u64) -> Option<u32> {
        self.index.find(mix64(key), |&row| self.rows.key(row) == key).copied()
    }

    fn find_or_create(&mut self, key: u64) -> u32 {
        let rows = &self.rows;
        let same = |&row: &u32| rows.key(row) == key;
        match self.index.entry(mix64(key), same, |&row| mix64(rows.key(row))) {
            Entry::Occupied(row) => *row.get(),
            Entry::Vacant(vacant) => {
                let row = self.rows.push();
                vacant.insert(row);
                let (header, floats) = self.rows.row_mut(row);
                header[..2].copy_from_slice(&[key as u32, (key >> 32) as u32]);
                floats.fill(0.0);
                row
            }
        }
    }
}

impl<L: Layout, const PREFETCH: bool> Store for Indexed<L, PREFETCH> {
    fn pull(&self, shard: usize, keys: Keys<'_>, out: &mut BytesMut) {
        let shard = self.0[shard].lock();
        let mut keys = keys.iter();
        let mut block = [0; BLOCK];
        while keys.len() > 0 {
            let count = if PREFETCH { keys.len().min(BLOCK) } else { 1 };
            for (row, key) in block[..count].iter_mut().zip(&mut keys) {
                *row = shard.find(key).expect("rows that are pulled exist");
                if PREFETCH {
                    shard.rows.prefetch(*row, self.1.dim);
                }
            }
            for &row in &block[..count] {
                let floats = &shard.rows.floats(row)[..self.1.dim];
                out.extend_from_slice(bytemuck::cast_slice(floats));
            }
        }
    }

    fn push(&self, shard: usize, keys: Keys<'_>, gradients: &[u8]) {
        let mut shard = self.0[shard].lock();
        let update = self.1.optimizer.update(&self.1.scalars());
        let mut gradients = gradients.chunks_exact(self.1.dim * FLOAT_BYTES);
        let mut keys = keys.iter();
        let mut block = [0; BLOCK];
        while keys.len() > 0 {
            let count = if PREFETCH { keys.len().min(BLOCK) } else { 1 };
            for (row, key) in block[..count].iter_mut().zip(&mut keys) {
                *row = shard.find_or_create(key);
                if PREFETCH {
                    shard.rows.prefetch(*row, self.1.width());
                }
            }
            for (&row, gradient) in block[..count].iter().zip(&mut gradients) {
                let (header, floats) = shard.rows.row_mut(row);
                let (weights, state) = floats.split_at_mut(self.1.dim);
                update.apply(weights, state, gradient);
                header[2..].copy_from_slice(&[1, 0]);
            }
        }
    }
}
