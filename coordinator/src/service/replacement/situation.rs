//! Collects what a replacement depends on, and describes it to the worker that waits.

mod resharding;

use std::time::{Duration, Instant};

use downpour_core::protocol::replacement::{
    self, Load, Location, Obstacle, Request, Resharding, Shards, Step, Worker,
};
use downpour_core::protocol::task_queue::BestCheckpoint;
use downpour_core::routing::ShardRoute;
use downpour_proto::convert::lifecycle::fatal_load_failure;
use downpour_proto::v1::{self, replace_job_request::Goal};

use crate::leader::liveness::Liveness;
use crate::leader::reshard;
use crate::state::command::lifecycle::ReplaceJob;
use crate::state::{Cluster, Job, ServerStatus};

/// Maximum number of workers that a response names.
const NAMES_MAX: usize = 32;

/// A request, and its job at one moment.
pub(super) struct Situation<'a> {
    pub(super) wire: &'a v1::ReplaceJobRequest,
    pub(super) job: Option<&'a Job>,
    request: Request<'a>,
    cluster: &'a Cluster,
    workers: Vec<Worker<'a>>,
    loaded_shards: u32,
    failures: Vec<v1::FileFailure>,
    /// See [`reshard::has_reports`].
    has_reports: bool,
    /// See [`reshard::progress`].
    new_replicas: (u32, u32),
}

impl<'a> Situation<'a> {
    pub(super) fn new(
        cluster: &'a Cluster,
        liveness: &Liveness,
        wire: &'a v1::ReplaceJobRequest,
        request: Request<'a>,
    ) -> Self {
        let job = cluster.job_named(&wire.name);
        let now = Instant::now();
        let waited = Duration::from_millis(wire.waited_ms);
        let worker = |(session, name)| {
            let is_training = liveness.trained_at(session).is_some_and(|at| now - at < waited);
            Worker { session, name, is_training }
        };
        let new_replicas =
            |job: &Job| reshard::progress(liveness, job, job.view.requests.reshard.as_ref()?).ok();
        Self {
            has_reports: job.is_some_and(|job| reshard::has_reports(cluster, liveness, job)),
            new_replicas: job.and_then(new_replicas).unwrap_or_default(),
            wire,
            job,
            request,
            cluster,
            workers: job.into_iter().flat_map(Job::workers).map(worker).collect(),
            loaded_shards: job.map_or(0, |job| liveness.loaded_shards(&job.view)),
            failures: job.map(|job| liveness.file_failures(&job.view)).unwrap_or_default(),
        }
    }

    pub(super) fn next(&self) -> Step {
        let facts = self.job.map(|job| match &self.wire.goal {
            Some(Goal::Shards(wanted)) => self.facts_for_shards(job, wanted),
            _ => self.facts(job),
        });
        self.request.next(facts.as_ref())
    }

    pub(super) fn is_resume(&self) -> bool {
        matches!(self.wire.goal, Some(Goal::Resume(_)))
    }

    pub(super) fn is_lost(&self) -> bool {
        self.job.is_some_and(|job| job.view.shards.iter().all(ShardRoute::lost))
    }

    /// Returns the location whose current model the job must be. It is empty if there is none.
    pub(super) fn location(&self) -> &str {
        let schedule = self.job.and_then(|job| job.checkpoints.schedule.as_ref());
        let is_unscheduled = schedule.is_none_or(|schedule| schedule.uri.is_empty());
        match self.wire.goal {
            Some(Goal::Loaded(_)) => "",
            Some(Goal::Best(_)) => self.best().map_or("", |best| &best.uri),
            Some(Goal::Shards(_)) if self.wire.location.is_empty() && is_unscheduled => {
                self.job.and_then(Job::newest_checkpoint).map_or("", |(uri, ..)| uri)
            }
            _ if self.wire.location.is_empty() => schedule.map_or("", |schedule| &schedule.uri),
            _ => &self.wire.location,
        }
    }

    /// Returns a command without a successor, which applies only to the job as it is now.
    pub(super) fn as_seen(&self) -> ReplaceJob {
        ReplaceJob {
            job: self.job.map_or(0, |job| job.view.job.0),
            newest_worker: self.workers.last().map_or(0, |worker| worker.session.0),
            is_best_due: self.job.is_some_and(|job| self.cluster.is_best_due(job.view.job)),
            ..ReplaceJob::default()
        }
    }

    /// Returns the restore that leads to the goal.
    pub(super) fn source(&self) -> v1::RestoreJobRequest {
        let mut source = v1::RestoreJobRequest {
            uri: self.location().into(),
            job: self.wire.name.clone(),
            name: self.wire.name.clone(),
            replace: self.job.is_some(),
            if_version: self.job.map_or(0, |job| job.view.version),
            ..v1::RestoreJobRequest::default()
        };
        match (&self.wire.goal, self.best()) {
            (Some(Goal::Resume(resume)), _) => source.replicas = resume.replicas,
            (Some(Goal::Checkpoint(chosen)), _) => {
                source.uri.clone_from(&chosen.uri);
                source.job.clone_from(&chosen.job);
                source.checkpoint.clone_from(&chosen.checkpoint);
                source.replicas = self.job.map_or(0, |job| job.view.spec.replicas);
            }
            (Some(Goal::Best(_)), Some(best)) => {
                source.job.clone_from(&best.job);
                source.checkpoint.clone_from(&best.checkpoint);
                source.keep_task_queue = true;
                // The job may have been resharded since.
                source.shards = self.job.map_or(0, |job| job.view.spec.shards);
            }
            _ => {}
        }
        source
    }

    fn best(&self) -> Option<&BestCheckpoint> {
        self.cluster.task_queues.get(&self.job?.view.job)?.validation().best.as_ref()
    }

    fn facts(&self, job: &'a Job) -> replacement::Job<'a> {
        let restore = job.view.requests.restore.as_ref();
        replacement::Job {
            id: job.view.job,
            workers: self.workers.clone(),
            shards: self.shards(job),
            load: match self.fatal_failure() {
                _ if restore.is_none() || self.loaded_shards == job.view.spec.shards => {
                    Load::Complete
                }
                Some(failure) if failure.damaged => Load::Damaged,
                Some(_) => Load::Failed,
                None => Load::Running,
            },
            location: self.state_of_location(job),
            resharding: Resharding::Complete,
            fresh_start: job.fresh_start.as_ref(),
            is_blank: restore.is_none()
                && job.fresh_start.is_none()
                && job.properties.is_empty()
                && job.claims.iter().next().is_none()
                && job.view.variables.is_empty(),
            is_best_due: self.cluster.is_best_due(job.view.job),
            is_from_checkpoint: match (&self.wire.goal, restore) {
                (Some(Goal::Checkpoint(chosen)), Some(from)) => {
                    chosen.checkpoint == from.checkpoint
                }
                _ => false,
            },
        }
    }

    fn shards(&self, job: &Job) -> Shards {
        let is_alive = |server| self.cluster.server_status(server) == ServerStatus::Alive;
        if self.is_lost() {
            // Its newest checkpoint is elsewhere, or its workers wait for servers that have saved.
            let recovers = job.checkpoints.complete.as_ref().is_some_and(|newest| {
                newest.uri != self.location()
                    || job.checkpoints.unchanged_shards(&newest.checkpoint).next().is_some()
            });
            if recovers { Shards::Recovering } else { Shards::Lost }
        } else if job.view.shards.iter().any(ShardRoute::lost) {
            Shards::PartlyLost
        } else if job.view.shards.iter().all(|route| route.primary.is_some_and(is_alive)) {
            Shards::Served
        } else {
            Shards::Unreachable
        }
    }

    fn state_of_location(&self, job: &Job) -> Location {
        let uri = self.location();
        let known = job.checkpoints.location(uri);
        // The best checkpoint lacks the finished task queue, so it cannot be the current model.
        let is_best = matches!(self.wire.goal, Some(Goal::Best(_)));
        if uri.is_empty() || (is_best && job.checkpoints.complete.is_some()) {
            Location::Current
        } else if !is_best && job.restored_from(uri).is_some() {
            let is_taken = known.is_some_and(|location| location.writer_epoch > 0);
            if is_taken { Location::Current } else { Location::NotTaken }
        } else if known.is_some_and(|location| location.complete.is_some()) {
            Location::Current
        } else if job.view.requests.checkpoint.as_ref().is_some_and(|open| open.uri == uri) {
            Location::Saving
        } else if known.is_some_and(|location| location.failed.is_some()) {
            Location::Failed
        } else {
            Location::Unsaved
        }
    }

    fn fatal_failure(&self) -> Option<&v1::FileFailure> {
        let restore = self.job?.view.requests.restore.as_ref()?;
        fatal_load_failure(&self.failures, &restore.checkpoint, restore.epoch.0)
    }

    pub(super) fn waiting(&self, obstacle: Obstacle) -> v1::ReplaceJobResponse {
        let retried = self.failures.iter().filter(|failure| !failure.permanent && !failure.damaged);
        let warnings =
            retried.map(|failure| format!("{}; the server is retrying", failure.problem));
        let (done, total) = self.progress(obstacle).unwrap_or_default();
        v1::ReplaceJobResponse {
            obstacle: v1::Obstacle::from(obstacle).into(),
            is_refused: false,
            done,
            total,
            plan: None,
            detail: self.describe(obstacle).unwrap_or_else(|| "the job does not exist".into()),
            warnings: warnings.collect(),
        }
    }

    pub(super) fn refusal(&self, obstacle: Obstacle) -> v1::ReplaceJobResponse {
        v1::ReplaceJobResponse { is_refused: true, warnings: Vec::new(), ..self.waiting(obstacle) }
    }

    pub(super) fn fell_back(&self, damaged: &str) -> v1::ReplaceJobResponse {
        let mut response = self.waiting(Obstacle::Load);
        let detail = format!("loading the checkpoint before {damaged}");
        let problem = std::mem::replace(&mut response.detail, detail);
        response.warnings = vec![format!(
            "a checkpoint is damaged; falling back to the previous one: {damaged}: {problem}"
        )];
        response
    }

    pub(super) fn joined_late(&self) -> v1::ReplaceJobResponse {
        let warning = format!(
            "the other workers of job {:?} have restored checkpoint {} already, so this one joins \
             them with their updates",
            self.wire.name,
            self.source().checkpoint
        );
        v1::ReplaceJobResponse { warnings: vec![warning], ..Default::default() }
    }

    fn describe(&self, obstacle: Obstacle) -> Option<String> {
        let shards = self.job.map_or(0, |job| job.view.spec.shards);
        let is_reshard = matches!(self.wire.goal, Some(Goal::Shards(_)));
        Some(match obstacle {
            Obstacle::Workers if is_reshard => {
                let mut awaited = self.job?.awaited();
                awaited.truncate(NAMES_MAX);
                format!("waiting for workers to reach the barrier: {}", awaited.join(", "))
            }
            Obstacle::Load if is_reshard => {
                let (loaded, total) = self.new_replicas;
                format!("loaded {loaded} of {total} new replicas")
            }
            Obstacle::Checkpoint => self.describe_checkpoint()?,
            Obstacle::Chief => "the chief has not started the job fresh".into(),
            Obstacle::Superseded => "another process has changed the job meanwhile".into(),
            Obstacle::Namesake => format!("another {} is training this job", self.wire.worker),
            Obstacle::Workers => {
                let job = self.facts(self.job?);
                let names = self.request.others(&job).map(|worker| worker.name).take(NAMES_MAX);
                format!("the job still has active workers: {}", Vec::from_iter(names).join(", "))
            }
            Obstacle::Shards if self.shards(self.job?) == Shards::PartlyLost => {
                let routes = (0..shards).zip(&self.job?.view.shards);
                let lost = routes.filter(|(_, route)| route.lost()).map(|(shard, _)| shard);
                let lost = Vec::from_iter(lost);
                format!("shards {lost:?} of job {:?} are lost, but others are not", self.wire.name)
            }
            Obstacle::Shards => "the job's shards are waiting for servers".into(),
            Obstacle::Load | Obstacle::Damage => match self.fatal_failure() {
                Some(failure) => failure.problem.clone(),
                None => {
                    let from = self.job?.view.requests.restore.as_ref()?;
                    format!(
                        "loaded {} of {shards} shards from checkpoint {} in {}",
                        self.loaded_shards, from.checkpoint, from.uri
                    )
                }
            },
            Obstacle::Save => {
                let checkpoints = &self.job?.checkpoints;
                let is_here = |spec: &v1::CheckpointSpec| is_reshard || spec.uri == self.location();
                match checkpoints.open.as_ref().filter(|open| open.spec.iter().any(is_here)) {
                    Some(open) => {
                        let saved = open.saved.len();
                        format!("saved {saved} of {shards} shards in {}", self.location())
                    }
                    None => {
                        let last = checkpoints.location(self.location())?.failed.as_ref()?;
                        format!("checkpoint {} failed: {}", last.checkpoint, last.error)
                    }
                }
            }
        })
    }
}
