//! The table rows of the cluster's status.

use downpour_core::id::Lsn;
use downpour_proto::status::{Coordinator, Disk, Job, Node, ReplicaMove, Shard, Variable, Worker};

use super::{Row, bytes, count, latency, percent};

fn yes_no(condition: bool) -> String {
    if condition { "yes" } else { "no" }.to_owned()
}

impl Row for Coordinator {
    const TITLES: &'static [&'static str] =
        &["ID", "ADDRESS", "LEADER", "VOTER", "REACHABLE", ">TERM", ">MATCHED"];
    fn cells(&self) -> Vec<String> {
        vec![
            self.id.to_string(),
            self.address.clone(),
            yes_no(self.leader),
            yes_no(!self.learner),
            yes_no(self.reachable),
            self.term.to_string(),
            self.matched.to_string(),
        ]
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

/// The disk of the server with this name.
impl Row for (&str, Disk) {
    const TITLES: &'static [&'static str] = &[
        "SERVER",
        ">DISK",
        ">ROWS ON DISK",
        ">HIT RATE",
        ">READS/S",
        ">READ/S",
        ">WRITTEN/S",
        ">ERRORS",
    ];
    fn cells(&self) -> Vec<String> {
        let (name, disk) = *self;
        vec![
            name.to_owned(),
            format!("{} of {}", bytes(disk.used_bytes), bytes(disk.limit_bytes)),
            count(disk.cold_rows),
            percent(disk.hit_rate),
            count(disk.reads_per_s as u64),
            bytes(disk.read_bytes_per_s as u64),
            bytes(disk.written_bytes_per_s as u64),
            count(disk.errors),
        ]
    }
}

impl Row for Job {
    const TITLES: &'static [&'static str] = &[
        "NAME",
        ">ID",
        "PAUSED",
        ">SHARDS",
        ">LOST",
        ">UNDER-REPLICATED",
        ">REPLICAS",
        ">VARIABLES",
        ">SESSIONS",
        ">ROWS",
        ">BYTES",
    ];
    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.job.to_string(),
            yes_no(self.paused),
            self.shards.to_string(),
            self.lost_shards.to_string(),
            self.under_replicated_shards.to_string(),
            self.replicas.to_string(),
            self.variables.len().to_string(),
            self.sessions.to_string(),
            count(self.rows),
            bytes(self.bytes),
        ]
    }
}

impl Row for Variable {
    const TITLES: &'static [&'static str] = &[">ID", "NAME", "KIND", "SHAPE", "GROUP", "OPTIMIZER"];
    fn cells(&self) -> Vec<String> {
        let shape: Vec<String> = self.shape.iter().map(ToString::to_string).collect();
        vec![
            self.id.to_string(),
            self.name.clone(),
            self.kind.to_owned(),
            shape.join("x"),
            self.group.clone().unwrap_or_default(),
            self.optimizer.clone(),
        ]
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

impl Row for Worker {
    const TITLES: &'static [&'static str] = &[
        "JOB",
        ">SESSION",
        "NAME",
        "KIND",
        ">CLOCK",
        ">SAMPLES",
        ">SAMPLES/S",
        ">STEP P50",
        ">P95",
        "SLOW",
        ">LOSS",
        ">ROLLED BACK",
        ">TASKS LEASED",
        ">DONE",
    ];
    fn cells(&self) -> Vec<String> {
        vec![
            self.job.clone(),
            self.session.to_string(),
            self.name.clone(),
            self.kind.to_owned(),
            count(self.clock),
            count(self.samples),
            if self.paused { "paused".to_owned() } else { count(self.samples_per_s as u64) },
            latency(self.step_p50_s),
            latency(self.step_p95_s),
            yes_no(self.slow),
            self.loss.map(|loss| format!("{loss:.5}")).unwrap_or_default(),
            count(self.rolled_back.iter().map(|pushes| pushes.last + 1 - pushes.first).sum()),
            count(self.tasks_leased.into()),
            count(self.tasks_done),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paused_worker_shows_no_throughput() {
        let worker = Worker { paused: true, ..Worker::default() };
        assert!(worker.cells().contains(&"paused".to_owned()));
    }
}
