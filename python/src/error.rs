//! Maps the engine's errors to the exceptions in `downpour.errors`.

use downpour_client::{Error as ClientError, RejectionKind};
use downpour_engine::Error;
use pyo3::prelude::*;

/// Returns an exception of the named class.
pub(crate) fn exception(py: Python<'_>, class: &str, message: String) -> PyErr {
    let module = py.import("downpour.errors");
    let made = module.and_then(|module| module.getattr(class)?.call1((message,)));
    made.map_or_else(|error| error, PyErr::from_value)
}

pub(crate) fn to_exception(py: Python<'_>, error: &Error) -> PyErr {
    let class = match error {
        Error::Usage(_) | Error::Data(downpour_features::Error::Schema(_)) => "UsageError",
        Error::Data(_) => "DataError",
        Error::Checkpoint(_) => "CheckpointError",
        Error::Model(_) => "ModelError",
        Error::NonFinite(_) => "NonFiniteError",
        Error::TooManyFailures(_) => "DataError",
        Error::JobRolledBack => "RolledBackError",
        Error::Stopped => return exception(py, "ClosedError", "the job was closed".into()),
        Error::Cluster(error) => match error {
            ClientError::Invalid { .. }
            | ClientError::JobMismatch { .. }
            | ClientError::VariableMismatch { .. }
            | ClientError::Rejected {
                code: RejectionKind::InvalidArgument | RejectionKind::AlreadyExists,
                ..
            } => "UsageError",
            ClientError::NotFound { .. } | ClientError::JobDeleted => "NotFoundError",
            ClientError::Deadline { .. } | ClientError::RoundTimeout { .. } => {
                "ClusterTimeoutError"
            }
            ClientError::Evicted(..) => "EvictedError",
            ClientError::RolledBack { .. } => "RolledBackError",
            _ => "ClusterError",
        },
        _ => "DownpourError",
    };
    exception(py, class, error.to_string())
}

pub(crate) fn usage(problem: impl ToString) -> Error {
    Error::Usage(problem.to_string())
}

/// Converts the result of a call that does not block.
pub(crate) fn raise<T>(py: Python<'_>, result: downpour_engine::Result<T>) -> PyResult<T> {
    result.map_err(|error| to_exception(py, &error))
}
