//! Tracks and limits the shards that are being loaded from checkpoints.

use std::sync::{Arc, Weak};

use dashmap::{DashMap, DashSet};
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::repository::Repository;
use downpour_core::cluster::checkpoint::RestoreSpec;
use downpour_core::id::{JobId, PrimaryEpoch};
use tokio::sync::{Notify, OnceCell, Semaphore};

use crate::host::hosted::ShardKey;

/// Maximum number of shards loaded concurrently, both overall and per location.
pub(super) const LOADS_MAX: usize = 4;

/// The location of a checkpoint and the manifests of its chain, once a load has read them.
pub(super) type Source = OnceCell<(Repository, Arc<[Manifest]>)>;

/// The loads in progress and their permits.
///
/// A stalled load releases its global permit, so that loads from other locations can proceed. It
/// keeps its location permit, because every stalled load occupies a thread.
#[derive(Debug)]
pub(crate) struct Loads {
    /// The shards that have a load task, with the epoch that they are loaded for.
    pub(crate) in_progress: DashSet<(ShardKey, PrimaryEpoch)>,
    /// Notified when the last of a job has succeeded. Workers wait for the server to report that.
    pub(crate) finished: Notify,
    pub(super) all: Semaphore,
    locations: DashMap<String, Arc<Semaphore>>,
    sources: DashMap<(JobId, String, String), Weak<Source>>,
}

impl Loads {
    pub(crate) fn new() -> Self {
        Loads {
            in_progress: DashSet::new(),
            finished: Notify::new(),
            all: Semaphore::new(LOADS_MAX),
            locations: DashMap::new(),
            sources: DashMap::new(),
        }
    }

    pub(super) fn for_location(&self, uri: &str) -> Arc<Semaphore> {
        let location = self.locations.entry(uri.to_owned());
        Arc::clone(&location.or_insert_with(|| Arc::new(Semaphore::new(LOADS_MAX))))
    }

    /// Returns the source that a job's loads share while any of them runs. A manifest grows with
    /// the shards, so each of them must not read it again.
    pub(super) fn source(&self, job: JobId, spec: &RestoreSpec) -> Arc<Source> {
        self.sources.retain(|_, source| source.strong_count() > 0);
        let key = (job, spec.uri.clone(), spec.checkpoint.clone());
        let mut known = self.sources.entry(key).or_default();
        let source = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&source);
        source
    }
}
