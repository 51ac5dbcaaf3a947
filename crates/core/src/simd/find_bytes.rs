//! SIMD search for a byte among sixteen bytes.

#![allow(unsafe_code)]

/// Returns a mask with one bit set for each of the sixteen bytes that equals `byte`. The bytes are
/// given as four little-endian words.
#[inline(always)]
#[must_use]
pub fn find_bytes(words: [u32; 4], byte: u8) -> u32 {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: SSE2 is part of x86-64.
    unsafe {
        use std::arch::x86_64::{_mm_cmpeq_epi8, _mm_movemask_epi8, _mm_set_epi32, _mm_set1_epi8};
        let [a, b, c, d] = words.map(u32::cast_signed);
        let same = _mm_cmpeq_epi8(_mm_set_epi32(d, c, b, a), _mm_set1_epi8(byte.cast_signed()));
        _mm_movemask_epi8(same).cast_unsigned()
    }
    #[cfg(not(target_arch = "x86_64"))]
    find_bytes_scalar(words, byte)
}

#[cfg(any(test, not(target_arch = "x86_64")))]
fn find_bytes_scalar(words: [u32; 4], byte: u8) -> u32 {
    let bytes = words.into_iter().flat_map(u32::to_le_bytes);
    bytes.zip(0..).fold(0, |found, (one, at)| found | u32::from(one == byte) << at)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn mask_has_a_bit_for_each_matching_byte(bytes: [u8; 16], wanted in 0usize..16) {
            // Use few distinct values so that some repeat.
            let words: [u32; 4] = std::array::from_fn(|word| {
                u32::from_le_bytes(std::array::from_fn(|at| bytes[word * 4 + at] % 4 * 0x55))
            });
            let byte = words[wanted / 4].to_le_bytes()[wanted % 4];
            let found = find_bytes(words, byte);
            prop_assert!(found >> wanted & 1 == 1);
            prop_assert_eq!(found, find_bytes_scalar(words, byte));
        }
    }
}
