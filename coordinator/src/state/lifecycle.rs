//! The jobs' claims, and the commit of a replacement (docs/internals/protocol.md 7.15 and 8.15).

use std::sync::Arc;

use downpour_core::id::{JobId, SessionId};
use downpour_core::protocol::claims::{Action, Standing, Work};
use downpour_core::sim_bugs::{Bug, planted};
use downpour_proto::v1;

use super::jobs::check_open;
use super::size::{CLAIMANT_BYTES, saved_claims_bytes};
use super::{Cluster, Job, Outcome, Rejection, Reply, State};
use crate::state::command::COMMAND_BYTES_MAX;
use crate::state::command::lifecycle::{ClaimTurn, Replacement, Successor};

/// Maximum size of a job's claims in a checkpoint. A restore must fit them into one command.
const CLAIMS_BYTES_MAX: usize = COMMAND_BYTES_MAX / 16;

impl State {
    pub(super) fn advance_claim(&mut self, request: &ClaimTurn, action: &Action) -> Outcome {
        let ClaimTurn { job: id, ref work, session, turn } = *request;
        let job = self.job(id)?;
        check_open(job, session)?;
        let known = job.claims.get(work);
        if known.is_none() && !job.can_begin(work) {
            return Ok(Reply::Done);
        }
        let mut claims = job.claims.as_ref().clone();
        if matches!(action, Action::Take { .. }) && job.inherits_duty(work, session) {
            claims.vacate_duty(work);
        }
        claims.advance(work, session, turn, action);
        let has_longer_note = claims.note(work).len() > job.claims.note(work).len();
        if has_longer_note || known.is_none_or(|claim| !claim.claimants.contains_key(&session)) {
            let bytes = saved_claims_bytes(&claims);
            if (has_longer_note || known.is_none()) && bytes > CLAIMS_BYTES_MAX {
                return Err(Rejection::FailedPrecondition(format!(
                    "the claims of job {:?} cannot exceed {CLAIMS_BYTES_MAX} bytes; use fewer \
                     tables or shorter names",
                    job.view.spec.name
                )));
            }
            self.check_size_limit(
                bytes.saturating_sub(saved_claims_bytes(&job.claims)) + CLAIMANT_BYTES,
            )?;
        }
        self.job_mut(id).claims = Arc::new(claims);
        self.free_results(id);
        self.publish_holds(id);
        Ok(Reply::Done)
    }

    /// Lists the holds of the job's claims in its view.
    pub(super) fn publish_holds(&mut self, id: JobId) {
        let version = self.cluster.version;
        let job = self.job_mut(id);
        let holds = Vec::from_iter(job.claims.holds());
        if holds != job.view.requests.holds {
            let view = job.view_mut();
            view.requests.holds = holds;
            view.version = version;
        }
    }

    /// Removes the results of the evaluations that have ended.
    pub(super) fn free_results(&mut self, id: JobId) {
        let job = self.job_mut(id);
        job.properties.retain(|key, _| !job.claims.has_outlived_claim(key));
        self.reconcile_attachments(id);
    }

    /// Evicts a holder, unless it has sent another request since the leader found it stalled.
    pub(super) fn evict_holder(&mut self, stalled: &ClaimTurn) -> Outcome {
        let ClaimTurn { job, ref work, session, turn } = *stalled;
        if !self.job(job)?.awaited_holders().any(|(holder, _)| holder == *stalled) {
            return Ok(Reply::Changed(false));
        }
        if planted(Bug::KeepStalledSession) {
            let release = ClaimTurn { turn: turn + 1, ..stalled.clone() };
            return self.advance_claim(&release, &Action::Release);
        }
        let reason = format!(
            "it made no progress on {work} while others were waiting; check that it can read its \
             source, and start it again"
        );
        self.evict_session(job, session, Some(reason))
    }

    pub(super) fn replace_job(&mut self, replacement: Replacement) -> Outcome {
        let Replacement { job: id, newest_worker, is_best_due, successor } = replacement;
        let name = match &successor {
            Successor::Restored(restore) => &restore.spec.name,
            Successor::Fresh(spec, _) => &spec.name,
        };
        let job = self.cluster.job_named(name);
        // Neither a new session nor more epochs change the version of the job's view.
        if job.map(|job| job.view.job) != id
            || job.is_some_and(|job| job.workers().any(|(session, _)| session > newest_worker))
            || id.is_some_and(|id| self.cluster.is_best_due(id) != is_best_due)
        {
            return Err(Rejection::Conflict(format!("job {name:?} was modified concurrently")));
        }
        match successor {
            Successor::Restored(restore) => self.restore_job(*restore),
            Successor::Fresh(spec, fresh_start) => {
                // The job must survive if its successor cannot be placed.
                let mut next = self.clone();
                id.map(|id| next.delete_job(id, None)).transpose()?;
                let reply = next.create_job(spec)?;
                next.job_mut(JobId(next.cluster.last_job)).fresh_start = Some(fresh_start);
                *self = next;
                Ok(reply)
            }
        }
    }
}

impl Cluster {
    /// Returns the job with this name.
    pub(crate) fn job_named(&self, name: &str) -> Option<&Job> {
        self.jobs.values().find(|job| job.view.spec.name == name).map(AsRef::as_ref)
    }

    /// Returns true if the job's training has ended with a model that is not the best.
    pub(crate) fn is_best_due(&self, id: JobId) -> bool {
        self.task_queues.get(&id).is_some_and(|queue| queue.validation().restore_due)
    }
}

impl Job {
    /// Returns the sessions and names of the job's workers, oldest first.
    pub(crate) fn workers(&self) -> impl Iterator<Item = (SessionId, &str)> {
        let workers = self.sessions.iter().filter(|(_, open)| open.kind == v1::SessionKind::Worker);
        workers.map(|(&session, open)| (session, open.name.as_str()))
    }

    /// Returns false if `work` would overwrite variables that may have been trained, or would
    /// import into a table that does not exist.
    fn can_begin(&self, work: &Work) -> bool {
        let variables = &self.view.variables;
        let has = |name: &str| variables.iter().any(|variable| variable.spec.name == name);
        match work {
            Work::WarmStart => variables.is_empty(),
            Work::InitialRows(table) => !has(table),
            Work::Import(table) => has(table),
            Work::Inventory
            | Work::Evaluation(_)
            | Work::Warning(_)
            | Work::Duty(_)
            | Work::Hold(_) => true,
        }
    }

    /// Returns true if the open checkpoint would get rows of `work` and still pass for whole.
    fn is_saving_without(&self, work: &Work) -> bool {
        let Some(open) = &self.checkpoints.open else { return false };
        if !work.changes_model() {
            return false;
        }
        let work = work.to_string();
        let captured = open.claims.iter().find(|claim| claim.work == work);
        captured.is_none_or(|claim| claim.done.len() == claim.parts as usize)
            && !planted(Bug::WriteIntoCheckpoint)
    }

    /// Returns true if an older session of the same name has the duty `work`. That one usually
    /// belongs to a killed process, whose successor should not wait for it to expire.
    fn inherits_duty(&self, work: &Work, session: SessionId) -> bool {
        let name = |session: SessionId| self.sessions.get(&session).map(|open| &open.name);
        let holder = self.claims.duty_holder(work);
        holder.is_some_and(|holder| holder < session && name(holder) == name(session))
    }

    /// Returns true if `work` is a hold, and a worker may still have pushes in flight.
    fn lacks_answers(&self, work: &Work) -> bool {
        let hold = self.claims.get(work).filter(|_| matches!(work, Work::Hold(_)));
        hold.is_some_and(|hold| {
            self.workers().any(|(worker, _)| !hold.claimants.contains_key(&worker))
        })
    }

    /// Returns what `session` may do about `work` now.
    pub(crate) fn standing(&self, work: &Work, session: SessionId) -> Standing {
        match self.claims.standing(work, session) {
            Standing::Held(_) if self.is_saving_without(work) || self.lacks_answers(work) => {
                Standing::Busy
            }
            Standing::Busy if self.inherits_duty(work, session) => Standing::Unclaimed,
            standing => standing,
        }
    }

    /// Returns the latest request and the patience of each holder that keeps others waiting.
    pub(crate) fn awaited_holders(&self) -> impl Iterator<Item = (ClaimTurn, u64)> {
        let holders = self.claims.awaited_holders();
        let working = holders.filter(|(work, ..)| !self.is_saving_without(work));
        working.map(|(work, session, holder)| {
            let job = self.view.job;
            (ClaimTurn { job, work: work.clone(), session, turn: holder.turn }, holder.patience_ms)
        })
    }
}
