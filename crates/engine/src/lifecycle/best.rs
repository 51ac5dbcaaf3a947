//! Saves the model with the best validation score, and restores it when training has ended.
//!
//! A restore replaces the job, which ends its sessions. Each worker therefore leaves the job first,
//! and joins its replacement afterward.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use downpour_checkpoint::manifest::validation_id;
use downpour_client::CheckpointOrigin;
use downpour_core::setting::Setting;
use downpour_model::properties::{BEST_VALIDATION, LAST_IMPORT};
use downpour_proto::v1;

use super::{Checkpointer, Checkpoints, checkpoints, replacement};
use crate::connection::{Cluster, Connection, are_loopback, status};
use crate::records::ModelRecord;
use crate::spec::Every;
use crate::tasks::Tasks;
use crate::{Error, Result};

/// The interval of the schedule for the default location. It is never due, but its retention
/// deletes the earlier best checkpoints.
pub(super) const NEVER_EPOCHS: u64 = u64::MAX;

impl Cluster {
    /// Creates the directory in which a job without checkpoints keeps its best model, and returns
    /// its URI. It is in `out`, or else in the directory that ends with a local cluster, or else in
    /// the user's state directory. Call this before `fresh` deletes a job.
    ///
    /// # Errors
    /// Fails if the cluster is on other machines or the directory cannot be created.
    pub fn default_best_location(&self, out: Option<&Path>) -> Result<String> {
        if out.is_none() {
            let scratch = self.block_on(self.coordinators().cluster())??.scratch_location;
            if !scratch.is_empty() {
                return Ok(scratch);
            }
        }
        let Some(dir) = default_dir(self.coordinators().addresses(), out) else {
            return Err(Error::usage(format!(
                "keeping the best model requires a checkpoint location that the servers can \
                 reach; set one with {}",
                Setting::Checkpoints
            )));
        };
        // The user has not chosen the state directory, so only they may read the model there.
        let mode = if out.is_some() { 0o777 } else { 0o700 };
        let created = DirBuilder::new().recursive(true).mode(mode).create(&dir);
        created.map_err(|error| Error::write(&dir, error))?;
        Ok(super::temporary::parse_location(&dir.to_string_lossy())?.uri().into())
    }
}

impl Checkpointer {
    /// Goes along if the loop of another worker returns the job to its best model, or has done so.
    pub(crate) fn follow_best_model(&self) -> Result<()> {
        let connection = &self.connection;
        let status = connection.status()?;
        if !is_due(&status) && status::id(&status) == connection.session().job() {
            return Ok(());
        }
        let coordinators = connection.cluster().coordinators();
        connection.rejoin_after(replacement::restore_best(coordinators, &connection.job_name()))
    }
}

/// The best model of a job on the data of one training loop.
pub(crate) struct BestModel {
    checkpointer: Checkpointer,
    model: ModelRecord,
    tasks: Arc<Tasks>,
}

impl BestModel {
    pub(crate) fn new(
        checkpointer: &Checkpointer,
        model: &ModelRecord,
        tasks: &Arc<Tasks>,
    ) -> Self {
        Self { checkpointer: checkpointer.clone(), model: model.clone(), tasks: tasks.clone() }
    }

    fn connection(&self) -> &Connection {
        &self.checkpointer.connection
    }

    /// Returns the default location, or `None` if the job has a location that was chosen for it.
    /// The default of an earlier run does not count. A loop calls this before it changes the job.
    pub(crate) fn default_location(
        checkpointer: &Checkpointer,
        out: Option<&Path>,
    ) -> Result<Option<String>> {
        if checkpointer.options.is_some() {
            return Ok(None);
        }
        let default = || checkpointer.connection.cluster().default_best_location(out);
        match checkpointer.schedule()? {
            None => default().map(Some),
            Some(earlier) if earlier.every_epochs == NEVER_EPOCHS => Ok(default().ok()),
            Some(_) => Ok(None),
        }
    }

    /// Makes the [default location](BestModel::default_location) the job's. Once the current data
    /// has a best checkpoint, the location stays, because later manifests refer to it.
    pub(crate) fn set_location(&self, to: String) -> Result<()> {
        let has_best = self.tasks.validation_since(None).is_some_and(|view| view.best.is_some());
        if has_best && self.checkpointer.schedule()?.is_some() {
            return Ok(());
        }
        tracing::info!(
            "saving the best model in {to}; choose the location with {}",
            Setting::Checkpoints
        );
        self.checkpointer.set_schedule(&Checkpoints {
            to,
            every: Every::Epochs(NEVER_EPOCHS),
            keep: Some(1),
        })
    }

    /// Returns a value that changes with every import and deletion. An earlier best model lacks it.
    pub(crate) fn last_import(&self) -> Result<Option<u64>> {
        self.connection().properties().despite_stop().get(LAST_IMPORT)
    }

    /// Saves the current model as the best, which the validation of this phase has found it to be.
    pub(crate) fn replace(&self, phase: u64) -> Result<v1::BestCheckpoint> {
        // The property marks every checkpoint that starts during this phase.
        let validation = validation_id(&self.tasks.plan().data, phase);
        self.connection().properties().despite_stop().set(BEST_VALIDATION, Some(&validation))?;
        self.save()
    }

    /// Takes a checkpoint of the current model and returns its location and name.
    pub(crate) fn save(&self) -> Result<v1::BestCheckpoint> {
        let connection = self.connection();
        let uri = match &self.checkpointer.options {
            Some(checkpoints) => checkpoints.to.clone(),
            None => self.checkpointer.schedule()?.unwrap_or_default().uri,
        };
        let saved = checkpoints::save(
            connection.cluster().coordinators(),
            connection.session().job(),
            &uri,
            CheckpointOrigin::Automatic,
        );
        let checkpoint = connection.cluster().block_on_interruptible(saved)?;
        Ok(v1::BestCheckpoint { uri, job: connection.job_name(), checkpoint })
    }

    /// Leaves the job, waits until it holds the best model again, and joins it.
    pub(crate) fn restore(&self) -> Result<()> {
        let coordinators = self.connection().cluster().coordinators();
        // A late worker cannot read the network any more, but the first one could.
        let graph = self.model.graph().ok().flatten();
        self.connection()
            .rejoin_after(replacement::restore_best(coordinators, &self.connection().job_name()))?;
        if graph.is_some() && graph != self.model.graph()? {
            self.model.store_graph(graph.as_ref())?;
            self.save()?;
        }
        Ok(())
    }
}

/// Makes the job forget the best model, which lacks a `change`, such as an import.
pub(crate) fn record_row_change(connection: &Connection, change: &str) -> Result<()> {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    connection.properties().despite_stop().set(LAST_IMPORT, Some(&(now.as_micros() as u64)))?;
    let name = connection.job_name();
    let status = status::fetch(connection.cluster().coordinators(), &name);
    // The coordinators let no later result choose the best model, but an earlier one may have.
    let status = connection.cluster().block_on(status)??;
    if status.as_ref().is_some_and(is_due) {
        return Err(Error::usage(format!(
            "training has ended and the job is returning to its best model, which undoes the \
             {change}; let the training command finish or run it again, and then repeat the {change}"
        )));
    }
    Ok(())
}

/// Returns true if training has ended with a worse model, and the job has yet to be replaced.
pub(super) fn is_due(status: &v1::JobStatus) -> bool {
    let validation = status.task_queue.as_ref().and_then(|queue| queue.validation.as_ref());
    validation.is_some_and(|validation| validation.restore_due)
}

/// Returns the default directory for the best model, or `None` if the cluster is on other machines.
fn default_dir(coordinators: &[String], out: Option<&Path>) -> Option<PathBuf> {
    if !are_loopback(coordinators) {
        return None;
    }
    if let Some(out) = out {
        return Some(out.join("best-model"));
    }
    let state = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from);
    let state = state.filter(|dir| dir.is_absolute());
    let state = state.or_else(|| Some(std::env::home_dir()?.join(".local/state")))?;
    // Clusters that run at the same time may use the same job names.
    let cluster = coordinators.iter().min()?.replace(|c: char| !c.is_alphanumeric(), "-");
    Some(state.join("downpour/checkpoints").join(cluster))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_local_cluster_has_a_default_directory() {
        let dir = |second: &str| {
            default_dir(&["127.0.0.1:7070".into(), second.into()], Some(Path::new("run")))
        };
        assert_eq!(dir("[::1]:7071"), Some("run/best-model".into()));
        assert_eq!(dir("10.0.0.2:7070"), None);
    }
}
