//! Tracks how stale a worker's gradients are, and keeps what the servers need to correct them
//! (docs/internals/protocol.md 2.15).

use std::collections::BTreeMap;

use downpour_core::cluster::view::JobView;
use downpour_core::id::VariableId;
use foldhash::HashMap;

use super::Staleness;
use super::pipeline::Push;
use crate::job::Job;
use crate::metrics::Mean;

/// The missed steps from which gradients are corrected. That doubles the bytes of a row's push,
/// which two workers should not pay.
const CORRECTED_STEPS_MIN: f64 = 1.5;
/// The mean staleness above which even corrected gradients often cost quality.
const HIGH_CORRECTED_STEPS: f64 = 12.0;
/// The number of steps that the recent staleness covers, and that precede a warning.
const RECENT_STEPS: u32 = 8;
/// The most pulls of a table that are kept for one push, which bounds a loop that never pushes.
const PULLS_MAX: usize = 32;

/// What a worker has seen of the other workers' updates, over all its loops.
#[derive(Debug, Default)]
pub(crate) struct Asynchrony {
    /// See [`Job::set_lockstep`].
    pub(super) is_lockstep: bool,
    /// The steps that each gradient missed.
    missed: Mean,
    /// A moving average of the steps of other workers among these.
    recent: f64,
    /// The number of steps so far, up to [`RECENT_STEPS`].
    steps: u32,
}

impl Asynchrony {
    /// Records a push that missed `steps` steps, of which at least `of_others` were not this
    /// worker's. Returns a warning while the staleness is high.
    pub(super) fn observe(&mut self, steps: f64, of_others: f64) -> Option<String> {
        self.missed.add(steps, 1.0);
        self.steps = RECENT_STEPS.min(self.steps + 1);
        self.recent += (of_others - self.recent) / f64::from(self.steps);
        let mean = self.missed.value()?;
        let is_own = steps - of_others > Staleness::HIGH_STEPS && mean > Staleness::HIGH_STEPS;
        (self.steps == RECENT_STEPS && (is_own || mean > HIGH_CORRECTED_STEPS)).then(|| {
            format!(
                "staleness is high: gradients have missed the updates of {mean:.0} steps on \
                 average, which can lower model quality; use fewer workers or a lower pipeline \
                 depth, or train for more epochs, and compare the results"
            )
        })
    }

    /// Returns the steps that the next gradient will miss, or 0 if it needs no correction.
    pub(super) fn missed_steps(&self) -> u32 {
        if self.recent < CORRECTED_STEPS_MIN { 0 } else { self.recent.round() as u32 }
    }
}

impl Job {
    /// Returns the mean number of steps, of all workers together, whose updates this worker's
    /// gradients have missed. Returns 0 before the first step.
    #[must_use]
    pub fn staleness(&self) -> f64 {
        self.asynchrony().lock().missed.value().unwrap_or_default().max(0.0)
    }

    /// Declares that the workers wait for each other in every step, as in an all-reduce. Loops that
    /// start afterward then ignore the limit on the job's steps in flight. Default: false.
    pub fn set_lockstep(&self, is_lockstep: bool) {
        self.asynchrony().lock().is_lockstep = is_lockstep;
    }
}

#[derive(Debug)]
struct Pull {
    keys: Vec<u64>,
    values: Vec<f32>,
}

/// The rows that the model has read since the last push.
#[derive(Debug, Default)]
pub(super) struct PulledRows(BTreeMap<VariableId, Vec<Pull>>);

impl PulledRows {
    pub(super) fn add(&mut self, view: &JobView, table: VariableId, keys: &[u64], values: &[f32]) {
        let optimizer = view.variable(table).map(|variable| variable.spec.optimizer);
        if keys.is_empty() || !optimizer.is_some_and(|rule| rule.damps_stale_rows() && !rule.frozen)
        {
            return;
        }
        let pulls = self.0.entry(table).or_default();
        if pulls.len() < PULLS_MAX {
            pulls.push(Pull { keys: keys.to_vec(), values: values.to_vec() });
        }
    }

    /// Returns, for each table of `push`, the first pulled values of its keys.
    pub(super) fn take_for(&mut self, push: &Push) -> BTreeMap<VariableId, Vec<f32>> {
        let mut tables = std::mem::take(&mut self.0);
        let rows = push.rows.iter();
        rows.filter_map(|(id, keys, _)| Some((*id, arrange(tables.remove(id)?, keys)))).collect()
    }
}

/// Returns the first row of each key in `pulls`, which is not empty, and NaN for other keys.
fn arrange(mut pulls: Vec<Pull>, keys: &[u64]) -> Vec<f32> {
    if pulls[0].keys == keys {
        return pulls.swap_remove(0).values;
    }
    let dim = pulls[0].values.len() / pulls[0].keys.len();
    let rows = pulls.iter().rev().flat_map(|pull| pull.keys.iter().zip(pull.values.chunks(dim)));
    let rows: HashMap<_, _> = rows.collect();
    let unknown = vec![f32::NAN; dim];
    keys.iter().flat_map(|key| rows.get(key).copied().unwrap_or(&unknown)).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accumulated_gradient_gets_the_first_pull_of_each_row() {
        let first = Pull { keys: vec![1, 2], values: vec![10.0, 20.0] };
        let second = Pull { keys: vec![2, 3], values: vec![21.0, 31.0] };
        let rows = arrange(vec![first, second], &[3, 2, 4]);
        assert_eq!(rows[..2], [31.0, 20.0]);
        assert!(rows[2].is_nan());
    }

    #[test]
    fn only_steps_of_others_are_corrected() {
        let after = |steps, of_others| {
            let mut asynchrony = Asynchrony::default();
            let warnings = (0..20).filter_map(|_| asynchrony.observe(steps, of_others)).count();
            (asynchrony.missed_steps(), warnings > 0)
        };
        assert_eq!(after(1.0, 1.0), (0, false));
        assert_eq!(after(7.0, 7.0), (7, false));
        assert_eq!(after(7.0, 0.0), (0, true));
        assert_eq!(after(31.0, 31.0), (31, true));
    }
}
