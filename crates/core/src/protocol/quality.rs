//! Progressive validation, and the gate that withholds checkpoints from model servers
//! (docs/internals/protocol.md 7.14).
//!
//! Each batch is scored before it is trained, so every score is that of a sample that the model has
//! not seen (Blum, Kalai and Langford, "Beating the hold-out", COLT 1999).

mod classes;
mod limits;
#[cfg(test)]
mod sampled;

use std::collections::VecDeque;

pub use classes::ClassScorer;
pub use limits::{CLASS_SAMPLES_MIN, Limits};
use limits::{Verdict, effective_samples};

/// The number of bins in which the AUC ranks logits.
pub const BINS: usize = 256;
/// The logits that the bins cover. Rare labels need more room below 0 than above.
const LOGIT_RANGE: (f64, f64) = (-10.0, 6.0);
/// Predictions are clipped to this logit, so that one sample cannot have an infinite loss.
const LOGIT_MAX: f64 = 16.0;
/// Sums are whole multiples of this, so that they do not depend on the order of their terms.
const RESOLUTION: f64 = 1e-7;
/// A window stays open until it has this many samples, because fewer say too little.
pub const WINDOW_SAMPLES_MIN: u64 = 1000;
/// The number of good windows in a row that end a doubt. One may be chance, as the miss may be.
pub const DOUBT_WINDOWS: u32 = 2;
/// The number of closed windows that are kept.
pub const WINDOWS_MAX: usize = 60;

/// A finite number in replicated state, where equal means identical.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Finite(u64);

impl Finite {
    /// Returns `None` for NaN and the infinities.
    #[must_use]
    pub fn new(value: f64) -> Option<Self> {
        value.is_finite().then(|| Self(value.to_bits()))
    }

    /// Returns the number.
    #[must_use]
    pub fn get(self) -> f64 {
        f64::from_bits(self.0)
    }

    /// Adds `term`, unless the sum would not be finite.
    fn accumulate(&mut self, term: f64) {
        *self = Self::new(self.get() + term).unwrap_or(*self);
    }
}

/// Converts a term of a sum to multiples of [`RESOLUTION`].
fn units(term: f64) -> u64 {
    (term / RESOLUTION + 0.5) as u64
}

fn bin_of(logit: f64) -> usize {
    let share = (logit - LOGIT_RANGE.0) / (LOGIT_RANGE.1 - LOGIT_RANGE.0);
    ((share * BINS as f64) as usize).min(BINS - 1)
}

/// Weighted sums over predictions of a binary label, or of one with [classes](ClassScorer).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Scores {
    /// The number of samples.
    pub samples: u64,
    /// The sum of the log losses.
    pub loss: u64,
    /// The sum of the predicted probabilities. It is 0 for a label with classes.
    pub predicted: u64,
    /// Empty, or the weights of the negatives and of the positives for each of the [`BINS`].
    pub bins: Vec<[u64; 2]>,
    /// The sums of the squared weights of the negatives and of the positives. Squares have too
    /// wide a range for whole numbers.
    pub class_squares: [Finite; 2],
    /// The sums of the squared weights times 1, times the log loss, and times its square.
    pub loss_moments: [Finite; 3],
}

impl Scores {
    /// Adds a sample, unless its label is missing or it has no weight. NaN is the worst prediction.
    pub fn add(&mut self, logit: f32, label: f32, weight: f32) {
        if !(0.0..=1.0).contains(&label) || weight <= 0.0 {
            return;
        }
        let logit = if logit.is_nan() { f32::INFINITY.copysign(0.5 - label) } else { logit };
        let logit = f64::from(logit).clamp(-LOGIT_MAX, LOGIT_MAX);
        let label = f64::from(label);
        let odds = logit.exp();
        let loss = odds.ln_1p() - label * logit;
        let weight = f64::from(weight);
        let add = |sum: &mut u64, term: f64| {
            *sum = sum.saturating_add(units(term * weight));
        };
        self.add_loss(loss, weight);
        add(&mut self.predicted, odds / (1.0 + odds));
        self.bins.resize(BINS, [0; 2]);
        let [negatives, positives] = &mut self.bins[bin_of(logit)];
        add(negatives, 1.0 - label);
        add(positives, label);
        for (sum, part) in self.class_squares.iter_mut().zip([1.0 - label, label]) {
            sum.accumulate(weight * weight * part * part);
        }
    }

    fn add_loss(&mut self, loss: f64, weight: f64) {
        self.samples += 1;
        self.loss = self.loss.saturating_add(units(loss * weight));
        for (sum, power) in self.loss_moments.iter_mut().zip([1.0, loss, loss * loss]) {
            sum.accumulate(weight * weight * power);
        }
    }

    /// Adds the samples of `other`.
    pub fn merge(&mut self, other: &Scores) {
        self.samples = self.samples.saturating_add(other.samples);
        self.loss = self.loss.saturating_add(other.loss);
        self.predicted = self.predicted.saturating_add(other.predicted);
        self.bins.resize(self.bins.len().max(other.bins.len()), [0; 2]);
        for (sum, term) in self.bins.as_flattened_mut().iter_mut().zip(other.bins.as_flattened()) {
            *sum = sum.saturating_add(*term);
        }
        for (sum, term) in self.class_squares.iter_mut().zip(other.class_squares) {
            sum.accumulate(term.get());
        }
        for (sum, term) in self.loss_moments.iter_mut().zip(other.loss_moments) {
            sum.accumulate(term.get());
        }
    }

    /// Returns the weights of the negatives and of the positives, in units of [`RESOLUTION`].
    fn class_weights(&self) -> [f64; 2] {
        [0, 1].map(|class| self.bins.iter().map(|bin| bin[class] as f64).sum())
    }

    fn window(&self, ended: Times) -> Window {
        let mut negatives = 0.0;
        let mut positives = 0.0;
        let mut ordered_pairs = 0.0;
        for &[negative, positive] in &self.bins {
            ordered_pairs += positive as f64 * (negatives + negative as f64 / 2.0);
            negatives += negative as f64;
            positives += positive as f64;
        }
        Window {
            ended,
            samples: self.samples,
            negatives: effective_samples(negatives * RESOLUTION, self.class_squares[0].get()),
            positives: effective_samples(positives * RESOLUTION, self.class_squares[1].get()),
            log_loss: Finite::new(self.loss as f64 / (negatives + positives)),
            auc: Finite::new(ordered_pairs / (negatives * positives)),
            calibration: Finite::new(self.predicted as f64 / positives)
                .filter(|_| self.predicted > 0),
        }
    }
}

/// A moment of training, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Times {
    /// The time on a worker's clock.
    pub clock_ms: u64,
    /// When the newest trained record was written.
    pub written_ms: u64,
}

/// The metrics of a closed window. A metric is `None` if the window lacks a class that it needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[allow(missing_docs)]
pub struct Window {
    pub ended: Times,
    pub samples: u64,
    /// The effective number of negatives, which is lower than their count if their weights differ.
    pub negatives: u64,
    /// The same for the positives.
    pub positives: u64,
    pub log_loss: Option<Finite>,
    pub auc: Option<Finite>,
    /// The mean prediction divided by the mean label, if the label is binary.
    pub calibration: Option<Finite>,
}

/// A miss of a limit by no more than chance.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Doubt {
    /// Says which limit the latest such window has missed.
    pub reason: String,
    /// The number of good windows since then.
    pub good_windows: u32,
}

/// A checkpoint in the location of the job's schedule.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Candidate {
    /// The checkpoint's name.
    pub checkpoint: String,
    /// The checkpoint has no update from this task or a later one.
    pub tasks: u32,
}

/// The quality of a job that trains on a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Quality {
    /// The settings of the worker that joined last.
    pub limits: Limits,
    /// The scores of the open window.
    pub scores: Scores,
    /// When the open window got its first scores, or was last extended.
    pub opened: Times,
    /// The number of tasks that were done before the open window.
    pub tasks_before: u32,
    /// The latest closed windows, oldest first.
    pub windows: VecDeque<Window>,
    /// The first breach of a limit that the operator has not accepted.
    pub breach: Option<String>,
    /// The doubt that good windows have not ended yet. A breach replaces it.
    pub doubt: Option<Doubt>,
    /// A model that has only the tasks before this one may be served. If `None`, not even the
    /// model from before the stream may.
    pub tasks_approved: Option<u32>,
    /// The newest checkpoint that may be served. Retention keeps it.
    pub approved: Option<Candidate>,
    /// At most four checkpoints that may be approved next, oldest first. Retention keeps them.
    pub candidates: Vec<Candidate>,
}

impl Quality {
    /// Returns true if a checkpoint with updates of the first `tasks` tasks must not be served.
    #[must_use]
    pub fn withholds(&self, tasks: u32) -> bool {
        (self.limits.is_set() || self.breach.is_some()) && Some(tasks) > self.tasks_approved
    }

    /// Says why no window approves checkpoints at present: because of a breach or a doubt.
    #[must_use]
    pub fn objection(&self) -> Option<&String> {
        self.breach.as_ref().or_else(|| self.doubt.as_ref().map(|doubt| &doubt.reason))
    }

    /// Says which class the open window has too few samples of to meet the limit.
    #[must_use]
    pub fn shortage(&self) -> Option<String> {
        if !self.limits.is_set() || self.scores.samples < WINDOW_SAMPLES_MIN {
            return None;
        }
        let Window { negatives, positives, .. } = self.scores.window(Times::default());
        let class = if negatives < positives { "negatives" } else { "positives" };
        let count = negatives.min(positives);
        (count < CLASS_SAMPLES_MIN).then(|| {
            format!("the open window has {count} of the {CLASS_SAMPLES_MIN} {class} that it needs")
        })
    }

    /// Replaces the limits. A doubt ends with the last limit, but a breach does not.
    pub fn set_limits(&mut self, limits: Limits) {
        self.limits = limits;
        self.doubt.take_if(|_| !limits.is_set());
    }

    /// Records a breach, unless there is one already.
    pub fn fail(&mut self, reason: String) {
        self.breach.get_or_insert(reason);
        self.doubt = None;
    }

    /// Adds scores to the open window.
    pub fn add(&mut self, scores: &Scores, now: Times) {
        if self.scores.samples == 0 {
            self.opened = now;
        }
        self.scores.merge(scores);
    }

    /// Closes the open window if it is long enough or `is_last`. The first `done` tasks are done.
    ///
    /// The time of the records counts as well as that of the clock. A job that works off a backlog
    /// would otherwise hide a bad hour in one window with a good week.
    ///
    /// A window with too few positives to decide is extended by another length.
    pub fn close_if_due(&mut self, now: Times, done: u32, is_last: bool) {
        let clock_ms = now.clock_ms.saturating_sub(self.opened.clock_ms);
        let written_ms = now.written_ms.saturating_sub(self.opened.written_ms);
        let is_due = is_last || clock_ms.max(written_ms) >= self.limits.window_ms;
        if is_due && self.scores.samples >= WINDOW_SAMPLES_MIN {
            match self.limits.judge(&self.scores, &self.windows) {
                Verdict::Undecided => self.opened = now,
                verdict => self.close(verdict, now, done),
            }
        }
        if is_last {
            // No further window will follow.
            self.approve(self.tasks_before);
        }
    }

    fn close(&mut self, verdict: Verdict, now: Times, done: u32) {
        if self.windows.len() >= WINDOWS_MAX {
            self.windows.pop_front();
        }
        self.windows.push_back(std::mem::take(&mut self.scores).window(now));
        match verdict {
            Verdict::Breach(reason) => self.fail(reason),
            Verdict::Doubt(reason) if self.breach.is_none() => {
                self.doubt = Some(Doubt { reason, good_windows: 0 });
                // Later windows say nothing about the models that this one has scored.
                self.candidates.clear();
            }
            Verdict::Pass => {
                self.doubt.take_if(|doubt| {
                    doubt.good_windows += 1;
                    doubt.good_windows >= DOUBT_WINDOWS
                });
            }
            Verdict::Doubt(_) | Verdict::Undecided => {}
        }
        // A window vouches for the model that it began with. Its own last records may be bad
        // without moving its averages.
        self.approve(self.tasks_before);
        self.tasks_before = done;
    }

    fn approve(&mut self, tasks: u32) {
        if self.objection().is_some() {
            return;
        }
        // An untrained model can learn fast enough to pass its first window.
        if tasks > 0 {
            self.tasks_approved = self.tasks_approved.max(Some(tasks));
        }
        let count = self.tasks_approved.map_or(0, |tasks| self.candidates_up_to(tasks));
        if let Some(newest) = self.candidates.drain(..count).next_back() {
            self.approved = Some(newest);
        }
    }

    fn candidates_up_to(&self, tasks: u32) -> usize {
        self.candidates.partition_point(|candidate| candidate.tasks <= tasks)
    }

    /// Takes note of a complete checkpoint. The first `done` tasks are done.
    pub fn add_candidate(&mut self, candidate: Candidate, done: u32) {
        // Approving the same training again would make an idle job save again and again.
        let newest = self.candidates.last().or(self.approved.as_ref());
        let is_newer = newest.is_none_or(|newest| newest.tasks < candidate.tasks);
        let is_untrained = candidate.tasks == 0 && self.withholds(0);
        if !is_newer || is_untrained || !self.limits.is_set() || self.objection().is_some() {
            return;
        }
        self.candidates.push(candidate);
        self.approve(0);
        let complete = self.candidates_up_to(done);
        let kept = [
            self.candidates_up_to(self.tasks_before),
            complete,
            complete + 1,
            self.candidates.len(),
        ];
        let mut count = 0;
        self.candidates.retain(|_| {
            count += 1;
            kept.contains(&count)
        });
    }

    /// Ends a breach or a doubt, and approves the first `tasks` tasks and `checkpoint`.
    pub fn accept(&mut self, tasks: u32, checkpoint: Option<&str>) {
        self.breach = None;
        self.doubt = None;
        self.scores = Scores::default();
        self.candidates.clear();
        self.tasks_before = tasks;
        self.tasks_approved = Some(tasks);
        self.approved = checkpoint.map(|name| Candidate { checkpoint: name.into(), tasks: 0 });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scores(is_inverted: bool) -> Scores {
        let mut scores = Scores::default();
        for _ in 0..WINDOW_SAMPLES_MIN {
            scores.add(2.0, f32::from(!is_inverted), 1.0);
            scores.add(-2.0, f32::from(is_inverted), 1.0);
        }
        scores
    }

    fn gated() -> Quality {
        let limits = Limits { window_ms: 9, auc_min: Finite::new(0.7), log_loss_max: None };
        Quality { limits, ..Quality::default() }
    }

    /// Trains one task per millisecond of records, and saves with three more tasks cut.
    fn train(quality: &mut Quality, tasks: std::ops::Range<u32>, is_inverted: bool) {
        for task in tasks {
            let now = Times { clock_ms: 0, written_ms: task.into() };
            quality.add(&scores(is_inverted), now);
            quality.close_if_due(now, task + 1, false);
            let candidate = Candidate { checkpoint: task.to_string(), tasks: task + 4 };
            quality.add_candidate(candidate, task + 1);
            assert!(quality.candidates.len() <= 4);
        }
    }

    #[test]
    fn metrics_match_their_definitions() {
        let mut scores = Scores::default();
        for (logit, label, weight) in [(0.0, 1.0, 1.0), (0.0, 0.0, 1.0), (-1.0, 0.0, 2.0)] {
            scores.add(logit, label, weight);
        }
        scores.add(0.0, f32::NAN, 1.0);
        let window = scores.window(Times::default());
        let expected = [(window.log_loss, 0.503_204), (window.auc, 5.0 / 6.0)];
        for (metric, expected) in expected.into_iter().chain([(window.calibration, 1.537_883)]) {
            assert!((metric.unwrap().get() - expected).abs() < 1e-5, "{window:?}");
        }
        assert_eq!(window.samples, 3);
    }

    #[test]
    fn bad_records_at_the_end_of_a_good_window_are_withheld() {
        let mut quality = gated();
        train(&mut quality, 0..39, false);
        train(&mut quality, 39..49, true);
        train(&mut quality, 49..100, false);
        assert!(quality.breach.as_ref().unwrap().contains("AUC"));
        assert!((25..=30).contains(&quality.approved.as_ref().unwrap().tasks), "{quality:?}");
        assert!(quality.withholds(40) && !quality.withholds(30));

        quality.accept(103, Some("99"));
        train(&mut quality, 100..130, false);
        assert!(quality.approved.unwrap().tasks > 110);
    }

    /// Trains a window of one task in which `wrong` of 1,000 samples of each class are misplaced.
    fn train_window(quality: &mut Quality, wrong: u32) {
        let mut scores = Scores::default();
        for sample in 0..1000 {
            let logit = if sample < wrong { -1.0 } else { 1.0 };
            scores.add(logit, 1.0, 1.0);
            scores.add(-logit, 0.0, 1.0);
        }
        let done = quality.tasks_before + 1;
        quality.add(&scores, Times::default());
        quality.close_if_due(Times { clock_ms: 9, written_ms: 0 }, done, false);
        quality.add_candidate(Candidate { checkpoint: done.to_string(), tasks: done }, done);
    }

    #[test]
    fn good_windows_in_a_row_end_a_doubt_but_no_breach() {
        let log_loss = Limits { window_ms: 9, auc_min: None, log_loss_max: Finite::new(0.613) };
        for limits in [gated().limits, log_loss] {
            let mut quality = Quality { limits, ..Quality::default() };
            // Both limits allow 300 misplaced samples.
            for wrong in [200, 200, 310, 200, 310, 200] {
                train_window(&mut quality, wrong);
            }
            assert!(quality.doubt.is_some() && quality.breach.is_none() && quality.withholds(2));
            train_window(&mut quality, 200);
            assert!(quality.objection().is_none() && !quality.withholds(6));
            assert_eq!(quality.approved.as_ref().unwrap().tasks, 1);
            for wrong in [200, 310, 400, 310, 200, 200, 200] {
                train_window(&mut quality, wrong);
            }
            assert!(quality.breach.is_some() && quality.doubt.is_none());
            assert_eq!(quality.approved.unwrap().tasks, 7);
        }
    }

    #[test]
    fn a_doubt_ends_with_its_limit_or_by_an_operator() {
        let mut quality = gated();
        train_window(&mut quality, 310);
        quality.set_limits(gated().limits);
        assert!(quality.doubt.is_some());
        let mut accepted = quality.clone();
        accepted.accept(1, None);
        quality.set_limits(Limits::default());
        for quality in [quality, accepted] {
            assert!(quality.objection().is_none() && !quality.withholds(1));
        }
    }

    #[test]
    fn no_window_approves_the_model_from_before_the_stream() {
        let mut quality = gated();
        quality.add_candidate(Candidate { checkpoint: "start".into(), tasks: 0 }, 0);
        quality.close_if_due(Times::default(), 0, true);
        for done in 1..=2 {
            assert!(quality.withholds(0));
            quality.add(&scores(false), Times::default());
            quality.close_if_due(Times { clock_ms: 9, written_ms: 0 }, done, false);
        }
        assert!(!quality.withholds(1) && quality.approved.is_none());
    }

    #[test]
    fn the_last_window_of_a_run_vouches_for_itself() {
        for is_inverted in [false, true] {
            let mut quality = gated();
            train(&mut quality, 0..3, is_inverted);
            quality.close_if_due(Times::default(), 3, true);
            assert_eq!(quality.withholds(3), is_inverted);
        }
    }
}
