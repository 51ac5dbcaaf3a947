//! Tells the states of a job's model apart, and returns a running job to a checkpoint.

use std::time::{Duration, Instant};

use downpour_checkpoint::catalog::Catalog;
use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::store::{Access, Store};
use downpour_client::{Error as ClientError, RejectionKind};
use downpour_core::hash::mix64;
use downpour_core::routing::shard_of;
use downpour_proto::v1;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{Job, TrainProgress, resume, temporary, with_session_error};
use crate::batch::pull;
use crate::spec::TableHandle;
use crate::{Error, Result};

/// Interval between status checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Time allowed for the other workers to leave. Sessions of killed processes expire within it.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Names a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointId {
    /// The checkpoint location.
    pub uri: String,
    /// The job that the checkpoint was taken from.
    pub job: String,
    /// The checkpoint's name.
    pub name: String,
}

/// The state of a job's model at one moment. Returned by [`Job::model_version`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ModelVersion {
    /// The ID of the job's life.
    pub life: String,
    /// The highest step that any worker has pushed, counted from 0.
    pub step: u64,
    /// Equal versions have equal weights. A restore or a shard move may change it too.
    pub version: u64,
    /// The checkpoint that the job was restored from, if the weights have not changed since.
    pub checkpoint: Option<CheckpointId>,
}

impl Job {
    /// Waits for this process's pushes, and asks every shard when its values last changed. The
    /// request reads one row of `table` from each.
    ///
    /// # Errors
    /// Fails as [`Job::pull`] does.
    pub fn model_version(&self, table: &TableHandle) -> Result<ModelVersion> {
        self.wait_for_pushes()?;
        let session = self.session();
        let state = session.state();
        let salt = state.view.variable(table.id()).map_or(0, |table| table.spec.routing_salt());
        let keys = key_of_each_shard(salt, state.view.spec.shards);
        let (_, pulled) = self.cluster().block_on_interruptible(async {
            with_session_error(session, pull(session, &[(table, &keys)], None, &[]).await).await
        })?;
        let status = self.status()?;
        let mut changes = pulled.changes;
        changes.sort_unstable();
        // Two jobs that were restored from one checkpoint assign the same LSNs.
        let seed = mix64(mix64(status.cluster) ^ session.job().0);
        let restore = state.view.requests.restore.clone();
        let is_unchanged = |epoch| changes.iter().all(|(_, lsn)| lsn.epoch() < epoch);
        Ok(ModelVersion {
            life: status.life,
            step: pulled.clocks.into_values().max().unwrap_or(0),
            version: changes.iter().fold(seed, |version, (_, lsn)| mix64(version ^ lsn.0)),
            checkpoint: restore.filter(|restore| is_unchanged(restore.epoch)).map(|restore| {
                CheckpointId { uri: restore.uri, job: restore.job, name: restore.checkpoint }
            }),
        })
    }

    /// Replaces the job's weights, optimizer state and position in the data by a checkpoint's.
    ///
    /// All workers must call this, outside of any loop. Afterward, each defines its variables
    /// again, because their handles have expired.
    ///
    /// # Errors
    /// Fails without changing the job if the checkpoint is missing, if this process finds it to be
    /// damaged, or if another worker goes on training.
    pub fn restore(&self, checkpoint: &CheckpointId) -> Result<()> {
        let uri = temporary::parse_location(&checkpoint.uri)?.uri().to_owned();
        let checkpoint = &CheckpointId { uri, ..checkpoint.clone() };
        let cluster = self.cluster();
        let replaced = self.session().job();
        self.wait_for_pushes()?;
        cluster.block_on_interruptible(async {
            verify(checkpoint).await?;
            Ok::<_, Error>(self.session().close().await?)
        })?;
        let restored = cluster.block_on_interruptible(self.replace_by(checkpoint));
        // After a failure, this joins the job as it was.
        let name = self.job_name();
        cluster
            .block_on_interruptible(self.inner.sessions.rejoin(cluster.coordinators(), &name))?;
        self.tracker().set_session(self.session());
        if self.session().job() != replaced {
            self.inner.bindings.lock().dense.clear();
            *self.inner.model.lock() = None;
            self.optimizers().clear();
            self.set_progress(TrainProgress::default());
        }
        if restored? { self.make_current(checkpoint) } else { Ok(()) }
    }

    /// Waits until the job has loaded the checkpoint. Returns true if this process requested that.
    async fn replace_by(&self, checkpoint: &CheckpointId) -> Result<bool> {
        let coordinators = self.cluster().coordinators();
        let name = &self.job_name();
        let own_name = self.inner.sessions.name();
        let started = Instant::now();
        let mut first_progress = None;
        let has_requested = loop {
            let job = coordinators.brief_status(name, true).await?.unwrap_or_default();
            let is_from_it =
                resume::restored_from(&job).is_some_and(|(_, from)| from == checkpoint.name);
            if is_from_it && resume::id(&job) != self.session().job() {
                break false;
            }
            // A session with this worker's name belongs to its killed predecessor.
            let others = Vec::from_iter(resume::workers(&job).filter(|other| *other != own_name));
            if others.is_empty() {
                let request = v1::RestoreJobRequest {
                    uri: checkpoint.uri.clone(),
                    job: checkpoint.job.clone(),
                    checkpoint: checkpoint.name.clone(),
                    name: name.clone(),
                    replicas: self.session().state().view.spec.replicas,
                    replace: true,
                    if_version: resume::version(&job),
                    ..v1::RestoreJobRequest::default()
                };
                match coordinators.restore_job(&request).await {
                    Err(ClientError::Rejected { code: RejectionKind::Conflict, .. }) => {}
                    requested => break requested.map(|_| true)?,
                }
            } else {
                let progress = others.iter().map(|other| resume::progress_of(&job, other)).max();
                let are_training = progress > *first_progress.get_or_insert(progress);
                let is_late = started.elapsed() > LEAVE_TIMEOUT;
                if is_from_it && self.progress().clock == 0 && (are_training || is_late) {
                    tracing::warn!(
                        "the other workers of job {name:?} have restored checkpoint {} already, \
                         so this one joins them with their updates",
                        checkpoint.name
                    );
                    break false;
                }
                if is_late {
                    return Err(Error::usage(format!(
                        "job {name:?} cannot return to checkpoint {}, because it still has the \
                         workers {}; restore it on all workers, or wait until the others have left",
                        checkpoint.name,
                        others.join(", ")
                    )));
                }
            }
            sleep(POLL_INTERVAL).await;
        };
        match resume::wait_until_loaded(coordinators, name).await? {
            None => Ok(has_requested),
            Some(failure) => Err(Error::usage(format!(
                "job {name:?} cannot load checkpoint {}: {}; restore another one",
                checkpoint.name, failure.problem
            ))),
        }
    }

    /// Makes the restored model the one that resumes and followers of the job's location get.
    fn make_current(&self, checkpoint: &CheckpointId) -> Result<()> {
        let configured = self.inner.checkpoints.as_ref().map(|checkpoints| checkpoints.to.clone());
        let Some(own) = configured.or(self.schedule()?.map(|schedule| schedule.uri)) else {
            return Ok(());
        };
        if own != checkpoint.uri || checkpoint.job != self.job_name() {
            return self.save_to(&own).map(drop);
        }
        let request = v1::RecordRestoreRequest { job: self.session().job().0, is_chosen: true };
        let recorded = self.cluster().coordinators().record_restore(request);
        self.cluster().block_on_interruptible(recorded).map(drop)
    }
}

/// Reads the whole checkpoint, because the servers find damage only after the job is replaced.
async fn verify(checkpoint: &CheckpointId) -> Result<()> {
    let name = CheckpointName::new(checkpoint.name.as_str())
        .map_err(|error| Error::usage(error.to_string()))?;
    // The cluster may have access that this process lacks. If not, it reports the cause.
    let Ok(store) = Store::connect(&checkpoint.uri, Access::Read).await else { return Ok(()) };
    let catalog = Catalog::new(store);
    let Ok(manifest) = catalog.manifest(&checkpoint.job, &name).await else { return Ok(()) };
    downpour_model::labels::require_finished(&format!("checkpoint {name}"), &manifest.labels)?;
    Ok(catalog.verify(manifest, |_, _| ()).await?)
}

fn key_of_each_shard(salt: u64, shards: u32) -> Vec<u64> {
    let mut is_covered = vec![false; shards as usize];
    let is_first = |key: &u64| {
        !std::mem::replace(&mut is_covered[shard_of(*key, salt, shards).0 as usize], true)
    };
    (0..).filter(is_first).take(shards as usize).collect()
}
