//! The datasets that a job has trained on, in order.
//!
//! The task queue knows only the current dataset. A program that trains on several in turn needs
//! this list, or a worker that starts late or restarts would train on the earlier ones again.

use downpour_core::hash::salt;

use super::Job;
use crate::Result;

/// The job label that lists the hashes of the datasets' IDs, separated by spaces.
const LABEL: &str = "datasets";
/// The number of most recent datasets that the label keeps.
const ENTRIES_MAX: usize = 512;

fn entry(id: &str) -> String {
    format!("{:016x}", salt(id))
}

impl Job {
    /// Returns true if another dataset was [recorded](Job::record_dataset) after this one.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn has_moved_past(&self, id: &str) -> Result<bool> {
        let entry = entry(id);
        Ok(self.datasets()?.split_whitespace().rev().skip(1).any(|other| other == entry))
    }

    /// Records that training on a dataset has started, unless it is already listed.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn record_dataset(&self, id: &str) -> Result<()> {
        let (entry, mut label) = (entry(id), self.datasets()?);
        while !label.contains(&entry) {
            let entries = Vec::from_iter(label.split_whitespace().chain([entry.as_str()]));
            let longer = entries[entries.len().saturating_sub(ENTRIES_MAX)..].join(" ");
            let (coordinators, job) = (self.cluster().coordinators(), self.session().job());
            let swap = coordinators.label_job(job, LABEL, &longer, Some(&label));
            label = self.cluster().block_on_interruptible(swap)?.1;
        }
        Ok(())
    }

    fn datasets(&self) -> Result<String> {
        Ok(self.status()?.labels.remove(LABEL).unwrap_or_default())
    }
}
