//! A cluster of real processes on loopback, for demos, development and fault-injection tests.
//!
//! [`LocalCluster::start`] reserves free ports, starts the coordinators and then the servers,
//! each as a [`Process`], and waits for their `/readyz` endpoints. Each process can then be killed,
//! stopped, paused and restarted at the same address.
//!
//! Only the user who starts the cluster can connect to it, unless a certificate admits others.
//!
//! No process is leaked. Dropping the cluster kills the remaining processes, and the kernel kills
//! them if this process dies without running destructors (see `spawner.rs`). This costs one
//! thread for the lifetime of the cluster.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use downpour_local::{Error, LocalCluster, Options};
//!
//! fn main() -> Result<(), Error> {
//!     let mut cluster = LocalCluster::start(Options { servers: 3, ..Options::default() })?;
//!     println!("{}", cluster.coordinator_addresses());
//!     cluster.servers[1].kill()?;
//!     cluster.servers[1].start()?;
//!     cluster.servers[1].wait_ready(Duration::from_secs(30))
//! }
//! ```

#![deny(unsafe_code, clippy::print_stderr)]
#![warn(missing_docs)]

use std::ffi::OsString;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use downpour_proto::access::Role;
use downpour_proto::transport::tls;
use tempfile::TempDir;

use crate::certs::{Authority, YEAR};

mod binaries;
pub mod certs;
pub mod control;
mod error;
mod group;
mod limits;
mod ports;
mod probe;
mod process;
mod rank;
pub mod rendezvous;
mod run_record;
mod secret;
mod share;
mod spawner;
pub mod testing;
#[cfg(test)]
mod tests;
pub mod workers;

pub use binaries::{binary, find_executable, own_command, set_launcher};
pub use error::Error;
pub use limits::{Limits, SERVER_BYTES_MIN};
use ports::Port;
pub use ports::free_port;
use process::Program;
pub use process::{Interrupt, Process};
pub use rank::{LocalRank, Rank, is_gpu_assigned};
pub use run_record::RunRecord;
pub use secret::Secret;
pub use share::Share;
use spawner::Spawner;

/// A little more than the servers' own limit for their final save.
const SAVE_TIMEOUT: Duration = Duration::from_secs(75);

/// The variable with which a user can open a cluster to the other users of the machine.
const OWN_USER_ONLY_VARIABLE: &str = "DOWNPOUR_OWN_USER_ONLY";
/// The subdirectory that is the coordinators' `--best-model-dir`.
const SCRATCH: &str = "scratch";

/// Configuration of a local cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// Number of coordinators. Default: 3.
    pub coordinators: usize,
    /// Number of parameter servers. Default: 2.
    pub servers: usize,
    /// Directory with the binaries. Default: the [launcher](set_launcher) if there is one, or
    /// else the directory of the current executable.
    pub bin_dir: Option<PathBuf>,
    /// Directory for logs and data, which must be empty or not exist. Default: a temporary
    /// directory that is removed at the end unless something failed.
    pub dir: Option<PathBuf>,
    /// Extra arguments for every coordinator.
    pub coordinator_args: Vec<String>,
    /// Extra arguments for every server.
    pub server_args: Vec<String>,
    /// Advertised address of each process, coordinators first, for use with proxies. If empty,
    /// processes advertise their listen addresses.
    pub advertise: Vec<String>,
    /// Whether the first coordinator serves the dashboard, on a free port. Default: false.
    pub dashboard: bool,
    /// How long to wait for each process to become ready. Default: 30 seconds.
    pub ready_timeout: Duration,
    /// Whether the cluster uses mutual TLS, with a new CA in its directory. Default: false.
    pub tls: bool,
    /// Whether the processes ignore signals. A scheduler sends those to all processes at once, but
    /// the cluster must outlive its workers. Default: false.
    pub supervised: bool,
    /// Aborts any wait when set.
    pub interrupt: Interrupt,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            coordinators: 3,
            servers: 2,
            bin_dir: None,
            dir: None,
            coordinator_args: Vec::new(),
            server_args: Vec::new(),
            advertise: Vec::new(),
            dashboard: false,
            ready_timeout: Duration::from_secs(30),
            tls: false,
            supervised: false,
            interrupt: Interrupt::default(),
        }
    }
}

/// A running cluster. Dropping it kills all processes; [`stop`](Self::stop) shuts them down
/// gracefully.
#[derive(Debug)]
pub struct LocalCluster {
    /// The coordinators, named `coordinator-1` and so on. Index `i` has ID `i + 1` until one is
    /// replaced.
    pub coordinators: Vec<Process>,
    /// The servers, named `ps-0` and so on.
    pub servers: Vec<Process>,
    /// The URL of the dashboard, if [`Options::dashboard`] is set.
    pub dashboard: Option<String>,
    /// The highest coordinator ID used so far.
    last_coordinator: usize,
    /// Advertised address of each coordinator. Empty if they advertise their listen addresses.
    advertise: Vec<String>,
    coordinator_args: Vec<String>,
    server_args: Vec<String>,
    supervised: bool,
    /// CPU time of the processes that were removed.
    removed_cpu: Duration,
    spawner: Spawner,
    /// The directory of the CA, if the cluster uses TLS.
    certs: Option<PathBuf>,
    bin_dir: Option<PathBuf>,
    interrupt: Interrupt,
    /// Port reservations of all current and former processes.
    ports: Vec<Port>,
    // Declared last, so that the processes are dropped before their directory.
    dir: Directory,
}

impl LocalCluster {
    /// Starts all processes and waits until they are ready.
    pub fn start(options: Options) -> Result<Self, Error> {
        let mut cluster = Self::prepare(&options)?;
        cluster.start_all(options.ready_timeout)?;
        Ok(cluster)
    }

    /// Prepares the directory, ports and command lines without starting any process. Call
    /// [`start_all`](Self::start_all) next.
    pub fn prepare(options: &Options) -> Result<Self, Error> {
        let dir = Directory::new(options.dir.as_deref())?;
        let certs = options.tls.then(|| dir.path().join("certs"));
        if let Some(certs) = &certs {
            let created = Authority::init(certs, YEAR).map_err(std::io::Error::other);
            created.map_err(Error::io("cannot create certificates"))?;
        }
        let mut cluster = Self {
            certs,
            coordinators: Vec::new(),
            servers: Vec::new(),
            dashboard: None,
            last_coordinator: options.coordinators,
            advertise: options.advertise.iter().take(options.coordinators).cloned().collect(),
            coordinator_args: options.coordinator_args.clone(),
            server_args: [data_thread_args(options.servers), options.server_args.clone()].concat(),
            supervised: options.supervised,
            removed_cpu: Duration::ZERO,
            spawner: Spawner::new().map_err(Error::io("cannot start the spawner thread"))?,
            bin_dir: options.bin_dir.clone(),
            interrupt: options.interrupt.clone(),
            ports: Vec::new(),
            dir,
        };
        // The coordinators of a run are added later, and its nodes share no directory.
        if options.coordinators > 0 {
            let scratch = cluster.dir().join(SCRATCH);
            let created = fs::DirBuilder::new().mode(Directory::MODE).create(&scratch);
            created.map_err(Error::io(format!("cannot create {}", scratch.display())))?;
            cluster.coordinator_args.push(format!("--best-model-dir={}", scratch.display()));
        }
        let addresses = cluster.addresses(2 * (options.coordinators + options.servers))?;
        let mut addresses = addresses.into_iter();
        let mut next = || addresses.next().expect("two addresses for each process");

        let members: Vec<(String, String)> =
            (0..options.coordinators).map(|_| (next(), next())).collect();
        let advertised = |at: usize, address: &str| {
            options.advertise.get(at).map_or_else(|| address.to_owned(), Clone::clone)
        };
        let peers: Vec<String> =
            members.iter().enumerate().map(|(i, (address, _))| advertised(i, address)).collect();
        for (i, (address, http)) in members.iter().enumerate() {
            let mut args = Vec::new();
            if options.dashboard && i == 0 {
                let address = cluster.addresses(1)?.remove(0);
                cluster.dashboard = Some(format!("http://{address}/"));
                args.extend(["--dashboard".to_owned(), address]);
            }
            let process = cluster.founder(i, &peers, args, address, http)?;
            cluster.coordinators.push(process);
        }
        for i in 0..options.servers {
            let advertise = options.advertise.get(options.coordinators + i);
            let server = cluster.ps(i, advertise, &next(), &next())?;
            cluster.servers.push(server);
        }
        Ok(cluster)
    }

    /// Returns `count` addresses whose ports stay reserved for this cluster.
    fn addresses(&mut self, count: usize) -> Result<Vec<String>, Error> {
        let ports = ports::free(count)?;
        let addresses = ports.iter().map(Port::address).collect();
        self.ports.extend(ports);
        Ok(addresses)
    }

    /// Reserves a gRPC address and an HTTP address.
    fn two_addresses(&mut self) -> Result<(String, String), Error> {
        let mut addresses = self.addresses(2)?.into_iter();
        let mut next = || addresses.next().expect("two addresses were reserved");
        Ok((next(), next()))
    }

    /// Returns the coordinator that `peers` has at `index`.
    fn founder(
        &self,
        index: usize,
        peers: &[String],
        mut args: Vec<String>,
        address: &str,
        http: &str,
    ) -> Result<Process, Error> {
        let id = (index + 1).to_string();
        let peers = Vec::from_iter((1..).zip(peers).map(|(id, peer)| format!("{id}={peer}")));
        let data_dir = self.subdir(&format!("coordinators/{id}"))?;
        args.extend(strings(&["--id", &id, "--cluster", "local", "--peers", &peers.join(",")]));
        args.extend(strings(&["--data-dir", &data_dir.to_string_lossy()]));
        args.extend(self.coordinator_args.iter().cloned());
        self.server_process(
            format!("coordinator-{id}"),
            "downpour-coordinator",
            args,
            address,
            http,
        )
    }

    fn ps(
        &self,
        number: usize,
        advertise: Option<&String>,
        address: &str,
        http: &str,
    ) -> Result<Process, Error> {
        let name = format!("ps-{number}");
        let mut args = strings(&["--name", &name, "--coordinators", &self.coordinator_addresses()]);
        args.extend(self.server_args.iter().cloned());
        // All servers of a local cluster stop together, after the workers have saved their results.
        if !self.supervised && !args.iter().any(|arg| arg == "--save-timeout-ms") {
            args.extend(strings(&["--save-timeout-ms", "0"]));
        }
        if let Some(address) = advertise {
            args.extend(strings(&["--advertise", address]));
        }
        self.server_process(name, "downpour-ps", args, address, http)
    }

    /// Returns the number for the name and directory of the next coordinator. Numbers are not
    /// reused, because a removed coordinator leaves its data behind.
    pub fn next_coordinator(&self) -> usize {
        self.last_coordinator + 1
    }

    /// Starts another coordinator without waiting for it. It joins the group once it has been added
    /// as a member. `advertise` must be given for all coordinators or for none.
    pub fn join_coordinator(&mut self, advertise: Option<String>) -> Result<&Process, Error> {
        let number = self.next_coordinator();
        let (address, http) = self.two_addresses()?;
        let data_dir = self.subdir(&format!("coordinators/{number}"))?;
        let mut all = strings(&["--cluster", "local", "--join", &self.coordinator_addresses()]);
        all.extend(["--data-dir".to_owned(), data_dir.to_string_lossy().into_owned()]);
        all.extend(self.coordinator_args.iter().cloned());
        all.extend(advertise.iter().flat_map(|at| ["--advertise".to_owned(), at.clone()]));
        let name = format!("coordinator-{number}");
        let mut process =
            self.server_process(name, "downpour-coordinator", all, &address, &http)?;
        process.start()?;
        self.last_coordinator = number;
        self.advertise.extend(advertise);
        self.coordinators.push(process);
        Ok(&self.coordinators[self.coordinators.len() - 1])
    }

    /// Detaches a coordinator that was removed from the group and returns its process.
    pub fn detach_coordinator(&mut self, at: usize) -> Process {
        if !self.advertise.is_empty() {
            self.advertise.remove(at);
        }
        self.coordinators.remove(at)
    }

    /// Like [`check`](Self::check), but first drops coordinators that exited after their removal
    /// and servers that exited after a drain. Returns one message per dropped process.
    ///
    /// `is_member` receives the comma-separated addresses of the other coordinators and the address
    /// to look up. `is_empty_server` receives the addresses of all coordinators and a server name.
    /// A process that exits during these callbacks is handled by the next call.
    pub fn check_and_prune(
        &mut self,
        is_member: impl Fn(&str, &str) -> bool,
        is_empty_server: impl Fn(&str, &str) -> bool,
    ) -> Result<Vec<String>, Error> {
        let checked = self.check();
        let exited_cleanly =
            matches!(&checked, Err(Error::Crashed { status, .. }) if status.success());
        if exited_cleanly {
            let removed = self.prune_removed(is_member)?;
            let drained = self.prune_drained(is_empty_server)?;
            let removed = removed.iter().map(|name| format!("{name} was removed and has exited"));
            let drained = drained.iter().map(|name| format!("{name} was drained and has exited"));
            let messages: Vec<String> = removed.chain(drained).collect();
            if !messages.is_empty() {
                return Ok(messages);
            }
        }
        checked.map(|()| Vec::new())
    }

    /// Drops coordinators that exited with status 0 and are no longer members. Returns their names.
    fn prune_removed(
        &mut self,
        is_member: impl Fn(&str, &str) -> bool,
    ) -> Result<Vec<String>, Error> {
        let mut names = Vec::new();
        for at in (0..self.coordinators.len()).rev() {
            if !self.coordinators[at].poll()?.is_some_and(|status| status.success()) {
                continue;
            }
            let others = (0..self.coordinators.len()).filter(|other| *other != at);
            let others: Vec<_> = others.map(|other| self.coordinators[other].address()).collect();
            if others.is_empty() || is_member(&others.join(","), self.coordinators[at].address()) {
                continue;
            }
            let process = self.detach_coordinator(at);
            self.removed_cpu += process.cpu();
            names.push(process.name().to_owned());
        }
        Ok(names)
    }

    /// Drops servers that exited with status 0 and host no replicas, but never the last server.
    /// Returns their names.
    fn prune_drained(
        &mut self,
        is_empty_server: impl Fn(&str, &str) -> bool,
    ) -> Result<Vec<String>, Error> {
        let mut names = Vec::new();
        for at in (0..self.servers.len()).rev() {
            let ended = self.servers[at].poll()?.is_some_and(|status| status.success());
            if ended
                && self.servers.len() > 1
                && is_empty_server(&self.coordinator_addresses(), self.servers[at].name())
            {
                let server = self.servers.remove(at);
                self.removed_cpu += server.cpu();
                names.push(server.name().to_owned());
            }
        }
        Ok(names)
    }

    /// Starts another server with the same settings and the lowest free number, and waits until it
    /// is ready. A server that does not become ready is killed.
    pub fn add_server(&mut self, ready_timeout: Duration) -> Result<&Process, Error> {
        let taken = |number: &usize| {
            let name = format!("ps-{number}");
            self.servers.iter().any(|server| server.name() == name)
        };
        let number = (0..self.servers.len()).find(|number| !taken(number));
        let (address, http) = self.two_addresses()?;
        let number = number.unwrap_or(self.servers.len());
        let mut server = self.ps(number, None, &address, &http)?;
        server.start()?;
        server.wait_ready(ready_timeout)?;
        self.servers.push(server);
        Ok(&self.servers[self.servers.len() - 1])
    }

    /// Stops a server like [`Process::stop`] and drops it. The caller is responsible for draining
    /// it first.
    pub fn remove_server(&mut self, name: &str, deadline: Duration) -> Result<(), Error> {
        let at = self.servers.iter().position(|server| server.name() == name);
        let mut server = self.servers.remove(at.ok_or_else(|| Error::NoServer(name.to_owned()))?);
        let stopped = server.stop(deadline);
        self.removed_cpu += server.cpu();
        stopped
    }

    fn server_process(
        &self,
        name: String,
        binary: &str,
        mut args: Vec<String>,
        address: &str,
        http: &str,
    ) -> Result<Process, Error> {
        args.extend(strings(&["--listen", address, "--http", http]));
        if std::env::var_os(OWN_USER_ONLY_VARIABLE).is_none() {
            args.push("--own-user-only".into());
        }
        args.extend(self.supervised.then(|| process::SUPERVISED.into()));
        let program = self.program(name, binary, args)?;
        Ok(Process::new(
            program,
            address.to_owned(),
            http.to_owned(),
            self.spawner.clone(),
            self.interrupt.clone(),
        ))
    }

    fn program(&self, name: String, binary: &str, args: Vec<String>) -> Result<Program, Error> {
        let (path, mut all) = binaries::command(binary, self.bin_dir.as_deref())?;
        all.extend(args.into_iter().map(Into::into));
        let log = self.log_dir().join(format!("{name}.log"));
        let tls_dir = self.tls_dir(match binary {
            "downpour-coordinator" => Role::Coordinator,
            "downpour-ps" => Role::Server,
            _ => Role::Worker,
        });
        Ok(Program { name, path, args: all, log, user_env: None, tls_dir })
    }

    /// Starts all processes and waits until they are ready.
    pub fn start_all(&mut self, ready_timeout: Duration) -> Result<(), Error> {
        self.start_some(usize::MAX, ready_timeout)
    }

    /// Starts the coordinators and the first `servers` servers, and waits until they are ready.
    pub fn start_some(&mut self, servers: usize, ready_timeout: Duration) -> Result<(), Error> {
        let started = self.start_processes(servers, ready_timeout);
        // All other errors refer to a log file in the directory.
        if started.as_ref().is_err_and(|error| !matches!(error, Error::Interrupted)) {
            self.keep_dir();
        }
        started
    }

    fn start_processes(&mut self, servers: usize, ready_timeout: Duration) -> Result<(), Error> {
        let servers = servers.min(self.servers.len());
        // A coordinator is ready only once there is a leader, so start all of them before waiting.
        for group in [&mut self.coordinators[..], &mut self.servers[..servers]] {
            group.iter_mut().try_for_each(Process::start)?;
            group.iter_mut().try_for_each(|process| process.wait_ready(ready_timeout))?;
        }
        Ok(())
    }

    /// Starts another binary from the same directory, such as a worker. Its log goes to the
    /// cluster's log directory.
    pub fn run(&self, name: &str, binary: &str, args: Vec<String>) -> Result<Process, Error> {
        self.start_program(self.program(name.to_owned(), binary, args)?)
    }

    /// Starts a user's program with the additional variables `env`. It writes to the stdout and
    /// stderr of this process, and its own children are stopped when it exits.
    pub fn run_user_program(
        &self,
        name: String,
        path: PathBuf,
        args: &[String],
        env: Vec<(&'static str, OsString)>,
    ) -> Result<Process, Error> {
        let args = args.iter().map(Into::into).collect();
        let log = PathBuf::new();
        let tls_dir = self.tls_dir(Role::Worker);
        self.start_program(Program { name, path, args, log, user_env: Some(env), tls_dir })
    }

    fn start_program(&self, program: Program) -> Result<Process, Error> {
        let mut process = Process::new(
            program,
            String::new(),
            String::new(),
            self.spawner.clone(),
            self.interrupt.clone(),
        );
        process.start()?;
        Ok(process)
    }

    /// Returns the addresses of all coordinators, in the format of `--coordinators`.
    pub fn coordinator_addresses(&self) -> String {
        match self.advertise.as_slice() {
            [] => self.coordinators.iter().map(Process::address).collect::<Vec<_>>().join(","),
            advertised => advertised.join(","),
        }
    }

    /// Returns the directory of the CA, if the cluster uses TLS.
    pub fn certs(&self) -> Option<&Path> {
        self.certs.as_deref()
    }

    /// Returns the TLS directory of a role, if the cluster uses TLS.
    pub fn tls_dir(&self, role: Role) -> Option<PathBuf> {
        self.certs().map(|certs| certs.join(role.name()))
    }

    /// Makes this process connect as an operator of this cluster, or without TLS if it has none.
    pub fn install_credentials(&self) -> Result<(), tls::Refusal> {
        tls::install(self.tls_dir(Role::Operator).as_deref())
    }

    /// Returns all coordinators and servers, in start order.
    pub fn processes(&mut self) -> impl Iterator<Item = &mut Process> {
        self.coordinators.iter_mut().chain(&mut self.servers)
    }

    /// Returns [`Error::Crashed`] if a process has exited unexpectedly.
    pub fn check(&mut self) -> Result<(), Error> {
        self.processes().try_for_each(Process::check)
    }

    /// Returns the total CPU time of all processes, including earlier incarnations and removed
    /// processes.
    pub fn cpu(&self) -> Duration {
        let processes = self.coordinators.iter().chain(&self.servers);
        self.removed_cpu + processes.map(Process::cpu).sum::<Duration>()
    }

    /// Stops the servers and then the coordinators with SIGTERM, followed by SIGKILL after
    /// `deadline`. Returns an error for each process that did not exit cleanly.
    pub fn stop(&mut self, deadline: Duration) -> Vec<Error> {
        let mut errors = stop_all(self.servers.iter_mut(), deadline);
        errors.extend(stop_all(self.coordinators.iter_mut(), deadline));
        errors
    }

    /// Stops the servers of a [supervised](Options::supervised) cluster, which first save the jobs
    /// whose last replicas they have. Returns an error for each server that has failed to.
    pub fn save_and_stop_servers(&mut self) -> Vec<Error> {
        let ordered = Vec::from_iter(self.servers.iter().map(|server| server.order("save")));
        let ended = self.servers.iter_mut().map(|server| server.wait_stopped(SAVE_TIMEOUT));
        ordered.into_iter().chain(ended).filter_map(Result::err).collect()
    }

    /// Returns the cluster directory.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the log directory, which has one file per process.
    pub fn log_dir(&self) -> PathBuf {
        self.dir().join("logs")
    }

    /// Returns a subdirectory of [`dir`](Self::dir), creating it if needed.
    pub fn subdir(&self, name: &str) -> Result<PathBuf, Error> {
        let path = self.dir().join(name);
        fs::create_dir_all(&path)
            .map_err(Error::io(format!("cannot create {}", path.display())))?;
        Ok(path)
    }

    /// Keeps the cluster directory after the cluster is dropped.
    pub fn keep_dir(&mut self) {
        self.dir.keep();
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        // Keep the logs of a failed test.
        if std::thread::panicking() {
            self.keep_dir();
            // `eprintln!` would abort the process here if stderr is closed.
            _ = writeln!(std::io::stderr(), "cluster logs are in {}", self.log_dir().display());
        }
    }
}

/// Sends SIGTERM to all `processes` at once, followed by SIGKILL after `deadline`. Returns an error
/// for each process that did not exit cleanly.
pub fn stop_all<'a>(
    processes: impl Iterator<Item = &'a mut Process>,
    deadline: Duration,
) -> Vec<Error> {
    let mut processes: Vec<&mut Process> =
        processes.filter(|process| process.is_running()).collect();
    let signaled: Vec<_> = processes.iter().map(|process| process.terminate()).collect();
    let end = Instant::now() + deadline;
    let left = || end.saturating_duration_since(Instant::now());
    let ended = processes.iter_mut().map(|process| process.wait_stopped(left()));
    signaled.into_iter().chain(ended).filter_map(Result::err).collect()
}

/// Returns arguments that give each of `servers` an equal share of this machine's cores. With one
/// thread per core each, four servers on two cores handle an eighth fewer pushes.
fn data_thread_args(servers: usize) -> Vec<String> {
    strings(&["--data-threads", &core_share(servers).to_string()])
}

/// Returns the number of this machine's cores per process, which is at least 1.
pub fn core_share(processes: usize) -> usize {
    (downpour_threads::cores() / processes.max(1)).max(1)
}

fn strings(args: &[&str]) -> Vec<String> {
    args.iter().map(ToString::to_string).collect()
}

/// The cluster directory.
#[derive(Debug)]
enum Directory {
    Temporary(TempDir),
    Kept(PathBuf),
}

impl Drop for Directory {
    /// Deletes the models, even if the logs are kept.
    fn drop(&mut self) {
        _ = fs::remove_dir_all(self.path().join(SCRATCH));
    }
}

impl Directory {
    /// Only the user may enter, because the logs and the coordinators' state describe the data.
    const MODE: u32 = 0o700;

    fn new(requested: Option<&Path>) -> Result<Self, Error> {
        let directory = match requested {
            None => {
                let made = tempfile::Builder::new()
                    .prefix("downpour-")
                    .permissions(fs::Permissions::from_mode(Self::MODE))
                    .tempdir();
                Self::Temporary(made.map_err(Error::io("cannot create a temporary directory"))?)
            }
            Some(path) => {
                // A directory that exists keeps the permissions that its owner has chosen.
                let parents = path.parent().map_or(Ok(()), fs::create_dir_all);
                parents
                    .and_then(|()| {
                        fs::DirBuilder::new().recursive(true).mode(Self::MODE).create(path)
                    })
                    .map_err(Error::io(format!("cannot create {}", path.display())))?;
                let path = path
                    .canonicalize()
                    .map_err(Error::io(format!("cannot open {}", path.display())))?;
                let mut entries = fs::read_dir(&path)
                    .map_err(Error::io(format!("cannot list {}", path.display())))?;
                if entries.next().is_some() {
                    return Err(Error::DirectoryInUse { dir: path });
                }
                Self::Kept(path)
            }
        };
        let logs = directory.path().join("logs");
        fs::create_dir(&logs).map_err(Error::io(format!("cannot create {}", logs.display())))?;
        Ok(directory)
    }

    fn path(&self) -> &Path {
        match self {
            Self::Temporary(dir) => dir.path(),
            Self::Kept(path) => path,
        }
    }

    fn keep(&mut self) {
        if let Self::Temporary(dir) = self {
            dir.disable_cleanup(true);
        }
    }
}
