//! Parses the paths and URIs that name a place on a disk or in a bucket.
//!
//! No other module looks at a location's scheme; `cargo xtask test --only tidy` checks that.

use std::path::{Component, Path, PathBuf};
use std::str::FromStr;
use std::{env, fmt, fs};

use crate::Provider;

const FILE: &str = "file://";

impl Provider {
    /// Returns the provider of a URI, or `None` for a path or an unknown scheme.
    #[must_use]
    pub fn of(uri: &str) -> Option<Self> {
        match uri.split_once(":/")?.0 {
            "s3" | "s3a" => Some(Provider::S3),
            "gs" => Some(Provider::Google),
            "az" | "abfs" | "abfss" => Some(Provider::Azure),
            _ => None,
        }
    }
}

/// A directory, or a prefix in a bucket, that holds checkpoints, an export or other results.
///
/// A process turns what its user wrote into a location with [`Location::parse`], and sends the
/// [`uri`](Location::uri) to other processes, which read it with [`Location::from_uri`]. The
/// relative and absolute spellings of a path have the same URI, so URIs can be compared as text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    uri: String,
}

/// The kind of a [`Location`], with its parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place<'a> {
    /// An absolute path.
    Directory(&'a Path),
    /// A prefix in a bucket.
    Bucket(BucketPath<'a>),
}

/// The error for a text that is not a [`Location`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} {problem}; expected a directory or s3://, gs:// or az://bucket/prefix")]
pub struct InvalidLocation {
    text: String,
    problem: String,
}

impl InvalidLocation {
    fn new(text: &str, problem: impl Into<String>) -> Self {
        Self { text: text.into(), problem: problem.into() }
    }
}

impl Location {
    /// Parses what a user wrote: a relative or absolute path, a path that starts with `~/`,
    /// `file:///directory` or `s3://bucket/prefix`.
    ///
    /// A path is made absolute, and need not exist. Its symbolic links stay, because the servers
    /// may share the path but not its target.
    ///
    /// # Errors
    /// Fails if `text` is empty, has another scheme, or is a mistyped URI such as `s3:/bucket`.
    pub fn parse(text: &str) -> Result<Self, InvalidLocation> {
        let invalid = |problem: &str| InvalidLocation::new(text, problem);
        let path = match text.strip_prefix(FILE) {
            Some(path) if path.starts_with('/') => PathBuf::from(path),
            _ if text.is_empty() => return Err(invalid("is empty")),
            _ if Self::is_uri(text) => return Self::from_uri(text),
            _ => expand_home(text).ok_or_else(|| invalid("needs HOME, which is not set"))?,
        };
        let absolute = std::path::absolute(path).map_err(|error| {
            invalid(&format!("is relative to a working directory that cannot be read ({error})"))
        })?;
        let path = normalize(&absolute);
        let path = path.to_str().ok_or_else(|| invalid("leads to a path that is not UTF-8"))?;
        Ok(Self { uri: format!("{FILE}{path}") })
    }

    /// Parses `file:///directory` or `s3://bucket/prefix`. The result depends on neither the file
    /// system nor the working directory, so all processes agree on it.
    ///
    /// # Errors
    /// Fails for any other text, and for a URI with a `..` segment.
    pub fn from_uri(uri: &str) -> Result<Self, InvalidLocation> {
        let invalid = |problem: &str| Err(InvalidLocation::new(uri, problem));
        let (start, path) = match uri.split_once("://") {
            Some(("file", path)) if path.starts_with('/') => ("file:///", path),
            Some(("file", _)) => return invalid("needs an absolute path after file://"),
            Some(_) if Provider::of(uri).is_none() => return invalid("has an unsupported scheme"),
            Some((_, path)) if path.is_empty() || path.starts_with('/') => {
                return invalid("has no bucket name");
            }
            Some((_, path)) => (&uri[..uri.len() - path.len()], path),
            None => return invalid("is not a valid URI"),
        };
        let segments = Vec::from_iter(path.split('/').filter(|name| !matches!(*name, "" | ".")));
        if segments.contains(&"..") {
            return invalid("contains `..`");
        }
        Ok(Self { uri: format!("{start}{}", segments.join("/")) })
    }

    /// Returns true if `text` is a URI or was meant as one. As a path, the mistyped `s3:/bucket`
    /// would name a directory `s3:`.
    #[must_use]
    pub fn is_uri(text: &str) -> bool {
        text.split_once(':').is_some_and(|(scheme, rest)| {
            scheme.eq_ignore_ascii_case("s3") || (is_scheme(scheme) && rest.starts_with('/'))
        })
    }

    /// Returns `file:///directory` or `s3://bucket/prefix`. Special characters are not escaped.
    #[must_use]
    pub fn uri(&self) -> &str {
        &self.uri
    }

    /// Returns true if `other` is this location or lies under it. Symbolic links are not resolved.
    #[must_use]
    pub fn contains(&self, other: &Location) -> bool {
        let rest = other.uri.strip_prefix(self.uri.strip_suffix('/').unwrap_or(&self.uri));
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// Returns the directory or the bucket.
    #[must_use]
    pub fn place(&self) -> Place<'_> {
        match BucketPath::split(&self.uri) {
            Some(path) => Place::Bucket(path),
            None => Place::Directory(Path::new(strip_file_scheme(&self.uri))),
        }
    }

    /// Returns the absolute path, or `None` for a bucket.
    #[must_use]
    pub fn directory(&self) -> Option<&Path> {
        match self.place() {
            Place::Directory(path) => Some(path),
            Place::Bucket(_) => None,
        }
    }
}

impl FromStr for Location {
    type Err = InvalidLocation;

    fn from_str(text: &str) -> Result<Self, InvalidLocation> {
        Self::parse(text)
    }
}

/// Writes the location as a user would: an absolute path, or `s3://bucket/prefix`.
impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(strip_file_scheme(&self.uri))
    }
}

/// The parts of `scheme://bucket/key`, for any object store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BucketPath<'a> {
    /// The scheme, such as `s3`.
    pub scheme: &'a str,
    /// The name of the bucket.
    pub bucket: &'a str,
    /// The URI of the bucket itself, such as `s3://logs`.
    pub root: &'a str,
    /// The rest as it was written, without the slash before it. It may be empty.
    pub key: &'a str,
}

impl<'a> BucketPath<'a> {
    /// Splits a URI. Returns `None` for a local path or a `file://` URI.
    #[must_use]
    pub fn split(path: &'a str) -> Option<Self> {
        let (scheme, rest) = path.split_once("://")?;
        let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));
        let root = &path[..path.len() - rest.len() + bucket.len()];
        (is_scheme(scheme) && scheme != "file").then_some(Self { scheme, bucket, root, key })
    }
}

/// Returns the path of a `file://` URI, and any other text unchanged.
#[must_use]
pub fn strip_file_scheme(text: &str) -> &str {
    text.strip_prefix(FILE).unwrap_or(text)
}

/// Turns `s3:/bucket` back into `s3://bucket`. Python's `pathlib` collapses the two slashes.
#[must_use]
pub fn restore_slashes(text: &str) -> String {
    match text.split_once(":/") {
        Some((scheme, rest)) if Provider::of(text).is_some() && !rest.starts_with('/') => {
            format!("{scheme}://{rest}")
        }
        _ => text.into(),
    }
}

fn is_scheme(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

/// Replaces a leading `~`, which a shell leaves alone in `--to=~/a` and in configuration files.
fn expand_home(text: &str) -> Option<PathBuf> {
    match Path::new(text).strip_prefix("~") {
        Ok(rest) => env::home_dir().map(|home| home.join(rest)),
        Err(_) => Some(text.into()),
    }
}

/// Removes `.` and `..` from an absolute path.
fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::from("/");
    for component in path.components() {
        match component {
            Component::ParentDir => {
                // The parent of a link is that of its target.
                if normal.is_symlink() {
                    normal = fs::canonicalize(&normal).unwrap_or(normal);
                }
                normal.pop();
            }
            Component::Normal(name) => normal.push(name),
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    normal
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn uri(text: &str) -> String {
        Location::parse(text).unwrap().uri().to_owned()
    }

    #[test]
    fn all_spellings_of_a_directory_have_one_uri() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap().display().to_string();
        symlink("a/b", format!("{root}/link")).unwrap();
        let expected = format!("file://{root}/a/b");
        let spellings = ["$/a/b", "$//a/./b/", "file://$/a/c/../b", "$/link/../b"];
        fs::create_dir_all(format!("{root}/a/b")).unwrap();
        for spelling in spellings {
            assert_eq!(uri(&spelling.replace('$', &root)), expected, "{spelling}");
        }
        assert_eq!(Location::from_uri(&expected).unwrap().to_string(), format!("{root}/a/b"));
    }

    #[test]
    fn relative_paths_start_at_the_working_or_home_directory() {
        let inside = |directory: PathBuf, name| uri(directory.join(name).to_str().unwrap());
        for name in ["a", "a:b", "~a", "./s3:/a", "a/b://c"] {
            assert_eq!(uri(name), inside(env::current_dir().unwrap(), name));
        }
        assert_eq!(uri("~/a"), inside(env::home_dir().unwrap(), "a"));
        assert_eq!(uri("/"), "file:///");
    }

    #[test]
    fn symbolic_link_keeps_its_name() {
        let directory = tempfile::tempdir().unwrap();
        symlink(".", directory.path().join("link")).unwrap();
        let path = format!("{}/link/job", directory.path().display());
        assert_eq!(uri(&path), format!("file://{path}"));
    }

    #[test]
    fn bucket_has_a_name_and_a_key() {
        let location = Location::parse("s3://models//ctr/v1/").unwrap();
        let path =
            BucketPath { scheme: "s3", bucket: "models", root: "s3://models", key: "ctr/v1" };
        assert_eq!(location.place(), Place::Bucket(path));
        assert_eq!(location.to_string(), "s3://models/ctr/v1");
        assert_eq!(uri("s3://models/"), "s3://models");
    }

    #[test]
    fn mistyped_uri_is_not_taken_for_a_directory() {
        let mistyped = ["s3:/b", "s3:b", "S3://b", "s3://", "s3:///b", "s3://b/../c", "file:/a"];
        for text in mistyped.into_iter().chain(["", "file://a", "ftp://b", "gs:/b"]) {
            let error = Location::parse(text).unwrap_err().to_string();
            assert!(error.starts_with(&format!("{text:?} ")), "{error}");
        }
    }

    #[test]
    fn uri_of_another_process_is_never_a_plain_path() {
        for text in ["a", "/a", "file:///a/../b"] {
            assert!(Location::from_uri(text).is_err(), "{text}");
        }
    }

    #[test]
    fn only_the_slashes_of_a_bucket_are_restored() {
        assert_eq!(restore_slashes("gs:/b/c"), "gs://b/c");
        for text in ["gs://b/c", "a:/b", "/s3:/b"] {
            assert_eq!(restore_slashes(text), text);
        }
    }
}
