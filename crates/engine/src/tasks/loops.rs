//! What the loops of one process share.

use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::{Ledger, Tasks};
use crate::connection::{Connection, InFlight, InFlightGuard};
use crate::events::Events;

/// The cumulative progress of this process's training loops.
#[derive(Clone, Debug, Default)]
pub(crate) struct TrainProgress {
    /// Number of steps.
    pub(crate) clock: u64,
    /// Number of samples.
    pub(crate) samples: u64,
}

/// The training loops that this process has run in a job.
pub(crate) struct Loops {
    pub(super) connection: Connection,
    pub(super) events: Events,
    /// The sequence counter for task requests.
    pub(super) request_seq: Arc<AtomicU64>,
    /// Number of training steps that were handed out and have not finished.
    open_steps: Arc<AtomicUsize>,
    /// The task state of each loop that has a task queue.
    tasks: Mutex<Vec<Weak<Tasks>>>,
    /// Loops that have not yet reported their completed tasks.
    active: InFlight,
    /// Where the last training loop ended.
    progress: Mutex<TrainProgress>,
}

impl Loops {
    pub(crate) fn new(connection: Connection, events: Events) -> Self {
        Self {
            connection,
            events,
            request_seq: Arc::default(),
            open_steps: Arc::default(),
            tasks: Mutex::default(),
            active: InFlight::default(),
            progress: Mutex::default(),
        }
    }

    pub(crate) fn open_steps(&self) -> &Arc<AtomicUsize> {
        &self.open_steps
    }

    /// Registers a loop's task state. The loop counts as active until the returned guard is
    /// dropped.
    pub(crate) fn register(&self, tasks: &Arc<Tasks>) -> InFlightGuard {
        let mut all = self.tasks.lock();
        all.retain(|one| one.strong_count() > 0);
        all.push(Arc::downgrade(tasks));
        self.active.guard()
    }

    /// Returns the ledger of a new loop, with the batches that ended loops on the same queue hold.
    /// The queue has one list of them for each session, which every request replaces.
    pub(super) fn inherit_ledger(&self, generation: u64) -> Ledger {
        let mut ledger = Ledger::default();
        for tasks in self.running() {
            let mut state = tasks.state();
            if state.closed && state.leases.generation() == generation {
                state.ledger.pass_on(&mut ledger);
            }
        }
        ledger
    }

    /// Returns true while a loop of this process waits for the validation with this ID.
    pub(crate) fn is_validating(&self, id: u64) -> bool {
        self.running().any(|tasks| tasks.validation_id() == Some(id))
    }

    pub(crate) fn progress(&self) -> TrainProgress {
        self.progress.lock().clone()
    }

    pub(crate) fn set_progress(&self, progress: TrainProgress) {
        *self.progress.lock() = progress;
    }

    /// Returns true while a loop of this process must validate the model for the job.
    pub(crate) fn is_validator(&self) -> bool {
        self.running().any(|tasks| tasks.is_validator())
    }

    /// Closes all loops, and waits until they have reported their completed tasks.
    pub(crate) async fn close(&self) {
        self.running().for_each(|tasks| tasks.close());
        self.active.wait_idle().await;
    }

    fn running(&self) -> impl Iterator<Item = Arc<Tasks>> {
        let all = self.tasks.lock().clone();
        all.into_iter().filter_map(|tasks| tasks.upgrade())
    }
}
