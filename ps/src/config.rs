//! Configuration of `downpour-ps`.

use clap::Args;
use downpour_node::config::{Common, Options, Problem, check_host_port};
use downpour_node::metrics::Registry;
use downpour_threads::cores;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

use crate::metrics::ServerMetrics;
use crate::storage::memory::MARGIN_PER_THREAD_BYTES;

/// Lowest allowed memory limit. An empty server needs a few tens of MiB.
const MEMORY_LIMIT_MIN: u64 = 128 << 20;

const DATA_THREADS_MAX: usize = 1024;

/// Run a parameter server, which stores shards, applies pushes and serves pulls
#[derive(Clone, Debug, Args, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// Stable name of this server, unique in the cluster (on Kubernetes, the pod name)
    #[arg(long, value_name = "NAME")]
    pub name: String,
    /// Comma-separated addresses of one or more coordinators
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT,...")]
    pub coordinators: Vec<String>,
    /// Failure domain of this server. The replicas of a shard are spread across zones
    #[arg(long, value_name = "ZONE")]
    pub zone: String,
    /// Accept replicas on startup even if this name was cordoned or drained. Use this for servers
    /// that are drained whenever they stop
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        value_name = "BOOL"
    )]
    pub uncordon: bool,
    /// Declare that no earlier process with this name is still running. A StatefulSet guarantees
    /// this unless a pod is force-deleted. Without this option, a server cannot take the name of an
    /// unreachable server that has the last replica of a shard, unless it has the same address and
    /// runs on the same machine with no reboot in between
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        value_name = "BOOL"
    )]
    pub exclusive_name: bool,
    /// Time allowed after SIGTERM or SIGINT to checkpoint or hand over the jobs whose last replicas
    /// are on this server, in milliseconds. 0 stops without saving
    #[arg(long, value_name = "MS")]
    pub save_timeout_ms: u64,
    /// Checkpoint location (a directory or s3://bucket/prefix) for a job that has none of its own,
    /// used if this server stops with the last replica of one of its shards. If empty, those shards
    /// move to other servers. If none takes them, they are discarded, and the exit status is 1
    #[arg(long, value_name = "LOCATION")]
    pub save_to: String,
    /// Exit with status 0 once the named job has been deleted and this server has no replicas of
    /// other jobs. Empty disables this
    #[arg(long, value_name = "NAME")]
    pub for_job: String,
    /// Time in milliseconds to wait for the --for-job job to be recreated before exiting
    #[arg(long, value_name = "MS")]
    pub for_job_wait_ms: u64,
    /// Time in milliseconds without acknowledgments after which a backup is removed from the
    /// in-sync set
    #[arg(long, value_name = "MS")]
    pub backup_timeout_ms: u64,
    /// Interval in milliseconds at which backups compare a sample of their values with the
    /// primary's. 0 disables the check
    #[arg(long, value_name = "MS")]
    pub check_interval_ms: u64,
    /// Maximum bytes of log records retained for backups that have not acknowledged them. Above
    /// this, pushes get a retryable error
    #[arg(long, value_name = "BYTES")]
    pub log_bytes_max: usize,
    /// Maximum bytes of unacknowledged log records per shard. Also limits the old rows that an open
    /// snapshot preserves
    #[arg(long, value_name = "BYTES")]
    pub shard_log_bytes_max: usize,
    /// Maximum bytes of buffered gradients for synchronous rounds, across all shards. A round that
    /// needs more is rejected. If rows already fill --memory-limit, these buffers can exceed that
    /// limit
    #[arg(long, value_name = "BYTES")]
    pub contribution_bytes_max: usize,
    /// Ceiling in bytes per second on outgoing snapshot transfers and checkpoints, for a shared
    /// network. 0 means no ceiling: they use whatever capacity training leaves free
    #[arg(long, value_name = "BYTES")]
    pub transfer_bytes_per_s: u64,
    /// Maximum requests per push stream that may wait for backups. At the limit, the server stops
    /// reading the stream
    #[arg(long, value_name = "COUNT")]
    pub push_requests_max: usize,
    /// Number of threads that serve pulls and pushes on framed connections. 0 means one per core,
    /// and at most one per 16 MiB of `memory_limit`
    #[arg(long, value_name = "COUNT")]
    pub data_threads: usize,
    /// Amount by which those threads raise their nice value, so that a worker on the same cores
    /// goes first
    #[arg(long, value_name = "AMOUNT")]
    pub data_nice: u8,
    /// Limit on resident memory, in bytes. Near the limit, rows move to --disk. Without room there,
    /// a push with new keys is rejected, unless their table evicts. 0 means unlimited, or with
    /// --disk, 90% of the memory of the container or machine
    #[arg(long, value_name = "BYTES")]
    pub memory_limit: u64,
    /// Directory on a local SSD for the rows that do not fit into --memory-limit. Its contents are
    /// scratch data, which a restart discards (default: all rows stay in memory)
    #[arg(long, value_name = "DIR")]
    pub disk: Option<PathBuf>,
    /// Limit on the space used in --disk, in bytes. 0 means 90% of the space free at startup
    #[arg(long, value_name = "BYTES")]
    pub disk_limit: u64,
    /// For tests: move rows to --disk as soon as all replicas together use this many bytes of
    /// memory. 0 moves them only near --memory-limit
    #[arg(long, value_name = "BYTES")]
    pub disk_cache_bytes: u64,
    /// Maximum bytes of replicas assigned to this server by moves and recovery. Load is balanced in
    /// proportion to this value. 0 derives it from 90% of --memory-limit
    #[arg(long, value_name = "BYTES")]
    pub capacity_bytes: u64,
    /// Directory with ca.crt, tls.crt and tls.key for mutual TLS; the certificate needs the role
    /// `server` and is reloaded when it changes (default: no TLS)
    #[arg(long, value_name = "DIR")]
    pub tls_dir: Option<PathBuf>,
    /// On the ports without TLS, admit only processes of this machine that run as the same user or
    /// as root
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        value_name = "BOOL"
    )]
    pub own_user_only: bool,
    /// Options shared by all server binaries
    #[command(flatten)]
    #[serde(flatten)]
    pub common: Common,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            name: String::new(),
            coordinators: Vec::new(),
            zone: String::new(),
            uncordon: false,
            exclusive_name: false,
            save_timeout_ms: 60_000,
            save_to: String::new(),
            for_job: String::new(),
            for_job_wait_ms: 10_000,
            backup_timeout_ms: 1000,
            check_interval_ms: 10_000,
            log_bytes_max: 512 << 20,
            shard_log_bytes_max: 32 << 20,
            contribution_bytes_max: 1 << 30,
            transfer_bytes_per_s: 0,
            push_requests_max: 64,
            data_threads: 0,
            data_nice: 0,
            memory_limit: 0,
            disk: None,
            disk_limit: 0,
            disk_cache_bytes: 0,
            capacity_bytes: 0,
            tls_dir: None,
            own_user_only: false,
            common: Common::default(),
        }
    }
}

impl Config {
    /// Returns the number of data threads, resolving 0 to its default.
    pub(crate) fn data_threads(&self) -> usize {
        self.data_threads_on(cores())
    }

    fn data_threads_on(&self, cores: usize) -> usize {
        // The margin of all threads may take a quarter of the limit.
        let affordable = self.memory_limit / (4 * MARGIN_PER_THREAD_BYTES);
        match (self.data_threads, self.memory_limit) {
            (0, 0) => cores,
            (0, _) => cores.min(affordable.max(1) as usize),
            (count, _) => count,
        }
    }

    /// Returns the number of cores that this server can use for serving.
    pub(crate) fn serving_cores(&self) -> usize {
        self.data_threads().min(cores())
    }
}

impl Options for Config {
    const METRICS: Option<fn(&Registry)> = Some(|registry| _ = ServerMetrics::new(registry));

    fn problems(&self) -> Vec<Problem> {
        let mut problems = self.common.problems();
        if let Err(invalid) = downpour_core::model::spec::check_name("name", &self.name) {
            problems.push(Problem::new("name", invalid.problem));
        }
        if !self.for_job.is_empty()
            && let Err(invalid) = downpour_core::model::spec::check_name("for_job", &self.for_job)
        {
            problems.push(Problem::new("for_job", invalid.problem));
        }
        if self.coordinators.is_empty() {
            problems.push(Problem::new("coordinators", "must name at least one host:port"));
        }
        let addresses = self.coordinators.iter();
        problems.extend(addresses.filter_map(|address| check_host_port("coordinators", address)));
        let positive = [
            ("backup_timeout_ms", self.backup_timeout_ms),
            ("log_bytes_max", self.log_bytes_max as u64),
            ("shard_log_bytes_max", self.shard_log_bytes_max as u64),
            ("contribution_bytes_max", self.contribution_bytes_max as u64),
            ("push_requests_max", self.push_requests_max as u64),
        ];
        if self.data_threads > DATA_THREADS_MAX {
            let problem = format!("must be at most {DATA_THREADS_MAX}");
            problems.push(Problem::new("data_threads", problem));
        }
        if (1..MEMORY_LIMIT_MIN).contains(&self.memory_limit) {
            let problem = format!("must be at least {MEMORY_LIMIT_MIN}, or 0 for no limit");
            problems.push(Problem::new("memory_limit", problem));
        }
        let zeros = positive.iter().filter(|(_, value)| *value == 0);
        problems.extend(zeros.map(|(field, _)| Problem::new(field, "must not be 0")));
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_threads_leave_memory_for_rows() {
        let threads = |data_threads, memory_limit| {
            Config { data_threads, memory_limit, ..Config::default() }.data_threads_on(64)
        };
        assert_eq!(threads(0, 0), 64);
        assert_eq!(threads(0, 1 << 30), 64);
        assert_eq!(threads(0, MEMORY_LIMIT_MIN), 8);
        assert_eq!(threads(12, MEMORY_LIMIT_MIN), 12);
    }
}
