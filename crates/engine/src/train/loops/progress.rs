//! Tracks which steps are complete.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use downpour_client::StepTimes;
use tokio::sync::watch;

use crate::tasks::{StepEnd, Tasks};

/// Number of recent steps used to compute step time percentiles.
const STEP_TIME_WINDOW: usize = 128;

/// The progress of a loop: the longest run of batches from its start whose pushes are all
/// acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// Number of batches completed by this worker in this loop.
    pub batches: u64,
    /// Number of samples in those batches.
    pub samples: u64,
}

/// The sample count of a step's batch, and how the step has ended.
#[derive(Clone, Debug, Default)]
pub(crate) struct Batch {
    pub(crate) samples: u64,
    pub(crate) end: StepEnd,
}

/// Tracks the completed steps of a loop. Steps may complete out of order.
pub(crate) struct Progress {
    first_clock: u64,
    position: Position,
    /// Completed steps after the first incomplete one, by clock.
    ahead: BTreeMap<u64, Batch>,
    /// Durations of the most recent steps, in microseconds.
    steps_us: VecDeque<u64>,
    position_tx: watch::Sender<Position>,
    /// The job's tasks, if the loop reads training data.
    tasks: Option<Arc<Tasks>>,
}

impl Progress {
    pub(crate) fn new(
        first_clock: u64,
        position_tx: watch::Sender<Position>,
        tasks: Option<Arc<Tasks>>,
    ) -> Self {
        Self {
            first_clock,
            position: Position::default(),
            ahead: BTreeMap::new(),
            steps_us: VecDeque::new(),
            position_tx,
            tasks,
        }
    }

    /// Returns true if starting new tasks is currently suspended.
    pub(crate) fn is_suspended(&self) -> bool {
        self.tasks.as_ref().is_some_and(|tasks| tasks.is_suspended())
    }

    /// See [`Tasks::keep_for_push`]. Returns `None` also if the loop has no tasks.
    pub(crate) fn keep_for_push(&self) -> Option<Arc<()>> {
        self.tasks.as_ref()?.keep_for_push()
    }

    /// Returns true if tasks are shared with other workers.
    pub(crate) fn is_shared(&self) -> bool {
        self.tasks.is_some()
    }

    /// Records that the step at `clock` is complete and its push acknowledged. A task is done once
    /// all steps up to the one with its last row are complete.
    pub(crate) fn complete(&mut self, clock: u64, batch: Batch, elapsed: Duration) {
        if self.steps_us.len() == STEP_TIME_WINDOW {
            self.steps_us.pop_front();
        }
        self.steps_us.push_back(elapsed.as_micros() as u64);
        self.ahead.insert(clock, batch);
        while let Some(batch) = self.ahead.remove(&self.clock()) {
            self.position.batches += 1;
            self.position.samples += batch.samples;
            if let Some(tasks) = &self.tasks {
                tasks.end_step(batch.end, self.clock() - 1);
            }
        }
        self.position_tx.send_replace(self.position);
    }

    /// Tells the job's task queue the step time, by which it finds stragglers. Zero means none.
    pub(crate) fn report_pace(&self, p95_us: u64) {
        if let Some(tasks) = &self.tasks {
            tasks.set_step_time(p95_us);
        }
    }

    /// Returns the step time percentiles for the coordinators, which show them to operators and use
    /// them to detect stragglers.
    pub(crate) fn step_times(&self) -> StepTimes {
        let mut steps: Vec<u64> = self.steps_us.iter().copied().collect();
        steps.sort_unstable();
        let at_most = |percent: usize| {
            steps.get((steps.len() * percent).div_ceil(100).saturating_sub(1)).copied().unwrap_or(0)
        };
        StepTimes { median_us: at_most(50), p95_us: at_most(95) }
    }

    /// Returns the clock of the first incomplete step.
    fn clock(&self) -> u64 {
        self.first_clock + self.position.batches
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_advances_only_over_contiguous_steps() {
        let (sender, position_tx) = watch::channel(Position::default());
        let mut progress = Progress::new(5, sender, None);
        let mut complete = |clock, samples| {
            let batch = Batch { samples, end: StepEnd::Pushed { held: 0 } };
            progress.complete(clock, batch, Duration::ZERO);
            let Position { batches, samples } = *position_tx.borrow();
            (batches, samples)
        };
        assert_eq!(complete(6, 10), (0, 0));
        assert_eq!(complete(7, 20), (0, 0));
        assert_eq!(complete(5, 100), (3, 130));
        assert_eq!(complete(8, 1), (4, 131));
    }

    #[test]
    fn step_times_use_only_recent_steps() {
        let mut progress = Progress::new(0, watch::channel(Position::default()).0, None);
        assert_eq!(progress.step_times(), StepTimes::default());
        let mut took = |clocks: std::ops::Range<u64>, us| {
            for clock in clocks {
                progress.complete(clock, Batch::default(), Duration::from_micros(us));
            }
            progress.step_times()
        };
        assert_eq!(took(0..1, 700), StepTimes { median_us: 700, p95_us: 700 });
        assert_eq!(took(1..95, 100), StepTimes { median_us: 100, p95_us: 100 });
        assert_eq!(took(95..110, 900), StepTimes { median_us: 100, p95_us: 900 });
        assert_eq!(
            took(110..238, 5),
            StepTimes { median_us: 5, p95_us: 5 },
            "older steps are dropped"
        );
    }
}
