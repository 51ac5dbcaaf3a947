//! Parameter servers and their load.

use serde::Serialize;

use super::{Shard, total};
use crate::v1;

/// The latest incarnation of a parameter server.
#[derive(Debug, Serialize)]
pub struct Node {
    /// The name.
    pub name: String,
    /// The ID, which stays the same across restarts.
    pub node: u32,
    /// Identifies the process. It grows with every restart.
    pub incarnation: u64,
    /// The address, as `host:port`.
    pub address: String,
    /// The failure domain, or empty.
    pub zone: String,
    /// Whether the server sends heartbeats.
    pub alive: bool,
    /// One of `open`, `cordoned`, `draining` and `slow`.
    pub admission: &'static str,
    /// Number of shards for which the server is the primary.
    pub primaries: u64,
    /// Number of shards for which the server is an in-sync backup.
    pub backups: u64,
    /// Number of shards whose replica on this server is catching up.
    #[serde(skip)]
    pub learners: u64,
    /// Rows in the server's primary replicas, as last reported.
    pub rows: u64,
    /// Size of those rows and the dense values, in bytes.
    pub bytes: u64,
    /// Rows pushed per second.
    pub rows_per_s: f64,
    /// Rows pulled per second.
    pub pull_rows_per_s: f64,
    /// Bytes written to the replication log per second.
    pub log_bytes_per_s: f64,
    /// Process-level load, as last reported.
    #[serde(flatten)]
    pub load: Load,
}

/// A server's latest load report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Load {
    /// Resident memory in bytes.
    pub memory_bytes: u64,
    /// Memory limit in bytes, or 0 for unlimited.
    pub memory_limit: u64,
    /// Limit on the total size of replicas in bytes, or 0 if only memory and disk limit it.
    pub capacity_bytes: u64,
    /// Number of cores used for serving, or 0 if not reported.
    pub cores: u32,
    /// Number of replicas, including those about to be dropped. `None` if not reported.
    pub replicas: Option<u32>,
    /// Bytes pushed per second.
    pub pushed_bytes_per_s: f64,
    /// Bytes pulled per second.
    pub pulled_bytes_per_s: f64,
    /// Median push latency in seconds, from request arrival to response. `None` if there were no
    /// recent requests.
    pub push_p50_s: Option<f64>,
    /// 99th percentile of the push latency in seconds.
    pub push_p99_s: Option<f64>,
    /// Median pull latency in seconds.
    pub pull_p50_s: Option<f64>,
    /// 99th percentile of the pull latency in seconds.
    pub pull_p99_s: Option<f64>,
    /// The disk for rows that do not fit into memory, if the server has one.
    pub disk: Option<Disk>,
}

/// The size and load of a server's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Disk {
    /// The space that the server may use, in bytes.
    pub limit_bytes: u64,
    /// The space in use, in bytes.
    pub used_bytes: u64,
    /// Whether the disk takes no more rows, because it is at its limit or its writes fail.
    pub full: bool,
    /// Number of rows on disk, in primaries and backups.
    pub cold_rows: u64,
    /// The share of recently requested rows that needed no read. `None` if no row was requested
    /// from a shard with rows on disk.
    pub hit_rate: Option<f64>,
    /// Reads per second.
    pub reads_per_s: f64,
    /// Bytes read per second.
    pub read_bytes_per_s: f64,
    /// Bytes written per second.
    pub written_bytes_per_s: f64,
    /// Number of errors since the process started.
    pub errors: u64,
}

impl v1::DiskLoad {
    /// Returns true if the disk takes hardly any more rows.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.free_bytes <= self.limit_bytes / 100
    }
}

impl From<v1::DiskLoad> for Disk {
    fn from(load: v1::DiskLoad) -> Self {
        Disk {
            limit_bytes: load.limit_bytes,
            used_bytes: load.used_bytes,
            full: load.is_full(),
            cold_rows: load.cold_rows,
            hit_rate: load.hit_rate,
            reads_per_s: load.reads_per_s,
            read_bytes_per_s: load.read_bytes_per_s,
            written_bytes_per_s: load.written_bytes_per_s,
            errors: load.errors,
        }
    }
}

impl From<v1::NodeLoad> for Load {
    fn from(load: v1::NodeLoad) -> Self {
        Load {
            memory_bytes: load.memory_bytes,
            memory_limit: load.memory_limit,
            capacity_bytes: load.capacity_bytes,
            cores: load.cores,
            replicas: Some(load.replicas),
            pushed_bytes_per_s: load.pushed_bytes_per_s,
            pulled_bytes_per_s: load.pulled_bytes_per_s,
            push_p50_s: load.push_p50_s,
            push_p99_s: load.push_p99_s,
            pull_p50_s: load.pull_p50_s,
            pull_p99_s: load.pull_p99_s,
            disk: load.disk.map(Disk::from),
        }
    }
}

impl Node {
    /// `shards` are those with a replica on this server.
    pub(super) fn new(view: &v1::NodeView, load: Load, shards: &[&Shard]) -> Self {
        let v1::NodeView { node, name, incarnation, address, zone, alive, admission, .. } =
            view.clone();
        let primary_shards: Vec<&Shard> =
            shards.iter().copied().filter(|shard| shard.primary.as_ref() == Some(&name)).collect();
        let replicas = shards.iter().filter(|shard| shard.in_sync.contains(&name)).count();
        let learners = shards.iter().filter(|shard| shard.learner.as_ref() == Some(&name)).count();
        Self {
            node,
            incarnation,
            address,
            zone,
            alive,
            admission: match v1::Admission::try_from(admission) {
                Ok(v1::Admission::Open) if view.slow => "slow",
                Ok(v1::Admission::Open) => "open",
                Ok(v1::Admission::Cordoned) => "cordoned",
                Ok(v1::Admission::Draining) => "draining",
                Err(_) => "unknown",
            },
            primaries: primary_shards.len() as u64,
            backups: replicas.saturating_sub(primary_shards.len()) as u64,
            learners: learners as u64,
            rows: primary_shards.iter().map(|shard| shard.rows).sum(),
            bytes: primary_shards.iter().map(|shard| shard.bytes).sum(),
            rows_per_s: total(primary_shards.iter().map(|shard| shard.rows_per_s)),
            pull_rows_per_s: total(primary_shards.iter().map(|shard| shard.pull_rows_per_s)),
            log_bytes_per_s: total(primary_shards.iter().map(|shard| shard.log_bytes_per_s)),
            load,
            name,
        }
    }
}
