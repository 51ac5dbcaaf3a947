//! `psctl run`: one node of a run. It is `psctl local` with a share of the cluster, and with a
//! [`Rendezvous`] between the steps.

use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use downpour_local::rendezvous::{self, Outcome, Phase, Rendezvous};
use downpour_local::{
    Error, Interrupt, Limits, LocalCluster, LocalRank, Options, RunRecord, Secret, Share, stop_all,
};
use downpour_proto::access::Role;
use downpour_proto::transport::tls;

use super::local::final_save::FinalSave;
use super::local::limits::{self, LimitArgs};
use super::local::program::{Placement, Program, restart};
use super::local::{POLL_INTERVAL, STOP_TIMEOUT, display};
use crate::cli::Exit;
use crate::output::Format;

mod allocation;
mod memory;

use allocation::{Allocation, Interface};

/// The offsets from `--port`, which belongs to the first of three hubs.
const COORDINATOR_PORTS: u16 = 3;
const MASTER_PORT: u16 = 6;
/// How long the coordinators wait for the final saves of other nodes.
const SAVE_TIMEOUT: Duration = Duration::from_secs(80);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Run the same command on every node. Each node starts a parameter server and its workers, and the \
first three (or with two nodes, the first) also a coordinator. A node that restarts joins again. \
The workers get the variables that `psctl local --help` lists.

Examples:
  srun --nodes 8 psctl run --workers 4 -- python train.py
  mpirun -n 8 --map-by node psctl run --hosts node-0 -- python train.py
  psctl run --hosts a,b,c --node-rank 1 -- python train.py

The nodes use mutual TLS. They derive their certificates from the run's name and a secret, which \
comes from --secret-file, DOWNPOUR_SECRET, or ~/.config/downpour/secret in a shared home directory.

Exit status: 0 if all workers have finished, the status of the first worker that fails (1 in place \
of 255), 143 after a signal, \
 75 after the loss of the coordinators, 2 for a usage error and otherwise 1.")]
pub(crate) struct Args {
    /// Number of workers on each node
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    workers: u16,
    /// Number of nodes [default: the launcher's number of tasks, or the number of --hosts]
    #[arg(long, value_name = "COUNT")]
    nodes: Option<u32>,
    /// Rank of this node, from 0 [default: the launcher's rank]
    #[arg(long, value_name = "RANK")]
    node_rank: Option<u32>,
    /// Hosts of the nodes, by rank. The first is enough, unless the next two can return with other
    /// IP addresses [default: MASTER_ADDR, or Slurm's first node]
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    hosts: Vec<String>,
    /// Name that tells this run from others [default: from the scheduler's job and the command]
    #[arg(long)]
    name: Option<String>,
    /// First of seven ports that must be free on the first three nodes [default: one from 61000,
    /// chosen by the name]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=65529))]
    port: Option<u16>,
    /// Private file with at least 16 random bytes, the same on all nodes
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Default replicas per shard, including the primary; reduced to the number of nodes
    #[arg(long, value_name = "COUNT", default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=3))]
    replicas: u16,
    #[command(flatten)]
    limits: LimitArgs,
    /// How long to wait for a node to arrive, or to return
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = humantime::parse_duration)]
    timeout: Duration,
    /// How many times to restart each process after a signal kills it
    #[arg(long, value_name = "COUNT", default_value_t = 5)]
    max_restarts: u32,
    /// Keep the logs of the servers also after a success. They are in TMPDIR
    #[arg(long)]
    keep: bool,
    /// The program and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

struct Node<'a> {
    args: &'a Args,
    placement: Placement,
    rendezvous: Rendezvous,
    interrupt: Interrupt,
    final_save: FinalSave,
}

pub(crate) fn run(args: &Args, format: Format) -> anyhow::Result<()> {
    let outcome = match take_part(args, format) {
        Err(error) if matches!(error.downcast_ref(), Some(Error::Interrupted)) => {
            Outcome::stopped()
        }
        ended => ended?,
    };
    ensure!(outcome.status == 0, Exit::Run(outcome.status, outcome.message));
    Ok(())
}

fn take_part(args: &Args, format: Format) -> anyhow::Result<Outcome> {
    let interrupt = Interrupt::on_signals().context("cannot install signal handlers")?;
    let program =
        Program::user(&args.command[0], &args.command[1..], args.workers, args.max_restarts)?;
    let allocation = Allocation::new(args).map_err(|error| Exit::Usage(error.to_string()))?;
    let Allocation { rank, size, port, .. } = allocation;
    let limits = server_limits(args)?;
    let secret = if size.nodes == 1 {
        Secret::random()?
    } else {
        Secret::load(args.secret_file.as_deref())?
    };
    let record = RunRecord::locate(&secret, &allocation.name, size, rank);
    let record = record.as_ref();
    let Interface { listen, stable_host, host } =
        match allocation.interface(args.timeout, &interrupt) {
            Ok(interface) => interface,
            Err(error) => return missed_outcome(record, error),
        };
    let options = Options {
        coordinators: 0,
        servers: 0,
        supervised: true,
        interrupt: interrupt.clone(),
        ..Options::default()
    };
    let mut cluster = LocalCluster::prepare(&options)?;
    cluster.use_secret(&secret, &allocation.name)?;
    tls::install(cluster.tls_dir(Role::Server).as_deref())?;
    let rendezvous = Rendezvous::start(rendezvous::Options {
        rank,
        size,
        hosts: allocation.hosts,
        host: stable_host.clone(),
        listen: listen.clone(),
        port,
        timeout: args.timeout,
        interrupt: interrupt.clone(),
    })?;
    let explain = |obstacle: &str| print_status!("node {rank} is waiting: {obstacle}");
    let hubs = match rendezvous.arrive(explain) {
        Ok(hubs) => hubs,
        Err(error) => return missed_outcome(record, error),
    };
    if let Some(Err(error)) = record.map(RunRecord::join) {
        print_status!(
            "node {rank} cannot record the run ({error}), so it fails if it restarts after the \
             end; set XDG_STATE_HOME to a folder that all nodes share"
        );
    }
    let coordinators = hubs.iter().zip(port + COORDINATOR_PORTS..);
    // A node that has returned on another machine cannot take its coordinator's address along.
    let is_hub = hubs.get(usize::from(rank)) == Some(&stable_host);
    cluster.add_share(Share {
        rank: rank.into(),
        coordinators: coordinators.map(|(host, port)| format!("{host}:{port}")).collect(),
        coordinator_port: is_hub.then(|| port + COORDINATOR_PORTS + rank),
        listen,
        host,
        limits,
    })?;
    let placement = Placement {
        node: rank,
        nodes: size.nodes,
        servers: size.nodes,
        replicas: args.replicas,
        master: (hubs[0].clone(), port + MASTER_PORT),
        resumes: args.max_restarts > 0,
    };
    let mut node =
        Node { args, placement, rendezvous, interrupt, final_save: FinalSave::default() };
    if let Err(error) = node.train(&mut cluster, &program, format) {
        node.fail(&error);
    }
    Ok(node.stop(cluster, record))
}

fn server_limits(args: &Args) -> anyhow::Result<Limits> {
    let mut requested = args.limits.requested()?;
    // A server with a disk fills its memory, so the nodes on one machine must divide it.
    let servers = if requested.disk.is_some() { LocalRank::from_env()?.count.into() } else { 1 };
    requested.memory_bytes = memory::for_server(args.limits.server_memory, args.workers, servers)?;
    limits::divide(requested, servers)
}

/// Returns the outcome of the run that this node has missed, or else why it has found no others.
///
/// A node looks for the others first, because the same command may be starting another run.
fn missed_outcome(record: Option<&RunRecord>, error: anyhow::Error) -> anyhow::Result<Outcome> {
    let is_interrupted = matches!(error.downcast_ref(), Some(Error::Interrupted));
    let outcome = record.filter(|_| !is_interrupted).and_then(RunRecord::missed_outcome);
    let outcome = outcome.ok_or(error)?;
    print_status!("the run ended with status {} before this node returned", outcome.status);
    store_outcome(record, &outcome);
    Ok(outcome)
}

fn store_outcome(record: Option<&RunRecord>, outcome: &Outcome) {
    if let Some(Err(error)) = record.map(|record| record.leave(outcome)) {
        print_status!("psctl: cannot store the run's outcome for nodes that return later: {error}");
    }
}

impl Node<'_> {
    /// Ends the run, unless `error` is a signal, which concerns only this node.
    fn fail(&self, error: &anyhow::Error) {
        let message = format!("node {}: {error:#}", self.placement.node);
        self.rendezvous.end(match error.downcast_ref() {
            Some(Error::Interrupted) => return,
            // Signals arrive one by one, and a worker may fail because its peer has stopped.
            Some(Error::ProgramFailed { .. }) if self.rendezvous.is_shrinking() => Outcome {
                message: format!("a signal stopped a node, and then {message}"),
                ..Outcome::stopped()
            },
            Some(Error::ProgramFailed { status, .. }) => {
                // containerd reports 255 for a node that has rebooted, after which a Job goes on.
                let status = status.code().filter(|&code| code != 255).unwrap_or(1);
                Outcome { status: status as u8, message, saves: false }
            }
            _ => Outcome::failed(message),
        });
    }

    /// Returns when this node fails or gets a signal, or when the run ends.
    fn train(
        &mut self,
        cluster: &mut LocalCluster,
        program: &Program,
        format: Format,
    ) -> anyhow::Result<()> {
        let Self { args, placement, rendezvous, interrupt, final_save } = self;
        cluster.start_all(args.timeout)?;
        // The first worker creates the job, whose shards go to the servers that are there.
        rendezvous.meet(Phase::Serving, args.timeout);
        ensure!(!interrupt.is_set(), Error::Interrupted);
        let mut restarts = [0; 2];
        let mut supervise = |cluster: &mut LocalCluster| {
            if interrupt.is_set() {
                rendezvous.enter(Phase::StoppingWorkers);
                if rendezvous.outcome().is_none_or(|outcome| outcome.saves) {
                    final_save.announce(cluster);
                }
                return Ok(());
            }
            // A single server has no backup from which it could get its shards again.
            let max_restarts = if placement.nodes > 1 { args.max_restarts } else { 0 };
            cluster.processes().zip(&mut restarts).try_for_each(|(process, restarts)| match process
                .poll()?
            {
                Some(status) if status.signal().is_some() => {
                    restart(process, status, restarts, max_restarts)
                }
                Some(_) => process.check(),
                None => Ok(()),
            })
        };
        let coordinators = cluster.coordinator_addresses();
        let tls_dir = cluster.tls_dir(Role::Operator).unwrap_or_default();
        let mut work = || program.run(cluster, placement, interrupt, &mut supervise);
        if rendezvous.has_finished() {
            print_status!("the workers of node {} finished before it restarted", placement.node);
        } else if placement.node == 0 {
            print_status!(
                "to use psctl on this node: export DOWNPOUR_COORDINATORS={coordinators} \
                 DOWNPOUR_TLS_DIR={}",
                downpour_platform::shell_word(tls_dir.display())
            );
            let (_, finished) = display::during(&coordinators, format, &Vec::new, work)??;
            rendezvous.finish(finished);
        } else {
            let (_, finished) = work()?;
            rendezvous.finish(finished);
            if !interrupt.is_set() {
                print_status!("the workers of node {} have finished", placement.node);
            }
        }
        while !interrupt.is_set() {
            supervise(cluster)?;
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Stops the server after all workers, and the coordinator after all servers.
    fn stop(mut self, mut cluster: LocalCluster, record: Option<&RunRecord>) -> Outcome {
        self.rendezvous.meet(Phase::StoppingServer, STOP_TIMEOUT);
        let ended = self.rendezvous.outcome();
        // A node that leaves a run that goes on is still owed its outcome.
        let record = record.filter(|_| ended.is_some());
        let mut outcome = ended.unwrap_or_else(Outcome::stopped);
        if outcome.saves {
            self.final_save.run(&mut cluster);
        }
        let mut errors = stop_all(cluster.servers.iter_mut(), STOP_TIMEOUT);
        self.rendezvous.meet(Phase::Confirming, SAVE_TIMEOUT);
        if let Err(loss) = self.final_save.confirm(&cluster) {
            outcome.message = format!("{}, and {loss}", outcome.message);
        }
        self.rendezvous.meet(Phase::Stopped, STOP_TIMEOUT);
        errors.extend(cluster.stop(STOP_TIMEOUT));
        errors.iter().for_each(|error| print_status!("psctl: {error}"));
        store_outcome(record, &outcome);
        // The certificates would also be valid for the next run of this name.
        _ = cluster.certs().map(std::fs::remove_dir_all);
        if self.args.keep || (outcome.status != 0 && outcome != Outcome::stopped()) {
            cluster.keep_dir();
            print_status!(
                "the logs of node {} are in {}",
                self.placement.node,
                cluster.log_dir().display()
            );
        }
        outcome
    }
}
