//! Operator RPCs: shard placement, cluster membership and job control.

use std::time::Duration;

use downpour_core::cluster::promotion_rate;
use downpour_core::cluster::view::Admission;
use downpour_core::id::{JobId, NodeId, SessionId, VariableId};
use downpour_core::protocol::consistency::{Consistency, Mode};
use downpour_proto::transport::group::Connection;
use downpour_proto::transport::grpc::MESSAGE_BYTES_MAX;
use downpour_proto::v1;
use downpour_proto::v1::operator_client::OperatorClient;
use downpour_proto::v1::shard_placement::Placing;

use crate::{Coordinators, Error};

fn operator(connection: Connection) -> OperatorClient<Connection> {
    OperatorClient::new(connection)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// Calls an RPC of the operator service on the leader, with a copy of the request for each attempt.
macro_rules! call {
    ($coordinators:expr, $what:literal, $rpc:ident($request:expr)) => {
        $coordinators
            .call_over($what, |connection| {
                let request = Clone::clone(&$request);
                async move { operator(connection).$rpc(request).await }
            })
            .await
    };
}

impl Coordinators {
    /// Plans shard moves from the measured load, for one job or for all. This is a dry run.
    ///
    /// # Errors
    /// Fails if the job does not exist.
    pub async fn plan_placement(
        &self,
        job: Option<JobId>,
    ) -> Result<v1::PlanPlacementResponse, Error> {
        let job = job.map_or(0, |job| job.0);
        self.plan_servers(v1::PlanPlacementRequest { job, ..Default::default() }).await
    }

    /// Plans the moves that draining `nodes` would cause. This is a dry run.
    ///
    /// # Errors
    /// Fails if one of the servers does not exist.
    pub async fn plan_drain(&self, nodes: &[NodeId]) -> Result<v1::PlanPlacementResponse, Error> {
        let drain = nodes.iter().map(|node| node.0).collect();
        self.plan_servers(v1::PlanPlacementRequest { drain, ..Default::default() }).await
    }

    /// Plans the moves for a hypothetical set of servers. This is a dry run.
    ///
    /// # Errors
    /// Fails if a server named in the request does not exist.
    pub async fn plan_servers(
        &self,
        request: v1::PlanPlacementRequest,
    ) -> Result<v1::PlanPlacementResponse, Error> {
        call!(self, "plan the placement", plan_placement(request))
    }

    /// Starts or cancels moves, and changes primaries. Returns, for each placement, the reason it
    /// was skipped, if any.
    ///
    /// # Errors
    /// Fails if the only placement is not possible, or some of the shards changed concurrently.
    pub async fn place_shards(
        &self,
        placements: Vec<v1::ShardPlacement>,
    ) -> Result<Vec<String>, Error> {
        let promotes = |one: &&v1::ShardPlacement| matches!(one.placing, Some(Placing::Promote(_)));
        let extra = promotion_rate::duration(placements.iter().filter(promotes).count());
        let request = v1::PlaceShardsRequest { placements };
        Ok(call!(self.with_extra_timeout(extra), "place shards", place_shards(request))?.problems)
    }

    /// Returns what [`Coordinators::place_shards`] would return, without changing anything.
    ///
    /// # Errors
    /// Fails if the only placement is not possible.
    pub async fn check_placements(
        &self,
        placements: Vec<v1::ShardPlacement>,
    ) -> Result<Vec<String>, Error> {
        let request = v1::PlaceShardsRequest { placements };
        Ok(call!(self, "check placements", check_placements(request))?.problems)
    }

    /// Sets whether a server may be assigned replicas.
    ///
    /// # Errors
    /// Fails if the server does not exist.
    pub async fn admit_node(&self, node: NodeId, admission: Admission) -> Result<(), Error> {
        let admission = v1::Admission::from(admission).into();
        let request = v1::AdmitNodeRequest { node: node.0, admission, within_ms: None };
        call!(self, "admit the node", admit_node(request)).map(drop)
    }

    /// Starts to drain a server. With `within`, its transfers take priority over checkpoints, and
    /// slow training down as much as is needed to finish in that time.
    ///
    /// # Errors
    /// Fails if the server does not exist.
    pub async fn drain_node(&self, node: NodeId, within: Option<Duration>) -> Result<(), Error> {
        let within_ms = within.map(|within| within.as_millis().try_into().unwrap_or(u64::MAX));
        let admission = v1::Admission::Draining.into();
        let request = v1::AdmitNodeRequest { node: node.0, admission, within_ms };
        call!(self, "drain the node", admit_node(request)).map(drop)
    }

    /// Removes a dead server that has no replicas from the cluster.
    ///
    /// # Errors
    /// Fails if the server is alive or still has replicas.
    pub async fn remove_node(&self, node: NodeId) -> Result<(), Error> {
        let request = v1::RemoveNodeRequest { node: node.0 };
        call!(self, "remove the node", remove_node(request)).map(drop)
    }

    /// Returns recent cluster events, oldest first.
    ///
    /// # Errors
    /// See [`Coordinators::call`].
    pub async fn events(&self) -> Result<Vec<v1::ClusterEvent>, Error> {
        Ok(call!(self, "read the events", get_events(v1::GetEventsRequest {}))?.events)
    }

    /// Adds a coordinator to the group, or checks whether it could be added. Id 0 selects the next
    /// free id. The response has the id, and a flag that is false if the coordinator was already a
    /// member.
    ///
    /// # Errors
    /// Fails if the coordinator cannot be added now.
    pub async fn add_coordinator(
        &self,
        request: v1::AddCoordinatorRequest,
    ) -> Result<v1::AddCoordinatorResponse, Error> {
        call!(self, "add the coordinator", add_coordinator(request))
    }

    /// Removes a coordinator from the group, or checks whether it could be removed. Returns false
    /// if it is no longer a member.
    ///
    /// # Errors
    /// Fails if the coordinator cannot be removed now.
    pub async fn remove_coordinator(
        &self,
        request: v1::RemoveCoordinatorRequest,
    ) -> Result<bool, Error> {
        Ok(call!(self, "remove the coordinator", remove_coordinator(request))?.removed)
    }

    /// Transfers leadership to member `to` (0 for the most up-to-date one), unless `from` is no
    /// longer the leader. Returns the leader's id.
    ///
    /// # Errors
    /// Fails if leadership cannot be transferred.
    pub async fn transfer_leader(&self, from: u64, to: u64) -> Result<u64, Error> {
        let request = v1::TransferLeaderRequest { from, to };
        Ok(call!(self, "transfer leadership", transfer_leader(request))?.leader)
    }

    /// Pauses a job's workers before their next step, or resumes them. Returns false if the job was
    /// already in that state.
    ///
    /// # Errors
    /// Fails if the job does not exist.
    pub async fn pause_job(&self, job: JobId, paused: bool) -> Result<bool, Error> {
        let request = v1::PauseJobRequest { job: job.0, paused };
        Ok(call!(self, "pause the job", pause_job(request))?.changed)
    }

    /// Aborts a checkpoint and has its files deleted. Returns false if it had completed or failed.
    ///
    /// # Errors
    /// Fails if the job does not exist.
    pub async fn cancel_checkpoint(&self, job: JobId, checkpoint: &str) -> Result<bool, Error> {
        let request = v1::CancelCheckpointRequest { job: job.0, checkpoint: checkpoint.into() };
        Ok(call!(self, "cancel the checkpoint", cancel_checkpoint(request))?.canceled)
    }

    /// Lets model servers use all training of a job's stream so far, from its next checkpoint on.
    ///
    /// # Errors
    /// Fails if the job does not exist or reads no stream.
    pub async fn accept_quality(&self, job: JobId) -> Result<(), Error> {
        let request = v1::AcceptQualityRequest { job: job.0 };
        call!(self, "accept the checkpoints", accept_quality(request)).map(drop)
    }

    /// Changes a job's position in its stream.
    ///
    /// # Errors
    /// Fails if the job reads no stream, or its state does not allow the change.
    pub async fn change_stream(&self, request: v1::ChangeStreamRequest) -> Result<(), Error> {
        call!(self, "change the stream", change_stream(request)).map(drop)
    }

    /// Closes a session permanently; its worker fails with [`Error::Evicted`]. Returns false if the
    /// session was already closed.
    ///
    /// # Errors
    /// Fails if the job does not exist or the session never existed.
    pub async fn evict_session(&self, job: JobId, session: SessionId) -> Result<bool, Error> {
        let request =
            v1::EvictSessionRequest { job: job.0, session: session.0, reason: String::new() };
        Ok(call!(self, "evict the session", evict_session(request))?.evicted)
    }

    /// Sets a job's consistency modes. Returns the version of the job's view that includes the
    /// change.
    ///
    /// # Errors
    /// Fails if the job or a variable does not exist.
    pub async fn set_consistency(
        &self,
        job: JobId,
        consistency: &Consistency,
    ) -> Result<u64, Error> {
        let all = v1::set_consistency_request::Change::All(consistency.into());
        self.change_consistency(job, all).await
    }

    /// Sets the consistency mode of one variable. Returns the version of the job's view that
    /// includes the change.
    ///
    /// # Errors
    /// Fails if the job or the variable does not exist.
    pub async fn set_mode(
        &self,
        job: JobId,
        variable: VariableId,
        mode: Mode,
    ) -> Result<u64, Error> {
        let variable_mode = v1::VariableMode { variable: variable.0, mode: Some(mode.into()) };
        self.change_consistency(job, v1::set_consistency_request::Change::Variable(variable_mode))
            .await
    }

    /// Replaces the settings of variables that are still at the revisions given. Returns the
    /// version of the job's view that includes the change.
    pub(crate) async fn set_optimizers(
        &self,
        job: JobId,
        variables: Vec<v1::Variable>,
    ) -> Result<u64, Error> {
        let request = v1::SetOptimizersRequest { job: job.0, variables };
        Ok(call!(self, "change the optimizers", set_optimizers(request))?.version)
    }

    async fn change_consistency(
        &self,
        job: JobId,
        change: v1::set_consistency_request::Change,
    ) -> Result<u64, Error> {
        let request = v1::SetConsistencyRequest { job: job.0, change: Some(change) };
        Ok(call!(self, "set the consistency", set_consistency(request))?.version)
    }
}
