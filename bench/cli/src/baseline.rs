//! The baseline: a minimal parameter server with blocking sockets, one thread per connection, a
//! flat array indexed by ID and an 8-byte request header.
//!
//! The baseline is an upper bound on throughput, not a competitor. Its array never grows, nothing
//! is validated, sequenced, logged or replicated, and concurrent updates of one row may be lost.
//! Downpour's throughput is reported as a fraction of it.
//!
//! With a *backup*, the server acts as a plain relay: it forwards each push, applies it locally in
//! the meantime, and acknowledges it after the backup has.
//!
//! A request is `operation: u32` and `count: u32` (little-endian), followed by `count` IDs (`u64`)
//! for row operations and by the floats for pushes. The response is the floats for a pull, or one
//! byte once a push is applied.

mod client;
mod server;
mod table;

use std::io::{IoSlice, Read as _, Write as _};
use std::net::TcpStream;

use anyhow::{Context as _, ensure};
use downpour_bench::System;
use downpour_bench::child::Child;
use downpour_bench::protocol::{BaselineConfig, Inbox, Peer, Role};
use downpour_bench::worker;
use downpour_platform::platform;

use client::Baseline;

/// Reads rows.
pub(crate) const PULL_ROWS: u32 = 0;
/// Updates rows.
pub(crate) const PUSH_ROWS: u32 = 1;
/// Reads the dense tensor.
pub(crate) const PULL_DENSE: u32 = 2;
/// Updates the dense tensor.
pub(crate) const PUSH_DENSE: u32 = 3;

/// Executes the role of a child process, including the roles that involve the baseline server.
pub(crate) fn run_role(role: Role, inbox: &mut Inbox) -> anyhow::Result<()> {
    match role {
        Role::Baseline(config) => server::serve(config, inbox),
        Role::Sparse { peer: Peer::Baseline { address }, workload, worker } => {
            let peer = Baseline::connect(&address, workload.dim as usize)?;
            worker::sparse::run(peer, &workload, worker, inbox)
        }
        Role::Dense { peer: Peer::Baseline { address }, workload } => {
            worker::dense::run(Baseline::connect(&address, 0)?, workload, inbox)
        }
        role => worker::run_on_cluster(role, inbox),
    }
}

/// The client side of a connection to a baseline server.
pub(crate) struct Connection {
    pub(crate) stream: TcpStream,
}

impl Connection {
    pub(crate) fn connect(address: &str) -> anyhow::Result<Self> {
        let stream =
            TcpStream::connect(address).with_context(|| format!("cannot connect to {address}"))?;
        stream.set_nodelay(true)?;
        Ok(Self { stream })
    }

    /// Sends a request, in one system call if the socket buffer has space.
    pub(crate) fn send(
        &mut self,
        operation: u32,
        keys: &[u64],
        floats: &[f32],
    ) -> anyhow::Result<()> {
        let header = [operation.to_le(), (keys.len() as u32).to_le()];
        let slices: [&[u8]; 3] = [
            bytemuck::cast_slice(&header),
            bytemuck::cast_slice(keys),
            bytemuck::cast_slice(floats),
        ];
        let mut slices = slices.map(IoSlice::new);
        let mut left = &mut slices[..];
        IoSlice::advance_slices(&mut left, 0);
        while !left.is_empty() {
            let written = self.stream.write_vectored(left)?;
            ensure!(written > 0, "the baseline server closed the connection");
            IoSlice::advance_slices(&mut left, written);
        }
        Ok(())
    }

    pub(crate) fn wait_for_ack(&mut self) -> anyhow::Result<()> {
        self.stream.read_exact(&mut [0]).context("no acknowledgment from the baseline server")
    }
}

/// A baseline server and its backups, running as child processes.
pub(crate) struct Server {
    /// The replication chain. Workers connect to the last process, and each process forwards to the
    /// one before it.
    children: Vec<Child>,
    address: String,
    check: Box<dyn FnMut() -> anyhow::Result<()>>,
}

impl Server {
    /// Starts a server with a chain of `backups` backups and waits until all are listening. `check`
    /// can abort waits; see [`System::check`].
    ///
    /// # Errors
    /// Fails if the row dimension is not a multiple of 4 or a process does not start.
    pub(crate) fn start(
        config: BaselineConfig,
        backups: usize,
        check: impl FnMut() -> anyhow::Result<()> + 'static,
    ) -> anyhow::Result<Self> {
        ensure!(
            config.dim.is_multiple_of(4),
            "--dim must be a multiple of 4 for the baseline server"
        );
        let mut starting = StartingServer(Box::new(check));
        let mut children = Vec::new();
        let mut backup = None;
        for _ in 0..=backups {
            let role = Role::Baseline(BaselineConfig { backup: backup.take(), ..config.clone() });
            let (child, address) = Child::spawn_role("baseline", &role, &mut starting)?;
            children.push(child);
            backup = address;
        }
        Ok(Self { children, address: backup.unwrap_or_default(), check: starting.0 })
    }
}

impl System for Server {
    fn peer(&self) -> Peer {
        Peer::Baseline { address: self.address.clone() }
    }

    fn check(&mut self) -> anyhow::Result<()> {
        (self.check)()
    }

    fn cpu_s(&self) -> Option<f64> {
        self.children
            .iter()
            .map(|child| Some(platform().cpu_time(child.pid())?.as_secs_f64()))
            .sum()
    }
}

/// Stands in for a server that is starting and has no address yet.
struct StartingServer(Box<dyn FnMut() -> anyhow::Result<()>>);

impl System for StartingServer {
    fn peer(&self) -> Peer {
        Peer::Baseline { address: String::new() }
    }

    fn check(&mut self) -> anyhow::Result<()> {
        (self.0)()
    }

    fn cpu_s(&self) -> Option<f64> {
        None
    }
}
