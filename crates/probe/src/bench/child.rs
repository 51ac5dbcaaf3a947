//! Benchmark child processes: the parent side of [`crate::bench::protocol`].

use std::ffi::OsString;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{self, ChildStdin, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use serde::{Serialize, de::DeserializeOwned};

use crate::bench::protocol::{Response, Role};
use crate::bench::{Cluster, protocol};

/// Interval between health checks of the cluster while waiting for a child.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Time a child gets to exit after its stdin is closed.
const GRACE: Duration = Duration::from_secs(6);
const POLL: Duration = Duration::from_millis(5);

/// A child process that exchanges JSON lines over stdin and stdout. Dropping it closes its stdin,
/// and kills it if it does not exit within the grace period.
#[derive(Debug)]
pub(crate) struct Child {
    name: String,
    process: process::Child,
    stdin: Option<ChildStdin>,
    lines: Receiver<String>,
}

impl Child {
    /// Spawns `program`. `name` identifies the child in error messages.
    ///
    /// # Errors
    /// Fails if the process or its reader thread cannot be started.
    fn start(name: &str, program: PathBuf, args: Vec<OsString>) -> anyhow::Result<Self> {
        let mut command = process::Command::new(&program);
        // Use a separate process group so that Ctrl-C reaches only the parent, which then stops its
        // children in order.
        command.args(args).process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
        downpour_client::tls::pass_to(&mut command)?;
        let started = command.spawn();
        let mut process =
            started.with_context(|| format!("cannot start {name} ({})", program.display()))?;
        let (sender, lines) = mpsc::channel();
        let stdout = process.stdout.take().context("child process has no stdout pipe")?;
        std::thread::Builder::new().name(name.into()).spawn(move || {
            let lines = BufReader::new(stdout).lines().map_while(Result::ok);
            lines.map_while(|line| sender.send(line).ok()).for_each(drop);
        })?;
        Ok(Self { name: name.into(), stdin: process.stdin.take(), process, lines })
    }

    /// Starts a [worker](Cluster::worker_command) in `role`, and waits until it is ready.
    ///
    /// # Errors
    /// Fails if the child does not become ready.
    pub(crate) fn spawn_role(
        name: &str,
        role: &Role,
        cluster: &mut dyn Cluster,
    ) -> anyhow::Result<Self> {
        let (program, args) = cluster.worker_command()?;
        let mut child = Self::start(name, program, args)?;
        child.send(role)?;
        match child.response(cluster)? {
            Response::Ready => Ok(child),
            other => Err(child.unexpected(&other)),
        }
    }

    /// Sends a value as one line of JSON.
    ///
    /// # Errors
    /// Fails if serialization or the write fails. A broken pipe is not an error.
    pub(crate) fn send<T: Serialize>(&mut self, line: &T) -> anyhow::Result<()> {
        let mut text = serde_json::to_string(line)?;
        text.push('\n');
        let stdin = self.stdin.as_mut().context("stdin of the child process is closed")?;
        // Ignore a broken pipe: a child that has exited gives the cause in its last response, which
        // the caller reads next.
        match stdin.write_all(text.as_bytes()).and_then(|()| stdin.flush()) {
            Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
                Err(error).with_context(|| format!("cannot write to {}", self.name))
            }
            _ => Ok(()),
        }
    }

    /// Waits for the next line from the child and parses it.
    ///
    /// # Errors
    /// Fails if the child exits, the line is not a valid `T`, or [`Cluster::check`] fails.
    fn receive<T: DeserializeOwned>(&mut self, cluster: &mut dyn Cluster) -> anyhow::Result<T> {
        loop {
            cluster.check()?;
            match self.lines.recv_timeout(CHECK_INTERVAL) {
                Ok(line) => {
                    return protocol::parse(&line)
                        .with_context(|| format!("invalid output from {}", self.name));
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => {
                    let status =
                        self.process.wait().context("cannot wait for the child process")?;
                    bail!("{} exited ({status})", self.name);
                }
            }
        }
    }

    /// Waits for the child's next response.
    ///
    /// # Errors
    /// Fails if the child reports a failure or [`receive`](Self::receive) fails.
    pub(crate) fn response(&mut self, cluster: &mut dyn Cluster) -> anyhow::Result<Response> {
        match self.receive(cluster)? {
            Response::Failed { error } => Err(anyhow!("{}: {error}", self.name)),
            response => Ok(response),
        }
    }

    /// Returns the error for a response that does not match the command sent.
    pub(crate) fn unexpected(&self, response: &Response) -> anyhow::Error {
        let line = serde_json::to_string(response).unwrap_or_default();
        anyhow!("unexpected response from {}: {line}", self.name)
    }

    /// Closes the child's stdin and waits for it to exit.
    ///
    /// # Errors
    /// Fails if the child exits with a nonzero status or outlives the grace period.
    pub(crate) fn finish(mut self) -> anyhow::Result<()> {
        self.stdin = None;
        match self.wait_timeout(GRACE)? {
            Some(status) if status.success() => Ok(()),
            Some(status) => bail!("{} exited ({status})", self.name),
            None => bail!("{} did not exit within {GRACE:?}", self.name),
        }
    }

    fn wait_timeout(&mut self, timeout: Duration) -> std::io::Result<Option<process::ExitStatus>> {
        let deadline = Instant::now() + timeout;
        loop {
            let status = self.process.try_wait()?;
            if status.is_some() || Instant::now() >= deadline {
                return Ok(status);
            }
            std::thread::sleep(POLL);
        }
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        self.stdin = None;
        if !matches!(self.wait_timeout(GRACE), Ok(Some(_))) {
            // These calls fail only if the process has already exited.
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }
}
