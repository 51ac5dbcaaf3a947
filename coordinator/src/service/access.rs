//! The checks that depend on a request's contents: job limits, locations, schedules, and what a
//! reader may do with sessions. `downpour_proto::access` has already checked the caller's role.

use downpour_checkpoint::store::Location;
use downpour_core::cluster::checkpoint::JobRequests;
use downpour_core::id::{JobId, SessionId, list};
use downpour_proto::Invalid;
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
            Some(job) => caller.check_job(job.view.owner())?,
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

    /// Returns the one spelling of `uri`, if jobs may write there.
    pub(super) fn writable(&self, uri: &str) -> Result<String, Status> {
        let location = location(uri)?;
        let allowed = &self.locations;
        if allowed.is_empty() || allowed.iter().any(|parent| parent.contains(&location)) {
            return Ok(location.uri().into());
        }
        Err(Status::failed_precondition(format!(
            "jobs may not write to {location}; choose a location under {}, or ask an operator to \
             add it to the coordinators' --checkpoint-locations",
            list(allowed.iter())
        )))
    }

    /// Refuses a caller that would reach a temporary job of another owner through its name.
    pub(super) fn check_name(&self, caller: &Caller, name: &str) -> Result<(), Status> {
        caller.check_job(name)?;
        let cluster = self.handle.cluster();
        let named = cluster.jobs.values().find(|job| job.view.spec.name == name);
        named.map_or(Ok(()), |job| caller.check_job(job.view.owner()))
    }

    /// Refuses a restore from a job, or to a name, that the caller may not access.
    pub(super) fn check_restore(
        &self,
        caller: &Caller,
        request: &v1::RestoreJobRequest,
    ) -> Result<(), Status> {
        let v1::RestoreJobRequest { job, name, .. } = request;
        caller.check_job(job)?;
        if !request.temporary {
            return self.check_name(caller, if name.is_empty() { job } else { name });
        }
        let prefix = JobRequests::TEMPORARY_PREFIX;
        if request.replace || request.keep_task_queue || !name.starts_with(prefix) {
            let problem = format!("needs a new job whose name starts with {prefix}");
            return Err(Invalid::new("temporary", problem).into());
        }
        Ok(())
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

/// Refuses a reader that would do more with a claim than wait for it.
pub(super) fn check_claim_action(caller: &Caller, action: v1::ClaimAction) -> Result<(), Status> {
    let waits = matches!(action, v1::ClaimAction::Unspecified | v1::ClaimAction::Watch);
    if !waits && caller.role() == Some(Role::Reader) {
        return Err(caller.denied("claim work; a reader can only wait for it"));
    }
    Ok(())
}

/// Refuses any other role that would set or clear an operator's schedule.
pub(super) fn check_schedule(
    caller: &Caller,
    schedule: Option<&v1::CheckpointSchedule>,
) -> Result<(), Status> {
    let overrides = schedule.is_none_or(|schedule| schedule.by_operator);
    if overrides && caller.role().is_some_and(|role| role != Role::Operator) {
        return Err(caller.denied(
            "override a job's checkpoint schedule; use a certificate with the role operator",
        ));
    }
    Ok(())
}

pub(super) fn location(uri: &str) -> Result<Location, Invalid> {
    Location::from_uri(uri).map_err(|error| Invalid::new("uri", error.to_string()))
}
