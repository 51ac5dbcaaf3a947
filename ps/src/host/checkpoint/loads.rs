//! Tracks and limits the shards that are being loaded from checkpoints.

use std::sync::Arc;

use dashmap::{DashMap, DashSet};
use downpour_core::id::PrimaryEpoch;
use tokio::sync::Semaphore;

use crate::host::hosted::ShardKey;

/// Maximum number of shards loaded concurrently, both overall and per location.
pub(super) const LOADS_MAX: usize = 4;

/// The loads in progress and their permits.
///
/// A stalled load releases its global permit, so that loads from other locations can proceed. It
/// keeps its location permit, because every stalled load occupies a thread.
#[derive(Debug)]
pub(crate) struct Loads {
    /// The shards that have a load task, with the epoch that they are loaded for.
    pub(crate) in_progress: DashSet<(ShardKey, PrimaryEpoch)>,
    pub(super) all: Semaphore,
    locations: DashMap<String, Arc<Semaphore>>,
}

impl Loads {
    pub(crate) fn new() -> Self {
        Loads {
            in_progress: DashSet::new(),
            all: Semaphore::new(LOADS_MAX),
            locations: DashMap::new(),
        }
    }

    pub(super) fn for_location(&self, uri: &str) -> Arc<Semaphore> {
        let location = self.locations.entry(uri.to_owned());
        Arc::clone(&location.or_insert_with(|| Arc::new(Semaphore::new(LOADS_MAX))))
    }
}
