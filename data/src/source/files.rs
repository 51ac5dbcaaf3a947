use std::collections::{BTreeSet, HashSet};
use std::fs;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::sync::Arc;

use crate::encode::hash;
use crate::schema::{FileSpec, Format};
use crate::source::{csv, libfm, parquet};
use crate::{BatchReader, Dataset, Error, Part, Result, Schema, Task};

/// A [`Dataset`] backed by Parquet, CSV, TSV, libFM or libsvm files. Formats can be mixed.
pub struct Files {
    files: Vec<String>,
    layout: Arc<Layout>,
    /// Maximum task size as (Parquet rows, text bytes). If `None`, it is derived from
    /// [`TARGET_TASKS`].
    task_max: Option<(u64, u64)>,
}

/// Minimum number of tasks, unless they would become too small. A task is the unit that workers
/// share, and the unit that is retrained when a worker fails.
const TARGET_TASKS: u64 = 128;
/// Minimum and maximum rows of a Parquet task. Opening a task in the middle of a row group has to
/// skip all earlier rows of the group.
const TASK_ROWS: (u64, u64) = (1024, 1 << 16);
/// Minimum and maximum bytes of a text task. Text files can be opened at any offset.
const TASK_BYTES: (u64, u64) = (64 << 10, 16 << 20);

/// The parts of a schema that the readers need.
#[derive(Debug, Default)]
pub(crate) struct Layout {
    pub(crate) file: FileSpec,
    /// Column names for text files, if the schema lists them.
    pub(crate) text_columns: Vec<String>,
    /// The columns to read.
    pub(crate) wanted: BTreeSet<String>,
    /// Whether to read every column of a Parquet or CSV file instead, in file order.
    all_columns: bool,
}

impl Layout {
    /// Returns the columns to read from a file that has the columns `present`.
    pub(crate) fn select<'a>(&'a self, present: &'a [impl AsRef<str>]) -> Vec<&'a str> {
        match self.all_columns {
            true => present.iter().map(AsRef::as_ref).collect(),
            false => self.wanted.iter().map(String::as_str).collect(),
        }
    }
}

/// Opens a dataset from files, directories and glob patterns (`train/*.parquet`).
///
/// Only the columns that the schema uses are read.
///
/// # Errors
/// Fails if a path matches no data, or if a file is compressed or has an unknown format.
pub fn open<S: AsRef<str>>(paths: &[S], schema: &Schema) -> Result<Files> {
    let layout = Layout {
        file: schema.spec().file.clone(),
        text_columns: schema.text_columns().to_vec(),
        wanted: schema.columns().into_iter().map(String::from).collect(),
        all_columns: false,
    };
    open_as(paths, layout)
}

/// Like [`open`], but without a schema.
pub(crate) fn open_all_columns<S: AsRef<str>>(paths: &[S]) -> Result<Files> {
    open_as(paths, Layout { all_columns: true, ..Layout::default() })
}

fn open_as<S: AsRef<str>>(paths: &[S], layout: Layout) -> Result<Files> {
    let mut files = BTreeSet::new();
    for path in paths {
        files.extend(find(path.as_ref(), layout.file.format)?);
    }
    if files.is_empty() {
        return Err(Error::NoData {
            path: "data".into(),
            reason: "no files were specified".into(),
        });
    }
    // Drop duplicates, such as a symlink `latest.csv` next to its target.
    let mut real = HashSet::new();
    files.retain(|file| real.insert(fs::canonicalize(file).unwrap_or_else(|_| file.into())));
    let files =
        Files { files: files.into_iter().collect(), layout: Arc::new(layout), task_max: None };
    files.files.iter().try_for_each(|file| files.format(file).map(drop))?;
    Ok(files)
}

impl Files {
    /// Returns the file paths in sorted order.
    #[must_use]
    pub fn files(&self) -> &[String] {
        &self.files
    }

    pub(crate) fn parquet_files(&self) -> impl Iterator<Item = &String> {
        self.files.iter().filter(|file| matches!(self.format(file), Ok(Format::Parquet)))
    }

    /// Limits each task to `rows_max` rows (Parquet) or `bytes_max` bytes (text).
    ///
    /// By default the data is split into at least 128 tasks, with the size limit clamped to between
    /// 1,024 and 65,536 rows, or 64 KiB and 16 MiB.
    #[must_use]
    pub fn task_size(mut self, rows_max: u64, bytes_max: u64) -> Self {
        self.task_max = Some((rows_max.max(1), bytes_max.max(1)));
        self
    }

    /// Returns the maximum task size as (rows, bytes).
    fn task_max(&self) -> Result<(u64, u64)> {
        if let Some(max) = self.task_max {
            return Ok(max);
        }
        let (mut rows, mut bytes) = (0, 0);
        for file in &self.files {
            match self.format(file)? {
                Format::Parquet => rows += parquet::rows(file)?,
                _ => bytes += size(file)?,
            }
        }
        let share = |of: u64, (min, max): (u64, u64)| (of / TARGET_TASKS).clamp(min, max);
        Ok((share(rows, TASK_ROWS), share(bytes, TASK_BYTES)))
    }

    fn format(&self, file: &str) -> Result<Format> {
        let path = Path::new(file);
        if is_compressed(path) {
            return Err(Error::file(
                file,
                "compressed files are not supported; decompress the file first",
            ));
        }
        let known = self.layout.file.format.or_else(|| format_by_name(path));
        known.ok_or_else(|| {
            Error::file(
                file,
                "cannot infer the format from the file name (.parquet, .csv, .tsv, .libfm, \
                 .libsvm); set `format` under [file] in the schema",
            )
        })
    }
}

impl Dataset for Files {
    fn tasks(&self) -> Result<Vec<Task>> {
        let mut tasks = Vec::new();
        let (rows_max, bytes_max) = self.task_max()?;
        for file in &self.files {
            match self.format(file)? {
                Format::Parquet => tasks.extend(parquet::tasks(file, rows_max)?),
                _ => tasks.extend(text_tasks(file, bytes_max)?),
            }
        }
        if tasks.is_empty() {
            let reason = format!("no rows in any of {} files", self.files.len());
            return Err(Error::NoData { path: self.files[0].clone(), reason });
        }
        Ok(tasks)
    }

    fn open(&self, task: &Task) -> Result<BatchReader> {
        match self.format(&task.file)? {
            Format::Parquet => parquet::open(task, &self.layout),
            Format::Csv => csv::open(task, &self.layout, b',', true),
            Format::Tsv => csv::open(task, &self.layout, b'\t', false),
            Format::Libfm | Format::Libsvm => libfm::open(task, &self.layout),
        }
    }

    fn fingerprint(&self) -> Result<u64> {
        let mut sum = 0;
        for file in &self.files {
            sum = hash::fold(sum, &ends(file).map_err(|error| Error::file(file, error))?);
        }
        Ok(sum)
    }
}

/// Number of bytes that [`Dataset::fingerprint`] reads from each end of a file.
const FINGERPRINT_BYTES: u64 = 16 << 10;

/// Returns the length, first bytes and last bytes of a file. This detects changed Parquet data,
/// because the footer holds the sizes and value ranges of the columns.
fn ends(file: &str) -> io::Result<Vec<u8>> {
    let mut handle = fs::File::open(file)?;
    let size = handle.metadata()?.len();
    let mut ends = size.to_le_bytes().to_vec();
    handle.by_ref().take(FINGERPRINT_BYTES).read_to_end(&mut ends)?;
    handle.seek(SeekFrom::Start(size.saturating_sub(FINGERPRINT_BYTES)))?;
    handle.take(FINGERPRINT_BYTES).read_to_end(&mut ends)?;
    Ok(ends)
}

/// Returns the index of `column` in `present`. Fails if it is missing or duplicated.
pub(crate) fn column_index(column: &str, present: &[impl AsRef<str>], file: &str) -> Result<usize> {
    let mut matches = (0..present.len()).filter(|&index| present[index].as_ref() == column);
    match (matches.next(), matches.next()) {
        (Some(index), None) => Ok(index),
        (Some(_), Some(_)) => {
            Err(Error::file(file, format!("column {column:?} appears more than once")))
        }
        (None, _) => Err(Error::MissingColumn {
            file: file.into(),
            column: column.into(),
            present: present.iter().map(|name| name.as_ref().into()).collect(),
            hint: None,
        }),
    }
}

/// Returns the byte range of a text task.
pub(crate) fn byte_range(task: &Task) -> Result<(u64, u64)> {
    match task.part {
        Part::Whole => Ok((0, u64::MAX)),
        Part::Bytes { start, end } => Ok((start, end)),
        Part::Rows { .. } => Err(Error::file(&task.file, "a text file has no row groups")),
    }
}

fn size(file: &str) -> Result<u64> {
    Ok(fs::metadata(file).map_err(|error| Error::file(file, error))?.len())
}

/// Splits a text file into equal byte ranges. A line belongs to the range in which it starts.
fn text_tasks(file: &str, bytes_max: u64) -> Result<Vec<Task>> {
    let size = size(file)?;
    if size == 0 {
        return Err(Error::file(file, "the file is empty"));
    }
    let count = size.div_ceil(bytes_max);
    let boundary = |i: u64| (u128::from(size) * u128::from(i) / u128::from(count)) as u64;
    let part = |i| Part::Bytes { start: boundary(i), end: boundary(i + 1) };
    Ok((0..count).map(|i| Task { file: file.into(), part: part(i), rows: None }).collect())
}

fn format_by_name(path: &Path) -> Option<Format> {
    match path.extension()?.to_str()?.to_ascii_lowercase().as_str() {
        "parquet" | "pq" => Some(Format::Parquet),
        "csv" => Some(Format::Csv),
        "tsv" | "tab" => Some(Format::Tsv),
        "libfm" | "ffm" | "libffm" => Some(Format::Libfm),
        "libsvm" | "svm" | "svmlight" => Some(Format::Libsvm),
        _ => None,
    }
}

/// Returns true if the extension is that of a compressed file. Parquet's internal compression does
/// not count.
fn is_compressed(path: &Path) -> bool {
    const EXTENSIONS: [&str; 6] = ["gz", "bz2", "xz", "zst", "lz4", "zip"];
    let extension = path.extension();
    extension.is_some_and(|extension| {
        EXTENSIONS.iter().any(|compressed| extension.eq_ignore_ascii_case(compressed))
    })
}

/// Returns true if a directory entry should be read as data.
fn is_data(path: &Path, format: Option<Format>) -> bool {
    // Spark and similar tools write marker files such as `_SUCCESS` next to the data.
    let hidden = path
        .file_name()
        .is_some_and(|name| matches!(name.as_encoded_bytes().first(), Some(b'.' | b'_')));
    if hidden || !path.is_file() {
        return !hidden && is_dataset_dir(path);
    }
    let known = |path: &Path| match path.extension() {
        // Accept names like `part-00000`. Other files next to them (schema.toml, README.md, logs)
        // have an extension.
        None => format.is_some(),
        Some(_) => format_by_name(path).is_some(),
    };
    if is_compressed(path) {
        // Include it so that `Files::format` rejects it, since skipping it would drop its rows
        // unnoticed. Skip it only if a decompressed version exists too.
        let decompressed = path.with_extension("");
        let is_archive =
            path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("zip"))
                && decompressed.extension().is_none();
        return known(&decompressed) && !decompressed.exists() && !is_archive;
    }
    known(path)
}

/// Returns true for a directory named like a data file, as in Spark's
/// `clicks.parquet/part-00000.parquet`.
fn is_dataset_dir(path: &Path) -> bool {
    path.is_dir() && format_by_name(path).is_some()
}

/// Returns true if `found` is a dotfile that a shell would not match with `pattern`, such as an
/// editor backup. A dot written in the pattern is honored.
fn is_hidden(found: &Path, pattern: &str) -> bool {
    let parts: Vec<&str> = pattern.split('/').collect();
    let literal = parts.iter().take_while(|part| !part.contains(['*', '?', '['])).count();
    let (literal, matched) = parts.split_at(literal);
    let Ok(names) = found.strip_prefix(literal.join("/") + "/") else { return false };
    let dotted = |name: &[u8]| name.first() == Some(&b'.');
    !matched.iter().any(|part| dotted(part.as_bytes()))
        && names.iter().any(|name| dotted(name.as_encoded_bytes()))
}

/// Expands a file, directory or glob pattern into file paths. `format` is the schema's format, if
/// set.
fn find(path: &str, format: Option<Format>) -> Result<Vec<String>> {
    let no_data = |reason: &str| Error::NoData { path: path.into(), reason: reason.into() };
    let name = |path: &Path| {
        let name = path.to_str().map(String::from);
        name.ok_or_else(|| Error::file(path.to_string_lossy(), "the file name is not valid UTF-8"))
    };
    if Path::new(path).is_dir() {
        let entries = fs::read_dir(path).map_err(|error| Error::file(path, error))?;
        let mut found = Vec::new();
        for entry in entries {
            let entry = entry.map_err(|error| Error::file(path, error))?.path();
            if is_data(&entry, format) {
                match entry.is_dir() {
                    true => found.extend(find(&name(&entry)?, format)?),
                    false => found.push(name(&entry)?),
                }
            }
        }
        return match (found.is_empty(), format) {
            (false, _) => Ok(found),
            (true, Some(_)) => Err(no_data(
                "the directory contains no .parquet, .csv, .tsv, .libfm or .libsvm file and no \
                 file without an extension; specify other files by name or with a pattern",
            )),
            (true, None) => Err(no_data(
                "the directory contains no .parquet, .csv, .tsv, .libfm or .libsvm file; for \
                 files without an extension, set `format` under [file] in the schema",
            )),
        };
    }
    if Path::new(path).exists() {
        return Ok(vec![path.into()]);
    }
    if !path.contains(['*', '?', '[']) {
        return Err(no_data("no such file or directory"));
    }
    let matches = glob::glob(path).map_err(|error| no_data(error.msg))?;
    let mut files = Vec::new();
    for found in matches {
        let found = found.map_err(|error| Error::file(path, error))?;
        if is_hidden(&found, path) {
            continue;
        }
        if is_dataset_dir(&found) {
            files.extend(find(&name(&found)?, format)?);
        } else if !found.is_dir() {
            files.push(name(&found)?);
        }
    }
    if files.is_empty() { Err(no_data("no file matches")) } else { Ok(files) }
}
