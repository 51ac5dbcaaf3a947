//! Graceful shutdown: a token signals tasks to stop, a tracker waits for them, and a deadline
//! bounds the wait.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{error, info, warn};

/// The shutdown signal of a process, and the tasks that must finish before it exits. Cheap to
/// clone.
#[derive(Clone, Debug, Default)]
pub struct Shutdown {
    token: CancellationToken,
    tracker: TaskTracker,
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    next_task: AtomicU64,
    running: Mutex<BTreeMap<u64, String>>,
    failure: Mutex<Option<anyhow::Error>>,
    /// Cancelled by the first signal.
    signaled: CancellationToken,
    /// Whether a [`Shutdown::before_stop`] task runs between the signal and the shutdown.
    deferred: AtomicBool,
}

impl Shutdown {
    /// Creates a handle whose token is not canceled.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the token that is canceled when shutdown starts. Every loop and streaming handler
    /// must select on it.
    pub fn token(&self) -> CancellationToken {
        self.token.clone()
    }

    /// Stops on SIGTERM or SIGINT. A further SIGINT exits immediately with status 130. A further
    /// SIGTERM has no effect, because schedulers send several, and neither have their warnings.
    ///
    /// A supervised process ignores all these, and follows the first line of its stdin.
    pub fn on_signals(&self, is_supervised: bool) -> std::io::Result<()> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        // A handler stays installed after its listener is dropped.
        drop(signal(SignalKind::user_defined1())?);
        drop(signal(SignalKind::user_defined2())?);
        let this = self.clone();
        if is_supervised {
            let obey = move || match std::io::stdin().lines().next() {
                Some(Ok(line)) if line == "save" => this.begin("supervisor"),
                _ => this.token.cancel(),
            };
            return std::thread::Builder::new().name("supervisor".into()).spawn(obey).map(drop);
        }
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    _ = terminate.recv() => this.begin("SIGTERM"),
                    _ = interrupt.recv() => {
                        if this.is_stopping() {
                            warn!("received a second signal; exiting immediately");
                            std::process::exit(130);
                        }
                        this.begin("SIGINT");
                    }
                }
            }
        });
        Ok(())
    }

    fn begin(&self, signal: &str) {
        info!(signal, "stopping");
        self.shared.signaled.cancel();
        if !self.shared.deferred.load(Ordering::Relaxed) {
            self.token.cancel();
        }
    }

    /// Returns true once a signal has arrived or the token is cancelled.
    pub fn is_stopping(&self) -> bool {
        self.shared.signaled.is_cancelled() || self.token.is_cancelled()
    }

    /// Runs `task` after the first signal, while the process still works, and cancels the token
    /// when it returns. The task must bound its own duration. Its error fails the process.
    pub fn before_stop(
        &self,
        name: &str,
        task: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        self.shared.deferred.store(true, Ordering::Relaxed);
        let signaled = self.shared.signaled.clone();
        let token = self.token();
        self.spawn_critical(name, async move {
            let run = token.run_until_cancelled(async {
                signaled.cancelled().await;
                task.await
            });
            run.await.transpose()?;
            token.cancel();
            Ok(())
        });
    }

    /// Spawns a task that shutdown waits for. `name` appears in the error if the task does not
    /// finish in time.
    pub fn spawn<T: Send + 'static>(
        &self,
        name: impl Into<String>,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let entry = Entry::new(self.shared.clone(), name.into());
        self.tracker.spawn(async move {
            let _entry = entry;
            task.await
        })
    }

    /// Like [`spawn`](Self::spawn), for a task that the process cannot run without. If the task
    /// fails or panics, the process shuts down with that error.
    pub fn spawn_critical(
        &self,
        name: impl Into<String>,
        task: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        let name = name.into();
        let this = self.clone();
        let running = self.spawn(name.clone(), task);
        self.tracker.spawn(async move {
            match running.await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => this.fail(error.context(name)),
                Err(panicked) => this.fail(anyhow::Error::new(panicked).context(name)),
            }
        });
    }

    /// Starts a shutdown caused by `reason`. Only the first error is kept.
    pub fn fail(&self, reason: anyhow::Error) {
        error!(error = format!("{reason:#}"), "stopping because of an error");
        self.shared.failure.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(reason);
        self.token.cancel();
    }

    /// Waits for the token to be canceled, then up to `deadline` for all tasks. Returns an error if
    /// a task failed or did not finish.
    pub async fn finish(self, deadline: Duration) -> anyhow::Result<()> {
        self.token.cancelled().await;
        self.tracker.close();
        let ended = tokio::time::timeout(deadline, self.tracker.wait()).await.is_ok();
        if let Some(failure) =
            self.shared.failure.lock().unwrap_or_else(PoisonError::into_inner).take()
        {
            return Err(failure);
        }
        let running = self.shared.running.lock().unwrap_or_else(PoisonError::into_inner);
        let late: Vec<&str> = running.values().map(String::as_str).collect();
        anyhow::ensure!(ended, "tasks did not stop within {deadline:?}: {}", late.join(", "));
        Ok(())
    }
}

/// Keeps a task in the list of running tasks until it finishes, panics or is aborted.
struct Entry {
    shared: Arc<Shared>,
    id: u64,
}

impl Entry {
    fn new(shared: Arc<Shared>, name: String) -> Self {
        let id = shared.next_task.fetch_add(1, Ordering::Relaxed);
        shared.running.lock().unwrap_or_else(PoisonError::into_inner).insert(id, name);
        Self { shared, id }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.shared.running.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEADLINE: Duration = Duration::from_secs(10);

    #[tokio::test]
    async fn finish_waits_for_tracked_tasks() {
        let shutdown = Shutdown::new();
        let token = shutdown.token();
        let task = shutdown.spawn("polite", async move {
            token.cancelled().await;
            tokio::task::yield_now().await;
            7
        });
        shutdown.token().cancel();
        shutdown.finish(DEADLINE).await.expect("clean");
        assert!(task.is_finished());
        assert_eq!(task.await.expect("no panic"), 7);
    }

    #[tokio::test]
    async fn critical_task_error_stops_the_process() {
        let shutdown = Shutdown::new();
        shutdown.spawn_critical("raft", async { anyhow::bail!("disk full") });
        let error = shutdown.finish(DEADLINE).await.expect_err("failed");
        assert_eq!(format!("{error:#}"), "raft: disk full");
    }

    #[tokio::test]
    async fn critical_task_panic_stops_the_process() {
        let shutdown = Shutdown::new();
        shutdown.spawn_critical("raft", async { panic!("boom") });
        let error = shutdown.finish(DEADLINE).await.expect_err("failed");
        assert!(format!("{error:#}").contains("boom"), "{error:#}");
    }

    #[tokio::test]
    async fn stuck_task_is_named_at_the_deadline() {
        let shutdown = Shutdown::new();
        shutdown.spawn("stubborn", std::future::pending::<()>());
        shutdown.token().cancel();
        let error = shutdown.finish(Duration::from_millis(1)).await.expect_err("late");
        assert!(error.to_string().ends_with(": stubborn"), "{error}");
    }
}
