//! Compares a table that spills at random with one that stays in memory.

use std::collections::{BTreeMap, BTreeSet};

use downpour_core::id::{Lsn, VariableId};
use downpour_core::model::init::Init;
use downpour_core::model::row_format::RowFormat;
use downpour_core::model::storage::Storage;
use downpour_proto::v1::snapshot_chunk::Chunk;
use proptest::prelude::*;

use super::super::tests::{counting, pulled, push_ones, raw_keys};
use super::*;
use crate::storage::disk::{Device as _, Fetch, Geometry, MemoryDevice};
use crate::storage::snapshot::{SnapshotRange, rows_chunk};

const KEYS: u64 = 120;
/// A segment has five rows of two floats.
const GEOMETRY: Geometry = Geometry { segment_bytes: 128, block_bytes: 32 };

struct Tiered {
    table: Table,
    device: Arc<MemoryDevice>,
    disk: Arc<Disk>,
    damage: Damage,
}

impl Tiered {
    fn new(segments: u64) -> Self {
        let device = Arc::new(MemoryDevice::default());
        let disk = Disk::new(device.clone(), GEOMETRY, segments * GEOMETRY.segment_bytes as u64);
        Self { table: counting(2, Init::Zeros), device, disk, damage: Damage::default() }
    }

    fn spill(&mut self, share: f64) {
        self.table.spill(&self.disk, &self.damage, share);
    }

    fn fetch(&mut self, keys: &[u64]) {
        let reads = self.table.plan_rows(Keys::trusted(&raw_keys(keys.iter().copied())));
        self.table.install(read(reads));
    }

    fn compact(&mut self) {
        let reads = self.table.plan_compaction();
        self.table.install(read(reads));
    }
}

fn read(reads: Vec<Read>) -> Vec<Read> {
    let mut fetches = [Fetch { tables: vec![(VariableId(1), reads)] }];
    Fetch::read_all(&mut fetches);
    fetches[0].tables.remove(0).1
}

fn encoded(table: &Table) -> Vec<u64> {
    let mut words = Vec::new();
    table.encode(&mut |word| words.push(word));
    words
}

/// Reads one chunk of a snapshot into `rows`, and returns true at the end.
fn read_chunk(table: &mut Table, id: SnapshotId, rows: &mut BTreeMap<u64, Vec<u8>>) -> bool {
    let (out, is_end) = table.read_snapshot(id, 60);
    let Chunk::Rows(chunk) = rows_chunk(VariableId(1), out, 0) else { unreachable!() };
    for (key, floats) in Keys::trusted(&chunk.keys).iter().zip(chunk.floats.chunks(8)) {
        assert_eq!(rows.insert(key, floats.to_vec()), None, "key {key} appears twice");
    }
    is_end
}

#[derive(Clone, Debug)]
enum Action {
    Push(BTreeSet<u64>),
    Evict(BTreeSet<u64>),
    Plan(BTreeSet<u64>),
    PlanCompaction,
    Install,
    Spill(f64),
    Flush,
    /// Opens, counts or reads a snapshot of the changes in this many records.
    Snapshot(u64),
    /// Changes the precision twice, with this many steps in between.
    Rewrite(u8),
}

fn action() -> impl Strategy<Value = Action> {
    let keys = |most| prop::collection::btree_set(0..KEYS, 1..most);
    prop_oneof![
        8 => keys(40).prop_map(Action::Push),
        2 => keys(10).prop_map(Action::Evict),
        6 => keys(40).prop_map(Action::Plan),
        4 => Just(Action::PlanCompaction),
        8 => Just(Action::Install),
        8 => (0.0..2.0).prop_map(Action::Spill),
        4 => Just(Action::Flush),
        30 => (1..100u64).prop_map(Action::Snapshot),
        1 => (0..2u8).prop_map(Action::Rewrite),
    ]
}

struct OpenSnapshot {
    expected: BTreeMap<u64, Vec<u8>>,
    found: BTreeMap<u64, Vec<u8>>,
    is_counted: bool,
}

proptest! {
    #[test]
    fn where_rows_are_changes_nothing(
        segments in 4..80u64,
        actions in prop::collection::vec(action(), 0..300),
    ) {
        let id = SnapshotId::for_test();
        let mut plain = counting(2, Init::Zeros);
        let mut tiered = Tiered::new(segments);
        let mut planned = Vec::new();
        let mut snapshot: Option<OpenSnapshot> = None;
        for (action, lsn) in actions.into_iter().zip(1u64..) {
            let tables = [&mut plain, &mut tiered.table];
            match action {
                Action::Push(keys) => {
                    let keys = Vec::from_iter(keys);
                    prop_assert_eq!(pulled(tables[0], &keys), pulled(tables[1], &keys));
                    tables.into_iter().for_each(|table| push_ones(table, &keys, lsn));
                }
                Action::Evict(keys) => {
                    let keys = raw_keys(keys.into_iter().filter(|&key| tables[0].contains(key)));
                    for table in tables {
                        prop_assert!(table.evict(Keys::trusted(&keys), Lsn(lsn)));
                    }
                }
                Action::Plan(keys) => {
                    planned.push(read(tiered.table.plan_rows(Keys::trusted(&raw_keys(keys)))));
                }
                Action::PlanCompaction => planned.push(read(tiered.table.plan_compaction())),
                Action::Install if planned.is_empty() => {}
                Action::Install => tiered.table.install(planned.remove(0)),
                Action::Spill(share) => tiered.spill(share),
                Action::Flush => tiered.disk.flush().unwrap(),
                Action::Rewrite(steps) => {
                    for table in tables {
                        for precision in [RowFormat::Bf16, RowFormat::F32] {
                            let storage = Storage { precision, ..Storage::default() };
                            let settings = (table.settings.optimizer, storage);
                            prop_assert!(table.configure(settings, 1, true, Lsn(lsn)));
                            (0..steps).for_each(|_| table.continue_rewrite());
                        }
                        while table.is_rewriting() {
                            table.continue_rewrite();
                        }
                    }
                    snapshot = None;
                }
                Action::Snapshot(age) => match &mut snapshot {
                    None => {
                        let newer_than = Lsn(lsn.saturating_sub(age));
                        let range = SnapshotRange { id, at: Lsn(lsn), newer_than };
                        tables.into_iter().for_each(|table| table.open_snapshot(range));
                        let mut expected = BTreeMap::new();
                        while !read_chunk(&mut plain, id, &mut expected) {}
                        plain.close_snapshot(id);
                        let found = BTreeMap::new();
                        snapshot = Some(OpenSnapshot { expected, found, is_counted: false });
                    }
                    Some(open) if !open.is_counted => {
                        let rows = Some(open.expected.len() as u64);
                        prop_assert_eq!(tiered.table.count_snapshot(id), rows);
                        open.is_counted = true;
                    }
                    Some(open) => {
                        planned.push(read(tiered.table.plan_snapshot(id, 60)));
                        if read_chunk(&mut tiered.table, id, &mut open.found) {
                            prop_assert_eq!(&open.found, &open.expected);
                            tiered.table.close_snapshot(id);
                            snapshot = None;
                        }
                    }
                },
            }
            prop_assert!(tiered.disk.used_bytes() <= tiered.disk.limit());
        }
        prop_assert_eq!(encoded(&tiered.table), encoded(&plain));
        prop_assert_eq!(tiered.table.scan(0, 1 << 20, &[]), plain.scan(0, 1 << 20, &[]));
        prop_assert_eq!(tiered.damage.get(), None);
        drop((planned, tiered.table));
        prop_assert_eq!(tiered.disk.used_bytes(), 0);
        prop_assert_eq!(tiered.disk.free_bytes(), Tiered::new(segments).disk.free_bytes());
    }
}

#[test]
fn frequent_rows_stay_hot_and_the_disk_stays_dense() {
    let mut tiered = Tiered::new(10_000);
    let mut misses = 0;
    for step in 1..4000 {
        let rare = (0..4).map(|draw| 10 + hash(step, draw) % 1000);
        let keys = Vec::from_iter(BTreeSet::from_iter((0..10).chain(rare)));
        misses += (0..10).filter(|&key| tiered.table.find(key).is_some_and(is_cold)).count();
        tiered.fetch(&keys);
        push_ones(&mut tiered.table, &keys, step);
        while tiered.table.arena.len() > 100 {
            tiered.spill(0.02);
        }
        tiered.compact();
        tiered.disk.flush().unwrap();
    }
    let stats = tiered.disk.stats();
    assert!(misses <= 10, "frequent rows were read {misses} times");
    assert_eq!(stats.blocking_reads, 0);
    assert!(stats.written_bytes < stats.spilled_bytes * 5 / 2, "{stats:?}");
    assert!(tiered.disk.used_bytes() < tiered.table.cold_rows() * 24 * 17 / 10);
}

#[test]
fn a_wrong_byte_is_damage_only_once_a_row_needs_it() {
    let mut tiered = Tiered::new(100);
    let keys = Vec::from_iter(0..20);
    push_ones(&mut tiered.table, &keys, 1);
    tiered.spill(1.0);
    tiered.disk.flush().unwrap();
    let mut block = [0; 32];
    tiered.device.read(&mut [(0, &mut block[..])]);
    block[20] ^= 1;
    tiered.device.write(0, &block).unwrap();
    tiered.fetch(&keys);
    assert_eq!((tiered.table.cold_rows(), tiered.damage.get()), (1, None));
    pulled(&tiered.table, &keys);
    assert_eq!(tiered.damage.get(), Some("segment 0 on the disk has a wrong checksum"));
}

#[test]
fn compaction_repeats_a_failed_read_before_it_is_damage() {
    for is_lasting in [false, true] {
        let mut tiered = Tiered::new(100);
        let keys = Vec::from_iter(0..100);
        push_ones(&mut tiered.table, &keys, 1);
        tiered.spill(1.0);
        tiered.disk.flush().unwrap();
        tiered.fetch(&Vec::from_iter((0..100).filter(|key| key % 5 > 0)));
        let unread = tiered.table.plan_compaction();
        assert!(!unread.is_empty());
        if is_lasting {
            tiered.device.write(0, &vec![0; tiered.disk.limit() as usize]).unwrap();
        }
        tiered.table.install(unread);
        assert_eq!(tiered.damage.get().is_some(), is_lasting);
    }
}

#[test]
fn rows_that_would_free_no_memory_stay_hot() {
    let disk = Disk::open(&std::env::temp_dir(), 1 << 30, false).unwrap();
    for dim in 1..=3 {
        let mut table = counting(dim, Init::Zeros);
        push_ones(&mut table, &Vec::from_iter(0..4000), 1);
        table.spill(&disk, &Damage::default(), 1.0);
        assert_eq!(table.cold_rows() > 0, dim == 3, "{dim} floats");
    }
}

#[test]
fn wide_row_counts_with_the_unused_end_of_its_segment() {
    let mut tiered = Tiered { table: counting(13, Init::Zeros), ..Tiered::new(100) };
    let free = tiered.disk.free_bytes();
    let keys = Vec::from_iter(0..20);
    push_ones(&mut tiered.table, &keys, 1);
    tiered.spill(1.0);
    assert!(tiered.table.cold_rows() > 0);
    assert_eq!(free - tiered.disk.free_bytes(), tiered.disk.used_bytes());
    tiered.fetch(&keys);
    assert_eq!(tiered.disk.free_bytes(), free);
}

#[test]
fn push_of_pulled_rows_does_not_raise_the_hit_rate() {
    let mut tiered = Tiered::new(100);
    let keys = Vec::from_iter(0..20);
    push_ones(&mut tiered.table, &keys, 1);
    tiered.spill(1.0);
    let cold_rows = tiered.table.cold_rows();
    tiered.fetch(&keys);
    assert!(tiered.table.plan_pushed_rows(Keys::trusted(&raw_keys(keys))).is_empty());
    let stats = tiered.disk.stats();
    assert_eq!((stats.lookups, stats.misses), (20, cold_rows));
}
