//! Commands that mark checkpoints for deletion, pin them, or record their deletion.

use downpour_checkpoint::manifest::CHAIN_MAX;
use downpour_core::model::spec::{check_name, check_range};
use downpour_proto::Invalid;
use prost::Message;

use super::{check_checkpoint, check_uri};
use crate::state::deletions::CheckpointRef;

/// Maximum number of checkpoints in one command.
pub const CHECKPOINTS_MAX: usize = 256;

/// A list of checkpoints of one job in one location.
#[derive(Clone, PartialEq, Message)]
#[allow(missing_docs)]
pub struct CheckpointList {
    #[prost(string, tag = "1")]
    pub uri: String,
    /// Name of the job that the checkpoints were taken from.
    #[prost(string, tag = "2")]
    pub job_name: String,
    #[prost(message, repeated, tag = "3")]
    pub checkpoints: Vec<CheckpointEntry>,
}

/// A checkpoint and, where needed, its chain of base checkpoints.
#[derive(Clone, PartialEq, Message)]
#[allow(missing_docs)]
pub struct CheckpointEntry {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, repeated, tag = "2")]
    pub chain: Vec<String>,
}

/// Validated form of [`CheckpointList`]: each checkpoint with its base checkpoints.
pub type Checkpoints = Vec<(CheckpointRef, Vec<CheckpointRef>)>;

impl TryFrom<CheckpointList> for Checkpoints {
    type Error = Invalid;

    fn try_from(list: CheckpointList) -> Result<Self, Invalid> {
        let CheckpointList { uri, job_name, checkpoints } = list;
        check_uri(&uri)?;
        check_name("job_name", &job_name)?;
        check_range("checkpoints", checkpoints.len() as u64, 1, CHECKPOINTS_MAX as u64)?;
        let checkpoint_ref = |name: String| {
            check_checkpoint(&name)?;
            Ok(CheckpointRef::new(&uri, &job_name, name))
        };
        let entry = |CheckpointEntry { name, chain }| {
            check_range("checkpoints.chain", chain.len() as u64, 0, CHAIN_MAX as u64)?;
            Ok((
                checkpoint_ref(name)?,
                chain.into_iter().map(checkpoint_ref).collect::<Result<_, Invalid>>()?,
            ))
        };
        checkpoints.into_iter().map(entry).collect()
    }
}

impl CheckpointList {
    /// Creates a list of checkpoints without their base chains.
    pub fn of(uri: &str, job_name: &str, names: impl IntoIterator<Item = impl ToString>) -> Self {
        let entry =
            |name: _| CheckpointEntry { name: ToString::to_string(&name), chain: Vec::new() };
        let checkpoints = names.into_iter().map(entry).collect();
        CheckpointList { uri: uri.into(), job_name: job_name.into(), checkpoints }
    }
}
