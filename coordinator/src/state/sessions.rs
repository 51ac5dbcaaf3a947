//! Client sessions. Session IDs increase across all jobs and are never reused (protocol 1.4).

use std::sync::Arc;

use downpour_core::cluster::checkpoint::JobRequests;
use downpour_core::id::{JobId, SessionId};
use downpour_proto::v1::SessionKind;

use super::requests::CachedResponse;
use super::size::SESSION_BYTES;
use super::{Outcome, Rejection, Reply, Session, State};
use crate::state::command::NewSession;

/// Maximum number of open sessions per job.
const SESSIONS_MAX: usize = 16_384;

impl State {
    /// Opens a session. The job's view does not change: the new ID is above the high-water mark, so
    /// primaries already treat it as open.
    pub(super) fn open_session(&mut self, job: JobId, opening: NewSession) -> Outcome {
        let NewSession { name, kind, request_id } = opening;
        let request = format!("open {job} {request_id}");
        if let Some(&CachedResponse::Session(session)) = self.requests.find(&request) {
            return Ok(Reply::Opened(session));
        }
        if self.job(job)?.sessions.len() == SESSIONS_MAX {
            let problem = format!("job {job} already has {SESSIONS_MAX} open sessions");
            return Err(Rejection::FailedPrecondition(problem));
        }
        self.check_size_limit(SESSION_BYTES)?;
        self.last.session += 1;
        let session = SessionId(self.last.session);
        let job = self.job_mut(job);
        if let Some(fresh) = job.fresh_start.as_mut().filter(|fresh| fresh.chief == name) {
            fresh.session.get_or_insert(session);
        }
        job.sessions.insert(session, Arc::new(Session { name, kind }));
        job.checkpoints.is_as_restored &= kind == SessionKind::Evaluator;
        self.requests.insert(request, CachedResponse::Session(session));
        Ok(Reply::Opened(session))
    }

    /// Closes sessions, ignoring those that are already closed.
    pub(super) fn close_sessions(&mut self, sessions: &[(JobId, SessionId)]) -> Outcome {
        let version = self.cluster.version;
        for &(id, session) in sessions {
            if !self.cluster.job(id).is_some_and(|job| job.sessions.contains_key(&session)) {
                continue;
            }
            self.release_tasks(id, session);
            let job = self.job_mut(id);
            job.sessions.remove(&session);
            Arc::make_mut(&mut job.claims).close(session);
            let view = Arc::make_mut(&mut job.view);
            let closed = &mut view.sessions;
            closed.open.remove(&session);
            if session.0 > closed.high_water {
                let passed = job.sessions.range(SessionId(closed.high_water + 1)..session);
                closed.open.extend(passed.map(|(&open, _)| open));
                closed.high_water = session.0;
            }
            view.version = version;
            self.no_longer_awaited(id, session);
            self.free_results(id);
            self.publish_holds(id);
        }
        Ok(Reply::Done)
    }

    /// Closes a session and records the eviction in the view, so that its worker learns the cause.
    /// Succeeds if the session is already closed.
    pub(super) fn evict_session(
        &mut self,
        id: JobId,
        session: SessionId,
        reason: Option<String>,
    ) -> Outcome {
        let job = self.job(id)?;
        if session.0 > self.last.session {
            return Err(Rejection::NotFound(format!("session {session} has never existed")));
        }
        let Some(Session { name, .. }) = job.sessions.get(&session).map(AsRef::as_ref) else {
            return Ok(Reply::Changed(false));
        };
        let name = name.clone();
        let job_name = job.view.spec.name.clone();
        let why = reason.as_ref().map_or_else(String::new, |reason| format!(" because {reason}"));
        let JobRequests { evicted, eviction_reasons, .. } =
            &mut self.job_mut(id).view_mut().requests;
        if evicted.len() == JobRequests::EVICTED_MAX {
            eviction_reasons.remove(&evicted.remove(0));
        }
        evicted.push(session);
        eviction_reasons.extend(reason.map(|reason| (session, reason)));
        self.record_event(
            "worker",
            format!("{name} (session {session} of job {job_name}) evicted{why}"),
        );
        self.close_sessions(&[(id, session)])?;
        Ok(Reply::Changed(true))
    }
}
