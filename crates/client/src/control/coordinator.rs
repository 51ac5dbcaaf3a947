//! RPCs to the coordinator group, with leader discovery and retries.

use std::future::Future;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use downpour_core::cluster::view::JobView;
use downpour_core::hash::mix64;
use downpour_core::id::{JobId, SessionId, VariableId};
use downpour_core::model::spec::{JobSpec, VariableSpec};
use downpour_proto::transport::group::{Connection, Group, client, leader_hint, tls_refusal};
use downpour_proto::transport::tls;
use downpour_proto::v1::{self, coordinator_client::CoordinatorClient};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Response, Status};

use crate::backoff::Backoff;
use crate::{Error, RejectionKind};

/// The generated gRPC client for one coordinator.
pub type Member = CoordinatorClient<Connection>;

/// The default deadline of a call, including retries.
const DEADLINE_DEFAULT: Duration = Duration::from_secs(10);
/// The timeout of one attempt, after which another member is tried.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const BACKOFF: Backoff =
    Backoff { first: Duration::from_millis(10), max: Duration::from_millis(500) };

/// A client for the coordinator group. Clones are cheap, and share connections and the known
/// leader.
///
/// A call goes to the last known leader. It follows leader hints, moves to the next member on
/// failure, and retries with exponential backoff until its deadline.
#[derive(Clone)]
pub struct Coordinators {
    shared: Arc<Shared>,
    deadline: Duration,
    attempt_timeout: Duration,
}

struct Shared {
    group: Group,
    seed: u64,
    calls: AtomicU64,
    /// True once a call has succeeded, which shows that the TLS settings are right.
    connected: AtomicBool,
}

impl Coordinators {
    /// Creates a client for the coordinators at `addresses` (`host:port`). A subset of the group is
    /// enough to find the leader. Connects lazily, with the TLS credentials in the directory
    /// `DOWNPOUR_TLS_DIR` or those given to [`tls::install`].
    ///
    /// # Errors
    /// Fails if `addresses` is empty or the credentials are invalid.
    pub fn new<A: Into<String>>(addresses: impl IntoIterator<Item = A>) -> Result<Self, Error> {
        let Some(group) = Group::new(addresses.into_iter().map(Into::into).collect()) else {
            return Err(Error::invalid("coordinators", "no address given; expected host:port"));
        };
        let group = group.for_client();
        tls::install_default().map_err(|error| Error::invalid("TLS", error.to_string()))?;
        // Jitter only needs a seed that differs between processes and between clients.
        let seed = RandomState::new().hash_one(std::process::id());
        Ok(Coordinators {
            shared: Arc::new(Shared { group, seed, calls: 0.into(), connected: false.into() }),
            deadline: DEADLINE_DEFAULT,
            attempt_timeout: ATTEMPT_TIMEOUT,
        })
    }

    /// Like [`Coordinators::new`], but parses a list of the form `host:port,host:port`.
    ///
    /// # Errors
    /// Fails if the list is empty.
    pub fn parse(addresses: &str) -> Result<Self, Error> {
        Coordinators::new(addresses.split(',').map(str::trim).filter(|address| !address.is_empty()))
    }

    /// Sets the deadline of each call, including retries. Default: 10 s.
    #[must_use]
    pub fn with_deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Returns a client whose attempt timeout and deadline are extended by `longer`, for slow RPCs.
    pub(crate) fn with_extra_timeout(&self, longer: Duration) -> Self {
        let attempt = self.attempt_timeout + longer;
        let deadline = self.deadline + longer;
        Coordinators { attempt_timeout: attempt, deadline, ..self.clone() }
    }

    /// Returns the addresses that this client was created with.
    #[must_use]
    pub fn addresses(&self) -> &[String] {
        self.shared.group.configured()
    }

    /// Makes one call to the Coordinator service, with retries, so the request may be sent more
    /// than once. `what` names the operation in errors, such as "create job".
    ///
    /// # Errors
    /// Fails if the group rejects the request or does not respond before the deadline.
    pub async fn call<T, F, Fut>(&self, what: &'static str, call: F) -> Result<T, Error>
    where
        F: Fn(Member) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_over(what, |connection| call(client(connection))).await
    }

    /// Like [`Coordinators::call`], but for any service of the coordinators.
    pub(crate) async fn call_over<T, F, Fut>(&self, what: &'static str, call: F) -> Result<T, Error>
    where
        F: Fn(Connection) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let end = Instant::now() + self.deadline;
        let mut hints_followed = 0;
        let mut attempt = 0;
        let mut last = None;
        let mut refusals = 0;
        let timed_out = |last| Error::Deadline { what, timeout: self.deadline, last };
        loop {
            let left = end.saturating_duration_since(Instant::now());
            let address = self.shared.group.leader();
            let connection = self.shared.group.connection(&address)?;
            let status = match timeout(left.min(self.attempt_timeout), call(connection)).await {
                Ok(Ok(response)) => {
                    self.shared.connected.store(true, Ordering::Relaxed);
                    return Ok(response.into_inner());
                }
                Ok(Err(status)) => status,
                // The deadline shortened this attempt, so the previous error is more informative.
                Err(_) if left < self.attempt_timeout && last.is_some() => {
                    return Err(timed_out(last.unwrap_or_default()));
                }
                Err(_) => Status::deadline_exceeded("the coordinator did not respond"),
            };
            if let Some(error) = Error::permanent(what, &status) {
                return Err(error);
            }
            let group = &self.shared.group;
            if !self.shared.connected.load(Ordering::Relaxed)
                && let Some(refusal) = tls_refusal(&address, &status).await
            {
                // The other members may still accept the connection.
                refusals += 1;
                if refusals >= group.addresses().len() {
                    let message = format!("{address}: {refusal}");
                    return Err(Error::Rejected { what, code: RejectionKind::Other, message });
                }
            }
            let hint = leader_hint(&status).filter(|_| status.code() == Code::Unavailable);
            let hinted = hint.is_some_and(|hint| hint != address && group.accept_hint(hint.into()));
            if !hinted {
                group.skip(&address);
            }
            // Follow a hint immediately, but avoid a busy loop if two members point to each other.
            if hinted && hints_followed <= group.addresses().len() {
                hints_followed += 1;
                continue;
            }
            let problem = format!("{address}: {}: {}", status.code(), status.message());
            let wait = BACKOFF.delay(self.shared.next_seed(), attempt);
            if Instant::now() + wait >= end {
                return Err(timed_out(problem));
            }
            last = Some(problem);
            sleep(wait).await;
            attempt += 1;
            hints_followed = 0;
        }
    }

    /// Creates a job, or returns the existing one if its spec is equal. The flag is true if the job
    /// was created.
    ///
    /// # Errors
    /// Returns [`Error::JobMismatch`] if the job exists with a different spec.
    pub async fn create_job(&self, spec: &JobSpec) -> Result<(JobView, bool), Error> {
        spec.validate()?;
        let request = v1::CreateJobRequest { spec: Some(spec.into()) };
        let reply = self
            .call("create job", |mut member| {
                let request = request.clone();
                async move { member.create_job(request).await }
            })
            .await;
        match reply {
            Ok(reply) => Ok((view(reply.view)?, reply.created)),
            Err(error) => Err(self.explain_job(spec, error).await),
        }
    }

    /// Returns the job with the given name.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if there is no such job.
    pub async fn job(&self, name: &str) -> Result<JobView, Error> {
        let cluster = self.cluster().await?;
        let jobs = cluster.jobs.into_iter().filter_map(|job| job.view);
        let named = |view: &v1::JobView| view.spec.as_ref().is_some_and(|spec| spec.name == name);
        match { jobs }.find(named) {
            Some(found) => view(Some(found)),
            None => Err(Error::NotFound { what: "find job", message: format!("no job {name:?}") }),
        }
    }

    /// Returns the brief status of the job with the given name, or `None` if there is no such job.
    /// Unlike [`Coordinators::cluster`], it is cheap enough for every worker to call.
    ///
    /// The status has no shard reports, only `loaded_shards`, and has sessions only if
    /// `with_sessions` is set. Its view has only the routes of shards without a live primary.
    ///
    /// # Errors
    /// See [`Coordinators::call`].
    pub async fn brief_status(
        &self,
        name: &str,
        with_sessions: bool,
    ) -> Result<Option<v1::JobStatus>, Error> {
        let request = v1::GetClusterRequest { brief_job: name.into(), with_sessions, run: None };
        self.job_status(request).await
    }

    /// Like [`Coordinators::brief_status`], with the answer to `query`.
    ///
    /// # Errors
    /// See [`Coordinators::call`].
    pub async fn run_status(
        &self,
        name: &str,
        query: v1::RunQuery,
    ) -> Result<Option<v1::JobStatus>, Error> {
        let run = Some(query);
        self.job_status(v1::GetClusterRequest { brief_job: name.into(), with_sessions: false, run })
            .await
    }

    async fn job_status(
        &self,
        request: v1::GetClusterRequest,
    ) -> Result<Option<v1::JobStatus>, Error> {
        let reply = self.call("read the cluster", |mut member| {
            let request = request.clone();
            async move { member.get_cluster(request).await }
        });
        Ok(reply.await?.jobs.pop())
    }

    /// Deletes a job and all its state.
    ///
    /// # Errors
    /// See [`Coordinators::call`].
    pub async fn delete_job(&self, job: JobId) -> Result<(), Error> {
        self.delete_job_if(job, 0).await
    }

    /// Deletes a job if its view is still at `version`. Version 0 deletes unconditionally.
    ///
    /// # Errors
    /// Fails with [`RejectionKind::Conflict`] if the view has
    /// changed. See also [`Coordinators::call`].
    pub async fn delete_job_if(&self, job: JobId, version: u64) -> Result<(), Error> {
        let request = v1::DeleteJobRequest { job: job.0, if_version: version };
        self.call("delete job", |mut member| async move { member.delete_job(request).await })
            .await
            .map(drop)
    }

    /// Defines variables atomically. See [`crate::Session::define`].
    ///
    /// # Errors
    /// See [`Coordinators::call`].
    pub async fn define_variables(
        &self,
        job: JobId,
        session: SessionId,
        variables: &[VariableSpec],
    ) -> Result<v1::DefineVariablesResponse, Error> {
        let request = v1::DefineVariablesRequest {
            job: job.0,
            session: session.0,
            variables: variables.iter().map(Into::into).collect(),
        };
        self.call("define variables", |mut member| {
            let request = request.clone();
            async move { member.define_variables(request).await }
        })
        .await
    }

    /// Reports that the initial values of these dense variables have been pushed and acknowledged.
    ///
    /// # Errors
    /// See [`Coordinators::call`].
    pub async fn mark_initialized(
        &self,
        job: JobId,
        session: SessionId,
        variables: &[VariableId],
    ) -> Result<(), Error> {
        let variables = variables.iter().map(|variable| variable.0).collect();
        let request = v1::MarkInitializedRequest { job: job.0, session: session.0, variables };
        self.call("mark initialized", |mut member| {
            let request = request.clone();
            async move { member.mark_initialized(request).await }
        })
        .await
        .map(drop)
    }

    /// Sets a job property, or removes it if `value` is empty. If `expected` is given, this is a
    /// compare-and-set. Returns whether the property changed, and its current value.
    ///
    /// # Errors
    /// See [`Coordinators::call`].
    pub async fn set_property(
        &self,
        job: JobId,
        key: &str,
        value: &str,
        expected: Option<&str>,
    ) -> Result<(bool, String), Error> {
        let request = v1::SetPropertyRequest {
            job: job.0,
            key: key.into(),
            value: value.into(),
            expected: expected.map(Into::into),
        };
        let reply = self
            .call("property job", |mut member| {
                let request = request.clone();
                async move { member.set_property(request).await }
            })
            .await?;
        Ok((reply.changed, reply.value))
    }

    /// Makes a property name an attachment, or else returns the upload that this requires.
    pub(crate) async fn attach(&self, request: &v1::AttachRequest) -> Result<Option<u64>, Error> {
        let reply = self.call("attach", |mut member| {
            let request = request.clone();
            async move { member.attach(request).await }
        });
        Ok(reply.await?.upload)
    }

    /// Opens a session in a job. [`crate::Session`] calls this and keeps the session alive.
    ///
    /// # Errors
    /// See [`Coordinators::call`].
    pub async fn open_session(
        &self,
        job: JobId,
        name: &str,
        kind: v1::SessionKind,
    ) -> Result<v1::OpenSessionResponse, Error> {
        let request = v1::OpenSessionRequest {
            job: job.0,
            name: name.into(),
            kind: kind.into(),
            request_id: self.request_id(),
        };
        self.call("open session", |mut member| {
            let request = request.clone();
            async move { member.open_session(request).await }
        })
        .await
    }

    /// Renews a session, unless it is closed. `barrier` names the checkpoint whose
    /// barrier the session is waiting at, or is empty; see [`v1::RenewSessionRequest`].
    ///
    /// # Errors
    /// See [`Coordinators::call`].
    pub async fn renew_session(
        &self,
        job: JobId,
        session: SessionId,
        progress: Option<v1::WorkerProgress>,
        barrier: &str,
    ) -> Result<v1::RenewSessionResponse, Error> {
        let job = job.0;
        let session = session.0;
        let request =
            v1::RenewSessionRequest { job, session, progress, barrier_checkpoint: barrier.into() };
        self.call("renew session", |mut member| {
            let request = request.clone();
            async move { member.renew_session(request).await }
        })
        .await
    }

    /// Closes a session.
    ///
    /// # Errors
    /// See [`Coordinators::call`].
    pub async fn close_session(&self, job: JobId, session: SessionId) -> Result<(), Error> {
        let request = v1::CloseSessionRequest { job: job.0, session: session.0 };
        self.call("close session", |mut member| async move { member.close_session(request).await })
            .await
            .map(drop)
    }

    /// Returns the committed state of the cluster.
    ///
    /// # Errors
    /// See [`Coordinators::call`].
    pub async fn cluster(&self) -> Result<v1::GetClusterResponse, Error> {
        self.call("read the cluster", |mut member| async move {
            member.get_cluster(v1::GetClusterRequest::default()).await
        })
        .await
    }

    /// Returns a new request id. A per-call value makes it unique within this process; the time and
    /// process id make it unique across processes.
    #[must_use]
    pub fn request_id(&self) -> String {
        let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        let nanos = since_epoch.map_or(0, |since| since.as_nanos() as u64);
        let count = self.shared.next_seed();
        format!("{:x}-{nanos:x}-{count:x}", std::process::id())
    }

    /// Returns the member to use for attempt `turn` at opening a stream, leader or not. Clients
    /// start at different members to spread the load.
    pub(crate) fn any_member(&self, turn: usize) -> Result<Member, Error> {
        let addresses = self.shared.group.addresses();
        let at = (self.shared.seed as usize % addresses.len() + turn) % addresses.len();
        Ok(client(self.shared.group.connection(&addresses[at])?))
    }

    /// Records the member addresses that the group reported at log index `version`. Ignores invalid
    /// addresses and stale reports.
    pub(crate) fn update_members(&self, addresses: Vec<String>, version: u64) {
        self.shared.group.update_members(addresses, version);
    }

    /// Returns the delay before consecutive reconnection `attempt` of a stream.
    pub(crate) fn stream_backoff(&self, attempt: u32) -> Duration {
        BACKOFF.delay(self.shared.next_seed(), attempt)
    }

    /// Converts an "already exists" error into one that names the mismatched field.
    async fn explain_job(&self, spec: &JobSpec, error: Error) -> Error {
        let exists = matches!(
            error,
            Error::Rejected { code: crate::error::RejectionKind::AlreadyExists, .. }
        );
        if !exists {
            return error;
        }
        match self.job(&spec.name).await {
            Ok(view) => job_mismatch(&view.spec, spec).unwrap_or(error),
            Err(_) => error,
        }
    }
}

impl Shared {
    fn next_seed(&self) -> u64 {
        mix64(self.seed ^ self.calls.fetch_add(1, Ordering::Relaxed))
    }
}

fn view(view: Option<v1::JobView>) -> Result<JobView, Error> {
    let protocol_error =
        |problem: String| Error::Protocol { from: "the coordinator".into(), problem };
    let view = view.ok_or_else(|| protocol_error("view is missing".into()))?;
    JobView::try_from(view).map_err(|invalid| protocol_error(invalid.to_string()))
}

/// Returns an error for the first field in which two specs of a job differ.
pub(crate) fn job_mismatch(cluster: &JobSpec, wanted: &JobSpec) -> Option<Error> {
    let fields = [
        ("shards", u64::from(cluster.shards), u64::from(wanted.shards)),
        ("replicas", cluster.replicas.into(), wanted.replicas.into()),
        ("min_in_sync", cluster.min_in_sync.into(), wanted.min_in_sync.into()),
        ("seed", cluster.seed, wanted.seed),
    ];
    let (field, cluster, wanted_value) = fields.into_iter().find(|field| field.1 != field.2)?;
    Some(Error::JobMismatch {
        job: wanted.name.clone(),
        field,
        cluster: cluster.to_string(),
        wanted: wanted_value.to_string(),
    })
}
