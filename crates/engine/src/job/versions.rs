//! Keeps a training run on one version of its Delta tables, and records what it reads.
//!
//! The versions are part of the data ID in the job's task queue, as in `9f…c3@12`. They are thus
//! set atomically by the run's first worker, and are in every checkpoint.

pub(crate) use downpour_core::protocol::task_queue::unversioned;
use downpour_data::{Dataset, permanent_path};
use downpour_model::labels::{DELTA_TABLES, TRAINING_DATA};

use super::{Job, data_id, resume};
use crate::Result;
use crate::spec::Paths;

/// Maximum length of [`TRAINING_DATA`]. The job's labels must also have room for its network.
const DATA_BYTES_MAX: usize = 32 << 10;

/// Returns the ID of the data, followed by the versions of its tables.
pub(crate) fn versioned_id(dataset: &dyn Dataset) -> Result<String> {
    let versions = dataset.versions().iter().map(|version| format!("@{version}"));
    Ok(data_id(dataset)? + &versions.collect::<String>())
}

impl Paths {
    /// Returns the value of [`TRAINING_DATA`], unless it would be too long.
    fn to_label(&self) -> Option<Vec<String>> {
        let files = self.opened()?;
        let directory = std::env::current_dir().ok()?;
        let mut tables = files.summary().tables.clone();
        tables.retain(|(_, version)| files.versions().contains(version));
        let paths = self.texts().iter().map(|text| permanent_path(text, &directory, &tables));
        Some(paths.collect())
            .filter(|paths| TRAINING_DATA.print(Some(paths)).len() <= DATA_BYTES_MAX)
    }

    /// Switches these paths and their clones to the versions in `id`, if they then have the data of
    /// `id`. Returns the new files if they were switched.
    pub(crate) fn pin(&self, id: &str) -> Option<downpour_data::Files> {
        let versions =
            Vec::from_iter(id.split('@').skip(1).filter_map(|version| version.parse().ok()));
        let latest = self.opened()?;
        if versions.len() != latest.versions().len() || versions == latest.versions() {
            return None;
        }
        let files = latest.at_versions(&versions).inspect_err(|error| {
            tracing::warn!("cannot return to the table version of the job's current run: {error}");
        });
        let files = files
            .ok()
            .filter(|files| data_id(files).is_ok_and(|found| found == unversioned(id)))?;
        tracing::info!("keeping the Delta table version with which the job's current run started");
        self.replace(files.clone());
        Some(files)
    }
}

impl Job {
    /// Returns the versioned data ID of the job's run, if one is in progress.
    pub(crate) fn running_data_id(&self) -> Result<Option<String>> {
        let queue = self.status()?.task_queue.filter(|queue| !queue.is_finished());
        Ok(queue.and_then(|queue| queue.plan).map(|plan| plan.data))
    }

    /// Names the Delta tables of the run that has just been joined in a label of the job.
    pub(crate) fn record_tables(&self, tables: &[(String, u64)]) -> Result<()> {
        let tables = tables.iter().map(|(path, version)| format!("{path}@v{version}"));
        let tables = Some(Vec::from_iter(tables).join(", ")).filter(|tables| !tables.is_empty());
        if self.labels().get(DELTA_TABLES)? != tables {
            self.labels().set(DELTA_TABLES, tables.as_ref())?;
        }
        Ok(())
    }

    /// Records the training data, which exports profile. Data that cannot be recorded removes the
    /// earlier record. A failure is only logged, because training does not need the record.
    pub(crate) fn record_data(&self, paths: Option<Paths>) {
        let paths = paths.and_then(|paths| paths.to_label());
        if let Err(error) = self.labels().set(TRAINING_DATA, paths.as_ref())
            && !self.stopping()
        {
            tracing::warn!("cannot record the training data, so exports must name it: {error}");
        }
    }

    /// Fetches the job's status. It is empty if the job no longer exists.
    pub(super) fn status(&self) -> Result<downpour_proto::v1::JobStatus> {
        let name = self.job_name();
        let status = resume::status(self.cluster().coordinators(), &name);
        Ok(self.cluster().block_on_interruptible(status)?.unwrap_or_default())
    }
}
