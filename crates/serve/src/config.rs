//! Configuration of `downpour-serve`.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use downpour_node::config::{Common, Options, Problem, check_host_port};
use downpour_node::metrics::Registry;
use downpour_predict::{Placement, channel};
use serde::{Deserialize, Serialize};

use crate::metrics::{Metrics, ModelMetrics};

const COPIES: u32 = 2;
const PEERS_MAX: usize = 1024;

const EXAMPLES: &str = "\
Examples:
  downpour-serve --model exports/ctr
  downpour-serve --model exports/ctr --follow s3://bucket/checkpoints --channel canary
  downpour-serve --model exports/retriever --model exports/ranker --catalog items.parquet
  downpour-serve --model s3://bucket/ctr --peers a:8080,b:8080,c:8080 --member 0
  curl http://127.0.0.1:8080/v2/models/ctr";

/// Serve exported models over HTTP and gRPC, with the Open Inference Protocol (KServe V2)
#[derive(Clone, Debug, Args, Serialize, Deserialize)]
#[serde(default)]
#[command(
    after_help = EXAMPLES,
    mut_arg("listen", |arg| arg.help("Address to serve HTTP and gRPC on; port 0 picks a free port")),
    mut_arg("advertise", |arg| arg.hide(true))
)]
pub(crate) struct Config {
    /// The export to serve: a folder or {s3,gs,az}://bucket/prefix. Repeat it for several models
    #[arg(long, value_name = "PATH")]
    #[serde(deserialize_with = "one_or_many")]
    pub(crate) model: Vec<String>,

    /// Name of each model in requests, in their order (default: the name of its job)
    #[arg(long, value_name = "NAME")]
    #[serde(deserialize_with = "one_or_many")]
    pub(crate) name: Vec<String>,

    /// The items to recommend: a file, folder, pattern or Delta table with a row for each. It is
    /// read again when it changes
    #[arg(long, value_name = "PATH")]
    #[serde(deserialize_with = "one_or_many")]
    pub(crate) catalog: Vec<String>,

    /// The catalog's column of IDs (default: item_id, item or id)
    #[arg(long, value_name = "COLUMN")]
    pub(crate) catalog_id: Option<String>,
    /// A column of the catalog that requests may ask for. Repeat it for several columns
    #[arg(long, value_name = "COLUMN")]
    #[serde(deserialize_with = "one_or_many")]
    pub(crate) attribute: Vec<String>,
    /// Checkpoint location (a directory or {s3,gs,az}://bucket/prefix) from which to apply each new
    /// checkpoint of the job
    #[arg(long, value_name = "LOCATION")]
    pub(crate) follow: Option<String>,
    /// The job that each model follows (default: the job of its export)
    #[arg(long, value_name = "NAME")]
    #[serde(deserialize_with = "one_or_many")]
    pub(crate) job: Vec<String>,
    /// With --follow, the channel that says which checkpoint to serve; see `psctl model`
    #[arg(long, value_name = "NAME")]
    pub(crate) channel: String,
    /// Time between two checks for a new checkpoint or catalog, in milliseconds
    #[arg(long, value_name = "MS")]
    pub(crate) poll_ms: u64,
    /// Directory for the tables of followed checkpoints (default: the temporary directory)
    #[arg(long, value_name = "DIR")]
    pub(crate) scratch_dir: Option<PathBuf>,
    /// Memory for the rows of all models. If their tables need more than three quarters of it, a
    /// quarter caches the frequent rows. In a group, up to a sixteenth caches the rows of peers
    /// (default: the memory of the container or machine)
    #[arg(long, value_name = "BYTES")]
    pub(crate) row_memory: Option<u64>,
    /// Addresses of all servers of a group that holds the models together, including this one. Give
    /// every server the same list
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    pub(crate) peers: Vec<String>,
    /// Position of this server in --peers, from 0
    #[arg(long, value_name = "N")]
    pub(crate) member: Option<u32>,
    /// Number of servers of --peers that hold each slice of the rows
    #[arg(long, value_name = "N")]
    pub(crate) copies: u32,
    /// Number of threads that score requests. As many again take recommendations and long requests
    #[arg(long, value_name = "N")]
    pub(crate) threads: usize,
    /// Number of rows at which a batch takes no more requests
    #[arg(long, value_name = "ROWS")]
    pub(crate) batch_rows: usize,
    /// Time that a batch waits for more requests, in milliseconds. With 0, it takes only those that
    /// are already waiting
    #[arg(long, value_name = "MS")]
    pub(crate) batch_delay_ms: u64,
    /// Longest expected wait of a new request, in milliseconds. Beyond it, requests get status 429
    #[arg(long, value_name = "MS")]
    pub(crate) queue_ms: u64,
    /// Maximum number of requests that are waiting to be scored. Further ones get status 429
    #[arg(long, value_name = "REQUESTS")]
    pub(crate) queue_size: usize,
    /// Maximum memory of the requests that are being received or are waiting, and as much again for
    /// unread replies. Further requests get status 429
    #[arg(long, value_name = "BYTES")]
    pub(crate) queue_bytes: usize,
    /// Maximum size of a request's body. Larger ones get status 413
    #[arg(long, value_name = "BYTES")]
    pub(crate) request_bytes_max: usize,
    /// Maximum number of rows in a request. Larger ones get status 413
    #[arg(long, value_name = "ROWS")]
    pub(crate) request_rows_max: usize,
    /// Maximum number of open connections. Further ones wait to be accepted
    #[arg(long, value_name = "N")]
    pub(crate) connections_max: usize,
    /// Time allowed for the first headers of a connection, for each body, and for a client to read
    /// more of its reply, in milliseconds
    #[arg(long, value_name = "MS")]
    pub(crate) read_timeout_ms: u64,
    /// Time that a connection stays open for the headers of a further request, in milliseconds
    #[arg(long, value_name = "MS")]
    pub(crate) idle_timeout_ms: u64,
    /// Time to keep serving after SIGTERM while readiness fails, so that load balancers can remove
    /// this server, in milliseconds
    #[arg(long, value_name = "MS")]
    pub(crate) drain_ms: u64,
    /// Period over which drift is measured, in milliseconds
    #[arg(long, value_name = "MS")]
    pub(crate) drift_period_ms: u64,
    /// PEM file with the certificate chain. Turns on TLS for --listen
    #[arg(long, value_name = "FILE")]
    pub(crate) tls_cert: Option<PathBuf>,
    /// PEM file with the private key of --tls-cert
    #[arg(long, value_name = "FILE")]
    pub(crate) tls_key: Option<PathBuf>,

    /// PEM file with certificate authorities. Clients must have a certificate from one of them
    #[arg(long, value_name = "FILE")]
    pub(crate) tls_client_ca: Option<PathBuf>,

    /// PEM file with the certificate authorities of the servers in --peers
    #[arg(long, value_name = "FILE")]
    pub(crate) tls_peer_ca: Option<PathBuf>,

    /// File with one bearer token per line. Requests other than health checks must have one. The
    /// servers of a group call each other with that of a line `peer TOKEN`. Repeat it for several
    /// files
    #[arg(long, value_name = "FILE")]
    #[serde(deserialize_with = "one_or_many")]
    pub(crate) token_file: Vec<String>,
    #[command(flatten)]
    #[serde(flatten)]
    pub(crate) common: Common,
}

fn one_or_many<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a string or a list of strings")]
    enum Texts {
        One(String),
        Many(Vec<String>),
    }
    Ok(match Texts::deserialize(from)? {
        Texts::One(text) => vec![text],
        Texts::Many(texts) => texts,
    })
}

impl Default for Config {
    fn default() -> Self {
        Self {
            model: Vec::new(),
            name: Vec::new(),
            catalog: Vec::new(),
            catalog_id: None,
            attribute: Vec::new(),
            follow: None,
            job: Vec::new(),
            channel: channel::LIVE.into(),
            poll_ms: 500,
            scratch_dir: None,
            row_memory: None,
            peers: Vec::new(),
            member: None,
            copies: COPIES,
            threads: std::thread::available_parallelism().map_or(1, usize::from),
            batch_rows: 256,
            batch_delay_ms: 0,
            queue_ms: 250,
            queue_size: 1024,
            queue_bytes: 256 << 20,
            request_bytes_max: 8 << 20,
            request_rows_max: 10_000,
            connections_max: 4096,
            read_timeout_ms: 10_000,
            idle_timeout_ms: 120_000,
            drain_ms: 0,
            drift_period_ms: 600_000,
            tls_cert: None,
            tls_key: None,
            tls_client_ca: None,
            tls_peer_ca: None,
            token_file: Vec::new(),
            common: Common { listen: "127.0.0.1:8080".into(), ..Common::default() },
        }
    }
}

impl Config {
    /// Returns this server's place in its group, if it is in one.
    pub(crate) fn placement(&self) -> Option<Placement> {
        Placement::new(self.peers.len() as u32, self.copies, self.member?)
    }

    fn group_problems(&self) -> Vec<Problem> {
        let servers = self.peers.len();
        let addresses = self.peers.iter();
        let mut problems =
            Vec::from_iter(addresses.filter_map(|address| check_host_port("peers", address)));
        let has_duplicate = BTreeSet::from_iter(&self.peers).len() < servers;
        let has_position = self.member.is_some_and(|member| (member as usize) < servers);
        let has_copies = (1..=servers).contains(&(self.copies as usize));
        let cert = self.tls_cert.is_some();
        let peer_ca = self.tls_peer_ca.is_some();
        let rules = match servers {
            0 => vec![
                (self.member.is_some(), "member", "needs --peers"),
                (self.copies != COPIES, "copies", "needs --peers"),
                (peer_ca, "tls_peer_ca", "needs --peers"),
            ],
            _ => vec![
                (servers > PEERS_MAX, "peers", "must have at most 1024 addresses"),
                (has_duplicate, "peers", "must not have an address twice"),
                (!has_position, "member", "must be this server's position in --peers, from 0"),
                (!has_copies, "copies", "must be from 1 to the number of --peers"),
                (cert && !peer_ca, "tls_peer_ca", "is required with --peers and --tls-cert"),
                (peer_ca && !cert, "tls_peer_ca", "needs --tls-cert"),
                (
                    self.tls_client_ca.is_some() && self.token_file.is_empty(),
                    "token_file",
                    "is required with --peers and --tls-client-ca, so that clients cannot read \
                     rows; put a line `peer TOKEN` in it",
                ),
            ],
        };
        for (wrong, field, problem) in rules {
            problems.extend(wrong.then(|| Problem::new(field, problem)));
        }
        problems
    }
}

impl Options for Config {
    const METRICS: Option<fn(&Registry)> =
        Some(|registry| drop((Metrics::new(registry), ModelMetrics::new(registry, None))));

    fn problems(&self) -> Vec<Problem> {
        const YEAR_MS: u64 = 365 * 86_400_000;
        let mut problems = self.common.problems();
        problems.extend(self.group_problems());
        let invalid = channel::parse_name(&self.channel).err();
        problems.extend(invalid.map(|problem| Problem::new("channel", problem)));
        let model = !self.model.is_empty();
        let count = if model { self.model.len() } else { self.job.len() };
        for (field, values) in [("name", &self.name), ("job", &self.job)] {
            if count > 0 && ![0, count].contains(&values.len()) {
                problems
                    .push(Problem::new(field, "must be given once for each model, or not at all"));
            }
        }
        let follow = self.follow.is_some();
        let cert = self.tls_cert.is_some();
        let key = self.tls_key.is_some();
        let too_small = self.queue_bytes < self.request_bytes_max;
        for (wrong, field, problem) in [
            (!model && !follow, "model", "is required, unless --follow is set"),
            (follow && !model && self.job.is_empty(), "job", "is required without --model"),
            (!follow && !self.job.is_empty(), "job", "needs --follow"),
            (!follow && self.channel != channel::LIVE, "channel", "needs --follow"),
            (self.catalog_id.is_some() && self.catalog.is_empty(), "catalog_id", "needs --catalog"),
            (self.tls_client_ca.is_some() && !cert, "tls_client_ca", "needs --tls-cert"),
            (self.name.iter().any(String::is_empty), "name", "must not be empty"),
            (cert && !key, "tls_key", "is required with --tls-cert"),
            (key && !cert, "tls_cert", "is required with --tls-key"),
            (too_small, "queue_bytes", "must be at least --request-bytes-max"),
        ] {
            problems.extend(wrong.then(|| Problem::new(field, problem)));
        }
        for (field, value, min, max) in [
            ("poll_ms", self.poll_ms, 1, YEAR_MS),
            ("threads", self.threads as u64, 1, 1024),
            ("batch_rows", self.batch_rows as u64, 1, 1 << 20),
            ("batch_delay_ms", self.batch_delay_ms, 0, YEAR_MS),
            ("queue_ms", self.queue_ms, 1, YEAR_MS),
            ("queue_size", self.queue_size as u64, 1, 1 << 20),
            ("queue_bytes", self.queue_bytes as u64, 1, 1 << 40),
            // Positions within a request are 32-bit numbers.
            ("request_bytes_max", self.request_bytes_max as u64, 1, 1 << 28),
            ("request_rows_max", self.request_rows_max as u64, 1, 1 << 24),
            ("connections_max", self.connections_max as u64, 1, 1 << 20),
            ("read_timeout_ms", self.read_timeout_ms, 1, YEAR_MS),
            ("idle_timeout_ms", self.idle_timeout_ms, 1, YEAR_MS),
            ("drain_ms", self.drain_ms, 0, YEAR_MS),
            ("drift_period_ms", self.drift_period_ms, 1, YEAR_MS),
        ] {
            if !(min..=max).contains(&value) {
                problems.push(Problem::new(field, format!("must be from {min} to {max}")));
            }
        }
        problems
    }
}
