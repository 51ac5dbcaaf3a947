//! A child process that can be restarted.

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use downpour_platform::{ignores_signal, platform};
use downpour_proto::transport::tls::DIR_VARIABLE;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::flag;

use super::group::Group;
use super::spawner::Spawner;
use super::{Error, probe};

const POLL: Duration = Duration::from_millis(10);
/// Exit status of a program whose shared libraries could not be loaded.
const LOADER_FAILED: i32 = 127;
/// Makes a server ignore signals, and take its order to stop from stdin.
pub(super) const SUPERVISED: &str = "--supervised";
const TAIL_LINES: usize = 20;
const TAIL_BYTES: u64 = 16 << 10;

/// A flag that aborts waits. Set it from a signal handler or another thread.
#[derive(Clone, Debug, Default)]
pub struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// Returns a flag that SIGINT, SIGTERM and SIGHUP set. A second SIGINT exits immediately with
    /// status 1, and the kernel then kills the children. Schedulers send SIGTERM more than once.
    pub fn on_signals() -> io::Result<Self> {
        let interrupt = Self::default();
        let is_repeated = Arc::new(AtomicBool::new(false));
        // This comes first, so that the first signal does not count as the second.
        flag::register_conditional_shutdown(SIGINT, 1, is_repeated.clone())?;
        flag::register(SIGINT, is_repeated)?;
        let signals = [SIGINT, SIGTERM, SIGHUP];
        // Leave SIGHUP ignored under nohup, so that the process outlives its terminal.
        for signal in
            signals.into_iter().filter(|&signal| signal != SIGHUP || !ignores_signal(SIGHUP))
        {
            flag::register(signal, interrupt.0.clone())?;
        }
        Ok(interrupt)
    }

    /// Sets the flag. All waits then fail with [`Error::Interrupted`].
    pub fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Returns true if the flag is set.
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Environment variables that identify one server or cluster. Children must not inherit them.
const NON_INHERITED_ENV: [&str; 12] = [
    "DOWNPOUR_ADVERTISE",
    "DOWNPOUR_CONFIG",
    "DOWNPOUR_COORDINATORS",
    "DOWNPOUR_DASHBOARD",
    "DOWNPOUR_HTTP",
    "DOWNPOUR_JOIN",
    "DOWNPOUR_LISTEN",
    "DOWNPOUR_NAME",
    "DOWNPOUR_PEERS",
    crate::secret::VARIABLE,
    DIR_VARIABLE,
    "DOWNPOUR_ZONE",
];

/// The command line and log file of a process.
#[derive(Debug)]
pub(super) struct Program {
    pub(super) name: String,
    pub(super) path: PathBuf,
    pub(super) args: Vec<OsString>,
    /// Empty for a user's program.
    pub(super) log: PathBuf,
    /// Set for a user's program, which gets these variables, inherits stdout and stderr, and may
    /// have children of its own.
    pub(super) user_env: Option<Vec<(&'static str, OsString)>>,
    /// The credentials of the process, if its cluster uses TLS.
    pub(super) tls_dir: Option<PathBuf>,
}

/// A program with a fixed address that can be killed and restarted. Dropping it kills the process.
#[derive(Debug)]
pub struct Process {
    program: Program,
    address: String,
    http: String,
    spawner: Spawner,
    interrupt: Interrupt,
    child: Option<Child>,
    /// The process group of a running user's program, or of any that the system would not kill.
    group: Option<Group>,
    /// Exit status of the last incarnation.
    status: Option<ExitStatus>,
    /// CPU time of the incarnations that have exited.
    cpu: Duration,
}

impl Process {
    pub(super) fn new(
        program: Program,
        address: String,
        http: String,
        spawner: Spawner,
        interrupt: Interrupt,
    ) -> Self {
        Self {
            program,
            address,
            http,
            spawner,
            interrupt,
            child: None,
            group: None,
            status: None,
            cpu: Duration::ZERO,
        }
    }

    /// Returns the process name, which is unique in the cluster.
    pub fn name(&self) -> &str {
        &self.program.name
    }

    /// Returns the gRPC address, or an empty string if the program has none.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the address of `/metrics` and `/readyz`, or an empty string if the program has none.
    pub fn http(&self) -> &str {
        &self.http
    }

    /// Returns the path of the log file, which has the output of all incarnations.
    pub fn log(&self) -> &Path {
        &self.program.log
    }

    /// Returns the process ID, if the process is running.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Returns true if the process was running at the last [`poll`](Self::poll).
    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Appends command-line arguments, which apply from the next start.
    pub fn add_args(&mut self, args: impl IntoIterator<Item = OsString>) {
        self.program.args.extend(args);
    }

    /// Starts or restarts the process. Does nothing if it is running.
    pub fn start(&mut self) -> Result<(), Error> {
        if self.poll()?.is_none() && self.is_running() {
            return Ok(());
        }
        let Program { name, path, args, log, user_env, tls_dir } = &self.program;
        let mut command = Command::new(path);
        let is_supervised = user_env.is_none() && args.iter().any(|arg| arg == SUPERVISED);
        command.args(args).stdin(if is_supervised { Stdio::piped() } else { Stdio::null() });
        NON_INHERITED_ENV.iter().for_each(|name| _ = command.env_remove(name));
        command.envs(tls_dir.iter().map(|dir| (DIR_VARIABLE, dir)));
        if let Some(env) = user_env {
            command.envs(env.iter().cloned());
            command.envs(self.status.map(|_| ("DOWNPOUR_RESTARTED", "1")));
        } else {
            let open = OpenOptions::new().create(true).append(true).open(log);
            let both = open.and_then(|file| Ok((file.try_clone()?, file)));
            let (output, errors) =
                both.map_err(Error::io(format!("cannot open {}", log.display())))?;
            command.stdout(output).stderr(errors);
        }
        let needs_watchdog = !platform().kill_with_parent(&mut command) || user_env.is_some();
        let child = self.spawner.spawn(command);
        let child =
            child.map_err(Error::io(format!("cannot start {name} ({})", path.display())))?;
        let group = needs_watchdog.then(|| Group::of(&child)).transpose();
        self.child = Some(child);
        self.status = None;
        self.group = group.map_err(Error::io(format!("cannot start /bin/sh to watch {name}")))?;
        Ok(())
    }

    /// Runs the readiness probe that Kubernetes uses. The error lists the checks that fail.
    pub fn readiness(&self) -> Result<(), String> {
        probe::ready(&self.http, "/readyz")
    }

    /// Waits until the process serves requests. A server may still be receiving replicas.
    pub fn wait_ready(&mut self, timeout: Duration) -> Result<(), Error> {
        let end = Instant::now() + timeout;
        loop {
            self.check()?;
            let reason = match probe::ready(&self.http, "/readyz?exclude=replication") {
                Ok(()) => return Ok(()),
                Err(reason) => reason,
            };
            if self.interrupt.is_set() {
                return Err(Error::Interrupted);
            }
            if Instant::now() >= end {
                return Err(Error::NotReady {
                    name: self.name().to_owned(),
                    waited: timeout,
                    reason,
                    log: self.log().to_owned(),
                    tail: self.tail(),
                });
            }
            std::thread::sleep(POLL);
        }
    }

    /// Returns the exit status of the last incarnation, or `None` if the process is running or was
    /// never started. A user's program counts as running until its children have been stopped.
    pub fn poll(&mut self) -> Result<Option<ExitStatus>, Error> {
        if let Some(child) = &mut self.child {
            let pid = Pid::from_child(child);
            // Do not reap the process yet, so that its CPU time can still be read.
            let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
            let action = || format!("cannot wait for {}", self.program.name);
            let exited = waitid(WaitId::Pid(pid), options).map_err(Error::io(action()))?.is_some();
            if exited && self.group.as_mut().is_none_or(Group::poll_stop) {
                self.group = None;
                self.cpu += platform().cpu_time(child.id()).unwrap_or_default();
                self.status = Some(child.wait().map_err(Error::io(action()))?);
                self.child = None;
            }
        }
        Ok(self.status)
    }

    /// Returns [`Error::Crashed`] if the process exited with a nonzero status, or if it is a server
    /// and exited at all.
    pub fn check(&mut self) -> Result<(), Error> {
        match self.poll()? {
            Some(status) if self.is_crash(status) => Err(self.crashed(status)),
            _ => Ok(()),
        }
    }

    /// Any exit of a server is a crash. [`kill`](Self::kill) and [`stop`](Self::stop) clear the
    /// status of intentional exits.
    fn is_crash(&self, status: ExitStatus) -> bool {
        !status.success() || !self.http.is_empty()
    }

    fn crashed(&self, status: ExitStatus) -> Error {
        let tail = self.tail();
        if status.code() == Some(LOADER_FAILED) && tail.contains("libtorch") {
            return Error::NoLibTorch { name: self.name().to_owned(), tail };
        }
        Error::Crashed { name: self.name().to_owned(), status, log: self.log().to_owned(), tail }
    }

    /// Waits for the process to exit with status 0.
    pub fn wait_success(&mut self, timeout: Duration) -> Result<(), Error> {
        let end = Instant::now() + timeout;
        loop {
            match self.poll()? {
                Some(status) if status.success() => return Ok(()),
                Some(status) => return Err(self.crashed(status)),
                None if self.interrupt.is_set() => return Err(Error::Interrupted),
                None if Instant::now() >= end => return Err(self.exit_timeout(timeout)),
                None => std::thread::sleep(POLL),
            }
        }
    }

    /// Sends a signal. Use SIGSTOP and SIGCONT to pause and resume the process.
    pub fn signal(&self, signal: Signal) -> Result<(), Error> {
        let Some(child) = &self.child else { return Ok(()) };
        kill_process(Pid::from_child(child), signal)
            .map_err(Error::io(format!("cannot signal {}", self.name())))
    }

    /// Sends SIGKILL and waits for the process to exit. Does nothing if it is not running.
    pub fn kill(&mut self) -> Result<(), Error> {
        let Some(child) = &mut self.child else { return Ok(()) };
        let action = format!("cannot kill {}", self.program.name);
        self.group = None;
        child.kill().map_err(Error::io(&action))?;
        waitid(WaitId::Pid(Pid::from_child(child)), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT)
            .map_err(Error::io(&action))?;
        self.poll()?;
        // An intentional exit is not a crash.
        self.status = None;
        Ok(())
    }

    /// Sends SIGTERM, or tells a supervised server to stop without saving.
    pub fn terminate(&self) -> Result<(), Error> {
        self.order("stop")
    }

    pub(super) fn order(&self, line: &str) -> Result<(), Error> {
        let Some(mut stdin) = self.child.as_ref().and_then(|child| child.stdin.as_ref()) else {
            return self.signal(Signal::TERM);
        };
        // This fails only if the process has exited.
        _ = writeln!(stdin, "{line}");
        Ok(())
    }

    /// Sends SIGTERM, followed by SIGKILL after `deadline`. Fails unless the process exits in time
    /// with status 0. Does nothing if it is not running.
    pub fn stop(&mut self, deadline: Duration) -> Result<(), Error> {
        if self.is_running() {
            self.terminate()?;
        }
        self.wait_stopped(deadline)
    }

    /// The waiting half of [`stop`](Self::stop).
    pub fn wait_stopped(&mut self, deadline: Duration) -> Result<(), Error> {
        let end = Instant::now() + deadline;
        while self.is_running() {
            match self.poll()? {
                Some(status) if status.success() || self.has_discarded(status) => {}
                Some(status) => return Err(self.crashed(status)),
                None if Instant::now() < end => std::thread::sleep(POLL),
                None => {
                    self.kill()?;
                    return Err(self.exit_timeout(deadline));
                }
            }
        }
        self.status = None;
        Ok(())
    }

    /// Returns true for a server that has ended with a job that nothing was meant to save.
    fn has_discarded(&self, status: ExitStatus) -> bool {
        !self.http.is_empty()
            && status.code() == Some(downpour_proto::status::EXIT_DISCARDED.into())
    }

    fn exit_timeout(&self, waited: Duration) -> Error {
        Error::ExitTimeout { name: self.name().to_owned(), waited, log: self.log().to_owned() }
    }

    /// Returns the value of an unlabeled metric from `/metrics`, or `None` if it is unavailable.
    #[must_use]
    pub fn metric(&self, name: &str) -> Option<f64> {
        let (_, exposed) = probe::get(&self.http, "/metrics").ok()?;
        let mut lines = exposed.lines().filter_map(|line| line.split_once(' '));
        lines.find(|(exposed, _)| *exposed == name)?.1.trim().parse().ok()
    }

    /// Returns the CPU time of all incarnations.
    pub fn cpu(&self) -> Duration {
        self.cpu + self.pid().and_then(|pid| platform().cpu_time(pid)).unwrap_or_default()
    }

    /// Returns the last lines of the log.
    pub fn tail(&self) -> String {
        tail(self.log()).unwrap_or_else(|error| format!("(cannot read the log: {error})"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // This fails only if the process is already gone.
        let _ = self.kill();
    }
}

fn tail(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let bytes = file.metadata()?.len();
    file.seek(SeekFrom::Start(bytes.saturating_sub(TAIL_BYTES)))?;
    let mut text = Vec::new();
    file.read_to_end(&mut text)?;
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<&str> = text.lines().collect();
    Ok(lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n"))
}
