//! Background tasks, at most one per key, so that a hung disk or bucket blocks only its own key.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;
use tracing::warn;

/// Time after which a task is aborted. The caller's next check starts it again.
const TASK_TIMEOUT: Duration = Duration::from_secs(900);

/// A set of background tasks with at most one task per key. Dropping it aborts all tasks.
#[derive(Debug)]
pub(crate) struct KeyedTasks<K> {
    tasks: JoinSet<()>,
    running: BTreeMap<K, AbortHandle>,
}

impl<K: Ord> KeyedTasks<K> {
    pub(crate) fn new() -> Self {
        KeyedTasks { tasks: JoinSet::new(), running: BTreeMap::new() }
    }

    /// Returns true if a task with this key is running.
    pub(crate) fn is_busy(&self, key: &K) -> bool {
        self.running.get(key).is_some_and(|task| !task.is_finished())
    }

    /// Returns true if any task is running.
    pub(crate) fn is_any_busy(&self) -> bool {
        self.running.values().any(|task| !task.is_finished())
    }

    /// Spawns `work` unless a task with this key is already running.
    pub(crate) fn spawn(&mut self, key: K, work: impl Future<Output = ()> + Send + 'static) {
        while self.tasks.try_join_next().is_some() {}
        self.running.retain(|_, task| !task.is_finished());
        if let Entry::Vacant(free) = self.running.entry(key) {
            free.insert(self.tasks.spawn(async {
                if timeout(TASK_TIMEOUT, work).await.is_err() {
                    warn!(
                        "background task timed out after {TASK_TIMEOUT:?} and will be retried; a \
                         disk or bucket may be hung or overloaded"
                    );
                }
            }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::mpsc;

    #[tokio::test]
    async fn hung_task_blocks_only_its_own_key() {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let mut tasks = KeyedTasks::new();
        let work = |key, hangs: bool| {
            let sender = sender.clone();
            async move {
                sender.send(key).expect("receiver is alive");
                if hangs {
                    std::future::pending::<()>().await;
                }
            }
        };
        tasks.spawn("bucket", work("bucket", true));
        assert_eq!(receiver.recv().await, Some("bucket"));
        for _ in 0..3 {
            tasks.spawn("bucket", work("bucket", true));
            tasks.spawn("disk", work("disk", false));
            assert_eq!(receiver.recv().await, Some("disk"), "the bucket task must not start twice");
            while tasks.is_busy(&"disk") {
                tokio::task::yield_now().await;
            }
        }
        assert!(tasks.is_busy(&"bucket"));
    }
}
