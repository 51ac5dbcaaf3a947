//! Process setup and exit statuses, shared by the worker binaries.

use std::io::{IsTerminal as _, Write as _};
use std::process::ExitCode;

use downpour::{EngineError, Error};
use tracing_subscriber::EnvFilter;

/// Each push makes many small allocations per shard, which are much cheaper with mimalloc.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Configures memory allocation and logging.
pub(crate) fn init() {
    downpour::keep_memory();
    tracing_subscriber::fmt()
        .with_env_filter(log_filter())
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        .init();
}

/// Returns the filter in `RUST_LOG`, or the default.
pub(crate) fn log_filter() -> EnvFilter {
    // These libraries log each step and retry, and their failures are reported as errors anyway.
    let default = "info,delta_kernel=off,object_store=warn";
    EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default))
}

/// Prints the error, if any, and returns the exit status: `stopped` after a signal, and `failed`
/// for any error other than an eviction.
pub(crate) fn exit(outcome: anyhow::Result<()>, stopped: ExitCode, failed: ExitCode) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if was_stopped(&error) => stopped,
        Err(error) => {
            // One write keeps the errors of workers that share a terminal apart.
            _ = std::io::stderr().write_all(format!("error: {error:#}\n").as_bytes());
            if was_evicted(&error) { ExitCode::from(EXIT_EVICTED) } else { failed }
        }
    }
}

/// Exit status after this worker is evicted.
const EXIT_EVICTED: u8 = 76;

fn was_evicted(error: &anyhow::Error) -> bool {
    use downpour_client::Error::Evicted;
    matches!(error.downcast_ref(), Some(Error::Engine(EngineError::Cluster(Evicted(..)))))
}

fn was_stopped(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(Error::Engine(EngineError::Stopped)))
}
