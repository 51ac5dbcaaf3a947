//! This process's connection to a job: the cluster, the session, properties and claims.
//!
//! Every other part of a [`Job`](crate::Job) reaches the cluster through a [`Connection`].

mod claims;
mod cluster;
mod in_flight;
mod network;
pub(crate) mod properties;
mod sessions;
pub(crate) mod status;
mod table_sizes;

use std::sync::Arc;
use std::time::Duration;

use downpour_client::{Error as ClientError, RolledBack, Session, SessionKind, SessionOptions};
use downpour_core::protocol::consistency::Consistency;
use downpour_proto::v1;

use crate::{Error, Result};
pub(crate) use claims::ReportProgress;
pub use cluster::Cluster;
pub(crate) use cluster::are_loopback;
pub(crate) use in_flight::{InFlight, InFlightGuard};
pub(crate) use network::Network;
use sessions::Sessions;
pub use table_sizes::TableSizes;

/// Time allowed for closing a session that is dropped.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Time allowed for asking the coordinators about the cause of an error.
const DIAGNOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time allowed for telling full servers that this process has stopped pushing.
const RESUME_TIMEOUT: Duration = Duration::from_secs(5);

/// This process's connection to a job. Returned by [`Job::connection`](crate::Job::connection).
///
/// It is cheap to clone. A clone follows the job through restores, but does not keep the process in
/// the job.
#[derive(Clone)]
pub struct Connection {
    inner: Arc<Inner>,
}

struct Inner {
    cluster: Cluster,
    sessions: Sessions,
    /// Pushes of finished steps that have not taken effect yet.
    in_flight: InFlight,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Connection").field(self.session()).finish()
    }
}

impl Connection {
    /// Starts with a session that was opened with `options`.
    pub(crate) fn new(cluster: Cluster, session: Session, options: SessionOptions) -> Self {
        let sessions = Sessions::new(session, options);
        Self { inner: Arc::new(Inner { cluster, sessions, in_flight: InFlight::default() }) }
    }

    /// Returns the cluster that has the job.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.inner.cluster
    }

    /// Returns the current session. A restore of the job replaces it.
    #[must_use]
    pub fn session(&self) -> &Session {
        self.inner.sessions.current()
    }

    /// Returns the name of this process in listings.
    #[must_use]
    pub fn worker_name(&self) -> &str {
        &self.inner.sessions.options().name
    }

    /// Returns false if this process has joined as an evaluator.
    #[must_use]
    pub fn is_worker(&self) -> bool {
        self.inner.sessions.options().kind == SessionKind::Worker
    }

    pub(crate) fn stopping(&self) -> bool {
        self.cluster().stopping()
    }

    /// Returns a token that is canceled when the worker is told to stop.
    #[must_use]
    pub fn stop_token(&self) -> tokio_util::sync::CancellationToken {
        self.cluster().stop().child_token()
    }

    /// Closes the session without waiting for pushes, so that its work is reassigned immediately.
    pub(crate) fn abandon(&self) {
        // If this fails, the session expires because it is no longer renewed.
        let closed = async { tokio::time::timeout(CLOSE_TIMEOUT, self.session().close()).await };
        _ = self.cluster().block_on(closed);
    }

    pub(crate) fn in_flight(&self) -> &InFlight {
        &self.inner.in_flight
    }

    pub(crate) fn wait_for_pushes(&self) -> Result<()> {
        self.cluster().block_on(async {
            tokio::select! {
                () = self.in_flight().wait_idle() => {}
                () = self.cluster().stop().cancelled() => {}
            }
        })
    }

    /// Fetches the job's status. It is empty if the job no longer exists.
    pub(crate) fn status(&self) -> Result<v1::JobStatus> {
        let name = self.job_name();
        let status = status::fetch(self.cluster().coordinators(), &name);
        Ok(self.cluster().block_on_interruptible(status)?.unwrap_or_default())
    }

    /// Returns the job's name.
    #[must_use]
    pub fn job_name(&self) -> String {
        self.session().state().view.spec.name.clone()
    }

    /// Returns an ID that the job keeps when it resumes from a checkpoint. A job that starts over
    /// under the same name has another.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn life(&self) -> Result<String> {
        Ok(self.status()?.life)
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

    /// Returns this process's pushes that were acknowledged but later lost, because all replicas of
    /// a shard failed and it was rolled back to a checkpoint (docs/internals/protocol.md 8.5). Each
    /// range is also logged when it is detected.
    #[must_use]
    pub fn rolled_back(&self) -> Vec<RolledBack> {
        self.session().rolled_back()
    }

    /// Carries over the lost pushes from before this process reopened a rolled-back job, so that
    /// [`Connection::rolled_back`] and `psctl worker list` include them.
    pub fn inherit_rolled_back(&self, earlier: Vec<RolledBack>) {
        self.session().inherit_rolled_back(earlier);
    }

    /// Returns true if this job was replaced by one of the same name that was restored from a
    /// checkpoint.
    ///
    /// This happens when all shards are lost and another worker or an operator restores the job.
    /// Treat the resulting errors like [`Error::JobRolledBack`]: open the job again to resume.
    #[must_use]
    pub fn was_recreated(&self) -> bool {
        let coordinators = self.cluster().coordinators();
        let session = self.session();
        let coordinators = coordinators.clone().with_deadline(DIAGNOSE_TIMEOUT);
        let name = self.job_name();
        let Ok(Ok(Some(now))) = self.cluster().block_on(status::fetch(&coordinators, &name)) else {
            return false;
        };
        status::id(&now) != session.job() && status::restored_from(&now).is_some()
    }

    /// Leaves the job, waits for `replacement`, and joins the job that then has the name. After a
    /// failure, that may be the job as it was.
    pub(crate) fn rejoin_after<T>(
        &self,
        replacement: impl Future<Output = std::result::Result<T, ClientError>>,
    ) -> Result<T> {
        let cluster = self.cluster();
        cluster.block_on_interruptible(self.session().close())?;
        let outcome = cluster.block_on_interruptible(replacement);
        let name = self.job_name();
        cluster
            .block_on_interruptible(self.inner.sessions.rejoin(cluster.coordinators(), &name))?;
        outcome
    }
}

/// Replaces a cluster error with the reason that the session ended, if that is the cause.
/// After a push that a full server has rejected, prepares the session for the next loop.
pub(crate) async fn with_session_error<T>(session: &Session, outcome: Result<T>) -> Result<T> {
    match outcome {
        // The caller has stopped pushing. If the shards miss this, they reject one more push.
        Err(Error::Cluster(error @ ClientError::OutOfMemory { .. })) => {
            _ = tokio::time::timeout(RESUME_TIMEOUT, Box::pin(session.resume_pushes())).await;
            Err(error.into())
        }
        Err(Error::Cluster(error)) => Err(session.explain(error).await.into()),
        outcome => outcome,
    }
}
