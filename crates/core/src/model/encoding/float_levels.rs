//! The levels of an uneven group: small floats from 2^-32 to 1 times its scale, and zero.

use super::share_of;

/// Levels for codes of 8 bits. Neighbors differ by at most a quarter.
pub(super) const NARROW: FloatLevels = FloatLevels { level_bits: 7 };
/// Levels for codes of 16 bits. Neighbors differ by at most a thousandth.
pub(super) const WIDE: FloatLevels = FloatLevels { level_bits: 15 };
/// The offset that rounds to the nearest level.
pub(super) const HALF_A_LEVEL: u32 = 1 << 31;

const EXPONENT_BITS: u32 = 5;
const F32_FRACTION_BITS: u32 = 23;

/// A code is a sign followed by a level, which is the middle of the bits of an f32.
#[derive(Clone, Copy)]
pub(super) struct FloatLevels {
    level_bits: u32,
}

impl FloatLevels {
    /// Returns the code of the float with these `bits`. It adds `offset` / 2^32 of a level, and
    /// rounds down.
    #[inline(always)]
    pub(super) fn code(self, bits: u32, scale: f32, offset: u32) -> u32 {
        let raised = share_of(bits, scale).to_bits() + (offset >> (u32::BITS - self.shift()));
        let level = raised.saturating_sub(self.lowest()) >> self.shift();
        level | (bits >> 31) << self.level_bits
    }

    /// Returns the bits of the float that `code` stands for.
    #[inline(always)]
    pub(super) fn value(self, code: u32, scale: f32) -> u32 {
        let level = code & self.top_level();
        let share = if level == 0 { 0 } else { self.lowest() + (level << self.shift()) };
        (f32::from_bits(share) * scale).to_bits() | (code >> self.level_bits) << 31
    }

    #[inline(always)]
    const fn top_level(self) -> u32 {
        (1 << self.level_bits) - 1
    }

    /// Returns the number of low bits of an f32 that a level lacks.
    #[inline(always)]
    const fn shift(self) -> u32 {
        F32_FRACTION_BITS + EXPONENT_BITS - self.level_bits
    }

    /// Returns the bits of the share that level 0 would have. The top level is exactly 1.
    #[inline(always)]
    const fn lowest(self) -> u32 {
        1f32.to_bits() - (self.top_level() << self.shift())
    }
}
