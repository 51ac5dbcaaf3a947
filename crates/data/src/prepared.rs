//! Recognizes the folders that `downpour.interactions.prepare` writes.
//!
//! A sample's history ends before its own item, so no sample describes a user as they are now. The
//! folder has other files for that.

use downpour_features::{Error, Result};

use crate::source::storage::{Storage, canonical, file_name, join, parent};

const DESCRIPTION: &str = "prepared.json";
/// In the order of time.
const PARTS: [&str; 3] = ["train", "validation", "test"];

/// The files of a prepared folder that describe its users and items after some of its parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prepared {
    /// One row for each user, with the history after the latest of the parts. A folder of format 3
    /// or earlier has none.
    pub users: Option<String>,
    pub items: String,
    /// The folders with the users and items of all events in the parts.
    pub events: Vec<String>,
}

impl Prepared {
    /// Returns `None` unless each path is a prepared folder, one of its parts or a file of one.
    ///
    /// # Errors
    /// Fails if a bucket does not answer, or if the paths are in several prepared folders.
    pub fn of(paths: &[String]) -> Result<Option<Self>> {
        let storage = Storage::default();
        let mut found: Option<String> = None;
        let mut is_named = [false; PARTS.len()];
        for path in paths {
            let Some((folder, part)) = locate(&storage, path.trim_end_matches('/'))? else {
                return Ok(None);
            };
            if *found.get_or_insert_with(|| folder.clone()) != folder {
                let reason = "the data has parts of several prepared logs; pass one, or name the \
                              data of the users, such as its users.parquet";
                return Err(Error::file(path, reason));
            }
            for (index, is_named) in is_named.iter_mut().enumerate() {
                *is_named |= part.is_none_or(|part| part == index);
            }
        }
        let Some(folder) = found else { return Ok(None) };
        let existing = |name: &str| -> Result<Option<String>> {
            let path = join(&folder, name);
            Ok(storage.find(&path)?.map(|_| path))
        };
        let mut events = Vec::new();
        let mut users = None;
        for (part, _) in PARTS.iter().zip(is_named).filter(|(_, is_named)| *is_named) {
            events.extend(existing(&format!("events/{part}"))?);
            users = existing(&format!("users-after-{part}.parquet"))?;
        }
        let users = users.or(existing("users.parquet")?);
        Ok(Some(Self { users, items: join(&folder, "items.parquet"), events }))
    }
}

/// Returns the prepared folder of `path`, and the index of its part unless it is the whole folder.
fn locate(storage: &Storage, path: &str) -> Result<Option<(String, Option<usize>)>> {
    let path = canonical(path);
    let part_of = |path: &str| {
        let name = file_name(path).strip_suffix(".parquet")?;
        Some((parent(path)?.to_owned(), Some(PARTS.iter().position(|part| *part == name)?)))
    };
    let named = part_of(&path).or_else(|| part_of(parent(&path)?));
    let (folder, part) = named.unwrap_or((path, None));
    // A pattern or a condition is no folder, and some stores refuse its characters in a name.
    let description = storage.find(&join(&folder, DESCRIPTION));
    let is_prepared = if part.is_some() { description? } else { description.ok().flatten() };
    Ok(is_prepared.map(|_| (folder, part)))
}
