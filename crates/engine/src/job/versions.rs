//! Keeps a training run on one version of its Delta tables, and records what it reads.
//!
//! The versions are part of the data ID in the job's task queue, as in `9f…c3@12`. They are thus
//! set atomically by the run's first worker, and are in every checkpoint.

use std::path::Path;

use downpour_checkpoint::manifest::DATA_LABEL;
use downpour_data::Dataset;

use super::{Job, data_id, resume};
use crate::Result;
use crate::spec::Paths;

/// The job label that names the tables and versions of the current run, for people to read.
const LABEL: &str = "delta-tables";
/// Maximum length of [`DATA_LABEL`]. The job's labels must also have room for its network.
const DATA_BYTES_MAX: usize = 32 << 10;

/// Returns the ID of the data, followed by the versions of its tables.
pub(crate) fn versioned_id(dataset: &dyn Dataset) -> Result<String> {
    let versions = dataset.versions().iter().map(|version| format!("@{version}"));
    Ok(data_id(dataset)? + &versions.collect::<String>())
}

/// Returns the data ID without the versions. Versions that select the same rows are the same data.
pub(crate) fn unversioned(id: &str) -> &str {
    id.split('@').next().unwrap_or(id)
}

/// Returns a path that selects the same rows from any working directory and after later writes to
/// one of the Delta `tables`, which are given by their canonical paths.
fn permanent(text: &str, directory: &Path, tables: &[(String, u64)]) -> String {
    let text = match text.strip_prefix("file://") {
        None if text.contains("://") => text.into(),
        local => directory.join(local.unwrap_or(text)).to_string_lossy().into_owned(),
    };
    // A local folder may have the keyword in its name.
    let lowercase = text.to_ascii_lowercase();
    let ends = || lowercase.match_indices(" where ").map(|it| it.0).chain([text.len()]);
    let end = ends().find(|&end| Path::new(&text[..end]).exists()).or_else(|| ends().next());
    let (path, filter) = text.split_at(end.unwrap_or(text.len()));
    let path = path.trim_end().trim_end_matches('/');
    let has_version = path.rsplit_once("@v").is_some_and(|(_, it)| it.parse::<u64>().is_ok());
    let real = Path::new(path).ancestors().find_map(|it| it.canonicalize().ok());
    let real = real.filter(|_| !path.contains("://")).unwrap_or_else(|| path.into());
    match tables.iter().find(|(root, _)| !has_version && real.starts_with(root)) {
        Some((_, version)) => format!("{path}@v{version}{filter}"),
        None => text,
    }
}

impl Paths {
    /// Returns the value of [`DATA_LABEL`], unless it would be too long.
    fn to_label(&self) -> Option<String> {
        let (files, directory) = (self.opened()?, std::env::current_dir().ok()?);
        let mut tables = files.summary().tables.clone();
        tables.retain(|(_, version)| files.versions().contains(version));
        let paths = self.texts().iter().map(|text| permanent(text, &directory, &tables));
        Some(serde_json::Value::from_iter(paths).to_string())
            .filter(|it| it.len() <= DATA_BYTES_MAX)
    }

    /// Switches these paths and their clones to the versions in `id`, if they then have the data of
    /// `id`. Returns the new files if they were switched.
    pub(crate) fn pin(&self, id: &str) -> Option<downpour_data::Files> {
        let versions = Vec::from_iter(id.split('@').skip(1).filter_map(|it| it.parse().ok()));
        let latest = self.opened()?;
        if versions.len() != latest.versions().len() || versions == latest.versions() {
            return None;
        }
        let files = latest.at_versions(&versions).inspect_err(|error| {
            tracing::warn!("cannot return to the table version of the job's current run: {error}");
        });
        let files = files.ok().filter(|it| data_id(it).is_ok_and(|it| it == unversioned(id)))?;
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
        let tables = Vec::from_iter(tables).join(", ");
        if self.status()?.labels.remove(LABEL).unwrap_or_default() != tables {
            let (coordinators, job) = (self.cluster().coordinators(), self.session().job());
            let label = coordinators.label_job(job, LABEL, &tables, None);
            self.cluster().block_on_interruptible(label)?;
        }
        Ok(())
    }

    /// Records the training data, which exports profile. Data that cannot be recorded removes the
    /// earlier record. A failure is only logged, because training does not need the record.
    pub(crate) fn record_data(&self, paths: Option<Paths>) {
        let text = paths.and_then(|paths| paths.to_label()).unwrap_or_default();
        let (coordinators, job) = (self.cluster().coordinators(), self.session().job());
        let label = coordinators.label_job(job, DATA_LABEL, &text, None);
        if let (Err(error), false) = (self.cluster().block_on_interruptible(label), self.stopping())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_paths_are_absolute_and_name_table_versions() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap().display().to_string();
        std::fs::create_dir_all(format!("{root}/a where b/day=1")).unwrap();
        std::fs::create_dir(format!("{root}/t")).unwrap();
        let tables =
            [(format!("{root}/t"), 3), (format!("{root}/a where b"), 4), ("s3://b/t".into(), 5)];
        for (given, expected) in [
            ("t2/*.csv where day > 1", "$/t2/*.csv where day > 1"),
            ("file:///data/x.csv", "/data/x.csv"),
            ("t/", "$/t@v3"),
            ("t/day=*", "$/t/day=*@v3"),
            ("t WHERE day = 'a/b'", "$/t@v3 WHERE day = 'a/b'"),
            ("t/day=1@v1 where day > 1", "$/t/day=1@v1 where day > 1"),
            ("a where b where day = 1", "$/a where b@v4 where day = 1"),
            ("s3://b/t where day = 1", "s3://b/t@v5 where day = 1"),
            ("s3://b/t2", "s3://b/t2"),
        ] {
            assert_eq!(permanent(given, Path::new(&root), &tables), expected.replace('$', &root));
        }
    }
}
