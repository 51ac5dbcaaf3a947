//! The operator RPCs. Requests are checked item by item, so that each rejection has its own reason.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use downpour_core::cluster::view::Admission;
use downpour_core::id::{JobId, NodeId};
use downpour_core::model::spec::check_range;
use downpour_core::routing::Move;
use downpour_proto::access::Caller;
use downpour_proto::transport::threads;
use downpour_proto::v1::operator_server::Operator;
use downpour_proto::{Invalid, v1};
use tonic::{Request, Response, Status};
use tracing::info;

use super::{RpcResult, Service, mismatch};
use crate::leader::balance;
use crate::leader::capacity::ClusterHeadroom;
use crate::raft::{MembershipRequest, MembershipRequestKind};
use crate::state::command::{Body, check_address, placements};
use crate::state::moves::{Placement, PlacementAction};
use crate::state::{Cluster, Reply};

/// Maximum number of hypothetical servers in a placement plan.
const EXTRA_SERVERS_MAX: u64 = 1000;
/// Timeout of a leadership transfer. The target's log is already up to date, or nearly.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

#[tonic::async_trait]
impl Operator for Service {
    async fn plan_placement(
        &self,
        request: Request<v1::PlanPlacementRequest>,
    ) -> RpcResult<v1::PlanPlacementResponse> {
        let v1::PlanPlacementRequest { job, drain, open, extra_servers } = request.into_inner();
        check_range("extra_servers", extra_servers.into(), 0, EXTRA_SERVERS_MAX)
            .map_err(Invalid::from)?;
        let job = Some(job).filter(|job| *job != 0).map(JobId);
        let cluster = self.read().await?;
        if let Some(missing) = job.filter(|job| !cluster.jobs.contains_key(job)) {
            return Err(Status::not_found(format!("there is no job {missing}")));
        }
        let nodes = |numbers: &[u32]| numbers.iter().copied().map(NodeId).collect::<Vec<_>>();
        let cluster = cluster
            .with_admission(&nodes(&open), Admission::Open)
            .and_then(|cluster| cluster.with_admission(&nodes(&drain), Admission::Draining))
            .map_err(|node| Status::not_found(format!("there is no node {node}")))?;
        let liveness = Arc::clone(&self.liveness);
        let planning = threads::blocking(move || {
            if drain.is_empty() {
                balance::plan(&cluster, &liveness, job, extra_servers, balance::MANUAL_OPTIONS)
            } else {
                balance::evacuations(&cluster, &liveness, &BTreeMap::new())
            }
        });
        let planned = planning.await.map_err(|error| Status::internal(error.to_string()))?;
        let shares = planned.shares.into_iter().map(|(server, before, after)| v1::ServerShare {
            server: Some(server.into()),
            before,
            after,
        });
        Ok(Response::new(v1::PlanPlacementResponse {
            shares: shares.collect(),
            stuck: planned.stuck as u32,
            placements: planned.placements.into_iter().map(Into::into).collect(),
        }))
    }

    async fn place_shards(
        &self,
        request: Request<v1::PlaceShardsRequest>,
    ) -> RpcResult<v1::PlaceShardsResponse> {
        let request = request.into_inner();
        let placements = placements(request.placements.clone())?;
        let checked = self.checked(&placements).await?;
        let due = request.placements.into_iter().zip(&checked);
        let due: Vec<_> = due
            .filter(|(_, check)| matches!(check, Check::Applicable(_)))
            .map(|(one, _)| one)
            .collect();
        self.placer.place(due).await.map_err(|error| self.status(error))?;
        // Check again to explain the placements that were skipped because the state changed
        // meanwhile.
        let cluster = self.handle.cluster();
        let problem = |(placement, before): (&Placement, Check)| match before {
            Check::Impossible(problem) => problem,
            Check::Done => String::new(),
            Check::Applicable(moving) => match check(&cluster, placement, moving) {
                Check::Done => String::new(),
                Check::Applicable(_) => "the placement was not applied; retry the request".into(),
                Check::Impossible(problem) => problem,
            },
        };
        let problems = placements.iter().zip(checked).map(problem).collect();
        Ok(Response::new(v1::PlaceShardsResponse { problems }))
    }

    async fn check_placements(
        &self,
        request: Request<v1::PlaceShardsRequest>,
    ) -> RpcResult<v1::PlaceShardsResponse> {
        let checked = self.checked(&placements(request.into_inner().placements)?).await?;
        let problem = |check| match check {
            Check::Impossible(problem) => problem,
            Check::Done | Check::Applicable(_) => String::new(),
        };
        let problems = checked.into_iter().map(problem).collect();
        Ok(Response::new(v1::PlaceShardsResponse { problems }))
    }

    async fn admit_node(
        &self,
        request: Request<v1::AdmitNodeRequest>,
    ) -> RpcResult<v1::AdmitNodeResponse> {
        self.propose(Body::Admit(request.into_inner())).await?;
        Ok(Response::new(v1::AdmitNodeResponse {}))
    }

    async fn remove_node(
        &self,
        request: Request<v1::RemoveNodeRequest>,
    ) -> RpcResult<v1::RemoveNodeResponse> {
        self.propose(Body::RemoveNode(request.into_inner())).await?;
        Ok(Response::new(v1::RemoveNodeResponse {}))
    }

    async fn get_events(
        &self,
        request: Request<v1::GetEventsRequest>,
    ) -> RpcResult<v1::GetEventsResponse> {
        let caller = Caller::of(&request);
        if caller.is_limited() {
            return Err(caller.denied("read the events, which concern all jobs"));
        }
        let cluster = self.read().await?;
        let events = cluster.events.iter().map(Into::into).collect();
        Ok(Response::new(v1::GetEventsResponse { events }))
    }

    async fn set_consistency(
        &self,
        request: Request<v1::SetConsistencyRequest>,
    ) -> RpcResult<v1::SetConsistencyResponse> {
        let request = self.for_job(request, |request| request.job).await?;
        let job = request.job;
        let reply = self.propose(Body::SetConsistency(request)).await?;
        let Reply::ViewVersion(version) = reply else { return Err(mismatch()) };
        info!(job, version, "consistency mode set");
        Ok(Response::new(v1::SetConsistencyResponse { version }))
    }

    async fn set_optimizers(
        &self,
        request: Request<v1::SetOptimizersRequest>,
    ) -> RpcResult<v1::SetOptimizersResponse> {
        let request = self.for_job(request, |request| request.job).await?;
        let reply = self.propose(Body::SetOptimizers(request)).await?;
        let Reply::ViewVersion(version) = reply else { return Err(mismatch()) };
        Ok(Response::new(v1::SetOptimizersResponse { version }))
    }

    async fn add_coordinator(
        &self,
        request: Request<v1::AddCoordinatorRequest>,
    ) -> RpcResult<v1::AddCoordinatorResponse> {
        let v1::AddCoordinatorRequest { id, address, dry_run } = request.into_inner();
        check_address("address", &address)?;
        let (id, added) =
            self.change_members(MembershipRequestKind::Add(id, address), dry_run).await?;
        Ok(Response::new(v1::AddCoordinatorResponse { id, added }))
    }

    async fn remove_coordinator(
        &self,
        request: Request<v1::RemoveCoordinatorRequest>,
    ) -> RpcResult<v1::RemoveCoordinatorResponse> {
        let v1::RemoveCoordinatorRequest { id, dry_run } = request.into_inner();
        check_range("id", id, 1, u64::MAX).map_err(Invalid::from)?;
        let (_, removed) = self.change_members(MembershipRequestKind::Remove(id), dry_run).await?;
        Ok(Response::new(v1::RemoveCoordinatorResponse { removed }))
    }

    async fn pause_job(
        &self,
        request: Request<v1::PauseJobRequest>,
    ) -> RpcResult<v1::PauseJobResponse> {
        let reply = self.propose(Body::PauseJob(request.into_inner())).await?;
        let Reply::Changed(changed) = reply else { return Err(mismatch()) };
        Ok(Response::new(v1::PauseJobResponse { changed }))
    }

    async fn cancel_checkpoint(
        &self,
        request: Request<v1::CancelCheckpointRequest>,
    ) -> RpcResult<v1::CancelCheckpointResponse> {
        let reply = self.propose(Body::CancelCheckpoint(request.into_inner())).await?;
        let Reply::Changed(canceled) = reply else { return Err(mismatch()) };
        Ok(Response::new(v1::CancelCheckpointResponse { canceled }))
    }

    async fn accept_quality(
        &self,
        request: Request<v1::AcceptQualityRequest>,
    ) -> RpcResult<v1::AcceptQualityResponse> {
        self.propose(Body::AcceptQuality(request.into_inner())).await?;
        Ok(Response::new(v1::AcceptQualityResponse {}))
    }

    async fn change_stream(
        &self,
        request: Request<v1::ChangeStreamRequest>,
    ) -> RpcResult<v1::ChangeStreamResponse> {
        let request = request.into_inner();
        if request.dry_run {
            let changed =
                self.read().await?.changed_stream(JobId(request.job), &request.try_into()?);
            changed.map_err(|rejection| Status::failed_precondition(rejection.to_string()))?;
        } else {
            self.propose(Body::ChangeStream(request)).await?;
        }
        Ok(Response::new(v1::ChangeStreamResponse {}))
    }

    async fn evict_session(
        &self,
        request: Request<v1::EvictSessionRequest>,
    ) -> RpcResult<v1::EvictSessionResponse> {
        let request = v1::EvictSessionRequest { reason: String::new(), ..request.into_inner() };
        let reply = self.propose(Body::EvictSession(request)).await?;
        let Reply::Changed(evicted) = reply else { return Err(mismatch()) };
        Ok(Response::new(v1::EvictSessionResponse { evicted }))
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> RpcResult<v1::TransferLeaderResponse> {
        let v1::TransferLeaderRequest { from, to } = *request.get_ref();
        check_range("from", from, 1, u64::MAX).map_err(Invalid::from)?;
        let me = self.handle.status().id;
        // Without TLS, the group may have members from before this command, which cannot read it.
        if Caller::of(&request).role().is_some() && to != me && (to != 0 || from == me) {
            self.propose(Body::TransferLeader(to)).await?;
        }
        let mut raft_status = self.handle.watch_status();
        let reply = self.handle.transfer_leader(from, to).await;
        let reply = reply.map_err(|error| self.status(error))?;
        let Reply::Member { id, changed } = reply else { return Err(mismatch()) };
        if !changed {
            return Ok(Response::new(v1::TransferLeaderResponse { leader: id }));
        }
        let transferred =
            raft_status.wait_for(|status| status.leader.is_some() && !status.is_leader());
        let leader = match tokio::time::timeout(TRANSFER_TIMEOUT, transferred).await {
            Ok(Ok(status)) => status.leader.unwrap_or(0),
            Ok(Err(_)) => return Err(Status::unavailable("this coordinator is shutting down")),
            Err(_) => {
                return Err(Status::unavailable(format!(
                    "member {id} did not become the leader in time"
                )));
            }
        };
        Ok(Response::new(v1::TransferLeaderResponse { leader }))
    }
}

impl Service {
    /// Checks each placement on its own, and checks that the servers have capacity for all of them
    /// together.
    async fn checked(&self, placements: &[Placement]) -> Result<Vec<Check>, Status> {
        let cluster = self.read().await?;
        let mut headroom = ClusterHeadroom::new(&cluster, &self.liveness.lock());
        let checked = placements
            .iter()
            .map(|one| check(&cluster, one, None).with_capacity(&mut headroom, &cluster, one));
        let checked: Vec<_> = checked.collect();
        match checked.as_slice() {
            [Check::Impossible(problem)] => Err(Status::failed_precondition(problem.clone())),
            _ => Ok(checked),
        }
    }

    async fn change_members(
        &self,
        kind: MembershipRequestKind,
        dry_run: bool,
    ) -> Result<(u64, bool), Status> {
        let reply = self.handle.change_members(MembershipRequest { kind, dry_run }).await;
        match reply.map_err(|error| self.status(error))? {
            Reply::Member { id, changed } => Ok((id, changed)),
            _ => Err(mismatch()),
        }
    }
}

/// The result of checking a placement.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Check {
    /// The placement can be applied. Holds the shard's current move, if any.
    Applicable(Option<Move>),
    /// The placement has already been applied, by an earlier attempt or by another caller.
    Done,
    Impossible(String),
}

impl Check {
    /// Reserves capacity for an applicable move, or makes it impossible if the destination lacks
    /// capacity.
    fn with_capacity(
        self,
        headroom: &mut ClusterHeadroom,
        cluster: &Cluster,
        placement: &Placement,
    ) -> Self {
        let Placement { job, shard, action: PlacementAction::Move(moving), .. } = *placement else {
            return self;
        };
        if !matches!(self, Check::Applicable(_)) {
            return self;
        }
        match headroom.fits(moving.to, job, shard) {
            Ok(()) => {
                headroom.reserve(moving.to, job, shard);
                self
            }
            Err((free, bytes)) => Check::Impossible(format!(
                "{} has {free} bytes of free capacity, but shard {shard} needs {bytes}",
                cluster.name(moving.to)
            )),
        }
    }
}

/// Checks a placement against the cluster state. `before` is the shard's move at the time the
/// placement was found applicable.
fn check(cluster: &Cluster, placement: &Placement, before: Option<Move>) -> Check {
    let Placement { job: id, shard, action: placing, .. } = placement;
    let Some(job) = cluster.job(*id) else {
        return Check::Impossible(format!("there is no job {id}"));
    };
    let name = &job.view.spec.name;
    let impossible =
        |problem: &str| Check::Impossible(format!("shard {shard} of job {name}: {problem}"));
    let Some(route) = job.view.route(*shard) else { return impossible("there is no such shard") };
    if (route.epoch, route.set_version) == (placement.epoch, placement.set_version) {
        let replicas = job.view.spec.replicas;
        // A move that is being canceled looks the same, and canceling it again would resume it.
        // `apply_placement` still allows this, because old logs contain such entries and must
        // replay identically.
        if let (PlacementAction::Cancel, Some(leaving)) = (placing, route.leaving(replicas)) {
            return impossible(&format!(
                "the replica on {} is already being removed",
                cluster.name(leaving)
            ));
        }
        let placed = cluster.apply_placement(route, replicas, *placing);
        return placed.map_or_else(|why| impossible(&why), |_| Check::Applicable(route.moving));
    }
    let has = |server| route.in_sync.contains(&server);
    let done = match *placing {
        PlacementAction::Move(moving) => {
            route.moving == Some(moving) || (has(moving.to) && !has(moving.from))
        }
        PlacementAction::Promote(to) => route.primary == Some(to),
        // If the new replica was already in sync, canceling reverses the move.
        PlacementAction::Cancel => {
            route.moving.is_none() || before.is_some() && route.moving != before
        }
    };
    if done {
        Check::Done
    } else {
        impossible("its placement changed concurrently; check it and retry")
    }
}

#[cfg(test)]
mod tests {
    use downpour_core::id::ShardId;

    use super::*;
    use crate::state::command::Command;
    use crate::state::tests::Machine;

    fn placement(machine: &Machine, placing: PlacementAction) -> Placement {
        Placement::of((JobId(1), ShardId(0), &machine.route()), placing, "a test")
    }

    /// Starts moving the replica at this index to a free server. Index 0 is the primary.
    fn start_move(replica: usize) -> (Machine, Move) {
        let (mut machine, replicas) = Machine::with_job(3, 2);
        let servers = machine.state.cluster().nodes.values().map(|node| node.view.server);
        let to =
            servers.into_iter().find(|one| !replicas.contains(one)).expect("a free server exists");
        let moving = Move { from: replicas[replica], to };
        let begun = placement(&machine, PlacementAction::Move(moving));
        machine.apply(Command::Place(vec![begun])).expect("allowed");
        machine.add_learner(to);
        (machine, moving)
    }

    #[test]
    fn move_cannot_be_canceled_once_old_replica_is_leaving() {
        let (mut machine, Move { to, .. }) = start_move(1);
        machine.apply(Command::ChangeInSync(machine.change(&[to], &[]))).expect("allowed");
        let cancel = placement(&machine, PlacementAction::Cancel);
        let Check::Impossible(problem) = check(machine.state.cluster(), &cancel, None) else {
            panic!("the cancellation was accepted")
        };
        assert!(problem.ends_with("is already being removed"), "{problem}");
    }

    #[test]
    fn cancellation_is_done_while_new_replica_is_still_leaving() {
        let (mut machine, moving) = start_move(0);
        let cancel = placement(&machine, PlacementAction::Cancel);
        let check =
            |machine: &Machine, before| super::check(machine.state.cluster(), &cancel, before);
        assert_eq!(check(&machine, None), Check::Applicable(Some(moving)));
        // The new replica becomes in sync at that moment, so the same move continues.
        machine.apply(Command::ChangeInSync(machine.change(&[moving.to], &[]))).expect("allowed");
        assert!(matches!(check(&machine, Some(moving)), Check::Impossible(_)));
        let later = placement(&machine, PlacementAction::Cancel);
        machine.apply(Command::Place(vec![later])).expect("allowed");
        assert!(machine.route().moving.is_some());
        assert_eq!(check(&machine, Some(moving)), Check::Done);
    }
}
