//! Joins a job, and creates or restores it if necessary.

use std::sync::Arc;
use std::time::Duration;

use downpour_client::{
    Error as ClientError, Job as ClientJob, Session, SessionKind, SessionOptions, Transport,
};
use downpour_core::model::spec::JobSpec;
use downpour_core::protocol::consistency::Consistency;
use downpour_core::setting::Setting;
use downpour_proto::v1;

use super::{
    Checkpointer, Checkpoints, TemporaryJob, WarmStart, WarmStarter, best, checkpoints,
    replacement, temporary,
};
use crate::Result;
use crate::connection::{Cluster, Connection, status};
use crate::options::JobOptions;

/// Default number of shards.
const SHARDS_DEFAULT: u32 = 64;
/// Default number of replicas, if as many servers accept them. The job then survives a restart.
const REPLICAS_DEFAULT: u32 = 2;

/// A builder that joins a job, or creates it if it does not exist. Returned by [`Cluster::job`].
#[must_use = "call `open`"]
pub struct JobBuilder {
    pub(super) cluster: Cluster,
    pub(super) name: String,
    pub(super) shards: Option<u32>,
    pub(super) replicas: Option<u32>,
    pub(super) min_in_sync: Option<u32>,
    pub(super) seed: Option<u64>,
    pub(super) seed_if_new: u64,
    pub(super) shards_if_new: u32,
    pub(super) replicas_if_new: u32,
    pub(super) consistency: Option<Consistency>,
    pub(super) compression: Option<bool>,
    pub(super) staleness_correction: bool,
    pub(super) must_exist: bool,
    pub(super) checkpoints: Option<Checkpoints>,
    pub(super) start_over: bool,
    pub(super) warm_start: Option<WarmStart>,
    pub(super) worker: usize,
    pub(super) session: SessionOptions,
}

/// A job that a builder has joined, with what the parts of a [`Job`](crate::Job) start from.
pub(crate) struct Joined {
    pub(crate) connection: Connection,
    pub(crate) checkpointer: Checkpointer,
    pub(crate) warm_starter: WarmStarter,
    /// Set if the job exists only to evaluate a checkpoint.
    pub(crate) temporary: Option<TemporaryJob>,
    pub(crate) compression: Option<bool>,
    pub(crate) staleness_correction: bool,
    /// Whether this process has started the job over.
    pub(crate) has_started_over: bool,
}

impl Cluster {
    /// Returns a builder that creates or joins the job named `name`.
    pub fn job(&self, name: &str) -> JobBuilder {
        JobBuilder::new(self.clone(), name)
    }
}

impl JobBuilder {
    pub(crate) const DEADLINE_DEFAULT: Duration = Duration::from_secs(60);

    pub(crate) fn new(cluster: Cluster, name: &str) -> Self {
        let worker = SessionOptions::worker(format!("{}:{}", host_name(), std::process::id()));
        let session = SessionOptions {
            defer_optimizers: true,
            deadline: Self::DEADLINE_DEFAULT,
            // A server spends about as much CPU time on a step as the worker does.
            lanes_max: worker.lanes_max.max(downpour_threads::worker_cores() as u32),
            ..worker
        };
        Self {
            cluster,
            name: name.into(),
            shards: None,
            replicas: None,
            min_in_sync: None,
            seed: None,
            seed_if_new: 0,
            shards_if_new: SHARDS_DEFAULT,
            replicas_if_new: 1,
            consistency: None,
            compression: None,
            staleness_correction: true,
            must_exist: false,
            checkpoints: None,
            start_over: false,
            warm_start: None,
            worker: 0,
            session,
        }
    }

    /// Sets how this worker joins the job. Default: [`JobOptions::default`].
    ///
    /// # Errors
    /// Fails as [`JobOptions::check`] does.
    pub fn options(mut self, options: &JobOptions) -> Result<Self> {
        self.session.deadline = options.timeout()?;
        self.session.rounds = options.rounds()?;
        if let Some(index) = options.worker {
            self.session.name = session_name(index);
        }
        Ok(Self {
            shards: options.shards,
            replicas: options.replicas,
            min_in_sync: options.min_in_sync,
            seed: options.seed,
            consistency: options.consistency()?,
            compression: options.compression()?,
            staleness_correction: options.staleness_correction,
            checkpoints: options.checkpoints()?,
            start_over: options.fresh,
            warm_start: options.warm_start()?,
            worker: options.worker.unwrap_or(0),
            ..self
        })
    }

    /// Makes [`JobBuilder::open`] fail if the job does not exist, instead of creating it.
    pub fn existing(mut self) -> Self {
        self.must_exist = true;
        self
    }

    /// Sets the name of this worker in listings. Default: `host:pid`.
    pub fn worker_name(mut self, name: impl Into<String>) -> Self {
        self.session.name = name.into();
        self
    }

    /// Sets the transport for pulls and pushes. Default: frames over plain TCP.
    pub fn transport(mut self, transport: Transport) -> Self {
        self.session.transport = transport;
        self
    }

    /// Joins as an evaluator, which does not train.
    pub fn evaluator(mut self) -> Self {
        self.session.kind = SessionKind::Evaluator;
        self
    }

    /// Creates or joins the job, as [`JobBuilder::open`] describes.
    pub(crate) fn join(mut self) -> Result<Joined> {
        self.check_start_over()?;
        if let Some(Checkpoints { to, .. }) = &mut self.checkpoints {
            *to = temporary::parse_location(to)?.uri().into();
        }
        if self.session.kind == SessionKind::Worker {
            downpour_node::trace::init("downpour-worker", Some(&self.session.name), None);
        }
        let pinned = self.check_warm_start()?;
        if self.replicas.is_none() && !self.must_exist {
            self.replicas_if_new = self.cluster.block_on_interruptible(self.default_replicas())?;
        }
        let coordinators = self.cluster.coordinators();
        let options = self.session.clone();
        let opening = async {
            if let (Some(checkpoints), SessionKind::Worker) = (&self.checkpoints, options.kind) {
                let to = &checkpoints.to;
                checkpoints::check_location(coordinators, &self.name, to, self.start_over).await?;
            }
            match (self.start_over, &self.checkpoints) {
                (true, _) => self.start_fresh().await?,
                (false, Some(checkpoints)) => {
                    let to = &checkpoints.to;
                    // A worker whose options are refused must leave the location to its writer.
                    let will_train = |spec: JobSpec| {
                        options.kind == SessionKind::Worker && self.spec(Some(spec.clone())) == spec
                    };
                    self.resume(to, will_train).await?;
                }
                (false, None) => {}
            }
            let mut status = status::fetch(coordinators, &self.name).await?;
            // The previous run may have been interrupted before it restored its best model.
            if options.kind == SessionKind::Worker && status.as_ref().is_some_and(best::is_due) {
                replacement::restore_best(coordinators, &self.name).await?;
                status = status::fetch(coordinators, &self.name).await?;
            }
            let known = match status.as_ref().and_then(status::spec) {
                // This call reports why the job cannot be opened.
                None if self.must_exist => Some(coordinators.job(&self.name).await?.spec),
                known => known,
            };
            let is_new = known.is_none();
            let spec = self.spec(known.clone());
            if is_new {
                self.cluster.wait_for_servers(spec.replicas).await?;
            }
            let is_accepted = known.as_ref() == Some(&spec);
            // A reader may not ask to create a job, even one that exists.
            let target = match self.must_exist && is_accepted {
                true => ClientJob::Existing(spec.name),
                false => ClientJob::Create(spec),
            };
            let session = match Session::open(coordinators, &target, options.clone()).await {
                // Another process replaced the job in the meantime. Retry once.
                Err(ClientError::NotFound { .. }) => {
                    Session::open(coordinators, &target, options).await?
                }
                // The job was resharded in the meantime.
                Err(ClientError::JobMismatch { job, field: "shards", .. }) if is_accepted => {
                    Session::open(coordinators, &ClientJob::Existing(job), options).await?
                }
                // Another worker has created the job, and has counted other servers.
                Err(ClientError::JobMismatch { job, field: "replicas", .. })
                    if self.replicas.is_none() =>
                {
                    let spec = self.spec(Some(coordinators.job(&job).await?.spec));
                    Session::open(coordinators, &ClientJob::Create(spec), options).await?
                }
                opened => opened?,
            };
            Ok::<_, ClientError>(session)
        };
        // This can take minutes if shards are loaded from a checkpoint.
        let session = self.cluster.block_on_interruptible(opening)?;
        let shards = session.shard_count().get();
        if let Some(requested) = self.shards.filter(|&requested| requested != shards) {
            tracing::warn!(
                "job {name:?} keeps its {shards} shards, because {} applies only to a new job; run \
                 `psctl job reshard {name} {requested}` to change the number",
                Setting::Named("shards"),
                name = self.name
            );
        }
        let connection = Connection::new(self.cluster, session, self.session);
        let prepare = || {
            let warm_starter = WarmStarter::announce(connection.clone(), self.warm_start, pinned)?;
            self.consistency.iter().try_for_each(|mode| connection.set_consistency(mode))?;
            Ok::<_, crate::Error>(warm_starter)
        };
        let warm_starter = prepare().inspect_err(|_| connection.abandon())?;
        Ok(Joined {
            checkpointer: Checkpointer {
                connection: connection.clone(),
                options: self.checkpoints,
                may_warn: Arc::new((self.worker == 0).into()),
                outage: Arc::default(),
            },
            connection,
            warm_starter,
            temporary: None,
            compression: self.compression,
            staleness_correction: self.staleness_correction,
            has_started_over: self.start_over && self.worker == 0,
        })
    }

    /// Returns the number of replicas that this worker would give a new job.
    async fn default_replicas(&self) -> std::result::Result<u32, ClientError> {
        let coordinators = self.cluster.coordinators();
        // The whole cluster's status is large, and only the worker that creates a job needs it.
        if !self.start_over && status::fetch(coordinators, &self.name).await?.is_some() {
            return Ok(1);
        }
        self.cluster.wait_for_servers(1).await?;
        let nodes = coordinators.cluster().await?.nodes;
        let open =
            nodes.iter().filter(|node| node.alive && node.admission() == v1::Admission::Open);
        Ok(Self::replicas_on(open.count() as u32))
    }

    /// Returns the default number of replicas for a new job on this many servers.
    ///
    /// ```
    /// assert_eq!([1, 2, 8].map(downpour_engine::JobBuilder::replicas_on), [1, 2, 2]);
    /// ```
    #[must_use]
    pub fn replicas_on(servers: u32) -> u32 {
        servers.clamp(1, REPLICAS_DEFAULT)
    }

    /// Builds the job spec. Options that were not set come from the existing job, or else from the
    /// defaults. An existing job keeps its number of shards, which an operator may have changed.
    pub(super) fn spec(&self, known: Option<JobSpec>) -> JobSpec {
        let known = known.unwrap_or_else(|| JobSpec {
            name: self.name.clone(),
            shards: self.shards.unwrap_or(self.shards_if_new),
            replicas: self.replicas_if_new,
            min_in_sync: 1,
            seed: self.seed_if_new,
        });
        JobSpec {
            shards: known.shards,
            replicas: self.replicas.unwrap_or(known.replicas),
            min_in_sync: self.min_in_sync.unwrap_or(known.min_in_sync),
            seed: self.seed.unwrap_or(known.seed),
            name: known.name,
        }
    }
}

/// Returns the session name for a worker index. Workers use it to find each other.
fn session_name(worker: usize) -> String {
    format!("worker-{worker}")
}

fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}
