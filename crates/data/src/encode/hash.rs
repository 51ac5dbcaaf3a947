//! The exact mapping from values to 64-bit keys. `docs/reference/schema.md` has a Python
//! equivalent.
//!
//! A value is a byte string. An integer is hashed as its decimal digits, so 42 in Parquet and `42`
//! in CSV produce the same key. Keys identify the rows of trained models and must never change
//! between versions.

use downpour_core::hash::{FNV_OFFSET, fnv1a, mix64};

use crate::encode::rules::PLAIN;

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
