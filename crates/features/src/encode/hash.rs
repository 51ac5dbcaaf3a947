//! The exact mapping from values to 64-bit keys. `docs/reference/schema.md` has a Python
//! equivalent.
//!
//! A value is a byte string. An integer is hashed as its decimal digits, so 42 in Parquet and `42`
//! in CSV produce the same key. Keys identify the rows of trained models and must never change
//! between versions.

use downpour_core::hash::{FNV_OFFSET, FNV_PRIME, fnv1a, mix64};

use crate::encode::rules::PLAIN;

/// The number of integers that are hashed side by side.
const LANES: usize = 8;
/// The most decimal digits of an integer, rounded up to whole groups.
const DIGITS_MAX: usize = 20;
/// The multiplier that undoes a multiplication by [`FNV_PRIME`].
const FNV_INVERSE: u64 = 0xCE96_5057_AFF6_957B;
const _: () = assert!(FNV_PRIME.wrapping_mul(FNV_INVERSE) == 1);

/// The four digits of each number below 10,000.
static DIGIT_GROUPS: [[u8; 4]; 10_000] = {
    let mut groups = [[b'0'; 4]; 10_000];
    let mut at = 0;
    while at < groups.len() {
        let digits = [at / 1000, at / 100 % 10, at / 10 % 10, at % 10];
        let mut place = 0;
        while place < 4 {
            groups[at][place] += digits[place] as u8;
            place += 1;
        }
        at += 1;
    }
    groups
};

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

    /// Appends the key of each integer's decimal digits.
    pub fn put_integer_keys(&self, values: &[i64], keys: &mut Vec<u64>) {
        let mut digits = itoa::Buffer::new();
        let mut key = |&value: &i64| self.key(digits.format(value).as_bytes());
        let (groups, rest) = values.as_chunks::<LANES>();
        keys.reserve(values.len());
        if !groups.is_empty() {
            let bases = self.padded_bases();
            for group in groups {
                match u64::try_from(group.iter().fold(0, |bits, value| bits | value)) {
                    Ok(bound) => keys.extend(padded_keys(group, digit_count(bound), &bases)),
                    Err(_) => keys.extend(group.iter().map(&mut key)),
                }
            }
        }
        keys.extend(rest.iter().map(key));
    }

    /// Returns for each number of leading zeros the state from which they lead to the basis.
    fn padded_bases(&self) -> [u64; DIGITS_MAX] {
        let mut basis = self.basis;
        std::array::from_fn(|_| {
            let earlier = basis.wrapping_mul(FNV_INVERSE) ^ u64::from(b'0');
            std::mem::replace(&mut basis, earlier)
        })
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

#[inline(always)]
fn digit_count(value: u64) -> usize {
    value.checked_ilog10().unwrap_or(0) as usize + 1
}

/// Hashes integers that are not negative, each padded with zeros to `length` digits. One at a time,
/// each digit would wait for the previous one's product, and each length would be mispredicted.
/// Vectors are slower, because few CPUs multiply 64-bit lanes.
#[inline(always)]
fn padded_keys(values: &[i64; LANES], length: usize, bases: &[u64; DIGITS_MAX]) -> [u64; LANES] {
    let mut texts = [[0; DIGITS_MAX]; LANES];
    let mut hashes = [0; LANES];
    for lane in 0..LANES {
        let mut rest = values[lane].cast_unsigned();
        hashes[lane] = bases[length - digit_count(rest)];
        for group in texts[lane].as_chunks_mut().0.iter_mut().rev().take(length.div_ceil(4)) {
            *group = DIGIT_GROUPS[(rest % 10_000) as usize];
            rest /= 10_000;
        }
    }
    for place in DIGITS_MAX - length..DIGITS_MAX {
        for (hash, text) in hashes.iter_mut().zip(&texts) {
            *hash = fnv1a(*hash, &[text[place]]);
        }
    }
    hashes.map(mix64)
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
        for (at, power) in (0..19).map(|exponent| 10_i64.pow(exponent)).enumerate() {
            values[4000 + 3 * at..][..3].copy_from_slice(&[power - 1, power, u32::MAX.into()]);
        }
        let expected = values[3..].iter().map(|value| salt.key(value.to_string().as_bytes()));
        let mut keys = Vec::new();
        salt.put_integer_keys(&values[3..], &mut keys);
        assert_eq!(keys, Vec::from_iter(expected));
    }
}
