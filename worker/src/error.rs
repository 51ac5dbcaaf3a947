use crate::{NonFinite, engine};

/// An error from the SDK.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The SDK was called from an async runtime. It blocks the calling thread and has its own
    /// runtime.
    #[error("{}", engine::Error::InsideRuntime)]
    InsideRuntime,
    /// The SDK's internal runtime or reader thread failed to start.
    #[error("cannot start the SDK runtime: {0}")]
    Runtime(std::io::Error),
    /// A request to the cluster failed.
    #[error(transparent)]
    Cluster(#[from] downpour_client::Error),
    /// The data could not be read.
    #[error(transparent)]
    Data(#[from] downpour_data::Error),
    /// A LibTorch operation failed.
    #[error("LibTorch: {0}")]
    Torch(#[from] tch::TchError),
    /// An argument is invalid, or the API was used incorrectly.
    #[error("{0}")]
    Usage(String),
    /// The loss or a gradient is NaN or infinite.
    #[error("{0}")]
    NonFinite(Box<NonFinite>),
    /// All shards were lost and the job was rolled back to a checkpoint, along with its training
    /// progress. Open the job again to resume from there. See also
    /// [`Job::was_recreated`](crate::Job::was_recreated).
    #[error("{}", engine::Error::JobRolledBack)]
    JobRolledBack,
    /// The process received SIGTERM or Ctrl-C.
    #[error("{}", engine::Error::Stopped)]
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

// The orphan rule allows `From<TchError>`, and so `?` on `tch` calls, only for a local error type.
impl From<engine::Error> for Error {
    fn from(error: engine::Error) -> Self {
        match error {
            engine::Error::InsideRuntime => Self::InsideRuntime,
            engine::Error::Runtime(source) => Self::Runtime(source),
            engine::Error::Cluster(source) => Self::Cluster(source),
            engine::Error::Data(source) => Self::Data(source),
            engine::Error::Usage(message) => Self::Usage(message),
            engine::Error::NonFinite(fault) => Self::NonFinite(fault),
            engine::Error::JobRolledBack => Self::JobRolledBack,
            engine::Error::Stopped => Self::Stopped,
            engine::Error::Write { path, source } => Self::Write { path, source },
        }
    }
}

impl Error {
    pub(crate) fn usage(what: impl Into<String>) -> Self {
        Self::Usage(what.into())
    }
}
