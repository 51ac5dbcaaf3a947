//! The RPC that replaces a job. It takes the steps that
//! [`downpour_core::protocol::replacement`] decides on.

mod situation;

use std::time::Duration;

use downpour_core::protocol::replacement::{Obstacle, Request, Step};
use downpour_proto::access::Caller;
use downpour_proto::v1::{self, replace_job_request::Goal};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};
use tracing::info;

use super::{LONG_POLL, Service, access, random};
use crate::leader::{ownership, reshard, restore};
use crate::raft::Error as RaftError;
use crate::state::Job;
use crate::state::command::Body;
use crate::state::command::lifecycle::ReplaceJob;
use situation::Situation;

/// Bounds of the interval between two decisions. They also depend on the time and on the servers'
/// reports, which no commit announces.
const INTERVAL_MIN: Duration = Duration::from_millis(20);
const INTERVAL_MAX: Duration = Duration::from_millis(500);

/// The outcome of a step: the response, or `None` if the next step is due.
type Taken = Result<Option<v1::ReplaceJobResponse>, Status>;

impl Service {
    pub(super) async fn replace_job(
        &self,
        caller: &Caller,
        mut wire: v1::ReplaceJobRequest,
    ) -> Result<v1::ReplaceJobResponse, Status> {
        if !wire.location.is_empty() {
            wire.location = access::location(&wire.location)?.uri().into();
        }
        if let Some(Goal::Checkpoint(chosen)) = &mut wire.goal {
            chosen.uri = access::location(&chosen.uri)?.uri().into();
        }
        let request = Request::try_from(&wire)?;
        let deadline = Instant::now() + LONG_POLL;
        let interval = Duration::from_millis(wire.waited_ms / 20).clamp(INTERVAL_MIN, INTERVAL_MAX);
        self.read().await?;
        loop {
            let cluster = self.handle.cluster();
            let situation = Situation::new(&cluster, &self.liveness.lock(), &wire, request);
            caller.check_job(situation.job.map_or(wire.name.as_str(), |job| job.view.owner()))?;
            let is_due = Instant::now() >= deadline || self.stop.is_cancelled();
            match situation.next() {
                Step::Done => return Ok(v1::ReplaceJobResponse::default()),
                Step::JoinLate => return Ok(situation.joined_late()),
                Step::Refuse(obstacle) => return Ok(situation.refusal(obstacle)),
                Step::Wait(obstacle) if is_due => return Ok(situation.waiting(obstacle)),
                Step::Wait(_) => {}
                step => match Box::pin(self.take_step(caller, &situation, step)).await {
                    Ok(Some(response)) => return Ok(response),
                    Ok(None) => {}
                    // The request of another worker was faster.
                    Err(status) if status.code() == Code::Aborted || self.is_past(&situation) => {
                        if is_due {
                            return Ok(situation.waiting(Obstacle::Superseded));
                        }
                    }
                    Err(status) => return Err(status),
                },
            }
            sleep(interval).await;
        }
    }

    /// Returns true if the name now belongs to another job than in `situation`.
    fn is_past(&self, situation: &Situation<'_>) -> bool {
        let id = |job: &Job| job.view.job;
        self.handle.cluster().job_named(&situation.wire.name).map(id) != situation.job.map(id)
    }

    async fn take_step(&self, caller: &Caller, situation: &Situation<'_>, step: Step) -> Taken {
        // A reader may wait for a job, but not change it.
        caller.check_call("Coordinator/RestoreJob")?;
        self.check_name(caller, &situation.wire.name)?;
        match (step, situation.job) {
            (Step::Replace, _) => self.replace(caller, situation).await,
            (Step::FallBack, Some(job)) => self.fall_back(caller, situation, job).await,
            (Step::Abandon, Some(job)) => self.abandon(situation, job, "").await,
            (Step::TakeLocation, Some(job)) => self.take_location(caller, situation, job).await,
            (Step::Save, Some(job)) => {
                let request = v1::CreateCheckpointRequest {
                    job: job.view.job.0,
                    uri: situation.location().into(),
                    incremental: true,
                    request_id: random().to_string(),
                    barrier_timeout_ms: 0,
                    is_automatic: true,
                };
                self.begin_checkpoint(request, 0).await.map(|_| None)
            }
            (Step::Reshard, Some(job)) => self.reshard(situation, job).await,
            _ => Ok(None),
        }
    }

    async fn reshard(&self, situation: &Situation<'_>, job: &Job) -> Taken {
        let Some(Goal::Shards(wanted)) = &situation.wire.goal else { return Ok(None) };
        let name = &situation.wire.name;
        if situation.location().is_empty() {
            return Err(Status::failed_precondition(format!(
                "job {name:?} cannot be resharded: it has no checkpoint location; name one that \
                 all servers can reach"
            )));
        }
        let uri = self.writable(situation.location())?;
        let checked = job.check_reshard(wanted.shards);
        checked.map_err(|rejection| self.status(RaftError::Rejected(rejection)))?;
        let plan = reshard::plan(&self.handle.cluster(), &self.liveness.lock(), job, wanted.shards);
        let plan = plan.map_err(|problem| {
            Status::failed_precondition(format!("job {name:?} cannot be resharded: {problem}"))
        })?;
        if wanted.dry_run {
            let plan = Some(v1::ReshardPlan { location: uri, ..plan });
            return Ok(Some(v1::ReplaceJobResponse { plan, ..Default::default() }));
        }
        let request = v1::CreateCheckpointRequest {
            job: job.view.job.0,
            uri,
            incremental: true,
            request_id: wanted.request_id.clone(),
            barrier_timeout_ms: wanted.timeout_ms,
            is_automatic: true,
        };
        self.begin_checkpoint(request, wanted.shards).await.map(|_| None)
    }

    async fn replace(&self, caller: &Caller, situation: &Situation<'_>) -> Taken {
        let wire = situation.wire;
        if let Some(Goal::Fresh(spec)) = &wire.goal {
            let fresh = v1::FreshStart { job: wire.job, worker: wire.worker.clone(), session: 0 };
            let spec = Some(spec.clone());
            let command = ReplaceJob { spec, fresh_start: Some(fresh), ..situation.as_seen() };
            self.propose(Body::ReplaceJob(command)).await?;
            info!(name = wire.name, "job started fresh");
            return Ok(Some(v1::ReplaceJobResponse::default()));
        }
        match self.restore(caller, situation, situation.source()).await {
            // The location has no model, so the worker starts from scratch.
            Err(status) if status.code() == Code::NotFound && situation.is_resume() => {
                if let Some(lost) = situation.job.filter(|_| situation.is_lost()) {
                    self.delete(lost, lost.view.version).await?;
                }
                Ok(Some(v1::ReplaceJobResponse::default()))
            }
            restored => restored.map(|()| None),
        }
    }

    async fn restore(
        &self,
        caller: &Caller,
        situation: &Situation<'_>,
        source: v1::RestoreJobRequest,
    ) -> Result<(), Status> {
        self.check_restore(caller, &source)?;
        let prepared = Box::pin(restore::command(&self.handle, &self.liveness, source)).await;
        let (mut restore, checkpoint) = prepared.map_err(|failure| self.failure(failure))?;
        if let Some(job) = situation.job {
            restore.resume_uri.clone_from(&job.checkpoints.resume_uri);
        }
        let command = ReplaceJob { restore: Some(Box::new(restore)), ..situation.as_seen() };
        self.propose(Body::ReplaceJob(command)).await?;
        info!(name = situation.wire.name, %checkpoint, "restoring job from checkpoint");
        Ok(())
    }

    async fn fall_back(&self, caller: &Caller, situation: &Situation<'_>, job: &Job) -> Taken {
        let Some(damaged) = &job.view.requests.restore else { return Ok(None) };
        let older_than = damaged.checkpoint.clone();
        let source = v1::RestoreJobRequest { older_than, ..situation.source() };
        let Err(status) = self.restore(caller, situation, source).await else {
            return Ok(Some(situation.fell_back(&damaged.checkpoint)));
        };
        let note = match status.code() {
            Code::Aborted | Code::Unavailable => return Err(status),
            Code::NotFound => format!("; {} has no older checkpoint", situation.location()),
            _ => format!("; {}", status.message()),
        };
        self.abandon(situation, job, &note).await
    }

    async fn abandon(&self, situation: &Situation<'_>, job: &Job, note: &str) -> Taken {
        self.delete(job, 0).await?;
        let mut refusal = situation.refusal(Obstacle::Load);
        refusal.detail += note;
        Ok(Some(refusal))
    }

    async fn delete(&self, job: &Job, if_version: u64) -> Result<(), Status> {
        let request = v1::DeleteJobRequest { job: job.view.job.0, if_version };
        self.propose(Body::DeleteJob(request)).await.map(drop)
    }

    async fn take_location(&self, caller: &Caller, situation: &Situation<'_>, job: &Job) -> Taken {
        let Some(restore) = &job.view.requests.restore else { return Ok(None) };
        let uri = self.writable(&restore.uri)?;
        let recorded =
            ownership::record_restore(&self.handle, job, restore, !situation.is_resume());
        if recorded.await.map_err(|failure| self.failure(failure))?.is_outdated {
            info!(name = situation.wire.name, uri, "loading a newer checkpoint");
            return self.replace(caller, situation).await;
        }
        // A restore from elsewhere must be saved here, even before training sets an interval.
        let schedule = Some(v1::CheckpointSchedule { uri, ..Default::default() });
        let request = v1::ScheduleCheckpointsRequest { job: job.view.job.0, schedule };
        self.propose(Body::ScheduleCheckpoints(request)).await?;
        Ok(Some(v1::ReplaceJobResponse::default()))
    }
}
