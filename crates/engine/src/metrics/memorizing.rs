//! Detects a model that stores the labels of its samples in the rows of rare keys. A pure state
//! machine.
//!
//! The last steps of an epoch and the first of the next have almost the same model, but the later
//! ones see samples that it has trained once more. A sudden fall of the loss between them is thus
//! what the model gains by recognizing a sample, and no validation data is needed to measure it.
//!
//! Source: Zhang et al., "Towards Understanding the Overfitting Phenomenon of Deep Click-Through
//! Rate Prediction Models", CIKM 2022.

use std::collections::{HashSet, VecDeque};

use downpour_core::hash::mix64;

/// The loss must fall by this share. The runs in docs/reference/training.md#memorized-ids lost
/// little below it.
const FALL_MIN: f64 = 0.15;
/// The fall must also be this many standard errors.
const STANDARD_ERRORS_MIN: f64 = 4.0;
/// A window has a quarter of the steps that this worker takes in an epoch, within these limits.
const WINDOW_STEPS_MIN: usize = 2;
const WINDOW_STEPS_MAX: usize = 100;
const WINDOW_SAMPLES_MIN: f64 = 250.0;
/// A feature has rare keys if an epoch has at most this many samples for each of them.
const SAMPLES_PER_KEY_MAX: u64 = 20;
/// Keys are sampled by their hash, so that at most twice this many are kept for a feature.
const SAMPLED_KEYS: u64 = 256;

/// The data that a loop trains.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct TrainedData {
    pub(crate) id: String,
    /// The samples of all workers in one epoch.
    pub(crate) samples: u64,
    pub(crate) features: Vec<String>,
}

#[derive(Clone, Copy, Debug)]
struct StepLoss {
    samples: f64,
    loss: f64,
}

/// The mean losses at the end of an epoch, and at the start of the next.
#[derive(Clone, Copy, Debug)]
struct Fall {
    from: f64,
    to: f64,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    WatchingLoss,
    /// The loss has fallen. Only then are the keys counted, so that a sound run pays nothing.
    CountingKeys(Fall, Vec<HashSet<u64>>),
    Found(Option<String>),
}

/// Follows the losses of one worker, also over several loops on the same data.
#[derive(Debug, Default)]
pub(crate) struct MemorizingCheck {
    data: Option<TrainedData>,
    /// The shuffle seed of the current loop.
    seed: u64,
    /// The seed and the epoch of the latest step.
    epoch: (u64, u64),
    /// The latest steps of that epoch, up to four windows.
    current: VecDeque<StepLoss>,
    /// The last two windows of the previous epoch, until they have been compared.
    previous: Vec<StepLoss>,
    stage: Stage,
}

impl MemorizingCheck {
    /// Begins a loop. Without `data`, its steps are ignored.
    pub(crate) fn start_loop(&mut self, data: Option<TrainedData>, seed: u64) {
        if data != self.data {
            *self = Self { data, ..Self::default() };
        }
        self.seed = seed;
    }

    /// Adds a step with its mean loss, and the keys of each feature.
    pub(crate) fn add_step<'a>(
        &mut self,
        epoch: u64,
        samples: usize,
        loss: Option<f64>,
        keys: impl Iterator<Item = &'a [u64]>,
    ) {
        let (Some(data), Some(loss), 1..) = (&self.data, loss, samples) else { return };
        match &mut self.stage {
            Stage::WatchingLoss => {
                let features = data.features.len();
                if let Some(fall) = self.add_loss(epoch, StepLoss { samples: samples as f64, loss })
                {
                    self.stage = Stage::CountingKeys(fall, vec![HashSet::new(); features]);
                }
            }
            Stage::CountingKeys(fall, seen) => {
                let keys_min = data.samples.div_ceil(SAMPLES_PER_KEY_MAX);
                let stride = (keys_min / SAMPLED_KEYS).max(1);
                let mut rare = Vec::new();
                for ((seen, keys), name) in seen.iter_mut().zip(keys).zip(&data.features) {
                    seen.extend(keys.iter().filter(|&&key| mix64(key) <= u64::MAX / stride));
                    if seen.len() as u64 >= keys_min / stride {
                        rare.push((seen.len(), name));
                    }
                }
                if let Some((_, feature)) = rare.into_iter().max() {
                    self.stage = Stage::Found(Some(describe(*fall, feature)));
                }
            }
            Stage::Found(_) => {}
        }
    }

    /// Returns the warning, at most once for the same data.
    pub(crate) fn take_warning(&mut self) -> Option<String> {
        match &mut self.stage {
            Stage::Found(warning) => warning.take(),
            _ => None,
        }
    }

    fn add_loss(&mut self, epoch: u64, step: StepLoss) -> Option<Fall> {
        if self.epoch != (self.seed, epoch) {
            self.epoch = (self.seed, epoch);
            let window = self.current.len() / 4;
            self.previous = self.current.split_off(self.current.len() - 2 * window).into();
            self.current.clear();
        }
        if self.current.len() == 4 * WINDOW_STEPS_MAX {
            self.current.pop_front();
        }
        self.current.push_back(step);
        if self.current.len() != self.previous.len() {
            return None;
        }
        sudden_fall(&std::mem::take(&mut self.previous), self.current.make_contiguous())
    }
}

/// The steps of one window.
struct Window {
    samples: f64,
    mean: f64,
    /// The variance of one sample's loss, as estimated from the means of the steps.
    variance: f64,
}

impl Window {
    fn of(steps: &[StepLoss]) -> Self {
        let samples: f64 = steps.iter().map(|step| step.samples).sum();
        let mean = steps.iter().map(|step| step.samples * step.loss).sum::<f64>() / samples;
        let squares: f64 = steps.iter().map(|step| step.samples * (step.loss - mean).powi(2)).sum();
        Self { samples, mean, variance: squares / (steps.len() - 1) as f64 }
    }
}

/// Compares the two windows `before` the start of an epoch with the two `after` it.
fn sudden_fall(before: &[StepLoss], after: &[StepLoss]) -> Option<Fall> {
    let steps = before.len() / 2;
    if steps < WINDOW_STEPS_MIN {
        return None;
    }
    let windows =
        [&before[..steps], &before[steps..], &after[..steps], &after[steps..]].map(Window::of);
    let variance = windows.iter().map(|window| window.variance).sum::<f64>() / 4.0;
    let [earlier, last, first, later] = windows;
    // A model that is still learning lowers its loss within the epochs too.
    let trend = (earlier.mean - last.mean).max(first.mean - later.mean).max(0.0);
    let fall = last.mean - first.mean - trend;
    let standard_error = (variance / last.samples + variance / first.samples).sqrt();
    let is_sudden = last.samples.min(first.samples) >= WINDOW_SAMPLES_MIN
        && first.mean > 0.0
        && fall >= FALL_MIN * last.mean
        && fall >= STANDARD_ERRORS_MIN * standard_error;
    is_sudden.then_some(Fall { from: last.mean, to: first.mean })
}

fn describe(Fall { from, to }: Fall, feature: &str) -> String {
    format!(
        "the model is memorizing rare IDs: its training loss fell from {from:.4} to {to:.4} as \
         soon as the samples were repeated, and feature {feature:?} has fewer than \
         {SAMPLES_PER_KEY_MAX} samples per key. More epochs probably make it worse on new data; \
         train for fewer, often only one, or keep the model that is best on validation data"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEPS: u64 = 40;
    const BATCH: u64 = 100;

    fn data(id: &str) -> Option<TrainedData> {
        let features = vec!["slot".into(), "user".into()];
        Some(TrainedData { id: id.into(), samples: STEPS * BATCH, features })
    }

    fn train(check: &mut MemorizingCheck, epoch: u64, users: u64, loss: impl Fn(f64) -> f64) {
        for step in 0..STEPS {
            let keys = Vec::from_iter((step * BATCH..(step + 1) * BATCH).map(|row| row % users));
            let loss = loss(epoch as f64 + step as f64 / STEPS as f64);
            check.add_step(epoch, keys.len(), Some(loss), [&[7][..], &keys[..]].into_iter());
        }
    }

    /// Trains two epochs. `loss` takes the progress in epochs.
    fn warning(users: u64, loss: impl Fn(f64) -> f64) -> Option<String> {
        let mut check = MemorizingCheck::default();
        check.start_loop(data("a"), 0);
        (0..2).for_each(|epoch| train(&mut check, epoch, users, &loss));
        check.take_warning()
    }

    fn falling(progress: f64) -> f64 {
        0.6 - 0.2 * progress.floor()
    }

    #[test]
    fn sudden_fall_warns_only_with_rare_keys() {
        let message = warning(1000, falling).unwrap();
        assert!(message.contains("0.6000 to 0.4000") && message.contains("\"user\""), "{message}");
        assert_eq!(warning(100, falling), None);
    }

    #[test]
    fn learning_and_noise_do_not_warn() {
        assert_eq!(warning(1000, |progress| (-3.0 * progress).exp()), None);
        assert_eq!(warning(1000, |progress| 1.0 / (1.0 + (5.0 * (progress - 1.0)).exp())), None);
        assert_eq!(warning(1000, |progress| 0.6 - 0.05 * progress.floor()), None);
        let noise = |progress: f64| 0.3 * (progress * STEPS as f64 * std::f64::consts::PI).cos();
        assert_eq!(warning(1000, |progress| falling(progress) + noise(progress)), None);
    }

    #[test]
    fn epochs_of_separate_loops_count_on_the_same_data() {
        for (next, warns) in [("a", true), ("b", false)] {
            let mut check = MemorizingCheck::default();
            check.start_loop(data("a"), 0);
            train(&mut check, 0, 1000, |_| 0.6);
            check.start_loop(data(next), 1);
            train(&mut check, 0, 1000, |_| 0.4);
            assert_eq!(check.take_warning().is_some(), warns);
            assert_eq!(check.take_warning(), None);
        }
    }
}
