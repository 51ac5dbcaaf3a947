//! A group of servers that hold one model together (docs/reference/serving.md#groups).
//!
//! Each server polls its peers for their versions. `versions` decides from that which one it
//! serves, and `source` gets the rows of other slices over the connections of `link`. With a
//! catalog, `editions` does the same for the items' vectors, and `search` asks the peers for items.

mod editions;
mod link;
pub mod messages;
mod search;
mod source;
mod versions;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use bytes::Bytes;
use downpour_node::metrics::IntGauge;
use downpour_predict::{Connect, Pace, Placement, Predictor, RowSource, TableKeys};
use http::StatusCode;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use parking_lot::Mutex;
use prost::Message;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

pub(crate) use self::editions::Edition;
use self::editions::Editions;
use self::link::{Failure, Health, Link};
use self::messages::{
    CALL_BYTES_MAX, Caller, Identity, MESSAGE_BYTES_MAX, Report, RowsRequest, RowsResponse,
    SEARCH_ROUTE, STATUS_ROUTE, Status, StatusRequest, call_bytes,
};
use self::source::{Peers, Source};
use self::versions::{Peer, Versions};
use crate::config::Config;
use crate::credentials::Credentials;
use crate::error::{Error, Result, quote};
use crate::metrics::Metrics;
use crate::replies::Reply;
use crate::server::Server;
use crate::transport;

/// The longest time between two polls of a peer.
const POLL_MS_MAX: u64 = 200;
/// A peer that takes longer to answer a poll counts as down.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Group {
    peers: Arc<Peers>,
    /// One for each of the server's models.
    versions: Vec<Mutex<Versions<Arc<Predictor>>>>,
    editions: Editions,
    /// Once set, it stays set: the loss of its peers must not take a server out of service.
    has_joined: AtomicBool,
    copies: IntGauge,
}

/// Describes a model by all that must be equal in a group. `base` is its export, if it has one.
pub(crate) fn describe(config: &Config, name: &str, job: &str, base: Option<&Predictor>) -> String {
    let (rows, unseen) = base.map(Predictor::row_format).unwrap_or_default();
    let format = format!("{rows:?} rows, {unseen:?} for unseen keys").to_lowercase();
    let origin = match base.filter(|_| config.follow.is_none()) {
        Some(base) => format!("export {:016x} of {}", base.export_checksum(), base.version()),
        None => format!("channel {}", config.channel),
    };
    let catalog = if config.catalog.is_empty() { "" } else { ", with a catalog" };
    format!("model {name:?} (job {job:?}, {origin}, {format}{catalog})")
}

impl Group {
    /// `models` has the [description](describe) of each model. This must run on the main runtime.
    pub(crate) fn new(
        config: &Config,
        placement: Placement,
        models: Vec<String>,
        credentials: &Arc<ArcSwap<Credentials>>,
        metrics: &Metrics,
    ) -> Self {
        let versions = models.iter().map(|_| Versions::new(placement).into()).collect();
        metrics.slice_copies_wanted.set(placement.copies().into());
        let editions = Editions::new(config, placement, models.len());
        let addresses = (0..).zip(&config.peers);
        let links =
            addresses.map(|(member, address)| Link::new(member, address, credentials.clone()));
        let peers = Peers {
            placement,
            identity: Identity { servers: placement.servers(), copies: placement.copies(), models },
            links: links.collect(),
            runtime: Handle::current(),
            retries: metrics.peer_retries.clone(),
        };
        Self {
            peers: peers.into(),
            versions,
            editions,
            has_joined: AtomicBool::new(false),
            copies: metrics.slice_copies.clone(),
        }
    }

    pub(crate) fn placement(&self) -> Placement {
        self.peers.placement
    }

    /// Returns the function that connects the versions of the model at `position` to the peers.
    pub(crate) fn connect(&self, position: usize) -> Connect {
        let peers = self.peers.clone();
        Arc::new(move |model: &Predictor| -> Arc<dyn RowSource> {
            Arc::new(Source {
                peers: peers.clone(),
                model: position,
                version: model.qualified_version().into(),
                layouts: model.table_layouts().into(),
            })
        })
    }

    /// Runs `action` on the versions of a model, with what the live peers have reported of it.
    fn with_versions<R>(
        &self,
        position: usize,
        action: impl FnOnce(&mut Versions<Arc<Predictor>>, &[Peer]) -> R,
    ) -> R {
        let mut versions = self.versions[position].lock();
        self.with_peers(|status| status.models.get(position), |peers| action(&mut versions, peers))
    }

    /// Runs `action` on the live peers, each with the report that `report_of` finds in its status.
    fn with_peers<R>(
        &self,
        report_of: impl Fn(&Status) -> Option<&Report>,
        action: impl FnOnce(&[Peer]) -> R,
    ) -> R {
        let healths = self.peers.others().map(|link| (link.member, link.health.load_full()));
        let healths = Vec::from_iter(healths);
        let mut peers = Vec::new();
        for (member, health) in &healths {
            if let Health::Live(status) = &**health
                && let Some(report) = report_of(status)
            {
                peers.push(Peer { member: *member, report, reaches_us: status.reaches_caller });
            }
        }
        action(&peers)
    }

    /// Offers a version to the peers, and serves it once they have it too.
    pub(crate) fn add(&self, server: &Server, position: usize, model: &Arc<Predictor>) {
        let mut versions = self.versions[position].lock();
        if versions.latest().is_some_and(|latest| Arc::ptr_eq(latest, model)) {
            return;
        }
        let replaced = versions.add(model.qualified_version(), model.clone(), Instant::now());
        drop(versions);
        self.free(Vec::from_iter(replaced));
        let slices = Vec::from_iter(self.placement().own_slices());
        let name = &server.models[position].name;
        info!(model = name, version = model.version(), ?slices, "loaded this server's slices");
        self.step(server);
    }

    fn step(&self, server: &Server) {
        let mut copies = self.placement().copies() as usize;
        for position in 0..self.versions.len() {
            let dropped = self.with_versions(position, |versions, peers| {
                let step = versions.step(peers, Instant::now());
                // The lock keeps two versions from being published in the wrong order.
                if let Some(model) = step.entered {
                    server.publish(position, model);
                }
                copies = copies.min(versions.fewest_copies(peers));
                step.dropped
            });
            self.free(dropped);
        }
        self.copies.set(copies as i64);
        self.step_editions(server);
    }

    /// Frees models on another thread, because unmapping large tables takes a while.
    fn free(&self, models: Vec<Arc<Predictor>>) {
        if !models.is_empty() {
            self.peers.runtime.spawn_blocking(move || drop(models));
        }
    }

    fn has_polled_all(&self) -> bool {
        self.peers.others().all(|link| !matches!(**link.health.load(), Health::Unknown))
    }

    /// Returns the pace of a model's follower, once every peer has been polled.
    pub(crate) async fn pace(&self, position: usize) -> Pace {
        while !self.has_polled_all() {
            sleep(Duration::from_millis(10)).await;
        }
        self.with_versions(position, |versions, peers| versions.pace(peers, Instant::now()))
    }

    /// Explains why the model at `position` has no version in service, if the group is the cause.
    pub(crate) fn obstacle(&self, position: usize) -> Option<String> {
        let missing = self.with_versions(position, |versions, peers| {
            versions.latest().is_some().then(|| versions.missing_slices(peers))
        })?;
        let Some(&slice) = missing.first() else {
            return Some("waiting for its peers to load the same version".into());
        };
        let causes = self.placement().holders(slice).map(|member| {
            let link = &self.peers.links[member as usize];
            let health = link.health.load_full();
            match &*health {
                Health::Failed(failure) => format!("{link}: {}", failure.message),
                Health::Live(_) => format!("{link} does not have this version"),
                Health::Unknown => format!("{link} has not answered yet"),
            }
        });
        Some(format!("waiting for slice {slice} ({})", Vec::from_iter(causes).join("; ")))
    }

    /// Checks that this server has its slices of the versions that the group serves.
    pub(crate) fn check_ready(&self, server: &Server) -> std::result::Result<(), String> {
        if self.has_joined.load(Ordering::Relaxed) {
            return Ok(());
        }
        for link in self.peers.others().filter(|_| !server.has_all_models()) {
            if let Health::Failed(Failure { message, is_refusal: true }) = &**link.health.load() {
                return Err(format!("{link} refuses this server: {message}"));
            }
        }
        for position in 0..self.versions.len() {
            self.with_versions(position, |versions, peers| {
                if versions.latest().is_none() {
                    return Err("waiting for a checkpoint");
                }
                match self.has_polled_all() && versions.has_joined(peers, Instant::now()) {
                    true => Ok(()),
                    false => Err("waiting to have the same version as the peers"),
                }
            })?;
        }
        // A server that started before its peers may yet be refused by them.
        self.has_joined.store(server.has_all_models(), Ordering::Relaxed);
        Ok(())
    }

    fn check_caller(&self, caller: &Caller) -> Result<()> {
        match caller.mismatch(&self.peers.identity, self.placement().member()) {
            Some(problem) => Err(Error::new(StatusCode::CONFLICT, problem)),
            None => Ok(()),
        }
    }

    fn status(&self, request: &StatusRequest) -> Result<Status> {
        self.check_caller(&request.caller)?;
        let health = self.peers.links[request.caller.from as usize].health.load_full();
        Ok(Status {
            reaches_caller: matches!(*health, Health::Live(_)),
            models: self.versions.iter().map(|versions| versions.lock().report()).collect(),
            catalog: self.catalog_status(),
        })
    }

    async fn rows(&self, request: RowsRequest) -> Result<RowsResponse> {
        self.check_caller(&request.caller)?;
        let versions = self.versions.get(request.model as usize);
        let model = versions.and_then(|versions| versions.lock().get(&request.version).cloned());
        let model = model.or_else(|| self.editions.model(request.model as usize, &request.version));
        let model = model.ok_or_else(|| {
            let message = format!("it does not have version {}", quote(&request.version));
            Error::new(StatusCode::SERVICE_UNAVAILABLE, message)
        })?;
        let wanted = Vec::from_iter(request.tables.into_iter().map(TableKeys::from));
        let layouts = model.table_layouts();
        let mut bytes = 0;
        for TableKeys { table, keys } in &wanted {
            let layout = layouts.get(*table);
            let layout =
                layout.ok_or_else(|| Error::invalid(format!("there is no table {table}")))?;
            bytes += keys.len() * call_bytes(layout.dim);
        }
        if bytes > CALL_BYTES_MAX || wanted.len() > layouts.len() {
            return Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, "the call has too many keys"));
        }
        let rows = model.read_rows(&wanted).await?;
        Ok(RowsResponse { tables: rows.into_iter().map(Into::into).collect() })
    }
}

/// Starts to poll each peer, if the server is in a group.
pub(crate) fn start(server: &Arc<Server>) {
    for link in server.group.iter().flat_map(|group| group.peers.others()) {
        let polling = Box::pin(poll(server.clone(), link.member));
        let stopping = server.node.shutdown.token();
        server.node.shutdown.spawn_critical("peer", async move {
            stopping.run_until_cancelled(polling).await;
            Ok(())
        });
    }
}

async fn poll(server: Arc<Server>, member: u32) {
    let Some(group) = &server.group else { return };
    let link = &group.peers.links[member as usize];
    let request = Bytes::from(StatusRequest { caller: group.peers.caller(member) }.encode_to_vec());
    loop {
        let answer =
            timeout(POLL_TIMEOUT, link.call::<Status>(STATUS_ROUTE, request.clone())).await;
        let answer = answer.unwrap_or_else(|_| Err(Failure::new("timed out")));
        let failure = answer.as_ref().err().cloned();
        let before = link.set_health(answer.map_or_else(Health::Failed, Health::Live));
        match (&*before, failure) {
            (Health::Live(_), None) => {}
            (_, None) => info!("{link} answers"),
            (Health::Failed(known), Some(failure)) if *known == failure => {}
            (_, Some(Failure { message, is_refusal: true })) => {
                warn!("{link} refuses this server: {message}");
            }
            (_, Some(Failure { message, .. })) => warn!("{link} does not answer: {message}"),
        }
        group.step(&server);
        sleep(Duration::from_millis(server.config.poll_ms.min(POLL_MS_MAX))).await;
    }
}

/// Answers a peer's request to one of the routes in [`messages`].
pub(crate) async fn answer(server: &Server, route: &str, body: Incoming) -> Result<Reply> {
    // The limits for clients do not apply, so that a full queue here fails no request elsewhere.
    let limit = Duration::from_millis(server.config.read_timeout_ms);
    let body = timeout(limit, Limited::new(body, MESSAGE_BYTES_MAX).collect()).await;
    let body = body.map_err(|_| Error::new(StatusCode::REQUEST_TIMEOUT, "the body is late"))?;
    let body = body.map_err(|error| Error::invalid(format!("cannot read the body: {error}")))?;
    let group = server.group.as_ref();
    let group = group.ok_or_else(|| Error::not_found("it is in no group; give it --peers"))?;
    let response = match route {
        STATUS_ROUTE => group.status(&decode(body.to_bytes())?)?.encode_to_vec(),
        SEARCH_ROUTE => group.search(decode(body.to_bytes())?).await?.encode_to_vec(),
        _ => group.rows(decode(body.to_bytes())?).await?.encode_to_vec(),
    };
    Ok(transport::reply("application/x-protobuf", response))
}

fn decode<T: Message + Default>(body: Bytes) -> Result<T> {
    T::decode(body).map_err(|error| Error::invalid(error.to_string()))
}
