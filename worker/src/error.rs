use crate::EngineError;

/// An error from the SDK.
///
/// Match on the inner [`EngineError`] to handle a specific cause, as in
/// `Err(Error::Engine(EngineError::JobRolledBack))`.
// A separate type, because the orphan rule allows `?` on `tch` calls only with a local error type.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Any failure outside LibTorch: the cluster, the data, invalid usage or a stop signal.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// A LibTorch operation failed.
    #[error("LibTorch: {0}")]
    Torch(#[from] tch::TchError),
}

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;

impl From<downpour_features::Error> for Error {
    fn from(error: downpour_features::Error) -> Self {
        Self::Engine(error.into())
    }
}

impl Error {
    /// Creates an [`EngineError::Usage`], for example to fail from a `predict` closure.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::Engine(EngineError::Usage(message.into()))
    }
}
