//! The checkpoints that lead to the current model of a location (docs/internals/protocol.md 8.12).

use downpour_core::protocol::task_queue::StreamState;
use downpour_core::sim_bugs::{Bug, planted};

use crate::manifest::Manifest;
use crate::name::CheckpointName;
use crate::ownership::Ownership;
use crate::repository::{Latest, Repository};
use crate::{Error, Malformed};

/// Yields the current model of a location and then its ancestors, newest first.
///
/// It leaves out the checkpoints that a restore has abandoned, those that a replaced writer
/// completed late, and those of earlier lives.
#[derive(Debug)]
pub struct History<'a> {
    repository: &'a Repository,
    job: &'a str,
    /// The names that are still to be visited, oldest first.
    names: Vec<CheckpointName>,
    /// The ownership of the epoch that is being visited. Checkpoints that were copied here have
    /// none.
    ownership: Option<Ownership>,
    end: Option<CheckpointName>,
    has_yielded: bool,
    /// The checkpoint that a manifest has approved. That covers the earlier ones up to a miss.
    approved: Option<CheckpointName>,
    approvers: Vec<CheckpointName>,
}

impl<'a> History<'a> {
    /// Starts at the last save or restore of the epoch of `ownership`.
    ///
    /// # Errors
    /// Fails if the store cannot be listed.
    pub async fn new(
        repository: &'a Repository,
        job: &'a str,
        ownership: Option<Ownership>,
    ) -> Result<Self, Error> {
        let names = repository.names(job).await?;
        let mut ownership = ownership.filter(|_| !planted(Bug::NewestNameWins));
        while let Some(fence) =
            ownership.take_if(|ownership| ownership.is_fence() && ownership.epoch > 0)
        {
            ownership = repository.ownership(job, fence.epoch - 1).await?;
        }
        Ok(History {
            repository,
            job,
            names,
            ownership,
            end: None,
            has_yielded: false,
            approved: None,
            approvers: Vec::new(),
        })
    }

    /// Ends the history before the checkpoint `known`, unless a restore has abandoned it.
    #[must_use]
    pub fn since(self, known: Option<CheckpointName>) -> Self {
        History { end: known, ..self }
    }

    /// Returns the next checkpoint, with an error in place of a damaged manifest.
    ///
    /// # Errors
    /// Fails if the store cannot be read or an ownership record is damaged.
    pub async fn next(
        &mut self,
    ) -> Result<Option<(CheckpointName, Result<Manifest, Error>)>, Error> {
        while let Some(name) = self.names.last().cloned() {
            if let Some(ownership) =
                self.ownership.take_if(|ownership| ownership.starts_after(&name))
            {
                self.go_to_parent(&ownership).await?;
                continue;
            }
            if self.end.as_ref().is_some_and(|end| name <= *end) {
                break;
            }
            self.names.pop();
            let epoch = self.ownership.as_ref().map(|ownership| ownership.epoch);
            match self.repository.manifest(self.job, &name).await {
                // The checkpoint is still being written, or was deleted.
                Err(Error::Missing(_)) => {}
                Err(error) if !error.is_damage() => return Err(error),
                Ok(manifest) if epoch.is_some_and(|epoch| manifest.writer_epoch != epoch) => {}
                manifest => {
                    self.has_yielded = true;
                    return Ok(Some((name, manifest)));
                }
            }
        }
        Ok(None)
    }

    /// Like [`History::next`], but leaves out the checkpoints that a quality limit withholds.
    ///
    /// # Errors
    /// Fails as [`History::next`] does.
    pub async fn next_servable(
        &mut self,
    ) -> Result<Option<(CheckpointName, Result<Manifest, Error>)>, Error> {
        loop {
            let next = self.next().await?;
            let Some((name, Ok(manifest))) = &next else { return Ok(next) };
            let withheld = manifest.stream().filter(|stream| stream.is_withheld());
            let Some(StreamState { quality, .. }) = withheld else { return Ok(next) };
            let is_sound = quality.objection().is_none() && quality.tasks_approved.is_some();
            if self.approved.as_ref().is_some_and(|approved| approved == name || is_sound) {
                return Ok(next);
            }
            self.approved = manifest.approved();
            if let Some(approved) = &self.approved {
                self.approvers.push(name.clone());
                self.names.retain(|name| name <= approved);
            }
        }
    }

    /// Returns the withheld checkpoints so far whose manifests approve an earlier one. A checkpoint
    /// cannot record its own approval, so it is served only as long as they exist.
    pub(crate) fn approvers(&self) -> &[CheckpointName] {
        &self.approvers
    }

    async fn go_to_parent(&mut self, ownership: &Ownership) -> Result<(), Error> {
        // Another model is no substitute for a damaged checkpoint.
        let parent = ownership.parent.as_ref();
        let Some(parent) =
            parent.filter(|parent| parent.life == ownership.life || !self.has_yielded)
        else {
            self.names.clear();
            return Ok(());
        };
        let checkpoint = parent.checkpoint.as_str();
        self.names.retain(|name| name.as_str() <= checkpoint);
        self.end.take_if(|end| end.as_str() > checkpoint && ownership.starts_after(end));
        if parent.epoch < ownership.epoch {
            // The epoch of a checkpoint that was copied here belongs to another location.
            let wrote_parent = |earlier: &Ownership| {
                let name = CheckpointName::new(checkpoint);
                earlier.life == parent.life && name.is_ok_and(|name| !earlier.starts_after(&name))
            };
            self.ownership =
                self.repository.ownership(self.job, parent.epoch).await?.filter(wrote_parent);
        }
        Ok(())
    }
}

impl Repository {
    /// Returns the checkpoint that all readers but a resume default to: the
    /// [latest](Repository::latest) one, or the approved one if a quality limit withholds that.
    ///
    /// # Errors
    /// Fails as [`Repository::latest`] does, or if no checkpoint has passed the limit.
    pub async fn approved(&self, job: &str) -> Result<Latest, Error> {
        let latest = self.latest(job).await?;
        let Manifest { checkpoint, life, .. } = &latest.manifest;
        if !latest.manifest.stream().is_some_and(StreamState::is_withheld) {
            return Ok(latest);
        }
        let Some(manifest) = Box::pin(self.servable(job, life, |_| true)).await? else {
            let problem = format!(
                "no checkpoint has passed the job's quality limit; name one, such as {checkpoint}"
            );
            let directory = self.store().full_name(&self.job_dir(job)?);
            return Err(Malformed::new("checkpoints", problem).in_object(directory));
        };
        Ok(Latest { manifest, ..latest })
    }

    /// Returns the checkpoint that a resume starts from.
    ///
    /// # Errors
    /// Fails with [`Error::Missing`] only if the job should start from scratch: the location has no
    /// checkpoint, or none since a fresh start. Otherwise see [`Repository::latest`].
    pub async fn resume_point(&self, job: &str) -> Result<CheckpointName, Error> {
        let fresh = self.newest_ownership(job).await?.filter(|ownership| ownership.started_fresh);
        let directory = self.store().full_name(&self.job_dir(job)?);
        match self.latest(job).await {
            Ok(latest) if fresh.as_ref().is_none_or(|fresh| fresh.life == latest.manifest.life) => {
                return Ok(latest.manifest.checkpoint);
            }
            Ok(_) | Err(Error::Missing(_)) => {}
            Err(error) => return Err(error),
        }
        match self.list(job).await?.pop() {
            None => Err(Error::Missing(format!("complete checkpoint in {directory}"))),
            Some((newest, _)) if fresh.is_some_and(|fresh| fresh.starts_after(&newest)) => {
                Err(Error::Missing(format!("checkpoint in {directory} since the fresh start")))
            }
            Some((newest, _)) => {
                let problem = format!(
                    "the last one that was saved or restored is gone, but others such as {newest} \
                     remain; choose one with `psctl checkpoint restore --checkpoint NAME`, or \
                     start fresh"
                );
                Err(Malformed::new("checkpoints", problem).in_object(directory))
            }
        }
    }

    /// Returns the `count` newest checkpoints in the job's [`History`] that hold a whole model.
    pub(crate) async fn whole_models(
        &self,
        job: &str,
        count: usize,
    ) -> Result<Vec<CheckpointName>, Error> {
        let mut history = History::new(self, job, self.newest_ownership(job).await?).await?;
        let mut names = Vec::new();
        while names.len() < count
            && let Some((name, manifest)) = history.next().await?
        {
            if manifest.is_ok_and(|manifest| manifest.claims.unfinished_imports().next().is_none())
            {
                names.push(name);
            }
        }
        Ok(names)
    }
}
