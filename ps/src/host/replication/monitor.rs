//! Monitors the shards for which this server is the primary. Removes stalled or moved replicas,
//! sends the commit LSN to idle backups, and updates the pacer and the gauges.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_core::id::{Lsn, ServerRef, ShardId};
use tracing::warn;

use crate::host::hosted::ShardKey;
use crate::host::server_state::ServerState;
use crate::metrics::ServerMetrics;
use crate::shard::{ReplicaProgress, Role, Shard};

const TICK: Duration = Duration::from_millis(100);
/// Number of ticks between gauge updates.
const GAUGE_TICKS: u32 = 10;
/// The longest sleep of an idle server's monitor. Only the gauges may change meanwhile.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// Learners are dropped once the retained log uses `1 / N` of its limit.
const DROP_LEARNER_LOG_FRACTION: usize = 2;

/// The most backup timeouts that a shard waits for a replica that is receiving other records.
const QUEUED_TIMEOUTS_MAX: u32 = 20;

/// For each lagging replica, its acknowledged LSN and when it stopped advancing.
type Stalls = HashMap<(ShardKey, ServerRef), (Lsn, Instant)>;

/// Runs the monitor until the incarnation ends.
pub(crate) async fn run(host: Arc<ServerState>) {
    let mut stalls = Stalls::new();
    let check_interval = Duration::from_millis(host.process.config.check_interval_ms);
    let check_ticks = check_interval.div_duration_f64(TICK).ceil() as u64;
    let started = Instant::now();
    let mut checked = 0;
    let mut ticker = tokio::time::interval(TICK);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for tick in 0u32.. {
        ticker.tick().await;
        let has_requests = host.process.pacer.sample();
        // Spread the checks over ticks, because sampling all shards at once takes 100 ms.
        let now = started.elapsed().div_duration_f64(TICK) as u64;
        let before = std::mem::replace(&mut checked, now);
        let period = |at: u64, shard: ShardId| (at + u64::from(shard.0)).checked_div(check_ticks);
        let check_due = |shard| period(before, shard) != period(now, shard);
        let is_waiting = check_replicas(&host, &mut stalls, check_due);
        if let Some(disk) = &host.process.disk {
            host.process.metrics.disk.update(disk);
        }
        if tick.is_multiple_of(GAUGE_TICKS) {
            Gauges::of(&host).set(&host.process.metrics);
            if !has_requests && !is_waiting {
                _ = tokio::time::timeout(IDLE_INTERVAL, host.activity.wait()).await;
                host.process.pacer.restart();
            }
        }
    }
}

/// Returns true if a shard waits for a replica or a deadline, and so needs the next tick.
fn check_replicas(
    host: &Arc<ServerState>,
    stalls: &mut Stalls,
    check_due: impl Fn(ShardId) -> bool,
) -> bool {
    let timeout = Duration::from_millis(host.process.config.backup_timeout_ms);
    let now = Instant::now();
    let mut seen = Stalls::new();
    let log_is_large = host.log_exceeds_fraction(DROP_LEARNER_LOG_FRACTION);
    let mut is_waiting = log_is_large;
    for hosted in host.all() {
        host.expire_removal_grace(&hosted);
        // Pulls, snapshots and compaction find damage too, but only `with` acts on it.
        if host.cache.has_spilled() {
            host.with(&hosted, |_| ());
        }
        let (lagging, behind, retiring) = {
            let mut shard = hosted.shard.lock();
            if check_due(hosted.key.shard) {
                shard.request_check();
            }
            let lagging = lagging(&shard, |replica| host.peers.marked_dead(replica));
            (lagging, replicas_with_stale_commit(&shard), shard.retiring())
        };
        is_waiting |= retiring.is_some() || !behind.is_empty() || hosted.removed_at.get().is_some();
        if let Some(replica) = retiring {
            host.remove_replica(&hosted, replica);
        }
        if log_is_large {
            // Drop learners before their retained records block pushes.
            host.with(&hosted, |shard| shard.drop_learner(|learner| !learner.waited_for()));
        }
        for replica in behind {
            host.stream(replica).mark(hosted.key);
        }
        for (replica, acked, overdue) in lagging {
            let gone = host.stream(replica).gone();
            is_waiting |= gone || overdue;
            let name = (hosted.key, replica);
            let since = match stalls.get(&name) {
                Some((position, since)) if *position == acked => *since,
                _ => now,
            };
            // A rewrite takes as long as the disk needs, and a new replica would take longer.
            let since =
                host.stream(replica).rewriting_at(hosted.key).map_or(since, |at| at.max(since));
            if overdue {
                seen.insert(name, (acked, since));
            }
            // A primary with a full link must not blame its backups for its own queue.
            let progressed_at = host.stream(replica).progressed_at(hosted.key);
            let is_queued = progressed_at.is_some_and(|at| now.duration_since(at) <= timeout)
                && !host.peers.marked_dead(replica);
            let patience = if is_queued { timeout * QUEUED_TIMEOUTS_MAX } else { timeout };
            if gone || (overdue && now.duration_since(since) > patience) {
                warn!(job = %hosted.key.job, shard = %hosted.key.shard, %replica, %acked, gone,
                    "removing a replica that is not acknowledging records");
                // A learner that has not been proposed can be dropped immediately.
                host.with(&hosted, |shard| shard.drop_learner(|one| one.server() == replica));
                host.remove_replica(&hosted, replica);
            }
        }
    }
    *stalls = seen;
    is_waiting
}

/// Returns each fenced backup and learner with its acknowledged LSN and whether it is overdue.
///
/// A replica is overdue if it lacks records or is marked dead. Without the second condition, a dead
/// server would stay in the in-sync set of an idle shard forever.
fn lagging(shard: &Shard, marked_dead: impl Fn(ServerRef) -> bool) -> Vec<(ServerRef, Lsn, bool)> {
    let last = shard.last();
    let position = |(server, replica): (ServerRef, &ReplicaProgress)| {
        replica.acked.map(|acked| (server, acked, acked < last || marked_dead(server)))
    };
    shard.peers().filter_map(position).collect()
}

/// Returns the replicas that have not been sent the current commit LSN, which they need to truncate
/// their logs.
fn replicas_with_stale_commit(shard: &Shard) -> Vec<ServerRef> {
    let stale = shard.peers().filter(|(_, replica)| replica.sent_commit() < shard.commit());
    stale.map(|(server, _)| server).collect()
}

/// Gauge values summed over all shards.
#[derive(Debug, Default)]
struct Gauges {
    primaries: i64,
    backups: i64,
    learners: i64,
    in_sync_min: Option<i64>,
    records: i64,
    bytes: i64,
    rows: i64,
    cold_rows: i64,
    parameter_bytes: i64,
    contributed_bytes: i64,
}

impl Gauges {
    fn of(host: &ServerState) -> Self {
        let mut gauges = Gauges::default();
        for hosted in host.all() {
            let shard = hosted.shard.lock();
            match shard.role() {
                Role::Primary(set) => {
                    gauges.primaries += 1;
                    let replicas = set.len() as i64 + 1;
                    let smallest = gauges.in_sync_min.map_or(replicas, |min| min.min(replicas));
                    gauges.in_sync_min = Some(smallest);
                    let (records, bytes) = shard.log_size();
                    gauges.records += records as i64;
                    gauges.bytes += bytes as i64;
                }
                Role::Backup => gauges.backups += 1,
                Role::Learner => gauges.learners += 1,
                Role::Promoting(_) | Role::Removed => {}
            }
            gauges.rows += shard.state().rows() as i64;
            gauges.cold_rows += shard.state().cold_rows() as i64;
            gauges.parameter_bytes += shard.state().bytes() as i64;
        }
        gauges.contributed_bytes = host.usage.rounds.open() as i64;
        gauges
    }

    fn set(&self, metrics: &ServerMetrics) {
        metrics.primaries.set(self.primaries);
        metrics.backups.set(self.backups);
        metrics.learners.set(self.learners);
        metrics.in_sync_min.set(self.in_sync_min.unwrap_or(0));
        metrics.unacknowledged_records.set(self.records);
        metrics.unacknowledged_bytes.set(self.bytes);
        metrics.rows.set(self.rows);
        metrics.disk.cold_rows.set(self.cold_rows);
        metrics.parameter_bytes.set(self.parameter_bytes);
        metrics.contributed_bytes.set(self.contributed_bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::fixture::{cluster, counting, push, replicate, server};

    #[test]
    fn dead_replica_is_overdue_even_without_pushes() {
        let [mut primary, mut second, mut third] = cluster();
        let overdue = |primary: &Shard, marked_dead: &[ServerRef]| {
            let lagging = lagging(primary, |one| marked_dead.contains(&one));
            lagging
                .into_iter()
                .filter_map(|(one, _, overdue)| overdue.then_some(one))
                .collect::<Vec<_>>()
        };
        assert_eq!(overdue(&primary, &[]), []);
        assert_eq!(overdue(&primary, &[server(3)]), [server(3)]);
        push(&mut primary, counting(1, &[5]));
        replicate(&mut primary, &mut third);
        assert_eq!(overdue(&primary, &[]), [server(2)]);
        replicate(&mut primary, &mut second);
        assert_eq!(overdue(&primary, &[]), []);
    }
}
