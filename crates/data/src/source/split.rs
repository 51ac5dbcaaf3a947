use std::ops::Range;
use std::sync::Arc;

use arrow_array::{ArrayRef, RecordBatch, RecordBatchOptions};
use arrow_schema::SchemaRef;
use downpour_features::{Chunk, Error, Part, Result, Split};

use crate::Rejects;

/// A source of training data that is divided into splits, each readable as Arrow record batches.
///
/// Implement this trait to support a custom format. [`crate::open`] returns an implementation for
/// files.
pub trait Dataset: Send + Sync {
    /// Returns all splits. The order must depend only on the data.
    fn splits(&self) -> Result<Vec<Split>>;

    /// Streams the rows of one split. Implementations must keep only a bounded number of rows in
    /// memory.
    fn open(&self, split: &Split) -> Result<BatchReader>;

    /// Like [`Dataset::open`], but may add the rows that it cannot parse to `rejects` and go on.
    /// The default implementation fails on them.
    fn open_with_rejects(&self, split: &Split, _rejects: Rejects) -> Result<BatchReader> {
        self.open(split)
    }

    /// Returns a cheap hash that distinguishes this data from other data with the same splits. It
    /// must not depend on where the data is stored.
    ///
    /// The default implementation returns 0, so the dataset is identified by its splits alone.
    fn fingerprint(&self) -> Result<u64> {
        Ok(0)
    }

    /// Announces that `split` will probably be opened soon, so that its download can start. It must
    /// not block. The default implementation does nothing.
    fn prefetch(&self, _split: &Split) {}

    /// Returns the same data in a form that is faster if `splits` are opened in this order. The
    /// result may be planned again, for a part of them. Default: `None`, because there is none.
    fn planned(&self, _splits: &[Split]) -> Option<Arc<dyn Dataset>> {
        None
    }

    /// Returns the same data in a form that downloads the row groups of `splits` at most once, and
    /// keeps them until it is dropped. Default: `None`, because reading them again is cheap.
    fn staged(&self, _splits: &[Split]) -> Option<Arc<dyn Dataset>> {
        None
    }

    /// Divides a split into consecutive ones of at most `rows_max` rows, for data whose rows are
    /// too large to shuffle whole splits. The default implementation returns the split itself.
    fn divide(&self, split: &Split, _rows_max: u64) -> Vec<Split> {
        vec![split.clone()]
    }

    /// Returns the place of a split in the data, for a schema with a `group`. A dataset that
    /// [divides](Dataset::divide) its splits must implement this for the results too.
    fn neighbors(&self, split: &Split) -> Result<Neighbors> {
        let splits = self.splits()?;
        let index = splits.iter().position(|known| known == split);
        let index = index.ok_or_else(|| nonexistent(split))?;
        Ok(Neighbors { is_first: index == 0, next: splits.get(index + 1).cloned() })
    }

    /// Returns the names of all columns of one file, without reading its rows. The default
    /// implementation returns none, which means that they are unknown.
    fn present(&self, _file: &str) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Returns the approximate number of rows. Default: `None`, for unknown.
    fn estimated_rows(&self) -> Option<u64> {
        None
    }

    /// Returns the version of each table that was opened at its latest version, and that another
    /// worker might therefore open at a later one. An Iceberg table adds the ID of its schema.
    /// Default: none.
    fn versions(&self) -> &[u64] {
        &[]
    }
}

/// The place of a split in its dataset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Neighbors {
    /// Whether no split comes before it.
    pub is_first: bool,
    /// A split that begins where it ends, unless the data ends there.
    pub next: Option<Split>,
}

/// Yields `splits` in order, and [prefetches](Dataset::prefetch) each one while the previous one is
/// being read.
pub fn prefetching(dataset: Arc<dyn Dataset>, splits: Vec<Split>) -> impl Iterator<Item = Split> {
    (0..splits.len()).map(move |at| {
        splits[at..].iter().take(2).for_each(|split| dataset.prefetch(split));
        splits[at].clone()
    })
}

/// An iterator over the rows of a split, in file order. It ends after the first error.
pub type BatchReader = Box<dyn Iterator<Item = Result<Chunk>> + Send>;

/// Divides `0..total` into the fewest equal ranges of at most `max`.
pub(crate) fn divide(total: u64, max: u64) -> impl Iterator<Item = Range<u64>> {
    let count = total.div_ceil(max);
    let boundary = move |i: u64| (u128::from(total) * u128::from(i) / u128::from(count)) as u64;
    (0..count).map(move |i| boundary(i)..boundary(i + 1))
}

/// Returns a reader that calls `read` until it fails or returns `None`.
pub(crate) fn reader(read: impl FnMut() -> Result<Option<Chunk>> + Send + 'static) -> BatchReader {
    let mut read = Some(read);
    Box::new(std::iter::from_fn(move || {
        let chunk = read.as_mut()?().transpose();
        read.take_if(|_| !matches!(chunk, Some(Ok(_))));
        chunk
    }))
}

/// Creates a batch, which has no columns if a schema uses only partition columns.
pub(crate) fn batch(
    file: &str,
    schema: SchemaRef,
    columns: Vec<ArrayRef>,
    rows: usize,
) -> Result<RecordBatch> {
    let options = RecordBatchOptions::new().with_row_count(Some(rows));
    RecordBatch::try_new_with_options(schema, columns, &options)
        .map_err(|error| Error::file(file, error))
}

pub(crate) fn nonexistent(split: &Split) -> Error {
    Error::file(&split.file, format!("{split} does not exist; the file may have changed"))
}

/// Returns a key by which the splits of a dataset are sorted.
pub(crate) fn start_of(split: &Split) -> (&str, u32, u64) {
    match split.part {
        Part::Whole => (&split.file, 0, 0),
        Part::Rows { group, start, .. } => (&split.file, group, start),
        Part::Bytes { start, .. } => (&split.file, 0, start),
    }
}
