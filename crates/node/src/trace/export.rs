//! Reads the `OTEL_*` variables, and sends the process's spans to a collector in the background.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use arc_swap::ArcSwapOption;
use opentelemetry::trace::{SpanBuilder, TracerProvider as _};
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{Protocol, WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::resource::{EnvResourceDetector, TelemetryResourceDetector};
use opentelemetry_sdk::trace::{
    IdGenerator as _, RandomIdGenerator, Sampler, SdkTracer, SdkTracerProvider, Span, SpanData,
    SpanExporter,
};
use parking_lot::Mutex;
use tracing::warn;

/// The fraction of training steps and inference requests that are traced by default.
const RATIO_DEFAULT: f64 = 0.01;
/// Time that [`flush`] waits for the collector.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// Replaces [`FLUSH_TIMEOUT`] if the last export failed.
const FAILING_FLUSH_TIMEOUT: Duration = Duration::from_millis(100);
/// Minimum time between two warnings about failed exports.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

static TRACES: ArcSwapOption<Traces> = ArcSwapOption::const_empty();
/// The ID of the process that called [`init`]. A forked child has none of its parent's threads.
static OWNER: Mutex<u32> = Mutex::new(0);
/// True if the last export failed or timed out.
static FAILING: AtomicBool = AtomicBool::new(false);

struct Traces {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
    ratio: Option<f64>,
}

/// Starts exporting spans if `endpoint` or the `OTEL_*` variables name a collector. Only the first
/// call in a process has an effect.
///
/// `service` and `instance` are the defaults of `service.name` and `service.instance.id`. Without
/// `instance`, it is `HOST:PID`. Invalid settings are logged, and leave tracing off.
pub fn init(service: &'static str, instance: Option<&str>, endpoint: Option<&str>) {
    let mut owner = OWNER.lock();
    if std::mem::replace(&mut *owner, std::process::id()) == std::process::id() {
        return;
    }
    let traces = Settings::new(endpoint, variable).and_then(|settings| {
        let Some(settings) = settings else { return Ok(None) };
        // The clients block while they are built, which an async caller must not do.
        let exporter = std::thread::scope(|scope| scope.spawn(|| Exporter::new(&settings)).join());
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(exporter.ok().context("the exporter panicked")??)
            .with_sampler(Sampler::ParentBased(Box::new(Sampler::AlwaysOn)))
            .with_resource(resource(service, instance))
            .build();
        let tracer = provider.tracer("downpour");
        Ok(Some(Arc::new(Traces { provider, tracer, ratio: settings.ratio })))
    });
    let traces = traces.unwrap_or_else(|error| {
        warn!("tracing is off: {error:#}");
        None
    });
    // Dropping the exporter of a parent process would wait for its thread.
    std::mem::forget(TRACES.swap(traces));
}

/// Returns true if this process exports spans.
#[must_use]
pub fn is_enabled() -> bool {
    TRACES.load().is_some()
}

/// Exports the spans that have ended. Blocks for at most 3 seconds, or for 0.1 seconds if the
/// collector is known to be unreachable.
pub fn flush() {
    let Some(traces) = TRACES.load_full() else { return };
    let failing = FAILING.load(Ordering::Relaxed);
    let (done, flushed) = mpsc::channel();
    // The SDK's own timeout cannot be changed.
    _ = std::thread::Builder::new().spawn(move || done.send(traces.provider.force_flush()));
    let timeout = if failing { FAILING_FLUSH_TIMEOUT } else { FLUSH_TIMEOUT };
    if flushed.recv_timeout(timeout).is_err() && !FAILING.swap(true, Ordering::Relaxed) {
        warn!("the trace collector did not respond within {timeout:?}; spans may be lost");
    }
}

pub(super) fn start(builder: SpanBuilder, parent: &Context) -> Option<Span> {
    TRACES.load().as_ref().map(|traces| builder.start_with_context(&traces.tracer, parent))
}

fn ratio() -> Option<f64> {
    TRACES.load().as_ref()?.ratio
}

pub(super) fn starts_traces() -> bool {
    ratio().is_some()
}

/// Returns true with the probability of the sampling ratio.
pub(super) fn sample() -> bool {
    ratio().is_some_and(|ratio| {
        let random = u64::from_le_bytes(RandomIdGenerator::default().new_span_id().to_bytes());
        ((random >> 11) as f64) < ratio * (1u64 << 53) as f64
    })
}

/// Returns the value of an environment variable. An empty one counts as unset.
fn variable(name: &str) -> Option<String> {
    Some(std::env::var(name).ok()?.trim().to_owned()).filter(|value| !value.is_empty())
}

fn resource(service: &'static str, instance: Option<&str>) -> Resource {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let instance = instance.map_or_else(|| format!("{host}:{}", std::process::id()), Into::into);
    Resource::builder_empty()
        .with_service_name(service)
        .with_attributes([
            KeyValue::new("service.instance.id", instance),
            KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
            KeyValue::new("host.name", host),
            KeyValue::new("process.pid", i64::from(std::process::id())),
        ])
        .with_detector(Box::new(TelemetryResourceDetector))
        .with_detector(Box::new(EnvResourceDetector::new()))
        .with_attributes(
            variable("OTEL_SERVICE_NAME").map(|name| KeyValue::new("service.name", name)),
        )
        .build()
}

/// The settings that the OpenTelemetry SDK does not read itself, or has other defaults for.
#[derive(Debug, PartialEq)]
struct Settings {
    /// Overrides the endpoint variables.
    endpoint: Option<String>,
    /// The protocols to try, in order.
    protocols: Vec<Protocol>,
    /// The sampling ratio. `None` if this process only continues the traces of its callers.
    ratio: Option<f64>,
}

impl Settings {
    /// Returns `None` if tracing is off.
    fn new(
        endpoint: Option<&str>,
        variable: impl Fn(&str) -> Option<String>,
    ) -> anyhow::Result<Option<Self>> {
        let word = |name: &str| variable(name).map(|value| value.to_ascii_lowercase());
        let otlp = |name: &str| {
            word(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"))
                .or_else(|| word(&format!("OTEL_EXPORTER_OTLP_{name}")))
        };
        let exports = match word("OTEL_TRACES_EXPORTER") {
            Some(names) => names.split(',').any(|name| name.trim() == "otlp"),
            None => endpoint.is_some() || otlp("ENDPOINT").is_some(),
        };
        if !exports || word("OTEL_SDK_DISABLED").is_some_and(|value| value == "true") {
            return Ok(None);
        }
        let argument = |default: f64| {
            let Some(text) = word("OTEL_TRACES_SAMPLER_ARG") else { return Ok(default) };
            let ratio = text.parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
            ratio.with_context(|| {
                format!("OTEL_TRACES_SAMPLER_ARG must be a number from 0 to 1, not {text:?}")
            })
        };
        let ratio = match word("OTEL_TRACES_SAMPLER").as_deref() {
            None => Some(argument(RATIO_DEFAULT)?),
            Some("traceidratio" | "parentbased_traceidratio") => Some(argument(1.0)?),
            Some("always_on" | "parentbased_always_on") => Some(1.0),
            Some("parentbased_always_off") => None,
            Some("always_off") => return Ok(None),
            Some(other) => bail!(
                "OTEL_TRACES_SAMPLER must be always_on, always_off or traceidratio, each with an \
                 optional parentbased_ prefix, not {other:?}"
            ),
        };
        let has_grpc_port = otlp("ENDPOINT").is_some_and(|url| url.contains(":4317"));
        let protocols = match otlp("PROTOCOL").as_deref() {
            Some("grpc") => vec![Protocol::Grpc],
            Some("http/protobuf") => vec![Protocol::HttpBinary],
            Some(other) => {
                bail!("OTEL_EXPORTER_OTLP_PROTOCOL must be grpc or http/protobuf, not {other:?}")
            }
            // The SDKs of other languages disagree on the default, so users expect either.
            None if endpoint.is_some() || has_grpc_port => {
                vec![Protocol::Grpc, Protocol::HttpBinary]
            }
            None => vec![Protocol::HttpBinary, Protocol::Grpc],
        };
        Ok(Some(Self { endpoint: endpoint.map(Into::into), protocols, ratio }))
    }

    fn client(&self, protocol: Protocol) -> anyhow::Result<opentelemetry_otlp::SpanExporter> {
        // The SDK reads the variables if the endpoint is empty.
        let builder = opentelemetry_otlp::SpanExporter::builder;
        if protocol == Protocol::Grpc {
            // The connection has its own thread, which outlives the runtimes of the program.
            let mut runtime = tokio::runtime::Builder::new_multi_thread();
            runtime.worker_threads(1).thread_name("downpour-traces").enable_all();
            let _inside = Box::leak(Box::new(runtime.build()?)).enter();
            let endpoint = self.endpoint.clone().unwrap_or_default();
            return builder().with_tonic().with_endpoint(endpoint).build().context(
                "gRPC needs an http:// endpoint; for https://, set \
                 OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf",
            );
        }
        downpour_platform::install_crypto_provider();
        let url = self.endpoint.as_ref().map_or_else(String::new, |base| {
            format!("{}/v1/traces", base.trim_end_matches('/').trim_end_matches("/v1/traces"))
        });
        let http = || builder().with_http().with_protocol(protocol).with_endpoint(&url);
        http().build().or_else(|_| {
            // The default client needs CA certificates, even for http://.
            let client = reqwest::blocking::Client::builder().tls_certs_only([]).build()?;
            Ok(http().with_http_client(client).build()?)
        })
    }
}

/// Sends spans with the first protocol that works, and limits the warnings about failures.
#[derive(Debug)]
struct Exporter {
    clients: Vec<(Protocol, opentelemetry_otlp::SpanExporter)>,
    /// Index of the client that has succeeded. Out of range until one has.
    working: AtomicUsize,
    warned: Mutex<Option<Instant>>,
}

impl Exporter {
    fn new(settings: &Settings) -> anyhow::Result<Self> {
        let mut clients = Vec::new();
        let mut errors = Vec::new();
        for &protocol in &settings.protocols {
            match settings.client(protocol) {
                Ok(client) => clients.push((protocol, client)),
                Err(error) => errors.push(format!("{error:#}")),
            }
        }
        if clients.is_empty() {
            bail!(errors.join("; "));
        }
        Ok(Self { clients, working: AtomicUsize::new(usize::MAX), warned: Mutex::default() })
    }
}

impl SpanExporter for Exporter {
    async fn export(&self, mut batch: Vec<SpanData>) -> OTelSdkResult {
        let working = self.working.load(Ordering::Relaxed);
        let tried =
            if working < self.clients.len() { working..working + 1 } else { 0..self.clients.len() };
        let mut errors = Vec::new();
        for index in tried.clone() {
            let (protocol, client) = &self.clients[index];
            let is_last = index + 1 == tried.end;
            let spans = if is_last { std::mem::take(&mut batch) } else { batch.clone() };
            let Err(error) = client.export(spans).await else {
                self.working.store(index, Ordering::Relaxed);
                FAILING.store(false, Ordering::Relaxed);
                return Ok(());
            };
            let protocol = if *protocol == Protocol::Grpc { "grpc" } else { "http/protobuf" };
            errors.push(format!("{protocol}: {error}"));
        }
        FAILING.store(true, Ordering::Relaxed);
        let mut warned = self.warned.lock();
        if warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned = Some(Instant::now());
            warn!(
                error = errors.join("; "),
                "cannot export traces; check the collector and OTEL_EXPORTER_OTLP_ENDPOINT"
            );
        }
        // The SDK would log an error for every batch.
        Ok(())
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.clients.iter_mut().for_each(|(_, client)| client.set_resource(resource));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENDPOINT: &str = "EXPORTER_OTLP_ENDPOINT=http://collector:4318";

    /// Parses `NAME=VALUE` pairs whose names lack the `OTEL_` prefix.
    fn settings(flag: Option<&str>, variables: &str) -> anyhow::Result<Option<Settings>> {
        Settings::new(flag, |name| {
            let mut pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
            pairs.find(|(key, _)| name == format!("OTEL_{key}")).map(|(_, value)| value.into())
        })
    }

    #[test]
    fn tracing_needs_a_collector_and_can_be_turned_off() {
        let is_on = |flag, variables: &str| settings(flag, variables).unwrap().is_some();
        assert!(!is_on(None, "TRACES_SAMPLER=always_on"));
        for on in [ENDPOINT, "EXPORTER_OTLP_TRACES_ENDPOINT=http://a/b", "TRACES_EXPORTER=otlp"] {
            assert!(is_on(None, on), "{on}");
        }
        assert!(is_on(Some("http://a"), "SDK_DISABLED=false"));
        for off in ["SDK_DISABLED=TRUE", "TRACES_EXPORTER=none", "TRACES_SAMPLER=always_off"] {
            assert!(!is_on(Some("http://a"), &format!("{ENDPOINT} {off}")), "{off}");
        }
    }

    #[test]
    fn sampler_variables_set_the_ratio() {
        let ratio = |variables: &str| {
            settings(None, &format!("{ENDPOINT} {variables}"))
                .map(|settings| settings.unwrap().ratio)
                .ok()
        };
        assert_eq!(ratio(""), Some(Some(0.01)));
        assert_eq!(ratio("TRACES_SAMPLER_ARG=0"), Some(Some(0.0)));
        assert_eq!(ratio("TRACES_SAMPLER=traceidratio TRACES_SAMPLER_ARG=0.5"), Some(Some(0.5)));
        assert_eq!(ratio("TRACES_SAMPLER=always_on TRACES_SAMPLER_ARG=0.5"), Some(Some(1.0)));
        assert_eq!(ratio("TRACES_SAMPLER=parentbased_always_off"), Some(None));
        for invalid in ["TRACES_SAMPLER=xray", "TRACES_SAMPLER_ARG=5", "TRACES_SAMPLER_ARG=NaN"] {
            assert_eq!(ratio(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn both_protocols_are_tried_unless_one_is_set() {
        use Protocol::{Grpc, HttpBinary};
        let protocols = |flag, variables| settings(flag, variables).unwrap().unwrap().protocols;
        assert_eq!(protocols(None, ENDPOINT), [HttpBinary, Grpc]);
        assert_eq!(protocols(None, "EXPORTER_OTLP_ENDPOINT=http://a:4317"), [Grpc, HttpBinary]);
        assert_eq!(protocols(Some("http://a"), ""), [Grpc, HttpBinary]);
        let both = "EXPORTER_OTLP_PROTOCOL=grpc EXPORTER_OTLP_TRACES_PROTOCOL=http/protobuf";
        assert_eq!(protocols(Some("http://a"), both), [HttpBinary]);
        assert!(settings(Some("http://a"), "EXPORTER_OTLP_PROTOCOL=http/json").is_err());
    }
}
