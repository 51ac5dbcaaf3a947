//! The part of a situation that concerns another number of shards.

use downpour_core::cluster::checkpoint::BarrierState;
use downpour_core::protocol::replacement::{self, Load, Location, Obstacle, Resharding, Shards};
use downpour_proto::v1::{self, replace_job_request::Goal};

use super::Situation;
use crate::state::Job;

impl<'a> Situation<'a> {
    pub(super) fn facts_for_shards(
        &self,
        job: &'a Job,
        wanted: &v1::ShardsGoal,
    ) -> replacement::Job<'a> {
        let facts = self.facts(job);
        let is_unknown = facts.shards == Shards::Served && !self.has_reports;
        replacement::Job {
            shards: if is_unknown { Shards::Unreachable } else { facts.shards },
            load: Load::Complete,
            location: if wanted.dry_run { Location::Current } else { self.saved_shards(job) },
            resharding: resharding(job, wanted),
            ..facts
        }
    }

    /// Tells whether a resume from the location would get the job's present shards.
    fn saved_shards(&self, job: &Job) -> Location {
        let uri = self.location();
        let requests = &job.view.requests;
        let known = job.checkpoints.location(uri).cloned().unwrap_or_default();
        let is_later = |ended: Option<v1::EndedCheckpoint>| {
            ended.is_some_and(|ended| ended.checkpoint > requests.resharded_by)
        };
        if !job.view.is_resharded() || is_later(known.complete) {
            Location::Current
        } else if requests.checkpoint.as_ref().is_some_and(|open| open.uri == uri) {
            Location::Saving
        } else if is_later(known.failed) {
            Location::Failed
        } else {
            Location::Unsaved
        }
    }

    /// Returns how much of the work behind `obstacle` is done, and the total.
    pub(super) fn progress(&self, obstacle: Obstacle) -> Option<(u32, u32)> {
        let job = self.job?;
        match obstacle {
            Obstacle::Save => {
                Some((job.checkpoints.open.as_ref()?.saved.len() as u32, job.view.spec.shards))
            }
            Obstacle::Load => Some(self.new_replicas),
            _ => None,
        }
    }

    pub(super) fn describe_checkpoint(&self) -> Option<String> {
        let Some(Goal::Shards(wanted)) = &self.wire.goal else { return None };
        let job = self.job?;
        if resharding(job, wanted) == Resharding::Failed {
            return Some(job.checkpoints.failed.as_ref()?.error.clone());
        }
        let open = job.view.requests.checkpoint.as_ref()?;
        Some(format!("waiting for checkpoint {} to end", open.checkpoint))
    }
}

fn resharding(job: &Job, wanted: &v1::ShardsGoal) -> Resharding {
    let requests = &job.view.requests;
    let own = job.find_by_nonce(crc32fast::hash(wanted.request_id.as_bytes()));
    let failed = own.zip(job.checkpoints.failed.as_ref());
    let has_failed = failed.is_some_and(|((name, _), last)| name.as_str() == last.checkpoint);
    let is_reached = job.view.spec.shards == wanted.shards;
    match requests.checkpoint.as_ref().zip(requests.reshard.as_ref()) {
        _ if wanted.dry_run && is_reached => Resharding::Complete,
        _ if wanted.dry_run => Resharding::Due,
        Some((_, new)) if new.shards != wanted.shards => Resharding::Blocked,
        Some((open, _)) if open.barrier == BarrierState::Awaited => Resharding::Stopping,
        Some((_, new)) if new.servers.is_empty() => Resharding::Saving,
        Some(_) => Resharding::Loading,
        None if is_reached => Resharding::Complete,
        None if has_failed => Resharding::Failed,
        None if requests.checkpoint.is_some() => Resharding::Blocked,
        None => Resharding::Due,
    }
}
