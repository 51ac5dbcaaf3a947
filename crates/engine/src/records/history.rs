//! The files and streams that a job has trained, against which a program that is behind the job
//! checks its data.

use std::collections::{BTreeSet, HashMap};

use downpour_core::hash::salt;
use downpour_core::protocol::task_queue::RunKey;
use downpour_core::setting::Setting;
use downpour_data::stream::{StreamOptions, holds_any, is_topic, open_stream};
use downpour_data::{Files, is_frame};
use downpour_features::Schema;
use downpour_model::properties::{TRAINED_FILES, TRAINED_STREAMS};
use downpour_model::training_data::{TrainedFile, TrainedStream};

use super::DataRecord;
use crate::spec::{Opened, Paths, StreamSource, wait_for_source};
use crate::{Error, Result};

/// The numbers of entries that a job keeps.
const FILES_MAX: usize = 32_768;
const STREAMS_MAX: usize = 16;

fn entries(plan: RunKey, files: &Files) -> impl Iterator<Item = TrainedFile> {
    let each = files.files().zip(files.file_ids());
    each.map(move |(path, id)| TrainedFile { plan: plan.0, path: salt(path) as u32, id: id as u32 })
}

fn last_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

impl DataRecord {
    /// Records the files of a loop that is about to train `plan`.
    pub(super) fn record_files(&self, plan: RunKey, files: &Files) -> Result<()> {
        // The name of a frame is a hash of its values.
        if files.files().all(is_frame) {
            return Ok(());
        }
        let properties = self.connection.properties();
        let mut all = properties.get_attached(&TRAINED_FILES)?.unwrap_or_default();
        if all.iter().any(|file| file.plan == plan.0) {
            return Ok(());
        }
        all.extend(entries(plan, files));
        all.drain(..all.len().saturating_sub(FILES_MAX));
        properties.set_attached(&TRAINED_FILES, Some(&all))
    }

    /// Fails if the opened `paths`, which are no longer the data of `plan`, have new rows in place
    /// of its rows. A program that was never restarted would not see added or deleted files either.
    ///
    /// A folder whose files are all new was overwritten, unless the job `follows` a stream. That
    /// may go on for longer than the folder keeps its files.
    pub(crate) fn require_unreplaced(
        &self,
        paths: &Paths,
        plan: RunKey,
        follows: bool,
    ) -> Result<()> {
        let Some(files) = paths.opened().filter(|files| !files.files().all(is_frame)) else {
            return Ok(());
        };
        let mut trained =
            self.connection.properties().get_attached(&TRAINED_FILES)?.unwrap_or_default();
        trained.retain(|file| file.plan == plan.0);
        let by_path: HashMap<_, _> = trained.iter().map(|file| (file.path, file.id)).collect();
        let ids = BTreeSet::from_iter(by_path.values());
        let is_rewritten =
            |now: TrainedFile| by_path.get(&now.path).is_some_and(|id| *id != now.id);
        let is_replaced = if trained.is_empty() {
            // Without a record, only files that the program names singly cannot have been added.
            let names = BTreeSet::from_iter(paths.texts().iter().map(|text| last_name(text)));
            files.files().all(|path| names.contains(last_name(path)))
        } else {
            entries(plan, &files).any(is_rewritten)
                || !(follows || entries(plan, &files).any(|now| ids.contains(&now.id)))
        };
        if !is_replaced {
            return Ok(());
        }
        let (state, fix) = match follows {
            true => ("follows a stream", "run `psctl stream leave`"),
            false => ("is in the middle of other data", "put it back once that data is finished"),
        };
        Err(Error::usage(format!(
            "{}: the data has changed since the job trained on it, but the job {state}, so the new \
             rows would be skipped. To go on without them, move the data away or restore the \
             earlier files; to train on them, {fix}; to start over, use {}",
            paths.texts().first().map_or("", String::as_str),
            Setting::Fresh
        )))
    }

    /// Records where the job starts in a stream of files, unless it has read that before.
    pub(crate) fn record_stream(&self, source: &StreamSource, opened: &Opened) -> Result<()> {
        if is_topic(&source.path) {
            return Ok(());
        }
        let mut streams = self.trained_streams()?;
        let id = opened.id();
        if streams.iter().any(|stream| stream.id == id) {
            return Ok(());
        }
        let first = || opened.latest.clone().map_or_else(|| opened.stream.first_cursor(), Ok);
        let first_cursor = wait_for_source(first, || self.connection.stopping())?;
        streams.push(TrainedStream { id, path: opened.stream.name(), first_cursor });
        streams.drain(..streams.len().saturating_sub(STREAMS_MAX));
        self.connection.properties().set_attached(&TRAINED_STREAMS, Some(&streams))
    }

    /// Returns the job's streams whose folders have any of `files`.
    pub(crate) fn streams_with(&self, files: &Files) -> Result<Vec<TrainedStream>> {
        let mut streams = self.trained_streams()?;
        streams.retain(|stream| holds_any(&stream.path, files));
        Ok(streams)
    }

    fn trained_streams(&self) -> Result<Vec<TrainedStream>> {
        Ok(self.connection.properties().get_attached(&TRAINED_STREAMS)?.unwrap_or_default())
    }
}

/// Returns true if a job that has come to `cursor` in `stream` has begun any of `files`.
pub(crate) fn has_streamed(
    stream: &TrainedStream,
    cursor: &str,
    files: &Files,
    schema: &Schema,
) -> Result<bool> {
    let opened = open_stream(&stream.path, schema, &StreamOptions::default())?;
    let before = opened.passed(&stream.first_cursor, files)?;
    let now = opened.passed(cursor, files)?;
    Ok(now.iter().zip(before).any(|(&now, before)| now && !before))
}
