//! The file of one embedding table, mapped into memory.
//!
//! The functions that handle single rows are inlined, so they are optimized with their callers.

use std::ops::Range;
use std::sync::Arc;

use downpour_core::model::item_set;
use downpour_platform::{BLOCK_BYTES, Read, aligned_buffer, platform, will_need};
use half::f16;
use half::slice::HalfFloatSliceExt as _;
use memmap2::Advice;
use safetensors::Dtype;
use serde::{Deserialize, Serialize};

use super::mapping::{CHECKED_BYTES, Mapping, Tensors};
use crate::Error;

/// The size of the blocks that [`TableFile::read_together`] reads at once.
const READ_BYTES_MAX: usize = 512 << 10;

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
    /// Returns the type of a table in an export of this type. Counts are too large to be rounded,
    /// and a rounded row that [decides IDs](super::TableInfo::decides_ids) would select other rows.
    #[must_use]
    pub fn of_table(self, name: &str, decides_ids: bool) -> Self {
        if decides_ids || item_set::owner(name).is_some() { Self::F32 } else { self }
    }

    /// Returns the safetensors type and the size in bytes of one element.
    #[inline]
    #[must_use]
    pub fn element(self) -> (Dtype, usize) {
        match self {
            Self::F32 => (Dtype::F32, 4),
            Self::Fp16 => (Dtype::F16, 2),
            Self::Int8 => (Dtype::I8, 1),
        }
    }

    /// Returns the scale and offset that map -127..=127 to the range of `row`.
    #[inline(always)]
    fn scale(row: &[f32]) -> [f32; 2] {
        // Integers in the order of the floats let the compiler vectorize the search.
        let flip = |bits: i32| bits ^ ((bits >> 31) & i32::MAX);
        let mut range = [i32::MAX, i32::MIN];
        for value in row {
            let ordered = flip(value.to_bits().cast_signed());
            range = [range[0].min(ordered), range[1].max(ordered)];
        }
        let [low, high] = range.map(|ordered| f32::from_bits(flip(ordered).cast_unsigned()));
        [high / 254.0 - low / 254.0, high / 2.0 + low / 2.0]
    }

    /// Appends the stored form of a finite `row` to `out`. Returns its scale and offset, or `None`
    /// if a value does not fit.
    #[inline(always)]
    pub fn encode(self, row: &[f32], out: &mut Vec<u8>) -> Option<[f32; 2]> {
        /// Adding this rounds a small float, and leaves the integer in the lowest bits.
        const ROUNDER: f32 = (3 << 22) as f32;
        match self {
            Self::F32 => out.extend(bytemuck::cast_slice::<_, u8>(row)),
            Self::Fp16 => out.extend(row.iter().flat_map(|&x| f16::from_f32(x).to_le_bytes())),
            Self::Int8 => {
                let [scale, offset] = Self::scale(row);
                let start = out.len();
                out.resize(start + row.len(), 0);
                if scale > 0.0 {
                    for (byte, value) in out[start..].iter_mut().zip(row) {
                        let steps = ((value - offset) / scale).clamp(-127.0, 127.0);
                        *byte = (steps + ROUNDER).to_bits() as u8;
                    }
                }
                return Some([scale, offset]);
            }
        }
        (self != Self::Fp16 || row.iter().all(|&x| f16::from_f32(x).is_finite()))
            .then_some([1.0, 0.0])
    }

    /// Writes the values of a stored row to `out`. Only 8-bit rows use the scale.
    #[inline]
    pub fn decode(self, bytes: &[u8], [scale, offset]: [f32; 2], out: &mut [f32]) {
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

/// The keys and rows of a part of a table. Opened by [`Export::part`](super::Export::part).
pub struct TableFile {
    dim: usize,
    row_type: RowType,
    file: Arc<Mapping>,
    /// The positions of the tensors in `file`, in bytes.
    keys: Range<usize>,
    rows: Range<usize>,
    scales: Range<usize>,
}

impl TableFile {
    /// Finds and checks the tensors whose names start with `prefix`.
    pub(super) fn open(
        (file, tensors): &(Arc<Mapping>, Tensors),
        prefix: &str,
        dim: usize,
        row_type: RowType,
    ) -> Result<Self, String> {
        let find = |name: &str| tensors.get(&format!("{prefix}{name}"));
        let locate = |name: &str, (dtype, size): (Dtype, usize), shape: &[usize]| match find(name) {
            Some((found, lengths, range))
                if (*found, &lengths[..]) == (dtype, shape) && range.start.is_multiple_of(size) =>
            {
                Ok(range.clone())
            }
            _ => Err(format!("{prefix}{name} is not an aligned {dtype:?} {shape:?}")),
        };
        let count = find("keys").map_or(0, |(.., range)| range.len() / 8);
        Ok(Self {
            dim,
            row_type,
            keys: locate("keys", (Dtype::U64, 8), &[count])?,
            rows: locate("rows", row_type.element(), &[count, dim])?,
            scales: match row_type {
                RowType::Int8 => locate("scales", (Dtype::F32, 4), &[count, 2])?,
                _ => 0..0,
            },
            file: file.clone(),
        })
    }

    /// Returns a file of the same table that has no rows.
    pub(super) fn emptied(&self) -> Self {
        Self { file: self.file.clone(), keys: 0..0, rows: 0..0, scales: 0..0, ..*self }
    }

    /// Verifies the result of a binary search for a key: its row, or the keys around the place
    /// where it would be. [`Export::damage`](super::Export::damage) reports a failure.
    #[inline]
    pub fn verify(&self, found: Result<usize, usize>) {
        let (Ok(index) | Err(index)) = found;
        self.verify_keys(index);
        if found.is_ok() && self.file.has_checksums() {
            self.file.verify(self.row_range(index));
            self.verify_items(&self.scales, index..index + 1);
        }
    }

    /// Verifies the keys on which a search that has ended at `index` depends.
    #[inline]
    pub fn verify_keys(&self, index: usize) {
        self.verify_items(&self.keys, index.saturating_sub(1)..index + 1);
    }

    /// Verifies some items of a tensor whose items have 8 bytes.
    #[inline]
    fn verify_items(&self, tensor: &Range<usize>, items: Range<usize>) {
        if self.file.has_checksums() {
            let offset = |item: usize| tensor.end.min(tensor.start + item * 8);
            self.file.verify(offset(items.start)..offset(items.end));
        }
    }

    #[inline]
    fn row_range(&self, index: usize) -> Range<usize> {
        let bytes = self.dim * self.row_type.element().1;
        let start = self.rows.start + index * bytes;
        start..start + bytes
    }

    /// Reads and verifies `rows`, which are files and indexes, so that the disk works on many at
    /// once. Calls `write` with the position of each in `rows`, and its values.
    ///
    /// The rows bypass the page cache where that is possible. Their pages would cost more CPU time
    /// than the reads, and would evict those of the keys.
    ///
    /// # Errors
    /// Fails if the disk does. [`Export::damage`](super::Export::damage) reports a wrong checksum.
    #[inline]
    pub fn read_together(
        rows: &[(&Self, usize)],
        mut write: impl FnMut(usize, &[f32]),
    ) -> crate::Result<()> {
        const { assert!(BLOCK_BYTES == CHECKED_BYTES) };
        let mut uncached = Vec::new();
        for (position, &(table, index)) in rows.iter().enumerate() {
            will_need(table.scale(index).map(std::slice::from_ref).unwrap_or_default());
            let Range { start, end } = table.row_range(index);
            let blocks = start - start % BLOCK_BYTES..end.next_multiple_of(BLOCK_BYTES);
            match &table.file.uncached {
                Some(file) => uncached.push((position, file, blocks)),
                None => will_need(table.bytes(index)),
            }
        }
        let mut values = Vec::new();
        let mut decode = |position: usize, bytes: &[u8]| {
            let (table, index) = rows[position];
            table.verify_items(&table.scales, index..index + 1);
            values.resize(table.dim, 0.0);
            let scale = table.scale(index).copied().unwrap_or_default();
            table.row_type.decode(bytes, scale, &mut values);
            write(position, &values);
        };
        let mut storage = Vec::new();
        let largest = uncached.iter().map(|(_, _, blocks)| blocks.len()).max();
        let count = READ_BYTES_MAX.div_ceil(largest.unwrap_or(1).max(1));
        for chunk in uncached.chunks(count) {
            let bytes = chunk.iter().map(|(_, _, blocks)| blocks.len()).sum();
            let mut free = aligned_buffer(&mut storage, bytes);
            let mut reads = Vec::with_capacity(chunk.len());
            for (_, file, blocks) in chunk {
                let buffer = free.split_off_mut(..blocks.len()).unwrap_or_default();
                reads.push(Read { file, offset: blocks.start as u64, buffer });
            }
            let results = platform().read_together(&mut reads);
            for (((position, _, blocks), read), result) in chunk.iter().zip(reads).zip(results) {
                let (table, index) = rows[*position];
                let bytes = result.map_err(Error::io(&table.file.name))?;
                decode(*position, table.row_in(index, blocks.start, &read.buffer[..bytes])?);
            }
        }
        for (position, &(table, index)) in rows.iter().enumerate() {
            if table.file.uncached.is_none() {
                table.verify(Ok(index));
                decode(position, table.bytes(index));
            }
        }
        Ok(())
    }

    /// Verifies `blocks`, which are a copy of the file from `offset`, and returns a row of them.
    #[inline]
    fn row_in<'a>(&self, index: usize, offset: usize, blocks: &'a [u8]) -> crate::Result<&'a [u8]> {
        if self.file.has_checksums() {
            for (page, bytes) in (offset / CHECKED_BYTES..).zip(blocks.chunks(CHECKED_BYTES)) {
                self.file.verify_copy(page, bytes);
            }
        }
        let Range { start, end } = self.row_range(index);
        let problem = "the file has become shorter; copy or export the model again";
        let row = blocks.get(start - offset..end - offset);
        row.ok_or_else(|| Error::invalid(&self.file.name, problem))
    }

    /// Tells the operating system that the rows will be read in order.
    pub fn read_ahead(&self) {
        _ = self.file.bytes.advise(Advice::Sequential);
    }

    /// Returns the keys, in ascending order.
    #[inline]
    #[must_use]
    pub fn keys(&self) -> &[u64] {
        bytemuck::cast_slice(&self.file.bytes[self.keys.clone()])
    }

    /// Returns the stored form of the row of `keys()[index]`.
    #[inline]
    #[must_use]
    pub fn bytes(&self, index: usize) -> &[u8] {
        &self.file.bytes[self.row_range(index)]
    }

    /// Returns the scale and the offset of the row of `keys()[index]`, if it has 8-bit values.
    #[inline]
    #[must_use]
    pub fn scale(&self, index: usize) -> Option<&[f32; 2]> {
        let scales: &[[f32; 2]] = bytemuck::cast_slice(&self.file.bytes[self.scales.clone()]);
        scales.get(index)
    }

    /// Writes the row of `keys()[index]` to `out`, whose length is the table's dimension.
    #[inline]
    pub fn read(&self, index: usize, out: &mut [f32]) {
        let scale = self.scale(index).copied().unwrap_or_default();
        self.row_type.decode(self.bytes(index), scale, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounding_stays_within_half_a_step() {
        let rows = [[0.3, -1.7, 0.0, 2.2], [5.0; 4], [0.0; 4], [1e-3, 2e-3, 1.5e-3, 1.1e-3]];
        for (row, row_type) in
            rows.iter().flat_map(|row| [(row, RowType::Fp16), (row, RowType::Int8)])
        {
            let mut bytes = Vec::new();
            let mut back = [0.0; 4];
            let scale = row_type.encode(row, &mut bytes).unwrap();
            row_type.decode(&bytes, scale, &mut back);
            for (x, y) in row.iter().zip(back) {
                let step = if row_type == RowType::Int8 { scale[0] } else { x.abs() / 1024.0 };
                assert!((x - y).abs() <= step * 0.501, "{row_type:?}: {x} became {y}");
            }
        }
        assert!(RowType::Fp16.encode(&[1e5], &mut Vec::new()).is_none());
    }
}
