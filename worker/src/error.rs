use crate::{NonFinite, engine};

/// Why a call failed, in words that say what to do.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The SDK blocks its thread and has a runtime of its own.
    #[error("{}", engine::Error::InsideRuntime)]
    InsideRuntime,
    /// The runtime inside did not start.
    #[error("start the runtime inside: {0}")]
    Runtime(std::io::Error),
    /// The cluster did not do what was asked.
    #[error(transparent)]
    Cluster(#[from] downpour_client::Error),
    /// The data cannot be read.
    #[error(transparent)]
    Data(#[from] downpour_data::Error),
    /// LibTorch refused an operation.
    #[error("LibTorch: {0}")]
    Torch(#[from] tch::TchError),
    /// An argument is wrong.
    #[error("{0}")]
    Usage(String),
    /// The loss or a gradient is not a finite number.
    #[error("{0}")]
    NonFinite(Box<NonFinite>),
    /// Every shard of the job was lost and went on from a checkpoint, and with it what its workers have trained: open the job anew to go on from there. See also
    /// [`Job::began_again`](crate::Job::began_again).
    #[error("{}", engine::Error::SetBack)]
    SetBack,
    /// SIGTERM or Ctrl-C came.
    #[error("{}", engine::Error::Stopped)]
    Stopped,
    /// A file of results could not be written.
    #[error("write {path}: {source}")]
    Write {
        /// The file.
        path: String,
        /// Why.
        source: std::io::Error,
    },
}

/// What every fallible function of this crate returns.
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
            engine::Error::SetBack => Self::SetBack,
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
