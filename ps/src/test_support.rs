//! A server without a network or coordinators, for the tests of `host` and `rpc`.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use downpour_core::cluster::view::JobView;
use downpour_node::metrics::Registry;
use downpour_node::shutdown::Shutdown;

use crate::config::Config;
use crate::host::coordinators::Coordinators;
use crate::host::lease::{BootTime, Lease};
use crate::host::membership::Current;
use crate::host::server_state::{Process, ServerState};
use crate::host::threads::DataThreads;
use crate::metrics::ServerMetrics;
use crate::pacing::Pacer;
use crate::shard::tests::fixture::{route, server, view};
use crate::storage::disk::Disk;
use crate::storage::memory::Memory;

/// Data threads shared by all test servers.
static THREADS: LazyLock<DataThreads> =
    LazyLock::new(|| DataThreads::start(2, &Shutdown::new(), Duration::ZERO).expect("threads"));

/// Returns a server that is the only replica of a one-shard job.
pub(crate) fn serving() -> (Arc<ServerState>, Current) {
    serving_with(|_| ())
}

/// Like `serving`, with a modified configuration.
pub(crate) fn serving_with(change: impl FnOnce(&mut Config)) -> (Arc<ServerState>, Current) {
    serving_on(None, change)
}

/// Like `serving_with`, with a disk.
pub(crate) fn serving_on(
    disk: Option<Arc<Disk>>,
    change: impl FnOnce(&mut Config),
) -> (Arc<ServerState>, Current) {
    let mut config = Config::default();
    change(&mut config);
    let memory = Memory::new(config.memory_limit, 1).expect("the OS reports resident memory");
    let metrics = ServerMetrics::new(&Registry::new());
    let process = Process {
        pacer: Pacer::new(config.transfer_bytes_per_s, metrics.clone()),
        config,
        coordinators: Coordinators::new(vec!["127.0.0.1:1".into()]).expect("an address"),
        metrics,
        memory,
        disk,
        threads: THREADS.clone(),
        shutdown: Shutdown::new(),
    };
    let host =
        ServerState::new(server(1), Lease::new(BootTime::now(), Duration::ZERO), Arc::new(process));
    host.lease.renew(BootTime::now(), Duration::from_secs(3600), 0);
    host.on_view(JobView::clone(&view(1, route(1, 1, 1, &[1]))));
    let current = Arc::new(ArcSwapOption::from(Some(Arc::clone(&host))));
    (host, current)
}
