//! Reads an export, in a directory or a bucket (docs/reference/export-format.md). No other module
//! does, so scoring and warm starts accept the same exports.
//!
//! `features.json` lists the other files and is written last, so an export exists only once it is
//! complete.

mod features;
mod mapping;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use downpour_checkpoint::export::{DENSE_FILE, IMPORTED_FILE};
use downpour_checkpoint::migration::{self, Document, version_1};
use downpour_checkpoint::store::{Access, Location, Store, Stored};
use downpour_core::model::spec::DIM_MAX;
use downpour_core::model::tensor_bytes::floats;
use downpour_features::schema::check_encoding;
pub use features::{
    Column, ColumnKind, Features, FileInfo, FrozenBy, InitInfo, Onnx, ProjectionInfo, TableInfo,
    Unseen, columns,
};
use mapping::Mapping;
pub use mapping::{CHECKED_BYTES, CHECKSUMS, Damage};
use safetensors::{Dtype, SafeTensorError, SafeTensors};
use serde::Deserialize;
pub use table::{RowType, TableFile};

use crate::{Error, Result};

/// The name of the file that describes an export.
pub const FEATURES_FILE: &str = "features.json";
const FEATURES_BYTES_MAX: u64 = 64 << 20;
/// The number of parts that are downloaded at once. Each takes about 8 MiB of memory.
const CONCURRENT_PARTS: usize = 6;

/// An export that is open for reading. Its methods block, but may be called inside a runtime.
pub struct Export {
    /// What errors call the export.
    name: String,
    location: Location,
    features: Features,
    damage: Damage,
    /// The parts that [`Export::all_parts`] does not read.
    skipped: BTreeSet<usize>,
    has_old_buffers: Option<bool>,
}

/// A dense variable of an export.
#[derive(Clone, Debug, PartialEq)]
pub struct DenseTensor {
    /// The variable's shape.
    pub shape: Vec<u64>,
    /// The weights, row-major.
    pub values: Vec<f32>,
    /// Whether it is a buffer in the layout of format version 1, if the export shows that.
    pub has_parts_first: Option<bool>,
}

impl Export {
    /// Opens the export in a directory or at `s3://bucket/prefix`. This reads only `features.json`.
    ///
    /// # Errors
    /// Fails as [`Export::find`] does, or if there is no export.
    pub fn open(path: &str) -> Result<Self> {
        Self::find(path)?.ok_or_else(|| {
            let file = format!("{}/{FEATURES_FILE}", path.trim_end_matches('/'));
            Error::invalid(file, "not found; pass the location of an export")
        })
    }

    /// Like [`Export::open`], but returns `None` if there is no export at `path`.
    ///
    /// # Errors
    /// Fails if `path` is invalid or cannot be read, or if `features.json` is damaged or from a
    /// version of Downpour whose keys differ.
    pub fn find(path: &str) -> Result<Option<Self>> {
        let location = parse_location(path)?;
        let name = path.trim_end_matches('/').to_owned();
        let file = format!("{name}/{FEATURES_FILE}");
        let text = match location.directory() {
            Some(directory) => match fs::read(directory.join(FEATURES_FILE)) {
                Err(error) if is_absent(&error) => return Ok(None),
                read => read.map_err(Error::io(&file))?,
            },
            None => {
                let read = async {
                    let store = Store::connect(location.uri(), Access::Read).await?;
                    store.read(FEATURES_FILE, FEATURES_BYTES_MAX).await
                };
                match block_on(read)? {
                    Err(downpour_checkpoint::Error::Missing(_)) => return Ok(None),
                    read => read?.into(),
                }
            }
        };
        let features = parse_features(&text).map_err(|problem| Error::invalid(file, problem))?;
        let damage = Damage::default();
        let has_old_buffers = version_1::has_old_buffers(&text);
        let skipped = BTreeSet::new();
        Ok(Some(Self { name, location, features, damage, skipped, has_old_buffers }))
    }

    /// Opens an export whose `features.json` has not been written yet.
    ///
    /// # Errors
    /// Fails if `directory` is not a valid location.
    pub fn staged(directory: &Path, features: &Features) -> Result<Self> {
        Ok(Self {
            name: format!("job {:?}", features.job),
            location: parse_location(&directory.to_string_lossy())?,
            features: features.clone(),
            damage: Damage::default(),
            skipped: BTreeSet::new(),
            has_old_buffers: Some(false),
        })
    }

    /// Returns what messages call the export: its path as it was given.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the contents of `features.json`.
    #[must_use]
    pub fn features(&self) -> &Features {
        &self.features
    }

    /// Returns the number of parts into which the rows of each table are divided.
    #[must_use]
    pub fn parts(&self) -> usize {
        self.features.parts.len().max(1)
    }

    /// Makes [`Export::all_parts`] read only the parts that pass `is_kept`.
    pub fn keep_parts(&mut self, is_kept: impl Fn(usize) -> bool) {
        self.skipped = (0..self.parts()).filter(|&part| !is_kept(part)).collect();
    }

    /// Returns [`Export::part`] for all parts in order, and downloads several at once. A part that
    /// is not [kept](Export::keep_parts) has no rows.
    ///
    /// # Errors
    /// Fails as [`Export::part`] does.
    pub fn all_parts(&self) -> Result<Vec<Vec<TableFile>>> {
        let kept = Vec::from_iter((0..self.parts()).filter(|part| !self.skipped.contains(part)));
        let next = AtomicUsize::new(0);
        let open_some = || -> Result<Vec<(usize, Vec<TableFile>)>> {
            let mut opened = Vec::new();
            while let Some(&part) = kept.get(next.fetch_add(1, Ordering::Relaxed)) {
                let stop_others = |_: &Error| next.store(kept.len(), Ordering::Relaxed);
                opened.push((part, self.part(part).inspect_err(stop_others)?));
            }
            Ok(opened)
        };
        let mut opened = std::thread::scope(|scope| -> Result<BTreeMap<_, _>> {
            let helpers = (1..kept.len().min(CONCURRENT_PARTS)).map(|_| scope.spawn(open_some));
            let helpers = Vec::from_iter(helpers);
            let mut opened = BTreeMap::from_iter(open_some()?);
            for helper in helpers {
                let parts = helper.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                opened.extend(parts?);
            }
            Ok(opened)
        })?;
        for &part in &self.skipped {
            let files = kept.first().and_then(|first| opened.get(first)).into_iter().flatten();
            let empty = Vec::from_iter(files.map(TableFile::emptied));
            opened.insert(part, empty);
        }
        Ok(opened.into_values().collect())
    }

    /// Maps a part of all tables into memory, in the order of their names. From a bucket, it is
    /// first downloaded to the temporary directory (`TMPDIR`), and its checksum is verified. For a
    /// local one, call [`Export::verify_part`] or [`TableFile::verify`].
    ///
    /// # Errors
    /// Fails if a file has the wrong size or header.
    pub fn part(&self, part: usize) -> Result<Vec<TableFile>> {
        let Features { tables, parts, row_type, .. } = &self.features;
        let map = |file: &str| {
            let name = format!("{}/{file}", self.name);
            Mapping::open(&self.file(file)?, name, self.damage.clone())
                .map_err(|problem| self.damaged(file, &problem))
        };
        if let Some(file) = parts.get(part) {
            let mapped = map(file)?;
            let open = |(name, info): (&String, &TableInfo)| {
                let row_type = row_type.of_table(name, info.decides_ids);
                TableFile::open(&mapped, &format!("{name}/"), info.dim, row_type)
                    .map_err(|problem| self.damaged(file, &problem))
            };
            return tables.iter().map(open).collect();
        }
        let open = |(name, info): (&String, &TableInfo)| {
            let row_type = row_type.of_table(name, info.decides_ids);
            let table = TableFile::open(&map(&info.file)?, "", info.dim, row_type);
            let table = table.map_err(|problem| self.damaged(&info.file, &problem))?;
            if table.keys().len() as u64 != info.rows {
                return Err(self.damaged(&info.file, &format!("does not have {} rows", info.rows)));
            }
            Ok(table)
        };
        tables.iter().map(open).collect()
    }

    /// Returns what [`TableFile::verify`] finds in the tables of this export.
    #[must_use]
    pub fn damage(&self) -> &Damage {
        &self.damage
    }

    /// Verifies the checksums of a part of the tables, if they are local.
    ///
    /// # Errors
    /// Fails with the name of the first file that is missing or damaged.
    pub fn verify_part(&self, part: usize) -> Result<()> {
        let Features { files, tables, parts, .. } = &self.features;
        if self.location.directory().is_none() {
            return Ok(());
        }
        let own_files = tables.values().filter(|_| parts.is_empty()).map(|table| &table.file);
        for name in own_files.chain(parts.get(part)) {
            let found = FileInfo::of(&self.file(name)?).map_err(Error::io(name))?;
            if files.get(name) != Some(&found) {
                return Err(self.damaged(name, "the checksum does not match"));
            }
        }
        Ok(())
    }

    /// Reads the dense variables, by name.
    ///
    /// # Errors
    /// Fails if their file is missing or damaged.
    pub fn dense(&self) -> Result<BTreeMap<String, DenseTensor>> {
        let bytes = self.read(DENSE_FILE)?;
        let damaged = |error: SafeTensorError| self.damaged(DENSE_FILE, &error.to_string());
        let tensors = SafeTensors::deserialize(&bytes).map_err(damaged)?;
        let (_, header) = SafeTensors::read_metadata(&bytes).map_err(damaged)?;
        let mut dense = BTreeMap::new();
        for (name, tensor) in tensors.tensors() {
            if tensor.dtype() != Dtype::F32 {
                return Err(self.damaged(DENSE_FILE, &format!("{name} is not F32")));
            }
            let shape = tensor.shape().iter().map(|&length| length as u64).collect();
            let has_parts_first = match header.metadata().as_ref().and_then(|all| all.get(&name)) {
                Some(mark) if mark == version_1::PARTS_FIRST => Some(true),
                _ if version_1::holds_parts(&name) => self.has_old_buffers,
                _ => Some(false),
            };
            let values = floats(tensor.data()).collect();
            dense.insert(name, DenseTensor { shape, values, has_parts_first });
        }
        Ok(dense)
    }

    /// Reads the keys of the imported rows, in ascending order, for each table that has any.
    ///
    /// # Errors
    /// Fails if their file is damaged.
    pub fn imported(&self) -> Result<BTreeMap<String, Vec<u64>>> {
        if !self.features.files.contains_key(IMPORTED_FILE) {
            return Ok(BTreeMap::new());
        }
        let bytes = self.read(IMPORTED_FILE)?;
        let tensors = SafeTensors::deserialize(&bytes)
            .map_err(|error| self.damaged(IMPORTED_FILE, &error.to_string()))?;
        let keys =
            |bytes: &[u8]| bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
        let tensors = tensors.tensors().into_iter();
        Ok(tensors.map(|(name, tensor)| (name, keys(tensor.data()))).collect())
    }

    /// Reads a whole file and verifies its checksum.
    ///
    /// # Errors
    /// Fails if the file is missing or damaged.
    pub fn read(&self, name: &str) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.file(name)?.read_to_end(&mut bytes).map_err(Error::io(name))?;
        match self.features.files.get(name) {
            Some(expected) if expected.crc32 != crc32fast::hash(&bytes) => {
                Err(self.damaged(name, "the checksum does not match"))
            }
            _ => Ok(bytes),
        }
    }

    /// Opens a file and checks its size. A download is also checked against its checksum.
    fn file(&self, name: &str) -> Result<File> {
        if name.contains('/') {
            return Err(self.damaged(name, "the file is outside of the export"));
        }
        match (self.location.directory(), self.features.files.get(name)) {
            (Some(directory), Some(expected)) => {
                let path = directory.join(name);
                let file = File::open(&path).map_err(Error::io(path.display()))?;
                let size = file.metadata().map_err(Error::io(path.display()))?.len();
                if size != expected.bytes {
                    let problem = format!("has {size} bytes, not {}", expected.bytes);
                    return Err(self.damaged(name, &problem));
                }
                Ok(file)
            }
            // Only a staged export lists no files.
            (Some(directory), None) if self.features.files.is_empty() => {
                let path = directory.join(name);
                File::open(&path).map_err(Error::io(path.display()))
            }
            (None, Some(&FileInfo { bytes, crc32 })) => {
                // Connections belong to the runtime that opened them.
                let store = Store::open(self.location.uri(), Access::Read)?;
                Ok(block_on(store.fetch(name, Stored { bytes, crc32 }))??)
            }
            (_, None) => Err(self.damaged(name, "the file has no checksum")),
        }
    }

    fn damaged(&self, file: &str, problem: &str) -> Error {
        let problem = format!("{problem}; copy or export the model again");
        Error::invalid(format!("{}/{file}", self.name), problem)
    }
}

impl FileInfo {
    /// Reads `file` to its end, and returns its size and checksum.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn of(mut file: &File) -> io::Result<Self> {
        let mut buffer = vec![0; 1 << 16];
        let mut bytes = 0;
        let mut crc32 = crc32fast::Hasher::new();
        while let count @ 1.. = file.read(&mut buffer)? {
            crc32.update(&buffer[..count]);
            bytes += count as u64;
        }
        Ok(Self { bytes, crc32: crc32.finalize() })
    }
}

fn parse_location(path: &str) -> Result<Location> {
    Location::parse(path).map_err(|error| Error::invalid("invalid location", error))
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

fn parse_features(text: &[u8]) -> std::result::Result<Features, String> {
    /// The encoding is read first, because it explains why other fields are absent.
    #[derive(Deserialize)]
    struct Version {
        encoding: Option<u32>,
    }
    let unreadable = |problem: &dyn std::fmt::Display| {
        format!("{problem}; export the model again with this version")
    };
    let refused = |bad: downpour_checkpoint::Malformed| {
        if bad.is_intact { bad.to_string() } else { unreadable(&bad.problem) }
    };
    let version: Version = migration::read(Document::Export, text).map_err(refused)?;
    check_encoding(version.encoding.unwrap_or(1))
        .map_err(|problem| problem + "; train the model again")?;
    let features: Features = migration::read(Document::Export, text).map_err(refused)?;
    if !features.files.contains_key(DENSE_FILE) {
        return Err(unreadable(&format!("`files` lacks {DENSE_FILE}")));
    }
    match features.tables.iter().find(|(_, table)| !(1..=DIM_MAX as usize).contains(&table.dim)) {
        Some((name, table)) => Err(unreadable(&format!("table {name:?} has dim {}", table.dim))),
        None => Ok(features),
    }
}

/// Waits for a request to a bucket. The caller may be inside another runtime.
fn block_on<T: Send>(request: impl Future<Output = T> + Send) -> Result<T> {
    let run = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = std::thread::scope(|scope| scope.spawn(|| Ok(run()?.block_on(request))).join());
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)).map_err(Error::io("runtime"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn export_of_another_encoding_is_refused_by_name() {
        for text in [r#"{"checkpoint":"a"}"#, r#"{"encoding":1}"#] {
            let error = parse_features(text.as_bytes()).unwrap_err();
            assert!(error.starts_with("encoding 1 is not supported"), "{error}");
        }
    }
}
