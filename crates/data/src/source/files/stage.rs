//! Keeps local copies of the row groups that a stripe of shuffle buffers reads from a bucket.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Once, OnceLock};

use downpour_features::Split;

use crate::source::bucket::Remote;
use crate::source::parquet::Scan;
use crate::source::storage::Handle;

/// The copy of each row group. It is `None` if it could not be made.
#[derive(Clone, Default)]
pub(super) struct Stage(HashMap<(String, u32), Arc<OnceLock<Option<Handle>>>>);

impl Stage {
    /// Returns a stage for the row groups of `splits`, which shares those that this one has.
    pub(super) fn followed_by(&self, splits: &[Split]) -> Self {
        let entry = |group| {
            let copy = self.0.get(&group).cloned().unwrap_or_default();
            (group, copy)
        };
        Self(splits.iter().filter_map(key).map(entry).collect())
    }

    /// Returns the file from which to read a split. The first call for a row group downloads it.
    pub(super) fn handle(&self, split: &Split, scan: &Scan, original: Handle) -> Handle {
        static WARNING: Once = Once::new();
        let staged = key(split).and_then(|group| self.0.get(&group));
        let (Some(staged), Handle::Remote(remote)) = (staged, &original) else { return original };
        let warn = |error: &io::Error| {
            WARNING.call_once(|| {
                tracing::warn!(
                    "cannot copy a row group of {} to {} ({error}), so shuffling downloads it \
                     several times; set TMPDIR to a directory with room for 20 row groups",
                    split.file,
                    std::env::temp_dir().display()
                );
            });
        };
        let copy = staged.get_or_init(|| download(remote, scan).inspect_err(warn).ok());
        copy.clone().unwrap_or(original)
    }
}

fn key(split: &Split) -> Option<(String, u32)> {
    split.row_group().map(|(file, group)| (file.into(), group))
}

/// Returns a sparse file without a name, which therefore does not outlive the process.
fn download(remote: &Remote, scan: &Scan) -> io::Result<Handle> {
    let file = tempfile::tempfile()?;
    file.set_len(remote.object.size)?;
    remote.copy_to(&file, &scan.group_bytes())?;
    Ok(Handle::Local(Arc::new(file), remote.object.size))
}
