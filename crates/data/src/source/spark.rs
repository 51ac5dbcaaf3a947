//! What Spark leaves in a folder to show which of its files are the result of a write.

use std::collections::{HashMap, HashSet};

use downpour_features::{Error, Result, filter};

use crate::source::lines::Lines;
use crate::source::selector::Selector;
use crate::source::storage::{Entry, Object, Storage, file_name};

/// The folder in which a batch job keeps its files until it commits them.
pub(crate) const TEMPORARY: &str = "_temporary";
/// The folder in which the streaming sink lists the files of its committed batches.
pub(crate) const LOG: &str = "_spark_metadata";

/// Returns the error for reading the files beside the folder `temporary`.
pub(crate) fn unfinished(temporary: &str) -> Error {
    let reason = "a write into this folder is running or has failed, so the data may be \
         incomplete; let it finish, or repeat it. To read the files that are there, name them, as \
         in FOLDER/*.parquet";
    Error::file(temporary, reason)
}

/// Returns true if the write in `temporary` has begun only partitions that `selector` excludes.
pub(crate) fn is_excluded(storage: &Storage, selector: &Selector, temporary: &str) -> bool {
    /// Links can form a cycle.
    const FOLDERS_MAX: usize = 10_000;
    let mut folders = vec![temporary.to_owned()];
    let mut has_excluded = false;
    for _ in 0..if selector.condition.is_empty() { 0 } else { FOLDERS_MAX } {
        let Some(folder) = folders.pop() else { return has_excluded };
        let Ok(entries) = storage.list(&folder) else { return false };
        for entry in entries {
            let Entry::Folder(folder) = entry else { return false };
            match selector.evaluate(&filter::partitions(&folder)) {
                Ok(Some(false)) => has_excluded = true,
                Ok(None) => folders.push(folder),
                Ok(Some(true)) | Err(_) => return false,
            }
        }
    }
    false
}

/// A reader of the streaming sink's log, which reads each of its files once.
#[derive(Default)]
pub(crate) struct SinkLog {
    /// The names of the data files in each of the current files of the log.
    known: HashMap<String, Vec<String>>,
}

impl SinkLog {
    /// Returns the names of the files that the folder `log` lists.
    pub(crate) fn committed(&mut self, storage: &Storage, log: &str) -> Result<HashSet<String>> {
        let entries = storage.list(log)?;
        let batch = |path: &str| file_name(path).trim_end_matches(".compact").parse::<u64>().ok();
        // A compact file includes all earlier batches.
        let compact = entries.iter().map(Entry::path).filter(|path| path.ends_with(".compact"));
        let first = compact.filter_map(batch).max().unwrap_or(0);
        let mut current = HashMap::new();
        for entry in entries.iter().filter(|entry| batch(entry.path()) >= Some(first)) {
            let Entry::File(object) = entry else { continue };
            let key = format!("{object:?}");
            let names = self.known.remove(&key).map_or_else(|| read_batch(storage, object), Ok)?;
            current.insert(key, names);
        }
        self.known = current;
        Ok(self.known.values().flatten().cloned().collect())
    }
}

/// Returns only names, which contain a UUID, because the paths are those of Spark's machines.
fn read_batch(storage: &Storage, object: &Object) -> Result<Vec<String>> {
    let handle = storage.open(object)?;
    let mut lines = Lines::open(&object.path, &handle, None, 0..u64::MAX)?;
    let invalid = || {
        let reason = "this is not version 1 of Spark's log; write a Delta table instead";
        Error::file(&object.path, reason)
    };
    lines.next()?.filter(|version| version == b"v1").ok_or_else(invalid)?;
    let mut names = Vec::new();
    while let Some(line) = lines.next()? {
        let entry: serde_json::Value = serde_json::from_slice(line).map_err(|_| invalid())?;
        names.push(file_name(entry["path"].as_str().ok_or_else(invalid)?).into());
    }
    Ok(names)
}
