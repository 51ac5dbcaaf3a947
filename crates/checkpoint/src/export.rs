//! Exports a model from a checkpoint for programs that are unaware of shards: one safetensors file
//! with all dense variables, and one per table with keys in ascending order.
//!
//! Several threads read the shards and write sorted runs to temporary files. Each table's runs are
//! then merged straight into its file, whose layout follows from the number of rows in the runs.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use downpour_core::id::ShardId;
use downpour_core::model::spec::{Shape, Variable};
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use downpour_proto::tensor::KEY_BYTES;
use futures::future::try_join_all;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::json;

use crate::catalog::{CONCURRENT_READS, Catalog};
use crate::chain::{ChainReader, Rows};
use crate::checksum::Checksum;
use crate::layout::encode_header;
use crate::manifest::Manifest;
use crate::progress::{Meter, Tracker};
use crate::read::ShardReader;
use crate::sort::{Runs, SortFile, Unsorted};
use crate::store::Stored;
use crate::{Error, Malformed, blocking};

/// The name of the file that holds all dense variables, each as a tensor with the variable's name.
pub const DENSE_FILE: &str = "dense.safetensors";
/// The name of the file that holds the keys of imported rows, as one tensor per table that has any.
pub const IMPORTED_FILE: &str = "imported.safetensors";
/// Maximum number of temporary sort files, to stay below the open file limit. With more tables than
/// this, adjacent tables share a file, whose space is freed once the last of them is written.
const SORT_FILES_MAX: usize = 64;
/// The size of the rows that the merging thread hands to the writing thread at once.
const BATCH_BYTES: usize = 2 << 20;

/// A stage of an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The shard files are read and sorted.
    Reading,
    /// The tables are written.
    Writing,
}

/// An exported embedding table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ExportedTable {
    /// The table's name in the job.
    pub name: String,
    /// The file name in the export directory. The file has the tensors `keys` (U64, ascending) and
    /// `rows` (F32).
    pub file: String,
    /// The number of rows.
    pub rows: u64,
    /// The size and checksum of the file as it was written.
    #[serde(skip)]
    pub stored: Stored,
}

/// Exports the variables of the last checkpoint in `chain` to an existing directory, which also
/// holds the temporary files.
///
/// Memory use is bounded by `memory_bytes_max`, plus the dense variables, the imported keys and the
/// keys of the shards that are being read. Calls `progress` with the bytes done in the current
/// stage and their total.
///
/// # Errors
/// Fails if a checkpoint file cannot be read or an output file cannot be written.
pub async fn export(
    catalog: &Catalog,
    chain: &[Manifest],
    dir: &Path,
    memory_bytes_max: usize,
    progress: impl Fn(Stage, u64, u64) + Clone + Send + Sync + 'static,
) -> Result<Vec<ExportedTable>, Error> {
    let Some(manifest) = chain.last() else { return Ok(Vec::new()) };
    let model = Arc::new(Model::new(manifest, dir, memory_bytes_max)?);
    let reading = progress.clone();
    let reading = move |done, total| reading(Stage::Reading, done, total);
    let tracker = Tracker::new(catalog.chain_bytes(chain)?, reading);
    let next = AtomicU32::new(0);
    let chain = Arc::from(chain);
    let lanes =
        [(); CONCURRENT_READS].map(|()| read_shards(catalog, &chain, &next, &model, &tracker));
    try_join_all(lanes).await?;
    let writing = move |done, total| progress(Stage::Writing, done, total);
    let tracker = Tracker::new(model.table_bytes(), writing);
    let meter = tracker.meter();
    let model = Arc::into_inner(model).expect("the readers have finished");
    blocking(dir.display().to_string(), move || model.write(&meter)).await
}

/// Takes shards from the counter `next` and reads them until none is left.
async fn read_shards(
    catalog: &Catalog,
    chain: &Arc<[Manifest]>,
    next: &AtomicU32,
    model: &Arc<Model>,
    tracker: &Tracker,
) -> Result<(), Error> {
    let shards = chain.last().map_or(0, |manifest| manifest.job.shards);
    let mut lane = Lane::new(Arc::clone(model));
    loop {
        let shard = ShardId(next.fetch_add(1, Ordering::Relaxed));
        if shard.0 >= shards {
            return blocking(model.checkpoint.clone(), move || lane.spill(0)).await;
        }
        let mut reader = ChainReader::new(catalog, chain, shard)?.without_slots();
        while reader.open_next().await? {
            let meter = tracker.meter();
            (lane, reader) = blocking(model.checkpoint.clone(), move || {
                lane.read_file(&mut reader, &meter).map(|()| (lane, reader))
            })
            .await?;
        }
    }
}

/// The rows that one reader holds in memory.
struct Lane {
    model: Arc<Model>,
    tables: BTreeMap<u32, Unsorted>,
    bytes: usize,
}

impl Lane {
    fn new(model: Arc<Model>) -> Self {
        Lane { model, tables: BTreeMap::new(), bytes: 0 }
    }

    /// Adds the rows of the reader's open file, and counts the file's bytes.
    fn read_file(&mut self, reader: &mut ChainReader, meter: &Meter) -> Result<(), Error> {
        let mut counted = 0;
        loop {
            let rows = reader.next_rows()?;
            let bytes_read = reader.file().map_or(counted, ShardReader::bytes_read);
            meter.add(bytes_read - counted).map_err(io_error(&self.model.dir))?;
            counted = bytes_read;
            let Some(rows) = rows else { return Ok(()) };
            self.add(rows)?;
        }
    }

    fn add(&mut self, rows: Rows) -> Result<(), Error> {
        let variable = rows.variable.0;
        let Some(runs) = self.model.tables.get(&variable) else {
            let mut dense = self.model.dense.lock();
            if let (Some(blocks), &[(_, block)]) = (dense.get_mut(&variable), &rows.keys[..]) {
                blocks.insert(block as u32, rows.floats);
            }
            return Ok(());
        };
        if rows.row_bytes != runs.row_bytes() {
            let problem = format!("table {variable} has another dimension in a base checkpoint");
            return Err(Malformed::new("chain", problem).in_object(self.model.checkpoint.as_str()));
        }
        if rows.imported().next().is_some() {
            self.model.imported.lock().entry(variable).or_default().extend(rows.imported());
        }
        let unsorted = self.tables.entry(variable).or_default();
        self.bytes -= unsorted.bytes();
        unsorted.push(rows.floats, rows.keys.into_iter());
        self.bytes += unsorted.bytes();
        self.spill(self.model.memory_bytes_max / CONCURRENT_READS)
    }

    /// Writes the largest tables as sorted runs until at most `bytes_max` remain in memory.
    fn spill(&mut self, bytes_max: usize) -> Result<(), Error> {
        while self.bytes > bytes_max
            && let Some((id, rows)) = self.tables.iter_mut().max_by_key(|(_, rows)| rows.bytes())
        {
            self.bytes -= rows.bytes();
            let added = self.model.tables[id].add(std::mem::take(rows));
            added.map_err(io_error(&self.model.dir))?;
        }
        Ok(())
    }
}

fn io_error(path: &Path) -> impl Fn(io::Error) -> Error {
    |source| Error::Io { object: path.display().to_string(), source }
}

/// The variables read so far.
struct Model {
    checkpoint: String,
    dir: PathBuf,
    memory_bytes_max: usize,
    variables: Vec<Variable>,
    tables: BTreeMap<u32, Runs>,
    /// The values read so far, by variable and block. Nothing is preallocated from the sizes in the
    /// manifest.
    dense: Mutex<BTreeMap<u32, BTreeMap<u32, Bytes>>>,
    /// The keys of the imported rows, by variable.
    imported: Mutex<BTreeMap<u32, Vec<u64>>>,
}

impl Model {
    fn new(manifest: &Manifest, dir: &Path, memory_bytes_max: usize) -> Result<Self, Error> {
        let mut sizes = Vec::new();
        let mut dense = BTreeMap::new();
        for Variable { id, spec, .. } in &manifest.variables {
            match &spec.shape {
                Shape::Table(table) => sizes.push((id.0, table.dim as usize * FLOAT_BYTES)),
                Shape::Dense(_) => _ = dense.insert(id.0, BTreeMap::new()),
            }
        }
        let mut tables = BTreeMap::new();
        for adjacent in sizes.chunks(sizes.len().div_ceil(SORT_FILES_MAX).max(1)) {
            let file = SortFile::new(tempfile::tempfile_in(dir).map_err(io_error(dir))?);
            for &(id, row_bytes) in adjacent {
                tables.insert(id, Runs::new(row_bytes, Arc::clone(&file)));
            }
        }
        Ok(Self {
            checkpoint: manifest.checkpoint.to_string(),
            dir: dir.to_owned(),
            memory_bytes_max,
            variables: manifest.variables.clone(),
            tables,
            dense: Mutex::new(dense),
            imported: Mutex::default(),
        })
    }

    /// Returns the size of the keys and rows of all tables.
    fn table_bytes(&self) -> u64 {
        self.tables.values().map(|runs| runs.rows() * (KEY_BYTES + runs.row_bytes()) as u64).sum()
    }

    fn write(mut self, meter: &Meter) -> Result<Vec<ExportedTable>, Error> {
        self.write_dense()?;
        self.write_imported()?;
        let mut tables = Vec::new();
        for Variable { id, spec, .. } in &self.variables {
            let Some(runs) = self.tables.remove(&id.0) else { continue };
            let file = format!("table-{id}.safetensors");
            let rows = runs.rows();
            let path = self.dir.join(&file);
            let stored = write_table(&path, runs, self.memory_bytes_max, meter);
            let stored = stored.map_err(io_error(&path))?;
            tables.push(ExportedTable { name: spec.name.clone(), file, rows, stored });
        }
        Ok(tables)
    }

    fn write_imported(&mut self) -> Result<(), Error> {
        let mut tensors = Vec::new();
        let mut contents = Vec::new();
        for Variable { id, spec, .. } in &self.variables {
            let Some(mut keys) = self.imported.get_mut().remove(&id.0) else { continue };
            keys.sort_unstable();
            contents.extend(keys.iter().flat_map(|key| key.to_le_bytes()));
            let count = keys.len() as u64;
            tensors.push((spec.name.as_str(), "U64", vec![count], count * KEY_BYTES as u64));
        }
        if tensors.is_empty() {
            return Ok(());
        }
        let path = self.dir.join(IMPORTED_FILE);
        let mut file = File::create_new(&path).map_err(io_error(&path))?;
        file.write_all(&header(tensors))
            .and_then(|()| file.write_all(&contents))
            .map_err(io_error(&path))
    }

    fn write_dense(&mut self) -> Result<(), Error> {
        let mut dense = Vec::new();
        for Variable { id, spec, .. } in &self.variables {
            let values = self.dense.get_mut().remove(&id.0);
            let (Shape::Dense(shape), Some(values)) = (&spec.shape, values) else { continue };
            let lengths =
                (0..shape.blocks()).map(|block| (block, shape.block_len(block) * FLOAT_BYTES));
            if !values.iter().map(|(&block, floats)| (block, floats.len())).eq(lengths) {
                let problem =
                    "has no values: the checkpoint was taken before the variable was initialized";
                return Err(Malformed::new(&spec.name, problem).in_object(self.checkpoint.as_str()));
            }
            dense.push((spec.name.as_str(), "F32", shape.shape.clone(), values));
        }
        let head = Bytes::from(header(dense.iter().map(|(name, dtype, shape, values)| {
            let bytes = values.values().map(|block| block.len() as u64).sum();
            (*name, *dtype, shape.clone(), bytes)
        })));
        let path = self.dir.join(DENSE_FILE);
        let mut all = io::BufWriter::new(File::create_new(&path).map_err(io_error(&path))?);
        let blocks = dense.iter().flat_map(|(.., values)| values.values());
        [&head]
            .into_iter()
            .chain(blocks)
            .try_for_each(|bytes| all.write_all(bytes))
            .and_then(|()| all.flush())
            .map_err(io_error(&path))
    }
}

/// Merges a table's runs on one thread, while this thread writes them to a new file.
fn write_table(
    path: &Path,
    runs: Runs,
    memory_bytes_max: usize,
    meter: &Meter,
) -> io::Result<Stored> {
    let rows = runs.rows();
    let row_bytes = runs.row_bytes();
    let sizes = [KEY_BYTES, row_bytes].map(|bytes| rows * bytes as u64);
    let head = header([
        ("keys", "U64", vec![rows], sizes[0]),
        ("rows", "F32", vec![rows, (row_bytes / FLOAT_BYTES) as u64], sizes[1]),
    ]);
    let mut offsets = [0, sizes[0]].map(|offset| head.len() as u64 + offset);
    let bytes = offsets[1] + sizes[1];
    let file = File::create_new(path)?;
    let mut checksum = Checksum::default();
    file.write_all_at(&head, 0)?;
    checksum.update(0, &head);
    std::thread::scope(|scope| {
        let (send, batches) = mpsc::sync_channel(2);
        let merging = scope.spawn(move || {
            let batch_rows = BATCH_BYTES.div_ceil(row_bytes).min(rows as usize);
            let empty =
                || [KEY_BYTES, row_bytes].map(|bytes| Vec::with_capacity(bytes * batch_rows));
            let mut batch: [Vec<u8>; 2] = empty();
            // Sending fails only after the writer has failed, which reports its own error.
            let flush = |batch| send.send(batch).map_err(|_| io::ErrorKind::BrokenPipe.into());
            runs.merge(memory_bytes_max, |key, row| {
                batch[0].extend_from_slice(&key.to_le_bytes());
                batch[1].extend_from_slice(row);
                match batch[1].len() < BATCH_BYTES {
                    true => Ok(()),
                    false => flush(std::mem::replace(&mut batch, empty())),
                }
            })?;
            flush(batch)
        });
        for batch in batches {
            let rows = (offsets[1], NonZeroU64::new(batch[1].len() as u64));
            for (offset, bytes) in offsets.iter_mut().zip(&batch) {
                file.write_all_at(bytes, *offset)?;
                checksum.update(*offset, bytes);
                *offset += bytes.len() as u64;
                meter.add(bytes.len() as u64)?;
            }
            // This starts writing the rows to disk, so that the final sync has little left to do.
            // They stay in the page cache, because they are still modified.
            _ = rustix::fs::fadvise(&file, rows.0, rows.1, rustix::fs::Advice::DontNeed);
        }
        merging.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;
    let crc32 = checksum.finish(bytes).ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(Stored { bytes, crc32 })
}

/// Builds the header of a safetensors file from its tensors (name, dtype, shape, bytes), in file
/// order.
pub fn header<'a>(tensors: impl IntoIterator<Item = (&'a str, &'a str, Vec<u64>, u64)>) -> Vec<u8> {
    let mut at = 0;
    let entry = |(name, dtype, shape, bytes): (&str, &str, Vec<u64>, u64)| {
        let offsets = [at, at + bytes];
        at += bytes;
        (name.to_owned(), json!({"dtype": dtype, "shape": shape, "data_offsets": offsets}))
    };
    encode_header(&tensors.into_iter().map(entry).collect::<serde_json::Map<_, _>>())
}

#[cfg(test)]
mod tests {
    use downpour_core::id::VariableId;
    use downpour_core::model::init::Init;
    use downpour_core::model::optimizer::{OptimizerSpec, Sgd};
    use downpour_core::model::spec::{JobSpec, TableSpec, VariableSpec};
    use downpour_core::protocol::consistency::Consistency;
    use downpour_core::protocol::dedup::ClosedSessions;

    use super::*;
    use crate::name::CheckpointName;

    #[test]
    fn spilling_many_tables_opens_few_files() {
        const TABLES: u32 = 700;
        let table = |id| {
            let shape = Shape::Table(TableSpec::new(1, Init::Zeros, "g"));
            let optimizer = OptimizerSpec::from(Sgd { learning_rate: 0.1 });
            let spec = VariableSpec { name: format!("t{id}"), optimizer, shape };
            Variable { id: VariableId(id), spec, history: Default::default() }
        };
        let manifest = Manifest {
            life: String::new(),
            writer_epoch: 0,
            checkpoint: CheckpointName::at(1, 0),
            created_ms: 1,
            job: JobSpec { name: "ctr".into(), shards: 1, replicas: 1, min_in_sync: 1, seed: 7 },
            variables: (1..=TABLES).map(table).collect(),
            initialized: Vec::new(),
            labels: BTreeMap::new(),
            claims: Default::default(),
            sessions: ClosedSessions::default(),
            chain: Vec::new(),
            files: Vec::new(),
            task_queue: None,
            consistency: Consistency::default(),
        };
        let dir = tempfile::tempdir().unwrap();
        let model = Arc::new(Model::new(&manifest, dir.path(), 0).unwrap());
        let mut lane = Lane::new(Arc::clone(&model));
        for key in 0..2u64 {
            for variable in 1..=TABLES {
                let floats = (variable as f32 + key as f32 / 2.0).to_le_bytes().to_vec().into();
                let variable = VariableId(variable);
                lane.add(Rows {
                    variable,
                    row_bytes: 4,
                    floats,
                    stamps: Bytes::new(),
                    keys: vec![(0, key)],
                })
                .unwrap();
            }
        }
        let open = std::fs::read_dir("/proc/self/fd").unwrap().count();
        assert!(open < TABLES as usize / 2, "{open}");
        drop(lane);
        let tracker = Tracker::new(0, |_, _| ());
        let tables = Arc::into_inner(model).unwrap().write(&tracker.meter()).unwrap();
        assert_eq!(tables.len(), TABLES as usize);
        for (id, table) in (1..).zip(tables) {
            let bytes = std::fs::read(dir.path().join(table.file)).unwrap();
            let first = id as f32;
            let rows = [first, first + 0.5].map(f32::to_le_bytes).concat();
            assert!(table.rows == 2 && bytes.ends_with(&rows), "table {id}");
            assert_eq!(table.stored.crc32, crc32fast::hash(&bytes));
        }
    }
}
