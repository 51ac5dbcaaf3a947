//! Tracks how stale a worker's gradients are, and decides whether the servers correct them
//! (docs/internals/protocol.md 2.15).

mod deflation;
mod descent;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use downpour_client::PullOptions;
use downpour_core::protocol::claims::Work;
use parking_lot::Mutex;

use crate::connection::Connection;
use crate::metrics::Mean;
use crate::warnings::Warnings;
use deflation::Deflations;
use descent::Descent;

/// The missed steps from which gradients are corrected. Two workers do not need that.
const CORRECTED_STEPS_MIN: f64 = 1.5;
/// The same for a job with momentum, which can diverge with two workers, and for a worker on a GPU
/// that misses its own last step, whose user expects the quality of one worker.
const SENSITIVE_STEPS_MIN: f64 = 0.75;
/// The mean staleness above which even corrected gradients often cost quality.
const HIGH_CORRECTED_STEPS: f64 = 12.0;
/// The number of steps that the recent staleness covers, and that precede a warning.
const RECENT_STEPS: u32 = 8;

/// What a worker has seen of the other workers' updates, over all its loops.
#[derive(Debug, Default)]
pub(crate) struct Asynchrony {
    /// See [`Job::set_lockstep`](crate::Job::set_lockstep).
    pub(crate) is_lockstep: bool,
    /// Whether the job trains any variable with a momentum buffer.
    pub(crate) has_momentum: bool,
    /// Whether the last step has ended before its gradients were known. Such a worker is stale
    /// anyway, so it replays no pushes.
    pub(crate) defers: bool,
    /// When this worker last overwrote values, which makes its earlier pulls outdated.
    pub(crate) assigned: Option<Instant>,
    /// The assignments since the last push, whose records are not steps of other workers.
    assignments: u32,
    /// The steps that each gradient missed.
    missed: Mean,
    /// A moving average of the steps of other workers among these.
    recent: f64,
    /// The same for the worker's own steps that it has not replayed, because it is not alone or
    /// defers them.
    recent_own: f64,
    /// The number of steps so far, up to [`RECENT_STEPS`].
    steps: u32,
    /// See `JobOptions::staleness_correction`.
    corrects: bool,
    has_corrected: bool,
    /// Whether the last push has found the staleness high.
    is_high: bool,
    has_warned: bool,
    /// Locked apart, so that a large matrix does not hold up the pipeline.
    pub(crate) deflations: Arc<Mutex<Deflations>>,
    pub(crate) descent: Descent,
}

impl Asynchrony {
    /// The mean staleness above which uncorrected gradients often cost quality.
    pub(crate) const HIGH_STEPS: f64 = 4.0;

    pub(crate) fn new(corrects: bool) -> Self {
        Self { corrects, ..Self::default() }
    }

    pub(crate) fn note_assignment(&mut self) {
        self.assigned = Some(Instant::now());
        self.assignments = self.assignments.saturating_add(1);
    }

    /// Returns true if the job's ramp limits this worker's steps.
    pub(crate) fn takes_slots(&self) -> bool {
        self.corrects && !self.is_lockstep
    }

    /// Records a push that missed `steps` steps, of which at least `of_others` were not this
    /// worker's.
    pub(crate) fn observe(&mut self, steps: f64, of_others: f64, unreplayed: f64) {
        let assignments = f64::from(std::mem::take(&mut self.assignments));
        let of_others = of_others - assignments.min(of_others.max(0.0));
        self.missed.add(steps, 1.0);
        self.steps = RECENT_STEPS.min(self.steps + 1);
        self.recent += (of_others - self.recent) / f64::from(self.steps);
        self.recent_own += (unreplayed - self.recent_own) / f64::from(self.steps);
        self.has_corrected |= self.missed_steps() > 0;
        let mean = self.missed.value().unwrap_or_default();
        let is_uncorrected = !self.corrects || steps - of_others - unreplayed > Self::HIGH_STEPS;
        let limit = if is_uncorrected { Self::HIGH_STEPS } else { HIGH_CORRECTED_STEPS };
        self.is_high = self.steps == RECENT_STEPS && mean > limit;
    }

    /// Returns true once, when the staleness has become high.
    fn take_warning(&mut self) -> bool {
        self.is_high && !std::mem::replace(&mut self.has_warned, true)
    }

    /// Returns the steps that the next gradient will miss, or 0 if it needs no correction.
    pub(crate) fn missed_steps(&self) -> u32 {
        let missed = self.recent + self.recent_own;
        // One stray record must not change the arithmetic of a lone worker.
        let misses_own_step = self.steps == RECENT_STEPS && self.recent_own >= SENSITIVE_STEPS_MIN;
        let is_sensitive = (self.has_momentum && self.steps > 1) || misses_own_step;
        let least = if is_sensitive { SENSITIVE_STEPS_MIN } else { CORRECTED_STEPS_MIN };
        if missed < least || !self.corrects { 0 } else { missed.round() as u32 }
    }

    /// Returns the options of a loop's next pull. Only corrected steps train the latest weights.
    pub(crate) fn pull_options(
        &self,
        trains: bool,
        compresses: bool,
        traceparent: Bytes,
    ) -> PullOptions<'static> {
        let latest = trains && self.missed_steps() > 0;
        PullOptions { compresses, latest, traceparent, ..PullOptions::default() }
    }

    /// Returns true if most recent steps have missed no update of another worker.
    pub(crate) fn is_alone(&self) -> bool {
        self.recent < 0.5
    }

    /// Returns the mean number of steps whose updates the gradients have missed.
    pub(crate) fn staleness(&self) -> f64 {
        self.missed.value().unwrap_or_default().max(0.0)
    }

    /// Returns true if any step has trained the latest weights instead of their average.
    pub(crate) fn has_corrected(&self) -> bool {
        self.has_corrected
    }
}

/// Warns of high staleness, unless a worker of the job has done so.
pub(crate) fn warn_of_staleness(
    asynchrony: &Mutex<Asynchrony>,
    connection: &Connection,
    warnings: &Warnings,
) {
    if !asynchrony.lock().take_warning() {
        return;
    }
    let message = format!(
        "staleness is high: gradients have missed the updates of {:.0} steps on average, which \
         can lower model quality; use fewer workers or a lower pipeline depth, or train for more \
         epochs, and compare the results",
        asynchrony.lock().staleness()
    );
    let work = Work::Warning("staleness".into());
    let warned = connection.declare(work.clone(), 1, String::new()).and_then(|_| {
        connection.carry_out(work, |_, _| {
            warnings.warn("staleness", &message);
            Ok(())
        })
    });
    // Training does not need the coordinators, so a failure only repeats the warning.
    if warned.is_err() {
        warnings.warn("staleness", &message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_steps_of_others_are_corrected() {
        let after = |steps, of_others| {
            let mut asynchrony = Asynchrony::new(true);
            (0..20).for_each(|_| asynchrony.observe(steps, of_others, 0.0));
            (asynchrony.missed_steps(), asynchrony.take_warning())
        };
        assert_eq!(after(1.0, 1.0), (0, false));
        assert_eq!(after(7.0, 7.0), (7, false));
        assert_eq!(after(7.0, 0.0), (0, true));
        assert_eq!(after(31.0, 31.0), (31, true));
    }

    #[test]
    fn a_worker_that_keeps_missing_its_last_step_is_corrected() {
        let after = |steps| {
            let mut asynchrony = Asynchrony::new(true);
            (0..steps).for_each(|_| asynchrony.observe(1.0, 0.0, 1.0));
            asynchrony.missed_steps()
        };
        assert_eq!([after(2), after(RECENT_STEPS)], [0, 1]);
    }

    #[test]
    fn momentum_is_corrected_from_two_workers_on() {
        let after = |missed: &[f64]| {
            let mut asynchrony = Asynchrony { has_momentum: true, ..Asynchrony::new(true) };
            missed.iter().for_each(|&steps| asynchrony.observe(steps, steps, 0.0));
            asynchrony.missed_steps()
        };
        assert_eq!([after(&[1.0]), after(&[1.0, 0.0]), after(&[1.0, 1.0])], [0, 0, 1]);
    }
}
