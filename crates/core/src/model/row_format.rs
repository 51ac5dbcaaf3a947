//! The float types of table rows. Servers always compute in f32.

/// The float type of rows in a server's memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RowFormat {
    /// 32-bit floats, without loss.
    #[default]
    F32,
    /// bfloat16: the upper half of an f32, rounded to nearest (ties to even). It halves the size
    /// and keeps 8 bits of precision.
    Bf16,
}

impl RowFormat {
    /// Returns the name used in commands and variable definitions.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            RowFormat::F32 => "f32",
            RowFormat::Bf16 => "bf16",
        }
    }
}

/// Rounds to the nearest bfloat16, ties to even. Finite values stay finite by saturating at the
/// largest bfloat16, and NaN stays NaN.
#[must_use]
#[inline]
pub const fn to_bf16(value: f32) -> u16 {
    let bits = value.to_bits();
    let upper = (bits >> 16) as u16;
    if !value.is_finite() {
        // Truncating a NaN could produce an infinity, so set a mantissa bit.
        return if value.is_nan() { upper | 1 << 6 } else { upper };
    }
    let rounded = ((bits as u64 + 0x7FFF + (upper & 1) as u64) >> 16) as u16;
    // Rounding up past the largest finite number carries into the exponent of infinity.
    if rounded & 0x7F80 == 0x7F80 { upper } else { rounded }
}

/// Converts a bfloat16 to f32 exactly.
#[must_use]
#[inline]
pub const fn from_bf16(bits: u16) -> f32 {
    f32::from_bits((bits as u32) << 16)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn to_bf16_rounds_to_nearest(bits: u32) {
            let value = f32::from_bits(bits);
            let near = from_bf16(to_bf16(value));
            prop_assert_eq!(near.is_nan(), value.is_nan());
            prop_assert_eq!(near.is_finite(), value.is_finite());
            if value.is_finite() {
                let error = (f64::from(near) - f64::from(value)).abs();
                for neighbor in [to_bf16(value).wrapping_sub(1), to_bf16(value).wrapping_add(1)] {
                    let other = from_bf16(neighbor);
                    if other.is_finite() {
                        let other_error = (f64::from(other) - f64::from(value)).abs();
                        prop_assert!(error < other_error || (error == other_error && to_bf16(value) & 1 == 0));
                    }
                }
            }
        }

        #[test]
        fn bf16_values_round_trip(bits: u16) {
            let value = from_bf16(bits);
            prop_assert!(value.is_nan() || to_bf16(value) == bits);
        }
    }

    #[test]
    fn ties_round_to_even_and_largest_values_stay_finite() {
        assert_eq!(to_bf16(1.0 + 1.0 / 256.0), to_bf16(1.0));
        assert_eq!(from_bf16(to_bf16(1.0 + 3.0 / 256.0)), 1.0 + 1.0 / 64.0);
        assert_eq!(to_bf16(f32::MAX), 0x7F7F);
        assert_eq!(to_bf16(f32::MIN), 0xFF7F);
    }
}
