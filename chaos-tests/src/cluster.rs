//! A test cluster of real processes, with helpers to query it.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use downpour_client::Coordinators;
use downpour_core::id::{NodeId, ShardId};
use downpour_local::testing::wait_for_async;
use downpour_local::{Interrupt, LocalCluster, Options};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::sync::Notify;

use crate::disk::SmallDisk;
use crate::leftovers;
use crate::network::Network;
use crate::proxy::Proxy;
use crate::rotation::Rotation;
use downpour_probe::{Probe, Tally};

const COORDINATORS: usize = 3;
/// Coordinator arguments that compact the log often enough for a run to include Raft snapshots.
const SNAPSHOTS: [&str; 2] = ["--compact-entries", "64"];
/// The `--disk-cache-bytes` and `--disk-limit` of the servers, in turn. The rows of a scenario
/// exceed each cache, and the one limit that is not 0.
const SERVER_DISKS: [(u64, u64); 3] = [(512 << 10, 0), (2 << 20, 4 << 20), (5 << 20, 0)];

/// Timeout for anything that a test waits for.
pub const DEADLINE: Duration = Duration::from_secs(60);
/// Number of pushes that must be acknowledged after a change, to exercise the resulting state.
const PUSHES_AFTER: u64 = 500;

/// Configuration of a test cluster.
#[derive(Clone, Debug, Default)]
pub struct Setup {
    /// Number of parameter servers.
    pub servers: usize,
    /// How many of the `servers` are not started at launch.
    pub servers_later: usize,
    /// Whether all traffic goes through proxies, so that network faults can be injected.
    pub proxied: bool,
    /// Whether each coordinator gets a small disk that can be filled. Requires permission to mount.
    pub small_disks: bool,
    /// Whether the servers keep most rows on disk, with tiny caches of different sizes.
    pub server_disks: bool,
    /// Extra command-line arguments for the coordinators.
    pub coordinator_args: Vec<String>,
    /// Extra command-line arguments for the servers.
    pub server_args: Vec<String>,
    /// Whether the cluster and this process use mutual TLS.
    pub tls: bool,
    /// Cancels every wait when set.
    pub interrupt: Interrupt,
}

/// A running cluster, with a runtime for its clients and a handle to its coordinators.
///
/// Dropping it kills the cluster but keeps the logs, because a failing test returns early. The logs
/// are deleted after [`stop`](TestCluster::stop), [`discard`](TestCluster::discard) or an
/// interrupt.
pub struct TestCluster {
    /// Renews the certificates, if the cluster uses TLS. It stops before they are deleted.
    pub(crate) rotation: Option<Rotation>,
    /// The coordinator and server processes.
    pub processes: LocalCluster,
    /// The runtime for clients in this process.
    pub runtime: Runtime,
    /// A client for the coordinators.
    pub coordinators: Coordinators,
    /// The network shared by the proxies, if the cluster is proxied.
    pub network: Option<Network>,
    /// The disk of each coordinator, if small disks are enabled.
    pub disks: Vec<SmallDisk>,
    /// The proxy in front of each process, coordinators first, if the cluster is proxied.
    pub proxies: Vec<Proxy>,
    /// Proxies of removed coordinators. They now forward to other coordinators, because servers are
    /// started with the original addresses.
    pub(crate) old_proxies: Vec<Proxy>,
    /// Log files of removed coordinators.
    pub(crate) old_logs: Vec<PathBuf>,
    interrupt: Interrupt,
    /// Whether the logs can be deleted on drop.
    discard_logs: bool,
    // Declared last so that it is dropped after the processes and mounts that use it.
    dir: TempDir,
}

impl TestCluster {
    /// Starts three coordinators and `servers` servers.
    ///
    /// # Errors
    /// Fails if a binary is missing (build it with `cargo build --bins`) or a process does not
    /// become ready.
    pub fn start(servers: usize) -> Result<TestCluster> {
        Self::launch(&Setup { servers, ..Setup::default() })
    }

    /// Starts three coordinators and the servers described by `setup`.
    ///
    /// # Errors
    /// Fails if a binary is missing, a process does not become ready, or the system lacks a feature
    /// that `setup` needs.
    pub fn launch(setup: &Setup) -> Result<TestCluster> {
        leftovers::remove();
        let dir = tempfile::Builder::new().prefix("downpour-chaos-").tempdir()?;
        let network = setup.proxied.then(Network::new).transpose()?;
        let coordinators = (1..=COORDINATORS).map(|id| format!("coordinator-{id}"));
        let names = coordinators.chain((0..setup.servers).map(|index| format!("ps-{index}")));
        let proxies = names.filter_map(|name| Some(Proxy::in_network(network.as_ref()?, name)));
        let proxies: Vec<Proxy> = proxies.collect::<Result<_>>()?;
        let options = Options {
            coordinators: COORDINATORS,
            servers: setup.servers,
            dir: Some(dir.path().to_owned()),
            advertise: proxies.iter().map(|proxy| proxy.address().to_string()).collect(),
            interrupt: setup.interrupt.clone(),
            coordinator_args: (SNAPSHOTS.map(String::from).into_iter())
                // The probe counts the pushes that a rollback loses, and needs its session for it.
                .chain(["--partial-rollback".to_owned()])
                .chain(setup.coordinator_args.iter().cloned())
                .collect(),
            server_args: setup.server_args.clone(),
            tls: setup.tls,
            ..Options::default()
        };
        let processes = LocalCluster::prepare(&options)
            .context("start a cluster (build its binaries with `cargo build --bins`)")?;
        for (proxy, process) in
            proxies.iter().zip(processes.coordinators.iter().chain(&processes.servers))
        {
            proxy.forward_to(process.address());
        }
        processes.install_credentials()?;
        let rotation = processes.certs().map(Rotation::start).transpose()?;
        let coordinators = Coordinators::parse(&processes.coordinator_addresses())?;
        let runtime = Runtime::new().context("start a runtime")?;
        let mut cluster = TestCluster {
            processes,
            runtime,
            coordinators,
            network,
            disks: Vec::new(),
            proxies,
            rotation,
            old_proxies: Vec::new(),
            old_logs: Vec::new(),
            interrupt: setup.interrupt.clone(),
            discard_logs: false,
            dir,
        };
        for index in (0..COORDINATORS).filter(|_| setup.small_disks) {
            cluster.disks.push(SmallDisk::mount(&cluster.data_dir(index))?);
        }
        for index in (0..setup.servers).filter(|_| setup.server_disks) {
            let (cache_bytes, limit) = SERVER_DISKS[index % SERVER_DISKS.len()];
            let args = [
                format!("--disk={}", cluster.disk_dir(index).display()),
                format!("--disk-cache-bytes={cache_bytes}"),
                format!("--disk-limit={limit}"),
            ];
            cluster.processes.servers[index].add_args(args.map(Into::into));
        }
        let servers = setup.servers - setup.servers_later;
        cluster.processes.start_some(servers, options.ready_timeout)?;
        Ok(cluster)
    }

    /// Returns the data directory of a coordinator.
    #[must_use]
    pub fn data_dir(&self, coordinator: usize) -> PathBuf {
        let name = self.processes.coordinators[coordinator].name();
        let number = name.rsplit('-').next().unwrap_or(name);
        self.dir.path().join("coordinators").join(number)
    }

    /// Returns the `--disk` directory of a server.
    pub(crate) fn disk_dir(&self, server: usize) -> PathBuf {
        self.dir.path().join("disks").join(self.processes.servers[server].name())
    }

    /// Runs `change` while `probe` pushes, and continues until some more pushes are acknowledged.
    /// If `change` fails, the probe stops immediately, because its pushes may never be
    /// acknowledged.
    ///
    /// # Errors
    /// Fails if `change` fails or a push is rejected.
    pub fn push_during(
        &mut self,
        probe: &mut Probe,
        change: impl FnOnce(&mut TestCluster) -> Result<()>,
    ) -> Result<()> {
        let done = AtomicBool::new(false);
        let failed = Notify::new();
        let handle = self.runtime.handle().clone();
        std::thread::scope(|scope| {
            let pushing = scope.spawn(|| {
                let mut goal = None;
                let enough = |tally: &Tally| {
                    let now = tally.acknowledged;
                    done.load(Ordering::Acquire) && now >= *goal.get_or_insert(now + PUSHES_AFTER)
                };
                handle.block_on(async {
                    tokio::select! {
                        pushed = probe.push_until(enough) => pushed,
                        () = failed.notified() => Ok(()),
                    }
                })
            });
            let changed = change(self);
            match &changed {
                Ok(()) => done.store(true, Ordering::Release),
                Err(_) => failed.notify_one(),
            }
            let pushed = pushing.join().map_err(|_| anyhow!("the client panicked"))?;
            changed.and(pushed)
        })
    }

    /// Verifies that each push of `probe`, which must be the job's only client, was applied exactly
    /// once.
    ///
    /// # Errors
    /// Fails if an acknowledged push is missing or duplicated, or if the client saw an error.
    pub fn verify_exactly_once(&self, mut probe: Probe) -> Result<()> {
        let counters = self.runtime.block_on(probe.counters())?;
        let tally = self.runtime.block_on(probe.verify())?;
        ensure!(tally.lost == 0 && tally.duplicated == 0, "{tally:?}");
        ensure!(tally.client_errors == 0, "the client saw errors: {tally:?}");
        ensure!(
            counters.iter().all(|&(_, count)| count == tally.acknowledged as f32),
            "{} acknowledged, counted {counters:?}",
            tally.acknowledged
        );
        Ok(())
    }

    /// Returns the checkpoint directory, which every process can access.
    #[must_use]
    pub fn checkpoints(&self) -> PathBuf {
        self.dir.path().join("checkpoints")
    }

    /// Returns the index of the current coordinator leader.
    ///
    /// # Errors
    /// Fails if there is no leader within [`DEADLINE`].
    pub fn leader(&self) -> Result<usize> {
        let leader = || async {
            let cluster = self.coordinators.cluster().await.ok()?;
            let leader = cluster.members.iter().find(|member| member.leader)?;
            self.coordinator_at(&leader.address)
        };
        self.runtime.block_on(wait_for_async("a coordinator leader", DEADLINE, leader))
    }

    /// Returns the index of the server that is the primary of `shard`, and the shard's primary
    /// epoch.
    ///
    /// # Errors
    /// Fails if the job does not exist or the shard is lost.
    pub fn primary(&self, job: &str, shard: ShardId) -> Result<(usize, u64)> {
        self.runtime.block_on(async {
            let cluster = self.coordinators.cluster().await?;
            let view = self.coordinators.job(job).await?;
            let route = view.route(shard).context("the job has no such shard")?;
            let primary = route.primary.context("the shard is lost")?;
            let server = self.index_of(&cluster, primary.node)?;
            Ok((server, route.epoch.0))
        })
    }

    fn index_of(
        &self,
        cluster: &downpour_proto::v1::GetClusterResponse,
        node: NodeId,
    ) -> Result<usize> {
        let node = cluster.nodes.iter().find(|view| view.node == node.0);
        let name = &node.context("the primary's node is not listed")?.name;
        let index = self.processes.servers.iter().position(|process| process.name() == name);
        index.with_context(|| format!("no process is named {name}"))
    }

    /// Shuts down every process gracefully.
    ///
    /// # Errors
    /// Fails if a process does not exit cleanly on SIGTERM.
    pub fn stop(mut self) -> Result<()> {
        let errors = self.processes.stop(DEADLINE);
        ensure!(errors.is_empty(), "processes did not exit cleanly: {errors:?}");
        self.discard();
        Ok(())
    }

    /// Kills all remaining processes and deletes the logs.
    pub fn discard(mut self) {
        self.discard_logs = true;
        drop(self);
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if !self.discard_logs && !self.interrupt.is_set() {
            self.dir.disable_cleanup(true);
            eprintln!("the logs of the cluster are in {}", self.processes.log_dir().display());
        }
    }
}
