use std::fmt;
use std::sync::Arc;

use downpour_data::{CheckOptions, DataCheck, Dataset, Files, LabelUse, Listed};
use downpour_features::{Encoded, Schema, Spec};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::{StreamSource, Streaming};
use crate::Result;
use crate::loss::Targets;

/// A source of data that becomes a [`Dataset`] once the schema is known: [`Parquet::glob`],
/// [`Paths`], or a custom dataset in an `Arc`.
pub trait Source: Send + Sync + 'static {
    /// Opens the dataset for the columns of `schema`.
    ///
    /// # Errors
    /// Fails if a path matches no file or a file cannot be read.
    fn open(&self, schema: &Schema) -> Result<Arc<dyn Dataset>>;

    /// Returns the paths, if this source consists of paths. A loop uses them to keep a Delta table
    /// at the version of the job's run.
    fn paths(&self) -> Option<Paths> {
        None
    }

    /// Checks the columns of every file and a sample of the rows. Loops do this for their own data;
    /// call it to find unsuitable data before it is needed. It logs no warnings: pass the result to
    /// [`Job::report_check`](crate::Job::report_check).
    ///
    /// # Errors
    /// Fails as [`Source::open`] and [`DataCheck::run`] do, or if a label does not suit the
    /// schema's loss.
    fn check(&self, schema: &Schema, options: CheckOptions) -> Result<Arc<DataCheck>> {
        check(self, schema, options)
    }
}

fn check(
    source: &(impl Source + ?Sized),
    schema: &Schema,
    options: CheckOptions,
) -> Result<Arc<DataCheck>> {
    // A stream's sample may be tiny, and its bad records are skipped.
    let is_stream = source.paths().is_some_and(|paths| paths.is_stream());
    let options = match is_stream {
        true => CheckOptions { allow_unlearnable: true, max_malformed: 1.0, ..options },
        false => options,
    };
    let check_labels = |batch: &Encoded| match options.labels {
        LabelUse::SchemaLoss if !is_stream => Targets::new(schema, batch, 1.0).map(drop),
        _ => Ok(()),
    };
    let check = DataCheck::run(schema, options, |schema| source.open(schema), check_labels)?;
    if is_stream {
        // No later read decides whether a column is always empty, as a misspelled one is.
        check.read_rest(|_| Result::Ok(()))?;
    }
    Ok(Arc::new(check))
}

/// A list of files, folders, Delta tables and glob patterns, local or in buckets. A path may select
/// partitions (`clicks where day >= 2026-12-01`) or a table version (`clicks@v12`). See
/// `docs/guides/data.md`.
///
/// The files are listed when the paths are first opened. All clones then read those same files,
/// and share their [checks](Source::check).
#[derive(Clone)]
pub struct Paths {
    paths: Vec<String>,
    versions: Vec<u64>,
    files: Arc<Mutex<Option<Files>>>,
    checks: Arc<Mutex<Vec<Arc<DataCheck>>>>,
    /// Set if the data grows. `files` is then a sample of it.
    pub(crate) stream: Option<Arc<StreamSource>>,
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
        let paths = paths.into_iter().map(Into::into).collect();
        Self {
            paths,
            versions: Vec::new(),
            files: Arc::default(),
            checks: Arc::default(),
            stream: None,
        }
    }

    /// Creates a source that grows: `kafka://BROKERS/TOPIC`, a Delta table or a folder. The job's
    /// workers share it, and train each record once.
    ///
    /// Opening it waits until the source answers and has a record, or until `stop` is canceled.
    ///
    /// ```
    /// # use downpour_engine::{CancellationToken, Paths, Streaming};
    /// let options = Streaming { min_auc: Some(0.7), ..Streaming::default() };
    /// let clicks = Paths::stream("kafka://broker:9092/clicks", options, CancellationToken::new());
    /// ```
    #[must_use]
    pub fn stream(path: &str, options: Streaming, stop: CancellationToken) -> Self {
        let stream = StreamSource::new(path.into(), options, stop);
        Self { stream: Some(Arc::new(stream)), ..Self::new([path]) }
    }

    /// Returns true if this is a [stream](Paths::stream), whose [files](Paths::files) are a sample.
    #[must_use]
    pub fn is_stream(&self) -> bool {
        self.stream.is_some()
    }

    /// Returns these paths, to be listed anew with their Delta tables at `versions`.
    #[must_use]
    pub fn at_versions(self, versions: Vec<u64>) -> Self {
        Self { versions, stream: self.stream, ..Self::new(self.paths) }
    }

    /// Returns the version of each Delta table whose path states none: the one that has been
    /// opened, or else the latest.
    ///
    /// # Errors
    /// Fails if the paths cannot be listed.
    pub fn versions(&self) -> Result<Vec<u64>> {
        match self.opened() {
            Some(files) => Ok(files.versions().into()),
            None => Ok(downpour_data::latest_versions(&self.paths)?),
        }
    }

    /// Returns the files, opened for the columns of `schema`.
    ///
    /// # Errors
    /// Fails as [`downpour_data::open`] does.
    pub fn files(&self, schema: &Schema) -> Result<Files> {
        let mut opened = self.files.lock();
        let files = match (&*opened, &self.stream) {
            (_, Some(stream)) => stream.sample(schema)?,
            (Some(files), None) => files.with_schema(schema)?,
            (None, None) => downpour_data::open_at(&self.paths, schema, &self.versions)?,
        };
        Ok(opened.insert(files).clone())
    }

    /// Returns `schema` with the [lengths of its lists](Files::infer_list_lengths) in these files.
    ///
    /// # Errors
    /// Fails if the files cannot be read.
    pub fn with_list_lengths(&self, schema: Schema) -> Result<Schema> {
        // Evaluation data may lack the weight column.
        let files = self.files(&Schema::new(Spec { weight: None, ..schema.spec().clone() })?)?;
        Ok(files.infer_list_lengths(&schema)?)
    }

    /// Returns a [sample of the numbers](Files::sample_numbers) in these files.
    ///
    /// # Errors
    /// Fails if the files cannot be opened.
    pub fn sample_numbers(&self, schema: &Schema) -> Result<Vec<f32>> {
        let files = self.opened().map_or_else(|| self.files(schema), Ok)?;
        Ok(files.sample_numbers(schema)?)
    }

    /// Lists the files, unless they are open or those of a stream.
    pub(crate) fn list_if_closed(&self, schema: &Schema) -> Result<Option<Listed>> {
        if self.is_stream() || self.opened().is_some() {
            return Ok(None);
        }
        Ok(Some(Listed::new(&self.paths, &schema.spec().file, &self.versions)?))
    }

    /// Returns the paths as they were given.
    pub(crate) fn texts(&self) -> &[String] {
        &self.paths
    }

    /// Returns the files as they were last opened.
    pub(crate) fn opened(&self) -> Option<Files> {
        self.files.lock().clone()
    }

    pub(crate) fn replace(&self, files: Files) {
        *self.files.lock() = Some(files);
        self.checks.lock().clear();
    }
}

impl Parquet {
    /// Returns the files that match a glob pattern as a source.
    pub fn glob(pattern: impl Into<String>) -> Paths {
        Paths::new([pattern])
    }
}

impl Source for Paths {
    fn open(&self, schema: &Schema) -> Result<Arc<dyn Dataset>> {
        Ok(Arc::new(self.files(schema)?))
    }

    fn paths(&self) -> Option<Paths> {
        Some(self.clone())
    }

    fn check(&self, schema: &Schema, options: CheckOptions) -> Result<Arc<DataCheck>> {
        let is_same =
            |check: &&Arc<DataCheck>| (check.schema(), check.options()) == (schema, options);
        if let Some(known) = self.checks.lock().iter().find(is_same) {
            return Ok(known.clone());
        }
        let checked = check(self, schema, options)?;
        self.checks.lock().push(checked.clone());
        Ok(checked)
    }
}

impl Source for Arc<dyn Dataset> {
    fn open(&self, _: &Schema) -> Result<Arc<dyn Dataset>> {
        Ok(self.clone())
    }
}
