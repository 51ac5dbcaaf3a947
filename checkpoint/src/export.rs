//! Exports a model from a checkpoint for programs that are unaware of shards: one safetensors file
//! with all dense variables, and one per table with keys in ascending order.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use downpour_core::id::ShardId;
use downpour_core::model::spec::{Shape, Variable};
use downpour_proto::transport::threads;
use downpour_proto::v1::{self, snapshot_chunk::Chunk};
use serde::Serialize;
use serde_json::json;

use crate::catalog::{Catalog, chain_files};
use crate::layout::encode_header;
use crate::manifest::Manifest;
use crate::read::ShardReader;
use crate::sort::Sorter;
use crate::spool::Spool;
use crate::write::Scratch;
use crate::{Error, Malformed};

/// The name of the file that holds all dense variables, each as a tensor with the variable's name.
pub const DENSE_FILE: &str = "dense.safetensors";
const FLOAT_BYTES: usize = 4;
/// Maximum number of temporary sort files, to stay below the open file limit. With more tables than
/// this, adjacent tables share a file, whose space is freed once the last of them is written.
const SORT_FILES_MAX: usize = 64;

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
}

/// Exports the variables of the last checkpoint in `chain` to an existing directory.
///
/// Memory use is bounded by the limit in `scratch`, plus the dense variables and the keys of one
/// shard. Calls `progress` after reading each shard.
///
/// # Errors
/// Fails if a checkpoint file cannot be read or an output file cannot be written.
pub async fn export(
    catalog: &Catalog,
    chain: &[Manifest],
    dir: &Path,
    scratch: &Scratch,
    mut progress: impl FnMut(ShardId),
) -> Result<Vec<ExportedTable>, Error> {
    let Some(manifest) = chain.last() else { return Ok(Vec::new()) };
    // Split the memory limit in two: first between reading and sorting, then between merging and
    // writing.
    let half = Scratch { memory_bytes_max: scratch.memory_bytes_max / 2, ..scratch.clone() };
    let failed = |source| Error::Io { object: scratch.dir.display().to_string(), source };
    let mut model = Model::new(manifest, dir, &half).map_err(failed)?;
    for shard in (0..manifest.job.shards).map(ShardId) {
        for (manifest, chain_file) in
            chain_files(chain, shard).map_err(|bad| bad.in_object(catalog.store().uri()))?
        {
            let object = chain_file.entry.object(shard);
            let reader = catalog.open_file(manifest, shard, &half).await?;
            model = blocking(object, move || model.read_shard(reader)).await?;
        }
        progress(shard);
    }
    blocking(dir.display().to_string(), move || model.write()).await
}

async fn blocking<T: Send + 'static>(
    object: String,
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let done = threads::blocking(work).await;
    done.map_err(|error| Error::Io { object, source: io::Error::other(error) })?
}

/// The variables read so far.
struct Model {
    checkpoint: String,
    dir: PathBuf,
    memory_bytes_max: usize,
    variables: Vec<Variable>,
    tables: BTreeMap<u32, Sorter>,
    /// The values read so far, by variable and block. Nothing is preallocated from the sizes in the
    /// manifest.
    dense: BTreeMap<u32, BTreeMap<u32, Vec<u8>>>,
}

impl Model {
    fn new(manifest: &Manifest, dir: &Path, scratch: &Scratch) -> io::Result<Self> {
        let variables = &manifest.variables;
        let mut model = Self {
            checkpoint: manifest.checkpoint.to_string(),
            dir: dir.to_owned(),
            memory_bytes_max: scratch.memory_bytes_max,
            variables: variables.clone(),
            tables: BTreeMap::new(),
            dense: BTreeMap::new(),
        };
        let mut tables = Vec::new();
        for Variable { id, spec, .. } in variables {
            match &spec.shape {
                Shape::Table(table) => tables.push((id.0, table.dim as usize * FLOAT_BYTES)),
                Shape::Dense(_) => {
                    model.dense.insert(id.0, BTreeMap::new());
                }
            }
        }
        let bytes_per_table = scratch.memory_bytes_max / tables.len().max(1);
        for adjacent in tables.chunks(tables.len().div_ceil(SORT_FILES_MAX).max(1)) {
            let file = Arc::new(tempfile::tempfile_in(&scratch.dir)?);
            for &(id, row_bytes) in adjacent {
                model.tables.insert(id, Sorter::new(row_bytes, bytes_per_table, Arc::clone(&file)));
            }
        }
        Ok(model)
    }

    fn read_shard(mut self, mut reader: ShardReader) -> Result<Self, Error> {
        while let Some(piece) = reader.next_piece()? {
            match piece {
                Chunk::Rows(rows) => self.add_rows(&rows).map_err(|error| self.io_error(error))?,
                Chunk::Blocks(blocks) => self.add_blocks(&blocks),
                _ => {}
            }
        }
        Ok(self)
    }

    fn io_error(&self, source: io::Error) -> Error {
        Error::Io { object: self.dir.display().to_string(), source }
    }

    /// Adds the weights of `rows` to their table's sorter. The optimizer slots that follow the
    /// weights in each row are dropped.
    fn add_rows(&mut self, rows: &v1::SnapshotRows) -> io::Result<()> {
        let Some(sorter) = self.tables.get_mut(&rows.variable) else { return Ok(()) };
        let keys = rows.keys.as_chunks::<8>().0;
        let stride = rows.floats.len() / keys.len().max(1);
        for (key, row) in keys.iter().zip(rows.floats.chunks_exact(stride.max(1))) {
            sorter.push(u64::from_le_bytes(*key), &row[..sorter.row_bytes()])?;
        }
        Ok(())
    }

    fn add_blocks(&mut self, blocks: &v1::SnapshotBlocks) {
        let variable = self.variables.iter().find(|variable| variable.id.0 == blocks.variable);
        let Some(Shape::Dense(dense)) = variable.map(|variable| &variable.spec.shape) else {
            return;
        };
        let Some(values) = self.dense.get_mut(&blocks.variable) else { return };
        let slots = blocks.floats.len()
            / blocks.blocks.iter().map(|&b| dense.block_len(b) * FLOAT_BYTES).sum::<usize>().max(1);
        let mut floats = &blocks.floats[..];
        for &block in &blocks.blocks {
            let bytes = dense.block_len(block) * FLOAT_BYTES;
            values.insert(block, floats[..bytes].to_vec());
            floats = &floats[bytes * slots..];
        }
    }

    fn write(mut self) -> Result<Vec<ExportedTable>, Error> {
        let mut dense = Vec::new();
        for Variable { id, spec, .. } in &self.variables {
            let (Shape::Dense(shape), Some(values)) = (&spec.shape, self.dense.remove(&id.0))
            else {
                continue;
            };
            if !values.keys().copied().eq(0..shape.blocks()) {
                let problem =
                    "has no values: the checkpoint was taken before the variable was initialized";
                return Err(Malformed::new(&spec.name, problem).in_object(self.checkpoint.as_str()));
            }
            dense.push((spec.name.as_str(), "F32", shape.shape.clone(), values));
        }
        let file = |name: &str| {
            let path = self.dir.join(name);
            File::create_new(&path)
                .map_err(|source| Error::Io { object: path.display().to_string(), source })
        };
        let head = header(dense.iter().map(|(name, dtype, shape, values)| {
            let bytes = values.values().map(|block| block.len() as u64).sum();
            (*name, *dtype, shape.clone(), bytes)
        }));
        let mut all = io::BufWriter::new(file(DENSE_FILE)?);
        let blocks = dense.iter().flat_map(|(.., values)| values.values());
        [&head]
            .into_iter()
            .chain(blocks)
            .try_for_each(|bytes| all.write_all(bytes))
            .and_then(|()| all.flush())
            .map_err(|error| self.io_error(error))?;

        // Spill all tables first, so that each merge can use the entire memory limit.
        let spilled = self.tables.values_mut().try_for_each(Sorter::spill);
        spilled.map_err(|error| self.io_error(error))?;
        let mut tables = Vec::new();
        for Variable { id, spec, .. } in &self.variables {
            let (Shape::Table(table), Some(sorter)) = (&spec.shape, self.tables.remove(&id.0))
            else {
                continue;
            };
            let name = format!("table-{id}.safetensors");
            let mut spool = Spool::new(2, self.memory_bytes_max, self.dir.clone());
            let mut rows = 0;
            let merged = sorter.merge(self.memory_bytes_max, |key, row| {
                rows += 1;
                spool.append(0, &key.to_le_bytes())?;
                spool.append(1, row)
            });
            merged.map_err(|error| self.io_error(error))?;
            let head = header([
                ("keys", "U64", vec![rows], spool.bytes(0)),
                ("rows", "F32", vec![rows, table.dim.into()], spool.bytes(1)),
            ]);
            let mut all = spool.into_reader(head, &[0, 1]);
            io::copy(&mut all, &mut file(&name)?).map_err(|error| self.io_error(error))?;
            tables.push(ExportedTable { name: spec.name.clone(), file: name, rows });
        }
        Ok(tables)
    }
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
            checkpoint: CheckpointName::at(1, 0),
            created_ms: 1,
            job: JobSpec { name: "ctr".into(), shards: 1, replicas: 1, min_in_sync: 1, seed: 7 },
            variables: (1..=TABLES).map(table).collect(),
            initialized: Vec::new(),
            labels: BTreeMap::new(),
            sessions: ClosedSessions::default(),
            chain: Vec::new(),
            files: Vec::new(),
            task_queue: None,
            consistency: Consistency::default(),
        };
        let dir = tempfile::tempdir().unwrap();
        let scratch = Scratch { dir: dir.path().to_owned(), memory_bytes_max: 0 };
        let mut model = Model::new(&manifest, dir.path(), &scratch).unwrap();
        for key in 0..2u64 {
            for variable in 1..=TABLES {
                let floats = (variable as f32 + key as f32 / 2.0).to_le_bytes().to_vec().into();
                let keys = key.to_le_bytes().to_vec().into();
                let rows = v1::SnapshotRows { variable, keys, floats, ..Default::default() };
                model.add_rows(&rows).unwrap();
            }
        }
        let open = std::fs::read_dir("/proc/self/fd").unwrap().count();
        assert!(open < TABLES as usize / 2, "{open}");
        let tables = model.write().unwrap();
        assert_eq!(tables.len(), TABLES as usize);
        for (id, table) in (1..).zip(tables) {
            let bytes = std::fs::read(dir.path().join(table.file)).unwrap();
            let first = id as f32;
            let rows = [first, first + 0.5].map(f32::to_le_bytes).concat();
            assert!(table.rows == 2 && bytes.ends_with(&rows), "table {id}");
        }
    }
}
