//! A mapped safetensors file, whose pages are verified when they are first used.

use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use downpour_platform::{is_spare, platform};
use memmap2::{Advice, Mmap};
use safetensors::{Dtype, SafeTensors};

use crate::Error;

/// The last tensor of a part, which has a CRC-32 for each page before it.
pub const CHECKSUMS: &str = "checksums";
/// The size of the pages that [`CHECKSUMS`] covers.
pub const CHECKED_BYTES: usize = 4096;

/// Names the first file of an export in which a damaged page was used.
#[derive(Clone, Debug, Default)]
pub struct Damage(Arc<OnceLock<String>>);

impl Damage {
    /// Checks that all rows so far have been intact.
    ///
    /// # Errors
    /// Fails with the name of the damaged file.
    pub fn check(&self) -> crate::Result<()> {
        let problem = "the checksum does not match; copy or export the model again";
        self.0.get().map_or(Ok(()), |file| Err(Error::invalid(file, problem)))
    }
}

/// The type, the shape and the position of each tensor.
pub(super) type Tensors = HashMap<String, (Dtype, Vec<usize>, Range<usize>)>;

pub(super) struct Mapping {
    pub(super) bytes: Mmap,
    /// The same file, for reads that bypass the page cache.
    pub(super) uncached: Option<File>,
    pub(super) name: String,
    checksums_start: usize,
    /// One bit for each page. It is empty if the file has no checksums.
    verified: Vec<AtomicU64>,
    damage: Damage,
}

impl Mapping {
    pub(super) fn open(
        file: &File,
        name: String,
        damage: Damage,
    ) -> Result<(Arc<Self>, Tensors), String> {
        // SAFETY: The files of an export are never modified. They are only created and deleted.
        let bytes = unsafe { Mmap::map(file) }.map_err(|error| error.to_string())?;
        // Reading ahead around every row would fill the page cache with cold rows.
        _ = bytes.advise(Advice::Random);
        let parsed = SafeTensors::deserialize(&bytes).map_err(|error| error.to_string())?;
        let mut tensors = Tensors::new();
        for (name, tensor) in parsed.tensors() {
            let start = tensor.data().as_ptr().addr() - bytes.as_ptr().addr();
            let range = start..start + tensor.data().len();
            tensors.insert(name, (tensor.dtype(), tensor.shape().into(), range));
        }
        let checksums = tensors.get(CHECKSUMS).map_or(0..0, |(.., range)| range.clone());
        let pages = checksums.start.div_ceil(CHECKED_BYTES);
        if pages > 0 && (checksums.len(), checksums.end) != (4 * pages, bytes.len()) {
            return Err(format!("{CHECKSUMS} does not cover the file"));
        }
        let verified = (0..pages.div_ceil(64)).map(|_| AtomicU64::new(0)).collect();
        let uncached = platform().reopen_uncached(file).filter(is_spare);
        let checksums_start = checksums.start;
        let mapping = Self { bytes, uncached, name, checksums_start, verified, damage };
        mapping.verify(0..tensors.values().map(|(.., range)| range.start).min().unwrap_or(0));
        Ok((mapping.into(), tensors))
    }

    #[inline]
    pub(super) fn has_checksums(&self) -> bool {
        !self.verified.is_empty()
    }

    #[inline]
    pub(super) fn verify(&self, range: Range<usize>) {
        for page in range.start / CHECKED_BYTES..range.end.div_ceil(CHECKED_BYTES) {
            let bits = self.verified.get(page / 64);
            if bits.is_some_and(|bits| bits.load(Ordering::Relaxed) >> (page % 64) & 1 == 0) {
                self.verify_page(page);
            }
        }
    }

    #[cold]
    fn verify_page(&self, page: usize) {
        let bytes = self.bytes.get(page * CHECKED_BYTES..).unwrap_or_default();
        if self.verify_copy(page, bytes) {
            self.verified[page / 64].fetch_or(1 << (page % 64), Ordering::Relaxed);
        }
    }

    /// Returns true if `bytes` start with an intact copy of `page`, and else records the damage.
    #[inline]
    pub(super) fn verify_copy(&self, page: usize, bytes: &[u8]) -> bool {
        let length = self.checksums_start.saturating_sub(page * CHECKED_BYTES).min(CHECKED_BYTES);
        let found = bytes.get(..length).map(|bytes| crc32fast::hash(bytes).to_le_bytes());
        let expected = self.bytes[self.checksums_start..].as_chunks().0.get(page);
        let is_intact = found.is_some() && found.as_ref() == expected;
        if !is_intact {
            _ = self.damage.0.set(self.name.clone());
        }
        is_intact
    }
}
