//! Shards, their replicas and their staleness.

use std::collections::BTreeMap;

use downpour_core::id::Lsn;
use downpour_core::routing::{Move, MoveStep, ShardRoute};
use downpour_proto::v1;
use serde::Serialize;

use super::job::job_name;
use crate::output::{Row, bytes, count};

/// One shard of one job.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Shard {
    pub(crate) job: String,
    pub(crate) shard: u32,
    pub(crate) epoch: u64,
    pub(crate) set_version: u64,
    /// Name of the primary, or `None` if the shard is lost.
    pub(crate) primary: Option<String>,
    /// Whether the primary has reported in its current epoch. Until then, it is fencing the backups
    /// and catching them up.
    pub(crate) serves: bool,
    /// Names of the servers with an in-sync replica, including the primary.
    pub(crate) in_sync: Vec<String>,
    /// Name of the server whose replica is catching up, if any.
    pub(crate) learner: Option<String>,
    /// The replica move in progress, if any.
    pub(crate) moving: Option<ReplicaMove>,
    /// Configured number of replicas.
    pub(crate) replicas: u32,
    pub(crate) lost: bool,
    /// Number of rows, as last reported by the primary.
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
    /// Bytes that a move of this shard still has to send.
    #[serde(skip)]
    pub(crate) unsent_bytes: u64,
    pub(crate) last_lsn: u64,
    /// The error that prevents the primary from loading or saving the shard's checkpoint file.
    pub(crate) file_failure: Option<String>,
    /// The last rollback to a checkpoint after all replicas were lost.
    pub(crate) rollback: Option<Rollback>,
    /// Rows pushed per second.
    pub(crate) rows_per_s: f64,
    pub(crate) pull_rows_per_s: f64,
    pub(crate) log_bytes_per_s: f64,
    /// Mean over the last few seconds. The values are `None` if no push identified the pull it was
    /// computed from.
    #[serde(flatten)]
    pub(crate) staleness: Staleness,
}

/// How far a shard advances between the pull and the push of a gradient.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(crate) struct Staleness {
    /// Staleness in steps of the fastest worker.
    pub(crate) stale_clocks: Option<f64>,
    /// Staleness in records of the shard's log.
    pub(crate) stale_records: Option<f64>,
}

impl Staleness {
    /// Returns the mean over `shards`, weighted by push rate.
    pub(super) fn mean<'a>(shards: impl Iterator<Item = &'a Shard> + Clone) -> Self {
        let mean = |of: fn(&Staleness) -> Option<f64>| {
            let parts = shards
                .clone()
                .filter_map(|shard| Some((of(&shard.staleness)?, shard.rows_per_s.max(1e-9))));
            let (sum, weight) = parts
                .fold((0.0, 0.0), |(sum, all), (one, weight)| (sum + one * weight, all + weight));
            (weight > 0.0).then(|| sum / weight)
        };
        Staleness {
            stale_clocks: mean(|one| one.stale_clocks),
            stale_records: mean(|one| one.stale_records),
        }
    }
}

impl std::fmt::Display for Staleness {
    /// Formats as `1.2 clocks, 3.4 records`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self.stale_clocks, self.stale_records) {
            (Some(clocks), Some(records)) => write!(f, "{clocks:.1} clocks, {records:.1} records"),
            _ => f.write_str("-"),
        }
    }
}

/// A replica move in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct ReplicaMove {
    pub(crate) from: String,
    pub(crate) to: String,
    /// Current phase: `queued`, `copying`, `promotion` or `removal`.
    pub(crate) step: &'static str,
}

/// A rollback of a shard to a checkpoint.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Rollback {
    pub(crate) epoch: u64,
    pub(crate) checkpoint: String,
}

pub(super) fn shards(
    status: &v1::JobStatus,
    names: &BTreeMap<u32, &str>,
    is_alive: impl Fn(&v1::ServerRef) -> bool,
) -> Vec<Shard> {
    let (Some(view), Some(job)) = (&status.view, job_name(status)) else { return Vec::new() };
    let replicas = view.spec.as_ref().map_or(0, |spec| spec.replicas);
    let reports: BTreeMap<u32, &v1::ShardReport> =
        status.reports.iter().map(|report| (report.shard, report)).collect();
    let name = |server: &v1::ServerRef| {
        names.get(&server.node).map_or_else(|| format!("node {}", server.node), ToString::to_string)
    };
    let shard = |route: &v1::ShardRoute| {
        let report = reports.get(&route.shard);
        Shard {
            job: job.to_owned(),
            shard: route.shard,
            epoch: route.epoch,
            set_version: route.set_version,
            primary: route.primary.as_ref().map(name),
            serves: report.is_some_and(|report| report.epoch == route.epoch),
            in_sync: route.in_sync.iter().map(name).collect(),
            learner: route.learner.as_ref().map(name),
            moving: moving(route, name),
            replicas,
            // A dead primary stays in the route if no replica could succeed it.
            lost: !route.primary.as_ref().is_some_and(&is_alive),
            rows: report.map_or(0, |report| report.rows),
            bytes: report.map_or(0, |report| report.bytes),
            unsent_bytes: match route.moving.and_then(|moving| moving.to) {
                Some(to) if route.in_sync.contains(&to) => 0,
                _ => report.map_or(0, |one| one.replica_bytes.saturating_sub(one.sent_bytes)),
            },
            last_lsn: report.map_or(0, |report| report.last_lsn),
            file_failure: { status.file_failures.iter() }
                .find(|failure| failure.shard == route.shard)
                .map(|failure| failure.problem.clone()),
            rollback: view.rollbacks.iter().find_map(|entry| {
                let own = entry.shards.iter().find(|own| own.shard == route.shard)?;
                Some(Rollback { epoch: own.epoch, checkpoint: entry.checkpoint.clone() })
            }),
            rows_per_s: report.map_or(0.0, |report| report.rows_per_s),
            pull_rows_per_s: report.map_or(0.0, |report| report.pull_rows_per_s),
            log_bytes_per_s: report.map_or(0.0, |report| report.log_bytes_per_s),
            staleness: report.map_or_else(Staleness::default, |report| Staleness {
                stale_clocks: report.stale_clocks,
                stale_records: report.stale_records,
            }),
        }
    };
    view.shards.iter().map(shard).collect()
}

fn moving(route: &v1::ShardRoute, name: impl Fn(&v1::ServerRef) -> String) -> Option<ReplicaMove> {
    let route = ShardRoute::try_from(route.clone()).ok()?;
    let step = match route.step()? {
        MoveStep::Queued => "queued",
        MoveStep::Copying => "copying",
        MoveStep::Promotion => "promotion",
        MoveStep::Removal => "removal",
    };
    let Move { from, to } = route.moving?;
    Some(ReplicaMove { from: name(&from.into()), to: name(&to.into()), step })
}

impl Shard {
    /// Returns true if the shard is available but has fewer in-sync replicas than configured.
    pub(crate) fn is_under_replicated(&self) -> bool {
        !self.lost && self.in_sync.len() < self.replicas as usize
    }
}

impl std::fmt::Display for ReplicaMove {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}->{} ({})", self.from, self.to, self.step)
    }
}

impl Row for Shard {
    const TITLES: &'static [&'static str] = &[
        "JOB",
        ">SHARD",
        ">EPOCH",
        "PRIMARY",
        "IN SYNC",
        "LEARNER",
        "MOVING",
        ">ROWS",
        ">BYTES",
        ">LAST LSN",
    ];
    fn cells(&self) -> Vec<String> {
        vec![
            self.job.clone(),
            self.shard.to_string(),
            self.epoch.to_string(),
            self.primary.clone().unwrap_or_else(|| "lost".to_owned()),
            self.in_sync.join(","),
            self.learner.clone().unwrap_or_else(|| "-".to_owned()),
            self.moving.as_ref().map_or_else(|| "-".to_owned(), ReplicaMove::to_string),
            count(self.rows),
            bytes(self.bytes),
            Lsn(self.last_lsn).to_string(),
        ]
    }
}
