//! What a job records about the data that it has been trained on.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The number of datasets that a job knows by their paths. Every manifest repeats them.
const PHASES_MAX: usize = 64;
/// Maximum length of [`TrainingData::paths`] as JSON, for the same reason.
const PATHS_BYTES_MAX: usize = 32 << 10;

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
    /// The latest datasets that the model was trained on, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub phases: Vec<Phase>,
}

/// Says which data a program's paths stood for, so that a worker can skip it without opening it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Phase {
    /// A hash of the paths and the shuffle's seed.
    pub name: u64,
    /// The [ID](downpour_core::protocol::task_queue::order_id) of the data and its order.
    pub plan: String,
    /// Whether the source of the job's warm start has trained it.
    pub is_inherited: bool,
}

impl TrainingData {
    /// Replaces the paths. Paths that are too long to record only remove the earlier ones.
    pub fn set_paths(&mut self, paths: Option<Vec<String>>) {
        let fits =
            |paths: &Vec<String>| serde_json::json!(paths).to_string().len() <= PATHS_BYTES_MAX;
        self.paths = paths.filter(fits);
    }

    /// Returns the phase with this [name](Phase::name).
    #[must_use]
    pub fn phase(&self, name: u64) -> Option<&Phase> {
        self.phases.iter().find(|phase| phase.name == name)
    }

    /// Adds a phase, in place of a different one of its name.
    pub fn add_phase(&mut self, phase: Phase) {
        if !self.phases.contains(&phase) {
            self.phases.retain(|earlier| earlier.name != phase.name);
            self.phases.push(phase);
            self.phases.drain(..self.phases.len().saturating_sub(PHASES_MAX));
        }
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
        let phase = |name, plan: &str| Phase { name, plan: plan.into(), is_inherited: false };
        (0..100).for_each(|name| data.add_phase(phase(name, "first")));
        data.add_phase(phase(50, "second"));
        assert_eq!(data.phases.len(), PHASES_MAX);
        assert_eq!((data.phase(35), data.phase(50)), (None, Some(&phase(50, "second"))));
    }
}
