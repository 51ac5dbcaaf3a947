use std::collections::BTreeSet;

use downpour_checkpoint::head::ShardIdentity;
use downpour_checkpoint::write::ShardWriter;
use downpour_core::hash::mix64;
use downpour_core::id::{Lsn, PrimaryEpoch, SessionId, ShardId};
use downpour_core::protocol::dedup::ClosedSessions;
use downpour_proto::v1;
use downpour_proto::v1::RetryReason;
use downpour_proto::v1::snapshot_chunk::Chunk;
use proptest::prelude::*;
use prost::Message;

use crate::shard::snapshot_loader::Loader;
use crate::shard::state::ShardState;
use crate::shard::tests::fixture::*;
use crate::shard::{NotServed, PushOutcome, Shard};
use crate::storage::record::Change;
use crate::storage::snapshot::{SnapshotClosed, SnapshotId};

fn words(state: &ShardState) -> Vec<u64> {
    let mut words = Vec::new();
    state.encode(&mut |word| words.push(word));
    words
}

/// A shard under random load, with several sessions, rejections, a closed session, rows and blocks.
struct BusyShard {
    shard: Shard,
    seed: u64,
    draws: u64,
    sequences: [u64; 4],
}

impl BusyShard {
    fn new(seed: u64) -> Self {
        let [shard] = cluster();
        BusyShard { shard, seed, draws: 0, sequences: [1; 4] }
    }

    fn draw(&mut self, below: u64) -> u64 {
        self.draws += 1;
        mix64(self.seed << 32 ^ self.draws) % below
    }

    fn push(&mut self) {
        let session = self.draw(4) as usize;
        let keys: BTreeSet<u64> = (0..1 + self.draw(20)).map(|_| self.draw(120)).collect();
        let keys: Vec<u64> = keys.into_iter().collect();
        let value = if self.draw(12) == 0 { f32::NAN } else { self.draw(9) as f32 - 4.0 };
        let mut updates = match self.draw(11) {
            8 => vec![assignment(DENSE, &[0, 2], &[value; 13], (0, None))],
            9 => vec![assignment(EMBEDDING, &keys, &vec![value; keys.len()], (1, None))],
            10 => {
                vec![assignment(EMBEDDING, &keys, &vec![value.abs(); 9 * keys.len()], (0, Some(7)))]
            }
            0 => vec![update(DENSE, Change::Values(blocks(&[0, 2], 13, value)))],
            1 => vec![update(DENSE, Change::Gradients(blocks(&[0], 8, value)))],
            2 => vec![update(DENSE, Change::Values(blocks(&[0, 1, 2], 21, value)))],
            3 | 4 => vec![rows(COUNTS, 1, &keys, value), rows(EMBEDDING, 3, &keys, value)],
            5 => vec![rows(EMBEDDING, 3, &keys, value)],
            _ => vec![rows(COUNTS, 1, &keys, value)],
        };
        if self.draw(2) == 0 {
            updates = updates.into_iter().map(|update| stale(update, 4)).collect();
        }
        let number = SessionId(session as u64 + 1);
        let pushed = push(&mut self.shard, push_of(number, self.sequences[session], updates));
        match pushed {
            PushOutcome::Logged(_) => self.sequences[session] += 1,
            PushOutcome::SessionClosed => {}
            other => panic!("{other:?}"),
        }
    }

    fn close_a_session(&mut self) {
        let view = view(2, route(1, 1, 1, &[1]));
        self.shard.on_view(changed(&view, |view| {
            view.sessions = ClosedSessions { high_water: 2, open: [SessionId(2)].into() };
        }));
    }
}

/// A snapshot being read, and the state that it must produce.
struct SnapshotReader {
    id: SnapshotId,
    expected: Vec<u64>,
    loader: Loader,
}

impl SnapshotReader {
    fn open(busy: &mut BusyShard, loader: Loader) -> SnapshotReader {
        let id = busy.shard.open_snapshot(loader.at()).expect("the shard is serving");
        SnapshotReader { id, expected: words(busy.shard.state()), loader }
    }

    /// Loads one chunk. Returns true once the snapshot is complete.
    fn step(&mut self, busy: &mut BusyShard) -> bool {
        let bytes = 1 + busy.draw(400) as usize;
        let chunk = busy.shard.read_snapshot(self.id, bytes).expect("the snapshot is open");
        self.loader.load(chunk).expect("the chunk is valid")
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]
    #[test]
    fn snapshot_is_exact_despite_concurrent_writes(seed in 0u64..1 << 30) {
        let mut busy = BusyShard::new(seed);
        (0..40).for_each(|_| busy.push());
        let identity = busy.shard.state().identity();
        let mut readers = Vec::new();
        let mut complete = 0;
        for step in 0..400 {
            match busy.draw(10) {
                // Read up to two independent snapshots at once.
                0 if readers.len() < 2 => {
                    let reader = SnapshotReader::open(&mut busy, Loader::new(identity));
                    readers.push(reader);
                }
                1..5 => busy.push(),
                _ if step == 200 => busy.close_a_session(),
                _ if !readers.is_empty() => {
                    let at = busy.draw(readers.len() as u64) as usize;
                    if !readers[at].step(&mut busy) {
                        continue;
                    }
                    let SnapshotReader { id, expected: at, loader } = readers.swap_remove(at);
                    busy.shard.close_snapshot(id);
                    let state = loader.finish().expect("the snapshot is complete");
                    prop_assert_eq!(words(&state), at);
                    complete += 1;
                }
                _ => {}
            }
        }
        prop_assert!(complete > 1);
        for SnapshotReader { id, .. } in readers {
            busy.shard.close_snapshot(id);
            prop_assert_eq!(busy.shard.read_snapshot(id, 100), Err(SnapshotClosed));
        }
        prop_assert_eq!(busy.shard.state().snapshot_saved_bytes(), 0);
    }

    #[test]
    fn incremental_snapshots_reproduce_the_latest_state(seed in 0u64..1 << 30) {
        let mut busy = BusyShard::new(seed);
        let mut loader = Loader::new(busy.shard.state().identity());
        for _ in 0..4 {
            (0..10).for_each(|_| busy.push());
            let mut reader = SnapshotReader::open(&mut busy, loader);
            while !reader.step(&mut busy) {
                busy.push();
            }
            busy.shard.close_snapshot(reader.id);
            loader = reader.loader;
            let mut actual = Vec::new();
            loader.state().encode(&mut |word| actual.push(word));
            prop_assert_eq!(actual, reader.expected);
        }
    }

    #[test]
    fn corrupted_chunks_never_panic_the_loader(
        corruptions in proptest::collection::vec((any::<prop::sample::Index>(), any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let mut chunks: Vec<v1::SnapshotChunk> = chunks();
        for (chunk, at, byte) in corruptions {
            let chunk = chunk.get(&chunks).clone();
            let mut bytes = chunk.encode_to_vec();
            if bytes.is_empty() {
                continue;
            }
            let position = at.index(bytes.len());
            bytes[position] = byte;
            let index = chunks.iter().position(|one| *one == chunk).expect("the chunk is in the list");
            if let Ok(corrupted) = v1::SnapshotChunk::decode(bytes.as_slice()) {
                chunks[index] = corrupted;
            }
        }
        if let Ok(state) = load(chunks) {
            let _ = state.digest();
        }
    }
}

#[test]
fn incremental_snapshot_on_unknown_base_is_full() {
    let mut busy = BusyShard::new(5);
    (0..40).for_each(|_| busy.push());
    let lost_lsn = Lsn::new(PrimaryEpoch(1), 1 << 20);
    let id = busy.shard.open_snapshot(lost_lsn).expect("the shard is serving");
    let loader = Loader::new(busy.shard.state().identity());
    let mut reader = SnapshotReader { id, expected: words(busy.shard.state()), loader };
    while !reader.step(&mut busy) {}
    assert_eq!(words(reader.loader.state()), reader.expected);
}

/// Returns all chunks of a snapshot of a busy shard.
fn chunks() -> Vec<v1::SnapshotChunk> {
    let mut busy = BusyShard::new(3);
    (0..40).for_each(|_| busy.push());
    busy.close_a_session();
    chunks_of(&mut busy.shard)
}

fn chunks_of(shard: &mut Shard) -> Vec<v1::SnapshotChunk> {
    let id = shard.open_snapshot(Lsn::ZERO).expect("the shard is serving");
    let mut chunks = Vec::new();
    loop {
        let chunk = shard.read_snapshot(id, 300).expect("the snapshot is open");
        let end = matches!(chunk, Chunk::End(_));
        chunks.push(v1::SnapshotChunk { chunk: Some(chunk) });
        if end {
            return chunks;
        }
    }
}

fn load(chunks: Vec<v1::SnapshotChunk>) -> Result<ShardState, downpour_proto::Invalid> {
    let mut loader = Loader::new(cluster::<1>()[0].state().identity());
    for chunk in chunks.into_iter().filter_map(|one| one.chunk) {
        loader.load(chunk)?;
    }
    loader.finish()
}

#[test]
fn shard_without_records_can_be_snapshotted() {
    let view = changed(&view(1, route(1, 1, 1, &[1])), |view| view.variables.clear());
    let mut shard = replica(server(1), &view);
    promote(&mut shard, &mut []);
    assert_eq!(shard.last(), Lsn::ZERO);
    let loaded = load(chunks_of(&mut shard)).expect("the snapshot is complete");
    assert_eq!(words(&loaded), words(shard.state()));
    assert_eq!(load(Vec::new()).map(|_| ()).map_err(|invalid| invalid.field), Err("chunk.end"));
}

#[test]
fn loader_names_the_missing_duplicate_or_invalid_field() {
    let complete = chunks();
    assert!(load(complete.clone()).is_ok());
    let kind = |wanted: fn(&Chunk) -> bool| {
        let found = complete.iter().position(|one| one.chunk.as_ref().is_some_and(wanted));
        found.expect("the snapshot has such a chunk")
    };
    let rows = kind(|chunk| matches!(chunk, Chunk::Rows(rows) if !rows.keys.is_empty()));
    let blocks = kind(|chunk| matches!(chunk, Chunk::Blocks(_)));
    let sessions =
        kind(|chunk| matches!(chunk, Chunk::Sessions(sessions) if !sessions.sessions.is_empty()));
    let field = |change: &dyn Fn(&mut Vec<v1::SnapshotChunk>)| {
        let mut chunks = complete.clone();
        change(&mut chunks);
        load(chunks).map(|state| state.last()).map_err(|invalid| invalid.field)
    };
    assert_eq!(field(&|chunks| drop(chunks.remove(0))), Err("chunk"));
    assert_eq!(field(&|chunks| drop(chunks.pop())), Err("chunk.end"));
    assert_eq!(field(&|chunks| drop(chunks.remove(rows))), Err("end"));
    assert_eq!(field(&|chunks| drop(chunks.remove(blocks))), Err("end"));
    assert_eq!(field(&|chunks| chunks.insert(rows, chunks[rows].clone())), Err("rows.keys"));
    assert_eq!(
        field(&|chunks| chunks.insert(blocks, chunks[blocks].clone())),
        Err("blocks.blocks")
    );
    assert_eq!(field(&|chunks| chunks.insert(sessions, chunks[sessions].clone())), Err("sessions"));
    let with_rows = |change: fn(&mut v1::SnapshotRows)| {
        field(&|chunks| match &mut chunks[rows].chunk {
            Some(Chunk::Rows(rows)) => change(rows),
            _ => unreachable!("the chunk holds rows"),
        })
    };
    assert_eq!(with_rows(|rows| rows.variable = DENSE.0), Err("rows.variable"));
    assert_eq!(with_rows(|rows| rows.variable = 0), Err("rows.variable"));
    assert_eq!(with_rows(|rows| rows.keys = rows.keys.slice(8..)), Err("rows.floats"));
    assert_eq!(with_rows(|rows| rows.floats = rows.floats.slice(4..)), Err("rows.floats"));
    let later = |rows: &mut v1::SnapshotRows| {
        rows.lsns = (0..rows.keys.len() / 8).flat_map(|_| (1u64 << 60).to_le_bytes()).collect();
    };
    assert_eq!(with_rows(later), Err("rows.lsns"));
    let nan = |rows: &mut v1::SnapshotRows| {
        rows.floats = std::iter::repeat_n(0xFF, rows.floats.len()).collect();
    };
    assert_eq!(with_rows(nan), Err("rows.floats"));
    let with_metadata = |change: fn(&mut v1::SnapshotMetadata)| {
        field(&|chunks| match &mut chunks[0].chunk {
            Some(Chunk::Metadata(metadata)) => change(metadata),
            _ => unreachable!("the first chunk is the metadata"),
        })
    };
    assert_eq!(with_metadata(|metadata| metadata.lsn = 0), Err("metadata.epochs"));
    assert_eq!(with_metadata(|metadata| metadata.epochs.clear()), Err("metadata.epochs"));
    assert_eq!(with_metadata(|metadata| metadata.newer_than = 1), Err("metadata.newer_than"));
    assert_eq!(with_metadata(|metadata| metadata.variables.swap(0, 1)), Err("metadata.variables"));
}

#[test]
fn counters_at_their_maximum_do_not_overflow() {
    let changed = |change: fn(&mut Chunk)| {
        let mut chunks = chunks();
        chunks.iter_mut().filter_map(|one| one.chunk.as_mut()).for_each(change);
        load(chunks)
    };
    let last_sequence = changed(|chunk| {
        if let Chunk::Sessions(all) = chunk {
            all.sessions.iter_mut().for_each(|session| session.last = u64::MAX);
        }
    });
    assert_eq!(last_sequence.map(|_| ()).map_err(|invalid| invalid.field), Err("sessions.last"));

    let state = changed(|chunk| {
        if let Chunk::Metadata(metadata) = chunk {
            metadata.variables.iter_mut().for_each(|variable| variable.steps = u64::MAX);
            let previous_lsn = std::mem::replace(&mut metadata.lsn, u64::MAX >> 1);
            metadata.epochs.push(v1::SnapshotEpoch { epoch: Lsn::EPOCH_MAX.0, previous_lsn });
        }
    });
    let mut state = state.expect("the snapshot is valid");
    assert_eq!(state.resolve(counting(1, &[1]), u64::MAX).0.updates[0].runs[0].step, u64::MAX);
    let last = state.last();
    let body = crate::storage::record::Body::RolledBack;
    let record = crate::storage::record::Record { lsn: last, previous: last, body };
    assert!(state.apply(&record).is_err());
}

#[test]
fn pushes_are_retried_while_snapshot_buffer_is_full() {
    let [mut shard] = cluster();
    let keys: Vec<u64> = (0..LOG_BYTES_MAX as u64 / 20 + 1).collect();
    ticket(push(&mut shard, counting(1, &keys)));
    let id = shard.open_snapshot(Lsn::ZERO).expect("the shard is serving");
    assert!(!shard.snapshot_backlog_high());
    ticket(push(&mut shard, counting(2, &keys)));
    assert!(shard.snapshot_backlog_high(), "a throttled snapshot would block pushes");
    let later = PushOutcome::NotServed(NotServed::Retry(RetryReason::Overloaded));
    assert_eq!(push(&mut shard, counting(3, &[5])), later);
    // Read the metadata, the end of the session states, and then the saved rows.
    while shard.state().snapshot_saved_bytes() >= LOG_BYTES_MAX {
        shard.read_snapshot(id, 1 << 18).expect("the snapshot is open");
    }
    ticket(push(&mut shard, counting(3, &[5])));
    shard.close_snapshot(id);
    assert_eq!(shard.state().snapshot_saved_bytes(), 0);
    assert!(!shard.snapshot_backlog_high());
}

#[test]
fn snapshot_closes_when_the_primary_epoch_ends() {
    let [mut primary, mut backup] = cluster();
    assert_eq!(backup.open_snapshot(Lsn::ZERO), None);
    let id = primary.open_snapshot(Lsn::ZERO).expect("the shard is serving");
    assert!(primary.read_snapshot(id, 100).is_ok());
    primary.fence(PrimaryEpoch(2), server(2));
    assert_eq!(primary.read_snapshot(id, 100), Err(SnapshotClosed));
}

#[test]
fn incremental_snapshot_of_barely_changed_tensor_is_complete() {
    use downpour_core::model::spec::{DenseSpec, Shape};
    const BLOCKS: u32 = 10_000;
    let many = changed(&view(1, route(1, 1, 1, &[1])), |view| {
        let dense = DenseSpec { shape: vec![BLOCKS.into()], block_floats: 1, striped: false };
        view.variables[DENSE.0 as usize - 1].spec.shape = Shape::Dense(dense);
    });
    let mut shard = replica(server(1), &many);
    let numbers: Vec<u32> = (0..BLOCKS).collect();
    let first = Change::Values(blocks(&numbers, numbers.len(), 1.0));
    ticket(push(&mut shard, push_of(SESSION, 1, vec![update(DENSE, first)])));
    let mut loader = Loader::new(shard.state().identity());
    for sequence in 2..4 {
        let id = shard.open_snapshot(loader.at()).expect("the shard is serving");
        while !loader
            .load(shard.read_snapshot(id, 1 << 10).expect("the snapshot is open"))
            .expect("the chunk is valid")
        {}
        shard.close_snapshot(id);
        assert_eq!(words(loader.state()), words(shard.state()));
        let last = Change::Gradients(blocks(&[BLOCKS - 1], 1, 1.0));
        ticket(push(&mut shard, push_of(SESSION, sequence, vec![update(DENSE, last)])));
    }
}

/// Counts a snapshot and then writes it as a file, calling `between` after every step. The writer
/// fails unless the counts are exact.
fn count_and_write(load: &mut BusyShard, newer_than: Lsn, between: fn(&mut BusyShard)) -> u64 {
    let id = load.shard.open_snapshot(newer_than).expect("the shard is serving");
    let mut sizes = Vec::new();
    between(load);
    while !load.shard.count_snapshot(id, &mut sizes) {
        between(load);
    }
    let owner = ShardIdentity { job: "job".into(), shard: ShardId(0), shards: 1, seed: 11 };
    let mut writer = ShardWriter::new(owner, sizes);
    loop {
        let chunk = load.shard.read_snapshot(id, 64 << 10).expect("the snapshot is open");
        if writer.write_piece(chunk, &mut Vec::new()).expect("the counts are exact") {
            load.shard.close_snapshot(id);
            return writer.entry().expect("the file is complete").rows;
        }
        between(load);
    }
}

#[test]
fn snapshot_is_counted_exactly_while_pushes_continue() {
    for seed in 0..10 {
        let mut load = BusyShard::new(seed);
        for incremental in [false, true] {
            let base = if incremental { load.shard.last() } else { Lsn::ZERO };
            (0..20).for_each(|_| load.push());
            count_and_write(&mut load, base, |load| (0..5).for_each(|_| load.push()));
        }
    }
    // This table is counted in several steps, with writes on both sides of the cursor.
    fn write(load: &mut BusyShard, keys: &[u64]) {
        let updates = vec![rows(COUNTS, 1, keys, 1.0)];
        ticket(push(&mut load.shard, push_of(SessionId(1), load.sequences[0], updates)));
        load.sequences[0] += 1;
    }
    let mut load = BusyShard::new(0);
    let base = load.shard.last();
    write(&mut load, &Vec::from_iter(0..40_000));
    let rows = count_and_write(&mut load, base, |load| {
        let first = load.sequences[0];
        write(load, &[0, 10_000, 20_000, 39_000, 50_000].map(|key| key + first));
    });
    assert_eq!(rows, 40_000);
}
