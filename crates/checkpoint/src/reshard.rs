//! Finds the files from which a checkpoint is loaded with another number of shards
//! (docs/internals/protocol.md 8.17).

use std::collections::BTreeSet;

use downpour_core::cluster::reshard::overlapping;
use downpour_core::id::{Lsn, PrimaryEpoch, ShardId};
use downpour_core::model::spec::Shape;
use downpour_core::protocol::marks::{Marks, RunMarks};
use downpour_proto::Invalid;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::Error;
use crate::head::ShardHeader;
use crate::manifest::Manifest;
use crate::repository::{Repository, chain_files};

/// The number of headers that are read at once.
const HEADERS_AT_ONCE: usize = 8;

/// The error for a checkpoint whose shards do not fit together.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "a variable was added or changed while the checkpoint was taken, so it cannot get another \
     number of shards; use another checkpoint"
)]
pub struct MixedVariables;

impl Manifest {
    /// Returns the shards of this checkpoint that have rows or blocks of `shard`, which is one of
    /// `shards`.
    #[must_use]
    pub fn sources(&self, shard: ShardId, shards: u32) -> BTreeSet<ShardId> {
        let saved = self.job.shards;
        let mut sources = BTreeSet::from_iter(overlapping(shard, shards, saved).map(ShardId));
        for variable in &self.variables {
            let Shape::Dense(dense) = &variable.spec.shape else { continue };
            let router = variable.spec.router(shards);
            let saved_router = variable.spec.router(saved);
            let blocks = (0..u64::from(dense.blocks())).filter(|&id| router.shard_of(id) == shard);
            sources.extend(blocks.map(|id| saved_router.shard_of(id)));
        }
        sources
    }

    /// Returns the highest epoch of the shards that are loaded from this checkpoint, if there are
    /// `shards` of them. With another number than it has, they get a history of their own.
    #[must_use]
    pub fn last_epoch(&self, shards: u32) -> PrimaryEpoch {
        let last = self.files.iter().map(|file| file.lsn).max().unwrap_or(Lsn::ZERO).epoch();
        if shards == self.job.shards { last } else { last.next_series() }
    }

    /// Returns true if a shard with keys of all of `headers` would apply some batches twice.
    ///
    /// # Errors
    /// Fails if a header has invalid marks.
    pub fn would_repeat_batches(&self, headers: &[ShardHeader]) -> Result<bool, Invalid> {
        let marks = headers.iter().map(ShardHeader::marks).collect::<Result<Vec<_>, _>>()?;
        Ok(self.task_queue.as_ref().is_some_and(|queue| queue.is_applied_unevenly(&marks)))
    }
}

impl ShardHeader {
    /// Returns how far the shard had applied each task.
    ///
    /// # Errors
    /// Fails if the marks are invalid.
    pub fn marks(&self) -> Result<Marks, Invalid> {
        let runs = self.metadata.marks.iter().cloned().map(RunMarks::try_from);
        Ok(Marks(runs.collect::<Result<_, _>>()?))
    }
}

/// Checks that all of `headers` define the same variables.
///
/// # Errors
/// Fails if they do not.
pub fn check_same_variables(headers: &[ShardHeader]) -> Result<(), MixedVariables> {
    let are_same = headers.windows(2).all(|pair| pair[0].variables() == pair[1].variables());
    if are_same { Ok(()) } else { Err(MixedVariables) }
}

impl Repository {
    /// Returns the state of `shards` in the last checkpoint of `chain`, without rows and blocks.
    ///
    /// # Errors
    /// See [`Repository::open_file`].
    pub async fn headers(
        &self,
        chain: &[Manifest],
        shards: &BTreeSet<ShardId>,
    ) -> Result<Vec<ShardHeader>, Error> {
        let reads = Vec::from_iter(shards.iter().map(|&shard| self.newest_header(chain, shard)));
        stream::iter(reads).buffered(HEADERS_AT_ONCE).try_collect().await
    }

    async fn newest_header(
        &self,
        chain: &[Manifest],
        shard: ShardId,
    ) -> Result<ShardHeader, Error> {
        let files = chain_files(chain, shard).map_err(|bad| bad.in_object(self.store().uri()))?;
        let (manifest, _) = files.last().ok_or_else(|| Error::Missing(format!("shard {shard}")))?;
        Ok(self.open_file(manifest, shard).await?.header().clone())
    }
}
