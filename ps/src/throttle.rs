//! Divides long requests into 1 ms slices of CPU time, so that they do not delay others.

use std::time::{Duration, Instant};

/// Maximum time between yields. Heartbeats and other streams wait for at most this long.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// Yields to other tasks whenever the current time slice is used up.
#[derive(Debug)]
pub(crate) struct Throttle {
    slice_start: Instant,
}

impl Throttle {
    pub(crate) fn start() -> Self {
        Throttle { slice_start: Instant::now() }
    }

    /// Yields if the time slice has expired. Call this between units of work.
    pub(crate) async fn maybe_yield(&mut self) {
        if self.slice_start.elapsed() > TIME_SLICE {
            tokio::task::yield_now().await;
            self.slice_start = Instant::now();
        }
    }
}
