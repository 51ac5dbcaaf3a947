//! A fake member of the coordinator group.

use std::pin::Pin;

use downpour_core::id::{SessionId, VariableId};
use downpour_core::model::spec::{JobSpec, Variable, VariableSpec};
use downpour_proto::v1::coordinator_server::Coordinator;
use downpour_proto::v1::*;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status};

use super::{Cluster, MemberBehavior};

pub(crate) struct Member {
    pub(crate) member: usize,
    pub(crate) cluster: Cluster,
}

/// The name of every checkpoint. Checkpoints complete immediately.
const CHECKPOINT: &str = "1";

type RpcResult<T> = Result<Response<T>, Status>;

fn respond<T>(message: T) -> RpcResult<T> {
    Ok(Response::new(message))
}

impl Member {
    /// Succeeds only on the leader. Other members respond according to their `MemberBehavior`.
    async fn require_leader(&self) -> Result<(), Status> {
        let (behavior, leader, members) = {
            let mut state = self.cluster.state.lock();
            state.calls[self.member] += 1;
            (state.behaviors[self.member], state.leader, state.members.clone())
        };
        let hint = match behavior {
            MemberBehavior::Normal | MemberBehavior::Mute if leader == self.member => return Ok(()),
            MemberBehavior::Normal | MemberBehavior::Mute => Some(leader),
            MemberBehavior::Misleads(other) => Some(other),
            MemberBehavior::Leaderless => None,
            MemberBehavior::Hangs => std::future::pending().await,
        };
        let mut status = Status::unavailable("not the leader");
        if let Some(hint) = hint {
            let address = members[hint].parse().expect("an address is valid metadata");
            status.metadata_mut().insert("downpour-leader", address);
        }
        Err(status)
    }

    fn event(&self, version: u64) -> WatchEvent {
        let state = self.cluster.state.lock();
        WatchEvent {
            version,
            full: true,
            jobs: state.view.iter().map(Into::into).collect(),
            deleted_jobs: Vec::new(),
            nodes: state.nodes.values().map(Into::into).collect(),
            ..WatchEvent::default()
        }
    }
}

#[tonic::async_trait]
impl Coordinator for Member {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<WatchEvent, Status>> + Send>>;

    async fn watch(&self, _: Request<WatchRequest>) -> RpcResult<Self::WatchStream> {
        {
            let mut state = self.cluster.state.lock();
            state.watched = self.member;
            if !matches!(
                state.behaviors[self.member],
                MemberBehavior::Normal | MemberBehavior::Mute
            ) {
                return Err(Status::unavailable("injected failure"));
            }
        }
        let mut versions = self.cluster.version.subscribe();
        versions.mark_changed();
        let (events, stream) = tokio::sync::mpsc::channel(4);
        let member = Member { member: self.member, cluster: self.cluster.clone() };
        tokio::spawn(async move {
            while versions.changed().await.is_ok() {
                let behavior = member.cluster.state.lock().behaviors[member.member];
                match behavior {
                    MemberBehavior::Normal => {}
                    MemberBehavior::Mute => continue,
                    _ => return,
                }
                let version = *versions.borrow_and_update();
                if events.send(Ok(member.event(version))).await.is_err() {
                    return;
                }
            }
        });
        respond(Box::pin(ReceiverStream::new(stream).map(|event| event)))
    }

    async fn create_job(&self, request: Request<CreateJobRequest>) -> RpcResult<CreateJobResponse> {
        self.require_leader().await?;
        let spec = request.into_inner().spec.ok_or_else(|| Status::invalid_argument("spec"))?;
        let spec = JobSpec::try_from(spec)?;
        let mut state = self.cluster.state.lock();
        let created = state.view.is_none();
        let view = state.create(&spec);
        if view.spec != spec {
            return Err(Status::already_exists("another job of this name"));
        }
        respond(CreateJobResponse { view: Some(view.into()), created })
    }

    async fn define_variables(
        &self,
        request: Request<DefineVariablesRequest>,
    ) -> RpcResult<DefineVariablesResponse> {
        self.require_leader().await?;
        let request = request.into_inner();
        let reply = {
            let mut state = self.cluster.state.lock();
            let state = &mut *state;
            let view = state.view.as_mut().ok_or_else(|| Status::not_found("job"))?;
            let mut variables = Vec::new();
            for spec in request.variables {
                let spec = VariableSpec::try_from(spec)?;
                let known = view.variables.iter().find(|known| known.spec.name == spec.name);
                let variable = match known {
                    Some(known) if known.spec == spec => known.clone(),
                    Some(_) => return Err(Status::already_exists(spec.name)),
                    None => {
                        let id = VariableId(view.variables.len() as u32 + 1);
                        view.variables.push(Variable { id, spec, history: Default::default() });
                        view.variables[id.0 as usize - 1].clone()
                    }
                };
                let id = variable.id.0;
                let first = state.initializers.entry(id).or_insert(SessionId(request.session));
                let initializer = first.0;
                let initialized = state.initialized.contains(&id);
                let variable = Some((&variable).into());
                variables.push(DefinedVariable { variable, initializer, initialized });
            }
            view.version += 1;
            DefineVariablesResponse { variables, version: view.version }
        };
        self.cluster.changed();
        respond(reply)
    }

    async fn mark_initialized(
        &self,
        request: Request<MarkInitializedRequest>,
    ) -> RpcResult<MarkInitializedResponse> {
        self.require_leader().await?;
        self.cluster.state.lock().initialized.extend(request.into_inner().variables);
        respond(MarkInitializedResponse {})
    }

    async fn open_session(
        &self,
        request: Request<OpenSessionRequest>,
    ) -> RpcResult<OpenSessionResponse> {
        self.require_leader().await?;
        let mut state = self.cluster.state.lock();
        let view = state.view.as_ref().filter(|view| view.job.0 == request.get_ref().job);
        let view = Some(view.ok_or_else(|| Status::not_found("job"))?.into());
        state.sessions += 1;
        let nodes = state.nodes.values().map(Into::into).collect();
        respond(OpenSessionResponse { session: state.sessions, timeout_ms: 400, view, nodes })
    }

    async fn renew_session(
        &self,
        request: Request<RenewSessionRequest>,
    ) -> RpcResult<RenewSessionResponse> {
        self.require_leader().await?;
        let RenewSessionRequest { session, barrier_checkpoint: barrier, .. } = request.into_inner();
        let mut state = self.cluster.state.lock();
        if !barrier.is_empty() {
            state.barrier = barrier;
        }
        let open = !state.closed.contains(&SessionId(session));
        respond(RenewSessionResponse { open, ..RenewSessionResponse::default() })
    }

    async fn close_session(
        &self,
        request: Request<CloseSessionRequest>,
    ) -> RpcResult<CloseSessionResponse> {
        self.require_leader().await?;
        self.cluster.close_session(SessionId(request.into_inner().session));
        respond(CloseSessionResponse {})
    }

    async fn get_cluster(&self, _: Request<GetClusterRequest>) -> RpcResult<GetClusterResponse> {
        self.require_leader().await?;
        let state = self.cluster.state.lock();
        let complete = EndedCheckpoint { checkpoint: CHECKPOINT.into(), ..Default::default() };
        let checkpoints = JobCheckpoints { complete: Some(complete), ..JobCheckpoints::default() };
        let jobs = state.view.iter().map(|view| JobStatus {
            view: Some(view.into()),
            checkpoints: Some(checkpoints.clone()),
            ..JobStatus::default()
        });
        respond(GetClusterResponse { jobs: jobs.collect(), ..GetClusterResponse::default() })
    }

    async fn register_server(
        &self,
        _: Request<RegisterServerRequest>,
    ) -> RpcResult<RegisterServerResponse> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn heartbeat(&self, _: Request<HeartbeatRequest>) -> RpcResult<HeartbeatResponse> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn change_in_sync(
        &self,
        _: Request<ChangeInSyncRequest>,
    ) -> RpcResult<ChangeInSyncResponse> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn delete_job(&self, _: Request<DeleteJobRequest>) -> RpcResult<DeleteJobResponse> {
        self.require_leader().await?;
        self.cluster.state.lock().view = None;
        self.cluster.changed();
        respond(DeleteJobResponse {})
    }

    async fn attach(&self, _: Request<AttachRequest>) -> RpcResult<AttachResponse> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn set_property(&self, _: Request<SetPropertyRequest>) -> RpcResult<SetPropertyResponse> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn create_checkpoint(
        &self,
        _: Request<CreateCheckpointRequest>,
    ) -> RpcResult<CreateCheckpointResponse> {
        self.require_leader().await?;
        let mut state = self.cluster.state.lock();
        state.checkpoint_requests += 1;
        if state.checkpoint_conflicts > 0 {
            state.checkpoint_conflicts -= 1;
            return Err(Status::aborted("another checkpoint is in progress"));
        }
        respond(CreateCheckpointResponse { checkpoint: CHECKPOINT.into(), chain: 0 })
    }

    async fn report_stopped(
        &self,
        _: Request<ReportStoppedRequest>,
    ) -> RpcResult<ReportStoppedResponse> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn report_saved(&self, _: Request<ReportSavedRequest>) -> RpcResult<ReportSavedResponse> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn schedule_checkpoints(
        &self,
        _: Request<ScheduleCheckpointsRequest>,
    ) -> RpcResult<ScheduleCheckpointsResponse> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn check_location(
        &self,
        _: Request<CheckLocationRequest>,
    ) -> RpcResult<CheckLocationResponse> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn advance_claim(
        &self,
        _: Request<AdvanceClaimRequest>,
    ) -> RpcResult<AdvanceClaimResponse> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn replace_job(&self, _: Request<ReplaceJobRequest>) -> RpcResult<ReplaceJobResponse> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn record_restore(
        &self,
        _: Request<RecordRestoreRequest>,
    ) -> RpcResult<RecordRestoreResponse> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn restore_job(&self, _: Request<RestoreJobRequest>) -> RpcResult<RestoreJobResponse> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn define_task_queue(
        &self,
        _: Request<DefineTaskQueueRequest>,
    ) -> RpcResult<DefineTaskQueueResponse> {
        Err(Status::unimplemented("not implemented by the fake"))
    }

    async fn advance_task_queue(
        &self,
        _: Request<AdvanceTaskQueueRequest>,
    ) -> RpcResult<AdvanceTaskQueueResponse> {
        Err(Status::unimplemented("not implemented by the fake"))
    }
}
