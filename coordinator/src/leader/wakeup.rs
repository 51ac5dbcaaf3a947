//! Wakes a leader task for commits and elections, so that it need not poll an idle cluster.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::raft::Status;

/// The interval of a task whose next action depends on commits alone.
pub(super) const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// Decides when a leader task looks at the cluster again.
pub(super) struct Wakeup {
    /// Changes with the leader, and after each commit has been applied.
    status: watch::Receiver<Status>,
    last: Instant,
}

impl Wakeup {
    pub(super) fn new(mut status: watch::Receiver<Status>) -> Self {
        status.mark_changed();
        Wakeup { status, last: Instant::now() }
    }

    /// Waits for a change of the status, until at most `longest` after the last wakeup. Returns no
    /// sooner than `shortest` after it, because a busy cluster commits all the time.
    pub(super) async fn next(&mut self, shortest: Duration, longest: Duration) {
        _ = timeout_at(self.last + longest, self.status.changed()).await;
        sleep_until(self.last + shortest).await;
        self.status.mark_unchanged();
        self.last = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn task_sleeps_until_a_commit_and_for_its_shortest_interval() {
        let (status, watched) = watch::channel(Status::default());
        let mut wakeup = Wakeup::new(watched);
        wakeup.next(Duration::ZERO, IDLE_INTERVAL).await;
        assert!(wakeup.next(Duration::ZERO, IDLE_INTERVAL).now_or_never().is_none());
        let shortest = Duration::from_millis(20);
        let before = wakeup.last;
        status.send_modify(|status| status.applied += 1);
        wakeup.next(shortest, IDLE_INTERVAL).await;
        assert!((shortest..IDLE_INTERVAL).contains(&before.elapsed()));
    }
}
