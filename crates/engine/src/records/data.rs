//! The record of a job's data, which keeps a run on the files and versions that it started with.
//!
//! The versions are part of the data ID in the job's task queue, as in `9f…c3@12`. They are thus
//! set atomically by the run's first worker, and are in every checkpoint. The list of files is too
//! long for that. It is an attachment, which is used only if it leads to the same data ID.

use downpour_core::hash::mix64;
pub(crate) use downpour_core::protocol::task_queue::unversioned;
use downpour_data::{Dataset, Files, permanent_path};
use downpour_features::Schema;
use downpour_model::properties::{
    INHERITED_POSITIONS, INHERITED_RUNS, RUN_FILES, STREAM_LISTS, TRAINING_DATA,
};
use downpour_model::training_data::{FileIds, InheritedRuns, TrainingData};
use downpour_proto::v1;

use crate::Result;
use crate::connection::Connection;
use crate::spec::Paths;

/// Returns a hash that distinguishes `dataset` from other data.
pub(crate) fn data_id(dataset: &dyn Dataset) -> Result<String> {
    let sum = dataset.splits()?.iter().fold(0, |sum, split| {
        // Ignore the directory, which may differ between machines.
        let file = split.file.rsplit('/').next().unwrap_or_default();
        // Checkpoints store this hash, so the `Debug` output of `Part` must not change.
        let text = format!("{file}\n{:?}\n{:?}", split.part, split.rows);
        text.bytes().fold(sum, |sum, byte| mix64(sum ^ u64::from(byte)))
    });
    Ok(format!("{sum:016x}{:016x}", dataset.fingerprint()?))
}

/// Returns the ID of the data, followed by the versions of its tables.
pub(crate) fn versioned_id(dataset: &dyn Dataset) -> Result<String> {
    let versions = dataset.versions().iter().map(|version| format!("@{version}"));
    Ok(data_id(dataset)? + &versions.collect::<String>())
}

impl Paths {
    /// Returns paths that name the same data from any directory, and at any later time.
    fn permanent(&self) -> Option<Vec<String>> {
        let files = self.opened()?;
        let directory = std::env::current_dir().ok()?;
        let mut tables = files.summary().tables.clone();
        tables.retain(|(_, version)| files.versions().contains(version));
        let paths = self.texts().iter().map(|text| permanent_path(text, &directory, &tables));
        Some(paths.collect())
    }

    /// Switches these paths and their clones to the versions in `id` and to the files among
    /// `file_ids`, if they then have the data of `id`. Returns the new files if they were switched.
    pub(crate) fn pin(&self, id: &str, file_ids: Option<FileIds>) -> Option<Files> {
        let versions =
            Vec::from_iter(id.split('@').skip(1).filter_map(|version| version.parse().ok()));
        let latest = self.opened()?;
        let has_new_files =
            file_ids.as_ref().is_some_and(|ids| ids.is_proper_subset(latest.file_ids()));
        let has_new_version = versions != latest.versions();
        if versions.len() != latest.versions().len() || !(has_new_version || has_new_files) {
            return None;
        }
        let keep = |id| file_ids.as_ref().is_none_or(|ids| ids.contains(id));
        let files = latest.as_of(&versions, keep).inspect_err(|error| {
            tracing::warn!("cannot return to the data of the job's current run: {error}");
        });
        let files = files
            .ok()
            .filter(|files| data_id(files).is_ok_and(|found| found == unversioned(id)))?;
        if has_new_version {
            tracing::info!("keeping the table version that the job's run started with");
        } else {
            tracing::warn!(
                "not reading {} new file(s), because the job's current run keeps the files that it \
                 started with; the next run reads them",
                latest.summary().files.saturating_sub(files.summary().files)
            );
        }
        self.replace(files.clone());
        Some(files)
    }
}

/// What a job knows of its training data. Returned by
/// [`Job::data_record`](crate::Job::data_record).
pub struct DataRecord {
    pub(super) connection: Connection,
}

impl DataRecord {
    pub(crate) fn new(connection: Connection) -> Self {
        Self { connection }
    }

    /// Switches `paths` to the data of the job's run, if one is in progress and they have changed
    /// since its start. Returns true if they were switched.
    pub(crate) fn pin_to_run(&self, paths: &Paths) -> Result<bool> {
        let status = self.connection.status()?;
        let Some(queue) = status.task_queue.filter(|queue| !queue.is_finished()) else {
            return Ok(false);
        };
        // A program that has only looked at a batch may go on to train on more files.
        let has_begun = queue.samples > 0 || queue.leased > 0;
        let (Some(plan), Some(latest)) = (queue.plan, paths.opened()) else { return Ok(false) };
        if versioned_id(&latest).is_ok_and(|id| id == plan.data) {
            return Ok(false);
        }
        let file_ids =
            if has_begun { self.connection.properties().get_attached(&RUN_FILES)? } else { None };
        Ok(paths.pin(&plan.data, file_ids).is_some())
    }

    /// Returns true if the job is in the middle of a run, all of whose files are among `files`.
    pub(super) fn has_files_of_run(&self, files: &Files) -> Result<bool> {
        let queue = self.connection.status()?.task_queue.unwrap_or_default();
        if queue.is_finished() || (queue.samples == 0 && queue.leased == 0) {
            return Ok(false);
        }
        let own = self.connection.properties().get_attached(&RUN_FILES)?;
        Ok(own.is_some_and(|own| {
            own.is_proper_subset(files.file_ids()) || own == FileIds::new(files.file_ids())
        }))
    }

    /// Records the files and the Delta tables of the run that has just been joined.
    pub(crate) fn record_run(&self, files: Option<&Files>) -> Result<()> {
        let file_ids = files.map(|files| FileIds::new(files.file_ids()));
        self.connection.properties().set_attached(&RUN_FILES, file_ids.as_ref())?;
        let tables = files.map_or(&[][..], |files| &files.summary().tables);
        let tables = tables.iter().map(|(path, version)| format!("{path}@v{version}"));
        let versions = Vec::from_iter(tables);
        self.update(|data| data.versions.clone_from(&versions))
    }

    /// Records that a run shuffles `dataset` with `seed`, so that an evaluation can find that run.
    pub(crate) fn record_seed(&self, dataset: &dyn Dataset, seed: u64) -> Result<()> {
        let id = data_id(dataset)?;
        self.update(|data| data.add_seed(&id, seed))
    }

    /// Returns the seeds that [`Self::record_seed`] has recorded for the data with this ID.
    pub(crate) fn seeds_of(&self, data: &str) -> Result<Vec<u64>> {
        let recorded = self.connection.properties().get(TRAINING_DATA)?;
        Ok(recorded.unwrap_or_default().seeds_of(data))
    }

    /// Records the training data, which exports profile. Data that cannot be recorded removes the
    /// earlier record. A failure is only logged, because training does not need the record.
    pub(crate) fn record_paths(&self, paths: Option<Paths>) {
        let paths = paths.and_then(|paths| paths.permanent());
        let mut is_first_attempt = true;
        let mut earlier = None;
        let updated = self.update(|data| {
            if std::mem::take(&mut is_first_attempt) {
                earlier.clone_from(&data.paths);
            }
            // The paths of a worker that starts at the same time are as good. Many workers with
            // their own files would otherwise retry until each has had its turn.
            if data.paths == earlier {
                data.set_paths(paths.clone());
            }
        });
        if let Err(error) = updated
            && !self.connection.stopping()
        {
            tracing::warn!("cannot record the training data, so exports must name it: {error}");
        }
    }

    /// Records how far the source of a warm start had read its streams, and what it had trained on.
    pub(crate) fn inherit(
        &self,
        positions: Vec<v1::StreamPosition>,
        runs: &InheritedRuns,
    ) -> Result<()> {
        if *runs != InheritedRuns::default() {
            self.connection.properties().set_attached(&INHERITED_RUNS, Some(runs))?;
        }
        self.connection.properties().set_attached(&INHERITED_POSITIONS, Some(&positions))
    }

    /// Returns `None` unless the job was warm-started from a checkpoint.
    pub(crate) fn inherited_positions(&self) -> Result<Option<Vec<v1::StreamPosition>>> {
        self.connection.properties().get_attached(&INHERITED_POSITIONS)
    }

    /// Returns true if the stream with this ID was last read with other lists than `schema` has.
    pub(crate) fn has_other_lists(&self, stream: &str, schema: &Schema) -> Result<bool> {
        let lists = self.connection.properties().get(STREAM_LISTS)?.unwrap_or_default();
        Ok(lists.get(stream).copied().unwrap_or(0) != schema.lists_id())
    }

    /// Records the lists for which the tasks of the stream with this ID are cut from now on.
    pub(crate) fn record_lists(&self, stream: &str, schema: &Schema) -> Result<()> {
        let updated = self.connection.properties().update(STREAM_LISTS, |stored| {
            let mut lists = stored.take().unwrap_or_default();
            lists.insert(stream.into(), schema.lists_id());
            lists.retain(|_, id| *id != 0);
            *stored = (!lists.is_empty()).then_some(lists);
            Ok(())
        });
        updated.map(drop)
    }

    /// Records whether the loop that joins a stream waits for further records.
    pub(crate) fn record_following(&self, follows: bool) -> Result<()> {
        self.update(|data| data.stream_ends = !follows)
    }

    /// Changes the record by compare-and-set, so that no other worker's change is lost.
    fn update(&self, mut change: impl FnMut(&mut TrainingData)) -> Result<()> {
        let updated = self.connection.properties().update(TRAINING_DATA, |stored| {
            let mut data = stored.take().unwrap_or_default();
            change(&mut data);
            *stored = (data != TrainingData::default()).then_some(data);
            Ok(())
        });
        updated.map(drop)
    }
}
