use std::sync::Arc;

use downpour_data::{BatchOptions, Batches, Dataset, Encoder, Schema};

use crate::Result;

/// A source of data that becomes a [`Dataset`] once the schema is known: [`Parquet::glob`],
/// [`Paths`], or a custom dataset in an `Arc`.
pub trait Source {
    /// Opens the dataset for the columns of `schema`.
    ///
    /// # Errors
    /// Fails if a path matches no file or a file cannot be read.
    fn open(self, schema: &Schema) -> Result<Arc<dyn Dataset>>;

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

/// A list of files, directories and glob patterns (`train/*.parquet`). A file's format is inferred
/// from its name, unless the schema's `[file]` section sets it.
#[derive(Clone, Debug)]
pub struct Paths(Vec<String>);

/// A shorthand for reading Parquet files.
#[derive(Clone, Copy, Debug)]
pub struct Parquet;

impl Paths {
    /// Creates a source from files, directories and glob patterns.
    pub fn new<P: Into<String>>(paths: impl IntoIterator<Item = P>) -> Self {
        Self(paths.into_iter().map(Into::into).collect())
    }
}

impl Parquet {
    /// Returns the files that match a glob pattern as a source.
    pub fn glob(pattern: impl Into<String>) -> Paths {
        Paths(vec![pattern.into()])
    }
}

impl Source for Paths {
    fn open(self, schema: &Schema) -> Result<Arc<dyn Dataset>> {
        Ok(Arc::new(downpour_data::open(&self.0, schema)?))
    }
}

impl Source for Arc<dyn Dataset> {
    fn open(self, _: &Schema) -> Result<Arc<dyn Dataset>> {
        Ok(self)
    }
}
