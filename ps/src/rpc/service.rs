//! The `Shard` service, through which clients pull and push.

use std::pin::Pin;
use std::sync::Arc;

use bytes::BytesMut;
use downpour_core::id::{Incarnation, JobId, ShardId};
use downpour_proto::access::Caller;
use downpour_proto::v1;
use downpour_proto::v1::shard_server::Shard;
use futures::Stream;
use tonic::{Request, Response, Status, Streaming};

use crate::host::hosted::{Hosted, ShardKey};
use crate::host::membership::Current;
use crate::host::server_state::{Process, ServerState};
use crate::rpc::{attachments, pull, push, rows, scan};

/// Implements the `Shard` service.
#[derive(Clone, Debug)]
pub(crate) struct Service {
    pub(crate) process: Arc<Process>,
    pub(crate) current: Current,
}

#[tonic::async_trait]
impl Shard for Service {
    type PushStream = Pin<Box<dyn Stream<Item = Result<v1::PushResponse, Status>> + Send>>;

    async fn pull(
        &self,
        request: Request<v1::PullRequest>,
    ) -> Result<Response<v1::PullResponse>, Status> {
        let _timer = self.process.metrics.pull_seconds.start_timer();
        check_job(&Caller::of(&request), &self.current, request.get_ref().job)?;
        let server = self.current.load_full();
        let reply =
            pull::serve(server.as_ref(), request.into_inner(), &mut BytesMut::new()).await?;
        Ok(Response::new(reply))
    }

    async fn push(
        &self,
        request: Request<Streaming<v1::PushRequest>>,
    ) -> Result<Response<Self::PushStream>, Status> {
        let caller = Caller::of(&request);
        let requests = request.into_inner();
        let replies =
            push::serve(Arc::clone(&self.process), Arc::clone(&self.current), caller, requests);
        Ok(Response::new(Box::pin(replies)))
    }

    async fn write_attachment(
        &self,
        request: Request<v1::WriteAttachmentRequest>,
    ) -> Result<Response<v1::WriteAttachmentResponse>, Status> {
        check_job(&Caller::of(&request), &self.current, request.get_ref().job)?;
        attachments::write(&self.current, request.into_inner()).await.map(Response::new)
    }

    async fn read_attachment(
        &self,
        request: Request<v1::ReadAttachmentRequest>,
    ) -> Result<Response<v1::ReadAttachmentResponse>, Status> {
        check_job(&Caller::of(&request), &self.current, request.get_ref().job)?;
        attachments::read(&self.current, request.get_ref()).map(Response::new)
    }

    async fn read_marks(
        &self,
        request: Request<v1::ReadMarksRequest>,
    ) -> Result<Response<v1::ReadMarksResponse>, Status> {
        check_job(&Caller::of(&request), &self.current, request.get_ref().job)?;
        scan::read_marks(&self.current, request.get_ref()).await.map(Response::new)
    }

    async fn delete_rows(
        &self,
        request: Request<v1::DeleteRowsRequest>,
    ) -> Result<Response<v1::DeleteRowsResponse>, Status> {
        check_job(&Caller::of(&request), &self.current, request.get_ref().job)?;
        rows::delete(&self.current, request.into_inner()).await.map(Response::new)
    }

    async fn inspect_rows(
        &self,
        request: Request<v1::InspectRowsRequest>,
    ) -> Result<Response<v1::InspectRowsResponse>, Status> {
        check_job(&Caller::of(&request), &self.current, request.get_ref().job)?;
        rows::inspect(&self.current, request.get_ref()).map(Response::new)
    }

    async fn scan(
        &self,
        request: Request<v1::ScanRequest>,
    ) -> Result<Response<v1::ScanResponse>, Status> {
        check_job(&Caller::of(&request), &self.current, request.get_ref().job)?;
        scan::scan(&self.current, request.get_ref()).await.map(Response::new)
    }
}

/// Checks that the caller's certificate covers the job with this ID.
///
/// # Errors
/// Returns `UNAVAILABLE` if it is limited to named jobs and this server does not know the name yet.
pub(crate) fn check_job(caller: &Caller, current: &Current, job: u64) -> Result<(), Status> {
    if !caller.is_limited() {
        return Ok(());
    }
    let view = current.load().as_ref().and_then(|server| server.view(JobId(job)));
    let unknown = || Status::unavailable(format!("this server does not know job {job}"));
    caller.check_job(view.ok_or_else(unknown)?.owner())
}

/// Returns true if a request is addressed to the current incarnation.
pub(crate) fn is_addressed_to(
    server: Option<&Arc<crate::host::server_state::ServerState>>,
    incarnation: u64,
) -> bool {
    server.is_some_and(|server| server.me.incarnation == Incarnation(incarnation))
}

/// Returns the replica that a request is for.
pub(super) fn find(
    current: &Current,
    job: u64,
    incarnation: u64,
    shard: ShardId,
) -> Result<(Arc<ServerState>, Arc<Hosted>), Status> {
    let server = current.load_full();
    let server = server.filter(|server| server.me.incarnation == Incarnation(incarnation));
    let key = ShardKey { job: JobId(job), shard };
    let hosted = server.as_ref().and_then(|server| server.hosted(key));
    server.zip(hosted).ok_or_else(not_served)
}

pub(super) fn not_served() -> Status {
    Status::unavailable("the shard is busy, or is not served here in this epoch")
}
