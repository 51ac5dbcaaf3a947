//! Helpers that move work to other threads. Under the `sim` feature
//! (docs/internals/simulation.md) there is only one thread, so the work runs as an ordinary task.
// tidy: not simulated: the simulation replaces these functions.

use std::io;

use tokio::sync::mpsc::{Receiver, Sender};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// Runs CPU-heavy or disk-bound work on the blocking thread pool.
pub fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    #[cfg(not(feature = "sim"))]
    let handle = tokio::task::spawn_blocking(work);
    #[cfg(feature = "sim")]
    let handle = tokio::spawn(async {
        // Sleep long enough for other events to interleave.
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        work()
    });
    handle
}

/// Sends a value from [`blocking`] work. Returns false if the receiver is gone.
pub fn send<T>(queue: &Sender<T>, value: T) -> bool {
    #[cfg(not(feature = "sim"))]
    let sent = queue.blocking_send(value).is_ok();
    // Simulated data always fits in the queue. Blocking on the only thread would deadlock.
    #[cfg(feature = "sim")]
    let sent = queue.try_send(value).is_ok();
    sent
}

/// Receives a value in [`blocking`] work. Returns `None` once all senders are gone.
pub fn receive<T>(queue: &mut Receiver<T>) -> Option<T> {
    #[cfg(not(feature = "sim"))]
    let received = queue.blocking_recv();
    #[cfg(feature = "sim")]
    let received = queue.try_recv().ok();
    received
}

/// Runs a future that may block on a dedicated thread. The receiver gets no value if it panics.
///
/// # Errors
/// Fails if the OS is out of threads or file descriptors.
pub fn dedicated<T: Send + 'static>(
    name: &str,
    future: impl Future<Output = T> + Send + 'static,
) -> io::Result<oneshot::Receiver<T>> {
    let (end, ended) = oneshot::channel();
    let run = async {
        // The receiver is gone if the process is shutting down.
        _ = end.send(future.await);
    };
    #[cfg(not(feature = "sim"))]
    {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        std::thread::Builder::new().name(name.into()).spawn(move || runtime.block_on(run))?;
    }
    #[cfg(feature = "sim")]
    {
        _ = (name, tokio::spawn(run));
    }
    Ok(ended)
}
