//! Notices files that were written again with the same names, sizes and ends, and so kept their
//! data ID. A correction of labels can do that.

use downpour_core::protocol::task_queue::RunKey;
use downpour_core::setting::Setting;
use downpour_data::Contents;
use downpour_model::properties::FILE_CONTENTS;
use downpour_model::training_data::TrainedContents;

use super::DataRecord;
use crate::spec::Paths;
use crate::{Error, Result};

/// The number of entries that a job keeps.
const ENTRIES_MAX: usize = 4096;

enum Comparison {
    /// Nothing is recorded that the files could be compared with.
    Unknown,
    Same,
    /// The files have this digest, which no entry has.
    Changed(u64),
}

impl DataRecord {
    /// Fails if the job has trained `plan` with other contents than `paths` have.
    pub(crate) fn require_trained_contents(&self, paths: &Paths, plan: RunKey) -> Result<()> {
        let Some(contents) = contents_of(paths) else { return Ok(()) };
        match compare(&self.trained_contents()?, plan, &contents)? {
            Comparison::Changed(_) => Err(changed(paths)),
            Comparison::Unknown | Comparison::Same => Ok(()),
        }
    }

    /// Records the files of `paths` and their contents for a loop that is about to train them.
    ///
    /// # Errors
    /// Fails if the job has trained `plan` with other contents, unless the loop `starts_anew`.
    pub(crate) fn record_contents(
        &self,
        paths: &Paths,
        plan: RunKey,
        starts_anew: impl FnOnce() -> Result<bool>,
    ) -> Result<()> {
        if let Some(files) = paths.opened().filter(|_| !paths.is_stream()) {
            self.record_files(plan, &files)?;
        }
        let Some(contents) = contents_of(paths) else { return Ok(()) };
        let mut entries = self.trained_contents()?;
        let digest = match compare(&entries, plan, &contents)? {
            Comparison::Same => return Ok(()),
            Comparison::Unknown => contents.digest()?,
            Comparison::Changed(digest) if starts_anew()? => digest,
            Comparison::Changed(_) => return Err(changed(paths)),
        };
        let Contents { stamp, location, .. } = contents;
        entries.push(TrainedContents { plan: plan.0, stamp, location, digest });
        entries.drain(..entries.len().saturating_sub(ENTRIES_MAX));
        // Workers that start together record the same, so the last one may win.
        self.connection.properties().set_attached(&FILE_CONTENTS, Some(&entries))
    }

    fn trained_contents(&self) -> Result<Vec<TrainedContents>> {
        Ok(self.connection.properties().get_attached(&FILE_CONTENTS)?.unwrap_or_default())
    }
}

fn contents_of(paths: &Paths) -> Option<Contents> {
    paths.opened().filter(|_| !paths.is_stream())?.contents()
}

/// Reads the files only if they have been touched, copied or moved.
fn compare(entries: &[TrainedContents], plan: RunKey, now: &Contents) -> Result<Comparison> {
    let own = entries.iter().filter(|entry| (entry.plan, entry.location) == (plan.0, now.location));
    let own = Vec::from_iter(own);
    if own.is_empty() {
        return Ok(Comparison::Unknown);
    }
    if own.iter().any(|entry| entry.stamp == now.stamp) {
        return Ok(Comparison::Same);
    }
    let digest = now.digest()?;
    let is_known = own.iter().any(|entry| entry.digest == digest);
    Ok(if is_known { Comparison::Same } else { Comparison::Changed(digest) })
}

fn changed(paths: &Paths) -> Error {
    Error::usage(format!(
        "{}: the data has been written again since the job trained on it, so the job's position \
         does not apply to it; put the earlier files back to resume, rename the new ones to train \
         on them as other data, or use {} to start over",
        paths.texts().first().map_or("", String::as_str),
        Setting::Fresh
    ))
}
