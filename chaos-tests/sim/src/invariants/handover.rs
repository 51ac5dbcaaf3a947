//! Moves a job back and forth between two small clusters that share a checkpoint location
//! (docs/internals/protocol.md 1.6, 8.11 and 8.12). Each seed runs this after its faults.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::{Access, Store};
use downpour_client::{
    Coordinators, Job, PushBatch, RowGradients, Session, SessionOptions, TableRows,
};
use downpour_coordinator::raft::mem_disk::{MemDisk, StableStorage};
use downpour_node::process::Node;
use downpour_proto::transport::net::TcpListener;
use downpour_proto::v1;
use tokio::time::sleep;
use turmoil::{Builder, Sim};

use crate::cluster::{self, CHECKPOINTS, COORDINATOR_PORT};
use crate::invariants::operator::{restore_request, take_checkpoint};
use crate::rng::Rng;
use crate::shared::Shared;
use crate::system;

const INVARIANT: &str = "a location has the model that its one writer last saved or restored";
/// The coordinator and the server of each cluster.
const HOSTS: [(&str, &str); 2] = [("east-c", "east-s"), ("west-c", "west-s")];
const JOB: &str = "handover";
const ACTIONS: usize = 10;
const LOAD_TIME: Duration = Duration::from_millis(100);
const SAVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Long enough for an election and several heartbeats.
const EMPTY_DISK_TIME: Duration = Duration::from_secs(3);
/// The most by which a coordinator's wall clock is wrong.
const SKEW_MS_MAX: u64 = 600_000;

/// What the operator asks of the simulation.
#[derive(Default)]
struct Machines {
    restarts: RefCell<Vec<&'static str>>,
    /// Whether a coordinator that starts finds an empty disk in place of its own.
    disk_is_missing: Cell<bool>,
}

pub(crate) fn check(shared: &Shared) {
    if let Err(error) = simulate(shared.seed) {
        shared.report_violation(INVARIANT, error);
    }
}

fn simulate(seed: u64) -> turmoil::Result {
    let mut sim = Builder::new()
        .rng_seed(seed)
        .epoch(UNIX_EPOCH)
        .enable_random_order()
        .tick_duration(Duration::from_millis(10))
        .max_message_latency(Duration::from_millis(10))
        .tcp_capacity(1 << 16)
        .simulation_duration(Duration::from_secs(600))
        .build();
    let machines = Rc::new(Machines::default());
    for hosts in HOSTS {
        start(&mut sim, hosts, Rc::clone(&machines));
    }
    let operator = Operator::run(seed, Rc::clone(&machines));
    sim.client("operator", async { Ok(operator.await.map_err(|error| format!("{error:#}"))?) });
    let started = system::elapsed();
    loop {
        system::set_elapsed(started + sim.elapsed());
        for host in machines.restarts.take() {
            sim.crash(host);
            sim.bounce(host);
        }
        if sim.step()? {
            return Ok(());
        }
    }
}

fn address(coordinator: &str) -> String {
    format!("{coordinator}:{COORDINATOR_PORT}")
}

fn start(
    sim: &mut Sim<'_>,
    (coordinator, server): (&'static str, &'static str),
    machines: Rc<Machines>,
) {
    let own = StableStorage::default();
    sim.host(coordinator, move || {
        let storage = if machines.disk_is_missing.get() { Default::default() } else { own.clone() };
        async move {
            system::register_process(coordinator, 0);
            let mut config = downpour_coordinator::Config::default();
            config.common.advertise = Some(address(coordinator));
            let listener = TcpListener::bind(("0.0.0.0", COORDINATOR_PORT)).await?;
            let open = move || Ok(MemDisk::new(&storage));
            Ok(downpour_coordinator::server::run_on(open, config, listener, Node::default())
                .await?)
        }
    });
    sim.host(server, move || async move {
        Ok(cluster::server(server, vec![address(coordinator)], None, Node::default()).await?)
    });
}

struct Operator {
    clusters: [Coordinators; 2],
    /// The index of the cluster that trains the job.
    active: usize,
    /// The number of pushes in the live model.
    count: f32,
    /// The name and the count of every checkpoint.
    saved: Vec<(String, f32)>,
    /// The index in `saved` of the current model.
    current: usize,
}

impl Operator {
    async fn run(seed: u64, machines: Rc<Machines>) -> Result<()> {
        let connect = |(host, _)| Coordinators::new(vec![address(host)]).expect("an address");
        let clusters = HOSTS.map(connect);
        let mut operator = Self { clusters, active: 0, count: 0.0, saved: Vec::new(), current: 0 };
        let repository = Repository::new(Store::open(CHECKPOINTS, Access::Read)?);
        let mut rng = Rng::new(seed, 700);
        operator.train().await?;
        operator.save().await?;
        for (coordinator, _) in HOSTS {
            system::set_wall_clock(coordinator, rng.below(SKEW_MS_MAX) as i64);
        }
        for _ in 0..ACTIONS {
            match rng.below(7) {
                0 | 1 => operator.hand_over(rng.millis(0, 600)).await?,
                2 => operator.restore(rng.below(operator.saved.len() as u64) as usize).await?,
                3 => {
                    for is_missing in [true, false] {
                        machines.disk_is_missing.set(is_missing);
                        machines.restarts.borrow_mut().push(HOSTS[operator.active].0);
                        sleep(EMPTY_DISK_TIME).await;
                    }
                }
                _ => operator.save().await?,
            }
            let found = repository.latest(JOB).await?.manifest.checkpoint;
            let (expected, _) = &operator.saved[operator.current];
            ensure!(found.as_str() == expected, "the current model is {found}, not {expected}");
            operator.train().await?;
        }
        Ok(())
    }

    /// Checks the live model, and pushes once.
    async fn train(&mut self) -> Result<()> {
        let job = Job::Create(downpour_probe::job(JOB, 1, 1));
        let options = SessionOptions::worker("operator");
        let session = Session::open(&self.clusters[self.active], &job, options).await?;
        let table = downpour_probe::counting_table("count");
        let variable = session.define(&[table]).await?[0].variable.id;
        let mut values = [0.0];
        session.pull(&mut [TableRows { variable, keys: &[1], values: &mut values }], None).await?;
        ensure!(values == [self.count], "the live model has {values:?} of {} pushes", self.count);
        let rows = vec![RowGradients { variable, keys: &[1], gradients: (&[-1.0]).into() }];
        session.push(&PushBatch { rows, ..PushBatch::default() }).await?.await?;
        self.count += 1.0;
        Ok(session.close().await?)
    }

    async fn save(&mut self) -> Result<()> {
        let name = save(&self.clusters[self.active]).await?;
        self.current = self.saved.len();
        self.saved.push((name, self.count));
        Ok(())
    }

    async fn restore(&mut self, index: usize) -> Result<()> {
        let (name, count) = &self.saved[index];
        restore(&self.clusters[self.active], name).await?;
        self.count = *count;
        self.current = index;
        Ok(())
    }

    /// Resumes on the other cluster, `delay` after the old one has started another checkpoint.
    async fn hand_over(&mut self, delay: Duration) -> Result<()> {
        let old = &self.clusters[self.active];
        self.active = 1 - self.active;
        let resume = async {
            sleep(delay).await;
            restore(&self.clusters[self.active], "").await
        };
        let (saved, resumed) = tokio::join!(save(old), resume);
        let resumed = resumed?;
        if let Ok(saved) = saved {
            ensure!(saved == resumed, "the old cluster saved {saved}, but {resumed} was resumed");
        }
        if self.saved.iter().all(|(name, _)| *name != resumed) {
            self.current = self.saved.len();
            self.saved.push((resumed, self.count));
        }
        self.count = self.saved[self.current].1;
        ensure!(save(old).await.is_err(), "the old cluster still saves the job");
        Ok(())
    }
}

async fn save(cluster: &Coordinators) -> Result<String> {
    take_checkpoint(cluster, JOB, true, SAVE_TIMEOUT).await
}

/// Restores a checkpoint, or the current model if its name is empty. Returns the name.
async fn restore(cluster: &Coordinators, checkpoint: &str) -> Result<String> {
    let request = restore_request(JOB, checkpoint);
    loop {
        let restored = cluster.restore_job(&request).await.context("cannot restore the job")?;
        // The other cluster may complete a checkpoint while this one loads.
        sleep(LOAD_TIME).await;
        let record =
            v1::RecordRestoreRequest { job: restored.job, is_chosen: !checkpoint.is_empty() };
        if !cluster.record_restore(record).await?.is_outdated {
            return Ok(restored.checkpoint);
        }
    }
}
