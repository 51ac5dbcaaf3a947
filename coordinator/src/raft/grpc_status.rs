//! Converts errors to gRPC statuses.

use downpour_proto::transport::grpc::LEADER_METADATA;
use tonic::Status;
use tonic::metadata::MetadataValue;

use super::Error;
use super::peers::Group;
use crate::state::{Cluster, Rejection};

/// Converts an error to a gRPC status. A not-leader error carries the leader's address as metadata.
pub(crate) fn of(error: Error, cluster: &Cluster, group: &Group) -> Status {
    let message = error.to_string();
    match error {
        Error::NotLeader { leader } => {
            let mut status = Status::unavailable(message);
            let members = group.current_members(cluster).list;
            let member = leader.and_then(|leader| members.get(&leader));
            let value = member.and_then(|member| MetadataValue::try_from(&member.address).ok());
            if let Some(value) = value {
                status.metadata_mut().insert(LEADER_METADATA, value);
            }
            status
        }
        Error::Overwritten | Error::Unknown | Error::Overloaded | Error::Stopped => {
            Status::unavailable(message)
        }
        Error::Invalid(_) => Status::invalid_argument(message),
        // For example, a client may create a job before the servers have started.
        Error::Rejected(Rejection::RetryLater(_)) => Status::unavailable(message),
        Error::Rejected(Rejection::NotFound(_)) => Status::not_found(message),
        Error::Rejected(Rejection::AlreadyExists(_)) => Status::already_exists(message),
        Error::Rejected(Rejection::FailedPrecondition(_)) => Status::failed_precondition(message),
        Error::Rejected(Rejection::Conflict(_)) => Status::aborted(message),
    }
}

/// Returns the status for a reply of the wrong type, which indicates a bug in the state machine.
#[track_caller]
pub(crate) fn mismatch() -> Status {
    let location = std::panic::Location::caller();
    tracing::error!(%location, "the state machine returned a reply of the wrong type");
    Status::internal("the coordinator produced a reply of the wrong type; this is a bug")
}
