//! Commands that start and end a checkpoint, and that record the state of its location.

use downpour_checkpoint::manifest::CHAIN_MAX;
use downpour_core::cluster::checkpoint::CheckpointSpec;
use downpour_core::id::JobId;
use downpour_core::model::spec::{SHARDS_MAX, check_range};
use downpour_proto::{Invalid, v1};
use prost::Message;

use super::{bounded, check_checkpoint, check_uri, job};

/// Maximum length of a checkpoint's error message, in bytes.
pub const ERROR_BYTES_MAX: usize = 1024;
/// Maximum time that workers may wait at a checkpoint barrier: one day.
const BARRIER_TIMEOUT_MS_MAX: u64 = 24 * 60 * 60 * 1000;

/// Command that starts a checkpoint.
#[derive(Clone, PartialEq, Message)]
#[allow(missing_docs)]
pub struct BeginCheckpoint {
    #[prost(uint64, tag = "1")]
    pub job: u64,
    #[prost(message, optional, tag = "2")]
    pub request: Option<v1::CheckpointSpec>,
    #[prost(uint64, tag = "3")]
    pub created_ms: u64,
    #[prost(string, repeated, tag = "4")]
    pub chain: Vec<String>,
    #[prost(uint64, tag = "5")]
    pub clock: u64,
    /// See [`v1::CreateCheckpointRequest`].
    #[prost(uint64, tag = "6")]
    pub barrier_timeout_ms: u64,
    /// The number of shards that the job gets when the checkpoint completes, or 0 to keep them.
    #[prost(uint32, tag = "7")]
    pub shards: u32,
    /// See [`v1::CreateCheckpointRequest`].
    #[prost(bool, tag = "8")]
    pub is_automatic: bool,
}

/// Command that chooses the servers that load a job's new shards from its open checkpoint.
#[derive(Clone, PartialEq, Message)]
#[allow(missing_docs)]
pub struct PlaceReshard {
    #[prost(uint64, tag = "1")]
    pub job: u64,
    #[prost(string, tag = "2")]
    pub checkpoint: String,
}

/// Command that completes or aborts a job's open checkpoint.
#[derive(Clone, PartialEq, Message)]
#[allow(missing_docs)]
pub struct EndCheckpoint {
    #[prost(uint64, tag = "1")]
    pub job: u64,
    #[prost(string, tag = "2")]
    pub checkpoint: String,
    /// Why the checkpoint failed. Empty if it is complete.
    #[prost(string, tag = "3")]
    pub error: String,
    #[prost(uint64, tag = "4")]
    pub ended_ms: u64,
}

/// Command that changes what a job knows of a location.
#[derive(Clone, PartialEq, Message)]
#[allow(missing_docs)]
pub struct UpdateLocation {
    #[prost(uint64, tag = "1")]
    pub job: u64,
    #[prost(string, tag = "2")]
    pub uri: String,
    #[prost(oneof = "LocationChange", tags = "3, 4, 5, 6")]
    pub change: Option<LocationChange>,
}

/// What the leader has learned about a location.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum LocationChange {
    /// The job has acquired this writer epoch.
    #[prost(uint64, tag = "3")]
    Acquired(u64),
    /// Another cluster has acquired this writer epoch.
    #[prost(uint64, tag = "4")]
    TakenOver(u64),
    /// The job has not changed since this checkpoint.
    #[prost(string, tag = "5")]
    Unchanged(String),
    /// The job's next run resumes here.
    #[prost(message, tag = "6")]
    Resumes(()),
}

/// Validated form of [`BeginCheckpoint`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct CheckpointStart {
    pub job: JobId,
    pub request: CheckpointSpec,
    pub created_ms: u64,
    pub chain: Vec<String>,
    pub clock: u64,
    pub barrier_timeout_ms: u64,
    pub shards: u32,
    pub is_automatic: bool,
}

/// Validated form of [`EndCheckpoint`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct CheckpointEnd {
    pub job: JobId,
    pub checkpoint: String,
    pub error: String,
    pub ended_ms: u64,
}

impl TryFrom<BeginCheckpoint> for CheckpointStart {
    type Error = Invalid;

    fn try_from(begin: BeginCheckpoint) -> Result<Self, Invalid> {
        let BeginCheckpoint {
            job: id,
            request,
            created_ms,
            chain,
            clock,
            barrier_timeout_ms,
            shards,
            is_automatic,
        } = begin;
        let request: CheckpointSpec =
            request.ok_or_else(|| Invalid::new("request", "is required"))?.into();
        check_uri(&request.uri)?;
        check_checkpoint(&request.checkpoint)?;
        check_range("chain", chain.len() as u64, 0, CHAIN_MAX as u64)?;
        chain.iter().try_for_each(|name| check_checkpoint(name))?;
        check_range("shards", shards.into(), 0, SHARDS_MAX.into())?;
        let timeout_min = u64::from(shards > 0);
        check_range("barrier_timeout_ms", barrier_timeout_ms, timeout_min, BARRIER_TIMEOUT_MS_MAX)?;
        Ok(CheckpointStart {
            job: job(id)?,
            request,
            created_ms,
            chain,
            clock,
            barrier_timeout_ms,
            shards,
            is_automatic,
        })
    }
}

impl TryFrom<EndCheckpoint> for CheckpointEnd {
    type Error = Invalid;

    fn try_from(end: EndCheckpoint) -> Result<Self, Invalid> {
        let EndCheckpoint { job: id, checkpoint, error, ended_ms } = end;
        check_checkpoint(&checkpoint)?;
        bounded("error", &error, ERROR_BYTES_MAX)?;
        Ok(CheckpointEnd { job: job(id)?, checkpoint, error, ended_ms })
    }
}
