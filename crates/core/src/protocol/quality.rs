//! Progressive validation, and the gate that withholds checkpoints from model servers
//! (docs/internals/protocol.md 7.14).
//!
//! Each batch is scored before it is trained, so every score is that of a sample that the model has
//! not seen (Blum, Kalai and Langford, "Beating the hold-out", COLT 1999).

use std::collections::VecDeque;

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
/// The samples of each class with which the standard error of an AUC is below 0.03.
const CLASS_SAMPLES_MIN: u128 = 200;
/// How far the AUC of so few samples must fall below its limit to be no accident.
const AUC_MARGIN: f64 = 0.15;
/// The same for the log loss: a factor, and a term for rare labels.
const LOG_LOSS_MARGIN: (f64, f64) = (2.0, 0.1);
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
}

/// Weighted sums over predictions of a binary label.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Scores {
    /// The number of samples.
    pub samples: u64,
    /// The sum of the log losses.
    pub loss: u64,
    /// The sum of the predicted probabilities.
    pub predicted: u64,
    /// Empty, or the weights of the negatives and of the positives for each of the [`BINS`].
    pub bins: Vec<[u64; 2]>,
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
        let add = |sum: &mut u64, term: f64| {
            *sum = sum.saturating_add((term * f64::from(weight) / RESOLUTION + 0.5) as u64);
        };
        self.samples += 1;
        add(&mut self.loss, odds.ln_1p() - label * logit);
        add(&mut self.predicted, odds / (1.0 + odds));
        self.bins.resize(BINS, [0; 2]);
        let share = (logit - LOGIT_RANGE.0) / (LOGIT_RANGE.1 - LOGIT_RANGE.0);
        let [negatives, positives] = &mut self.bins[((share * BINS as f64) as usize).min(BINS - 1)];
        add(negatives, 1.0 - label);
        add(positives, label);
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
            log_loss: Finite::new(self.loss as f64 / (negatives + positives)),
            auc: Finite::new(ordered_pairs / (negatives * positives)),
            calibration: Finite::new(self.predicted as f64 / positives),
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
    pub log_loss: Option<Finite>,
    pub auc: Option<Finite>,
    /// The mean prediction divided by the mean label.
    pub calibration: Option<Finite>,
}

/// The length of the windows, and what each must reach.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[allow(missing_docs)]
pub struct Limits {
    pub window_ms: u64,
    pub log_loss_max: Option<Finite>,
    pub auc_min: Option<Finite>,
}

impl Limits {
    /// Returns true if any metric is limited.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.log_loss_max.or(self.auc_min).is_some()
    }

    /// Says which limit a worker's `recent` scores miss by far, and clears them once they suffice
    /// to tell. A model can learn bad data within a window, whose averages then look good.
    pub fn sudden_breach(&self, recent: &mut Scores) -> Option<String> {
        if recent.samples < WINDOW_SAMPLES_MIN {
            return None;
        }
        let weight = |class: usize| recent.bins.iter().map(|bin| u128::from(bin[class])).sum();
        let weights: [u128; 2] = [weight(0), weight(1)];
        let rarer = weights[0].min(weights[1]) * u128::from(recent.samples);
        let has_both = rarer > CLASS_SAMPLES_MIN * (weights[0] + weights[1]);
        let window = recent.window(Times::default());
        if has_both || self.auc_min.is_none() {
            *recent = Scores::default();
        }
        let is_too_high = |(loss, limit): (Finite, Finite)| {
            loss.get() > limit.get() * LOG_LOSS_MARGIN.0 + LOG_LOSS_MARGIN.1
        };
        let is_too_low = |(auc, limit): (Finite, Finite)| auc.get() < limit.get() - AUC_MARGIN;
        let is_clear = window.log_loss.zip(self.log_loss_max).is_some_and(is_too_high)
            || (has_both && window.auc.zip(self.auc_min).is_some_and(is_too_low));
        let breach = self.breach(&window).filter(|_| is_clear)?;
        Some(format!("{breach}, for {} samples in a row", window.samples))
    }

    /// Says which limit `window` breaches. Labels that are all equal fail a limit on the AUC,
    /// because they are a common symptom of a broken join.
    fn breach(&self, window: &Window) -> Option<String> {
        if let Some((loss, limit)) = window.log_loss.zip(self.log_loss_max)
            && loss.get() > limit.get()
        {
            return Some(format!("the log loss was {:.4}, above {}", loss.get(), limit.get()));
        }
        let limit = self.auc_min?.get();
        match window.auc.map(Finite::get) {
            Some(auc) => (auc < limit).then(|| format!("the AUC was {auc:.4}, below {limit}")),
            None => Some(format!("all {} labels of a window were equal", window.samples)),
        }
    }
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
    /// When the open window got its first scores.
    pub opened: Times,
    /// The number of tasks that were done before the open window.
    pub tasks_before: u32,
    /// The latest closed windows, oldest first.
    pub windows: VecDeque<Window>,
    /// The first breach of a limit that the operator has not accepted.
    pub breach: Option<String>,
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
    pub fn close_if_due(&mut self, now: Times, done: u32, is_last: bool) {
        let clock_ms = now.clock_ms.saturating_sub(self.opened.clock_ms);
        let written_ms = now.written_ms.saturating_sub(self.opened.written_ms);
        let is_due = is_last || clock_ms.max(written_ms) >= self.limits.window_ms;
        let closes = is_due && self.scores.samples >= WINDOW_SAMPLES_MIN;
        if closes {
            let window = std::mem::take(&mut self.scores).window(now);
            if self.windows.len() >= WINDOWS_MAX {
                self.windows.pop_front();
            }
            self.windows.push_back(window);
            self.breach = self.breach.take().or_else(|| self.limits.breach(&window));
            // A window vouches for the model that it began with. Its own last records may be bad
            // without moving its averages.
            self.approve(self.tasks_before);
            self.tasks_before = done;
        }
        if is_last {
            // No further window will follow.
            self.approve(self.tasks_before);
        }
    }

    fn approve(&mut self, tasks: u32) {
        if self.breach.is_some() {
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
        if !is_newer || is_untrained || !self.limits.is_set() || self.breach.is_some() {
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

    /// Ends a breach, and approves the first `tasks` tasks and `checkpoint`.
    pub fn accept(&mut self, tasks: u32, checkpoint: Option<&str>) {
        self.breach = None;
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
