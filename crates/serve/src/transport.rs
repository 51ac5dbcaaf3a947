//! What HTTP and gRPC requests have in common: reading the body, metrics and traces.

use std::time::{Duration, Instant};

use bytes::Bytes;
use downpour_node::trace::Span;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};

use crate::error::{Error, Result};
use crate::replies::{Reply, ReplyBody};
use crate::server::Server;

pub(crate) const MODEL_VERSION: HeaderName = HeaderName::from_static("downpour-model-version");

/// Time allowed for the start of a body that is known to be too large.
const OVERSIZED_TIMEOUT: Duration = Duration::from_millis(250);

/// Returns a body, and the error that ended it early, in which case the bytes are its start.
pub(crate) async fn read(server: &Server, mut body: Incoming) -> (Bytes, Result<()>) {
    let limit = server.config.request_bytes_max;
    let too_large = || {
        let message = format!("the request is larger than {limit} bytes (--request-bytes-max)");
        Error::new(StatusCode::PAYLOAD_TOO_LARGE, message)
    };
    let timeout = Duration::from_millis(server.config.read_timeout_ms);
    let oversized = body.size_hint().lower() > limit as u64;
    // Most bodies are one chunk, which needs no copy.
    let mut first = Bytes::new();
    let mut all = Vec::new();
    let chunks = async {
        let mut reserved = None;
        while !body.is_end_stream()
            && let Some(frame) = body.frame().await
        {
            let frame =
                frame.map_err(|error| Error::invalid(format!("cannot read the body: {error}")))?;
            let Ok(chunk) = frame.into_data() else { continue };
            if first.is_empty() {
                first = chunk;
            } else {
                if all.is_empty() {
                    all.extend_from_slice(&first);
                }
                all.extend_from_slice(&chunk);
            }
            let length = all.len().max(first.len());
            if length > limit {
                return Err(too_large());
            }
            if !body.is_end_stream() {
                drop(reserved.take());
                reserved = Some(server.queue.reserve_bytes(length)?);
            }
        }
        Ok(())
    };
    let result = match oversized {
        true => {
            _ = tokio::time::timeout(OVERSIZED_TIMEOUT, chunks).await;
            Err(too_large())
        }
        false => tokio::time::timeout(timeout, chunks).await.unwrap_or_else(|_| {
            let message = format!("the body did not arrive within {timeout:?} (--read-timeout-ms)");
            Err(Error::new(StatusCode::REQUEST_TIMEOUT, message))
        }),
    };
    if result.as_ref().is_err_and(|error| error.status != StatusCode::REQUEST_TIMEOUT) {
        discard(server, body);
    }
    (if all.is_empty() { first } else { all.into() }, result)
}

/// Reads a body in the background, because most clients send all of it before they read a response.
pub(crate) fn discard(server: &Server, mut body: Incoming) {
    let timeout = Duration::from_millis(server.config.read_timeout_ms);
    let discard = async move { while let Some(Ok(_)) = body.frame().await {} };
    tokio::spawn(tokio::time::timeout(timeout, discard));
}

/// Measures one inference request.
pub(crate) struct Call {
    protocol: &'static str,
    start: Instant,
    pub(crate) span: Span,
}

impl Call {
    /// `name` is the name of the span.
    pub(crate) fn start(protocol: &'static str, name: &str, head: &Parts) -> Self {
        Self { protocol, start: Instant::now(), span: Span::request(&head.headers, name) }
    }

    pub(crate) fn finish(self, server: &Server, error: Option<&Error>) {
        let status = error.map_or(StatusCode::OK, |error| error.status);
        server.metrics.requests.with_label_values(&[self.protocol, status.as_str()]).inc();
        if error.is_none() {
            let latency = server.metrics.latency.with_label_values(&[self.protocol]);
            latency.observe(self.start.elapsed().as_secs_f64());
        }
        self.span.int("status", status.as_u16());
        if let Some(error) = error {
            self.span.fail(&error.message);
        }
    }
}

pub(crate) fn reply(content_type: &'static str, body: impl Into<Bytes>) -> Reply {
    let mut response = Response::new(ReplyBody::new(body.into()));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

pub(crate) fn json_reply(status: StatusCode, body: &serde_json::Value) -> Reply {
    let mut response = reply("application/json", body.to_string());
    *response.status_mut() = status;
    response
}

pub(crate) fn error_reply(error: &Error) -> Reply {
    let mut response = json_reply(error.status, &serde_json::json!({"error": error.message}));
    if error.status == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    if error.status == StatusCode::TOO_MANY_REQUESTS {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}
