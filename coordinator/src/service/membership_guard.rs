//! Rejects the servers of another cluster, and callers that have seen a newer Raft membership than
//! this member has applied (docs/internals/protocol.md 1.6, 12.7).

use downpour_core::sim_bugs::{Bug, planted};
use downpour_proto::transport::group;
use tonic::metadata::{MetadataMap, MetadataValue};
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

impl MembershipGuard {
    fn check_cluster(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let Some(theirs) = metadata.get(group::CLUSTER_METADATA) else { return Ok(()) };
        let status = self.0.status();
        let own = MetadataValue::from(self.0.cluster().id);
        if *theirs == own || planted(Bug::AcceptOtherCluster) {
            return Ok(());
        }
        if !(status.is_leader() && status.ready) {
            return Err(Status::unavailable(
                "this coordinator is still catching up, or belongs to another cluster",
            ));
        }
        let mut refusal = Status::unavailable(
            "the coordinator belongs to another cluster than this server, which keeps its shards; \
             start the coordinators with their original --data-dir, or restart the server to \
             discard its shards",
        );
        refusal.metadata_mut().insert(group::CLUSTER_METADATA, own);
        Err(refusal)
    }
}

impl Interceptor for MembershipGuard {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        self.check_cluster(request.metadata())?;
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
