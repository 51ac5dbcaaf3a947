//! SIGTERM and Ctrl-C. They are the whole process's, and so is what is known of them: a loop that begins after another one ended, also on a new connection, hears of one that came in
//! between.

use std::sync::LazyLock;

use downpour_engine::CancellationToken;
use parking_lot::Mutex;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

use crate::{Error, Result};

/// Canceled by the first SIGTERM or Ctrl-C. Every cluster connection of the process shares it.
pub(crate) static STOP: LazyLock<CancellationToken> = LazyLock::new(CancellationToken::new);

/// 128 + SIGTERM, as a shell would say.
const EXIT_KILLED: i32 = 143;

/// Handles SIGTERM and Ctrl-C from now on, as the first training loop would ([`Cluster::connect`](crate::Cluster::connect)). To connect, to open a job and to define its
/// variables then end with [`Error::Stopped`], however long they would have waited. A program that is the first process of a container is deaf to SIGTERM before.
pub fn handle_signals() -> Result<()> {
    static INSTALLED: Mutex<bool> = Mutex::new(false);
    let mut installed = INSTALLED.lock();
    if *installed {
        return Ok(());
    }
    // A runtime of its own: those of clusters end with them, and the process would be deaf from then on.
    let runtime = Builder::new_current_thread().enable_io().build().map_err(Error::Runtime)?;
    let entered = runtime.enter();
    let mut terminate = signal(SignalKind::terminate()).map_err(Error::Runtime)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(Error::Runtime)?;
    drop(entered);
    let listen = async move {
        for exit in [false, true] {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            if exit {
                std::process::exit(EXIT_KILLED);
            }
            tracing::info!("told to stop: ends what it has begun; again to stop at once");
            STOP.cancel();
        }
    };
    let thread = std::thread::Builder::new().name("downpour-signals".into());
    thread.spawn(move || runtime.block_on(listen)).map_err(Error::Runtime)?;
    *installed = true;
    Ok(())
}
