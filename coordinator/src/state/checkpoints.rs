//! Checkpoint state: starting a checkpoint, recording saved shards, ending it, and restoring a job
//! from one (docs/internals/protocol.md 8).

use std::sync::Arc;

use downpour_checkpoint::manifest::{Manifest, ShardEntry};
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::requested::AUTOMATIC_PROPERTY;
use downpour_core::cluster::checkpoint::{BarrierState, JobRequests};
use downpour_core::cluster::reshard::Reshard;
use downpour_core::cluster::view::JobView;
use downpour_core::id::{JobId, Lsn, PrimaryEpoch, SessionId, ShardId, VariableId};
use downpour_core::model::spec::{Shape, Variable};
use downpour_core::protocol::dedup::ClosedSessions;
use downpour_core::protocol::task_queue::TaskQueue;
use downpour_core::routing::ShardRoute;
use downpour_proto::{convert, v1};
use prost::Message as _;

use super::barriers::{DENSE_WEIGHTS_LOST, GROUP_BARRIER_TIMEOUT_MS};
use super::deletions::CheckpointRef;
use super::jobs::check_version;
use super::locations::digest;
use super::lost::{RollbackProgress, is_lost};
use super::size::{
    JOB_BYTES, SHARD_BYTES, VARIABLE_BYTES, grown_task_queue_bytes, property_bytes,
    saved_claims_bytes,
};
use super::{DenseInit, Job, Outcome, Rejection, Reply, State};
use crate::state::command::JobRestore;
use crate::state::command::saving::{CheckpointEnd, CheckpointStart};

/// Upper bound on the size of one saved-shard record in a Raft snapshot, in bytes.
pub(super) const SAVED_BYTES: usize = 96;
/// Upper bound on the size of one variable ID in a Raft snapshot, in bytes.
const INITIALIZED_BYTES: usize = 8;
/// Upper bound on the size of one session ID in a Raft snapshot, in bytes.
const AWAITED_BYTES: usize = 11;

impl State {
    pub(super) fn begin_checkpoint(&mut self, start: CheckpointStart) -> Outcome {
        let CheckpointStart {
            job: id,
            mut request,
            created_ms,
            chain,
            clock,
            barrier_timeout_ms,
            shards: new_shards,
            is_automatic,
        } = start;
        let job = self.job(id)?;
        let shards = job.view.spec.shards as usize;
        job.check_may_begin_checkpoint(barrier_timeout_ms > 0)?;
        let barrier_timeout_ms = match barrier_timeout_ms {
            0 if job.is_dense_held() => GROUP_BARRIER_TIMEOUT_MS,
            requested => requested,
        };
        if new_shards > 0 {
            job.check_reshard(new_shards)?;
        }
        if !request.newer_than.is_empty() && request.newer_than.len() != shards {
            let problem = format!(
                "newer_than: must be empty or have one entry for each of the {shards} shards"
            );
            return Err(Rejection::FailedPrecondition(problem));
        }
        let awaited = if barrier_timeout_ms > 0 { job.barrier_sessions()? } else { Vec::new() };
        let name = job.view.spec.name.as_str();
        let bases = chain.iter().map(|base| CheckpointRef::new(&request.uri, name, base));
        self.check_deletions(&request.uri, bases)?;
        let properties: usize =
            job.properties.iter().map(|(key, value)| property_bytes(key, value)).sum();
        let tasks = self.cluster.captured_task_queue_bytes(id);
        let modes = v1::Consistency::from(&job.view.consistency).encoded_len();
        let sessions = awaited.len() * AWAITED_BYTES;
        self.check_size_limit(
            shards * SAVED_BYTES
                + new_shards as usize * SHARD_BYTES
                + job.dense.len() * INITIALIZED_BYTES
                + properties
                + tasks
                + modes
                + saved_claims_bytes(&job.claims)
                + sessions,
        )?;
        request.barrier = match (barrier_timeout_ms, awaited.is_empty()) {
            (0, _) => BarrierState::None,
            (_, false) => BarrierState::Awaited,
            (_, true) => BarrierState::Complete,
        };
        self.withdraw_barrier(id);
        let version = self.cluster.version;
        let job = self.job_mut(id);
        // The servers of these shards may have exited, and the base has all that they held.
        let base = chain.last().filter(|_| barrier_timeout_ms == 0).map_or("", String::as_str);
        let unchanged = job.checkpoints.unchanged_shards(base).filter_map(|shard| {
            let lsn = request.newer_than.get(shard as usize)?.0;
            Some(v1::ShardSaved { shard, lsn, newer_than: lsn, ..v1::ShardSaved::default() })
        });
        let saved = unchanged.collect();
        job.mark_stopped_shards(&request.checkpoint);
        let writer_epoch = job.location_mut(&request.uri).writer_epoch;
        job.checkpoints.open = Some(v1::OpenCheckpoint {
            writer_epoch,
            saved,
            spec: Some((&request).into()),
            created_ms,
            chain,
            clock,
            barrier_timeout_ms,
            awaited,
            is_automatic,
            ..v1::OpenCheckpoint::default()
        });
        job.view_mut().requests.checkpoint = Some(request);
        job.view_mut().requests.reshard =
            (new_shards > 0).then(|| Reshard { shards: new_shards, servers: Vec::new() });
        job.view_mut().version = version;
        self.capture(id);
        Ok(Reply::Done)
    }

    /// Records saved shards. Only the first file of each shard counts. Late reports and reports
    /// from a replaced primary are ignored.
    pub(super) fn shards_saved(
        &mut self,
        id: JobId,
        checkpoint: &str,
        reports: Vec<v1::ShardSaved>,
    ) -> Outcome {
        let version = self.cluster.version;
        let job = self.job(id)?;
        let open = job.view.requests.checkpoint.as_ref();
        // No shard may be saved before all workers have reached the barrier.
        let open = open
            .filter(|open| open.checkpoint == checkpoint && open.barrier != BarrierState::Awaited);
        if open.is_none() {
            return Ok(Reply::Done);
        }
        let job = self.job_mut(id);
        let routes = &job.view.shards;
        let Some(open) = &mut job.checkpoints.open else { return Ok(Reply::Done) };
        for report in reports {
            let epoch = routes.get(report.shard as usize).map(|route| route.epoch.0);
            let slot = open.saved.binary_search_by_key(&report.shard, |saved| saved.shard);
            if let (Err(slot), true) = (slot, epoch == Some(report.epoch)) {
                open.saved.insert(slot, report);
            }
        }
        // For another number of shards, the workers wait until those are loaded.
        let is_released = open.saved.len() == routes.len() && job.view.requests.reshard.is_none();
        if is_released && job.barrier() != BarrierState::None {
            job.set_barrier(BarrierState::None, version);
        }
        Ok(Reply::Done)
    }

    pub(super) fn end_checkpoint(&mut self, end: CheckpointEnd) -> Outcome {
        let version = self.cluster.version;
        let job = self.job(end.job)?;
        if job
            .view
            .requests
            .checkpoint
            .as_ref()
            .is_none_or(|open| open.checkpoint != end.checkpoint)
        {
            return Ok(Reply::Done);
        }
        let error = Some(end.error).filter(|error| !error.is_empty());
        let error = error.or_else(|| self.cluster.reshard_problem(job));
        self.job_mut(end.job).view_mut().version = version;
        if let Some(error) = error {
            self.abort_checkpoint(end.job, &error, Some(end.ended_ms));
            return Ok(Reply::Done);
        }
        self.add_candidate(end.job);
        self.switch_shards(end.job, end.checkpoint);
        self.job_mut(end.job).end_checkpoint(String::new(), Some(end.ended_ms));
        Ok(Reply::Done)
    }

    /// Aborts the named checkpoint if it is in progress. Replies whether it has been canceled.
    pub(super) fn cancel_checkpoint(&mut self, id: JobId, checkpoint: &str) -> Outcome {
        let view = &self.job(id)?.view;
        if view.requests.checkpoint.as_ref().is_some_and(|open| open.checkpoint == checkpoint) {
            let text = format!("checkpoint {checkpoint} of job {} canceled", view.spec.name);
            self.record_event("checkpoint", text);
            self.job_mut(id).view_mut().version = self.cluster.version;
            self.abort_checkpoint(id, "it was canceled", None);
            // The schedule pauses from this time on, which leaves room for another checkpoint.
            let now_ms = self.now_ms;
            self.job_mut(id).last_failure_mut().for_each(|failed| failed.ended_ms = now_ms);
        }
        let mut ended = self.job(id)?.checkpoints.ended();
        Ok(Reply::Changed(ended.any(|ended| ended.checkpoint == checkpoint && ended.canceled)))
    }

    pub(super) fn schedule_checkpoints(
        &mut self,
        id: JobId,
        schedule: Option<v1::CheckpointSchedule>,
    ) -> Outcome {
        if !self.job(id)?.accepts_schedule(schedule.as_ref()) {
            return Ok(Reply::Done);
        }
        let is_meaningful = |one: &v1::CheckpointSchedule| !one.uri.is_empty() || one.by_operator;
        self.job_mut(id).checkpoints.schedule = schedule.filter(is_meaningful);
        Ok(Reply::Done)
    }

    /// Creates a job whose primaries load their shards from a checkpoint before serving. Each
    /// primary starts as the only in-sync replica, and backups are later created from it.
    pub(super) fn restore_job(&mut self, job_restore: JobRestore) -> Outcome {
        let JobRestore {
            spec,
            variables,
            initialized,
            properties,
            high_water,
            request,
            replace,
            if_version,
            claims,
            task_queue,
            consistency,
            life,
            temporary,
            current_at_restore,
            resume_uri,
        } = job_restore;
        let same = self.cluster.jobs.values().find(|job| job.view.spec.name == spec.name);
        if let Some(job) = same {
            let view = &job.view;
            let restored_from = &job.view.requests.restore;
            // Treat a retry after a lost response as success. If the job has since been used or has
            // lost a shard, a replace request restores it again.
            let positions = self.cluster.task_queues.get(&view.job).map(|queue| queue.positions());
            let untouched = job.sessions.is_empty()
                && positions == task_queue.as_ref().map(TaskQueue::positions)
                && job.checkpoints.current_at_restore == current_at_restore
                && job.checkpoints.locations.iter().all(|location| !location.taken_over)
                && view.sessions.high_water == high_water
                && view.shards.iter().all(|route| !is_lost(&self.cluster, route));
            if restored_from.as_ref() == Some(&request)
                && view.spec == spec
                && (untouched || !replace)
            {
                return Ok(Reply::Created { job: view.job, created: false });
            }
            if !replace {
                return Err(Rejection::AlreadyExists(format!(
                    "job {:?} already exists; restore under another name or with --replace",
                    spec.name
                )));
            }
            check_version(job, if_version)?;
        } else if if_version.is_some() {
            let problem = format!("job {:?} was deleted before it could be replaced", spec.name);
            return Err(Rejection::Conflict(problem));
        }
        // The restored job inherits the checkpoint schedule and pause of the job that it replaces.
        let paused = same.is_some_and(|job| job.view.requests.paused);
        let schedule = same.and_then(|job| job.checkpoints.schedule.clone());
        let replaced = same.map(|job| job.view.job);
        self.check_pinned(&CheckpointRef::new(&request.uri, &*request.job, &*request.checkpoint))?;
        let shards = spec.shards as usize;
        let tasks = task_queue.as_ref().map_or(0, grown_task_queue_bytes);
        self.check_size_limit(
            JOB_BYTES
                + shards * SHARD_BYTES
                + variables.len() * VARIABLE_BYTES
                + tasks
                + saved_claims_bytes(&claims),
        )?;
        let plan = self.cluster.place_new_shards(spec.shards, 1)?;
        if let Some(id) = replaced {
            self.abort_checkpoint(id, "the job was replaced", None);
            self.cluster.jobs.remove(&id);
            self.set_task_queue(id, None);
        }
        self.cluster.last_job += 1;
        self.last.session = self.last.session.max(high_water);
        let id = JobId(self.cluster.last_job);
        let route = |servers: Vec<_>| ShardRoute {
            epoch: request.epoch,
            primary: servers.first().copied(),
            in_sync: servers,
            ..first_route()
        };
        let dense = |variable: &Variable| {
            let initialized = initialized.contains(&variable.id);
            (variable.id, DenseInit { initializer: SessionId(0), initialized })
        };
        let is_dense = |variable: &&Variable| matches!(variable.spec.shape, Shape::Dense(_));
        let job = Job {
            dense: variables.iter().filter(is_dense).map(dense).collect(),
            view: Arc::new(JobView {
                job: id,
                spec,
                version: self.cluster.version,
                variables,
                shards: plan.into_iter().map(route).collect(),
                sessions: ClosedSessions { high_water, open: [].into() },
                requests: JobRequests {
                    restore: Some(request),
                    paused,
                    temporary,
                    ..JobRequests::default()
                },
                consistency,
            }),
            life,
            properties,
            sessions: [].into(),
            claims: Arc::new(claims),
            fresh_start: None,
            checkpoints: v1::JobCheckpoints {
                schedule,
                current_at_restore,
                is_as_restored: true,
                resume_uri,
                ..v1::JobCheckpoints::default()
            },
            rollback_progress: RollbackProgress::default(),
        };
        self.cluster.jobs.insert(id, Arc::new(job));
        self.reconcile_attachments(id);
        self.set_task_queue(id, task_queue);
        Ok(Reply::Created { job: id, created: true })
    }
}

fn first_route() -> ShardRoute {
    ShardRoute {
        epoch: PrimaryEpoch(1),
        set_version: 1,
        primary: None,
        in_sync: Vec::new(),
        learner: None,
        moving: None,
    }
}

impl Job {
    /// Rejects a new checkpoint that would lack the dense weights, or while another one is in
    /// progress and does not give way.
    pub(crate) fn check_may_begin_checkpoint(&self, has_barrier: bool) -> Result<(), Rejection> {
        if self.has_lost_dense_weights() {
            let problem = format!("job {:?}: {DENSE_WEIGHTS_LOST}", self.view.spec.name);
            return Err(Rejection::FailedPrecondition(problem));
        }
        // A group answers a pause by storing its dense weights, after which no barrier is needed.
        if self.view.requests.paused && self.is_dense_held() && !has_barrier {
            return Err(Rejection::Conflict(format!(
                "job {:?} is paused, but its process group has not stored its dense weights yet; \
                 try again when the group has finished its current step",
                self.view.spec.name
            )));
        }
        let Some(open) = &self.view.requests.checkpoint else { return Ok(()) };
        // A worker that waits for its own checkpoint would never reach the barrier.
        if open.barrier == BarrierState::Awaited && !has_barrier && !self.is_dense_held() {
            return Ok(());
        }
        Err(Rejection::Conflict(format!(
            "checkpoint {} of job {name:?} is already in progress; wait for it, or run `psctl \
             checkpoint cancel {name}`",
            open.checkpoint,
            name = self.view.spec.name,
        )))
    }

    /// Every worker sends its schedule at startup, which must not override an operator's. One
    /// without an interval only names the job's location, and overrides none.
    pub(super) fn accepts_schedule(&self, wanted: Option<&v1::CheckpointSchedule>) -> bool {
        wanted.zip(self.checkpoints.schedule.as_ref()).is_none_or(|(wanted, known)| {
            wanted.by_operator || (wanted.is_enabled() && !known.by_operator)
        })
    }

    /// Ends the open checkpoint, if any, and returns it. It is complete if `error` is empty and
    /// failed otherwise.
    pub(super) fn end_checkpoint(
        &mut self,
        error: String,
        ended_ms: Option<u64>,
    ) -> Option<CheckpointRef> {
        let (open, request) =
            self.checkpoints.open.take().zip(self.view_mut().requests.checkpoint.take())?;
        self.view_mut().requests.attachments.saving.clear();
        self.view_mut().requests.reshard = None;
        let checkpoint_ref =
            CheckpointRef::new(&request.uri, &*self.view.spec.name, &*request.checkpoint);
        let ended = v1::EndedCheckpoint {
            uri: request.uri,
            checkpoint: request.checkpoint,
            created_ms: open.created_ms,
            ended_ms: ended_ms.unwrap_or(open.created_ms),
            bytes: open.saved.iter().map(|saved| saved.bytes).sum(),
            error,
            chain: open.chain.len() as u32,
            clock: open.clock,
            digest: digest(&open, open.saved.iter().map(|saved| saved.lsn)),
            unchanged_ms: 0,
            canceled: ended_ms.is_none(),
            gave_way: false,
            run: open.task_queue.as_ref().map_or(0, |task_queue| task_queue.run),
            tasks_done: open.task_queue.map_or(0, |task_queue| task_queue.tasks_done),
        };
        let location = self.location_mut(&ended.uri);
        if ended.error.is_empty() {
            location.complete = Some(ended.clone());
            self.checkpoints.complete = Some(ended);
        } else {
            location.failed = Some(ended.clone());
            self.checkpoints.failed = Some(ended);
        }
        Some(checkpoint_ref)
    }

    /// Returns both records of the checkpoint that has just failed: the job's and the location's.
    pub(super) fn last_failure_mut(&mut self) -> impl Iterator<Item = &mut v1::EndedCheckpoint> {
        let v1::JobCheckpoints { failed, locations, .. } = &mut self.checkpoints;
        let here = locations.first_mut().and_then(|location| location.failed.as_mut());
        failed.iter_mut().chain(here)
    }

    /// Returns the location, job name and checkpoint name of this job's newest checkpoint, or else
    /// of the checkpoint that it was restored from.
    #[must_use]
    pub fn newest_checkpoint(&self) -> Option<(&str, &str, &str)> {
        let complete = self.checkpoints.complete.as_ref().map(|complete| {
            (complete.uri.as_str(), self.view.spec.name.as_str(), complete.checkpoint.as_str())
        });
        let restored_from = self.view.requests.restore.as_ref();
        complete.or_else(|| {
            restored_from.map(|request| (&*request.uri, &*request.job, &*request.checkpoint))
        })
    }

    /// Returns the name of a dense variable that is initialized now but is missing from a
    /// checkpoint's `initialized` list.
    #[must_use]
    pub fn initialized_since(&self, initialized: &[VariableId]) -> Option<&str> {
        let since = |(id, dense): (&VariableId, &DenseInit)| {
            (dense.initialized && !initialized.contains(id)).then_some(*id)
        };
        let id = self.dense.iter().find_map(since)?;
        let variable = self.view.variables.iter().find(|variable| variable.id == id)?;
        Some(&variable.spec.name)
    }

    /// Revokes the initializers of dense variables that are not fully initialized. The next session
    /// that defines such a variable initializes it again.
    pub(super) fn revoke_initializers(&mut self) {
        for dense in self.dense.values_mut().filter(|dense| !dense.initialized) {
            dense.initializer = SessionId(0);
        }
    }

    /// Returns the manifest of the open checkpoint, or `None` until all shards are saved.
    #[must_use]
    pub fn manifest(&self) -> Option<Manifest> {
        let open = self.checkpoints.open.as_ref()?;
        let request = self.view.requests.checkpoint.as_ref()?;
        if open.saved.len() != self.view.shards.len() {
            return None;
        }
        let name = |name: &String| CheckpointName::new(name.as_str()).ok();
        let entry = |saved: &v1::ShardSaved| ShardEntry {
            lsn: Lsn(saved.lsn),
            newer_than: Lsn(saved.newer_than),
            attempt: saved.attempt,
            bytes: saved.bytes,
            crc32: saved.crc32,
            rows: saved.rows,
            blocks: saved.blocks,
        };
        let open_sessions = self.sessions.keys().map(|session| session.0);
        let closed = &self.view.sessions;
        let mark =
            open.is_automatic.then(|| (AUTOMATIC_PROPERTY.into(), request.checkpoint.clone()));
        Some(Manifest {
            checkpoint: name(&request.checkpoint)?,
            created_ms: open.created_ms,
            job: self.view.spec.clone(),
            life: self.life.clone(),
            writer_epoch: open.writer_epoch,
            variables: self.view.variables.clone(),
            // Use the list from the start of the checkpoint: a variable initialized later may be
            // missing from shards that were saved earlier.
            initialized: open.initialized.iter().copied().map(VariableId).collect(),
            properties: open
                .properties
                .iter()
                .cloned()
                .map(|property| (property.key, property.value))
                .chain(mark)
                .collect(),
            sessions: ClosedSessions {
                high_water: open_sessions.max().unwrap_or(0).max(closed.high_water),
                open: self.sessions.keys().copied().collect(),
            },
            claims: convert::lifecycle::claims(&open.claims).ok()?,
            chain: open.chain.iter().map(name).collect::<Option<_>>()?,
            files: open.saved.iter().map(entry).collect(),
            task_queue: open
                .task_queue
                .clone()
                .and_then(|task_queue| TaskQueue::try_from(task_queue).ok()),
            consistency: open.consistency.clone().unwrap_or_default().try_into().ok()?,
        })
    }

    /// Returns the name and chain length of the checkpoint started with `nonce`, if it is the open,
    /// last complete or last failed one.
    #[must_use]
    pub fn find_by_nonce(&self, nonce: u32) -> Option<(CheckpointName, u32)> {
        let v1::JobCheckpoints { open, complete, failed, .. } = &self.checkpoints;
        let ended = [complete, failed].into_iter().flatten();
        let ended = ended.map(|ended| (&ended.checkpoint, ended.chain));
        let open = open
            .iter()
            .filter_map(|open| Some((&open.spec.as_ref()?.checkpoint, open.chain.len() as u32)));
        let named =
            |(name, chain): (&String, u32)| Some((CheckpointName::new(name.as_str()).ok()?, chain));
        ended.chain(open).filter_map(named).find(|(name, _)| name.nonce() == Some(nonce))
    }

    /// Returns the base for an incremental checkpoint in this location: the job's last complete
    /// checkpoint there, or else the one that it was restored from.
    #[must_use]
    pub fn base(&self, uri: &str) -> Option<&str> {
        let location = self.checkpoints.location(uri);
        let complete = location.and_then(|location| location.complete.as_ref());
        complete.map(|complete| complete.checkpoint.as_str()).or_else(|| self.restored_from(uri))
    }

    /// Returns the checkpoint that the job was restored from, if it is one of its own in `uri`.
    #[must_use]
    pub fn restored_from(&self, uri: &str) -> Option<&str> {
        let request = self.view.requests.restore.as_ref()?;
        (request.uri == uri && request.job == self.view.spec.name).then_some(&request.checkpoint)
    }
}

/// Returns the first primary epoch of a restored job with `shards` shards. It exceeds all epochs in
/// the loaded shards, so that no LSN is reused.
#[must_use]
pub fn epoch_after(manifest: &Manifest, shards: u32) -> PrimaryEpoch {
    PrimaryEpoch(manifest.last_epoch(shards).0 + 1)
}

/// Returns the shards that are not saved yet.
#[must_use]
pub fn missing(open: &v1::OpenCheckpoint, shards: u32) -> Vec<ShardId> {
    let saved = |shard: &u32| open.saved.binary_search_by_key(shard, |one| one.shard).is_ok();
    (0..shards).filter(|shard| !saved(shard)).map(ShardId).collect()
}
