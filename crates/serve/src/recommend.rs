//! The route `recommend`. Its requests have a queue and threads of their own, so that scoring
//! requests never wait for a search.

use std::sync::Arc;
use std::time::Instant;

use downpour_predict::recommend::{Index, Request};
use http::StatusCode;
use hyper::body::Incoming;
use serde_json::Value;

use crate::error::{Error, Result, quote};
use crate::replies::Reply;
use crate::server::{Indexes, Server, not_in_service};
use crate::transport;

/// The most requests in one body.
const BATCH_MAX: usize = 256;
/// The most items that the requests of one body may ask for.
const BATCH_ITEMS_MAX: usize = 256_000;

pub(crate) async fn handle(
    server: &Arc<Server>,
    name: &str,
    version: &str,
    body: Incoming,
) -> Result<Reply> {
    let start = Instant::now();
    let result = queue(server, name.into(), version.into(), body).await;
    let status = result.as_ref().map_or_else(|error| error.status, Reply::status);
    server.metrics.recommend_requests.with_label_values(&[status.as_str()]).inc();
    if result.is_ok() {
        server.metrics.recommend_latency.observe(start.elapsed().as_secs_f64());
    }
    result
}

async fn queue(
    server: &Arc<Server>,
    name: String,
    version: String,
    body: Incoming,
) -> Result<Reply> {
    let (body, received) = transport::read(server, body).await;
    received?;
    server.search_backlog.admit()?;
    let _places = server.search_queue.reserve(body.len())?;
    let search = server.search_backlog.wait_for(async {
        let thread = server.search_threads.clone().acquire_owned().await;
        let server = server.clone();
        let search = move || {
            let _thread = thread;
            answer(&server, &name, &version, &body)
        };
        tokio::task::spawn_blocking(search).await
    });
    let failed = |_| Error::internal("the search failed; see the server's log");
    server.replies.hold(search.await.map_err(failed)??)
}

fn answer(server: &Server, name: &str, version: &str, body: &[u8]) -> Result<Reply> {
    // The indexes are loaded after the wait, so no result has an item that was deleted before.
    let indexes = server.indexes.load_full();
    let index = find(server, &indexes, name)?;
    if !version.is_empty() && version != index.model().version() {
        return Err(not_in_service(version, index.model().version()));
    }
    let json: Value = serde_json::from_slice(crate::json::without_mark(body))
        .map_err(|error| Error::invalid(format!("invalid JSON: {error}")))?;
    let is_batch = json.is_array();
    let batch = if let Value::Array(batch) = json { batch } else { vec![json] };
    if batch.len() > BATCH_MAX {
        let message = format!("the batch has more than {BATCH_MAX} requests; split it");
        return Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, message));
    }
    let mut requests = Vec::new();
    for (position, json) in batch.into_iter().enumerate() {
        let request = Request::parse(json)
            .map_err(|error| if is_batch { error.in_request(position) } else { error })?;
        let listed = &server.config.attribute;
        if let Some(column) = request.attributes.iter().find(|column| !listed.contains(column)) {
            return Err(Error::invalid(format!(
                "attributes: this server does not return {}; list it with --attribute",
                quote(column)
            )));
        }
        let ranker =
            request.ranker.as_ref().map(|name| find(server, &indexes, name)).transpose()?;
        requests.push((request, ranker));
    }
    if requests.iter().map(|(request, _)| request.k()).sum::<usize>() > BATCH_ITEMS_MAX {
        let message = format!("the batch asks for more than {BATCH_ITEMS_MAX} items; split it");
        return Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, message));
    }
    let responses = index.recommend(&requests)?;
    for response in &responses {
        server.metrics.fallbacks.inc_by(response.fallback.is_some().into());
        server.metrics.unknown_candidates.inc_by(response.unknown.len() as u64);
    }
    let body = match is_batch {
        true => serde_json::to_vec(&responses),
        false => serde_json::to_vec(&responses.first()),
    };
    Ok(transport::reply("application/json", body.map_err(Error::internal)?))
}

fn find<'a>(server: &Server, indexes: &'a Indexes, name: &str) -> Result<&'a Index> {
    let index = indexes.get(server.position(name)?);
    let index =
        index.ok_or_else(|| Error::not_found("this server has no items; pass --catalog"))?;
    if let Some(index) = index {
        return Ok(index);
    }
    let state = match &server.group {
        // A model that is not in service has a better explanation.
        Some(group) => server.model(name, "").map(|_| group.catalog_obstacle())?,
        None => "waiting for a checkpoint that fits the catalog".into(),
    };
    Err(Error::new(StatusCode::SERVICE_UNAVAILABLE, format!("model {} is {state}", quote(name))))
}
