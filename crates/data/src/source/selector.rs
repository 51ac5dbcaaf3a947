//! Parses a data path as a user writes it: `PATH[@vVERSION][ where CONDITION]`.

use std::path::Path;

use downpour_features::filter::{Filter, Partitions};
use downpour_features::{Error, Result};
use downpour_store::{BucketPath, strip_file_scheme};

use crate::source::frame::is_frame;

const WHERE: &str = " where ";

/// A path with an optional table version and an optional condition on partitions.
pub(crate) struct Selector<'a> {
    pub(crate) text: &'a str,
    pub(crate) path: &'a str,
    pub(crate) version: Option<u64>,
    /// The end of `text`, from the keyword on. It is empty if there is no condition.
    pub(crate) condition: &'a str,
    filter: Option<Filter>,
}

impl<'a> Selector<'a> {
    pub(crate) fn parse(text: &'a str) -> Result<Self> {
        if is_topic(text) {
            let reason = "a Kafka topic has no end, so it can only be trained on as a stream, by \
                          itself; use files or a table here";
            return Err(Error::NoData { path: text.into(), reason: reason.into() });
        }
        let whole = strip_file_scheme(text);
        let mut selector = Self { text, path: whole, version: None, condition: "", filter: None };
        let exists = |path: &str| Path::new(path).exists();
        let keywords =
            Vec::from_iter(whole.to_ascii_lowercase().match_indices(WHERE).map(|(at, _)| at));
        // A local folder may have the keyword in its name.
        let keyword =
            keywords.iter().find(|&&at| exists(&whole[..at])).or_else(|| keywords.first());
        if let Some(&at) = keyword.filter(|_| !exists(whole)) {
            let filter = Filter::parse(&whole[at + WHERE.len()..]);
            selector.filter = Some(filter.map_err(|reason| selector.error(reason))?);
            selector.path = whole[..at].trim_end();
            selector.condition = &whole[at..];
        }
        if let Some((path, version)) = selector.path.trim_end_matches('/').rsplit_once("@v")
            && let Ok(version) = version.parse()
            && !exists(selector.path)
        {
            selector.path = path;
            selector.version = Some(version);
        }
        Ok(selector)
    }

    pub(crate) fn error(&self, reason: impl Into<String>) -> Error {
        Error::NoData { path: self.text.into(), reason: reason.into() }
    }

    pub(crate) fn evaluate(&self, partitions: &Partitions) -> Result<Option<bool>> {
        let Some(filter) = &self.filter else { return Ok(Some(true)) };
        filter.evaluate(partitions).map_err(|reason| self.error(reason))
    }

    /// Decides whether a file is selected. Every column of the condition must be one of its
    /// partitions, because the file could otherwise hold both wanted and unwanted rows.
    pub(crate) fn selects(&self, file: &str, partitions: &Partitions) -> Result<bool> {
        let names = || Vec::from_iter(partitions.iter().map(|(name, _)| name.as_str()));
        let mut columns = self.filter.iter().flat_map(Filter::columns);
        let Some(column) = columns.find(|column| !names().contains(column)) else {
            return Ok(self.evaluate(partitions)? == Some(true));
        };
        let known = if partitions.is_empty() { "none".into() } else { names().join(", ") };
        Err(self.error(format!(
            "{file} is not partitioned by {column:?} (its partition columns: {known}); a condition \
             selects whole partitions, so use only those columns, or leave this file out"
        )))
    }
}

/// Returns true if `path` names a Kafka topic, which can only be read as a stream.
#[must_use]
pub fn is_topic(path: &str) -> bool {
    // tidy: not a location: a topic
    path.starts_with("kafka://")
}

/// Returns a data path without its table version and its condition.
#[must_use]
pub fn selected_path(text: &str) -> &str {
    Selector::parse(text).map_or(text, |selector| selector.path)
}

/// Returns a data path that selects the same rows as `text` does in `directory`, from any working
/// directory and after later writes to one of the Delta `tables`. The tables are given by their
/// canonical paths and their versions.
#[must_use]
pub fn permanent_path(text: &str, directory: &Path, tables: &[(String, u64)]) -> String {
    let is_local = BucketPath::split(text).is_none() && !is_frame(text);
    let absolute = match is_local {
        true => directory.join(strip_file_scheme(text)).to_string_lossy().into_owned(),
        false => text.to_owned(),
    };
    let Ok(Selector { path, version: None, condition, .. }) = Selector::parse(&absolute) else {
        return absolute;
    };
    let path = path.trim_end_matches('/');
    // A pattern does not exist itself, but one of the folders above it does.
    let mut folders = Path::new(path).ancestors().filter(|_| is_local);
    let real = folders.find_map(|folder| folder.canonicalize().ok()).unwrap_or_else(|| path.into());
    match tables.iter().find(|(root, _)| real.starts_with(root)) {
        Some((_, version)) => format!("{path}@v{version}{condition}"),
        None => absolute,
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
            assert_eq!(
                permanent_path(given, Path::new(&root), &tables),
                expected.replace('$', &root)
            );
        }
    }
}
