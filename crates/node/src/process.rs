//! Runs a server process from startup to its exit status.

use std::future::Future;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing::{error, info};

use crate::config::Common;
use crate::http::{self, Readiness};
use crate::metrics::Registry;
use crate::shutdown::Shutdown;
use crate::{listen, telemetry, trace};

/// Time allowed for blocking threads to finish after all tasks have finished or timed out.
const BLOCKING_TIMEOUT: Duration = Duration::from_secs(1);

/// How long an idle thread waits for more blocking work. Tokio wakes such threads in turn, so with
/// its default of 10 s, frequent checkpoints keep all of them and their heaps alive.
const BLOCKING_KEEP_ALIVE: Duration = Duration::from_millis(50);

/// The process-wide handles passed to a binary's own code.
#[derive(Clone, Debug, Default)]
pub struct Node {
    /// The shutdown signal, and the tasks that shutdown waits for.
    pub shutdown: Shutdown,
    /// The checks behind `/readyz`. A "shutdown" check is preinstalled. Call [`Readiness::started`]
    /// after adding the others.
    pub readiness: Readiness,
    /// The metrics served at `/metrics`.
    pub registry: Registry,
}

/// Raises this process's soft limit on open files to its hard limit. The usual soft limit of 1,024
/// is too low for a connection from every worker of a large job.
pub fn raise_open_file_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // macOS has no hard limit, but may refuse more than its OPEN_MAX.
    let at_least = current.map(|current| current.max(10_240));
    // If this fails, the process still works with fewer connections.
    _ = setrlimit(Resource::Nofile, Rlimit { current: maximum.or(at_least), maximum });
}

/// Makes the process `service` admit only its own user on the ports that have no TLS. Call it
/// before [`run`].
///
/// # Errors
/// If the system cannot tell users apart, prints that and returns the exit status.
pub fn admit_own_user_only(service: &str) -> Result<(), ExitCode> {
    downpour_platform::peers::restrict_to_own_user().map_err(|error| {
        eprintln!(
            "{service}: cannot limit connections to this user: {error}; install lsof unless this \
             is Linux, or set DOWNPOUR_OWN_USER_ONLY=false to admit all users of this machine"
        );
        ExitCode::FAILURE
    })
}

/// An error that ends a process with another status than 1.
#[derive(Debug)]
pub struct Exit {
    /// The exit status.
    pub status: u8,
    /// What has happened.
    pub message: String,
}

impl std::fmt::Display for Exit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Exit {}

/// Runs `serve` as the process `service`, with a multi-threaded runtime, telemetry, signal handling
/// and the HTTP endpoint.
///
/// When `serve` returns, tasks spawned on the [`Shutdown`] get `shutdown_ms` to finish, and traces
/// are flushed. Returns status 0 after a clean shutdown. Otherwise prints the error to stderr and
/// returns status 1, or that of an [`Exit`].
pub fn run<F, S>(service: &'static str, common: &Common, serve: S) -> ExitCode
where
    S: FnOnce(Node) -> F,
    F: Future<Output = anyhow::Result<()>>,
{
    raise_open_file_limit();
    let ended = tokio::runtime::Builder::new_multi_thread()
        .thread_keep_alive(BLOCKING_KEEP_ALIVE)
        .enable_all()
        .build()
        .context("cannot start the runtime")
        .and_then(|runtime| {
            let ended = runtime.block_on(run_async(service, common, serve));
            // Without a timeout, shutdown would wait indefinitely for a thread that is reading a
            // large file.
            runtime.shutdown_timeout(BLOCKING_TIMEOUT);
            ended
        });
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{service}: {error:#}");
            error.downcast_ref::<Exit>().map_or(ExitCode::FAILURE, |exit| exit.status.into())
        }
    }
}

async fn run_async<F, S>(service: &'static str, common: &Common, serve: S) -> anyhow::Result<()>
where
    S: FnOnce(Node) -> F,
    F: Future<Output = anyhow::Result<()>>,
{
    telemetry::init(common)?;
    let node = Node::default();
    let ended = serve_and_stop(service, common, node, serve).await;
    match &ended {
        Ok(()) => info!(service, "stopped"),
        Err(error) => error!(service, error = format!("{error:#}"), "stopped"),
    }
    _ = tokio::task::spawn_blocking(trace::flush).await;
    ended
}

async fn serve_and_stop<F, S>(
    service: &'static str,
    common: &Common,
    node: Node,
    serve: S,
) -> anyhow::Result<()>
where
    S: FnOnce(Node) -> F,
    F: Future<Output = anyhow::Result<()>>,
{
    let Node { shutdown, readiness, registry } = node.clone();
    shutdown.on_signals(common.supervised).context("cannot install signal handlers")?;
    let seen = shutdown.clone();
    readiness.starting();
    readiness.check(
        "shutdown",
        move || if seen.is_stopping() { Err("stopping".into()) } else { Ok(()) },
    );
    if let Some(address) = &common.http {
        let listener = listen::bind("http", address, common.insecure).await?;
        info!(address = %listener.local_addr()?, "serving /metrics, /healthz and /readyz");
        // The task is not tracked, so it serves until the process exits and probes see "stopping"
        // instead of a refused connection.
        tokio::spawn(http::serve(listener, registry, readiness, Default::default()));
    }
    info!(service, version = env!("CARGO_PKG_VERSION"), pid = std::process::id(), "started");
    let served = serve(node).await;
    shutdown.token().cancel();
    let finished = shutdown.finish(Duration::from_millis(common.shutdown_ms)).await;
    served.and(finished)
}
