//! Tells a rewritten dataset from a copied one, where the fingerprints of its files cannot.

use downpour_core::hash::{mix64, salt};
use downpour_features::Result;
use downpour_store::BucketPath;

use super::Files;
use crate::source::inventory::stamp;
use crate::source::storage::{Object, Storage, in_parallel};
use crate::source::survey::FINGERPRINT_BYTES;

/// A digest reads about this much at most, in blocks that are spread evenly over the files. Jobs
/// store digests, so neither size may change.
const DIGEST_BYTES: u64 = 1 << 30;
const BLOCK_BYTES: u64 = 64 << 10;

/// The files of a dataset that could change without a change of their fingerprints.
pub struct Contents {
    /// A hash of their paths, times and entity tags. While it stays, so do the contents.
    pub stamp: u64,
    /// A hash of the paths that are in buckets. Only digests with the same one can be compared.
    pub location: u64,
    storage: Storage,
    objects: Vec<Object>,
}

impl Files {
    /// Returns `None` if the fingerprint already covers all contents. It reads no file.
    #[must_use]
    pub fn contents(&self) -> Option<Contents> {
        // A table never changes a file, and the name of a frame is a hash of its values.
        let found = self.listing.files.iter().map(|file| &file.found).filter(|found| {
            found.table.is_none()
                && found.object.frame.is_none()
                && found.object.size > 2 * FINGERPRINT_BYTES
        });
        let objects = Vec::from_iter(found.clone().map(|found| found.object.clone()));
        let remote = objects.iter().filter(|object| is_remote(object));
        (!objects.is_empty()).then_some(Contents {
            stamp: combine(found.map(|found| stamp(found, 0))),
            location: combine(remote.map(|object| salt(&object.path))),
            storage: self.listing.storage.clone(),
            objects,
        })
    }
}

impl Contents {
    /// Returns a hash of the local files' bytes, and of the entity tags of the others. Beyond
    /// 1 GiB, it covers a sample of the bytes.
    ///
    /// # Errors
    /// Fails if a file cannot be read, or has changed since it was listed.
    pub fn digest(&self) -> Result<u64> {
        let (remote, local): (Vec<_>, Vec<_>) = self.objects.iter().partition(|own| is_remote(own));
        let blocks = |object: &Object| object.size.div_ceil(BLOCK_BYTES);
        let total: u64 = local.iter().map(|object| blocks(object)).sum();
        let step = total.div_ceil(DIGEST_BYTES / BLOCK_BYTES).max(1);
        let mut sampled = Vec::new();
        let mut first = 0;
        for object in local {
            sampled.extend((first < blocks(object)).then_some((object, first)));
            first = (first + step - blocks(object) % step) % step;
        }
        let sums = in_parallel(&sampled, |&(object, first)| {
            let starts = (first..blocks(object)).step_by(step as usize).map(|at| at * BLOCK_BYTES);
            self.storage.checksum(object, starts.map(|start| start..start + BLOCK_BYTES))
        })?;
        let tags = remote.iter().map(|object| object.e_tag.as_deref().map_or(0, salt));
        Ok(combine(sums.into_iter().map(u64::from).chain(tags)))
    }
}

fn is_remote(object: &Object) -> bool {
    BucketPath::split(&object.path).is_some()
}

fn combine(hashes: impl Iterator<Item = u64>) -> u64 {
    hashes.fold(0, |sum, hash| mix64(sum ^ hash))
}
