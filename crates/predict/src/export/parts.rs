//! Divides the rows of an export into parts, each of which is converted and sorted in memory.
//!
//! A part is a range of the hash that also selects a key's shard, so it reads only its own shards.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use downpour_checkpoint::chain::{ChainReader, Rows};
use downpour_checkpoint::layout::Scope;
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::repository::Repository;
use downpour_core::hash::{fnv1a, mix64};
use downpour_core::id::ShardId;
use downpour_core::routing::shard_of;
use downpour_core::simd::instruction_set::InstructionSet;
use foldhash::{HashMap, HashSet};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message;

use super::rows::{self, TableRows};
use super::{BYTES, Options};
use crate::table::too_large;
use crate::{Error, Placement, Result, RowType, blocking};

/// A checkpoint of up to this size is exported with one file per table.
pub(crate) const UNDIVIDED_BYTES_MAX: u64 = 256 << 20;
/// The share of a checkpoint that a part should have at least.
const PART_BYTES: u64 = 32 << 20;
/// The share of a checkpoint that is converted at once. A larger shard is read several times.
const MEMORY_BYTES: u64 = 1 << 30;
const CONCURRENT_PARTS_MAX: usize = 4;
/// The number of each table's rows that join the sample, so that the network can be probed.
const PROBE_ROWS: u64 = 256;
pub(super) const ROWS_PREFIX: &str = "rows-";

/// All that a process needs to know to write any part. Equal plans give equal files.
#[derive(Clone, Message)]
pub(super) struct Plan {
    #[prost(string, tag = "1")]
    pub(super) location: String,
    #[prost(string, tag = "2")]
    pub(super) job: String,
    #[prost(string, tag = "3")]
    pub(super) checkpoint: String,
    /// As in `features.json`.
    #[prost(string, tag = "4")]
    pub(super) row_type: String,
    #[prost(uint32, tag = "5")]
    pub(super) parts: u32,
    /// In the order of their IDs.
    #[prost(message, repeated, tag = "6")]
    pub(super) tables: Vec<TablePlan>,
}

#[derive(Clone, Message)]
pub(super) struct TablePlan {
    #[prost(uint32, tag = "1")]
    pub(super) id: u32,
    #[prost(string, tag = "2")]
    pub(super) name: String,
    #[prost(uint32, tag = "3")]
    pub(super) dim: u32,
    #[prost(fixed64, tag = "4")]
    pub(super) salt: u64,
    /// The keys whose exact rows are needed to profile and check the export.
    #[prost(fixed64, repeated, tag = "5")]
    pub(super) sampled: Vec<u64>,
    /// As in `features.json`.
    #[prost(bool, tag = "6")]
    pub(super) decides_ids: bool,
}

impl TablePlan {
    /// Returns the name of the table's file in an export of one part.
    pub(super) fn file(&self) -> String {
        format!("table-{}.safetensors", self.id)
    }
}

/// What the rest of an export needs to know of a finished part.
#[derive(Clone, Message)]
pub(super) struct Receipt {
    #[prost(message, repeated, tag = "1")]
    pub(super) files: Vec<FileReceipt>,
    /// In the order of the plan.
    #[prost(message, repeated, tag = "2")]
    pub(super) tables: Vec<TableReceipt>,
}

#[derive(Clone, Message)]
pub(super) struct FileReceipt {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(uint64, tag = "2")]
    pub(super) bytes: u64,
    #[prost(uint32, tag = "3")]
    pub(super) crc32: u32,
}

#[derive(Clone, Message)]
pub(super) struct TableReceipt {
    #[prost(uint64, tag = "1")]
    pub(super) rows: u64,
    #[prost(uint64, tag = "2")]
    pub(super) dropped_rows: u64,
    /// The rows whose keys do not occur in the counted data.
    #[prost(uint64, tag = "3")]
    pub(super) uncounted_rows: u64,
    #[prost(fixed64, repeated, tag = "4")]
    pub(super) imported: Vec<u64>,
    #[prost(fixed64, repeated, tag = "5")]
    pub(super) sampled_keys: Vec<u64>,
    #[prost(float, repeated, tag = "6")]
    pub(super) sampled_rows: Vec<f32>,
    /// The sampled keys whose rows were dropped.
    #[prost(fixed64, repeated, tag = "7")]
    pub(super) dropped_keys: Vec<u64>,
}

/// How often each key occurs, for the tables that lose their rare rows.
pub(super) type Counts = BTreeMap<String, HashMap<u64, u16>>;

/// Returns the number of parts for a checkpoint of this size: a divisor or a multiple of `shards`.
pub(super) fn count(bytes: u64, shards: u32) -> u32 {
    if bytes <= UNDIVIDED_BYTES_MAX {
        return 1;
    }
    let wanted = (bytes / PART_BYTES).min(shards.into()) as u32;
    let divisor = (wanted..shards).find(|&parts| shards.is_multiple_of(parts));
    let passes = bytes.div_ceil(MEMORY_BYTES * u64::from(shards));
    divisor.unwrap_or_else(|| shards.saturating_mul(passes as u32))
}

/// Converts the parts of one plan.
pub(super) struct Converter {
    pub(super) plan: Plan,
    /// A hash of the plan.
    pub(super) id: String,
    repository: Repository,
    chain: Arc<[Manifest]>,
    bytes: u64,
    row_type: RowType,
    sampled: Vec<HashSet<u64>>,
    counts: Counts,
    options: Options,
}

impl Converter {
    pub(super) fn new(
        plan: Plan,
        (repository, chain): (Repository, Arc<[Manifest]>),
        counts: Counts,
        options: Options,
    ) -> Result<Arc<Self>> {
        let row_type = serde_json::from_str(&plan.row_type);
        Ok(Arc::new(Self {
            id: format!("{:016x}", mix64(fnv1a(0, &plan.encode_to_vec()))),
            row_type: row_type.map_err(|error| Error::model("the export's plan", error))?,
            sampled: plan
                .tables
                .iter()
                .map(|table| table.sampled.iter().copied().collect())
                .collect(),
            bytes: repository.chain_bytes(&chain)?,
            plan,
            repository,
            chain,
            counts,
            options,
        }))
    }

    /// Returns the number of parts that this process converts at once.
    pub(super) fn concurrency(&self) -> usize {
        let fitting = MEMORY_BYTES * u64::from(self.plan.parts) / self.bytes.max(1);
        (fitting as usize).clamp(1, CONCURRENT_PARTS_MAX)
    }

    /// Returns the name of the file of one of several parts.
    pub(super) fn file(&self, part: u32) -> String {
        format!("{ROWS_PREFIX}{}-{part:05}.safetensors", self.id)
    }

    pub(super) fn report(&self, parts_done: usize) -> Result<()> {
        let share = parts_done as f64 / f64::from(self.plan.parts);
        self.options.advance("read", (self.bytes as f64 * share) as u64, self.bytes, BYTES)
    }

    fn empty_part(self: &Arc<Self>, number: u32) -> Part {
        let new = |table: &TablePlan| {
            let row_type = self.row_type.of_table(&table.name, table.decides_ids);
            (TableRows::new(table.dim as usize, row_type), TableReceipt::default())
        };
        let tables = self.plan.tables.iter().map(new).collect();
        Part { converter: self.clone(), number, tables }
    }

    /// Returns the receipt of a part, and the contents of its files.
    pub(super) async fn convert(self: &Arc<Self>, number: u32) -> Result<(Receipt, Vec<Bytes>)> {
        let mut part = self.empty_part(number);
        let shards = u64::from(self.chain.last().map_or(0, |manifest| manifest.job.shards));
        let parts = u64::from(self.plan.parts);
        let start = u64::from(number) * shards;
        for shard in start / parts..(start + shards).div_ceil(parts) {
            let shard = ShardId(shard as u32);
            let reader = ChainReader::new(&self.repository, &self.chain, shard, Scope::Weights)?;
            part = reader.fold(part, Part::add).await?;
        }
        blocking(move || Ok(part.finish())).await
    }

    /// Writes all parts to a local directory. Those that a `placement` does not need stay empty.
    pub(super) async fn write_all(
        self: &Arc<Self>,
        directory: &Path,
        placement: Option<Placement>,
    ) -> Result<Vec<Receipt>> {
        let write = |part| async move {
            let is_needed = placement.is_none_or(|own| own.needs(part, self.plan.parts));
            let (receipt, contents) = match is_needed {
                true => self.convert(part).await?,
                false => self.empty_part(part).finish(),
            };
            for (file, content) in receipt.files.iter().zip(contents) {
                let path = directory.join(&file.name);
                blocking(move || std::fs::write(&path, content).map_err(Error::io(&path))).await?;
            }
            Ok::<_, Error>(receipt)
        };
        let mut parts = stream::iter(0..self.plan.parts).map(write).buffered(self.concurrency());
        let mut receipts = Vec::new();
        while let Some(receipt) = parts.try_next().await? {
            receipts.push(receipt);
            self.report(receipts.len())?;
        }
        Ok(receipts)
    }
}

/// The rows of a part that have been read so far.
struct Part {
    converter: Arc<Converter>,
    number: u32,
    tables: Vec<(TableRows, TableReceipt)>,
}

impl Part {
    fn add(&mut self, piece: Rows) -> Result<()> {
        InstructionSet::best().run(
            #[inline(always)]
            || self.convert(&piece),
        )
    }

    #[inline(always)]
    fn convert(&mut self, piece: &Rows) -> Result<()> {
        let Converter { plan, sampled, counts, options, .. } = &*self.converter;
        if options.stop.is_cancelled() {
            return Err(Error::Interrupted);
        }
        let found = plan.tables.binary_search_by_key(&piece.variable.0, |table| table.id);
        let Ok(index) = found else { return Ok(()) };
        let table = &plan.tables[index];
        let (rows, receipt) = &mut self.tables[index];
        let counts = counts.get(&table.name);
        let probe_rows = PROBE_ROWS.div_ceil(plan.parts.into());
        let mut imported = piece.imported().peekable();
        let mut row = vec![0f32; table.dim as usize];
        for (key, floats) in piece.iter() {
            let is_imported = imported.next_if_eq(&key).is_some();
            if shard_of(key, table.salt, plan.parts).0 != self.number {
                continue;
            }
            if floats.len() != size_of_val(&row[..]) {
                let problem = format!("table {:?} has another dimension in a base", table.name);
                return Err(Error::model(format!("checkpoint {}", plan.checkpoint), problem));
            }
            bytemuck::cast_slice_mut(&mut row).copy_from_slice(floats);
            let is_kept = match counts.filter(|_| !is_imported).map(|counts| counts.get(&key)) {
                None => true,
                Some(Some(&count)) => count >= options.min_count,
                Some(None) => {
                    receipt.uncounted_rows += 1;
                    options.keeps_uncounted()
                }
            };
            if receipt.rows + receipt.dropped_rows < probe_rows || sampled[index].contains(&key) {
                receipt.sampled_keys.push(key);
                receipt.sampled_rows.extend(&row);
                receipt.dropped_keys.extend((!is_kept).then_some(key));
            }
            if is_imported {
                receipt.imported.push(key);
            }
            receipt.rows += u64::from(is_kept);
            receipt.dropped_rows += u64::from(!is_kept);
            if is_kept && !rows.push(key, &row) {
                return Err(too_large(&table.name));
            }
        }
        Ok(())
    }

    fn finish(self) -> (Receipt, Vec<Bytes>) {
        let plan = &self.converter.plan;
        let (rows, tables): (Vec<_>, _) = self.tables.into_iter().unzip();
        let rows = plan.tables.iter().zip(rows);
        let describe = |name, content: Vec<u8>| {
            let crc32 = crc32fast::hash(&content);
            (FileReceipt { name, bytes: content.len() as u64, crc32 }, Bytes::from(content))
        };
        let (files, contents) = if plan.parts == 1 {
            let alone = |rows| rows::file(vec![(String::new(), rows)], false);
            rows.map(|(table, rows)| describe(table.file(), alone(rows))).unzip()
        } else {
            let prefixed = rows.map(|(table, rows)| (format!("{}/", table.name), rows));
            let name = self.converter.file(self.number);
            [describe(name, rows::file(prefixed.collect(), true))].into_iter().unzip()
        };
        (Receipt { files, tables }, contents)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_whole_shards_unless_a_shard_is_too_large() {
        let cases =
            [(200, 64, 1), (300, 64, 16), (300, 61, 61), (500_000, 1024, 1024), (5000, 2, 6)];
        for (mebibytes, shards, parts) in cases {
            assert_eq!(count(mebibytes << 20, shards), parts);
        }
    }
}
