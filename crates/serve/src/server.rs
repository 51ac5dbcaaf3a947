//! The state that all threads share.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use arc_swap::{ArcSwap, ArcSwapOption};
use downpour_node::process::Node;
use downpour_predict::recommend::Index;
use downpour_predict::{Predictor, Report};
use http::StatusCode;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::backlog::Backlog;
use crate::config::Config;
use crate::credentials::Credentials;
use crate::drift::Period;
use crate::error::{Error, Result, quote};
use crate::group::Group;
use crate::metrics::{Metrics, ModelMetrics};
use crate::model::Model;
use crate::proto::ServerMetadataResponse;
use crate::replies::Replies;

pub(crate) const PROGRAM: &str = "downpour-serve";
/// The readiness check that fails until a server has found every slice of its group.
pub(crate) const PEERS_CHECK: &str = "peers";

/// The index of each model that has a version. All have the same catalog.
pub(crate) type Indexes = Vec<Option<Index>>;

pub(crate) struct Server {
    pub(crate) config: Config,
    pub(crate) node: Node,
    pub(crate) metrics: Metrics,
    pub(crate) credentials: Arc<ArcSwap<Credentials>>,
    /// `None` if this server holds its models alone.
    pub(crate) group: Option<Group>,
    pub(crate) models: Vec<Served>,
    /// Empty without a catalog.
    pub(crate) indexes: ArcSwap<Indexes>,
    pub(crate) queue: Queue,
    pub(crate) replies: Replies,
    pub(crate) search_queue: Queue,
    pub(crate) search_backlog: Backlog,
    pub(crate) search_threads: Arc<Semaphore>,
    /// Cancelled in the middle of the drain, when load balancers have removed this server.
    pub(crate) closing: CancellationToken,
}

/// One of the server's models, over all its versions.
pub(crate) struct Served {
    /// The name of the model in requests.
    pub(crate) name: String,
    pub(crate) metrics: ModelMetrics,
    pub(crate) drift: Period,
    /// Empty until a followed job has a checkpoint. A request keeps the version that it started on.
    model: ArcSwapOption<Model>,
}

impl Served {
    pub(crate) fn current(&self) -> Option<Arc<Model>> {
        self.model.load_full()
    }
}

impl Server {
    /// `descriptions` has the [description](crate::group::describe) of each model.
    pub(crate) fn new(
        config: Config,
        node: Node,
        credentials: Credentials,
        names: &[String],
        descriptions: Vec<String>,
    ) -> Self {
        let served = |name: &String| Served {
            name: name.clone(),
            metrics: ModelMetrics::new(&node.registry, (names.len() > 1).then_some(name)),
            drift: Period::new(Duration::from_millis(config.drift_period_ms)),
            model: ArcSwapOption::empty(),
        };
        let metrics = Metrics::new(&node.registry);
        let credentials = Arc::new(ArcSwap::from_pointee(credentials));
        let group = config
            .placement()
            .map(|placement| Group::new(&config, placement, descriptions, &credentials, &metrics));
        Self {
            search_backlog: Backlog::new(config.queue_ms, config.threads, &metrics),
            metrics,
            credentials,
            group,
            models: names.iter().map(served).collect(),
            indexes: ArcSwap::default(),
            queue: Queue::new(&config),
            replies: Replies::new(&config),
            search_queue: Queue::new(&config),
            search_threads: Arc::new(Semaphore::new(config.threads)),
            closing: node.shutdown.token().child_token(),
            config,
            node,
        }
    }

    /// Puts a version in service unless it is already. In a group, it waits for the peers first.
    pub(crate) fn offer(&self, position: usize, predictor: &Arc<Predictor>) {
        let current = self.models[position].current();
        if let Some(group) = &self.group {
            group.add(self, position, predictor);
        } else if current.is_none_or(|current| !Arc::ptr_eq(&current.predictor, predictor)) {
            self.publish(position, predictor.clone());
        }
    }

    /// Puts a version of the model at `position` in service.
    pub(crate) fn publish(&self, position: usize, predictor: Arc<Predictor>) {
        let served = &self.models[position];
        let interface = served.current().map_or(0, |old| {
            old.interface + u64::from(!predictor.has_interface_of(&old.predictor))
        });
        let model = Arc::new(Model { interface, ..Model::new(&served.name, position, predictor) });
        if let Some(old) = served.model.swap(Some(model.clone())) {
            _ = self.metrics.model.remove_label_values(&[served.name.as_str(), old.version()]);
        }
        self.metrics.model.with_label_values(&[served.name.as_str(), model.version()]).set(1);
        served.metrics.updates.inc();
        info!(model = served.name, version = model.version(), "serving");
    }

    /// Returns the position of the model `name` in [`Server::models`].
    pub(crate) fn position(&self, name: &str) -> Result<usize> {
        self.models.iter().position(|served| served.name == name).ok_or_else(|| {
            let name = quote(name);
            let ours = Vec::from_iter(self.models.iter().map(|served| quote(&served.name)));
            Error::not_found(format!(
                "there is no model {name}; this server has {}",
                ours.join(", ")
            ))
        })
    }

    /// Returns the model that a request names. An empty `version` selects the current one.
    pub(crate) fn model(&self, name: &str, version: &str) -> Result<Arc<Model>> {
        let position = self.position(name)?;
        match self.models[position].current() {
            Some(model) if version.is_empty() || version == model.version() => Ok(model),
            Some(model) => Err(not_in_service(version, model.version())),
            None => {
                let obstacle = self.group.as_ref().and_then(|group| group.obstacle(position));
                let state = obstacle.as_deref().unwrap_or("waiting for its first checkpoint");
                let message = format!("model {} is {state}", quote(name));
                Err(Error::new(StatusCode::SERVICE_UNAVAILABLE, message))
            }
        }
    }

    /// Returns true once every model has a version, and with a catalog also its index.
    pub(crate) fn has_all_models(&self) -> bool {
        self.models.iter().all(|served| served.current().is_some())
            && self.indexes.load().iter().all(Option::is_some)
    }

    /// Unlike `/readyz`, this does not wait for the peers, so that servers can start one by one.
    pub(crate) fn is_ready(&self) -> bool {
        self.node.readiness.reasons().iter().all(|reason| reason.starts_with(PEERS_CHECK))
    }

    pub(crate) fn metadata() -> ServerMetadataResponse {
        ServerMetadataResponse {
            name: PROGRAM.into(),
            version: env!("CARGO_PKG_VERSION").into(),
            extensions: vec!["binary_tensor_data".into()],
        }
    }

    /// Updates the metrics that depend on the time, and returns each model's drift report.
    pub(crate) async fn refresh(self: &Arc<Self>) -> Vec<Option<Report>> {
        for (served, index) in self.models.iter().zip(self.indexes.load().iter()) {
            let oldest = index.as_ref().map(|index| age_seconds(index.oldest_vector_ms()));
            served.metrics.vector_age.set(oldest.unwrap_or_default());
        }
        let server = self.clone();
        let report = |served: &Served| {
            let model = served.current()?;
            served.metrics.model_age.set(age_seconds(model.predictor.created_ms()));
            Some(served.drift.report(&model, &served.metrics, Instant::now()))
        };
        let reports = move || server.models.iter().map(report).collect();
        tokio::task::spawn_blocking(reports).await.unwrap_or_default()
    }
}

fn age_seconds(unix_ms: u64) -> f64 {
    let time = SystemTime::UNIX_EPOCH + Duration::from_millis(unix_ms);
    time.elapsed().unwrap_or_default().as_secs_f64()
}

pub(crate) fn not_in_service(version: &str, current: &str) -> Error {
    Error::not_found(format!(
        "version {} is not in service; request {} or leave the version out",
        quote(version),
        quote(current)
    ))
}

/// Limits the waiting requests of one kind to `--queue-size` and `--queue-bytes`.
pub(crate) struct Queue {
    requests: Arc<Semaphore>,
    bytes: Arc<Semaphore>,
    bytes_max: usize,
}

impl Queue {
    fn new(config: &Config) -> Self {
        Self {
            requests: Arc::new(Semaphore::new(config.queue_size)),
            bytes: Arc::new(Semaphore::new(config.queue_bytes)),
            bytes_max: config.queue_bytes,
        }
    }

    /// Reserves the place and the memory of one request.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<[OwnedSemaphorePermit; 2]> {
        let place = self.requests.clone().try_acquire_owned();
        Ok([place.map_err(|_| queue_full("--queue-size"))?, self.reserve_bytes(bytes)?])
    }

    /// Reserves memory. A request that needs more than the limit is admitted if it is alone.
    pub(crate) fn reserve_bytes(&self, bytes: usize) -> Result<OwnedSemaphorePermit> {
        let bytes = u32::try_from(bytes.min(self.bytes_max)).unwrap_or(u32::MAX);
        self.bytes.clone().try_acquire_many_owned(bytes).map_err(|_| queue_full("--queue-bytes"))
    }
}

pub(crate) fn queue_full(cause: &str) -> Error {
    let message = format!("the queue is full ({cause}); retry later, or add servers");
    Error::new(StatusCode::TOO_MANY_REQUESTS, message)
}
