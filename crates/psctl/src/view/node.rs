//! Parameter servers and their load.

use downpour_proto::v1;
use serde::Serialize;

use super::{Shard, total, yes_no};
use crate::output::{Row, bytes, count};

/// The latest incarnation of a parameter server.
#[derive(Debug, Serialize)]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) node: u32,
    pub(crate) incarnation: u64,
    pub(crate) address: String,
    pub(crate) zone: String,
    pub(crate) alive: bool,
    /// One of `open`, `cordoned` and `draining`.
    pub(crate) admission: &'static str,
    /// Number of shards for which the server is the primary.
    pub(crate) primaries: u64,
    /// Number of shards for which the server is an in-sync backup.
    pub(crate) backups: u64,
    /// Rows in the server's primary replicas, as last reported.
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
    /// Rows pushed per second.
    pub(crate) rows_per_s: f64,
    pub(crate) pull_rows_per_s: f64,
    pub(crate) log_bytes_per_s: f64,
    /// Process-level load, as last reported.
    #[serde(flatten)]
    pub(crate) load: Load,
}

/// A server's latest load report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(crate) struct Load {
    pub(crate) memory_bytes: u64,
    /// Memory limit in bytes, or 0 for unlimited.
    pub(crate) memory_limit: u64,
    /// Limit on the total size of replicas in bytes, or 0 if only memory limits it.
    pub(crate) capacity_bytes: u64,
    /// Number of cores used for serving, or 0 if not reported.
    pub(crate) cores: u32,
    /// Number of replicas, including those about to be dropped. `None` if not reported.
    pub(crate) replicas: Option<u32>,
    pub(crate) pushed_bytes_per_s: f64,
    pub(crate) pulled_bytes_per_s: f64,
    /// Median push latency in seconds, from request arrival to response. `None` if there were no
    /// recent requests.
    pub(crate) push_p50_s: Option<f64>,
    pub(crate) push_p99_s: Option<f64>,
    pub(crate) pull_p50_s: Option<f64>,
    pub(crate) pull_p99_s: Option<f64>,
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
        }
    }
}

impl Node {
    pub(super) fn new(view: &v1::NodeView, load: Load, shards: &[Shard]) -> Self {
        let v1::NodeView { node, name, incarnation, address, zone, alive, admission, .. } =
            view.clone();
        let primary_shards: Vec<&Shard> =
            shards.iter().filter(|shard| shard.primary.as_ref() == Some(&name)).collect();
        let replicas = shards.iter().filter(|shard| shard.in_sync.contains(&name)).count();
        Self {
            node,
            incarnation,
            address,
            zone,
            alive,
            admission: match v1::Admission::try_from(admission) {
                Ok(v1::Admission::Open) => "open",
                Ok(v1::Admission::Cordoned) => "cordoned",
                Ok(v1::Admission::Draining) => "draining",
                Err(_) => "unknown",
            },
            primaries: primary_shards.len() as u64,
            backups: replicas.saturating_sub(primary_shards.len()) as u64,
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

impl Row for Node {
    const TITLES: &'static [&'static str] = &[
        "NAME",
        ">INCARNATION",
        "ADDRESS",
        "ZONE",
        "ALIVE",
        "ADMISSION",
        ">PRIMARIES",
        ">BACKUPS",
        ">ROWS",
        ">BYTES",
        ">ROWS/S",
    ];
    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.incarnation.to_string(),
            self.address.clone(),
            self.zone.clone(),
            yes_no(self.alive),
            self.admission.to_owned(),
            self.primaries.to_string(),
            self.backups.to_string(),
            count(self.rows),
            bytes(self.bytes),
            count(self.rows_per_s as u64),
        ]
    }
}
