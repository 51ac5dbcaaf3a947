//! The header of a shard file: all of the shard's state except its rows and blocks.

use std::io::{self, Read as _};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use downpour_core::id::{Lsn, ShardId};
use downpour_core::model::spec::{SHARDS_MAX, Variable, check_name, check_range};
use downpour_proto::v1;
use serde::{Deserialize, Serialize};

use crate::Malformed;
use crate::migration::{self, Document, FORMAT};

/// Maximum number of rejections stored in a file, across all sessions. Full windows for 65,536
/// sessions would exceed the header size limit.
const REJECTIONS_MAX: usize = 1 << 18;

/// A longer list of variables is compressed, because every file of every checkpoint has it.
const PLAIN_VARIABLES_MAX: usize = 16;
/// Maximum size of a compressed list of variables, after decompression.
const VARIABLES_BYTES_MAX: u64 = 64 << 20;

/// Identifies the job and shard that a file belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardIdentity {
    /// The job's name.
    pub job: String,
    /// The shard's id.
    pub shard: ShardId,
    /// The number of shards in the job.
    pub shards: u32,
    /// The seed for the job's initial values.
    pub seed: u64,
}

/// The state of a shard at one LSN, excluding its rows and blocks.
#[derive(Clone, Debug, PartialEq)]
pub struct ShardHeader {
    /// The job and shard that the file belongs to.
    pub owner: ShardIdentity,
    /// The snapshot's LSN and the state captured when the snapshot was opened.
    pub metadata: v1::SnapshotMetadata,
    /// The deduplication state of each session.
    pub sessions: Vec<v1::SnapshotSession>,
    /// The validated variables from `metadata`.
    variables: Vec<Variable>,
    rejections: usize,
    /// The number of the format in the header's file.
    pub(crate) format: u32,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct HeaderJson {
    format: u32,
    job: String,
    shard: u32,
    shards: u32,
    seed: u64,
    epoch: u64,
    state: v1::SnapshotMetadata,
    sessions: Vec<v1::SnapshotSession>,
    /// Takes the place of `state.variables`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    compressed_variables: Option<String>,
}

fn compress(variables: &[v1::SnapshotVariable]) -> String {
    let json = serde_json::to_vec(variables).expect("variables always serialize to JSON");
    BASE64_STANDARD.encode(zstd::bulk::compress(&json, 1).expect("compressing in memory succeeds"))
}

fn decompress(text: &str) -> io::Result<Vec<v1::SnapshotVariable>> {
    let bytes = BASE64_STANDARD.decode(text).map_err(io::Error::other)?;
    let mut json = Vec::new();
    zstd::Decoder::with_buffer(&bytes[..])?.take(VARIABLES_BYTES_MAX).read_to_end(&mut json)?;
    Ok(serde_json::from_slice(&json)?)
}

impl ShardHeader {
    /// Creates the header for a snapshot.
    ///
    /// # Errors
    /// Fails if a field of `owner` or `metadata` is invalid.
    pub fn new(
        owner: ShardIdentity,
        metadata: v1::SnapshotMetadata,
        sessions: Vec<v1::SnapshotSession>,
    ) -> Result<Self, Malformed> {
        check_name("job", &owner.job)?;
        check_range("shards", owner.shards.into(), 1, SHARDS_MAX.into())?;
        check_range("shard", owner.shard.0.into(), 0, u64::from(owner.shards) - 1)?;
        check_range("lsn", metadata.lsn, 1, u64::MAX)?;
        check_range("newer_than", metadata.newer_than, 0, metadata.lsn)?;
        let mut variables = Vec::with_capacity(metadata.variables.len());
        for (one, id) in metadata.variables.iter().zip(1..) {
            let missing = || Malformed::new("variables.variable", "is missing");
            let variable = Variable::try_from(one.variable.clone().ok_or_else(missing)?)?;
            check_range("variables.id", variable.id.0.into(), id, id)?;
            variables.push(variable);
        }
        check_unique_names(&variables)?;
        let rejections = sessions.iter().map(|state| state.rejections.len()).sum();
        Ok(ShardHeader { owner, metadata, sessions, variables, rejections, format: FORMAT })
    }

    /// Adds session states. Rejections beyond [`REJECTIONS_MAX`] are dropped. In a restored job
    /// these sessions have all ended; in a rolled-back shard, a retry of a rejected push is then
    /// acknowledged as if it had been applied.
    pub(crate) fn add_sessions(&mut self, sessions: Vec<v1::SnapshotSession>) {
        for mut state in sessions {
            if self.rejections + state.rejections.len() > REJECTIONS_MAX {
                state.rejections.clear();
            }
            self.rejections += state.rejections.len();
            self.sessions.push(state);
        }
    }

    /// Returns the LSN of the snapshot.
    #[must_use]
    pub fn lsn(&self) -> Lsn {
        Lsn(self.metadata.lsn)
    }

    /// Returns the LSN after which the file holds changes, or [`Lsn::ZERO`] for a full snapshot.
    #[must_use]
    pub fn newer_than(&self) -> Lsn {
        Lsn(self.metadata.newer_than)
    }

    /// Returns the variables in order of definition.
    #[must_use]
    pub fn variables(&self) -> &[Variable] {
        &self.variables
    }

    /// Serializes the header to JSON.
    #[must_use]
    pub fn to_json(&self) -> String {
        let ShardIdentity { job, shard, shards, seed } = self.owner.clone();
        let mut state = self.metadata.clone();
        let is_long = state.variables.len() > PLAIN_VARIABLES_MAX;
        let text = HeaderJson {
            compressed_variables: is_long.then(|| compress(&std::mem::take(&mut state.variables))),
            format: FORMAT,
            job,
            shard: shard.0,
            shards,
            seed,
            epoch: self.lsn().epoch().0,
            state,
            sessions: self.sessions.clone(),
        };
        serde_json::to_string(&text).expect("a shard header always serializes to JSON")
    }

    /// Parses and validates the output of [`ShardHeader::to_json`].
    ///
    /// # Errors
    /// Fails if a field is invalid.
    pub fn from_json(json: &str) -> Result<ShardHeader, Malformed> {
        let text: HeaderJson = migration::read(Document::ShardHeader, json.as_bytes())?;
        let HeaderJson { format, job, shards, seed, epoch, mut state, sessions, .. } = text;
        if let Some(compressed) = &text.compressed_variables {
            state.variables = decompress(compressed)
                .map_err(|error| Malformed::new("compressed_variables", error.to_string()))?;
        }
        let lsn_epoch = Lsn(state.lsn).epoch().0;
        check_range("epoch", epoch, lsn_epoch, lsn_epoch)?;
        let owner = ShardIdentity { job, shard: ShardId(text.shard), shards, seed };
        Ok(ShardHeader { format, ..ShardHeader::new(owner, state, sessions)? })
    }
}

pub(crate) fn check_unique_names(variables: &[Variable]) -> Result<(), Malformed> {
    let mut names: Vec<_> = variables.iter().map(|variable| &variable.spec.name).collect();
    names.sort_unstable();
    match names.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(Malformed::new("variables", format!("{:?} is defined twice", pair[0]))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_limits_the_number_of_stored_rejections() {
        let owner = ShardIdentity { job: "job".into(), shard: ShardId(0), shards: 1, seed: 1 };
        let metadata = v1::SnapshotMetadata { lsn: 1 << 40, ..v1::SnapshotMetadata::default() };
        let mut head = ShardHeader::new(owner, metadata, Vec::new()).unwrap();
        let rejections = vec![v1::SnapshotRejection::default(); 1 << 10];
        let state = |session| v1::SnapshotSession {
            session,
            rejections: rejections.clone(),
            ..v1::SnapshotSession::default()
        };
        head.add_sessions((1..=300).map(state).collect());
        assert_eq!(head.sessions.len(), 300);
        let kept = head.sessions.iter().map(|state| state.rejections.len()).sum::<usize>();
        assert_eq!(kept, REJECTIONS_MAX);
    }
}
