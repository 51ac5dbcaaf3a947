//! Servers that are starved of CPU time are slow, not dead: no server is marked dead and no backup
//! is promoted.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use downpour_chaos_tests::cluster::{DEADLINE, TestCluster};
use downpour_core::id::PrimaryEpoch;
use downpour_probe::{Probe, Tally};

const JOB: &str = "busy";
const BUSY_PER_CORE: usize = 2;
const PUSHES: u64 = 1_000;
/// Minimum duration of the CPU load: five times the failure timeout. On a fast machine the pushes
/// finish sooner.
const BUSY: Duration = Duration::from_millis(7_500);

#[test]
#[ignore = "slow"]
fn cpu_starved_servers_are_not_marked_dead() -> Result<()> {
    let cluster = TestCluster::start(3)?;
    let job = downpour_probe::job(JOB, 8, 2);
    let mut probe = cluster.runtime.block_on(Probe::join(&cluster.coordinators, &job, 0))?;
    // Wait until every shard has a serving primary.
    cluster.runtime.block_on(probe.push_until(|tally| tally.acknowledged > 0))?;
    let before = liveness(&cluster)?;

    let began = Instant::now();
    let mut pushed = 0;
    let enough = |tally: &Tally| {
        pushed = tally.acknowledged;
        let busy = began.elapsed();
        (pushed >= PUSHES && busy >= BUSY) || tally.client_errors > 0 || busy >= DEADLINE
    };
    while_busy(|| cluster.runtime.block_on(probe.push_until(enough)))??;
    let after = liveness(&cluster)?;
    ensure!(after == before, "server liveness changed from {before:?} to {after:?}");
    cluster.verify_exactly_once(probe)?;
    ensure!(pushed >= PUSHES, "only {pushed} pushes were acknowledged within {DEADLINE:?}");
    cluster.stop()
}

/// The cluster state that changes when a server is marked dead.
#[derive(Debug, PartialEq)]
struct Liveness {
    /// The incarnation of each server, and whether it is considered alive.
    incarnations: Vec<(u64, bool)>,
    epochs: Vec<PrimaryEpoch>,
}

fn liveness(cluster: &TestCluster) -> Result<Liveness> {
    cluster.runtime.block_on(async {
        let nodes = cluster.coordinators.cluster().await?.nodes;
        let shards = cluster.coordinators.job(JOB).await?.shards;
        let incarnations = nodes.iter().map(|node| (node.incarnation, node.alive)).collect();
        Ok(Liveness { incarnations, epochs: shards.iter().map(|route| route.epoch).collect() })
    })
}

/// Calls `run` while spinning threads oversubscribe every CPU.
fn while_busy<T>(run: impl FnOnce() -> T) -> Result<T> {
    let threads = BUSY_PER_CORE * thread::available_parallelism()?.get();
    let stop = AtomicBool::new(false);
    Ok(thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        let result = run();
        stop.store(true, Ordering::Relaxed);
        result
    }))
}
