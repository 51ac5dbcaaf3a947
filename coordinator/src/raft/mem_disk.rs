//! An in-memory disk for tests and simulation. Unsynced writes are lost when it is dropped.

use std::sync::Arc;

use parking_lot::Mutex;

use super::log::{Change, Disk, Error, Image};

/// The synced contents of a [`MemDisk`], which survive a simulated crash.
#[derive(Clone, Debug, Default)]
pub struct StableStorage(Arc<Mutex<Image>>);

/// An in-memory disk with a volatile write cache.
#[derive(Debug)]
pub struct MemDisk {
    storage: StableStorage,
    cache: Image,
}

impl MemDisk {
    /// Creates a disk that starts with the data synced to `storage`.
    #[must_use]
    pub fn new(storage: &StableStorage) -> Self {
        MemDisk { storage: storage.clone(), cache: storage.0.lock().clone() }
    }
}

impl Disk for MemDisk {
    fn load(&mut self) -> Result<Image, Error> {
        Ok(self.cache.clone())
    }

    fn write(&mut self, change: &Change<'_>) -> Result<(), Error> {
        let image = &mut self.cache;
        if let Some(identity) = change.identity {
            image.identity = Some(identity.clone());
        }
        if let Some(admission) = change.admission {
            image.admission = admission;
        }
        if let Some(snapshot) = change.snapshot {
            image.snapshot = Some(snapshot.clone());
        }
        if let Some(removed) = &change.removed {
            image.entries.retain(|entry| !removed.contains(&entry.index));
        }
        if let Some(truncated) = change.truncated {
            image.truncated = truncated;
        }
        if let Some(first) = change.entries.first() {
            image.entries.retain(|entry| entry.index < first.index);
            image.entries.extend(change.entries.iter().cloned());
        }
        if let Some(hard_state) = change.hard_state {
            image.hard_state = hard_state.clone();
        }
        if change.sync {
            *self.storage.0.lock() = image.clone();
        }
        Ok(())
    }
}
