//! The checks that depend on a request's contents: job limits, and what a reader may do with
//! sessions. `downpour_proto::access` has already checked the caller's role.

use downpour_core::id::{JobId, SessionId};
use downpour_proto::access::{Caller, Role};
use downpour_proto::v1::{self, SessionKind};
use tonic::{Request, Status};

use super::Service;

impl Service {
    /// Returns the message of a request, if its caller may access the job that it names.
    pub(super) async fn for_job<T>(
        &self,
        request: Request<T>,
        job_of: fn(&T) -> u64,
    ) -> Result<T, Status> {
        let caller = Caller::of(&request);
        let message = request.into_inner();
        if !caller.is_limited() {
            return Ok(message);
        }
        let id = JobId(job_of(&message));
        let mut cluster = self.handle.cluster();
        if id.0 > cluster.last_job {
            cluster = self.read().await?;
        }
        match cluster.job(id) {
            Some(job) => caller.check_job(&job.view.spec.name)?,
            None if id.0 == 0 => return Err(caller.denied("access all jobs; name one")),
            // Another job could get this ID before the request is applied.
            None if id.0 > cluster.last_job => {
                return Err(Status::not_found(format!("job {id} has never existed")));
            }
            // The job was deleted, and IDs are never reused.
            None => {}
        }
        Ok(message)
    }

    /// Refuses a reader that names a session other than an evaluator's. Returns false for a reader
    /// whose session is not open.
    pub(super) async fn check_session(
        &self,
        caller: &Caller,
        job: u64,
        session: u64,
    ) -> Result<bool, Status> {
        if caller.role() != Some(Role::Reader) {
            return Ok(true);
        }
        let cluster = self.read().await?;
        let session = cluster.job(JobId(job)).and_then(|job| job.sessions.get(&SessionId(session)));
        let Some(session) = session else { return Ok(false) };
        check_session_kind(caller, session.kind).map(|()| true)
    }

    /// Refuses a reader that would add a variable or become its initializer.
    pub(super) async fn check_definitions(
        &self,
        caller: &Caller,
        request: &v1::DefineVariablesRequest,
    ) -> Result<(), Status> {
        if caller.role() != Some(Role::Reader) {
            return Ok(());
        }
        if !self.check_session(caller, request.job, request.session).await? {
            return Err(Status::not_found(format!("session {} is not open", request.session)));
        }
        let cluster = self.handle.cluster();
        let job = cluster.job(JobId(request.job));
        let is_ready = |name: &str| job.is_some_and(|job| job.is_initialized(name));
        match request.variables.iter().map(|spec| &spec.name).find(|name| !is_ready(name)) {
            Some(name) => Err(caller.denied(&format!("add or initialize the variable {name:?}"))),
            None => Ok(()),
        }
    }
}

/// Refuses a reader unless `kind` is that of an evaluator, for which training never waits.
pub(super) fn check_session_kind(caller: &Caller, kind: SessionKind) -> Result<(), Status> {
    let trains = matches!(kind, SessionKind::Worker | SessionKind::Operator);
    match trains && caller.role() == Some(Role::Reader) {
        true => Err(caller.denied("act as a worker or an operator; a reader can only evaluate")),
        false => Ok(()),
    }
}
