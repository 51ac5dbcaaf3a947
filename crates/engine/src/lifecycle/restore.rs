//! Tells the states of a job's model apart, and returns a running job to a checkpoint.

use downpour_checkpoint::name::CheckpointName;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::{Access, Store};
use downpour_core::hash::mix64;
use downpour_core::model::spec::Shape;
use downpour_core::routing::shard_of;
use downpour_core::setting::Setting;
use downpour_model::claims::require_finished;
use downpour_model::properties::DENSE_HOLDER;
use downpour_proto::v1::{self, Obstacle, replace_job_request::Goal};
use serde::{Deserialize, Serialize};

use super::{Checkpointer, replacement, temporary};
use crate::batch::pull;
use crate::connection::with_session_error;
use crate::spec::TableHandle;
use crate::{Error, Result};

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

/// The state of a job's model at one moment. Returned by [`Checkpointer::model_version`].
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

impl Checkpointer {
    /// Waits for this process's pushes, and asks every shard when its values last changed. The
    /// request reads one row of `table` from each.
    ///
    /// # Errors
    /// Fails as [`Job::pull`](crate::Job::pull) does.
    pub fn model_version(&self, table: &TableHandle) -> Result<ModelVersion> {
        self.version_by(Some(table))
    }

    /// Like [`Self::model_version`], with any table, or else with the dense variables.
    pub(crate) fn current_version(&self) -> Result<ModelVersion> {
        let session = self.connection.session();
        let state = session.state();
        let table = state.view.variables.iter().find_map(|variable| {
            let Shape::Table(table) = &variable.spec.shape else { return None };
            let salt = variable.spec.routing_salt();
            let name = &variable.spec.name;
            Some(TableHandle::new(name, table.dim, variable.id, salt, session.shard_count()))
        });
        self.version_by(table.as_ref())
    }

    fn version_by(&self, table: Option<&TableHandle>) -> Result<ModelVersion> {
        self.connection.wait_for_pushes()?;
        let session = self.connection.session();
        let state = session.state();
        let variable = table.and_then(|table| state.view.variable(table.id()));
        let salt = variable.map_or(0, |table| table.spec.routing_salt());
        let keys = key_of_each_shard(salt, state.view.spec.shards);
        let tables = Vec::from_iter(table.map(|table| (table, keys.as_slice())));
        let mut dense = None;
        if table.is_none() {
            let ids = Vec::from_iter(state.view.variables.iter().map(|variable| variable.id));
            dense = Some(session.dense_cache(&ids)?);
        }
        let (_, pulled) = self.connection.cluster().block_on_interruptible(async {
            with_session_error(
                session,
                pull(session, &tables, dense.as_mut(), Default::default()).await,
            )
            .await
        })?;
        let status = self.connection.status()?;
        let mut changes = pulled.changes;
        changes.sort_unstable();
        changes.dedup();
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

    /// Returns the checkpoint that the job must return to before it trains on, if an earlier
    /// process group has not stored its dense weights.
    ///
    /// # Errors
    /// Fails if the job has no checkpoint to return to.
    pub fn recovery_checkpoint(&self) -> Result<Option<CheckpointId>> {
        let session = self.connection.session();
        let status = self.connection.status()?;
        if DENSE_HOLDER.get(&status.properties)?.is_none_or(|holder| holder == session.id().0) {
            return Ok(None);
        }
        let job = self.connection.job_name();
        let checkpoints = status.checkpoints.unwrap_or_default();
        let latest = match &self.options {
            Some(own) => checkpoints.location(&own.to).and_then(|own| own.complete.clone()),
            None => checkpoints.complete,
        };
        if let Some(latest) = latest {
            return Ok(Some(CheckpointId { uri: latest.uri, job, name: latest.checkpoint }));
        }
        let Some(restore) = session.state().view.requests.restore.clone() else {
            return Err(Error::usage(format!(
                "a process group has trained job {job:?} without storing its dense weights, and \
                 no checkpoint has them; if that group has ended, start over with {}, and set {}",
                Setting::Fresh,
                Setting::Checkpoints
            )));
        };
        Ok(Some(CheckpointId { uri: restore.uri, job: restore.job, name: restore.checkpoint }))
    }

    /// See [`Job::restore`](crate::Job::restore). `is_starting` is true if this process has not
    /// trained yet.
    pub(crate) fn restore(&self, checkpoint: &CheckpointId, is_starting: bool) -> Result<()> {
        let uri = temporary::parse_location(&checkpoint.uri)?.uri().to_owned();
        let checkpoint = &CheckpointId { uri, ..checkpoint.clone() };
        let cluster = self.connection.cluster();
        self.connection.wait_for_pushes()?;
        cluster.block_on_interruptible(verify(checkpoint))?;
        // The sessions of a killed process group would pass for workers that have restored it.
        let is_starting = is_starting && self.connection.properties().get(DENSE_HOLDER)?.is_none();
        let request = self.request_for(checkpoint.clone(), is_starting);
        let outcome = self.connection.rejoin_after(cluster.coordinators().replace_job(request));
        let state = self.connection.session().state();
        let source = state.view.requests.restore.as_ref();
        let problem = match outcome? {
            Ok(()) if source.is_some_and(|from| from.checkpoint == checkpoint.name) => {
                return Ok(());
            }
            Ok(()) => "another process has replaced the job again".into(),
            Err(refusal) => match refusal.obstacle {
                Obstacle::Workers | Obstacle::Superseded => {
                    format!("{refusal}; restore it on all workers, or wait for the others to leave")
                }
                Obstacle::Load | Obstacle::Damage => format!("{refusal}; restore another one"),
                _ => refusal.detail,
            },
        };
        let name = self.connection.job_name();
        Err(Error::usage(format!(
            "job {name:?} cannot return to checkpoint {}: {problem}",
            checkpoint.name
        )))
    }

    fn request_for(
        &self,
        CheckpointId { uri, job, name }: CheckpointId,
        is_starting: bool,
    ) -> v1::ReplaceJobRequest {
        let goal = Goal::Checkpoint(v1::CheckpointGoal { uri, job, checkpoint: name, is_starting });
        let location = self.options.as_ref().map(|checkpoints| checkpoints.to.clone());
        v1::ReplaceJobRequest {
            job: self.connection.session().job().0,
            worker: self.connection.worker_name().into(),
            session: self.connection.session().id().0,
            location: location.unwrap_or_default(),
            ..replacement::request(&self.connection.job_name(), goal)
        }
    }
}

/// Reads the whole checkpoint, because the servers find damage only after the job is replaced.
async fn verify(checkpoint: &CheckpointId) -> Result<()> {
    let name = CheckpointName::new(checkpoint.name.as_str())
        .map_err(|error| Error::usage(error.to_string()))?;
    // The cluster may have access that this process lacks. If not, it reports the cause.
    let Ok(store) = Store::connect(&checkpoint.uri, Access::Read).await else { return Ok(()) };
    let repository = Repository::new(store);
    let Ok(manifest) = repository.manifest(&checkpoint.job, &name).await else { return Ok(()) };
    require_finished(&format!("checkpoint {name}"), &manifest.claims)?;
    repository.require_attachments(&manifest).await?;
    Ok(repository.verify(manifest, |_, _| ()).await?)
}

fn key_of_each_shard(salt: u64, shards: u32) -> Vec<u64> {
    let mut is_covered = vec![false; shards as usize];
    let is_first = |key: &u64| {
        !std::mem::replace(&mut is_covered[shard_of(*key, salt, shards).0 as usize], true)
    };
    (0..).filter(is_first).take(shards as usize).collect()
}
