//! Which steps are over, and which tasks are trained with them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use downpour_client::StepTimes;
use tokio::sync::watch;

use crate::batch::LastRow;
use crate::job::Tasks;

/// Steps that tell how long one takes.
const STEPS: usize = 128;

/// So many batches and rows, one after the other from where the loop began, every push of them acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// Of this worker, in this loop.
    pub batches: u64,
    /// In them.
    pub samples: u64,
}

/// What a step read.
#[derive(Clone, Debug, Default)]
pub(crate) struct Batch {
    pub(crate) samples: u64,
    pub(crate) last_rows: Vec<LastRow>,
}

/// The steps of a loop, whatever the order in which they end.
pub(crate) struct Progress {
    first_clock: u64,
    at: Position,
    /// Beyond the first step that is not over, by clock.
    ahead: BTreeMap<u64, Batch>,
    /// Tasks without a row in any later step than the one before this clock.
    after: BTreeMap<u64, Vec<LastRow>>,
    /// How long the newest steps took, in microseconds.
    steps_us: VecDeque<u64>,
    told: watch::Sender<Position>,
    /// Those of the job, where they are shared.
    tasks: Option<Arc<Tasks>>,
}

impl Progress {
    pub(crate) fn new(
        first_clock: u64,
        told: watch::Sender<Position>,
        tasks: Option<Arc<Tasks>>,
    ) -> Self {
        Self {
            first_clock,
            at: Position::default(),
            ahead: BTreeMap::new(),
            after: BTreeMap::new(),
            steps_us: VecDeque::new(),
            told,
            tasks,
        }
    }

    /// Whether tasks are not taken for now.
    pub(crate) fn is_held(&self) -> bool {
        self.tasks.as_ref().is_some_and(|tasks| tasks.is_held())
    }

    /// Whether tasks are shared with other workers.
    pub(crate) fn is_shared(&self) -> bool {
        self.tasks.is_some()
    }

    /// The step of this clock is over, its push acknowledged. A task is trained when all steps are that had rows of it, and they came one after the other.
    pub(crate) fn over(&mut self, clock: u64, batch: Batch, took: Duration) {
        if self.steps_us.len() == STEPS {
            self.steps_us.pop_front();
        }
        self.steps_us.push_back(took.as_micros() as u64);
        if let Some(tasks) = &self.tasks {
            tasks.steps_take(self.step_times().p95_us);
        }
        self.ahead.insert(clock, batch);
        while let Some(batch) = self.ahead.remove(&self.clock()) {
            self.at.batches += 1;
            self.at.samples += batch.samples;
            self.trained(&batch.last_rows);
            if let Some(rest) = self.after.remove(&self.clock()) {
                self.trained(&rest);
            }
        }
        self.told.send_replace(self.at);
    }

    /// What coordinators hear, people as well as the ledger that tells slow workers from others.
    pub(crate) fn step_times(&self) -> StepTimes {
        let mut steps: Vec<u64> = self.steps_us.iter().copied().collect();
        steps.sort_unstable();
        let at_most = |percent: usize| {
            steps.get((steps.len() * percent).div_ceil(100).saturating_sub(1)).copied().unwrap_or(0)
        };
        StepTimes { median_us: at_most(50), p95_us: at_most(95) }
    }

    /// These tasks have no row in the step of this clock or later ones.
    pub(crate) fn ended_before(&mut self, clock: u64, tasks: Vec<LastRow>) {
        if clock == self.clock() {
            self.trained(&tasks);
        } else if !tasks.is_empty() {
            self.after.entry(clock).or_default().extend(tasks);
        }
    }

    /// Of the first step that is not over.
    fn clock(&self) -> u64 {
        self.first_clock + self.at.batches
    }

    fn trained(&self, tasks: &[LastRow]) {
        let clock = self.clock().saturating_sub(1);
        if let Some(shared) = &self.tasks {
            tasks.iter().for_each(|task| shared.done(task.position, task.rows, clock));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_passes_a_step_when_all_before_it_are_over() {
        let (tell, told) = watch::channel(Position::default());
        let mut progress = Progress::new(5, tell, None);
        let mut over = |clock, samples| {
            let batch = Batch { samples, last_rows: Vec::new() };
            progress.over(clock, batch, Duration::ZERO);
            let Position { batches, samples } = *told.borrow();
            (batches, samples)
        };
        assert_eq!(over(6, 10), (0, 0));
        assert_eq!(over(7, 20), (0, 0));
        assert_eq!(over(5, 100), (3, 130));
        assert_eq!(over(8, 1), (4, 131));
    }

    #[test]
    fn the_newest_steps_say_how_long_one_takes() {
        let mut progress = Progress::new(0, watch::channel(Position::default()).0, None);
        assert_eq!(progress.step_times(), StepTimes::default());
        let mut took = |clocks: std::ops::Range<u64>, us| {
            for clock in clocks {
                progress.over(clock, Batch::default(), Duration::from_micros(us));
            }
            progress.step_times()
        };
        assert_eq!(took(0..1, 700), StepTimes { median_us: 700, p95_us: 700 });
        assert_eq!(took(1..95, 100), StepTimes { median_us: 100, p95_us: 100 });
        assert_eq!(took(95..110, 900), StepTimes { median_us: 100, p95_us: 900 });
        assert_eq!(
            took(110..238, 5),
            StepTimes { median_us: 5, p95_us: 5 },
            "the others are forgotten"
        );
    }
}
