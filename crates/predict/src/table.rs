//! An embedding table for scoring: a memory-mapped file, and the rows that changed since.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;
use std::sync::Arc;

use downpour_checkpoint::export::header;
use downpour_core::model::init::{Init, Initializer, NormalSamples};
use downpour_core::model::row_format::{from_bf16, to_bf16};
use downpour_core::simd::prefetch::prefetch;
use downpour_model::export::{Export, TableFile};
use foldhash::HashMap;

use crate::{Error, Result, RowType, Unseen};

/// Tables of up to this many rows get a hash index, which is several times faster than a search.
/// Building one for a larger table would delay loading.
const INDEXED_ROWS_MAX: usize = 1 << 14;

fn too_large(table: &str) -> Error {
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

    pub(crate) fn remove(&mut self, key: u64) {
        self.starts.insert(key, REMOVED);
    }
}

/// Where the row of a key is.
#[derive(Clone, Copy)]
pub(crate) enum Row<'a> {
    Changed(&'a [f32]),
    /// At this index in the file.
    Stored(usize),
    /// Nowhere: the table does not have this key.
    Unseen(u64),
}

#[derive(Clone)]
pub(crate) struct Table {
    pub(crate) name: String,
    pub(crate) dim: usize,
    bf16: bool,
    /// `None` if unseen keys get zeros.
    initializer: Option<Initializer>,
    file: Arc<TableFile>,
    /// The position of each key, for a small table.
    index: Option<Arc<HashMap<u64, u32>>>,
    /// Oldest first. Versions share these, and each is more than twice as large as the next, so
    /// there are few, and a new version copies few rows on average.
    changes: Vec<Arc<Changes>>,
}

impl Table {
    /// Maps the table's file into memory. This reads only the header.
    pub(crate) fn open(export: &Export, name: &str) -> Result<Self> {
        let file = export.table(name)?;
        let features = export.features();
        let info = &features.tables[name];
        let init = Init::from(info.init);
        init.validate()
            .map_err(|error| Error::model(&info.file, format!("{error}; export again")))?;
        let index = || file.keys().iter().copied().zip(0..).collect();
        Ok(Self {
            name: name.into(),
            index: (file.keys().len() <= INDEXED_ROWS_MAX).then(|| Arc::new(index())),
            dim: info.dim,
            bf16: info.bf16,
            initializer: (features.unseen == Unseen::Initial)
                .then(|| Initializer::new(init, features.seed, info.salt)),
            file: file.into(),
            changes: Vec::new(),
        })
    }

    /// Returns the keys in the file, in ascending order.
    pub(crate) fn keys(&self) -> &[u64] {
        self.file.keys()
    }

    /// Returns the index of `key` in [`Table::keys`].
    #[inline]
    pub(crate) fn position(&self, key: u64) -> Option<usize> {
        match &self.index {
            Some(index) => index.get(&key).map(|&at| at as usize),
            None => position(self.keys(), key),
        }
    }

    /// Finds the row of `key`, and starts loading it into the CPU's cache. Finding many rows before
    /// reading any lets their cache misses overlap.
    #[inline]
    pub(crate) fn find(&self, key: u64) -> Row<'_> {
        let mut changes = self.changes.iter().rev();
        if let Some(row) = changes.find_map(|new| Some(new.floats.get(*new.starts.get(&key)?..))) {
            let Some(row) = row else { return Row::Unseen(key) };
            prefetch(row.as_ptr());
            return Row::Changed(&row[..self.dim]);
        }
        let Some(index) = self.position(key) else { return Row::Unseen(key) };
        let bytes = self.file.bytes(index).as_ptr_range();
        prefetch(bytes.start);
        prefetch(bytes.end.wrapping_sub(1));
        Row::Stored(index)
    }

    pub(crate) fn contains(&self, key: u64) -> bool {
        !matches!(self.find(key), Row::Unseen(_))
    }

    /// Returns true if the table has never been trained.
    pub(crate) fn is_empty(&self) -> bool {
        self.keys().is_empty() && self.changes.is_empty()
    }

    /// Writes a row to `out`, whose length is `dim`.
    pub(crate) fn read(&self, row: Row, samples: &mut NormalSamples, out: &mut [f32]) {
        match (row, &self.initializer) {
            (Row::Changed(row), _) => out.copy_from_slice(row),
            (Row::Stored(index), _) => self.file.read(index, out),
            (Row::Unseen(key), Some(initializer)) => initializer.write(key, samples, out),
            (Row::Unseen(_), None) => out.fill(0.0),
        }
        if self.bf16 {
            out.iter_mut().for_each(|x| *x = from_bf16(to_bf16(*x)));
        }
    }

    /// Returns the table with `changes`, which are rounded as an export would round them.
    pub(crate) fn with(&self, mut changes: Changes) -> Result<Self> {
        let mut bytes = Vec::new();
        for row in changes.floats.chunks_exact_mut(self.dim) {
            if !self.file.row_type().encode(row, &mut bytes) {
                return Err(too_large(&self.name));
            }
            self.file.row_type().decode(&bytes, RowType::scale(row), row);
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

    /// Writes the rows of the file whose index passes `keep` to a new file, and counts them.
    pub(crate) fn convert(
        &self,
        path: &Path,
        row_type: RowType,
        keep: impl Fn(usize) -> bool,
    ) -> Result<u64> {
        self.file.read_ahead();
        let kept = || (0..self.keys().len()).filter(|&index| keep(index));
        let count = kept().count() as u64;
        let dim = self.dim as u64;
        let (dtype, size) = row_type.element();
        let dtype = format!("{dtype:?}");
        let has_scales = row_type == RowType::Int8;
        let tensors = [
            Some(("keys", "U64", vec![count], count * 8)),
            has_scales.then(|| ("scales", "F32", vec![count, 2], count * 8)),
            Some(("rows", dtype.as_str(), vec![count, dim], count * dim * size as u64)),
        ];
        let mut file = BufWriter::new(File::create_new(path).map_err(Error::io(path))?);
        let mut write = |bytes: &[u8]| file.write_all(bytes).map_err(Error::io(path));
        write(&header(tensors.into_iter().flatten()))?;
        kept().try_for_each(|index| write(&self.keys()[index].to_le_bytes()))?;
        let mut row = vec![0.0; self.dim];
        let mut bytes = Vec::new();
        for index in kept().take_while(|_| has_scales) {
            self.file.read(index, &mut row);
            write(bytemuck::cast_slice(&RowType::scale(&row)))?;
        }
        for index in kept() {
            self.file.read(index, &mut row);
            if !row_type.encode(&row, &mut bytes) {
                return Err(too_large(&self.name));
            }
            write(&bytes)?;
        }
        file.flush().map_err(Error::io(path))?;
        Ok(count)
    }
}

/// Finds `key` in ascending `keys`.
///
/// Hashed keys are uniform, so interpolation lands within a few entries, and touches far fewer
/// pages than a binary search. The window around the guess doubles until it holds the key, which
/// bounds the cost for raw keys at twice that of a binary search.
fn position(keys: &[u64], key: u64) -> Option<usize> {
    let first = *keys.first()?;
    let last = *keys.last()?;
    let end = keys.len() - 1;
    let density = end as f64 / (last.wrapping_sub(first) as f64).max(1.0);
    let mut guess = 0;
    for _ in 0..if end < 16 { 0 } else { 3 } {
        let step = (key.abs_diff(keys[guess]) as f64 * density) as usize;
        guess = match key > keys[guess] {
            true => guess.saturating_add(step).min(end),
            false => guess.saturating_sub(step),
        };
    }
    let mut low = guess;
    let mut high = guess;
    let mut width = 4;
    while (low > 0 && keys[low] > key) || (high < end && keys[high] < key) {
        (low, high) = match keys[low] > key && low > 0 {
            true => (low.saturating_sub(width), low),
            false => (high, (high + width).min(end)),
        };
        width *= 2;
    }
    keys[low..=high].binary_search(&key).ok().map(|index| low + index)
}

#[cfg(test)]
mod tests {
    use downpour_core::hash::mix64;

    use super::*;

    #[test]
    fn search_agrees_with_binary_search() {
        let shapes: [fn(u64) -> u64; 4] =
            [mix64, |i| 3 * i + 5, |i| i.pow(5), |i| if i % 2 == 0 { i } else { u64::MAX - i }];
        for (shape, count) in
            shapes.iter().flat_map(|shape| [0, 1, 2, 17, 3000].map(|n| (shape, n)))
        {
            let mut keys = Vec::from_iter((0..count).map(shape));
            keys.sort_unstable();
            let near = keys.iter().flat_map(|&key| [key.wrapping_sub(1), key, key.wrapping_add(1)]);
            for key in near.chain([0, u64::MAX]) {
                assert_eq!(position(&keys, key), keys.binary_search(&key).ok(), "{key} of {count}");
            }
        }
    }
}
