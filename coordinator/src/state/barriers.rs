//! Checkpoint barriers (docs/internals/protocol.md 8.8).
//!
//! Workers wait at the barrier until all shards are saved. The checkpoint therefore contains no
//! partial push, and its task queue matches its rows exactly.
//!
//! While a process group holds the dense weights, every checkpoint has a barrier (8.18).

use std::sync::Arc;

use downpour_checkpoint::manifest::DENSE_HOLDER_PROPERTY;
use downpour_core::cluster::checkpoint::{BarrierState, NetworkCheck};
use downpour_core::id::{JobId, SessionId};
use downpour_core::protocol::consistency::Consistency;
use downpour_proto::convert::lifecycle::claim_records;
use downpour_proto::v1;

use super::{Cluster, Job, Outcome, Rejection, Reply, State};

/// The timeout of a barrier that nobody has asked for. A process group reaches it only with its
/// next step, and must then store its dense weights.
pub(super) const GROUP_BARRIER_TIMEOUT_MS: u64 = 60 * 60 * 1000;

/// Why a job whose dense weights are lost cannot be saved.
pub(super) const DENSE_WEIGHTS_LOST: &str = "a process group has ended without storing its dense \
    weights, so they do not belong to the rows; run its program again, which returns to the last \
    checkpoint";

impl State {
    /// Records that a session has finished its started work and waits at this checkpoint's barrier.
    pub(super) fn reach_barrier(
        &mut self,
        id: JobId,
        session: SessionId,
        checkpoint: &str,
    ) -> Outcome {
        if self.job(id)?.awaits(session, checkpoint) {
            self.no_longer_awaited(id, session);
        }
        Ok(Reply::Done)
    }

    /// Stops waiting for a session that reached the barrier or closed. After the last session,
    /// servers can save their shards.
    pub(super) fn no_longer_awaited(&mut self, id: JobId, session: SessionId) {
        let version = self.cluster.version;
        if !self.cluster.job(id).is_some_and(|job| job.barrier() == BarrierState::Awaited) {
            return;
        }
        let job = self.job_mut(id);
        let Some(open) = &mut job.checkpoints.open else { return };
        open.awaited.retain(|awaited| *awaited != session.0);
        if !open.awaited.is_empty() {
            return;
        }
        if job.is_dense_held() {
            job.view_mut().version = version;
            let now_ms = self.now_ms;
            self.abort_checkpoint(id, DENSE_WEIGHTS_LOST, Some(now_ms));
        } else {
            job.set_barrier(BarrierState::Complete, version);
            self.capture(id);
        }
    }

    /// Aborts the checkpoint whose barrier gives way to another one, if there is any.
    pub(super) fn withdraw_barrier(&mut self, id: JobId) {
        let Some(job) = self.cluster.job(id).filter(|job| job.checkpoints.open.is_some()) else {
            return;
        };
        let is_reshard = job.view.requests.reshard.is_some();
        let earlier_failure = job.checkpoints.failed.clone();
        let name = job.view.spec.name.clone();
        let problem = "another checkpoint was requested before all workers had reached the \
                       barrier; try again";
        self.abort_checkpoint(id, problem, None);
        self.job_mut(id).last_failure_mut().for_each(|failed| failed.gave_way = true);
        // A reshard that has neither failed nor completed is due again.
        if is_reshard {
            self.job_mut(id).checkpoints.failed = earlier_failure;
            let text = format!(
                "reshard of job {name} gave way to a checkpoint; it begins again if `psctl job \
                 reshard` is still running"
            );
            self.record_event("placement", text);
        }
    }

    /// Copies the job's current properties, initialized variables, consistency modes and task queue
    /// into the open checkpoint.
    pub(super) fn capture(&mut self, id: JobId) {
        let Some(mut open) = self.job_mut(id).checkpoints.open.take() else { return };
        self.cluster.capture(&self.cluster.jobs[&id], &mut open);
        self.job_mut(id).checkpoints.open = Some(open);
        self.reconcile_attachments(id);
    }
}

impl Cluster {
    /// See [`State::capture`].
    pub(super) fn capture(&self, job: &Job, open: &mut v1::OpenCheckpoint) {
        let initialized = job.dense.iter().filter(|(_, dense)| dense.initialized);
        let is_unanswered = job.view.requests.network_check == NetworkCheck::Requested;
        let saved = |(key, value): (&String, &String)| {
            let value = match (key.as_str(), value.as_str()) {
                (NetworkCheck::PROPERTY, _) => None,
                (NetworkCheck::STALE_PROPERTY, NetworkCheck::CHANGED) => {
                    is_unanswered.then_some(NetworkCheck::UNCHECKED)
                }
                (_, value) => Some(value),
            };
            value.map(|value| v1::Property { key: key.clone(), value: value.into() })
        };
        open.initialized = initialized.map(|(variable, _)| variable.0).collect();
        open.properties = job.properties.iter().filter_map(saved).collect();
        open.consistency = (job.view.consistency != Consistency::default())
            .then(|| v1::Consistency::from(&job.view.consistency));
        open.claims = claim_records(&job.claims.without_claimants());
        open.task_queue = self.captured_task_queue(job.view.job);
    }
}

impl Job {
    /// Returns true if a process group has newer dense weights than the servers.
    pub(super) fn is_dense_held(&self) -> bool {
        self.properties.contains_key(DENSE_HOLDER_PROPERTY)
    }

    /// Returns true if that group has ended, so that no checkpoint could have a whole model.
    pub(crate) fn has_lost_dense_weights(&self) -> bool {
        let is_worker = |session: u64| {
            let open = self.sessions.get(&SessionId(session));
            open.is_some_and(|open| open.kind == v1::SessionKind::Worker)
        };
        let holder = self.properties.get(DENSE_HOLDER_PROPERTY);
        holder.is_some_and(|holder| !holder.parse::<u64>().is_ok_and(is_worker))
    }

    /// Returns the barrier state of the open checkpoint.
    pub(super) fn barrier(&self) -> BarrierState {
        self.view.requests.checkpoint.as_ref().map_or(BarrierState::None, |spec| spec.barrier)
    }

    pub(super) fn set_barrier(&mut self, barrier: BarrierState, version: u64) {
        let view = Arc::make_mut(&mut self.view);
        if let Some(spec) = &mut view.requests.checkpoint {
            (spec.barrier, view.version) = (barrier, version);
            let open = self.checkpoints.open.as_mut().and_then(|open| open.spec.as_mut());
            open.into_iter()
                .for_each(|known| known.barrier = v1::CheckpointSpec::from(&*spec).barrier);
        }
    }

    /// Returns true if the named checkpoint is waiting for `session` to reach its barrier.
    #[must_use]
    pub fn awaits(&self, session: SessionId, checkpoint: &str) -> bool {
        let open = self.checkpoints.open.as_ref();
        self.view.requests.barrier() == Some(checkpoint)
            && open.is_some_and(|open| open.awaited.contains(&session.0))
    }

    /// Returns the names of the sessions that have not reached the open checkpoint's barrier.
    #[must_use]
    pub fn awaited(&self) -> Vec<String> {
        let open = self.checkpoints.open.iter().flat_map(|open| &open.awaited);
        let named = |&session: &u64| {
            let name = self.sessions.get(&SessionId(session)).map_or("", |one| &one.name);
            format!("{name} (session {session})")
        };
        open.map(named).collect()
    }

    /// Returns the worker sessions that a new barrier must wait for. A session opened later learns
    /// of the barrier from its response and waits before its first push.
    pub(super) fn barrier_sessions(&self) -> Result<Vec<u64>, Rejection> {
        if self.view.requests.paused {
            let problem = "the job is paused, so its workers cannot reach a checkpoint barrier; resume the \
                 job or take the checkpoint without --barrier";
            return Err(Rejection::FailedPrecondition(problem.into()));
        }
        let is_worker = |kind| kind == v1::SessionKind::Worker;
        let workers = self.sessions.iter().filter(|(_, session)| is_worker(session.kind));
        Ok(workers.map(|(session, _)| session.0).collect())
    }
}
