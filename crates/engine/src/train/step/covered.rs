//! Names the records of a push, so that shards can drop a repeat (docs/internals/protocol.md 7.13).

use downpour_core::protocol::clocks::CLOCK_SHARD;
use downpour_core::protocol::marks::{PUSH_STEPS_MAX, TaskStep};

use crate::batch::BatchPlace;

/// The records that a push has the gradients of.
#[derive(Clone, Debug, Default)]
pub(crate) struct Covered {
    /// One range for each task. Without any, shards always apply the push.
    pub(crate) steps: Vec<TaskStep>,
    /// Whether the job's progress already has these batches, from before a fault.
    pub(crate) is_counted: bool,
    /// See [`PushBatch::began`](downpour_client::PushBatch::began).
    pub(crate) began: Option<u64>,
}

impl Covered {
    /// Names these batches, which are in the order of reading.
    pub(crate) fn new(batches: &[Option<BatchPlace>]) -> Self {
        // A shard must not drop a batch that it cannot recognize together with the others.
        if batches.iter().any(Option::is_none) {
            return Self::default();
        }
        let mut steps: Vec<TaskStep> = Vec::new();
        for &BatchPlace { step, .. } in batches.iter().flatten() {
            match steps.last_mut() {
                Some(last) if (last.run, last.task) == (step.run, step.task) => *last = step,
                _ => steps.push(step),
            }
        }
        if steps.len() > PUSH_STEPS_MAX {
            tracing::warn!(
                "a step covers more than {PUSH_STEPS_MAX} tasks, so a fault could repeat it; step \
                 the optimizer more often"
            );
            return Self::default();
        }
        let shard = CLOCK_SHARD.0 as usize;
        let is_applied = |batch: &BatchPlace| batch.applied_on.contains(&shard);
        let is_counted = !batches.is_empty() && batches.iter().flatten().all(is_applied);
        Self { steps, is_counted, began: None }
    }

    /// Notes that some of the gradients may come from a pull at the revision `began`.
    pub(crate) fn since(self, began: Option<u64>) -> Self {
        Self { began: self.began.into_iter().chain(began).min(), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(task: u64, rows: u64) -> TaskStep {
        TaskStep { run: 1, task, rows, floor: 0 }
    }

    fn place(step: TaskStep) -> BatchPlace {
        BatchPlace { step, ..BatchPlace::default() }
    }

    #[test]
    fn push_names_one_range_for_each_task() {
        let mut batches = [step(4, 10), step(4, 20), step(2, 10)].map(|own| Some(place(own)));
        assert_eq!(Covered::new(&batches).steps, [step(4, 20), step(2, 10)]);
        batches[1] = None;
        assert!(Covered::new(&batches).steps.is_empty());
    }
}
