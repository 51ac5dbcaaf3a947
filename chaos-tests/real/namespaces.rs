//! Runs a cluster in network namespaces, over the kernel's real TCP stack. Links that go down and
//! one-way partitions must not lose or duplicate a push.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use downpour_chaos_tests::hosts::{Hosts, Program};
use downpour_client::Coordinators;
use downpour_core::cluster::view::JobView;
use downpour_core::id::ShardId;
use downpour_local::binary;
use downpour_local::testing::wait_for_async;
use downpour_probe::Probe;
use downpour_proto::v1;
use tokio::runtime::Runtime;

const JOB: &str = "namespaces";
const SHARDS: u32 = 8;
const COORDINATORS: usize = 3;
const SERVERS: usize = 3;
const DEADLINE: Duration = Duration::from_secs(60);
const PORT: u16 = 7070;

struct Cluster {
    hosts: Hosts,
    programs: Vec<Program>,
    runtime: Runtime,
    coordinators: Coordinators,
}

impl Cluster {
    fn start(hosts: Hosts, dir: &std::path::Path) -> Result<Self> {
        let at = |host: usize| format!("{}:{PORT}", hosts.address(host));
        let all: Vec<String> = (0..COORDINATORS).map(at).collect();
        let peers: Vec<String> = (1..).zip(&all).map(|(id, at)| format!("{id}={at}")).collect();
        let mut programs = Vec::new();
        for host in 0..COORDINATORS + SERVERS {
            let (name, mut args) = if host < COORDINATORS {
                let data = dir.join(format!("coordinator-{}", host + 1));
                let args =
                    ["--id".into(), (host + 1).to_string(), "--peers".into(), peers.join(",")];
                let data = ["--data-dir".into(), data.display().to_string()];
                ("downpour-coordinator", [args.to_vec(), data.to_vec()].concat())
            } else {
                let name = format!("ps-{}", host - COORDINATORS);
                ("downpour-ps", vec!["--name".into(), name, "--coordinators".into(), all.join(",")])
            };
            args.extend(["--listen".into(), at(host), "--insecure".into()]);
            let log = dir.join(format!("host-{host}.log")).display().to_string();
            let program = binary(name, None)?.display().to_string();
            programs.push(hosts.start(host, &program, &args, &log)?);
        }
        let coordinators = Coordinators::parse(&all.join(","))?;
        Ok(Self { hosts, programs, runtime: Runtime::new()?, coordinators })
    }

    /// Polls the committed state until `check` returns `Some`, and returns that value.
    fn until<T>(
        &self,
        what: &str,
        check: impl Fn(&v1::GetClusterResponse, &JobView) -> Option<T>,
    ) -> Result<T> {
        let seen = || async {
            let state = self.coordinators.cluster().await.ok()?;
            let view = self.coordinators.job(JOB).await.ok()?;
            check(&state, &view)
        };
        self.runtime.block_on(wait_for_async(what, DEADLINE, seen))
    }

    /// Waits until all in-sync sets are full and all servers are alive, and returns the host of
    /// each shard's primary.
    fn wait_until_healthy(&self) -> Result<Vec<usize>> {
        self.until("full in-sync sets", |state, view| {
            let alive = state.nodes.iter().filter(|node| node.alive).count();
            let full = view.shards.iter().all(|route| route.in_sync.len() == 2);
            let host = |node: u32| {
                let view = state.nodes.iter().find(|view| view.node == node)?;
                let number: usize = view.name.strip_prefix("ps-")?.parse().ok()?;
                Some(COORDINATORS + number)
            };
            let primaries = view.shards.iter().map(|route| host(route.primary?.node.0));
            (alive == SERVERS && full).then(|| primaries.collect())?
        })
    }

    fn leader(&self) -> Result<usize> {
        self.until("a leader", |state, _| {
            state.members.iter().find(|member| member.leader).map(|one| one.id as usize - 1)
        })
    }

    /// Partitions a server until its shards fail over, then partitions the coordinator leader until
    /// a new one is elected.
    fn inject_partitions(
        &mut self,
        partition: impl Fn(&Hosts, usize, bool) -> Result<()>,
    ) -> Result<()> {
        let primaries = self.wait_until_healthy()?;
        let server = *primaries.first().context("the job has no shards")?;
        let epoch = |view: &JobView| view.route(ShardId(0)).map(|route| route.epoch);
        let before = self.until("a route", |_, view| epoch(view))?;
        partition(&self.hosts, server, true)?;
        self.until("a promotion", |_, view| epoch(view).filter(|&now| now > before))?;
        partition(&self.hosts, server, false)?;
        self.wait_until_healthy()?;
        let leader = self.leader()?;
        partition(&self.hosts, leader, true)?;
        self.until("another leader", |state, _| {
            state.members.iter().find(|one| one.leader && one.id as usize - 1 != leader).map(drop)
        })?;
        partition(&self.hosts, leader, false)?;
        self.programs.iter_mut().try_for_each(Program::check)
    }
}

#[test]
#[ignore = "slow"]
fn no_push_is_lost_to_link_failures_or_one_way_partitions() -> Result<()> {
    let hosts = match Hosts::new(COORDINATORS + SERVERS) {
        Ok(hosts) => hosts,
        Err(error) => {
            eprintln!(
                "NOT RUN: this test needs network namespaces (root, or CAP_NET_ADMIN and CAP_SYS_ADMIN; iproute2): {error:#}"
            );
            return Ok(());
        }
    };
    let mut dir = tempfile::Builder::new().prefix("downpour-hosts-").tempdir()?;
    let run_with_faults = run_with_faults(hosts, dir.path());
    if run_with_faults.is_err() {
        dir.disable_cleanup(true);
        eprintln!("the logs are in {}", dir.path().display());
    }
    run_with_faults
}

fn run_with_faults(hosts: Hosts, dir: &std::path::Path) -> Result<()> {
    let mut cluster = Cluster::start(hosts, dir)?;
    let job = downpour_probe::job(JOB, SHARDS, 2);
    let coordinators = cluster.coordinators.clone();
    let join = || async { Probe::join(&coordinators, &job, 0).await.ok() };
    let mut probe = cluster.runtime.block_on(wait_for_async("a job", DEADLINE, join))?;
    let stop = Arc::new(AtomicBool::new(false));
    let stopped = Arc::clone(&stop);
    let pushing = cluster.runtime.spawn(async move {
        probe.push_until_set(&stopped).await?;
        anyhow::Ok(probe)
    });
    let done = cluster.inject_partitions(Hosts::cut_off).context("link failures");
    let done =
        done.and_then(|()| cluster.inject_partitions(Hosts::mute).context("one-way partitions"));
    stop.store(true, Ordering::Relaxed);
    let probe = cluster.runtime.block_on(pushing)??;
    done?;
    let tally = cluster.runtime.block_on(downpour_probe::verify_all(vec![probe]))?;
    ensure!((tally.lost, tally.duplicated, tally.client_errors) == (0, 0, 0), "{tally:?}");
    ensure!(tally.acknowledged > 100, "{tally:?}");
    Ok(())
}
