//! The [datasets](downpour_model::labels::Datasets) that a job has trained on, in order.

use downpour_model::labels::DATASETS;

use super::Job;
use crate::Result;

impl Job {
    /// Returns true if another dataset was [recorded](Job::record_dataset) after this one.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn has_moved_past(&self, id: &str) -> Result<bool> {
        Ok(self.labels().get(DATASETS)?.is_some_and(|datasets| datasets.has_moved_past(id)))
    }

    /// Records that training on a dataset has started, unless it is already listed.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn record_dataset(&self, id: &str) -> Result<()> {
        self.labels().update(DATASETS, |datasets| {
            datasets.get_or_insert_default().record(id);
            Ok(())
        })?;
        Ok(())
    }
}
