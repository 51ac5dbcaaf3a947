//! The formats of weights and gradients on the network (docs/internals/protocol.md 2.17).
//!
//! A compressed row or block is cut into *groups* of up to 64 values. A group has a *scale*, which
//! is its largest magnitude rounded up to a bfloat16, and then a sign and a *level* for each value.
//! There is neither an offset nor an epsilon, so a zero stays zero, and the relative error does not
//! depend on the size of the values. A group with a value that is not finite has a scale of NaN.
//!
//! Gradients have levels at the squares, because optimizers such as Adam magnify their small
//! values. They are rounded stochastically, as in Alistarh et al.: "QSGD" (NeurIPS 2017). The
//! noise is a hash of the value, so equal gradients have equal bytes on every machine.
//!
//! A group is *uneven* if more than a quarter of its nonzero values fall on the lowest levels, as
//! small factors do beside a large bias. Its levels are then floats with 5 bits of exponent, so
//! each value has its own precision. Weights take 16 bits for that, because their error is the same
//! in every pull. The errors of gradients cancel out, so they keep their size.

mod float_levels;
#[cfg(test)]
mod tests;

use crate::model::row_format::from_bf16;
use crate::model::spec::{Shape, VariableSpec};
use crate::model::tensor_bytes::{FLOAT_BYTES, all_finite};
use crate::simd::instruction_set::InstructionSet;
use float_levels::{HALF_A_LEVEL, NARROW, WIDE};

/// The number of values that share a scale.
const GROUP: usize = 64;
const HALF_GROUP: usize = GROUP / 2;
const SCALE_BYTES: usize = 2;
/// A narrower row would save little beside its key. The simulation has only tiny variables.
const DIM_MIN: u32 = if cfg!(feature = "sim") { 1 } else { 8 };
/// Smaller tensors, such as biases and the gains of normalizations, are cheap and sensitive.
const DENSE_FLOATS_MIN: u64 = if cfg!(feature = "sim") { 1 } else { 4096 };

const SIGN: u32 = 1 << 31;
/// The bit of a scale that marks an uneven group.
const UNEVEN: u16 = 1 << 15;
const BF16_MAX: u32 = 0x7F7F;
const BF16_NAN: u16 = 0x7FC0;
/// Adding 2^23 rounds a small float to an integer, and leaves that in the low bits.
const INTEGER_SHIFT: f32 = 8_388_608.0;

/// A little-endian f32 at any alignment.
type Word = [u8; FLOAT_BYTES];

/// The format of a tensor on the network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Encoding {
    /// Little-endian f32.
    #[default]
    Exact,
    /// 8 bits with even levels, or 16 bits in an uneven group. Rounded to the nearest.
    Weights,
    /// 8 bits, which span four orders of magnitude, or nine in an uneven group.
    RowGradients,
    /// 4 bits. The first of two values is in the low half of their byte.
    DenseGradients,
}

impl VariableSpec {
    /// Returns false for a variable that is always sent exactly: a running statistic, and one that
    /// is frozen or small.
    #[must_use]
    pub fn is_compressible(&self) -> bool {
        let is_large = match &self.shape {
            Shape::Table(table) => table.dim >= DIM_MIN,
            Shape::Dense(dense) => dense.floats() >= DENSE_FLOATS_MIN,
        };
        let is_trained = self.optimizer.is_trainable() && !self.optimizer.frozen;
        // Clients pass their floats to the encoder as they are in memory.
        is_large && is_trained && cfg!(target_endian = "little")
    }
}

impl Encoding {
    /// Returns this encoding if `is_compressed`, and otherwise [`Encoding::Exact`].
    #[must_use]
    #[inline]
    pub const fn when(self, is_compressed: bool) -> Self {
        if is_compressed { self } else { Self::Exact }
    }

    /// Returns false for [`Encoding::Exact`].
    #[must_use]
    #[inline]
    pub const fn is_compressed(self) -> bool {
        !matches!(self, Self::Exact)
    }

    /// Returns the size of a row or block of `dim` values, in bytes. Only [`Encoding::Weights`] can
    /// take more.
    #[must_use]
    #[inline(always)]
    pub const fn row_bytes(self, dim: usize) -> usize {
        let scales = dim.div_ceil(GROUP) * SCALE_BYTES;
        match self {
            Self::Exact => dim * FLOAT_BYTES,
            Self::Weights | Self::RowGradients => scales + dim,
            Self::DenseGradients => scales + dim.div_ceil(2),
        }
    }

    /// Returns the size of a row or block of `dim` values whose groups are all uneven, in bytes.
    #[must_use]
    #[inline(always)]
    pub const fn row_bytes_max(self, dim: usize) -> usize {
        self.row_bytes(dim) + if matches!(self, Self::Weights) { dim } else { 0 }
    }

    /// Returns the size of the first `rows` rows of `encoded`, or `None` if it ends before them.
    #[must_use]
    pub fn encoded_len(self, encoded: &[u8], dim: usize, rows: usize) -> Option<usize> {
        if !matches!(self, Self::Weights) {
            return rows.checked_mul(self.row_bytes(dim)).filter(|&len| len <= encoded.len());
        }
        let mut rest = encoded;
        for start in (0..rows).flat_map(|_| (0..dim).step_by(GROUP)) {
            let len = GROUP.min(dim - start);
            let is_even = u16::from_le_bytes(*rest.first_chunk()?) & UNEVEN == 0;
            rest =
                rest.get(if is_even { self.row_bytes(len) } else { self.row_bytes_max(len) }..)?;
        }
        Some(encoded.len() - rest.len())
    }

    /// Encodes `floats`, which are rows of `dim` little-endian f32 values. Returns the number of
    /// bytes written.
    ///
    /// # Panics
    /// May panic if `dim` is 0, or unless `out` has [`Encoding::row_bytes_max`] bytes for each row.
    pub fn encode(self, floats: &[u8], dim: usize, out: &mut [u8]) -> usize {
        self.encode_with(InstructionSet::best(), floats, dim, out)
    }

    /// Fills `out` with rows of `dim` little-endian f32 values. Returns the number of bytes read,
    /// or `None` if `encoded` is too short. All other input is valid.
    ///
    /// # Panics
    /// May panic if `dim` is 0.
    #[must_use]
    pub fn decode(self, encoded: &[u8], dim: usize, out: &mut [u8]) -> Option<usize> {
        self.decode_with(InstructionSet::best(), encoded, dim, out)
    }

    /// Decodes whole rows of gradients, and returns the floats. They are in `buffer` if they need
    /// one.
    #[inline]
    pub fn decoded<'a>(self, encoded: &'a [u8], dim: usize, buffer: &'a mut Vec<u8>) -> &'a [u8] {
        if !self.is_compressed() {
            return encoded;
        }
        buffer.resize(encoded.len() / self.row_bytes(dim) * dim * FLOAT_BYTES, 0);
        let read = self.decode(encoded, dim, buffer);
        debug_assert_eq!(read, Some(encoded.len()), "gradients are checked before they are logged");
        buffer
    }

    /// Replaces one row or block of little-endian f32 by the values that its receiver would get.
    #[inline(always)]
    pub fn round(self, floats: &mut [u8]) {
        // Each arm is compiled for its constant.
        match self {
            Self::Exact => {}
            Self::Weights => Self::Weights.round_groups(floats),
            Self::RowGradients => Self::RowGradients.round_groups(floats),
            Self::DenseGradients => Self::DenseGradients.round_groups(floats),
        }
    }

    #[inline(always)]
    fn round_groups(self, floats: &mut [u8]) {
        let mut buffer = [0; SCALE_BYTES + 2 * GROUP];
        for values in floats.as_chunks_mut().0.chunks_mut(GROUP) {
            self.encode_group(values, &mut buffer);
            self.decode_group(&buffer, values);
        }
    }

    /// Returns true if rows of `dim` gradients decode to finite numbers.
    #[must_use]
    pub fn is_finite(self, encoded: &[u8], dim: usize) -> bool {
        debug_assert_ne!(self, Self::Weights, "its rows differ in size");
        if !self.is_compressed() {
            return all_finite(encoded);
        }
        let rows = encoded.chunks_exact(self.row_bytes(dim));
        let mut groups = rows.flat_map(|row| row.chunks(self.row_bytes(GROUP)));
        groups.all(|group| scale_in(group).is_finite())
    }

    fn encode_with(
        self,
        instructions: InstructionSet,
        floats: &[u8],
        dim: usize,
        out: &mut [u8],
    ) -> usize {
        instructions.run(
            #[inline(always)]
            // Each arm is compiled for its constant.
            || match self {
                Self::Exact => {
                    out.copy_from_slice(floats);
                    floats.len()
                }
                Self::Weights => Self::Weights.encode_rows(floats, dim, out),
                Self::RowGradients => Self::RowGradients.encode_rows(floats, dim, out),
                Self::DenseGradients => Self::DenseGradients.encode_rows(floats, dim, out),
            },
        )
    }

    fn decode_with(
        self,
        instructions: InstructionSet,
        encoded: &[u8],
        dim: usize,
        out: &mut [u8],
    ) -> Option<usize> {
        instructions.run(
            #[inline(always)]
            || match self {
                Self::Exact => {
                    out.copy_from_slice(encoded.get(..out.len())?);
                    Some(out.len())
                }
                Self::Weights => Self::Weights.decode_rows(encoded, dim, out),
                Self::RowGradients => Self::RowGradients.decode_rows(encoded, dim, out),
                Self::DenseGradients => Self::DenseGradients.decode_rows(encoded, dim, out),
            },
        )
    }

    #[inline(always)]
    fn encode_rows(self, floats: &[u8], dim: usize, out: &mut [u8]) -> usize {
        let mut written = 0;
        for row in floats.as_chunks().0.chunks(dim) {
            for values in row.chunks(GROUP) {
                let out = &mut out[written..];
                // A constant length removes the loops, which take a large part of a group's time.
                written += match values.len() {
                    GROUP => self.encode_group(&values[..GROUP], out),
                    HALF_GROUP => self.encode_group(&values[..HALF_GROUP], out),
                    _ => self.encode_group(values, out),
                };
            }
        }
        written
    }

    #[inline(always)]
    fn decode_rows(self, encoded: &[u8], dim: usize, out: &mut [u8]) -> Option<usize> {
        let mut rest = encoded;
        for row in out.as_chunks_mut().0.chunks_mut(dim) {
            for values in row.chunks_mut(GROUP) {
                rest = self.decode_group(rest, values)?;
            }
        }
        Some(encoded.len() - rest.len())
    }

    /// Writes a group to the start of `out`, and returns its size.
    #[inline(always)]
    fn encode_group(self, values: &[Word], out: &mut [u8]) -> usize {
        let group = &mut out[..self.row_bytes(values.len())];
        self.encode_even(values, group);
        if matches!(self, Self::DenseGradients) || !self.is_uneven(values, &group[SCALE_BYTES..]) {
            return group.len();
        }
        self.encode_uneven(values, out)
    }

    #[inline(always)]
    fn encode_even(self, values: &[Word], group: &mut [u8]) {
        let scale = scale_of(values);
        let (head, body) = group.split_at_mut(SCALE_BYTES);
        head.copy_from_slice(&scale.to_le_bytes());
        // A group of zeros must not be divided by its scale.
        let scale = if scale == 0 { 1.0 } else { from_bf16(scale) };
        let is_packed = matches!(self, Self::DenseGradients);
        let mut codes = [0; GROUP];
        convert_all(
            values,
            if is_packed { &mut codes[..values.len()] } else { &mut *body },
            #[inline(always)]
            |value| self.code(u32::from_le_bytes(value), scale),
        );
        if is_packed {
            convert_all(&codes.as_chunks().0[..body.len()], body, |[low, high]| low | high << 4);
        }
    }

    /// Returns true if too many of the `values` have 8-bit `codes` that are imprecise.
    #[inline(always)]
    fn is_uneven(self, values: &[Word], codes: &[u8]) -> bool {
        // Below these levels, the error of a value is about a tenth of it or more.
        let low = count_below(codes, if matches!(self, Self::Weights) { 4 } else { 8 });
        if 4 * low <= values.len() {
            return false;
        }
        let mut zeros = 0u32;
        for value in values {
            zeros += u32::from(u32::from_le_bytes(*value) & !SIGN == 0);
        }
        let zeros = zeros as usize;
        4 * (low - zeros) > values.len() - zeros
    }

    #[cold]
    #[inline(never)]
    fn encode_uneven(self, values: &[Word], out: &mut [u8]) -> usize {
        let head = scale_of(values);
        let size = self.row_bytes_max(values.len());
        let scale = from_bf16(head);
        out[..SCALE_BYTES].copy_from_slice(&(head | UNEVEN).to_le_bytes());
        let body = &mut out[SCALE_BYTES..size];
        if matches!(self, Self::Weights) {
            convert_all(
                values,
                body.as_chunks_mut().0,
                #[inline(always)]
                |value| {
                    let code = WIDE.code(u32::from_le_bytes(value), scale, HALF_A_LEVEL);
                    (code as u16).to_le_bytes()
                },
            );
        } else {
            convert_all(
                values,
                body,
                #[inline(always)]
                |value| {
                    let bits = u32::from_le_bytes(value);
                    NARROW.code(bits, scale, hash(bits)) as u8
                },
            );
        }
        size
    }

    /// Reads a group from the start of `encoded`, and returns the rest.
    #[inline(always)]
    fn decode_group<'a>(self, encoded: &'a [u8], values: &mut [Word]) -> Option<&'a [u8]> {
        let (group, rest) = encoded.split_at_checked(self.row_bytes(values.len()))?;
        let scale = scale_in(group);
        let mut codes = &group[SCALE_BYTES..];
        let mut pairs = [[0; 2]; GROUP / 2];
        if matches!(self, Self::DenseGradients) {
            convert_all(codes, &mut pairs[..codes.len()], |byte| [byte & 0xF, byte >> 4]);
            codes = &pairs.as_flattened()[..values.len()];
        } else if head_in(group) & UNEVEN != 0 {
            let (group, rest) = encoded.split_at_checked(self.row_bytes_max(values.len()))?;
            self.decode_uneven(&group[SCALE_BYTES..], scale, values);
            return Some(rest);
        }
        convert_all(
            codes,
            values,
            #[inline(always)]
            |code| self.value(code.into(), scale).to_le_bytes(),
        );
        Some(rest)
    }

    #[cold]
    #[inline(never)]
    fn decode_uneven(self, codes: &[u8], scale: f32, values: &mut [Word]) {
        if matches!(self, Self::Weights) {
            convert_all(
                codes.as_chunks().0,
                values,
                #[inline(always)]
                |code| WIDE.value(u16::from_le_bytes(code).into(), scale).to_le_bytes(),
            );
        } else {
            convert_all(
                codes,
                values,
                #[inline(always)]
                |code| NARROW.value(code.into(), scale).to_le_bytes(),
            );
        }
    }

    /// Returns the number of bits of a level. The sign follows them.
    #[inline(always)]
    const fn level_bits(self) -> u32 {
        if matches!(self, Self::DenseGradients) { 3 } else { 7 }
    }

    #[inline(always)]
    const fn top_level(self) -> u32 {
        (1 << self.level_bits()) - 1
    }

    /// Returns the sign and the level of the float with these `bits`.
    #[inline(always)]
    fn code(self, bits: u32, scale: f32) -> u8 {
        let top = self.top_level() as f32;
        let share = share_of(bits, scale);
        let level = if matches!(self, Self::Weights) {
            share * top
        } else {
            let square = share * (top * top);
            let below = square.sqrt().floor();
            let rounds_up = square - below * below > noise(bits) * (2.0 * below + 1.0);
            if rounds_up { below + 1.0 } else { below }
        };
        ((level + INTEGER_SHIFT).to_bits() | (bits >> 31) << self.level_bits()) as u8
    }

    /// Returns the bits of the float that `code` stands for.
    #[inline(always)]
    fn value(self, code: u32, scale: f32) -> u32 {
        let top = self.top_level() as f32;
        let share = (code & self.top_level()) as f32 * (1.0 / top);
        let share = if matches!(self, Self::Weights) { share } else { share * share };
        (share * scale).to_bits() | (code >> self.level_bits()) << 31
    }
}

/// Returns a number from 0 up to 1 that depends mostly on the last of a float's `bits`.
#[inline(always)]
fn noise(bits: u32) -> f32 {
    (hash(bits) >> 8) as f32 / 16_777_216.0
}

#[inline(always)]
fn hash(bits: u32) -> u32 {
    (bits ^ bits >> 15).wrapping_mul(0x9E37_79B1)
}

/// Returns the magnitude of the float with these `bits` as a share of `scale`, from 0 to 1.
#[inline(always)]
fn share_of(bits: u32, scale: f32) -> f32 {
    let share = f32::from_bits(bits & !SIGN) / scale;
    if share < 1.0 { share } else { 1.0 }
}

/// Counts the 8-bit codes of a group whose level is below `level`. It compares eight codes at a
/// time, because the compiler does not vectorize so short a loop.
#[inline(always)]
fn count_below(codes: &[u8], level: u8) -> usize {
    const ONES: u64 = u64::from_le_bytes([1; 8]);
    let (words, rest) = codes.as_chunks();
    let mut reached = 0u64;
    for word in words {
        // The top bit of a byte survives the subtraction if its level is at least `level`.
        let difference = (u64::from_le_bytes(*word) | ONES << 7) - ONES * u64::from(level);
        reached += (difference >> 7) & ONES;
    }
    let mut below = 8 * words.len() - (reached.wrapping_mul(ONES) >> 56) as usize;
    for code in rest {
        below += usize::from(code & 0x7F < level);
    }
    below
}

#[inline(always)]
fn scale_of(values: &[Word]) -> u16 {
    // Magnitudes are ordered as their bits are, with infinity and NaN last.
    let mut largest = 0;
    for value in values {
        largest = largest.max(u32::from_le_bytes(*value) & !SIGN);
    }
    if largest < f32::INFINITY.to_bits() {
        largest.div_ceil(1 << 16).min(BF16_MAX) as u16
    } else {
        BF16_NAN
    }
}

#[inline(always)]
fn head_in(group: &[u8]) -> u16 {
    u16::from_le_bytes([group[0], group[1]])
}

#[inline(always)]
fn scale_in(group: &[u8]) -> f32 {
    from_bf16(head_in(group) & !UNEVEN)
}

/// Fills `to`, which has the length of `from`.
#[inline(always)]
fn convert_all<A: Copy, B: Copy>(from: &[A], to: &mut [B], convert: impl Fn(A) -> B) {
    for (to, from) in to.iter_mut().zip(from) {
        *to = convert(*from);
    }
}
