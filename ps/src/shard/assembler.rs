//! Builds a shard from a checkpoint that has another number of shards
//! (docs/internals/protocol.md 8.17).
//!
//! The result depends only on the checkpoint, so all replicas can build the shard on their own.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut as _, Bytes, BytesMut};
use downpour_checkpoint::chain::Rows;
use downpour_checkpoint::head::ShardHeader;
use downpour_core::cluster::reshard::overlapping;
use downpour_core::id::{Lsn, PrimaryEpoch, RowStamp, ShardId, VariableId};
use downpour_core::model::spec::{Variable, check_range};
use downpour_core::protocol::clocks::{CLOCK_SHARD, ClockTable};
use downpour_core::protocol::lineage::Lineage;
use downpour_core::protocol::marks::Marks;
use downpour_core::protocol::progress::RowUpdates;
use downpour_core::routing::Router;
use downpour_proto::convert::progress::{row_updates_from_wire, row_updates_to_wire};
use downpour_proto::v1::snapshot_chunk::Chunk;
use downpour_proto::{Invalid, v1};

use crate::shard::snapshot_loader::{Loader, lineage_of};
use crate::shard::state::{ShardIdentity, ShardState};
use crate::storage::admission::{ENTRY_BYTES, entries_in};

/// Maximum length of an old shard's history. The new one must fit into one epoch.
const RECORDS_MAX: u64 = 1 << 39;

/// Takes the rows, blocks and admission counts of old shards, and keeps those of one new shard.
pub(crate) struct Assembler {
    identity: ShardIdentity,
    timeline: Timeline,
    /// The new shard's metadata, without the state of its tables.
    metadata: v1::SnapshotMetadata,
    variables: Vec<Assembled>,
    loader: Loader,
    loaded: v1::SnapshotEnd,
}

/// The history of the new shard: one epoch, at whose end the histories of the old shards meet. A
/// row therefore keeps its age in records.
struct Timeline {
    epoch: PrimaryEpoch,
    /// The old shards whose keys overlap those of the new one.
    lineages: BTreeMap<ShardId, Lineage>,
    /// The position of their last records.
    end: u64,
}

/// What is known about one variable of the new shard.
struct Assembled {
    router: Router,
    /// The size to which admission counts are limited. `None` for a dense variable.
    counter_entries_max: Option<usize>,
    /// The table in each overlapping shard that stores more about it than its rows.
    sources: BTreeMap<ShardId, SourceTable>,
    /// The time marks of all sources, in the new history.
    marks: Vec<v1::AgeMark>,
    rows: u64,
}

struct SourceTable {
    state: v1::TableState,
    /// The number of rows that have been read, including those of other new shards.
    rows: u64,
    /// The entries of each generation of admission counts, by its number.
    counts: BTreeMap<u64, Bytes>,
}

/// Sums the counts of the old shards whose first keys go to the new one, so that the job's sums
/// stay the same.
fn inherited_row_updates(identity: ShardIdentity, headers: &[&ShardHeader]) -> RowUpdates {
    let mut sum = RowUpdates::default();
    for header in headers {
        let heirs = overlapping(header.owner.shard, header.owner.shards, identity.shards);
        if heirs.start == identity.shard.0 {
            sum = sum.plus(row_updates_from_wire(header.metadata.row_updates));
        }
    }
    sum
}

impl Assembler {
    /// Starts a shard whose history is in `epoch`. `headers` are those of its
    /// [sources](downpour_checkpoint::manifest::Manifest::sources), in ascending order, and define
    /// the same variables.
    pub(crate) fn new(
        identity: ShardIdentity,
        epoch: PrimaryEpoch,
        headers: &[&ShardHeader],
    ) -> Result<Self, Invalid> {
        let first = headers.first().ok_or_else(|| Invalid::new("files", "are missing"))?;
        let range = overlapping(identity.shard, identity.shards, first.owner.shards);
        let mut overlapping = headers.to_vec();
        overlapping.retain(|header| range.contains(&header.owner.shard.0));
        let timeline = Timeline::new(epoch, &overlapping)?;
        let assembled = |variable| Assembled::new(variable, identity, &overlapping, &timeline);
        let variables = first.variables().iter().map(assembled).collect::<Result<Vec<_>, _>>()?;
        // Rows that were written after the last time mark must come after it.
        let marks = variables.iter().filter_map(|variable| variable.marks.last());
        let last = marks.map(|mark| mark.lsn + 1).fold(timeline.lsn(timeline.end).0, u64::max);

        let mut defined = first.metadata.variables.clone();
        for (index, variable) in defined.iter_mut().enumerate() {
            let saved = headers.iter().filter_map(|header| header.metadata.variables.get(index));
            variable.steps = saved.map(|saved| saved.steps).max().unwrap_or(0);
            variable.table = None;
        }
        let marks = headers.iter().map(|header| header.marks()).collect::<Result<Vec<_>, _>>()?;
        let mut clocks = ClockTable::default();
        if identity.shard == CLOCK_SHARD {
            clocks = first.metadata.clock_table.clone().unwrap_or_default().try_into()?;
            // A session may have left the table since, and would be waited for.
            clocks.reshard();
        }
        let metadata = v1::SnapshotMetadata {
            lsn: last,
            newer_than: 0,
            clock: headers.iter().map(|header| header.metadata.clock).max().unwrap_or(0),
            progress: first.metadata.progress.filter(|_| identity.shard == CLOCK_SHARD),
            row_updates: row_updates_to_wire(inherited_row_updates(identity, &overlapping)),
            variables: defined,
            epochs: vec![v1::SnapshotEpoch { epoch: epoch.0, previous_lsn: 0 }],
            closed: first.metadata.closed.clone(),
            rollback_epoch: 0,
            clock_table: Some((&clocks).into()),
            marks: Marks::common(&marks).0.iter().map(Into::into).collect(),
        };
        let mut loader = Loader::new(identity);
        loader.load(Chunk::Metadata(metadata.clone()))?;
        let loaded = v1::SnapshotEnd::default();
        Ok(Self { identity, timeline, metadata, variables, loader, loaded })
    }

    /// Keeps the new shard's part of some rows, or of a block, of the old shard `source`.
    pub(crate) fn add_rows(&mut self, source: ShardId, rows: &Rows) -> Result<(), Invalid> {
        let variable = find(&mut self.variables, rows.variable)?;
        let router = variable.router;
        let shard = self.identity.shard;
        if variable.counter_entries_max.is_none() {
            for (block, floats) in rows.iter().filter(|&(id, _)| router.shard_of(id) == shard) {
                self.loaded.blocks += 1;
                self.loader.load(Chunk::Blocks(v1::SnapshotBlocks {
                    variable: rows.variable.0,
                    blocks: vec![block as u32],
                    lsns: vec![self.metadata.lsn],
                    floats: Bytes::copy_from_slice(floats),
                }))?;
            }
            return Ok(());
        }
        let mut keys = BytesMut::new();
        let mut lsns = BytesMut::new();
        let mut floats = BytesMut::new();
        let mut read = 0;
        for ((key, values), stamp) in rows.iter().zip(rows.stamps()) {
            read += 1;
            if router.shard_of(key) != shard {
                continue;
            }
            let lsn = self.timeline.translate(source, stamp.lsn())?;
            let lsn = lsn.max(variable.earliest(source, stamp.lsn()));
            keys.put_u64_le(key);
            lsns.put_u64_le(RowStamp::new(lsn, stamp.is_imported()).0);
            floats.extend_from_slice(values);
            variable.rows += 1;
            self.loaded.rows += 1;
        }
        if let Some(table) = variable.sources.get_mut(&source) {
            table.rows += read;
        }
        let rows = v1::SnapshotRows {
            variable: rows.variable.0,
            keys: keys.freeze(),
            lsns: lsns.freeze(),
            floats: floats.freeze(),
            expected_rows: 0,
        };
        self.loader.load(Chunk::Rows(rows)).map(drop)
    }

    /// Keeps those of a table's admission counts in the file of `header` that are still current.
    /// They do not tell their keys, so the new shard takes all of them.
    pub(crate) fn add_counts(
        &mut self,
        header: &ShardHeader,
        variable: VariableId,
        mut counts: Bytes,
    ) -> Result<(), Invalid> {
        let sources = &mut find(&mut self.variables, variable)?.sources;
        let Some(table) = sources.get_mut(&header.owner.shard) else { return Ok(()) };
        let listed = table_state(header, variable).into_iter().flat_map(|state| &state.counters);
        for generation in listed.filter(|generation| Lsn(generation.lsn) > header.newer_than()) {
            let bytes = generation.entries as usize * ENTRY_BYTES;
            check_range("counts", bytes as u64, 0, counts.len() as u64)?;
            let entries = counts.split_to(bytes);
            if table.state.counters.contains(generation) {
                table.counts.insert(generation.number, entries);
            }
        }
        Ok(())
    }

    /// Returns the state built so far, so that its rows can move to disk.
    pub(crate) fn state_mut(&mut self) -> &mut ShardState {
        self.loader.state_mut()
    }

    /// Returns the new shard, once all files of its sources have been added.
    pub(crate) fn finish(self) -> Result<ShardState, Invalid> {
        let Self { timeline, mut metadata, variables, mut loader, loaded, .. } = self;
        loader.load(Chunk::End(loaded))?;
        // A second snapshot, without rows, brings the state of the tables.
        let mut keys = Vec::new();
        for ((id, defined), variable) in (1..).zip(&mut metadata.variables).zip(variables) {
            if variable.sources.is_empty() {
                continue;
            }
            // An evicted row may not come back from an earlier file.
            for table in variable.sources.values() {
                check_range("rows", table.rows, table.state.rows, table.state.rows)?;
            }
            let mut counters = Vec::new();
            for (number, counts) in (0..).zip(variable.generations(&timeline)?) {
                let entries = (counts.len() / ENTRY_BYTES) as u32;
                counters.push(v1::CounterGeneration { number, lsn: metadata.lsn, entries });
                keys.push(v1::SnapshotKeys { variable: id, removed: Bytes::new(), counts });
            }
            let Assembled { rows, marks, sources, .. } = variable;
            let has_removed_keys = sources.values().any(|table| table.state.evicted_lsn != 0);
            let evicted_lsn = if has_removed_keys { metadata.lsn } else { 0 };
            defined.table =
                Some(v1::TableState { rows, evicted_lsn, marks, counters, ..Default::default() });
        }
        loader.load(Chunk::Metadata(metadata))?;
        for keys in keys {
            loader.load(Chunk::Keys(keys))?;
        }
        loader.load(Chunk::End(v1::SnapshotEnd::default()))?;
        loader.finish()
    }
}

impl Timeline {
    fn new(epoch: PrimaryEpoch, headers: &[&ShardHeader]) -> Result<Self, Invalid> {
        check_range("epoch", epoch.0, 1, Lsn::EPOCH_MAX.0)?;
        let mut lineages = BTreeMap::new();
        let mut longest = 0;
        for header in headers {
            let lineage = lineage_of(&header.metadata)?;
            longest = lineage.since(Lsn::ZERO).unwrap_or(0).max(longest);
            lineages.insert(header.owner.shard, lineage);
        }
        check_range("lsn", longest, 0, RECORDS_MAX)?;
        Ok(Self { epoch, lineages, end: longest + 1 })
    }

    fn lsn(&self, position: u64) -> Lsn {
        Lsn::new(self.epoch, position)
    }

    /// Returns the LSN that is as far from the end as `lsn` is in the history of `source`.
    fn translate(&self, source: ShardId, lsn: Lsn) -> Result<Lsn, Invalid> {
        let age = self.lineages.get(&source).and_then(|lineage| lineage.since(lsn));
        let unknown = || Invalid::new("lsn", format!("{lsn} is not part of the shard's history"));
        Ok(self.lsn(self.end - age.ok_or_else(unknown)?))
    }
}

impl Assembled {
    fn new(
        variable: &Variable,
        identity: ShardIdentity,
        headers: &[&ShardHeader],
        timeline: &Timeline,
    ) -> Result<Self, Invalid> {
        let mut sources = BTreeMap::new();
        let mut lsn_by_time = BTreeMap::<u64, Lsn>::new();
        for header in headers {
            let Some(state) = table_state(header, variable.id) else { continue };
            let source = header.owner.shard;
            for mark in &state.marks {
                let lsn = lsn_by_time.entry(mark.time).or_default();
                *lsn = timeline.translate(source, Lsn(mark.lsn))?.max(*lsn);
            }
            let table = SourceTable { state: state.clone(), rows: 0, counts: BTreeMap::new() };
            sources.insert(source, table);
        }
        let mut marks: Vec<v1::AgeMark> = Vec::new();
        for (time, lsn) in lsn_by_time {
            let earliest = marks.last().map_or(0, |previous| previous.lsn + 1);
            marks.push(v1::AgeMark { lsn: lsn.0.max(earliest), time });
        }
        let spec = &variable.spec;
        let counter_entries_max = spec.row_layout().map(|layout| {
            entries_in(spec.storage().counter_bytes(layout) / u64::from(identity.shards))
        });
        let router = spec.router(identity.shards);
        Ok(Self { router, counter_entries_max, sources, marks, rows: 0 })
    }

    /// Returns the lowest LSN at which a row that `source` wrote at `lsn` keeps its age in time.
    fn earliest(&self, source: ShardId, lsn: Lsn) -> Lsn {
        let Some(table) = self.sources.get(&source) else { return Lsn::ZERO };
        let own = &table.state.marks;
        let dating = own.get(own.partition_point(|mark| Lsn(mark.lsn) < lsn));
        let is_earlier = |mark: &v1::AgeMark| dating.is_none_or(|dating| mark.time < dating.time);
        let earlier = &self.marks[..self.marks.partition_point(is_earlier)];
        earlier.last().map_or(Lsn::ZERO, |mark| Lsn(mark.lsn + 1))
    }

    /// Returns the newest generations of admission counts that fit, oldest first.
    fn generations(&self, timeline: &Timeline) -> Result<Vec<Bytes>, Invalid> {
        let mut all = Vec::new();
        for (&source, table) in &self.sources {
            for generation in &table.state.counters {
                let missing = || Invalid::new("counts", "are missing");
                let counts = table.counts.get(&generation.number).ok_or_else(missing)?;
                all.push((timeline.translate(source, Lsn(generation.lsn))?, counts));
            }
        }
        all.sort_by_key(|&(written, _)| written);
        let mut room = self.counter_entries_max.unwrap_or(0) * ENTRY_BYTES;
        // Shards that were split from one have copies of the same generations.
        let mut seen = BTreeSet::new();
        let mut kept = Vec::new();
        for (_, counts) in all.into_iter().rev() {
            if counts.len() <= room && seen.insert(&counts[..]) {
                room -= counts.len();
                kept.push(counts.clone());
            }
        }
        kept.reverse();
        Ok(kept)
    }
}

fn find(variables: &mut [Assembled], id: VariableId) -> Result<&mut Assembled, Invalid> {
    let unknown = || Invalid::new("variable", format!("{id} is not in the newest file"));
    variables.get_mut((id.0 as usize).wrapping_sub(1)).ok_or_else(unknown)
}

fn table_state(header: &ShardHeader, id: VariableId) -> Option<&v1::TableState> {
    header.metadata.variables.get((id.0 as usize).wrapping_sub(1))?.table.as_ref()
}
