//! Rejects callers that have seen a newer Raft membership than this member has applied
//! (docs/internals/protocol.md 12.7).

use downpour_proto::transport::group;
use tonic::service::Interceptor;
use tonic::{Request, Status};

use crate::raft::Handle;

/// Interceptor that rejects callers that know of a membership change that this member has not
/// applied.
///
/// Such a member is lagging, or lost its disk and founded a new group. It would wrongly report
/// servers as fenced or sessions as closed.
#[derive(Clone, Debug)]
pub struct MembershipGuard(pub(super) Handle);

impl Interceptor for MembershipGuard {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let known = group::membership_version(request.metadata())?;
        let own = self.0.cluster().members.version;
        if own < known {
            return Err(Status::unavailable(format!(
                "the coordinator membership changed at log index {known}, but this coordinator \
                 knows of no change after index {own}; try another coordinator. If the group was \
                 recreated, restart all servers and clients of the old group"
            )));
        }
        Ok(request)
    }
}
