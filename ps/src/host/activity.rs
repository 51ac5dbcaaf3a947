//! Lets the replica monitor sleep while the server has nothing to do.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

/// Tells one waiting task that something has happened.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    /// Spares the data threads a write to a shared cache line for each shard of a request.
    is_noted: AtomicBool,
    notify: Notify,
}

impl Activity {
    /// Ends the current or the next wait.
    pub(crate) fn note(&self) {
        if !self.is_noted.load(Ordering::Relaxed) && !self.is_noted.swap(true, Ordering::AcqRel) {
            self.notify.notify_one();
        }
    }

    /// Waits until something has happened since the last wait ended.
    pub(crate) async fn wait(&self) {
        self.notify.notified().await;
        self.is_noted.store(false, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn notes_end_one_wait_even_after_a_canceled_one() {
        let activity = Activity::default();
        for _ in 0..2 {
            assert!(activity.wait().now_or_never().is_none());
            activity.note();
            activity.note();
            assert!(activity.wait().now_or_never().is_some());
        }
    }
}
