//! Counts work in flight, so that a job can wait for it to finish.

use std::sync::Arc;

use tokio::sync::watch;

/// Counts in-flight operations, such as queued pushes that have not taken effect yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct InFlight(Arc<watch::Sender<usize>>);

/// Counts as one in-flight operation until it is dropped.
#[derive(Debug)]
pub(crate) struct InFlightGuard(InFlight);

impl InFlight {
    pub(crate) fn guard(&self) -> InFlightGuard {
        self.0.send_modify(|count| *count += 1);
        InFlightGuard(self.clone())
    }

    /// Waits until nothing is in flight.
    pub(crate) async fn wait_idle(&self) {
        // This cannot fail, because `self` holds the sender.
        _ = self.0.subscribe().wait_for(|count| *count == 0).await;
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.0.send_modify(|count| *count -= 1);
    }
}
