//! What the reader of a training loop checks its records against.

use std::collections::HashMap;
use std::sync::Arc;

use downpour_core::id::JobId;
use downpour_data::{Cardinality, DataCheck, InputMonitor, InputPatterns, Schema};
use downpour_model::labels::{INPUT_CARDINALITIES, INPUT_PATTERNS, LIST_FEATURES};

use super::ReaderExit;
use crate::Result;
use crate::job::{Cluster, Job, labels};
use crate::spec::Layout;

/// The forms and patterns of the inputs that a job has stored.
pub(crate) struct KnownInputs {
    /// The loop's schema, in which features that have had only single values accept no others.
    pub(super) schema: Arc<Schema>,
    patterns: InputPatterns,
    cardinalities: Vec<Cardinality>,
    /// Where the patterns are stored, if the schema is the job's.
    owner: Option<(Cluster, JobId, String)>,
}

impl KnownInputs {
    pub(crate) fn read(job: &Job, layout: &Layout) -> Result<Box<Self>> {
        let is_checked = layout.checked && !job.stopping();
        let labels = if is_checked { job.status()?.labels } else { HashMap::new() };
        let features = LIST_FEATURES.get(&labels)?.into_iter().flatten();
        let single = features.filter_map(|(name, has_lists)| (!has_lists).then_some(name));
        Ok(Box::new(Self {
            schema: layout.schema.for_training(single.collect()).into(),
            patterns: INPUT_PATTERNS.get(&labels)?.unwrap_or_default(),
            cardinalities: INPUT_CARDINALITIES.get(&labels)?.unwrap_or_default(),
            owner: is_checked.then(|| (job.cluster().clone(), job.session().job(), job.job_name())),
        }))
    }

    /// Runs `read`, unless a changed input of these files has stopped a worker. Each restart would
    /// otherwise train some more of the changed rows, until it has seen enough of them.
    pub(super) fn watch_files(
        &self,
        files: &DataCheck,
        read: impl FnOnce() -> std::result::Result<(), ReaderExit>,
    ) -> std::result::Result<(), ReaderExit> {
        files.recall_change(&self.patterns)?;
        read().inspect_err(|_| {
            if files.require_steady_inputs().is_err() {
                self.update(|stored| files.record_change(stored));
            }
        })
    }

    /// Returns a monitor for a stream, with the job's current patterns.
    pub(super) fn new_monitor(&self) -> Result<InputMonitor<'_>> {
        Ok(InputMonitor::new(&self.schema, self.fetch_patterns()?).after_files(&self.cardinalities))
    }

    /// Returns the job's current patterns, with what other workers have found meanwhile.
    pub(super) fn fetch_patterns(&self) -> Result<InputPatterns> {
        let Some((cluster, _, name)) = &self.owner else { return Ok(InputPatterns::default()) };
        let labels = cluster.block_on_interruptible(fetch_labels(cluster, name))?;
        Ok(INPUT_PATTERNS.get(&labels)?.unwrap_or_default())
    }

    /// Changes the patterns for later workers. A failure is only logged, because this one has them.
    pub(super) fn update(&self, change: impl Fn(&mut InputPatterns)) {
        let Some((cluster, job, name)) = &self.owner else { return };
        let request = async {
            let mut known = fetch_labels(cluster, name).await?;
            let change = |stored: &mut Option<InputPatterns>| {
                change(stored.get_or_insert_default());
                Ok(())
            };
            labels::update(cluster.coordinators(), *job, &mut known, INPUT_PATTERNS, change).await
        };
        if let Err(error) = cluster.block_on_interruptible(request) {
            tracing::warn!("cannot store how the inputs vary: {error}");
        }
    }
}

async fn fetch_labels(cluster: &Cluster, job: &str) -> Result<HashMap<String, String>> {
    let status = cluster.coordinators().brief_status(job, false).await?;
    Ok(status.unwrap_or_default().labels)
}
