//! Changes of a job's number of shards (docs/internals/protocol.md 8.16).
//!
//! Such a change is a barrier checkpoint that stays open until servers have loaded the new shards
//! from it. Its completion replaces the job's routes, and whatever aborts it leaves them alone.

use downpour_core::cluster::reshard::group;
use downpour_core::id::{JobId, Lsn, PrimaryEpoch, ServerRef};
use downpour_core::routing::ShardRoute;

use super::jobs::first_route;
use super::lost::RollbackProgress;
use super::{Cluster, Job, Outcome, Rejection, Reply, State};

impl State {
    /// Chooses the servers of the new shards, once the named checkpoint has all the old ones.
    pub(super) fn place_reshard(&mut self, id: JobId, checkpoint: &str) -> Outcome {
        let version = self.cluster.version;
        let job = self.job(id)?;
        let is_saved = job.manifest().is_some_and(|saved| saved.checkpoint.as_str() == checkpoint);
        let unplaced = job.view.requests.reshard.as_ref().filter(|new| new.servers.is_empty());
        let Some(reshard) = unplaced.filter(|_| is_saved) else { return Ok(Reply::Done) };
        let servers = self.cluster.place_resharded(job, reshard.shards)?;
        let view = self.job_mut(id).view_mut();
        view.version = version;
        if let Some(reshard) = &mut view.requests.reshard {
            reshard.servers = servers;
        }
        Ok(Reply::Done)
    }

    /// Gives the job the new shards of its open `checkpoint`, if that has any.
    pub(super) fn switch_shards(&mut self, id: JobId, checkpoint: String) {
        let job = self.job_mut(id);
        let Some(reshard) = job.view_mut().requests.reshard.take() else { return };
        let epoch = job.epoch_after_reshard();
        job.rollback_progress = RollbackProgress::default();
        let view = job.view_mut();
        let text = format!(
            "job {} resharded from {} to {} shards",
            view.spec.name, view.spec.shards, reshard.shards
        );
        let route = |servers: Vec<ServerRef>| ShardRoute { epoch, ..first_route(servers) };
        view.spec.shards = reshard.shards;
        view.shards = reshard.servers.into_iter().map(route).collect();
        view.requests.resharded_by = checkpoint;
        view.requests.rollbacks.clear();
        // Only the old shard 0 has their chunks.
        view.requests.attachments.uploads.clear();
        self.record_event("placement", text);
    }
}

impl Cluster {
    /// Returns the servers of each shard, with the primary first, if the job had `shards` shards.
    pub(crate) fn place_resharded(
        &self,
        job: &Job,
        shards: u32,
    ) -> Result<Vec<Vec<ServerRef>>, Rejection> {
        let spec = &job.view.spec;
        Ok(group(self.place_new_shards(shards, spec.replicas)?, spec.shards))
    }

    /// Returns why the new shards of the job's open checkpoint cannot replace its present ones.
    pub(crate) fn reshard_problem(&self, job: &Job) -> Option<String> {
        let requests = &job.view.requests;
        let reshard = requests.reshard.as_ref()?;
        let mut servers = reshard.servers.iter().flatten();
        if reshard.servers.is_empty() {
            Some("the new shards have no servers".into())
        } else if let Some(&gone) = servers.find(|&&server| !self.accepts_replicas(server)) {
            Some(format!("server {} has failed or was cordoned", self.name(gone)))
        } else if !job.checkpoints.stopped.is_empty() {
            Some("a server is stopping".into())
        } else if !requests.attachments.referenced.is_subset(&requests.attachments.saving) {
            Some("a worker has stored data with the job, which the checkpoint lacks".into())
        } else {
            None
        }
    }
}

impl Job {
    /// Rejects a change to `shards` shards that the job's state does not allow.
    pub(crate) fn check_reshard(&self, shards: u32) -> Result<(), Rejection> {
        let name = &self.view.spec.name;
        if shards == self.view.spec.shards {
            return Err(Rejection::Conflict(format!("job {name:?} has {shards} shards already")));
        }
        // A warm start copies marks shard by shard, and an import has checked the servers' memory.
        let mut claims = self.claims.iter();
        let unfinished = claims.find(|(work, claim)| work.changes_model() && !claim.is_finished());
        let problem = if let Some((work, _)) = unfinished {
            format!("it has not finished its {work}; let that finish first")
        } else if self.view.requests.paused {
            format!("it is paused; run `psctl job resume {name}` first")
        } else if self.epoch_after_reshard().0 > Lsn::EPOCH_MAX.0 / 4 {
            "it has been resharded too often; warm-start a new job from it".into()
        } else {
            return Ok(());
        };
        Err(Rejection::FailedPrecondition(format!("job {name:?} cannot be resharded: {problem}")))
    }

    /// Returns the first epoch of new shards. The history that they are loaded with is before it.
    fn epoch_after_reshard(&self) -> PrimaryEpoch {
        let last = self.view.shards.iter().map(|route| route.epoch).max();
        PrimaryEpoch(last.unwrap_or(PrimaryEpoch(0)).next_series().0 + 1)
    }
}
