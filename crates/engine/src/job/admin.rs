//! Operations on whole jobs that a training script needs: listing, deletion and consistency modes.

use downpour_client::SessionKind;
use downpour_core::protocol::consistency::Consistency;

use super::{Cluster, Job};
use crate::{Error, Result};

impl Cluster {
    /// Returns the names of all jobs.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn jobs(&self) -> Result<Vec<String>> {
        let jobs = self.block_on_interruptible(self.coordinators().cluster())?.jobs;
        Ok(jobs.into_iter().filter_map(|job| Some(job.view?.spec?.name)).collect())
    }

    /// Deletes a job and its model. Its checkpoints are kept.
    ///
    /// # Errors
    /// Fails if there is no such job or the coordinators are unreachable.
    pub fn delete_job(&self, name: &str) -> Result<()> {
        let coordinators = self.coordinators();
        self.block_on_interruptible(async {
            coordinators.delete_job(coordinators.job(name).await?.job).await
        })
    }
}

impl Job {
    /// Returns the job's name.
    #[must_use]
    pub fn job_name(&self) -> String {
        self.session().state().view.spec.name.clone()
    }

    /// Returns the job's consistency mode.
    #[must_use]
    pub fn consistency(&self) -> Consistency {
        self.session().state().view.consistency.clone()
    }

    /// Sets the consistency mode for all workers (docs/concepts/consistency.md), and waits until
    /// this process has seen the change.
    ///
    /// # Errors
    /// Fails if the mode is invalid or the coordinators are unreachable.
    pub fn set_consistency(&self, consistency: &Consistency) -> Result<()> {
        if self.consistency() == *consistency {
            return Ok(());
        }
        let coordinators = self.cluster().coordinators();
        let session = self.session();
        self.cluster().block_on_interruptible(async {
            coordinators.set_consistency(session.job(), consistency).await?;
            let version = coordinators.job(&self.job_name()).await?.version;
            // The sender lives as long as the session, which this handle keeps.
            _ = session
                .watch()
                .wait_for(|state| state.view.version >= version || state.deleted)
                .await;
            Ok::<_, Error>(())
        })
    }

    /// Returns the names of the other workers that are in the job now.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn other_workers(&self) -> Result<Vec<String>> {
        let name = self.job_name();
        let own = self.session().id().0;
        let status = self.cluster().coordinators().brief_status(&name, true);
        let sessions = self.cluster().block_on_interruptible(status)?.unwrap_or_default().sessions;
        let others = sessions.into_iter().filter(|session| session.session != own);
        Ok(others
            .filter(|session| session.kind() == SessionKind::Worker)
            .map(|session| session.name)
            .collect())
    }
}
