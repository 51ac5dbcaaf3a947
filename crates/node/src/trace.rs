//! Distributed traces (docs/operations/tracing.md).
//!
//! A trace starts at a sampled training step or request, or at a rare operation such as a
//! checkpoint. Every other span needs a parent, so periodic calls are never traced. Between tasks
//! and processes, the parent is passed explicitly as a W3C `traceparent`, which is empty if the
//! work is not traced.
//!
//! Nothing is recorded until [`init`] finds a collector.

mod export;
mod grpc;

use std::collections::HashMap;
use std::fmt::Display;
use std::ops::Range;
use std::time::SystemTime;

use bytes::Bytes;
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{Span as _, SpanBuilder, SpanKind, Status, TraceContextExt as _};
use opentelemetry::{Array, Context, KeyValue, Value};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use parking_lot::Mutex;
use tonic::codegen::http::HeaderMap;

pub use export::{flush, init, is_enabled};
pub use grpc::GrpcLayer;

/// The name of the W3C header.
const TRACEPARENT: &str = "traceparent";
/// Longer values are ignored. The current version of the header has 55 bytes.
const TRACEPARENT_BYTES_MAX: usize = 256;

/// A span, which ends when it is dropped.
///
/// The default span is not recorded, and neither are its children. Its methods do not allocate or
/// read the clock.
#[derive(Debug, Default)]
pub struct Span(Option<Box<Mutex<opentelemetry_sdk::trace::Span>>>);

impl Span {
    /// Starts a trace of frequent work, with the probability that the sampler sets.
    #[must_use]
    pub fn sampled(name: &'static str, start: SystemTime) -> Self {
        if export::sample() { Self::operation(name, start) } else { Self::default() }
    }

    /// Starts a trace of a rare operation, regardless of the sampling ratio.
    #[must_use]
    pub fn operation(name: &'static str, start: SystemTime) -> Self {
        if !export::starts_traces() {
            return Self::default();
        }
        Self::start(SpanBuilder::from_name(name).with_start_time(start), &Context::new())
    }

    /// Continues a trace in this process. A malformed `traceparent` is ignored.
    #[must_use]
    pub fn internal(traceparent: &[u8], name: &'static str) -> Self {
        Self::under(traceparent, name, SpanKind::Internal)
    }

    /// Like [`Span::internal`], for a call to another process.
    #[must_use]
    pub fn client(traceparent: &[u8], name: &'static str) -> Self {
        Self::under(traceparent, name, SpanKind::Client)
    }

    /// Like [`Span::internal`], for a call from another process.
    #[must_use]
    pub fn server(traceparent: &[u8], name: &str) -> Self {
        Self::under(traceparent, name, SpanKind::Server)
    }

    /// Starts the span of a request from outside the cluster. Follows the caller's decision if the
    /// headers have one, and samples otherwise.
    #[must_use]
    pub fn request(headers: &HeaderMap, name: &str) -> Self {
        let builder = || SpanBuilder::from_name(name.to_owned()).with_kind(SpanKind::Server);
        match headers.get(TRACEPARENT).and_then(|value| parse(value.as_bytes())) {
            Some(parent) => Self::start(builder(), &parent),
            None if export::sample() => Self::start(builder(), &Context::new()),
            None => Self::default(),
        }
    }

    /// Starts a child of this span.
    #[must_use]
    pub fn child(&self, name: &'static str) -> Self {
        Self::internal(&self.traceparent(), name)
    }

    /// Records a child that has already ended.
    pub fn past_child(&self, name: &'static str, time: Range<SystemTime>) {
        let Some(parent) = parse(&self.traceparent()) else { return };
        let child = Self::start(SpanBuilder::from_name(name).with_start_time(time.start), &parent);
        child.with(|span| span.end_with_timestamp(time.end.max(time.start)));
    }

    fn under(traceparent: &[u8], name: &str, kind: SpanKind) -> Self {
        parse(traceparent).map_or_else(Self::default, |parent| {
            Self::start(SpanBuilder::from_name(name.to_owned()).with_kind(kind), &parent)
        })
    }

    fn start(builder: SpanBuilder, parent: &Context) -> Self {
        let span = export::start(builder, parent).filter(|span| span.span_context().is_sampled());
        Self(span.map(|span| Box::new(Mutex::new(span))))
    }

    fn with(&self, change: impl FnOnce(&mut opentelemetry_sdk::trace::Span)) -> &Self {
        if let Some(span) = &self.0 {
            change(&mut span.lock());
        }
        self
    }

    /// Returns true if the span is exported. Check this before computing a costly attribute.
    #[must_use]
    pub fn is_recorded(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the value that makes this span the parent of others. It is empty unless the span is
    /// recorded.
    #[must_use]
    pub fn traceparent(&self) -> Bytes {
        self.0.as_ref().map_or_else(Bytes::new, |span| {
            let span = span.lock();
            let ids = span.span_context();
            format!("00-{}-{}-01", ids.trace_id(), ids.span_id()).into()
        })
    }

    /// Returns a gRPC request that continues this trace at a server with a [`GrpcLayer`].
    pub fn grpc<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if self.is_recorded()
            && let Ok(value) = self.traceparent().try_into()
        {
            request.metadata_mut().insert(TRACEPARENT, value);
        }
        request
    }

    /// Sets a string attribute.
    pub fn text(&self, key: &'static str, value: impl Display) -> &Self {
        self.with(|span| span.set_attribute(KeyValue::new(key, value.to_string())))
    }

    /// Sets an integer attribute. OTLP integers are signed, so larger values saturate.
    pub fn int(&self, key: &'static str, value: impl TryInto<i64>) -> &Self {
        self.with(|span| {
            span.set_attribute(KeyValue::new(key, value.try_into().unwrap_or(i64::MAX)));
        })
    }

    /// Sets the attribute that lists shards.
    pub fn shards(&self, shards: impl IntoIterator<Item = u32>) -> &Self {
        self.with(|span| {
            let shards = Array::I64(shards.into_iter().map(i64::from).collect());
            span.set_attribute(KeyValue::new("downpour.shards", Value::Array(shards)));
        })
    }

    /// Sets the status to an error.
    pub fn fail(&self, error: impl Display) {
        self.with(|span| span.set_status(Status::error(format!("{error:#}"))));
    }

    /// Sets the status to an error if `result` is one, and returns `result`.
    ///
    /// # Errors
    /// Returns the error of `result`.
    pub fn check<T, E: Display>(&self, result: Result<T, E>) -> Result<T, E> {
        result.inspect_err(|error| self.fail(error))
    }
}

/// Parses a `traceparent`. Returns `None` if it is empty or malformed.
fn parse(traceparent: &[u8]) -> Option<Context> {
    if traceparent.is_empty() || traceparent.len() > TRACEPARENT_BYTES_MAX {
        return None;
    }
    let value = std::str::from_utf8(traceparent).ok()?;
    let headers = HashMap::from([(TRACEPARENT.to_owned(), value.to_owned())]);
    let context = TraceContextPropagator::new().extract_with_context(&Context::new(), &headers);
    context.has_active_span().then_some(context)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_traceparent_is_ignored() {
        let valid = "00-0123456789abcdef0123456789abcdef-fedcba9876543210-01";
        let is_sampled =
            |text: &[u8]| parse(text).map(|parent| parent.span().span_context().is_sampled());
        assert_eq!(is_sampled(valid.as_bytes()), Some(true));
        assert_eq!(is_sampled(valid.replace("10-01", "10-00").as_bytes()), Some(false));
        let zero_parent = valid.replace("fedcba9876543210", "0000000000000000");
        let long = format!("01{}-{}", &valid[2..], "a".repeat(TRACEPARENT_BYTES_MAX));
        for malformed in ["", "00", "é-é-é-é", &valid[..52], &zero_parent, &long] {
            assert_eq!(is_sampled(malformed.as_bytes()), None, "{malformed}");
        }
        assert_eq!(is_sampled(&[0xff; 55]), None);
    }

    #[test]
    fn unrecorded_span_adds_nothing_to_requests() {
        let span = Span::default().child("child");
        assert!(span.traceparent().is_empty() && span.grpc(()).metadata().is_empty());
    }
}
