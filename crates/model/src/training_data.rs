//! What a job records about the data that it has been trained on.

use std::collections::{BTreeMap, BTreeSet};

use downpour_core::hash::salt;
use downpour_core::protocol::task_queue::{RunKey, TaskQueue};
use serde::{Deserialize, Serialize};

/// Maximum length of [`TrainingData::paths`] as JSON. Every manifest repeats them.
const PATHS_BYTES_MAX: usize = 32 << 10;
/// Maximum length of [`TrainingData::seeds`].
const SEEDS_MAX: usize = 512;

/// The value of [`TRAINING_DATA`](crate::properties::TRAINING_DATA).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrainingData {
    /// The paths of the latest training data, which exports profile.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paths: Option<Vec<String>>,
    /// The tables of the current run as `PATH@vVERSION`, for people to read.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub versions: Vec<String>,
    /// Whether the latest loop over a stream was to end with the records that it found.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stream_ends: bool,
    /// The latest runs with another shuffle seed than the default: a hash of the data's ID, and the
    /// seed. The job knows its runs only by a hash of both.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub seeds: Vec<(u64, u64)>,
}

impl TrainingData {
    /// Replaces the paths. Paths that are too long to record only remove the earlier ones.
    pub fn set_paths(&mut self, paths: Option<Vec<String>>) {
        let fits =
            |paths: &Vec<String>| serde_json::json!(paths).to_string().len() <= PATHS_BYTES_MAX;
        self.paths = paths.filter(fits);
    }

    /// Records that the data with this ID is trained with `seed`.
    pub fn add_seed(&mut self, data: &str, seed: u64) {
        let run = (salt(data), seed);
        if !self.seeds.contains(&run) {
            self.seeds.push(run);
            self.seeds.drain(..self.seeds.len().saturating_sub(SEEDS_MAX));
        }
    }

    /// Returns the recorded seeds of the data with this ID.
    #[must_use]
    pub fn seeds_of(&self, data: &str) -> Vec<u64> {
        let hash = salt(data);
        self.seeds.iter().filter(|(own, _)| *own == hash).map(|&(_, seed)| seed).collect()
    }
}

/// The value of [`INHERITED_RUNS`](crate::properties::INHERITED_RUNS). Its numbers are those of
/// [`Runs`](downpour_core::protocol::task_queue::Runs).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InheritedRuns {
    left: BTreeSet<u64>,
    /// The run on files that the model ended with, if it was finished.
    last: Option<u64>,
    plans: BTreeMap<u64, u64>,
    /// Whether the model ended in the middle of a stream.
    pub is_on_stream: bool,
}

impl InheritedRuns {
    /// Adds the runs of the job that had inherited these.
    pub fn extend(&mut self, queue: &TaskQueue) {
        let runs = queue.runs();
        self.left.extend(self.last.take());
        self.left.extend(runs.left.iter().map(|key| key.0));
        self.plans.extend(runs.plans.iter().map(|(name, plan)| (*name, plan.0)));
        self.is_on_stream = queue.stream().is_some() && !queue.is_finished();
        if let Some(RunKey(current)) = runs.current {
            self.left.remove(&current);
            self.last = (queue.is_finished() && queue.stream().is_none()).then_some(current);
        }
    }

    /// Returns true if the model has moved on from any data.
    #[must_use]
    pub fn has_history(&self) -> bool {
        !self.left.is_empty()
    }

    /// Returns the first run of the plan that `name` stood for.
    #[must_use]
    pub fn plan(&self, name: u64) -> Option<RunKey> {
        self.plans.get(&name).copied().map(RunKey)
    }

    /// Returns true if `run` is the finished run on files that the model ended with.
    #[must_use]
    pub fn ends_with(&self, run: RunKey) -> bool {
        self.last == Some(run.0)
    }

    /// Returns true if a new job skips `run`. It skips the model's last data only `in_history`,
    /// which is right after it has skipped earlier data. A program that begins with the last data
    /// means to train the new model on it.
    #[must_use]
    pub fn skips(&self, run: RunKey, in_history: bool) -> bool {
        self.left.contains(&run.0) || (in_history && self.ends_with(run))
    }
}

/// The value of [`RUN_FILES`](crate::properties::RUN_FILES).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileIds(BTreeSet<u64>);

impl FileIds {
    /// Collects the IDs of a dataset's files.
    pub fn new(ids: impl Iterator<Item = u64>) -> Self {
        Self(ids.collect())
    }

    /// Returns true if the run has the file with this ID.
    #[must_use]
    pub fn contains(&self, id: u64) -> bool {
        self.0.contains(&id)
    }

    /// Returns true if `present` has all files of the run, and others.
    pub fn is_proper_subset(&self, present: impl Iterator<Item = u64>) -> bool {
        let present = BTreeSet::from_iter(present);
        self.0.len() < present.len() && self.0.is_subset(&present)
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        self.0.iter().flat_map(|id| id.to_le_bytes()).collect()
    }

    pub(crate) fn from_bytes(content: &[u8]) -> Result<Self, String> {
        match content.as_chunks() {
            (ids, []) => Ok(Self(ids.iter().copied().map(u64::from_le_bytes).collect())),
            _ => Err(format!("{} bytes are not a list of file IDs", content.len())),
        }
    }
}

/// An entry of [`FILE_CONTENTS`](crate::properties::FILE_CONTENTS): what the files of a plan held
/// when they were trained. The other fields are those of `downpour_data::Contents`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrainedContents {
    /// The [first key](RunKey::first) of the plan.
    pub plan: u64,
    /// A hash of the files' paths, times and entity tags.
    pub stamp: u64,
    /// A hash of the paths of the files in buckets.
    pub location: u64,
    /// A hash of the contents, which can be compared only at the same location.
    pub digest: u64,
}

/// An entry of [`TRAINED_FILES`](crate::properties::TRAINED_FILES).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrainedFile {
    /// The [first key](RunKey::first) of the plan that had the file.
    pub plan: u64,
    /// A hash of its path.
    pub path: u32,
    /// The low bits of its ID, as in [`FileIds`].
    pub id: u32,
}

impl TrainedFile {
    pub(crate) fn to_bytes(self) -> [u8; 16] {
        let Self { plan, path, id } = self;
        (u128::from(plan) | u128::from(path) << 64 | u128::from(id) << 96).to_le_bytes()
    }

    pub(crate) fn list_from_bytes(content: &[u8]) -> Result<Vec<Self>, String> {
        let file = |bits: u128| Self {
            plan: bits as u64,
            path: (bits >> 64) as u32,
            id: (bits >> 96) as u32,
        };
        match content.as_chunks() {
            (files, []) => Ok(files.iter().copied().map(u128::from_le_bytes).map(file).collect()),
            _ => Err(format!("{} bytes are not a list of files", content.len())),
        }
    }
}

/// An entry of [`TRAINED_STREAMS`](crate::properties::TRAINED_STREAMS).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrainedStream {
    /// The stream's data ID.
    pub id: String,
    /// Its canonical folder, followed by any pattern and condition.
    pub path: String,
    /// The cursor at which the job has started.
    pub first_cursor: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_ids_keep_all_bits() {
        let ids = FileIds::new([1 << 32 | 7, 9].into_iter());
        assert_eq!(FileIds::from_bytes(&ids.to_bytes()).as_ref(), Ok(&ids));
        assert!(ids.contains(9) && !ids.contains(7));
        assert!(ids.is_proper_subset([1 << 32 | 7, 8, 9].into_iter()));
        assert!(!ids.is_proper_subset([7, 8, 9].into_iter()));
        assert!(FileIds::from_bytes(&[0; 9]).is_err());
    }

    #[test]
    fn record_stays_small() {
        let mut data = TrainingData::default();
        data.set_paths(Some(vec!["clicks".into()]));
        assert!(data.paths.is_some());
        data.set_paths(Some(vec!["x".repeat(PATHS_BYTES_MAX)]));
        assert_eq!(data.paths, None);
    }
}
