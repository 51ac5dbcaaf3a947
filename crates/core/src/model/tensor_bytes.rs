//! Zero-copy access to little-endian tensors of floats and keys in network buffers, at any
//! alignment.

use crate::simd::instruction_set::InstructionSet;

/// Size of an f32, in bytes.
pub const FLOAT_BYTES: usize = size_of::<f32>();

/// Iterates over the floats of a raw tensor. Trailing bytes are ignored, so the receiver must check
/// the length first.
#[inline(always)]
pub fn floats(bytes: &[u8]) -> impl ExactSizeIterator<Item = f32> + '_ {
    bytes.chunks_exact(FLOAT_BYTES).map(float)
}

/// Decodes a float from exactly four bytes.
#[inline(always)]
pub(crate) fn float(bytes: &[u8]) -> f32 {
    let mut word = [0; FLOAT_BYTES];
    word.copy_from_slice(bytes);
    f32::from_le_bytes(word)
}

/// The bit that [`non_finite_flag`] sets for non-finite values.
const NOT_FINITE: u32 = 1 << 31;

/// Returns a word whose [`NOT_FINITE`] bit is set if and only if `x` is not finite. Such values
/// have an all-ones exponent, so adding one to it carries into that bit. Many results can be ORed
/// together and tested once.
#[inline(always)]
fn non_finite_flag(x: f32) -> u32 {
    const EXPONENT: u32 = 0x7F80_0000;
    (x.to_bits() & EXPONENT) + 0x0080_0000
}

/// Returns true if every f32 in a raw tensor is finite. There is no early exit: gradients are
/// nearly always finite, and without one the loop takes a few vector instructions per cache line.
#[must_use]
pub fn all_finite(bytes: &[u8]) -> bool {
    all_finite_with(InstructionSet::best(), bytes)
}

fn all_finite_with(instructions: InstructionSet, bytes: &[u8]) -> bool {
    let bits = instructions.run(
        #[inline(always)]
        || floats(bytes).fold(0, |bits, x| bits | non_finite_flag(x)),
    );
    bits & NOT_FINITE == 0
}

/// Iterates over the u64 keys of a raw tensor.
#[inline(always)]
pub fn keys(bytes: &[u8]) -> impl ExactSizeIterator<Item = u64> + '_ {
    bytes.as_chunks().0.iter().map(|key| u64::from_le_bytes(*key))
}

/// Returns true if the u64 keys of a raw tensor are strictly ascending. As in [`all_finite`], there
/// is no early exit.
#[must_use]
pub fn strictly_ascending(bytes: &[u8]) -> bool {
    count_descents(bytes) == 0
}

/// Returns the number of u64 keys in a raw tensor that are not above the key before them.
#[must_use]
pub fn count_descents(bytes: &[u8]) -> u64 {
    let later = bytes.get(size_of::<u64>()..).unwrap_or_default();
    InstructionSet::best().run(
        #[inline(always)]
        move || {
            let mut violations = 0u64;
            for (key, next) in keys(bytes).zip(keys(later)) {
                violations += u64::from(key >= next);
            }
            violations
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_finite_value_is_found_at_any_position_and_alignment() {
        for bad in
            [f32::NAN, -f32::NAN, f32::INFINITY, f32::NEG_INFINITY, f32::from_bits(0x7F80_0001)]
        {
            for place in 0..67 {
                for offset in 0..4 {
                    let mut bytes = vec![0xFF; offset];
                    bytes.extend((0..67).flat_map(|_| f32::MAX.to_le_bytes()));
                    assert!(all_finite(&bytes[offset..]));
                    let at = offset + place * FLOAT_BYTES;
                    bytes[at..at + FLOAT_BYTES].copy_from_slice(&bad.to_le_bytes());
                    for (name, set) in InstructionSet::all() {
                        let found = set.is_none_or(|set| !all_finite_with(set, &bytes[offset..]));
                        assert!(found, "{bad} at {place} by {name}");
                    }
                }
            }
        }
    }

    #[test]
    fn out_of_order_key_is_found_at_any_position() {
        // The keys cross the top bit, because vector comparisons are signed.
        let ascending: Vec<_> = (0..41u64).map(|key| (key << 58).to_le_bytes()).collect();
        assert!((0..=41).all(|count| strictly_ascending(ascending[..count].as_flattened())));
        for place in 1..41 {
            for earlier in [0, place - 1] {
                let mut keys = ascending.clone();
                keys[place] = keys[earlier];
                assert!(!strictly_ascending(keys.as_flattened()), "{earlier} at {place}");
            }
        }
    }

    #[test]
    fn zeros_subnormals_and_an_empty_tensor_are_finite() {
        let bytes: Vec<u8> = [0.0, -0.0, f32::from_bits(1), -f32::MIN_POSITIVE, f32::MIN]
            .into_iter()
            .flat_map(f32::to_le_bytes)
            .collect();
        assert!(all_finite(&bytes) && all_finite(&[]));
    }
}
