use std::fmt;
use std::sync::Arc;

use downpour_data::{BatchOptions, Batches, Dataset, Encoder, Files, Schema};
use parking_lot::Mutex;

use crate::Result;

/// A source of data that becomes a [`Dataset`] once the schema is known: [`Parquet::glob`],
/// [`Paths`], or a custom dataset in an `Arc`.
pub trait Source {
    /// Opens the dataset for the columns of `schema`.
    ///
    /// # Errors
    /// Fails if a path matches no file or a file cannot be read.
    fn open(self, schema: &Schema) -> Result<Arc<dyn Dataset>>;

    /// Returns the paths, if this source consists of paths. A loop uses them to keep a Delta table
    /// at the version of the job's run.
    fn paths(&self) -> Option<Paths> {
        None
    }

    /// Reads the first row of every file, to find unsuitable data before it is needed.
    ///
    /// # Errors
    /// Fails as [`Source::open`] does, or if a file lacks a column or its first rows are invalid.
    fn check_columns(self, schema: &Schema) -> Result<()>
    where
        Self: Sized,
    {
        let dataset = self.open(schema)?;
        let mut tasks = dataset.tasks()?;
        tasks.dedup_by(|next, first| next.file == first.file);
        for task in tasks {
            let options = BatchOptions { batch_size: 1, shuffle_rows: 0, seed: 0 };
            let encoder = Encoder::new(schema.clone());
            Batches::new(dataset.clone(), encoder, [task], options).next().transpose()?;
        }
        Ok(())
    }
}

/// A list of files, folders, Delta tables and glob patterns, local or in buckets. A path may select
/// partitions (`clicks where day >= 2026-12-01`) or a table version (`clicks@v12`). See
/// `docs/guides/data.md`.
///
/// The files are listed when the paths are first opened. All clones then read those same files.
#[derive(Clone)]
pub struct Paths {
    paths: Vec<String>,
    files: Arc<Mutex<Option<Files>>>,
}

impl fmt::Debug for Paths {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.paths.fmt(f)
    }
}

impl PartialEq for Paths {
    fn eq(&self, other: &Self) -> bool {
        self.paths == other.paths
    }
}

/// A shorthand for reading Parquet files.
#[derive(Clone, Copy, Debug)]
pub struct Parquet;

impl Paths {
    /// Creates a source from paths, without listing them yet.
    pub fn new<P: Into<String>>(paths: impl IntoIterator<Item = P>) -> Self {
        Self { paths: paths.into_iter().map(Into::into).collect(), files: Arc::default() }
    }

    /// Returns the files, opened for the columns of `schema`.
    ///
    /// # Errors
    /// Fails as [`downpour_data::open`] does.
    pub fn files(&self, schema: &Schema) -> Result<Files> {
        let mut opened = self.files.lock();
        let files = match &*opened {
            Some(files) => files.with_schema(schema)?,
            None => downpour_data::open(&self.paths, schema)?,
        };
        Ok(opened.insert(files).clone())
    }

    /// Returns the files as they were last opened.
    pub(crate) fn opened(&self) -> Option<Files> {
        self.files.lock().clone()
    }

    pub(crate) fn replace(&self, files: Files) {
        *self.files.lock() = Some(files);
    }
}

impl Parquet {
    /// Returns the files that match a glob pattern as a source.
    pub fn glob(pattern: impl Into<String>) -> Paths {
        Paths::new([pattern])
    }
}

impl Source for Paths {
    fn open(self, schema: &Schema) -> Result<Arc<dyn Dataset>> {
        Ok(Arc::new(self.files(schema)?))
    }

    fn paths(&self) -> Option<Paths> {
        Some(self.clone())
    }
}

impl Source for Arc<dyn Dataset> {
    fn open(self, _: &Schema) -> Result<Arc<dyn Dataset>> {
        Ok(self)
    }
}
