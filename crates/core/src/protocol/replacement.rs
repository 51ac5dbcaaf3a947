//! The replacement of a job by another of the same name (docs/internals/protocol.md 8.15).
//!
//! A worker names a [`Goal`] and waits. The leader takes the step that [`Request::next`] returns,
//! until the goal is reached or refused. Each step follows from the job's state alone, so any
//! number of workers can ask at once, and a new leader goes on where the last one stopped.
//!
//! | Goal | While the job has other workers | Once the shards are loaded |
//! |---|---|---|
//! | `Resume` | Joins them, unless the job is lost | Takes the location |
//! | `Best` | Waits 10 s, and goes ahead: training has ended | Saves |
//! | `Checkpoint` | Waits 60 s, and is refused | Takes the location, or saves |
//! | `Fresh` | Waits 60 s, and is refused | |
//! | `Shards` | Stops them at a barrier, and replaces only the shards | Saves |

#[cfg(test)]
mod tests;

use crate::id::{JobId, SessionId};
use crate::sim_bugs::{Bug, planted};

/// Time allowed for workers to leave, or for servers to return. The sessions of killed processes
/// expire within it.
pub const PATIENCE_MS: u64 = 60_000;
/// Time allowed for a worker that has no training to lose.
const IDLE_PATIENCE_MS: u64 = 10_000;

/// What a worker wants the job to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// The running job, or else the current model of a location, if it has one.
    Resume {
        /// Whether a restored job becomes the writer of the location.
        trains: bool,
    },
    /// The model with the best validation score.
    Best,
    /// A chosen checkpoint.
    Checkpoint {
        /// Whether the worker has yet to train, and may thus join others that have restored it.
        is_starting: bool,
    },
    /// An empty job.
    Fresh,
    /// The empty job that the chief asks for.
    ChiefsFresh,
    /// The job as it is, with all shards loaded.
    Loaded,
    /// The job as it is, with another number of shards (8.16).
    Shards,
}

/// A worker's request.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// What the worker wants.
    pub goal: Goal,
    /// The job that the worker wants replaced, if there was one. Its successor is safe from
    /// repeated requests, and from those of the other workers.
    pub replaces: Option<JobId>,
    /// The worker's name.
    pub worker: &'a str,
    /// The session that the worker has closed, if any.
    pub session: Option<SessionId>,
    /// How long the worker has waited for other workers or for servers.
    pub waited_ms: u64,
}

/// The record of a job that was created by [`Goal::Fresh`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FreshStart {
    /// See [`Request::replaces`].
    pub replaces: Option<JobId>,
    /// The name of the worker that asked for it.
    pub chief: String,
    /// That worker's first session. While it is open, [`Goal::ChiefsFresh`] is reached.
    pub session: Option<SessionId>,
}

/// An open session of a worker.
#[derive(Clone, Copy, Debug)]
pub struct Worker<'a> {
    /// The session's ID.
    pub session: SessionId,
    /// The worker's name.
    pub name: &'a str,
    /// Whether it has trained while the request was waiting.
    pub is_training: bool,
}

/// Whether a job's shards have servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shards {
    /// All have a live primary.
    Served,
    /// Some have a primary that may yet return.
    Unreachable,
    /// Some have lost all replicas.
    PartlyLost,
    /// All are lost, but the leader's recovery has a better model than the request's location.
    Recovering,
    /// All are lost.
    Lost,
}

/// How far a job has loaded the checkpoint that it was restored from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// All shards are loaded, or the job was not restored.
    Complete,
    /// Some shards have yet to report.
    Running,
    /// A file is corrupt.
    Damaged,
    /// A server cannot load a file for another reason.
    Failed,
}

/// What is missing before the job's model is the current one of its location.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Location {
    /// Nothing, or the job has no location.
    Current,
    /// The model is from there, but the job is not the writer yet.
    NotTaken,
    /// The model has to be saved there.
    Unsaved,
    /// That checkpoint is in progress.
    Saving,
    /// That checkpoint has failed.
    Failed,
}

/// How far a job is from the number of shards that a request names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resharding {
    /// The job has that number, or the request names none.
    Complete,
    /// The checkpoint that changes the number has yet to start.
    Due,
    /// Another checkpoint is in progress.
    Blocked,
    /// Some workers have not reached the barrier.
    Stopping,
    /// The old shards are being saved.
    Saving,
    /// The new shards are being loaded.
    Loading,
    /// The checkpoint was aborted, and the job is as it was.
    Failed,
}

/// The job that now has the requested name.
#[derive(Clone, Debug)]
pub struct Job<'a> {
    /// The job's ID.
    pub id: JobId,
    /// Its workers.
    pub workers: Vec<Worker<'a>>,
    /// See [`Shards`].
    pub shards: Shards,
    /// See [`Load`].
    pub load: Load,
    /// See [`Location`].
    pub location: Location,
    /// See [`Resharding`].
    pub resharding: Resharding,
    /// Set if the job is a fresh start.
    pub fresh_start: Option<&'a FreshStart>,
    /// Whether it was only opened, so that it is no reason to ignore a checkpoint.
    pub is_blank: bool,
    /// Whether training has ended with a model that is not the best.
    pub is_best_due: bool,
    /// Whether it was restored from the checkpoint that the request names.
    pub is_from_checkpoint: bool,
}

/// What keeps a request from its goal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The job has [other workers](Request::others).
    Workers,
    /// A worker with the requester's name is training.
    Namesake,
    /// No running chief has started the job fresh.
    Chief,
    /// Shards have no server.
    Shards,
    /// The checkpoint is not loaded.
    Load,
    /// A file of the checkpoint is corrupt.
    Damage,
    /// The restored model is not saved.
    Save,
    /// Another checkpoint is in progress, or the one that changes the shards was aborted.
    Checkpoint,
    /// The job was deleted, or replaced by something else.
    Superseded,
}

/// What the leader does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The goal is reached.
    Done,
    /// Others have restored the checkpoint and trained on. The worker joins them.
    JoinLate,
    /// Nothing can be done yet.
    Wait(Obstacle),
    /// The goal cannot be reached.
    Refuse(Obstacle),
    /// Replace the job, unless it has changed or gained a worker by then.
    Replace,
    /// Replace the job by the checkpoint before its damaged one.
    FallBack,
    /// Delete the job, which cannot be loaded, and refuse.
    Abandon,
    /// Make the job the writer of its location.
    TakeLocation,
    /// Start a checkpoint.
    Save,
    /// Start the checkpoint that changes the number of shards.
    Reshard,
}

impl Request<'_> {
    /// Returns the next step toward the goal.
    #[must_use]
    pub fn next(&self, job: Option<&Job<'_>>) -> Step {
        match (self.goal, job) {
            (Goal::Resume { .. } | Goal::Fresh, None) => Step::Replace,
            (Goal::ChiefsFresh, Some(job)) if job.has_its_chief() => Step::Done,
            (Goal::ChiefsFresh, _) => self.wait_or_refuse(Obstacle::Chief),
            (_, None) => Step::Refuse(Obstacle::Superseded),
            (Goal::Resume { trains }, Some(job)) => self.resume(job, trains),
            (Goal::Fresh, Some(job)) => self.start_fresh(job),
            (Goal::Checkpoint { is_starting }, Some(job)) => self.restore(job, is_starting),
            (Goal::Best, Some(job)) if job.is_best_due => match self.others(job).next() {
                Some(_) => Step::Wait(Obstacle::Workers),
                None => Step::Replace,
            },
            (Goal::Best | Goal::Loaded, Some(job)) => self.complete(job),
            (Goal::Shards, Some(job)) => self.reshard(job),
        }
    }

    /// Returns the workers that must leave before the job is replaced.
    pub fn others<'a>(&self, job: &Job<'a>) -> impl Iterator<Item = Worker<'a>> {
        let has_waited = self.waited_ms > IDLE_PATIENCE_MS;
        job.workers.iter().copied().filter(move |other| {
            // A session with the worker's name usually belongs to its killed predecessor.
            let is_namesake = other.name == self.worker;
            let is_dispensable = match self.goal {
                Goal::Best => has_waited,
                Goal::Fresh => is_namesake && has_waited && !other.is_training,
                _ => is_namesake && Some(other.session) <= self.session,
            };
            !is_dispensable
        })
    }

    fn is_late(&self) -> bool {
        self.waited_ms > PATIENCE_MS
    }

    fn wait_or_refuse(&self, obstacle: Obstacle) -> Step {
        if self.is_late() { Step::Refuse(obstacle) } else { Step::Wait(obstacle) }
    }

    fn complete(&self, job: &Job<'_>) -> Step {
        let has_lost_shards = !matches!(job.shards, Shards::Served | Shards::Unreachable);
        match job.complete() {
            Step::Wait(_) if has_lost_shards => self.wait_or_refuse(Obstacle::Shards),
            step => step,
        }
    }

    fn resume(&self, job: &Job<'_>, trains: bool) -> Step {
        match (job.shards, job.load) {
            (Shards::PartlyLost, _) => self.wait_or_refuse(Obstacle::Shards),
            // After a restart of the cluster, some servers have not registered yet.
            (Shards::Unreachable | Shards::Recovering, _) if !self.is_late() => {
                Step::Wait(Obstacle::Shards)
            }
            (Shards::Lost | Shards::Recovering, _) => Step::Replace,
            _ if job.is_blank => Step::Replace,
            (_, Load::Running) => Step::Wait(Obstacle::Load),
            (_, Load::Damaged) => Step::FallBack,
            (_, Load::Failed) => Step::Abandon,
            _ if trains && job.location == Location::NotTaken => Step::TakeLocation,
            _ => Step::Done,
        }
    }

    fn reshard(&self, job: &Job<'_>) -> Step {
        match job.resharding {
            _ if self.replaces != Some(job.id) => Step::Refuse(Obstacle::Superseded),
            Resharding::Complete => self.complete(job),
            Resharding::Due if job.shards == Shards::Served => Step::Reshard,
            Resharding::Due => self.wait_or_refuse(Obstacle::Shards),
            Resharding::Blocked => Step::Wait(Obstacle::Checkpoint),
            Resharding::Stopping => Step::Wait(Obstacle::Workers),
            Resharding::Saving => Step::Wait(Obstacle::Save),
            Resharding::Loading => Step::Wait(Obstacle::Load),
            Resharding::Failed => Step::Refuse(Obstacle::Checkpoint),
        }
    }

    fn start_fresh(&self, job: &Job<'_>) -> Step {
        if self.replaces != Some(job.id) {
            let is_own = job.fresh_start.is_some_and(|fresh| fresh.replaces == self.replaces);
            return if is_own { Step::Done } else { Step::Refuse(Obstacle::Superseded) };
        }
        let is_lost = matches!(job.shards, Shards::Lost | Shards::Recovering);
        let has_namesake = self.others(job).any(|other| other.name == self.worker);
        if is_lost || self.others(job).next().is_none() {
            Step::Replace
        } else if has_namesake && self.waited_ms > IDLE_PATIENCE_MS {
            Step::Refuse(Obstacle::Namesake)
        } else {
            self.wait_or_refuse(Obstacle::Workers)
        }
    }

    fn restore(&self, job: &Job<'_>, is_starting: bool) -> Step {
        if self.replaces != Some(job.id) {
            let refusal = Step::Refuse(Obstacle::Superseded);
            return if job.is_from_checkpoint { self.complete(job) } else { refusal };
        }
        let will_stay = self.is_late() || self.others(job).any(|other| other.is_training);
        if self.others(job).next().is_none() || planted(Bug::ReplaceUnderWorker) {
            Step::Replace
        } else if job.is_from_checkpoint && is_starting && will_stay {
            Step::JoinLate
        } else {
            self.wait_or_refuse(Obstacle::Workers)
        }
    }
}

impl Job<'_> {
    fn has_its_chief(&self) -> bool {
        let chief = self.fresh_start.and_then(|fresh| fresh.session);
        self.workers.iter().any(|worker| Some(worker.session) == chief)
    }

    /// Returns the next step for a job that has replaced its predecessor.
    fn complete(&self) -> Step {
        match (self.load, self.location) {
            (Load::Running, _) => Step::Wait(Obstacle::Load),
            (Load::Damaged, _) => Step::Refuse(Obstacle::Damage),
            (Load::Failed, _) => Step::Refuse(Obstacle::Load),
            (Load::Complete, Location::Current) => Step::Done,
            (Load::Complete, Location::NotTaken) => Step::TakeLocation,
            (Load::Complete, Location::Unsaved) => Step::Save,
            (Load::Complete, Location::Saving) => Step::Wait(Obstacle::Save),
            (Load::Complete, Location::Failed) => Step::Refuse(Obstacle::Save),
        }
    }
}
