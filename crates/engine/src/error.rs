use std::fmt;

use downpour_data::describe_rows;
use downpour_features::Encoded;

/// An error from the SDK.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The SDK was called from an async runtime. It blocks the calling thread and has its own
    /// runtime.
    #[error(
        "the SDK blocks and cannot be called inside an async runtime; call it from a plain \
         thread (`std::thread::spawn` or `tokio::task::spawn_blocking`)"
    )]
    InsideRuntime,
    /// The SDK's runtime, one of its threads or a signal handler could not be created.
    #[error("cannot start a background thread of the SDK: {0}")]
    Runtime(std::io::Error),
    /// A request to the cluster failed.
    #[error(transparent)]
    Cluster(#[from] downpour_client::Error),
    /// The data could not be read.
    #[error(transparent)]
    Data(#[from] downpour_features::Error),
    /// A checkpoint could not be read.
    #[error(transparent)]
    Checkpoint(#[from] downpour_checkpoint::Error),
    /// A stored model could not be read.
    #[error(transparent)]
    Model(#[from] downpour_model::Error),
    /// An argument is invalid, or the API was used incorrectly.
    #[error("{0}")]
    Usage(String),
    /// The loss or a gradient is NaN or infinite.
    #[error("{0}")]
    NonFinite(Box<NonFinite>),
    /// Training has failed on more records than may be skipped.
    #[error("{0}")]
    TooManyFailures(String),
    /// The job has returned to a checkpoint, along with its training progress, because it was
    /// restored or lost a shard. Open the job again to resume from there. See also
    /// [`Connection::was_recreated`](crate::Connection::was_recreated).
    #[error(
        "the job was rolled back to a checkpoint, by a restore or because it lost a shard; open it \
         again to resume from there"
    )]
    JobRolledBack,
    /// A step took so long that the loop has given its tasks to the job's other workers. Start the
    /// loop again to get new ones.
    #[error("this worker made no progress for {0} s, so the other workers have taken its tasks")]
    Stalled(u64),
    /// The token passed to [`Cluster::connect`](crate::Cluster::connect) was canceled.
    #[error("stopped by a signal")]
    Stopped,
    /// An output file could not be written.
    #[error("cannot write {path}: {source}")]
    Write {
        /// The path of the file.
        path: String,
        /// The underlying I/O error.
        source: std::io::Error,
    },
}

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;

/// A step whose loss or gradient is NaN or infinite, with the batch that caused it.
#[derive(Debug)]
pub struct NonFinite {
    /// The non-finite quantity: `loss`, or the name of a variable.
    pub name: String,
    /// The loss of the step, or NaN if the caller did not report it.
    pub loss: f64,
    /// The step's clock.
    pub clock: u64,
    /// The batch. [`describe_rows`] lists its files and row numbers. It is empty in a
    /// [`ManualLoop`](crate::ManualLoop).
    pub batch: Encoded,
}

impl fmt::Display for NonFinite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        let loss = self.loss;
        let clock = self.clock;
        let subject = match name.as_str() {
            "loss" => format!("the loss is {loss}"),
            variable if loss.is_nan() => format!("the gradient of {variable} is not finite"),
            variable => format!("the gradient of {variable} is not finite (loss {loss})"),
        };
        write!(f, "step {clock}: {subject}")?;
        match self.batch.rows() {
            0 => Ok(()),
            _ => write!(f, "; the batch is {}", describe_rows(&self.batch)),
        }
    }
}

impl Error {
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::Usage(message.into())
    }

    pub(crate) fn write(path: &std::path::Path, source: std::io::Error) -> Self {
        Self::Write { path: path.display().to_string(), source }
    }
}
