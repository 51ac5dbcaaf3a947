//! The exact mapping from values to 64-bit keys. `docs/reference/schema.md` has a Python
//! equivalent.
//!
//! A value is a byte string. An integer is hashed as its decimal digits, so 42 in Parquet and `42`
//! in CSV produce the same key. Keys identify the rows of trained models and must never change
//! between versions.

use downpour_core::hash::{FNV_OFFSET, fnv1a, mix64};
use downpour_core::simd::instruction_set::InstructionSet;

use crate::encode::rules::PLAIN;

/// The number of integers that are hashed side by side.
const LANES: usize = 64;

/// A per-field hash salt. The same value hashes to unrelated keys under different salts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Salt {
    text: String,
    basis: u64,
}

impl Salt {
    /// Creates a salt with the hash basis `mix64(fnv1a(salt))`.
    #[must_use]
    pub fn new(salt: &str) -> Self {
        Self { text: salt.into(), basis: mix64(fnv1a(FNV_OFFSET, salt.as_bytes())) }
    }

    /// Returns the salt string, which is enough to reproduce the keys in another language.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the key of `value`: `mix64(fnv1a(value))`, with FNV-1a starting from the salt's
    /// basis.
    #[inline]
    #[must_use]
    pub fn key(&self, value: &[u8]) -> u64 {
        mix64(fnv1a(self.basis, value))
    }

    /// Returns the key of each integer's decimal digits.
    pub(crate) fn integer_keys(&self, values: &[i64]) -> Vec<u64> {
        let mut keys = Vec::with_capacity(values.len());
        let mut digits = itoa::Buffer::new();
        for group in values.chunks(LANES) {
            let bits = group.iter().fold(0, |bits, value| bits | value);
            match (group.first_chunk(), u32::try_from(bits)) {
                (Some(group), Ok(bound)) => keys.extend(InstructionSet::best().run(
                    #[inline(always)]
                    || self.small_keys(group, bound),
                )),
                _ => keys
                    .extend(group.iter().map(|&value| self.key(digits.format(value).as_bytes()))),
            }
        }
        keys
    }

    /// Hashes integers from 0 to `bound` digit by digit, in loops that vectorize. One at a time,
    /// each digit would wait for the previous one's product, and each length would be mispredicted.
    #[inline(always)]
    fn small_keys(&self, values: &[i64; LANES], bound: u32) -> [u64; LANES] {
        // Row `n` has the values without their last `n` digits.
        let mut prefixes = [[0u32; LANES]; 11];
        let length = bound.checked_ilog10().unwrap_or(0) as usize + 1;
        for (prefix, &value) in prefixes[0].iter_mut().zip(values) {
            *prefix = value as u32;
        }
        for place in 1..length {
            let longer = prefixes[place - 1];
            for (prefix, longer) in prefixes[place].iter_mut().zip(&longer) {
                *prefix = longer / 10;
            }
        }
        let mut hashes = [self.basis; LANES];
        for place in (0..length).rev() {
            for (lane, hash) in hashes.iter_mut().enumerate() {
                let prefix = prefixes[place][lane];
                let digit = (prefix - 10 * prefixes[place + 1][lane]) as u8;
                let is_leading_zero = (prefix == 0) & (place > 0);
                *hash = if is_leading_zero { self.basis } else { fnv1a(*hash, &[b'0' + digit]) };
            }
        }
        for hash in &mut hashes {
            *hash = mix64(*hash);
        }
        hashes
    }

    /// Returns the key that a text column gives `text`, or `None` if it is empty or NaN. Unlike
    /// [`Salt::key`], this hashes the [canonical](super::canonical) text.
    ///
    /// # Errors
    /// Fails as [`super::canonical::text`] does.
    pub fn encode(&self, text: &[u8]) -> Result<Option<u64>, String> {
        Ok(PLAIN.text(text, &mut String::new())?.map(|text| self.key(text)))
    }

    /// Returns the key of a feature cross. The order of `values` matters. Each value is hashed
    /// separately, so ("ab", "c") and ("a", "bc") differ.
    #[inline]
    #[must_use]
    pub fn cross<'a>(&self, values: impl IntoIterator<Item = &'a [u8]>) -> u64 {
        values.into_iter().fold(self.basis, fold)
    }

    /// Returns the initial hash of a cross, which [`fold`] extends one value at a time.
    pub(crate) fn start(&self) -> u64 {
        self.basis
    }
}

#[inline]
pub(crate) fn fold(hash: u64, value: &[u8]) -> u64 {
    mix64(hash ^ mix64(fnv1a(FNV_OFFSET, value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_hash_like_their_digits() {
        let salt = Salt::new("t");
        let mut values = Vec::from_iter((0..8192).map(|at| (mix64(at) >> (63 - at / 128)) as i64));
        for (at, power) in (0..10).map(|exponent| 10_i64.pow(exponent)).enumerate() {
            values[4000 + 3 * at..][..3].copy_from_slice(&[power - 1, power, u32::MAX.into()]);
        }
        let expected = values[3..].iter().map(|value| salt.key(value.to_string().as_bytes()));
        assert_eq!(salt.integer_keys(&values[3..]), Vec::from_iter(expected));
    }
}
