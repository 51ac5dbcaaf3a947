//! The simulated hosts. They run the same code as `downpour-coordinator` and `downpour-ps` do after
//! parsing their options.

use std::rc::Rc;
use std::sync::Arc;

use downpour_client::Coordinators;
use downpour_coordinator::raft::mem_disk::{MemDisk, StableStorage};
use downpour_core::model::spec::JobSpec;
use downpour_node::process::Node;
use downpour_proto::transport::net::TcpListener;
use downpour_ps::storage::disk::Disk;
use turmoil::Sim;

use crate::disk::ServerDisk;
use crate::rng::Rng;
use crate::shared::{Settings, Shared};
use crate::system;

pub(crate) const COORDINATORS: [&str; 3] = ["c1", "c2", "c3"];
pub(crate) const SERVERS: [&str; 3] = ["s1", "s2", "s3"];
/// Host names of the probe clients. The monitor and [`OTHERS`] are the remaining clients.
pub(crate) const PROBES: [&str; 2] = ["p0", "p1"];
pub(crate) const OTHERS: [&str; 7] =
    ["trainer", "tuner", "deleter", "reader", "records", "lifecycle", "zombie"];
/// The job that the faults aim at.
pub(crate) const JOB: &str = "probe";
pub(crate) const SHARDS: u32 = 4;
pub(crate) const CHECKPOINTS: &str = "s3://simulated/checkpoints";

pub(crate) const COORDINATOR_PORT: u16 = 7070;
const SERVER_PORT: u16 = 7170;
/// Interval between replica consistency checks, short enough for several checks per simulated
/// minute.
const CHECK_INTERVAL_MS: u64 = 700;
/// The shortest allowed lease, because a rollback waits for it to expire.
const LEASE_MS: u64 = 3000;
/// Longer than the failure timeout plus one lease, so that an implementation that waited only for
/// those would roll back a shard that is still being served.
const RESTORE_AFTER_MS: u64 = 6000;
/// Maximum clock drift, in parts per million. It is a thousand times that of real clocks, but well
/// within the margin of the extra lease that the leader waits (docs/internals/protocol.md 8.5).
const DRIFT_MAX: u64 = 100_000;

pub(crate) fn job(shared: &Shared) -> JobSpec {
    let min_in_sync = shared.settings.min_in_sync;
    JobSpec { min_in_sync, ..downpour_probe::job(JOB, SHARDS, shared.replicas) }
}

pub(crate) fn coordinators() -> Coordinators {
    Coordinators::new(addresses()).expect("the address list is not empty")
}

fn addresses() -> Vec<String> {
    COORDINATORS.map(|name| format!("{name}:{COORDINATOR_PORT}")).into()
}

pub(crate) fn start(sim: &mut Sim<'_>, shared: &Rc<Shared>) {
    let mut rng = Rng::new(shared.seed, 500);
    let mut drift = || rng.below(2 * DRIFT_MAX + 1) as i64 - DRIFT_MAX as i64;
    for (id, name) in (1..).zip(COORDINATORS) {
        let drift = drift();
        let storage = StableStorage::default();
        let shared = Rc::clone(shared);
        sim.host(name, move || {
            let down = shared.down.borrow().contains(name);
            let storage = storage.clone();
            let setting = shared.settings;
            async move {
                system::register_process(name, drift);
                if !down {
                    coordinator(id, name, storage, setting).await?;
                    return Err(format!("{name} exited unexpectedly").into());
                }
                std::future::pending().await
            }
        });
    }
    for name in SERVERS {
        let drift = drift();
        let shared = Rc::clone(shared);
        sim.host(name, move || {
            let down = shared.down.borrow().contains(name);
            let node = Node::default();
            shared.registries.borrow_mut().insert(name.into(), node.registry.clone());
            let has_disk = !down && shared.servers_with_disk.contains(&name);
            let disk = has_disk.then(|| new_disk(name, &shared));
            async move {
                system::register_process(name, drift);
                if !down {
                    server(name, addresses(), disk, node).await?;
                    return Err(format!("{name} exited unexpectedly").into());
                }
                std::future::pending().await
            }
        });
    }
}

/// Returns the disk and the cache size for a process that starts on `host`.
fn new_disk(host: &'static str, shared: &Shared) -> (Arc<Disk>, u64) {
    let mut disks = shared.disks.borrow_mut();
    let new = ServerDisk::new(host, Rng::new(shared.seed, 300_000 + disks.len() as u64));
    let parts = (Arc::clone(&new.disk), new.cache_bytes);
    disks.push(new);
    parts
}

async fn coordinator(
    id: u64,
    name: &str,
    storage: StableStorage,
    setting: Settings,
) -> anyhow::Result<()> {
    let mut config = downpour_coordinator::Config { id, lease_ms: LEASE_MS, ..Default::default() };
    // The probe counts the pushes that a rollback loses, and needs its session to go on.
    config.partial_rollback = true;
    if setting.rolls_back {
        config.restore_after_ms = RESTORE_AFTER_MS;
    }
    config.peers = (1..).zip(addresses()).map(|(id, address)| format!("{id}={address}")).collect();
    config.common.advertise = Some(format!("{name}:{COORDINATOR_PORT}"));
    // Small enough that members compact their logs and that lagging members need a snapshot.
    config.compact_entries = 64;
    let listener = TcpListener::bind(("0.0.0.0", COORDINATOR_PORT)).await?;
    let open = move || Ok(MemDisk::new(&storage));
    downpour_coordinator::server::run_on(open, config, listener, Node::default()).await
}

pub(crate) async fn server(
    name: &str,
    coordinators: Vec<String>,
    disk: Option<(Arc<Disk>, u64)>,
    node: Node,
) -> anyhow::Result<()> {
    let (disk, cache_bytes) = disk.unzip();
    let mut config = downpour_ps::Config {
        name: name.into(),
        coordinators,
        data_threads: 2,
        check_interval_ms: CHECK_INTERVAL_MS,
        disk_cache_bytes: cache_bytes.unwrap_or(0),
        ..Default::default()
    };
    config.common.advertise = Some(format!("{name}:{SERVER_PORT}"));
    let listener = TcpListener::bind(("0.0.0.0", SERVER_PORT)).await?;
    downpour_ps::run_on(disk, config, listener, node).await
}
