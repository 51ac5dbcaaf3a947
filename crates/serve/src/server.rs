//! The state that all threads share.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwapOption;
use downpour_node::process::Node;
use downpour_predict::{Predictor, Report};
use http::StatusCode;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::info;

use crate::config::Config;
use crate::drift::Window;
use crate::error::{Error, Result, quote};
use crate::metrics::Metrics;
use crate::model::Model;
use crate::proto::ServerMetadataResponse;

pub(crate) const PROGRAM: &str = "downpour-serve";

pub(crate) struct Server {
    pub(crate) config: Config,
    pub(crate) node: Node,
    pub(crate) metrics: Metrics,
    pub(crate) drift: Window,
    /// The name of the model in requests.
    name: String,
    /// Empty until a followed job has a checkpoint. A request keeps the version that it started on.
    model: ArcSwapOption<Model>,
    queue_requests: Arc<Semaphore>,
    queue_bytes: Arc<Semaphore>,
}

impl Server {
    pub(crate) fn new(config: Config, node: Node, job: &str) -> Self {
        Self {
            metrics: Metrics::new(&node.registry),
            drift: Window::new(Duration::from_millis(config.drift_window_ms)),
            name: config.name.as_deref().unwrap_or(job).into(),
            model: ArcSwapOption::empty(),
            queue_requests: Arc::new(Semaphore::new(config.queue_size)),
            queue_bytes: Arc::new(Semaphore::new(config.queue_bytes)),
            config,
            node,
        }
    }

    pub(crate) fn current(&self) -> Option<Arc<Model>> {
        self.model.load_full()
    }

    /// Puts a version in service.
    pub(crate) fn publish(&self, predictor: Arc<Predictor>) {
        let model = Arc::new(Model::new(&self.name, predictor));
        if let Some(old) = self.model.swap(Some(model.clone())) {
            _ = self.metrics.model.remove_label_values(&[&self.name, old.version()]);
        }
        self.metrics.model.with_label_values(&[&self.name, model.version()]).set(1);
        self.metrics.updates.inc();
        info!(model = self.name, version = model.version(), "serving");
    }

    /// Returns the model that a request names. An empty `version` selects the current one.
    pub(crate) fn model(&self, name: &str, version: &str) -> Result<Arc<Model>> {
        if name != self.name {
            let name = quote(name);
            let ours = quote(&self.name);
            return Err(Error::not_found(format!(
                "there is no model {name}; this server has {ours}"
            )));
        }
        match self.current() {
            Some(model) if version.is_empty() || version == model.version() => Ok(model),
            Some(model) => Err(Error::not_found(format!(
                "version {} is not in service; request {} or leave the version out",
                quote(version),
                quote(model.version())
            ))),
            None => Err(Error::new(
                StatusCode::SERVICE_UNAVAILABLE,
                format!("model {} is waiting for its first checkpoint", quote(name)),
            )),
        }
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.node.readiness.reasons().is_empty()
    }

    pub(crate) fn metadata() -> ServerMetadataResponse {
        ServerMetadataResponse {
            name: PROGRAM.into(),
            version: env!("CARGO_PKG_VERSION").into(),
            extensions: vec!["binary_tensor_data".into()],
        }
    }

    pub(crate) fn reserve_request(&self) -> Result<OwnedSemaphorePermit> {
        self.queue_requests.clone().try_acquire_owned().map_err(|_| queue_full("--queue-size"))
    }

    /// Reserves memory. A request that needs more than the limit is admitted if it is alone.
    pub(crate) fn reserve_bytes(&self, bytes: usize) -> Result<OwnedSemaphorePermit> {
        let bytes = u32::try_from(bytes.min(self.config.queue_bytes)).unwrap_or(u32::MAX);
        let permit = self.queue_bytes.clone().try_acquire_many_owned(bytes);
        permit.map_err(|_| queue_full("--queue-bytes"))
    }

    /// Updates the metrics that depend on the time, and returns the drift report.
    pub(crate) async fn refresh(self: &Arc<Self>) -> Option<Report> {
        let server = self.clone();
        let model = self.current()?;
        let taken = SystemTime::UNIX_EPOCH + Duration::from_millis(model.predictor.created_ms());
        self.metrics.model_age.set(taken.elapsed().unwrap_or_default().as_secs_f64());
        let report = move || server.drift.report(&model.predictor, &server.metrics, Instant::now());
        tokio::task::spawn_blocking(report).await.ok()
    }
}

fn queue_full(flag: &str) -> Error {
    let message = format!("the queue is full ({flag}); retry later, or add servers");
    Error::new(StatusCode::TOO_MANY_REQUESTS, message)
}
