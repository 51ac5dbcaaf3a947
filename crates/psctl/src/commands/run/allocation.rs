//! Finds this node's rank, peers and addresses in the options and in the scheduler's variables.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use anyhow::{Result, bail, ensure};
use downpour_core::hash::{mix64, salt};
use downpour_local::rendezvous::Size;
use downpour_local::{Error, Interrupt, Rank, free_port};

use super::{Args, POLL_INTERVAL};

const NODES_MAX: u32 = 1000;
/// The default ports lie above those that Linux gives to outgoing connections.
const PORTS: std::ops::Range<u16> = 61_000..65_528;
const PORTS_PER_RUN: u16 = 7;
/// What identifies a job of Slurm, Open MPI, PBS or LSF.
const JOB_VARIABLES: [&str; 5] =
    ["SLURM_JOB_ID", "SLURM_RESTART_COUNT", "PMIX_NAMESPACE", "PBS_JOBID", "LSB_JOBID"];

pub(super) struct Allocation {
    pub(super) rank: u16,
    pub(super) size: Size,
    pub(super) hosts: Vec<String>,
    pub(super) name: String,
    pub(super) port: u16,
}

/// The addresses of this node, without ports.
pub(super) struct Interface {
    pub(super) listen: String,
    /// The host that stays valid after a restart, as far as one is known.
    pub(super) stable_host: String,
    /// The host that is valid now. Name servers keep the old address of a pod for a while.
    pub(super) host: String,
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|text| !text.is_empty())
}

impl Allocation {
    pub(super) fn new(args: &Args) -> Result<Self> {
        let launcher = Rank::from_env()?;
        let rank = args.node_rank.unwrap_or(launcher.index);
        let nodes = args.nodes.or(launcher.count).unwrap_or_else(|| args.hosts.len().max(1) as u32);
        ensure!(nodes <= NODES_MAX, "a run has at most {NODES_MAX} nodes, but --nodes is {nodes}");
        ensure!(
            rank < nodes && args.hosts.len() <= nodes as usize,
            "this is node {rank} with {} --hosts, but the run has only {nodes} nodes; pass --nodes",
            args.hosts.len()
        );
        let size = Size { nodes: nodes as u16, workers: args.workers };
        // Under mpirun, Slurm's step consists of the daemons of MPI, which not all nodes have.
        let is_step = variable("SLURM_STEP_NUM_TASKS") == Some(nodes.to_string());
        let list = if is_step { "SLURM_STEP_NODELIST" } else { "SLURM_JOB_NODELIST" };
        let first = variable("MASTER_ADDR").or_else(|| variable("PET_MASTER_ADDR"));
        let hosts = match first.or_else(|| variable(list).as_deref().map(first_host)) {
            _ if nodes == 1 => vec!["127.0.0.1".into()],
            _ if !args.hosts.is_empty() => args.hosts.clone(),
            Some(first) => vec![first],
            None => {
                bail!("the launcher does not name the first of the {nodes} nodes; pass --hosts")
            }
        };
        let hosts =
            Vec::from_iter(hosts.into_iter().map(|host| host.parse().map_or(host, host_of)));
        if let Some(host) = hosts
            .iter()
            .find(|host| host.is_empty() || (host.contains(':') && !host.ends_with(']')))
        {
            bail!("{host:?} is not a host; pass names or IP addresses as --hosts, and use --port");
        }
        let name = args.name.clone().unwrap_or_else(|| {
            let job = JOB_VARIABLES.map(variable);
            let step = variable("SLURM_STEP_ID").filter(|_| is_step);
            format!("{job:?} {} {}", hosts[0], step.unwrap_or_else(|| args.command.join(" ")))
        });
        let port = match args.port {
            Some(port) => port,
            // The same command may run several times on one machine.
            None if nodes == 1 => free_port()?,
            None => {
                let blocks = (PORTS.end - PORTS.start) / PORTS_PER_RUN;
                PORTS.start + (mix64(salt(&name)) % u64::from(blocks)) as u16 * PORTS_PER_RUN
            }
        };
        Ok(Self { rank: rank as u16, size, hosts, name, port })
    }

    /// Finds the interface that leads to the other nodes. Their names may not exist yet.
    pub(super) fn interface(&self, timeout: Duration, interrupt: &Interrupt) -> Result<Interface> {
        let started = Instant::now();
        let mut peers = self.hosts.iter().take(self.size.hubs().into()).cycle();
        let (peer, address) = loop {
            let peer = peers.next().expect("there is a host");
            match source_address(peer) {
                Ok(address) => break (peer, address),
                Err(error) => ensure!(
                    started.elapsed() < timeout,
                    "cannot find host {peer} ({error}); check --hosts"
                ),
            }
            ensure!(!interrupt.is_set(), Error::Interrupted);
            thread::sleep(POLL_INTERVAL);
        };
        // Many systems resolve their own name to loopback, which is useless to other machines.
        let is_private = address.is_loopback() && (peer == "localhost" || literal(peer).is_some());
        let host =
            if address.is_loopback() && !is_private { peer.clone() } else { host_of(address) };
        let is_here =
            |host: &&String| literal(host).is_none_or(|ip| UdpSocket::bind((ip, 0)).is_ok());
        let stable_host =
            self.hosts.get(usize::from(self.rank)).filter(is_here).unwrap_or(&host).clone();
        if is_private {
            return Ok(Interface {
                listen: stable_host.clone(),
                host: stable_host.clone(),
                stable_host,
            });
        }
        Ok(Interface { listen: wildcard(address).into(), stable_host, host })
    }
}

fn literal(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

fn host_of(address: IpAddr) -> String {
    if address.is_ipv4() { address.to_string() } else { format!("[{address}]") }
}

fn wildcard(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "0.0.0.0" } else { "[::]" }
}

/// Returns the address from which this machine would reach `host`. Sends nothing to it.
fn source_address(host: &str) -> io::Result<IpAddr> {
    let peer = format!("{host}:1").to_socket_addrs()?.min_by_key(SocketAddr::is_ipv6);
    let peer = peer.ok_or(io::ErrorKind::NotFound)?;
    let socket = UdpSocket::bind(format!("{}:0", wildcard(peer.ip())))?;
    socket.connect(peer)?;
    Ok(socket.local_addr()?.ip())
}

/// Returns the first host of a Slurm list such as `rack[1-2]-node[07,09],login`.
fn first_host(mut list: &str) -> String {
    let mut host = String::new();
    while let Some((prefix, rest)) =
        list.split_once('[').filter(|(prefix, _)| !prefix.contains(','))
    {
        host.push_str(prefix);
        host.extend(rest.split([',', '-', ']']).next());
        list = rest.split_once(']').unwrap_or_default().1;
    }
    host.extend(list.split(',').next());
    host
}

#[cfg(test)]
mod tests {
    #[test]
    fn first_host_of_a_slurm_list_keeps_its_zeros() {
        let lists = ["a", "a,b[1-2]", "rack[1-2]-node[07,09],login", "gpu-[3]-ib"];
        assert_eq!(lists.map(super::first_host), ["a", "a", "rack1-node07", "gpu-3-ib"]);
    }
}
