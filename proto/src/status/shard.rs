//! Shards, their replicas and their staleness.

use std::collections::BTreeMap;

use downpour_core::routing::{Move, MoveStep, ShardRoute};
use serde::Serialize;

use super::job::job_name;
use crate::v1;

/// One shard of one job.
#[derive(Clone, Debug, Serialize)]
pub struct Shard {
    /// Name of the job.
    pub job: String,
    /// Index of the shard in its job.
    pub shard: u32,
    /// The primary epoch, which grows with every new primary.
    pub epoch: u64,
    /// Version of the in-sync set.
    pub set_version: u64,
    /// Name of the primary, or `None` if the shard is lost.
    pub primary: Option<String>,
    /// Whether the primary has reported in its current epoch. Until then, it is fencing the backups
    /// and catching them up.
    pub serves: bool,
    /// Names of the servers with an in-sync replica, including the primary.
    pub in_sync: Vec<String>,
    /// Number of in-sync replicas whose servers are alive.
    #[serde(skip)]
    live_replicas: usize,
    /// Name of the server whose replica is catching up, if any.
    pub learner: Option<String>,
    /// The replica move in progress, if any.
    pub moving: Option<ReplicaMove>,
    /// Configured number of replicas.
    pub replicas: u32,
    /// Whether the shard has no live primary.
    pub lost: bool,
    /// Number of rows, as last reported by the primary.
    pub rows: u64,
    /// Size of those rows and the dense values, in bytes.
    pub bytes: u64,
    /// Bytes that a move of this shard still has to send.
    #[serde(skip)]
    pub unsent_bytes: u64,
    /// Position of the last record in the shard's log.
    pub last_lsn: u64,
    /// The error that prevents the primary from loading or saving the shard's checkpoint file.
    pub file_failure: Option<String>,
    /// The last rollback to a checkpoint after all replicas were lost.
    pub rollback: Option<Rollback>,
    /// Rows pushed per second.
    pub rows_per_s: f64,
    /// Rows pulled per second.
    pub pull_rows_per_s: f64,
    /// Bytes written to the replication log per second.
    pub log_bytes_per_s: f64,
    /// Mean over the last few seconds. The values are `None` if no push identified the pull it was
    /// computed from.
    #[serde(flatten)]
    pub staleness: Staleness,
}

/// The health of a shard, in order of increasing severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// All replicas are in sync.
    Healthy,
    /// A replica is moving to another server.
    Moving,
    /// The shard is available, but has fewer in-sync replicas than configured.
    UnderReplicated,
    /// The shard has no live primary.
    Lost,
}

impl Health {
    /// All values, in order.
    pub const ALL: [Self; 4] = [Self::Healthy, Self::Moving, Self::UnderReplicated, Self::Lost];

    /// Returns the name in lowercase, such as `under-replicated`.
    pub fn name(self) -> &'static str {
        ["healthy", "moving", "under-replicated", "lost"][self as usize]
    }
}

/// How far a shard advances between the pull and the push of a gradient.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Staleness {
    /// Staleness in steps of the fastest worker.
    pub stale_clocks: Option<f64>,
    /// Staleness in records of the shard's log.
    pub stale_records: Option<f64>,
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
pub struct ReplicaMove {
    /// Name of the server that gives up its replica.
    pub from: String,
    /// Name of the server that receives it.
    pub to: String,
    /// Current phase: `queued`, `copying`, `promotion` or `removal`.
    pub step: &'static str,
}

/// A rollback of a shard to a checkpoint.
#[derive(Clone, Debug, Serialize)]
pub struct Rollback {
    /// The primary epoch in which the shard resumed.
    pub epoch: u64,
    /// Name of the checkpoint.
    pub checkpoint: String,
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
            live_replicas: route.in_sync.iter().filter(|server| is_alive(server)).count(),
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
    pub fn is_under_replicated(&self) -> bool {
        !self.lost && self.live_replicas < self.replicas as usize
    }

    /// Returns the most severe condition that applies to the shard.
    pub fn health(&self) -> Health {
        match () {
            () if self.lost => Health::Lost,
            () if self.is_under_replicated() => Health::UnderReplicated,
            () if self.moving.is_some() => Health::Moving,
            () => Health::Healthy,
        }
    }

    /// Returns the names of the servers with an in-sync replica, except for the primary.
    pub fn backups(&self) -> impl Iterator<Item = &String> {
        self.in_sync.iter().filter(|name| Some(*name) != self.primary.as_ref())
    }
}

impl std::fmt::Display for ReplicaMove {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}->{} ({})", self.from, self.to, self.step)
    }
}
