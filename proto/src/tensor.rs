//! Raw tensors on the wire: little-endian, unpadded, and read in place at any alignment.

use std::ops::Range;

use bytes::{BufMut, BytesMut};
use downpour_core::model::encoding::Encoding;
use downpour_core::model::tensor_bytes::{self, FLOAT_BYTES, floats, strictly_ascending};
use downpour_core::simd::prefetch::Prefetcher;

use crate::Invalid;

/// Size of one key, in bytes.
pub const KEY_BYTES: usize = size_of::<u64>();

/// The keys of an update or a pull: strictly increasing u64 values.
#[derive(Clone, Copy, Debug)]
pub struct Keys<'a>(&'a [u8]);

impl<'a> Keys<'a> {
    /// Validates a raw key tensor.
    ///
    /// # Errors
    /// Fails if the length is not a multiple of 8 or the keys are not strictly increasing.
    pub fn new(field: &'static str, bytes: &'a [u8]) -> Result<Self, Invalid> {
        if !bytes.len().is_multiple_of(KEY_BYTES) {
            return Err(Invalid::new(field, "must have a length that is a multiple of 8 bytes"));
        }
        let keys = Keys(bytes);
        if !strictly_ascending(bytes) {
            let mut pairs = keys.iter().zip(keys.iter().skip(1));
            let (_, key) = pairs.find(|(previous, key)| previous >= key).unwrap_or_default();
            return Err(Invalid::new(
                field,
                format!("must be strictly increasing, but key {key} is out of order"),
            ));
        }
        Ok(keys)
    }

    /// Wraps keys that were already validated, such as those of a log record.
    #[inline]
    #[must_use]
    pub fn trusted(bytes: &'a [u8]) -> Self {
        Keys(bytes)
    }

    /// Returns the number of keys.
    #[inline]
    #[must_use]
    pub fn len(self) -> usize {
        self.0.len() / KEY_BYTES
    }

    /// Returns true if there are no keys.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.0.is_empty()
    }

    /// Splits the keys into chunks of `count`. The last chunk may be shorter.
    #[inline]
    pub fn chunks(self, count: usize) -> impl Iterator<Item = Keys<'a>> {
        self.0.chunks(count * KEY_BYTES).map(Keys)
    }

    /// Returns the keys at the positions in `range`.
    ///
    /// # Panics
    /// Panics if `range` is out of bounds.
    #[inline]
    #[must_use]
    pub fn slice(self, range: Range<usize>) -> Keys<'a> {
        Keys(&self.0[range.start * KEY_BYTES..range.end * KEY_BYTES])
    }

    /// Returns the key at `index`, or `None` if it is out of bounds.
    #[inline]
    #[must_use]
    pub fn get(self, index: usize) -> Option<u64> {
        self.0.as_chunks().0.get(index).copied().map(u64::from_le_bytes)
    }

    /// Returns the wire encoding.
    #[inline]
    #[must_use]
    pub fn as_bytes(self) -> &'a [u8] {
        self.0
    }

    /// Iterates over the keys in order.
    #[inline]
    pub fn iter(self) -> impl ExactSizeIterator<Item = u64> + 'a {
        tensor_bytes::keys(self.0)
    }
}

/// A selection of matrix rows, such as those that belong to one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RowSelection<'a> {
    /// Consecutive rows. They are copied in one operation, which is much cheaper than `At`.
    Range(Range<usize>),
    /// The rows at the given positions.
    At(&'a [u32]),
}

impl<'a> RowSelection<'a> {
    /// Returns the number of selected rows.
    #[inline]
    #[must_use]
    pub fn len(&self) -> usize {
        match self {
            RowSelection::Range(range) => range.len(),
            RowSelection::At(positions) => positions.len(),
        }
    }

    /// Returns true if no rows are selected.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a subrange of the selection.
    ///
    /// # Panics
    /// Panics if `part` is out of bounds.
    #[inline]
    #[must_use]
    pub fn part(&self, part: Range<usize>) -> RowSelection<'a> {
        match self {
            RowSelection::Range(range) => {
                assert!(part.end <= range.len(), "{part:?} of {range:?}");
                RowSelection::Range(range.start + part.start..range.start + part.end)
            }
            RowSelection::At(positions) => RowSelection::At(&positions[part]),
        }
    }
}

/// Appends keys to an outgoing buffer.
#[inline]
pub fn put_keys(out: &mut BytesMut, keys: &[u64]) {
    if cfg!(target_endian = "little") {
        out.extend_from_slice(bytemuck::cast_slice(keys));
    } else {
        out.extend(keys.iter().flat_map(|key| key.to_le_bytes()));
    }
}

/// Appends the selected keys to an outgoing buffer.
///
/// # Panics
/// Panics if a position is out of bounds.
#[inline]
pub fn put_keys_at(out: &mut BytesMut, keys: &[u64], selection: &RowSelection<'_>) {
    match selection {
        RowSelection::Range(range) => put_keys(out, &keys[range.clone()]),
        RowSelection::At(positions) => {
            out.reserve(positions.len() * KEY_BYTES);
            positions.iter().for_each(|&at| out.put_u64_le(keys[at as usize]));
        }
    }
}

/// Appends floats to an outgoing buffer.
#[inline(always)]
pub fn put_floats(out: &mut BytesMut, values: &[f32]) {
    if cfg!(target_endian = "little") {
        out.extend_from_slice(bytemuck::cast_slice(values));
    } else {
        out.extend(values.iter().flat_map(|value| value.to_le_bytes()));
    }
}

/// Decodes floats into `out`.
///
/// # Errors
/// Fails unless `bytes` contains exactly `out.len()` floats.
pub fn get_floats(field: &'static str, bytes: &[u8], out: &mut [f32]) -> Result<(), Invalid> {
    let expected = size_of_val(out);
    if bytes.len() != expected || get_values(bytes, Encoding::Exact, out.len(), out).is_none() {
        return Err(Invalid::new(field, format!("has {} bytes, expected {expected}", bytes.len())));
    }
    Ok(())
}

/// Encodes rows or a block of `dim` little-endian f32 values into an outgoing buffer.
pub fn put_encoded(out: &mut BytesMut, encoding: Encoding, floats: &[u8], dim: usize) {
    let start = out.len();
    out.resize(start + floats.len() / (dim * FLOAT_BYTES) * encoding.row_bytes_max(dim), 0);
    let written = encoding.encode(floats, dim, &mut out[start..]);
    out.truncate(start + written);
}

/// Appends rows or a block of `dim` floats to an outgoing buffer.
#[inline]
pub fn put_values(out: &mut BytesMut, encoding: Encoding, values: &[f32], dim: usize) {
    if encoding.is_compressed() {
        put_encoded(out, encoding, bytemuck::cast_slice(values), dim);
    } else {
        put_floats(out, values);
    }
}

/// Fills `out` with rows or a block of `dim` floats from the start of `bytes`. Returns the number
/// of bytes read, or `None` if there are too few.
#[inline]
#[must_use]
pub fn get_values(bytes: &[u8], encoding: Encoding, dim: usize, out: &mut [f32]) -> Option<usize> {
    if encoding.is_compressed() {
        return encoding.decode(bytes, dim, bytemuck::cast_slice_mut(out));
    }
    let bytes = bytes.get(..size_of_val(out))?;
    if cfg!(target_endian = "little") {
        bytemuck::cast_slice_mut(out).copy_from_slice(bytes);
    } else {
        out.iter_mut().zip(floats(bytes)).for_each(|(out, float)| *out = float);
    }
    Some(bytes.len())
}

/// Appends the selected rows of a matrix with `dim` columns to an outgoing buffer.
///
/// # Panics
/// Panics if a position is out of bounds.
pub fn put_rows(
    out: &mut BytesMut,
    encoding: Encoding,
    matrix: &[f32],
    dim: usize,
    selection: &RowSelection<'_>,
) {
    let positions = match selection {
        RowSelection::Range(range) => {
            return put_values(out, encoding, &matrix[range.start * dim..range.end * dim], dim);
        }
        RowSelection::At(positions) => *positions,
    };
    out.reserve(positions.len() * encoding.row_bytes(dim));
    // A copy of constant length is inlined. For a short row, a call would cost more than the copy.
    match (matrix.as_chunks::<16>(), dim, encoding) {
        ((rows, []), 16, Encoding::Exact) if cfg!(target_endian = "little") => {
            for (at, &position) in positions.iter().enumerate() {
                prefetch_row(matrix, dim, positions, at);
                out.put_slice(bytemuck::bytes_of(&rows[position as usize]));
            }
        }
        _ => {
            for (at, &position) in positions.iter().enumerate() {
                prefetch_row(matrix, dim, positions, at);
                put_values(out, encoding, &matrix[position as usize * dim..][..dim], dim);
            }
        }
    }
}

/// Decodes rows from the start of `bytes` into the selected rows of a matrix with `dim` columns.
/// Returns the number of bytes read.
///
/// # Errors
/// Fails if `bytes` contains fewer rows than are selected.
///
/// # Panics
/// Panics if a position is out of bounds.
pub fn get_rows(
    field: &'static str,
    bytes: &[u8],
    encoding: Encoding,
    dim: usize,
    selection: &RowSelection<'_>,
    matrix: &mut [f32],
) -> Result<usize, Invalid> {
    let too_short = || {
        let rows = selection.len();
        Invalid::new(field, format!("has {} bytes, which is too few for {rows} rows", bytes.len()))
    };
    let positions = match selection {
        RowSelection::Range(range) => {
            let rows = &mut matrix[range.start * dim..range.end * dim];
            return get_values(bytes, encoding, dim, rows).ok_or_else(too_short);
        }
        RowSelection::At(positions) => *positions,
    };
    if (dim, encoding) == (16, Encoding::Exact) && cfg!(target_endian = "little") {
        let from = bytes.as_chunks::<64>().0.get(..positions.len()).ok_or_else(too_short)?;
        for (at, (row, &position)) in from.iter().zip(positions).enumerate() {
            prefetch_row(matrix, dim, positions, at);
            let (rows, _) = matrix.as_chunks_mut::<16>();
            bytemuck::bytes_of_mut(&mut rows[position as usize]).copy_from_slice(row);
        }
        return Ok(size_of_val(from));
    }
    let mut read = 0;
    for (at, &position) in positions.iter().enumerate() {
        prefetch_row(matrix, dim, positions, at);
        let row = &mut matrix[position as usize * dim..][..dim];
        read += get_values(&bytes[read..], encoding, dim, row).ok_or_else(too_short)?;
    }
    Ok(read)
}

/// Prefetch distance, in bytes. A shard's rows are too scattered for the hardware prefetcher.
const PREFETCH_BYTES: usize = 2048;

/// Prefetches the row that will be copied a few rows after index `at`.
#[inline(always)]
fn prefetch_row(matrix: &[f32], dim: usize, positions: &[u32], at: usize) {
    let rows = (PREFETCH_BYTES / FLOAT_BYTES / dim.max(1)).clamp(1, 16);
    if let Some(&position) = positions.get(at + rows) {
        Prefetcher::best().range(matrix.as_ptr().wrapping_add(position as usize * dim), dim);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn arbitrary_bytes_yield_sorted_keys_or_an_error(bytes: Vec<u8>) {
            if let Ok(keys) = Keys::new("keys", &bytes) {
                let list: Vec<u64> = keys.iter().collect();
                prop_assert_eq!(list.len(), keys.len());
                prop_assert!(list.windows(2).all(|pair| pair[0] < pair[1]));
            }
        }

        #[test]
        fn keys_and_floats_round_trip_at_any_alignment(
            keys: std::collections::BTreeSet<u64>, values: Vec<u32>, offset in 0usize..8,
        ) {
            let keys: Vec<u64> = keys.into_iter().collect();
            let values: Vec<f32> = values.into_iter().map(f32::from_bits).collect();
            let mut out = BytesMut::zeroed(offset);
            put_keys(&mut out, &keys);
            let end = out.len();
            put_floats(&mut out, &values);
            let read: Vec<u64> = Keys::new("keys", &out[offset..end]).unwrap().iter().collect();
            prop_assert_eq!(read, keys);
            let mut back = vec![0.0; values.len()];
            get_floats("values", &out[end..], &mut back).unwrap();
            let bits = |floats: &[f32]| floats.iter().map(|f| f.to_bits()).collect::<Vec<_>>();
            prop_assert_eq!(bits(&back), bits(&values));
        }
    }

    #[test]
    fn selected_rows_round_trip_in_position_order() {
        let at = RowSelection::At(&[4, 0, 2]);
        for dim in [1, 3, 16, 17, 32, 64] {
            let matrix: Vec<f32> = (0..5 * dim).map(|at| (at % 200) as f32).collect();
            let mut out = BytesMut::new();
            put_rows(&mut out, Encoding::Exact, &matrix, dim, &at);
            let rows = [4, 0, 2].into_iter().flat_map(|row| &matrix[row * dim..][..dim]);
            assert!(floats(&out).eq(rows.copied()), "{dim}");
            let mut back = vec![-1.0; 5 * dim];
            get_rows("rows", &out, Encoding::Exact, dim, &at, &mut back).unwrap();
            for row in 0..5 {
                let wanted = if row % 2 == 0 { (row * dim % 200) as f32 } else { -1.0 };
                assert_eq!(back[row * dim], wanted, "{dim}");
            }
            let truncated = get_rows("rows", &out[1..], Encoding::Exact, dim, &at, &mut back);
            assert_eq!(truncated.unwrap_err().field, "rows");
        }
    }

    #[test]
    fn range_and_position_selections_encode_identically() {
        let keys = [7, 8, 9, 10u64];
        // The last selected row is uneven.
        let matrix = [0.0, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0, 8e4, 9.0, 10.0, 11.0];
        let range = RowSelection::Range(0..4).part(1..3);
        assert_eq!(
            (range.clone(), RowSelection::At(&[0, 1, 2, 3]).part(1..3)),
            (RowSelection::Range(1..3), RowSelection::At(&[1, 2]))
        );
        for encoding in [Encoding::Exact, Encoding::Weights, Encoding::RowGradients] {
            let sent = |selection: &RowSelection<'_>| {
                let mut names = BytesMut::new();
                let mut rows = BytesMut::new();
                put_keys_at(&mut names, &keys, selection);
                put_rows(&mut rows, encoding, &matrix, 3, selection);
                let mut back = vec![-1.0; 12];
                let truncated = &rows[..rows.len() - 1];
                assert!(get_rows("rows", truncated, encoding, 3, selection, &mut back).is_err());
                let read = get_rows("rows", &rows, encoding, 3, selection, &mut back).unwrap();
                assert_eq!(read, rows.len());
                (names, rows, back)
            };
            assert_eq!(sent(&range), sent(&RowSelection::At(&[1, 2])));
        }
    }

    #[test]
    fn wrong_length_error_names_the_field() {
        assert_eq!(get_floats("rows", &[0; 9], &mut [0.0; 2]).unwrap_err().field, "rows");
        assert!(Keys::new("keys", &[0; 7]).is_err());
    }
}
