//! Exports a model from a checkpoint, and scores rows with it. This needs neither a cluster nor
//! LibTorch.
//!
//! [`export`] writes a self-contained model (`docs/reference/export-format.md`). A [`Predictor`]
//! loads it, hashes and pools raw columns with the same code as training, and runs the dense
//! network on ONNX Runtime. A [`Follower`] turns the checkpoints of a running job into new
//! versions, and a [`Tally`] of scored rows yields a drift [`Report`].
//!
//! ```no_run
//! use std::sync::Arc;
//! use arrow_array::{ArrayRef, Float64Array, RecordBatch, StringArray};
//!
//! let model = downpour_predict::Predictor::load("models/ctr")?;
//! let rows = RecordBatch::try_from_iter([
//!     ("user", Arc::new(StringArray::from(vec!["ada", "alan"])) as ArrayRef),
//!     ("price", Arc::new(Float64Array::from(vec![Some(4.5), None]))),
//! ])?;
//! println!("{:?}", model.predict(&rows)?.values[0]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![warn(missing_docs)]

pub mod builtin;
mod drift;
pub mod export;
mod feed;
mod fetch;
mod follow;
mod ids;
pub mod onnx;
mod peer_rows;
mod predictor;
pub mod recommend;
mod runtime;
mod scratch;
mod sides;
mod slice;
mod table;
pub mod testing;
#[cfg(test)]
mod tests;

use std::fmt::Display;

use arrow_array::{ArrayRef, RecordBatch};
use arrow_schema::{Field, Schema};
pub use downpour_checkpoint::channel;
pub use downpour_features::Encoded;
pub use downpour_features::drift::{Drift, Report, Tally};
pub use downpour_model::export::{Column, ColumnKind, RowType, Unseen};
pub use export::Interruptible;
pub use fetch::{RowSource, TableKeys, TableRows};
pub use follow::{Connect, Follower, Pace};
pub use onnx::{Graph, Output, probe};
pub use predictor::{ExplainedInput, Explanation, Predictions, Predictor, Ready, Selection};
pub use scratch::Scratch;
pub use slice::{Placement, TableLayout};
pub use table::set_row_memory;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/rust/predict.md")]
struct Guide;

/// An error from exporting, loading or scoring.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The rows to score are invalid. The message names the column and the row.
    #[error(transparent)]
    Data(#[from] downpour_features::Error),
    /// A [request](recommend::Request) is invalid.
    #[error("{field}: {problem}")]
    Request {
        /// The field at fault.
        field: String,
        /// What is wrong, and how to fix it.
        problem: String,
    },
    /// A checkpoint or a bucket cannot be read or written.
    #[error(transparent)]
    Checkpoint(#[from] downpour_checkpoint::Error),
    /// The model is damaged, incomplete or of a kind that cannot score raw rows.
    #[error("{object}: {problem}")]
    Model {
        /// The export, checkpoint or file.
        object: String,
        /// What is wrong, and how to fix it.
        problem: String,
    },
    /// Rows that another process holds cannot be obtained. A later attempt may succeed.
    #[error("rows are unavailable: {0}")]
    Unavailable(String),
    /// ONNX Runtime is missing or failed.
    #[error("ONNX Runtime: {0}")]
    Runtime(String),
    /// An export was [stopped](export::Options::stop).
    #[error("the export was interrupted")]
    Interrupted,
    /// An operation on a local file failed.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: String,
        /// The underlying error.
        source: std::io::Error,
    },
}

impl From<downpour_model::Error> for Error {
    fn from(error: downpour_model::Error) -> Self {
        match error {
            downpour_model::Error::Invalid { object, problem } => Self::Model { object, problem },
            downpour_model::Error::Store(error) => Self::Checkpoint(error),
            downpour_model::Error::Io { path, source } => Self::Io { path, source },
        }
    }
}

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// Returns true if the rows are at fault rather than the model or the machine.
    #[must_use]
    pub fn is_bad_input(&self) -> bool {
        matches!(self, Self::Data(_) | Self::Request { .. })
    }

    /// Attributes bad input to the request at `index` of a batch.
    #[must_use]
    pub fn in_request(self, index: usize) -> Self {
        match self.is_bad_input() {
            true => Self::Request { field: format!("request {index}"), problem: self.to_string() },
            false => self,
        }
    }

    fn model(object: impl Display, problem: impl Display) -> Self {
        Self::Model { object: object.to_string(), problem: problem.to_string() }
    }

    fn io(path: impl AsRef<std::path::Path>) -> impl Fn(std::io::Error) -> Self {
        move |source| Self::Io { path: path.as_ref().display().to_string(), source }
    }
}

fn batch_of(columns: Vec<(Field, ArrayRef)>) -> Result<RecordBatch> {
    let (fields, arrays): (Vec<Field>, Vec<ArrayRef>) = columns.into_iter().unzip();
    RecordBatch::try_new(Schema::new(fields).into(), arrays)
        .map_err(|error| Error::model("input", error))
}

/// Runs CPU-heavy work outside of the async runtime.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| Error::model("a background task", error))?
}
