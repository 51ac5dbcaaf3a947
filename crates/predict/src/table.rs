//! An embedding table for scoring: a memory-mapped file, and the rows that changed since.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use downpour_checkpoint::export::header;
use downpour_core::model::init::{Init, Initializer, NormalSamples};
use downpour_core::model::row_format::{from_bf16, to_bf16};
use downpour_core::simd::prefetch::prefetch;
use foldhash::HashMap;
use half::f16;
use half::slice::HalfFloatSliceExt as _;
use memmap2::{Advice, Mmap};
use safetensors::{Dtype, SafeTensors};
use serde::{Deserialize, Serialize};

use crate::features::{Features, TableInfo};
use crate::{Error, Result, Unseen};

/// Tables of up to this many rows get a hash index, which is several times faster than a search.
/// Building one for a larger table would delay loading.
const INDEXED_ROWS_MAX: usize = 1 << 14;

/// How an export stores the rows of its tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum RowType {
    /// 32-bit floats, without loss
    #[default]
    #[value(alias = "fp32")]
    F32,
    /// 16-bit floats
    #[value(alias = "f16")]
    Fp16,
    /// 8-bit integers, with a scale and an offset for each row
    Int8,
}

impl RowType {
    /// Returns the safetensors type and the size in bytes of one element.
    fn element(self) -> (Dtype, usize) {
        match self {
            Self::F32 => (Dtype::F32, 4),
            Self::Fp16 => (Dtype::F16, 2),
            Self::Int8 => (Dtype::I8, 1),
        }
    }

    /// Returns the scale and offset that map -127..=127 to the range of `row`.
    fn scale(row: &[f32]) -> [f32; 2] {
        let (low, high) = row.iter().fold((f32::MAX, f32::MIN), |(a, b), &x| (x.min(a), x.max(b)));
        [high / 254.0 - low / 254.0, high / 2.0 + low / 2.0]
    }

    /// Replaces `out` by the stored form of `row`. Returns false if a value does not fit.
    fn encode(self, row: &[f32], out: &mut Vec<u8>) -> bool {
        out.clear();
        match self {
            Self::F32 => out.extend(bytemuck::cast_slice::<_, u8>(row)),
            Self::Fp16 => out.extend(row.iter().flat_map(|&x| f16::from_f32(x).to_le_bytes())),
            Self::Int8 => {
                let [scale, offset] = Self::scale(row);
                // A constant row has the scale 0, and the cast turns the resulting NaN into 0.
                out.extend(row.iter().map(|x| ((x - offset) / scale).round() as i8 as u8));
            }
        }
        self != Self::Fp16 || row.iter().all(|&x| f16::from_f32(x).is_finite())
    }

    fn decode(self, bytes: &[u8], [scale, offset]: [f32; 2], out: &mut [f32]) {
        match self {
            Self::F32 => bytemuck::cast_slice_mut(out).copy_from_slice(bytes),
            Self::Fp16 => {
                let bits: &[u16] = bytemuck::cast_slice(bytes);
                half::slice::HalfBitsSliceExt::reinterpret_cast::<f16>(bits)
                    .convert_to_f32_slice(out);
            }
            Self::Int8 => {
                let value = |&byte: &u8| f32::from(byte as i8) * scale + offset;
                out.iter_mut().zip(bytes).for_each(|(out, byte)| *out = value(byte));
            }
        }
    }
}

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
    row_type: RowType,
    bf16: bool,
    /// `None` if unseen keys get zeros.
    initializer: Option<Initializer>,
    file: Arc<Mmap>,
    /// The positions of the tensors in `file`, in bytes.
    keys: Range<usize>,
    rows: Range<usize>,
    scales: Range<usize>,
    /// The position of each key, for a small table.
    index: Option<Arc<HashMap<u64, u32>>>,
    /// Oldest first. Versions share these, and each is more than twice as large as the next, so
    /// there are few, and a new version copies few rows on average.
    changes: Vec<Arc<Changes>>,
}

impl Table {
    /// Maps the table's file into memory. This reads only the header.
    pub(crate) fn open(name: &str, file: &File, features: &Features) -> Result<Self> {
        let info @ TableInfo { dim, .. } = &features.tables[name];
        let invalid =
            |problem: String| Error::model(&info.file, format!("{problem}; export again"));
        // SAFETY: The files of an export are never modified. They are only created and deleted.
        let file = unsafe { Mmap::map(file) }.map_err(Error::io(&info.file))?;
        // Reading ahead around every row would fill the page cache with cold rows.
        _ = file.advise(Advice::Random);
        let tensors = SafeTensors::deserialize(&file).map_err(|it| invalid(it.to_string()))?;
        let locate = |name: &str, (dtype, size): (Dtype, usize), shape: &[usize]| {
            let tensor = tensors.tensor(name).map_err(|error| invalid(error.to_string()))?;
            let start = tensor.data().as_ptr().addr() - file.as_ptr().addr();
            match (tensor.dtype(), tensor.shape()) == (dtype, shape) && start.is_multiple_of(size) {
                true => Ok(start..start + tensor.data().len()),
                false => Err(invalid(format!("{name} is not an aligned {dtype:?} {shape:?}"))),
            }
        };
        let (count, row_type, init) =
            (info.rows as usize, features.row_type, Init::from(info.init));
        init.validate().map_err(|error| invalid(error.to_string()))?;
        let keys = locate("keys", (Dtype::U64, 8), &[count])?;
        let index = || bytemuck::cast_slice(&file[keys.clone()]).iter().copied().zip(0..).collect();
        Ok(Self {
            name: name.into(),
            index: (count <= INDEXED_ROWS_MAX).then(|| Arc::new(index())),
            dim: *dim,
            row_type,
            bf16: info.bf16,
            initializer: (features.unseen == Unseen::Initial)
                .then(|| Initializer::new(init, features.seed, info.salt)),
            keys,
            rows: locate("rows", row_type.element(), &[count, *dim])?,
            scales: match row_type {
                RowType::Int8 => locate("scales", (Dtype::F32, 4), &[count, 2])?,
                _ => 0..0,
            },
            file: file.into(),
            changes: Vec::new(),
        })
    }

    /// Returns the keys in the file, in ascending order.
    pub(crate) fn keys(&self) -> &[u64] {
        bytemuck::cast_slice(&self.file[self.keys.clone()])
    }

    /// Returns the index of `key` in [`Table::keys`].
    #[inline]
    pub(crate) fn position(&self, key: u64) -> Option<usize> {
        match &self.index {
            Some(index) => index.get(&key).map(|&at| at as usize),
            None => position(self.keys(), key),
        }
    }

    fn bytes(&self, index: usize) -> &[u8] {
        let bytes = self.dim * self.row_type.element().1;
        &self.file[self.rows.start + index * bytes..][..bytes]
    }

    fn stored(&self, index: usize, out: &mut [f32]) {
        let scales: &[[f32; 2]] = bytemuck::cast_slice(&self.file[self.scales.clone()]);
        self.row_type.decode(
            self.bytes(index),
            scales.get(index).copied().unwrap_or_default(),
            out,
        );
    }

    /// Finds the row of `key`, and starts loading it into the CPU's cache. Finding many rows before
    /// reading any lets their cache misses overlap.
    #[inline]
    pub(crate) fn find(&self, key: u64) -> Row<'_> {
        let mut changes = self.changes.iter().rev();
        if let Some(row) = changes.find_map(|it| Some(it.floats.get(*it.starts.get(&key)?..))) {
            let Some(row) = row else { return Row::Unseen(key) };
            prefetch(row.as_ptr());
            return Row::Changed(&row[..self.dim]);
        }
        let Some(index) = self.position(key) else { return Row::Unseen(key) };
        let bytes = self.bytes(index).as_ptr_range();
        prefetch(bytes.start);
        prefetch(bytes.end.wrapping_sub(1));
        Row::Stored(index)
    }

    /// Writes a row to `out`, whose length is `dim`.
    pub(crate) fn read(&self, row: Row, samples: &mut NormalSamples, out: &mut [f32]) {
        match (row, &self.initializer) {
            (Row::Changed(row), _) => out.copy_from_slice(row),
            (Row::Stored(index), _) => self.stored(index, out),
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
            if !self.row_type.encode(row, &mut bytes) {
                return Err(too_large(&self.name));
            }
            self.row_type.decode(&bytes, RowType::scale(row), row);
        }
        let mut table = self.clone();
        while let Some(older) =
            table.changes.pop_if(|it| it.starts.len() <= 2 * changes.starts.len())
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
        _ = self.file.advise(Advice::Sequential);
        let kept = || (0..self.keys().len()).filter(|&index| keep(index));
        let (count, dim, (dtype, size)) =
            (kept().count() as u64, self.dim as u64, row_type.element());
        let (dtype, has_scales) = (format!("{dtype:?}"), row_type == RowType::Int8);
        let tensors = [
            Some(("keys", "U64", vec![count], count * 8)),
            has_scales.then(|| ("scales", "F32", vec![count, 2], count * 8)),
            Some(("rows", dtype.as_str(), vec![count, dim], count * dim * size as u64)),
        ];
        let mut file = BufWriter::new(File::create_new(path).map_err(Error::io(path))?);
        let mut write = |bytes: &[u8]| file.write_all(bytes).map_err(Error::io(path));
        write(&header(tensors.into_iter().flatten()))?;
        kept().try_for_each(|index| write(&self.keys()[index].to_le_bytes()))?;
        let (mut row, mut bytes) = (vec![0.0; self.dim], Vec::new());
        for index in kept().take_while(|_| has_scales) {
            self.stored(index, &mut row);
            write(bytemuck::cast_slice(&RowType::scale(&row)))?;
        }
        for index in kept() {
            self.stored(index, &mut row);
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
    let (&first, &last) = (keys.first()?, keys.last()?);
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
    let (mut low, mut high, mut width) = (guess, guess, 4);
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
        for (shape, count) in shapes.iter().flat_map(|it| [0, 1, 2, 17, 3000].map(|n| (it, n))) {
            let mut keys = Vec::from_iter((0..count).map(shape));
            keys.sort_unstable();
            let near = keys.iter().flat_map(|&key| [key.wrapping_sub(1), key, key.wrapping_add(1)]);
            for key in near.chain([0, u64::MAX]) {
                assert_eq!(position(&keys, key), keys.binary_search(&key).ok(), "{key} of {count}");
            }
        }
    }

    #[test]
    fn rounding_stays_within_half_a_step() {
        let rows = [[0.3, -1.7, 0.0, 2.2], [5.0; 4], [0.0; 4], [1e-3, 2e-3, 1.5e-3, 1.1e-3]];
        for (row, row_type) in rows.iter().flat_map(|it| [(it, RowType::Fp16), (it, RowType::Int8)])
        {
            let (mut bytes, mut back, scale) = (Vec::new(), [0.0; 4], RowType::scale(row));
            assert!(row_type.encode(row, &mut bytes));
            row_type.decode(&bytes, scale, &mut back);
            for (x, y) in row.iter().zip(back) {
                let step = if row_type == RowType::Int8 { scale[0] } else { x.abs() / 1024.0 };
                assert!((x - y).abs() <= step * 0.501, "{row_type:?}: {x} became {y}");
            }
        }
        assert!(!RowType::Fp16.encode(&[1e5], &mut Vec::new()));
    }
}
