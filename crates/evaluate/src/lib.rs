//! Evaluates exported models on labeled data, and compares two of them
//! (docs/reference/evaluation.md#exports).
//!
//! This crate only connects parts: `downpour-data` reads the rows, a
//! [`Predictor`](downpour_predict::Predictor) scores them, and the metrics are those of
//! `downpour_engine::metrics`.
//!
//! - [`labels`] has the models that predict the labels of rows, which `scored` reads and scores.
//! - [`lists`] has those that recommend the items of a catalog, for the requests in [`events`].
//! - `unit` decides which rows are independent, and [`Comparison`] is the result for two models.

#![warn(missing_docs)]

mod comparison;
pub mod events;
pub mod labels;
pub mod lists;
mod scored;
mod unit;

use downpour_engine::metrics::Slicing;
use downpour_features::FileSpec;
use downpour_threads::Pool;

pub use crate::comparison::{ComparedSlice, Comparison};

/// The default cutoff of the metrics at k.
const CUTOFF_DEFAULT: usize = 10;

/// Scores batches and answers requests.
static SCORING: Pool = Pool::new("downpour-score", downpour_threads::cores);

/// What to evaluate on, and what to report.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The paths of the data.
    pub data: Vec<String>,
    /// How to read its text files. Default: as in training.
    pub file: Option<FileSpec>,
    /// The cutoffs of the metrics at k, from 1. Default: 10 for recommendations and for a ranking
    /// objective, and otherwise none.
    pub k: Option<Vec<usize>>,
    /// The slices.
    pub slicing: Slicing,
    /// Whether the data has kept its negatives at the schema's `negative_sampling_rate`.
    pub sampled: bool,
    /// In a comparison, the column whose values are independent of each other. Default: the user.
    pub by: Option<String>,
    /// The number of rows that are read at a time, into which each list must fit. Default: 4,096.
    pub batch_size: Option<usize>,
    /// The most memory for the events of a recommender. Default: 8 GiB.
    pub event_bytes_max: Option<u64>,
}

/// Hears on the calling thread that this many more rows are done. It returns false to stop.
pub type Progress<'a> = &'a dyn Fn(u64) -> bool;

/// An error from an evaluation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The options do not fit the model or the data.
    #[error("{0}")]
    Usage(String),
    /// The data cannot be read, or has nothing to evaluate.
    #[error(transparent)]
    Data(#[from] downpour_features::Error),
    /// The model cannot score the data.
    #[error(transparent)]
    Model(#[from] downpour_predict::Error),
    /// The [`Progress`] has asked for a stop.
    #[error("the evaluation was interrupted")]
    Interrupted,
}

impl From<downpour_engine::Error> for Error {
    fn from(error: downpour_engine::Error) -> Self {
        match error {
            downpour_engine::Error::Data(error) => Self::Data(error),
            other => Self::Usage(other.to_string()),
        }
    }
}

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;

fn advance(progress: Progress<'_>, rows: usize) -> Result<()> {
    progress(rows as u64).then_some(()).ok_or(Error::Interrupted)
}

fn no_data(paths: &[String], reason: impl Into<String>) -> Error {
    downpour_features::Error::NoData { path: paths.join(", "), reason: reason.into() }.into()
}
