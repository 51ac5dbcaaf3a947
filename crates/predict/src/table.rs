//! An embedding table for scoring: memory-mapped files, and the rows that changed since.

mod cache;
mod read;
mod search;
mod spilled;
mod update;

use std::path::Path;
use std::sync::Arc;

use downpour_core::model::init::{Init, Initializer, NormalSamples};
use downpour_core::model::optimizer::Projection;
use downpour_core::model::row_format::{from_bf16, to_bf16};
use downpour_core::routing::shard_of;
use downpour_core::simd::prefetch::prefetch;
use downpour_model::export::{Export, Features, TableFile};
use foldhash::HashMap;

pub(crate) use self::cache::Budget;
use self::cache::Cache;
pub use self::cache::set_row_memory;
pub(crate) use self::read::read;
use self::search::{Search, approach, position};
use self::spilled::Spilled;
pub(crate) use self::update::Update;
use crate::{Error, Result, RowType, Unseen};

/// Tables of up to this many rows get a hash index, which is several times faster than a search.
/// Building one for a larger table would delay loading.
const INDEXED_ROWS_MAX: usize = 1 << 14;

/// The number of keys that are searched together.
const SEARCHES: usize = 16;

pub(crate) fn too_large(table: &str) -> Error {
    Error::model(format!("table {table:?}"), "has values too large for fp16; use f32 or int8 rows")
}

/// Marks a key whose row was evicted.
const REMOVED: usize = usize::MAX;

/// Rows that changed after the export.
#[derive(Clone, Default)]
pub(crate) struct Changes {
    /// The start of each key's row in `floats`, or [`REMOVED`].
    starts: HashMap<u64, usize>,
    floats: Vec<f32>,
}

impl Changes {
    pub(crate) fn insert(&mut self, key: u64, row: &[f32]) {
        let start = self.starts.entry(key).or_insert(REMOVED);
        if *start == REMOVED {
            *start = self.floats.len();
            self.floats.extend(row);
        } else {
            self.floats[*start..][..row.len()].copy_from_slice(row);
        }
    }

    pub(crate) fn reserve(&mut self, rows: usize, dim: usize) {
        self.starts.reserve(rows);
        self.floats.reserve(rows * dim);
    }

    pub(crate) fn remove(&mut self, key: u64) {
        self.starts.insert(key, REMOVED);
    }

    /// Returns `None` if the key was neither inserted nor removed.
    #[inline]
    pub(crate) fn get(&self, key: u64, dim: usize) -> Option<Row<'_>> {
        let Some(row) = self.floats.get(*self.starts.get(&key)?..) else {
            return Some(Row::Unseen(key));
        };
        prefetch(row.as_ptr());
        Some(Row::Changed(&row[..dim]))
    }

    pub(crate) fn bytes(&self) -> usize {
        self.starts.capacity() * size_of::<(u64, usize)>() + size_of_val(&self.floats[..])
    }
}

/// Where the row of a key is.
#[derive(Clone, Copy)]
pub(crate) enum Row<'a> {
    Changed(&'a [f32]),
    /// At this index in a file.
    Stored(&'a TableFile, usize),
    /// Nowhere: the table does not have this key.
    Unseen(u64),
}

/// Returns true for the keys of a table that this process holds.
pub(crate) type Holds = Arc<dyn Fn(u64) -> bool + Send + Sync>;

#[derive(Clone)]
pub(crate) struct Table {
    pub(crate) name: String,
    pub(crate) dim: usize,
    bf16: bool,
    /// `None` if unseen keys get zeros.
    initializer: Option<Initializer>,
    pub(crate) projection: Option<Projection>,
    row_type: RowType,
    /// The number of rows in the export.
    pub(crate) rows: u64,
    /// An export that is being written has none, and a sample of its rows in `changes`.
    parts: Arc<[TableFile]>,
    part_salt: u64,
    /// `None` if this process holds all keys. The others come from a [`crate::RowSource`].
    pub(crate) slice: Option<Holds>,
    /// Like `changes`, but older and on disk.
    spilled: Vec<Arc<Spilled>>,
    /// Copies of some rows of `spilled` and `parts`, if the model does not fit in memory.
    cache: Option<Cache>,
    /// The position of each key, for a small table.
    index: Option<Arc<HashMap<u64, u32>>>,
    /// Oldest first. Versions share these, and each is more than twice as large as the next, so
    /// there are few, and a new version copies few rows on average.
    changes: Vec<Arc<Changes>>,
}

impl Table {
    /// Maps all tables into memory, in the order of their names. This reads only the headers.
    pub(crate) fn open_all(export: &Export) -> Result<Vec<Self>> {
        let features = export.features();
        let mut tables = Vec::from_iter(features.tables.keys().map(|name| (name, Vec::new())));
        for files in export.all_parts()? {
            for ((_, parts), file) in tables.iter_mut().zip(files) {
                parts.push(file);
            }
        }
        tables.into_iter().map(|(name, parts)| Self::new(features, name, parts)).collect()
    }

    pub(crate) fn new(features: &Features, name: &str, parts: Vec<TableFile>) -> Result<Self> {
        let info = &features.tables[name];
        let init = Init::from(info.init);
        let projection = info.projection.map(Projection::from);
        let validity =
            init.validate().and_then(|()| projection.as_ref().map_or(Ok(()), Projection::validate));
        validity.map_err(|error| {
            Error::model(format!("table {name:?}"), format!("{error}; export again"))
        })?;
        let index = match &parts[..] {
            [file] if file.keys().len() <= INDEXED_ROWS_MAX => {
                Some(Arc::new(file.keys().iter().copied().zip(0..).collect()))
            }
            _ => None,
        };
        Ok(Self {
            name: name.into(),
            index,
            dim: info.dim,
            bf16: info.bf16,
            initializer: (features.unseen == Unseen::Initial)
                .then(|| Initializer::new(init, features.seed, info.salt)),
            projection,
            row_type: features.row_type.of_table(name, info.decides_ids),
            rows: info.rows,
            parts: parts.into(),
            part_salt: info.part_salt.unwrap_or(0),
            slice: None,
            cache: None,
            spilled: Vec::new(),
            changes: Vec::new(),
        })
    }

    /// Returns up to `count` keys of the export.
    pub(crate) fn some_keys(&self, count: usize) -> Vec<u64> {
        let stored = self.parts.iter().flat_map(TableFile::keys).take(count);
        let sampled = self.changes.iter().flat_map(|changes| changes.starts.keys());
        let mut keys = Vec::from_iter(stored.chain(sampled).copied());
        keys.sort_unstable();
        keys.truncate(count);
        keys
    }

    #[inline]
    pub(crate) fn holds(&self, key: u64) -> bool {
        self.slice.as_ref().is_none_or(|holds| holds(key))
    }

    /// Returns true if the rows of a batch must be fetched before it is scored.
    #[inline]
    pub(crate) fn needs_fetch(&self) -> bool {
        self.slice.is_some() || self.cache.is_some()
    }

    /// Returns true if a fetch of `key` would wait neither for a disk nor for another process.
    pub(crate) fn is_in_memory(&self, key: u64) -> bool {
        let is_cached = |cache: &Cache| cache.contains(key) || self.find_changed(key).is_some();
        self.holds(key) && self.cache.as_ref().is_none_or(is_cached)
    }

    /// Returns the number of rows in the files that this process has.
    pub(crate) fn stored_rows(&self) -> u64 {
        self.parts.iter().map(|file| file.keys().len() as u64).sum()
    }

    fn stored_bytes(&self) -> u64 {
        self.stored_rows() * (size_of::<u64>() + self.dim * self.row_type.element().1) as u64
    }

    #[inline]
    fn find_changed(&self, key: u64) -> Option<Row<'_>> {
        self.changes.iter().rev().find_map(|changes| changes.get(key, self.dim))
    }

    /// Returns the file that has the row of `key`, if the export has one.
    #[inline]
    fn file_of(&self, key: u64) -> Option<&TableFile> {
        let part = shard_of(key, self.part_salt, self.parts.len() as u32);
        self.parts.get(part.0 as usize)
    }

    /// `search` looks for the key among those of a file.
    #[inline]
    fn find_stored(
        &self,
        key: u64,
        search: impl FnOnce(&[u64]) -> std::result::Result<usize, usize>,
    ) -> Option<(&TableFile, usize)> {
        if let Some(index) = &self.index {
            return Some((&self.parts[0], *index.get(&key)? as usize));
        }
        let file = self.file_of(key)?;
        let found = search(file.keys());
        file.verify(found);
        Some((file, found.ok()?))
    }

    /// Finds the row of `key`, and starts loading it into the CPU's cache. Finding many rows before
    /// reading any lets their cache misses overlap.
    ///
    /// # Panics
    /// Panics if another process holds the key, which must not pass for an unseen one.
    #[inline]
    pub(crate) fn find(&self, key: u64) -> Row<'_> {
        self.find_by(key, |keys| position(keys, key))
    }

    /// Calls `found` with the position of each of `keys` and its row, as [`Table::find`] gives it.
    #[inline]
    pub(crate) fn find_all<'t>(&'t self, keys: &[u64], mut found: impl FnMut(usize, Row<'t>)) {
        if self.index.is_some() || keys.len() == 1 {
            return keys.iter().enumerate().for_each(|(at, &key)| found(at, self.find(key)));
        }
        let mut searches = [Search::default(); SEARCHES];
        for (block, keys) in keys.chunks(SEARCHES).enumerate() {
            for (search, &key) in searches.iter_mut().zip(keys) {
                *search = Search::new(self.file_of(key).map_or(&[], TableFile::keys), key);
            }
            approach(&mut searches[..keys.len()]);
            for (at, (search, &key)) in searches.iter().zip(keys).enumerate() {
                found(block * SEARCHES + at, self.find_by(key, |_| search.finish()));
            }
        }
    }

    #[inline]
    fn find_by(
        &self,
        key: u64,
        search: impl FnOnce(&[u64]) -> std::result::Result<usize, usize>,
    ) -> Row<'_> {
        assert!(self.holds(key), "another server holds key {key} of table {:?}", self.name);
        if let Some(row) = self.find_changed(key) {
            return row;
        }
        if let Some(row) = self.spilled.iter().rev().find_map(|spilled| spilled.find(key)) {
            return row;
        }
        let Some((file, index)) = self.find_stored(key, search) else { return Row::Unseen(key) };
        let bytes = file.bytes(index).as_ptr_range();
        prefetch(bytes.start);
        prefetch(bytes.end.wrapping_sub(1));
        Row::Stored(file, index)
    }

    pub(crate) fn contains(&self, key: u64) -> bool {
        !matches!(self.find(key), Row::Unseen(_))
    }

    /// Returns true if the table has never been trained.
    pub(crate) fn is_empty(&self) -> bool {
        self.rows == 0 && self.changed_rows() == 0
    }

    /// Writes a row to `out`, whose length is `dim`.
    pub(crate) fn read(&self, row: Row, samples: &mut NormalSamples, out: &mut [f32]) {
        match (row, &self.initializer) {
            (Row::Changed(row), _) => out.copy_from_slice(row),
            (Row::Stored(file, index), _) => file.read(index, out),
            (Row::Unseen(key), Some(initializer)) => initializer.write(key, samples, out),
            (Row::Unseen(_), None) => out.fill(0.0),
        }
        if let Some(projection) = &self.projection {
            projection.apply(out);
        }
        if self.bf16 {
            out.iter_mut().for_each(|x| *x = from_bf16(to_bf16(*x)));
        }
    }

    /// Returns the table with `changes`, which are rounded as an export would round them.
    pub(crate) fn with(&self, mut changes: Changes) -> Result<Self> {
        let mut bytes = Vec::new();
        for row in changes.floats.chunks_exact_mut(self.dim) {
            bytes.clear();
            let scale =
                self.row_type.encode(row, &mut bytes).ok_or_else(|| too_large(&self.name))?;
            self.row_type.decode(&bytes, scale, row);
        }
        let mut table = self.clone();
        while let Some(older) =
            table.changes.pop_if(|older| older.starts.len() <= 2 * changes.starts.len())
        {
            let newer = std::mem::replace(&mut changes, Arc::unwrap_or_clone(older));
            for (&key, &start) in &newer.starts {
                match newer.floats.get(start..) {
                    Some(row) => changes.insert(key, &row[..self.dim]),
                    None => changes.remove(key),
                }
            }
        }
        table.changes.extend((!changes.starts.is_empty()).then(|| changes.into()));
        Ok(table)
    }

    /// Returns the number of rows that have changed since the export. A few count twice.
    pub(crate) fn changed_rows(&self) -> u64 {
        let in_memory = self.changes.iter().map(|changes| changes.starts.len());
        in_memory.chain(self.spilled.iter().map(|spilled| spilled.len())).sum::<usize>() as u64
    }

    /// Returns the memory of the changed rows that are not on disk.
    pub(crate) fn changed_bytes(&self) -> usize {
        self.changes.iter().map(|changes| changes.bytes()).sum()
    }

    /// Moves the changed rows to unnamed files in `directory`.
    pub(crate) fn spill(&mut self, directory: &Path) -> std::io::Result<()> {
        let changed = self.changes.iter().flat_map(|changes| changes.starts.keys());
        let mut keys = Vec::from_iter(changed.copied());
        if keys.is_empty() {
            return Ok(());
        }
        keys.sort_unstable();
        keys.dedup();
        let rows = keys.iter().map(|&key| (key, self.find(key)));
        let mut newest = Spilled::write(directory, self.dim, rows)?;
        while let Some(older) = self.spilled.pop_if(|older| older.len() <= 2 * newest.len()) {
            newest = Spilled::write(directory, self.dim, newest.merged_with(&older))?;
        }
        self.spilled.push(newest.into());
        self.changes.clear();
        self.cache = self.cache.as_ref().map(Cache::renewed);
        Ok(())
    }
}
