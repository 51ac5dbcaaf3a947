//! Client errors, classified by how the caller can recover.

use std::time::Duration;

use downpour_core::id::{SessionId, ShardId, VariableId};
use downpour_core::protocol::dedup::Rejection;
use downpour_core::setting::Setting;
use downpour_proto::Invalid;
use downpour_proto::v1::RetryReason;
use thiserror::Error;
use tonic::Code;

/// An error returned by the client.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum Error {
    /// An argument is invalid.
    #[error("{field}: {problem}")]
    Invalid {
        /// The name of the argument.
        field: &'static str,
        /// The reason it is invalid.
        problem: String,
    },
    /// The job already exists with a different spec.
    #[error("job {job:?} exists with {field} = {cluster}, not {wanted}")]
    JobMismatch {
        /// The job's name.
        job: String,
        /// The field that differs.
        field: &'static str,
        /// Its value in the cluster.
        cluster: String,
        /// Its value in the caller's definition.
        wanted: String,
    },
    /// The variable already exists with a different spec.
    #[error("variable {variable:?} exists with {field} = {cluster}, not {wanted}")]
    VariableMismatch {
        /// The variable's name.
        variable: String,
        /// The field that differs.
        field: &'static str,
        /// Its value in the cluster.
        cluster: String,
        /// Its value in the caller's definition.
        wanted: String,
    },
    /// The job, node or session does not exist.
    #[error("{what}: not found: {message}")]
    NotFound {
        /// The operation that failed.
        what: &'static str,
        /// The coordinator's error message.
        message: String,
    },
    /// The cluster rejected the request. Retrying it unchanged does not help.
    #[error("{what}: rejected: {message}")]
    Rejected {
        /// The operation that failed.
        what: &'static str,
        /// The kind of rejection.
        code: RejectionKind,
        /// The server's error message.
        message: String,
    },
    /// The call timed out. It may or may not have taken effect, and can be retried.
    #[error("{what}: timed out after {timeout:?}; last error: {last}")]
    Deadline {
        /// The operation that failed.
        what: &'static str,
        /// The timeout that elapsed.
        timeout: Duration,
        /// The error of the last attempt.
        last: String,
    },
    /// A synchronous round has waited in vain for some of its members.
    #[error(
        "a synchronous round has waited {timeout:?} for {members}. Every worker must take each \
         step, or close the job when it has no batch left; check {}, or raise {}",
        Setting::Named("workers"),
        Setting::Named("round_timeout")
    )]
    RoundTimeout {
        /// The names of the missing members.
        members: String,
        /// The timeout that elapsed.
        timeout: Duration,
    },
    /// It is unknown whether the push was applied. It will not be retried.
    #[error("outcome of the push is unknown: {reason}")]
    Unknown {
        /// The reason that the outcome is unknown.
        reason: String,
    },
    /// A shard permanently rejected its part of a push; see [`crate::PushOutcome::applied`].
    #[error(
        "shard {shard} rejected the update of variable {}: {}",
        rejection.variable,
        rejection.reason
    )]
    PushRejected {
        /// The shard that rejected the push.
        shard: ShardId,
        /// The reason and the affected variable.
        rejection: Rejection,
    },
    /// A shard has applied nothing of a push, because its new keys do not fit. It rejects the
    /// session's later pushes too, until [`crate::Session::resume_pushes`].
    #[error(
        "the servers of shard {shard} have no memory for new keys of table {table:?}; give the \
         servers more memory or a disk for rows, add servers, or give the table a budget \
         (`max_bytes`), and then run the program again"
    )]
    OutOfMemory {
        /// The first shard that rejected the push.
        shard: ShardId,
        /// The name of the first table whose keys did not fit.
        table: String,
    },
    /// The coordinator closed the session. Open a new one to continue.
    #[error("session {0} is closed")]
    SessionClosed(SessionId),
    /// The session was closed by `psctl worker evict`, or by the coordinator for the given reason.
    /// The worker should exit.
    #[error("session {0} was evicted {why}", why = eviction_cause(.1.as_deref()))]
    Evicted(SessionId, Option<String>),
    /// The job was deleted.
    #[error("the job was deleted")]
    JobDeleted,
    /// A shard no longer has pushes that it had acknowledged, because its state was lost or
    /// restored. Open a new session to continue.
    #[error(
        "shard {shard} was rolled back: it expects push {expected} of this session, but had \
         acknowledged {acknowledged}"
    )]
    RolledBack {
        /// The shard that was rolled back.
        shard: ShardId,
        /// The sequence number that the shard expects next.
        expected: u64,
        /// The highest sequence number that the shard had acknowledged.
        acknowledged: u64,
    },
    /// A server or coordinator violated the protocol.
    #[error("invalid response from {from}: {problem}")]
    Protocol {
        /// The sender of the response.
        from: String,
        /// The reason that the response is invalid.
        problem: String,
    },
}

/// The kind of an [`Error::Rejected`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RejectionKind {
    /// A field of the request is invalid.
    InvalidArgument,
    /// The name is already in use with a different definition.
    AlreadyExists,
    /// The current state does not allow the operation.
    FailedPrecondition,
    /// A concurrent operation is in progress or came first. Re-read the state before retrying.
    Conflict,
    /// The message exceeds a size limit.
    TooLarge,
    /// Any other permanent error.
    Other,
}

/// How to recover from an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// The same call may succeed later.
    Later,
    /// The call may succeed in a new session.
    NewSession,
    /// Retrying does not help until the call or the cluster changes.
    Never,
}

impl Error {
    /// Creates an [`Error::Invalid`].
    pub(crate) fn invalid(field: &'static str, problem: impl Into<String>) -> Self {
        Error::Invalid { field, problem: problem.into() }
    }

    pub(crate) fn unknown_variable(job: &str, id: VariableId) -> Self {
        Error::invalid("variable", format!("job {job:?} has no variable {id}"))
    }

    /// Returns the error for an operation that was addressed to shards that no longer exist.
    pub(crate) fn resharded(what: &'static str) -> Self {
        let message = "the job got another number of shards meanwhile; start again".into();
        Error::Rejected { what, code: RejectionKind::Conflict, message }
    }

    /// Returns how to recover from this error.
    #[must_use]
    pub fn retry(&self) -> Retry {
        match self {
            Error::Deadline { .. } | Error::RoundTimeout { .. } => Retry::Later,
            Error::SessionClosed(_) | Error::RolledBack { .. } => Retry::NewSession,
            Error::Unknown { .. }
            | Error::Evicted(..)
            | Error::PushRejected { .. }
            | Error::OutOfMemory { .. }
            | Error::Invalid { .. }
            | Error::JobMismatch { .. }
            | Error::VariableMismatch { .. }
            | Error::NotFound { .. }
            | Error::Rejected { .. }
            | Error::JobDeleted
            | Error::Protocol { .. } => Retry::Never,
        }
    }

    /// Converts a non-retryable gRPC status into an error. Returns `None` if the status is
    /// retryable.
    pub(crate) fn permanent(what: &'static str, status: &tonic::Status) -> Option<Self> {
        let code = match status.code() {
            Code::NotFound => {
                return Some(Error::NotFound { what, message: status.message().into() });
            }
            Code::InvalidArgument => RejectionKind::InvalidArgument,
            Code::AlreadyExists => RejectionKind::AlreadyExists,
            Code::FailedPrecondition => RejectionKind::FailedPrecondition,
            Code::Aborted => RejectionKind::Conflict,
            Code::OutOfRange => RejectionKind::TooLarge,
            Code::Unimplemented | Code::PermissionDenied | Code::Unauthenticated => {
                RejectionKind::Other
            }
            _ => return None,
        };
        let message = match (status.code(), status.message()) {
            (Code::Unimplemented, "") => {
                "RPC not implemented by the peer; check the address and that both sides run the \
                 same version"
            }
            (_, message) => message,
        };
        Some(Error::Rejected { what, code, message: message.into() })
    }
}

fn eviction_cause(reason: Option<&str>) -> String {
    reason.map_or_else(|| "by an operator".into(), |reason| format!("because {reason}"))
}

/// Describes why a server asked the client to retry.
pub(crate) fn retry_reason(reason: RetryReason) -> &'static str {
    match reason {
        RetryReason::Overloaded => "the server is overloaded",
        RetryReason::TooFewInSync => "too few replicas are in sync",
        RetryReason::NoLease => "the primary has no backup and no lease",
        RetryReason::Lost => "all replicas are lost",
        RetryReason::NotReady | RetryReason::Unspecified => "the server is not ready",
    }
}

impl From<Invalid> for Error {
    fn from(invalid: Invalid) -> Self {
        Error::Invalid { field: invalid.field, problem: invalid.problem }
    }
}

impl From<downpour_core::model::spec::InvalidSpec> for Error {
    fn from(invalid: downpour_core::model::spec::InvalidSpec) -> Self {
        Error::Invalid { field: invalid.field, problem: invalid.problem }
    }
}
