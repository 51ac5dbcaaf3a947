//! Options shared by all server binaries.

use clap::ArgAction;
use serde::{Deserialize, Serialize};

use super::Problem;

/// Options shared by all server binaries. Each binary flattens them into its own options.
#[derive(Clone, Debug, clap::Args, Serialize, Deserialize)]
#[serde(default)]
pub struct Common {
    /// Address to serve gRPC on; port 0 picks a free port
    #[arg(long, value_name = "HOST:PORT")]
    pub listen: String,
    /// Address that other processes use to reach this one (default: the listen address)
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Address to serve /metrics, /healthz and /readyz on (default: disabled)
    #[arg(long, value_name = "HOST:PORT")]
    pub http: Option<String>,
    /// Allow listening on non-loopback addresses, although traffic is neither encrypted nor
    /// authenticated
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        action = ArgAction::Set,
        value_name = "BOOL"
    )]
    pub insecure: bool,
    /// Log level, or filter directives such as `info,downpour_ps=debug`
    #[arg(long, value_name = "FILTER")]
    pub log_level: String,
    /// Format of the log on stderr
    #[arg(long, value_enum, value_name = "FORMAT")]
    pub log_format: LogFormat,
    /// OTLP collector to export traces to, for example http://127.0.0.1:4317 (default: the value
    /// of OTEL_EXPORTER_OTLP_ENDPOINT, or no tracing)
    #[arg(long, value_name = "URL")]
    pub otlp_endpoint: Option<String>,
    /// Grace period for tasks to finish after SIGTERM, in milliseconds
    #[arg(long, value_name = "MS")]
    pub shutdown_ms: u64,
    /// Ignore signals, and stop at the first line or the end of stdin. The line `save` acts as
    /// SIGTERM does. psctl uses this to stop its processes in order
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        action = ArgAction::Set,
        value_name = "BOOL"
    )]
    pub supervised: bool,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

impl Default for Common {
    fn default() -> Self {
        Self {
            listen: "127.0.0.1:0".into(),
            advertise: None,
            http: None,
            insecure: false,
            log_level: "info".into(),
            log_format: LogFormat::Text,
            otlp_endpoint: None,
            shutdown_ms: 10_000,
            supervised: false,
        }
    }
}

impl Common {
    /// Returns the options for a process that may use mutual TLS. With it, `--listen` and `--http`
    /// need no `--insecure` to be reachable from other machines.
    #[must_use]
    pub fn with_tls(&self, has_tls: bool) -> Self {
        Self { insecure: self.insecure || has_tls, ..self.clone() }
    }

    /// Validates the options and returns all problems.
    pub fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        problems.extend(check_host_port("listen", &self.listen));
        problems.extend(
            self.advertise.as_deref().and_then(|address| check_host_port("advertise", address)),
        );
        problems.extend(self.http.as_deref().and_then(|address| check_host_port("http", address)));
        if let Err(error) = self.log_level.parse::<tracing_subscriber::EnvFilter>() {
            problems.push(Problem::new("log_level", format!("is not a valid log filter: {error}")));
        }
        // tidy: not a location: this is the address of a collector.
        if let Some(endpoint) = &self.otlp_endpoint
            && !(endpoint.starts_with("http://") || endpoint.starts_with("https://"))
        {
            problems.push(Problem::new(
                "otlp_endpoint",
                format!("must start with http:// or https://, not {endpoint:?}"),
            ));
        }
        problems
    }
}

/// Returns a problem unless `address` is `host:port`, where the host is a name, an IPv4 address or
/// a bracketed IPv6 address.
pub fn check_host_port(field: &'static str, address: &str) -> Option<Problem> {
    let well_formed = address.rsplit_once(':').is_some_and(|(host, port)| {
        let bracketed = host.starts_with('[') && host.ends_with(']');
        !host.is_empty() && (bracketed || !host.contains([':', '/'])) && port.parse::<u16>().is_ok()
    });
    (!well_formed).then(|| Problem::new(field, format!("must be host:port, not {address:?}")))
}
