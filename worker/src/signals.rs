//! SIGTERM and Ctrl-C handling. The stop flag is process-wide, so a later loop, even on a new
//! connection, sees a signal that arrived before it started.

use std::sync::LazyLock;

use downpour_engine::CancellationToken;
use parking_lot::Mutex;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

use crate::{EngineError, Result};

/// Canceled by the first SIGTERM or Ctrl-C. Every cluster connection of the process shares it.
pub(crate) static STOP: LazyLock<CancellationToken> = LazyLock::new(CancellationToken::new);

/// Exit status after a second signal: 128 + SIGTERM, following shell convention.
const EXIT_KILLED: i32 = 143;

/// Installs the SIGTERM and Ctrl-C handlers now, instead of at the first training loop (see
/// [`Cluster::connect`](crate::Cluster::connect)).
///
/// After this call, a signal interrupts connecting, opening a job and defining variables with
/// [`EngineError::Stopped`]. Until the handlers are installed, a program that runs as PID 1 in a
/// container ignores SIGTERM.
///
/// # Errors
/// Fails if the handlers or their thread cannot be created.
pub fn handle_signals() -> Result<()> {
    static INSTALLED: Mutex<bool> = Mutex::new(false);
    let mut installed = INSTALLED.lock();
    if *installed {
        return Ok(());
    }
    // Use a dedicated runtime. A cluster's runtime ends with the cluster, and signals would then be
    // ignored.
    let runtime =
        Builder::new_current_thread().enable_io().build().map_err(EngineError::Runtime)?;
    let entered = runtime.enter();
    let mut terminate = signal(SignalKind::terminate()).map_err(EngineError::Runtime)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(EngineError::Runtime)?;
    drop(entered);
    let listen = async move {
        for exit in [false, true] {
            tokio::select! {
                // Schedulers send SIGTERM more than once.
                _ = terminate.recv(), if !exit => {}
                _ = interrupt.recv() => {}
            }
            if exit {
                std::process::exit(EXIT_KILLED);
            }
            tracing::info!("stop requested; finishing in-flight work (Ctrl-C exits immediately)");
            STOP.cancel();
        }
    };
    let thread = std::thread::Builder::new().name("downpour-signals".into());
    thread.spawn(move || runtime.block_on(listen)).map_err(EngineError::Runtime)?;
    *installed = true;
    Ok(())
}
