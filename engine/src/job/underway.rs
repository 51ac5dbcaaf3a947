//! Counts work in flight, so that a job can wait for it to finish.

use std::sync::Arc;

use tokio::sync::watch;

/// Pushes of a process that were handed over here and do not count yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct Underway(Arc<watch::Sender<usize>>);

/// One of them, until it is dropped.
#[derive(Debug)]
pub(crate) struct OneUnderway(Underway);

impl Underway {
    pub(crate) fn one(&self) -> OneUnderway {
        self.0.send_modify(|count| *count += 1);
        OneUnderway(self.clone())
    }

    /// Returns when there is none.
    pub(crate) async fn none(&self) {
        // Its sender is `self`.
        _ = self.0.subscribe().wait_for(|count| *count == 0).await;
    }
}

impl Drop for OneUnderway {
    fn drop(&mut self) {
        self.0.0.send_modify(|count| *count -= 1);
    }
}
