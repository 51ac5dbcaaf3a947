//! The read-only web dashboard (docs/operations/monitoring.md).
//!
//! A [`Sampler`] polls the leader as psctl does, whether or not this member is the leader. It turns
//! each response into a [`snapshot`] and adds that to the [`history`]. The [`pages`] are rendered
//! from both, and a short script in the browser fetches them again. Nothing here is replicated.
// tidy: not simulated: the simulation does not compile this module.

mod chart;
mod format;
mod history;
mod html;
mod pages;
mod snapshot;
mod table;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::State;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use downpour_node::shutdown::Shutdown;
use downpour_proto::transport::group::channel;
use downpour_proto::transport::{grpc, threads};
use downpour_proto::v1;
use downpour_proto::v1::coordinator_client::CoordinatorClient;
use downpour_proto::v1::operator_client::OperatorClient;
use serde::Serialize;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, Notify, watch};
use tonic::transport::Channel;
use tracing::info;

use crate::config::Config;
use crate::raft::peers::Group;
use crate::raft::{Handle, unix_ms};
use history::History;
use html::Query;
use snapshot::Snapshot;

/// Interval between samples. Servers and workers report at the same rate.
const INTERVAL: Duration = Duration::from_secs(2);
/// The further pause without traffic. A commit or a request for a page ends it.
const IDLE_PAUSE: Duration = Duration::from_secs(18);
/// Interval between attempts while there is no leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Time allowed for the leader's responses.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The headers of every response.
const HEADERS: [(HeaderName, &str); 5] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::CACHE_CONTROL, "no-store"),
    (header::ALLOW, "GET, HEAD"),
];

/// Everything that the pages show. Its JSON form is the response of `api/state`.
#[derive(Debug, Default, Serialize)]
struct Model {
    cluster: String,
    /// ID of the coordinator that serves this dashboard.
    coordinator: u64,
    /// Why the snapshot is missing or out of date.
    error: Option<String>,
    #[serde(flatten)]
    snapshot: Option<Snapshot>,
    #[serde(skip)]
    history: History,
}

impl Model {
    fn record(&mut self, now_ms: u64, polled: Result<Polled, String>) {
        match polled {
            Ok((cluster, events)) => {
                let snapshot = Snapshot::new(now_ms, &cluster, events, self.snapshot.as_ref());
                self.history.record(&snapshot);
                (self.snapshot, self.error) = (Some(snapshot), None);
            }
            Err(error) => {
                self.history.record_gap(now_ms);
                self.error = Some(error);
            }
        }
    }
}

type Polled = (v1::GetClusterResponse, Vec<v1::ClusterEvent>);

#[derive(Clone, Debug, Default)]
struct SharedModel {
    model: Arc<Mutex<Model>>,
    /// True from the start of an idle pause until the next sample is recorded.
    is_outdated: watch::Sender<bool>,
    wanted: Arc<Notify>,
}

impl SharedModel {
    /// Ends an idle pause, and waits for the sample after it.
    async fn refresh(&self) {
        if *self.is_outdated.borrow() {
            self.wanted.notify_one();
            _ = self.is_outdated.subscribe().wait_for(|is_outdated| !is_outdated).await;
        }
    }

    /// Runs `work` on a blocking thread, so that a large page cannot delay heartbeats. Callers take
    /// turns, which limits the dashboard to one core. Returns `None` if `work` panics.
    async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Model) -> T + Send + 'static,
    ) -> Option<T> {
        let mut model = self.model.clone().lock_owned().await;
        threads::blocking(move || work(&mut model)).await.ok()
    }
}

/// A dashboard whose port is bound.
#[derive(Debug)]
pub(crate) struct Dashboard {
    listener: TcpListener,
    /// The configured host, if the listener is on loopback.
    loopback_host: Option<String>,
    /// The address of this coordinator's gRPC listener.
    own: SocketAddr,
}

impl Dashboard {
    /// Binds the port, or returns `None` if the dashboard is disabled.
    pub(crate) async fn bind(config: &Config, own: SocketAddr) -> anyhow::Result<Option<Self>> {
        let Some(address) = &config.dashboard else { return Ok(None) };
        let insecure = config.common.insecure;
        let listener = downpour_node::listen::bind("dashboard", address, insecure).await?;
        let bound = listener.local_addr()?;
        info!("serving the dashboard at http://{bound}/");
        let host = address.rsplit_once(':').filter(|_| bound.ip().is_loopback());
        Ok(Some(Self { listener, loopback_host: host.map(|(host, _)| host.to_owned()), own }))
    }

    /// Samples and serves until shutdown.
    pub(crate) fn start(self, handle: Handle, group: Group, shutdown: &Shutdown) {
        let Self { listener, loopback_host, own } = self;
        let first = Model {
            cluster: group.cluster.clone(),
            coordinator: group.me,
            error: Some("This coordinator is starting.".into()),
            ..Model::default()
        };
        let model = SharedModel { model: Arc::new(Mutex::new(first)), ..SharedModel::default() };
        let sampling = Sampler { handle, group, own, leader: None }.run(model.clone());
        shutdown.spawn("dashboard sampler", shutdown.token().run_until_cancelled_owned(sampling));
        let router = Router::new().fallback(handle_request).with_state((model, loopback_host));
        let serving = downpour_node::http::serve_router(listener, router, shutdown.token());
        shutdown.spawn("dashboard", serving);
    }
}

struct Sampler {
    handle: Handle,
    group: Group,
    own: SocketAddr,
    /// The address that responded last, and the connection to it.
    leader: Option<(String, Channel)>,
}

impl Sampler {
    async fn run(mut self, model: SharedModel) {
        let mut status = self.handle.watch_status();
        loop {
            status.mark_unchanged();
            let started = Instant::now();
            let polled = self.poll().await;
            // A cluster whose state takes long to fetch is sampled less often.
            let pause = match polled {
                Ok(_) => INTERVAL.max(2 * started.elapsed()),
                Err(_) => RETRY_INTERVAL,
            };
            let is_idle = polled.as_ref().is_ok_and(|(cluster, _)| is_idle(cluster));
            model.with(move |model| model.record(unix_ms(), polled)).await;
            model.is_outdated.send_replace(false);
            tokio::time::sleep(pause).await;
            if is_idle {
                model.is_outdated.send_replace(true);
                tokio::select! {
                    () = tokio::time::sleep(IDLE_PAUSE) => {}
                    () = model.wanted.notified() => {}
                    _ = status.changed() => {}
                }
            }
        }
    }

    /// Fetches the cluster state from the leader. The error is a message for the page.
    async fn poll(&mut self) -> Result<Polled, String> {
        let members = self.group.current_members(&self.handle.cluster()).list;
        let leader = self.handle.status().leader;
        let Some((id, member)) = leader.and_then(|id| Some((id, members.get(&id)?))) else {
            return Err(format!(
                "There is no leader. Coordinator {} cannot reach a majority of the coordinators, \
                 or an election is in progress.",
                self.group.me
            ));
        };
        // A host cannot always reach its own advertised address.
        let address =
            if id == self.group.me { self.own.to_string() } else { member.address.clone() };
        let failed =
            |cause: &str| format!("The leader, coordinator {id}, did not respond: {cause}");
        let channel = match self.leader.take() {
            Some((known, channel)) if known == address => channel,
            _ => channel(&address).map_err(|error| failed(&error.to_string()))?,
        };
        let mut coordinator = CoordinatorClient::new(channel.clone())
            .max_decoding_message_size(grpc::MESSAGE_BYTES_MAX);
        let mut operator = OperatorClient::new(channel.clone());
        let calls = futures::future::try_join(
            coordinator.get_cluster(v1::GetClusterRequest::default()),
            operator.get_events(v1::GetEventsRequest {}),
        );
        let replies =
            tokio::time::timeout(TIMEOUT, calls).await.map_err(|_| failed("timed out"))?;
        let (cluster, events) = replies.map_err(|status| failed(status.message()))?;
        self.leader = Some((address, channel));
        Ok((cluster.into_inner(), events.into_inner().events))
    }
}

/// Returns true if no server has reported a pull or a push, and no worker could start without a
/// commit.
fn is_idle(cluster: &v1::GetClusterResponse) -> bool {
    let mut loads = cluster.loads.iter().filter_map(|node| node.load.as_ref());
    let mut sessions = cluster.jobs.iter().flat_map(|job| &job.sessions);
    loads.all(|load| load.pushed_bytes_per_s == 0.0 && load.pulled_bytes_per_s == 0.0)
        && sessions.all(|session| session.kind() != v1::SessionKind::Worker)
}

async fn handle_request(
    State((model, loopback_host)): State<(SharedModel, Option<String>)>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
) -> impl IntoResponse {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    let response = if loopback_host.is_some_and(|own| !is_local(host, &own)) {
        let text = "This dashboard listens on loopback, and accepts only requests for localhost. \
                    A proxy must set the Host header to localhost.\n";
        (StatusCode::FORBIDDEN, text).into_response()
    } else if method != Method::GET && method != Method::HEAD {
        (StatusCode::METHOD_NOT_ALLOWED, "The dashboard is read-only.\n").into_response()
    } else {
        _ = tokio::time::timeout(TIMEOUT, model.refresh()).await;
        let response = model.with(move |model| respond(model, &uri)).await;
        response.unwrap_or_else(|| StatusCode::INTERNAL_SERVER_ERROR.into_response())
    };
    (HEADERS, response)
}

/// Returns true if a `Host` header names this machine. Any other name may belong to a website that
/// has pointed its DNS record at loopback in order to read the dashboard. The port is ignored,
/// because tunnels change it.
fn is_local(header: &str, own: &str) -> bool {
    let Ok(authority) = header.parse::<Authority>() else { return false };
    let host = authority.host();
    let address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    address.is_ok_and(|address| address.is_loopback())
        || ["localhost", own].iter().any(|name| host.eq_ignore_ascii_case(name))
}

fn respond(model: &Model, uri: &Uri) -> Response {
    let reply = |status: StatusCode, kind: &'static str, body: String| {
        (status, [(header::CONTENT_TYPE, kind)], body).into_response()
    };
    let file = |kind, body: &str| reply(StatusCode::OK, kind, body.to_owned());
    // Scripts must not mistake old data for the current state.
    let json = |body: serde_json::Result<String>| match (body, &model.error) {
        (Ok(body), None) => reply(StatusCode::OK, "application/json", body),
        (Ok(body), Some(_)) => reply(StatusCode::SERVICE_UNAVAILABLE, "application/json", body),
        (Err(error), _) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    };
    match uri.path().strip_prefix('/').unwrap_or_default() {
        "style.css" => file("text/css", include_str!("dashboard/style.css")),
        "refresh.js" => file("text/javascript", include_str!("dashboard/refresh.js")),
        "icon.svg" => file("image/svg+xml", include_str!("dashboard/icon.svg")),
        "api/state" => json(serde_json::to_string(model)),
        "api/history" => json(serde_json::to_string(&model.history)),
        path => {
            let query = Query::parse(uri.query().unwrap_or_default());
            match pages::render(model, path, &query, unix_ms()) {
                Some(page) => reply(StatusCode::OK, "text/html; charset=utf-8", page.into()),
                None => (StatusCode::NOT_FOUND, "There is no such page.\n").into_response(),
            }
        }
    }
}
