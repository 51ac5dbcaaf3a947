//! What a job knows of each location that it saves to (docs/internals/protocol.md 8.11, 8.13).

use downpour_core::hash::mix64;
use downpour_core::id::{JobId, SessionId};
use downpour_proto::v1;
use prost::Message as _;

use super::{Cluster, Job, Outcome, Reply, State};
use crate::state::command::saving::{LocationChange, UpdateLocation};

/// The number of locations from which a job forgets unused ones. Each export may use a temporary
/// one.
const LOCATIONS_MAX: usize = 8;

impl State {
    pub(super) fn update_location(&mut self, update: UpdateLocation) -> Outcome {
        let id = JobId(update.job);
        let name = self.job(id)?.view.spec.name.clone();
        let now_ms = self.now_ms;
        let uri = update.uri;
        let location = self.job_mut(id).location_mut(&uri);
        match update.change {
            Some(LocationChange::Acquired(epoch)) => {
                location.writer_epoch = epoch;
                location.taken_over = false;
            }
            Some(LocationChange::TakenOver(epoch)) if !location.taken_over => {
                location.taken_over = true;
                let text = format!("job {name} lost {uri} to the writer of epoch {epoch}");
                self.record_event("checkpoint", text);
                self.evict_unsaved_workers(id, &uri)?;
            }
            Some(LocationChange::Unchanged(checkpoint)) => {
                let complete = location.complete.as_mut();
                if let Some(complete) = complete.filter(|ended| ended.checkpoint == checkpoint) {
                    complete.unchanged_ms = now_ms;
                }
            }
            Some(LocationChange::Resumes(())) => self.job_mut(id).checkpoints.resume_uri = uri,
            Some(LocationChange::TakenOver(_)) | None => {}
        }
        Ok(Reply::Done)
    }

    /// Stops the workers if the job has lost the location of its schedule. They would otherwise
    /// train a model that is never saved.
    fn evict_unsaved_workers(&mut self, id: JobId, uri: &str) -> Outcome {
        let job = self.job(id)?;
        if job.checkpoints.schedule.as_ref().is_some_and(|schedule| schedule.uri == uri) {
            let sessions = job.sessions.iter();
            let workers = sessions.filter(|(_, session)| session.kind == v1::SessionKind::Worker);
            let workers: Vec<SessionId> = workers.map(|(&session, _)| session).collect();
            for worker in workers {
                let reason = "another cluster has taken over the job's checkpoint location";
                self.evict_session(id, worker, Some(reason.into()))?;
            }
        }
        Ok(Reply::Done)
    }
}

impl Job {
    /// Returns the record of a location, which becomes the most recently used one.
    pub(super) fn location_mut(&mut self, uri: &str) -> &mut v1::CheckpointLocation {
        let v1::JobCheckpoints { locations, schedule, .. } = &mut self.checkpoints;
        let location = match locations.iter().position(|location| location.uri == uri) {
            Some(position) => locations.remove(position),
            None => v1::CheckpointLocation { uri: uri.into(), ..Default::default() },
        };
        // A job that forgot a location could take it from its successor, so these stay.
        let scheduled = schedule.as_ref().map(|schedule| &schedule.uri);
        let restored = self.view.requests.restore.as_ref().map(|restore| &restore.uri);
        let is_unused = |other: &v1::CheckpointLocation| {
            !other.taken_over && ![scheduled, restored].contains(&Some(&other.uri))
        };
        if locations.len() >= LOCATIONS_MAX
            && let Some(unused) = locations.iter().rposition(is_unused)
        {
            locations.remove(unused);
        }
        locations.insert(0, location);
        &mut locations[0]
    }
}

impl Cluster {
    /// Returns the digest that a checkpoint would have if it started now and saved the job's shards
    /// at `lsns`.
    #[must_use]
    pub fn digest(&self, job: &Job, lsns: impl Iterator<Item = u64>) -> u64 {
        let mut open = v1::OpenCheckpoint::default();
        self.capture(job, &mut open);
        digest(&open, lsns)
    }
}

/// Hashes what a checkpoint holds. The shards' logs cover the rows and the variables' settings.
pub(super) fn digest(open: &v1::OpenCheckpoint, lsns: impl Iterator<Item = u64>) -> u64 {
    let captured = v1::OpenCheckpoint {
        initialized: open.initialized.clone(),
        properties: open.properties.clone(),
        task_queue: open.task_queue.clone(),
        claims: open.claims.clone(),
        consistency: open.consistency.clone(),
        ..v1::OpenCheckpoint::default()
    };
    let seed = mix64(crc32fast::hash(&captured.encode_to_vec()).into());
    lsns.fold(seed, |digest, lsn| mix64(digest ^ lsn))
}
