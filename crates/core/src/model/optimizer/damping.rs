//! Corrects the step of a stale gradient (docs/internals/protocol.md 2.15).
//!
//! Workers that pull the same row compute similar gradients, and each would take the whole step. A
//! row that has already gone k such steps since the pull takes 1 / (1 + k) of another. The distance
//! is measured along the signs of the gradient, which is about where an adaptive optimizer steps.
//! This is a directional form of Barkai, Hakimi, Schuster: "Gap-aware mitigation of gradient
//! staleness" (ICLR 2020).
//!
//! That slows down all learning, so the rate of such a row rises in return. But it falls for the
//! weights that a large share of the samples use, because those make all predictions swing.
//!
//! A push needs only one number per row, its [`summary`]. The optimizer's state changes as usual,
//! except that momentum falls with the number of missed updates.

use super::{Average, Kernel, OptimizerSpec, Rule, StepScalars, Update};
use crate::model::encoding::Encoding;
use crate::model::tensor_bytes::FLOAT_BYTES;
use crate::simd::sum::sum_pairs;

/// The bits of a summary that hold the square root of the share, or 0 if that is unknown.
const SHARE_BITS: u32 = 0xff;
/// The highest multiple of a row's rate. Higher ones have made models diverge.
const RATE_FACTOR_MAX: f32 = 6.0;
/// The [`OptimizerSpec::short_step`] of an adaptive rule, as a share of its rate.
const SHORT_STEP: f32 = 0.03;
/// The window of averages in multiples of the steps in flight. A swing takes three or four.
const WINDOW_PER_STEP: u64 = 8;
/// The longest [`averaging_window`].
pub const AVERAGING_WINDOW_MAX: u64 = 1 << 12;
/// A running statistic has forgotten its initial value after this many times 1 / momentum steps.
const STATISTIC_WARM_UP: f32 = 10.0;

/// Returns the number of pushes that the average of a stale weight covers (protocol.md 2.18).
#[must_use]
pub fn averaging_window(missed_steps: u32) -> u64 {
    AVERAGING_WINDOW_MAX.min(WINDOW_PER_STEP * (1 + u64::from(missed_steps)))
}

/// Describes a row that a step has read, for [`Update::apply_stale`]. `share` is the number of its
/// uses per sample, or 0 if that is unknown. The result's upper bits are the sum of the `weights`,
/// each with the sign of its `gradient` applied.
#[inline]
#[must_use]
pub fn summary(weights: &[f32], gradient: &[f32], share: f32) -> f32 {
    let code = (share.min(1.0).sqrt() * SHARE_BITS as f32).ceil() as u32;
    // Compression keeps the signs, so a worker and a server get the same sum for the same weights.
    let projection = sum_pairs(weights, gradient, signed);
    f32::from_bits(without_share(projection).to_bits() | code)
}

#[inline]
fn without_share(summary: f32) -> f32 {
    f32::from_bits(summary.to_bits() & !SHARE_BITS)
}

#[inline(always)]
fn signed(value: f32, gradient: f32) -> f32 {
    f32::from_bits(value.to_bits() ^ (gradient.to_bits() & 1 << 31))
}

/// What has happened to a row between a pull and its push.
#[derive(Clone, Copy, Debug)]
pub struct StaleRow {
    /// The [`summary`] of the pulled row, or NaN.
    pub summary: f32,
    /// The encoding of the pull.
    pub pulled_as: Encoding,
    /// The number of other steps in between.
    pub missed_steps: u32,
    /// About how many of those have updated the row.
    pub missed_updates: u32,
}

impl StaleRow {
    #[inline]
    fn rate_factor(self) -> f32 {
        let root = (self.summary.to_bits() & SHARE_BITS) as f32 / SHARE_BITS as f32;
        if self.missed_updates == 0 || root == 0.0 {
            return 1.0;
        }
        let missed = self.missed_steps as f32;
        let given_back = (1.0 + missed).sqrt().min(1.0 + self.missed_updates as f32);
        given_back.min(RATE_FACTOR_MAX) / (1.0 + 2.0 * missed * root * root)
    }
}

impl OptimizerSpec {
    /// Returns true if the steps of stale gradients are corrected. Under plain SGD, a weight is
    /// the sum of its updates in any order, and FTRL computes the weights from its state alone.
    #[must_use]
    pub const fn corrects_staleness(&self) -> bool {
        self.is_trainable() && !matches!(self.rule, Rule::Sgd(_) | Rule::Ftrl(_))
    }

    /// Returns true if an update depends on the number of earlier ones.
    #[must_use]
    pub const fn corrects_bias(&self) -> bool {
        matches!(self.rule, Rule::Adam(_) | Rule::AdamW(_) | Rule::SparseAdam(_))
    }

    /// Returns true if the rule adds up gradients in a momentum buffer. Unlike the mean that Adam
    /// keeps, that multiplies the rate, so one missed step can make training diverge.
    #[must_use]
    pub fn has_momentum(&self) -> bool {
        match self.rule {
            Rule::Momentum(rule) => rule.momentum > 0.0,
            Rule::RmsProp(rule) => rule.momentum > 0.0,
            _ => false,
        }
    }

    /// Returns the shortest step of a weight that serves as the unit of a stale row's distance.
    ///
    /// Shorter steps are mostly the noise of single samples. In their own unit, the many small
    /// steps of a common label would lose more than the few large ones of a rare label, and the
    /// row would predict the rare label too often. Only adaptive rules step in units of their rate.
    pub(super) fn short_step(&self, learning_rate: f32) -> f32 {
        if matches!(self.rule, Rule::Momentum(_)) { 0.0 } else { SHORT_STEP * learning_rate }
    }

    /// Returns the missed steps that count in update number `step`. A running statistic keeps its
    /// momentum until its initial value is gone.
    #[must_use]
    pub fn counted_missed_steps(&self, step: u64, missed_steps: u32) -> u32 {
        match self.rule {
            Rule::Average(Average { momentum }) if step as f32 * momentum < STATISTIC_WARM_UP => 0,
            _ => missed_steps,
        }
    }

    /// Like [`OptimizerSpec::update`], at the lower rate of dense gradients that have missed steps.
    /// A running statistic then covers as many steps as the average of the weights does.
    #[must_use]
    pub fn dense_update(&self, scalars: &StepScalars) -> Update {
        if let Rule::Average(Average { momentum }) = self.rule
            && scalars.missed_steps > 0
        {
            let momentum = momentum.min(1.0 / averaging_window(scalars.missed_steps) as f32);
            return Self { rule: Rule::Average(Average { momentum }), ..*self }.update(scalars);
        }
        let missed = if self.corrects_staleness() { scalars.missed_steps } else { 0 };
        let learning_rate = scalars.learning_rate / (1.0 + missed as f32).sqrt().sqrt();
        let update = self.update(&StepScalars { learning_rate, ..*scalars });
        update.with_less_momentum(missed).unwrap_or(update)
    }
}

impl Update {
    /// Returns the update for a gradient that has missed some updates of its weights, or `None` if
    /// the rule has no momentum buffer.
    #[inline(always)]
    fn with_less_momentum(&self, missed_updates: u32) -> Option<Self> {
        let divisor = 1.0 + missed_updates as f32;
        let kernel = match self.kernel {
            Kernel::Momentum(mut kernel) => {
                kernel.momentum /= divisor;
                Kernel::Momentum(kernel)
            }
            Kernel::RmsProp(mut kernel) => {
                kernel.momentum /= divisor;
                Kernel::RmsProp(kernel)
            }
            _ => return None,
        };
        Some(Self { kernel, ..*self })
    }

    /// Like [`Update::apply`], for the gradient of a stale `row`. `before` is a buffer.
    ///
    /// The result equals that of `apply` if no other step has updated the row.
    #[inline(always)]
    pub fn apply_stale(
        &self,
        (weights, state): (&mut [f32], &mut [f32]),
        gradient: &[u8],
        row: StaleRow,
        before: &mut Vec<[u8; FLOAT_BYTES]>,
    ) -> u32 {
        let float = f32::from_le_bytes;
        let project = |values: &[_]| {
            let term = |value, gradient| signed(float(value), float(gradient));
            sum_pairs(values, gradient.as_chunks().0, term)
        };
        before.resize(2 * weights.len(), [0; FLOAT_BYTES]);
        let (old, buffer) = before.split_at_mut(weights.len());
        for ((old, visible), weight) in old.iter_mut().zip(&mut *buffer).zip(&*weights) {
            *old = weight.to_le_bytes();
            *visible = *old;
        }
        row.pulled_as.round(buffer.as_flattened_mut());
        if let Some(projection) = &self.projection {
            // The worker has projected what it received, and that is no part of the step.
            projection.apply_to_bytes(buffer);
            projection.apply_to_bytes(old);
        }
        let moved = without_share(project(buffer)) - without_share(row.summary);
        let factor = row.rate_factor();
        let lowered = self.with_less_momentum(row.missed_updates);
        let skipped = lowered.as_ref().unwrap_or(self).apply(weights, state, gradient);
        if moved == 0.0 && factor == 1.0 {
            return skipped;
        }
        for ((step, new), old) in buffer.iter_mut().zip(&*weights).zip(&*old) {
            *step = (new - float(*old)).to_le_bytes();
        }
        let length = sum_pairs(weights, old, |new, old| (new - float(old)).abs());
        // Momentum can carry a step against its gradient.
        let ahead = signed(moved, project(buffer)).max(0.0);
        let unit = length.max(self.short_step * weights.len() as f32);
        let scale = factor / (1.0 + ahead / (factor * unit));
        if scale != 1.0 && scale.is_finite() && length.is_finite() {
            for ((new, old), step) in weights.iter_mut().zip(&*old).zip(&*buffer) {
                *new = (float(*old) + scale * float(*step)).clamp(f32::MIN, f32::MAX);
            }
            self.project(weights);
        }
        skipped
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::optimizer::{Adagrad, Momentum, OptimizerKind, RmsProp};

    /// Returns the weight after a gradient whose plain step is -1.
    fn stepped(weight: f32, summary: f32, pulled_as: Encoding, missed_updates: u32) -> f32 {
        let rule = Adagrad { learning_rate: 1.0, epsilon: 0.0, initial_accumulator: 0.0 };
        let optimizer = OptimizerSpec::from(rule);
        let mut weights = [weight];
        let mut sum = [0.0];
        optimizer.update(&optimizer.scalars(1, 0)).apply_stale(
            (&mut weights, &mut sum),
            &2f32.to_le_bytes(),
            StaleRow { summary, pulled_as, missed_steps: 15, missed_updates },
            &mut Vec::new(),
        );
        assert_eq!(sum, [4.0]);
        weights[0]
    }

    #[test]
    fn step_is_shortened_only_if_others_have_taken_it() {
        let pulled = [5.0, 8.0, 2.0, f32::NAN, f32::INFINITY];
        let results = pulled.map(|pulled| stepped(5.0, pulled, Encoding::Exact, 0));
        assert_eq!(results, [4.0, 4.75, 4.0, 4.0, 5.0]);
        assert_eq!(
            stepped(1023.0, 1024.0, Encoding::Weights, 0),
            1022.0,
            "rounding is no movement"
        );
    }

    #[test]
    fn short_steps_lose_the_same_share_whatever_their_size() {
        let rule = Adagrad { learning_rate: 1.0, epsilon: 0.0, initial_accumulator: 0.0 };
        let optimizer = OptimizerSpec::from(rule);
        for gradient in [0.001_f32, 0.01] {
            let row = StaleRow {
                summary: SHORT_STEP,
                pulled_as: Encoding::Exact,
                missed_steps: 1,
                missed_updates: 0,
            };
            let mut weights = [0.0];
            optimizer.update(&optimizer.scalars(1, 0)).apply_stale(
                (&mut weights, &mut [1.0]),
                &gradient.to_le_bytes(),
                row,
                &mut Vec::new(),
            );
            assert!((weights[0] / gradient + 0.5).abs() < 0.01, "{gradient}: {weights:?}");
        }
    }

    #[test]
    fn rate_rises_for_shared_rows_and_falls_for_common_ones() {
        let cases =
            [(0, 1.0, 1.0), (1, 1e-6, 2.0), (15, 1e-6, 4.0), (15, 0.5, 0.25), (15, 0.0, 1.0)];
        for (missed_updates, share, expected) in cases {
            let summary = summary(&[0.3], &[2.0], share);
            let step = 0.3 - stepped(0.3, summary, Encoding::Exact, missed_updates);
            assert!((step / expected - 1.0).abs() < 0.01, "{missed_updates} {share}: {step}");
        }
    }

    #[test]
    fn stale_statistic_covers_the_window_of_the_weights() {
        let optimizer = OptimizerSpec::new(Rule::Average(Average { momentum: 0.1 }));
        let momentum = |step, missed_steps| {
            let missed_steps = optimizer.counted_missed_steps(step, missed_steps);
            let scalars = StepScalars { missed_steps, ..optimizer.scalars(step, 0) };
            let mut mean = [0.0];
            optimizer.dense_update(&scalars).apply(&mut mean, &mut [], &1f32.to_le_bytes());
            mean[0]
        };
        assert_eq!([momentum(200, 0), momentum(50, 19), momentum(200, 24)], [0.1, 0.1, 0.005]);
    }

    #[test]
    fn missed_steps_lower_the_momentum_of_adam() {
        let optimizer = OptimizerSpec::new(OptimizerKind::Adam.rule(0.1));
        let kept = |step, missed_steps| {
            let scalars = StepScalars { missed_steps, ..optimizer.scalars(step, 0) };
            let mut state = [1.0, 1.0];
            optimizer.apply(&scalars, &mut [0.0], &mut state, &0f32.to_le_bytes());
            state[0]
        };
        assert_eq!([kept(100, 0), kept(100, 8), kept(1, 8)], [0.9, 0.1, 0.9]);
    }

    #[test]
    fn missed_updates_lower_the_momentum_of_blocks_and_rows() {
        let sgd = Momentum { learning_rate: 0.1, momentum: 0.75, nesterov: false };
        let rms_prop = RmsProp { learning_rate: 0.1, alpha: 0.9, epsilon: 1e-8, momentum: 0.75 };
        let nesterov = Momentum { nesterov: true, ..sgd };
        let optimizers: [OptimizerSpec; 3] = [sgd.into(), nesterov.into(), rms_prop.into()];
        let gradient = 0f32.to_le_bytes();
        for optimizer in optimizers {
            assert!(optimizer.has_momentum() && optimizer.corrects_staleness());
            let scalars = optimizer.scalars(1, 0);
            for (missed, kept) in [(0, 0.75), (2, 0.25)] {
                let mut state = vec![1.0; optimizer.state_width(1)];
                let update =
                    optimizer.dense_update(&StepScalars { missed_steps: missed, ..scalars });
                update.apply(&mut [0.0], &mut state, &gradient);
                assert_eq!(state.last(), Some(&kept));

                let row = StaleRow {
                    summary: 0.0,
                    pulled_as: Encoding::Exact,
                    missed_steps: 15,
                    missed_updates: missed,
                };
                let mut weights = [0.0];
                state.fill(1.0);
                let update = optimizer.update(&scalars);
                update.apply_stale((&mut weights, &mut state), &gradient, row, &mut Vec::new());
                assert_eq!(state.last(), Some(&kept));
            }
        }
    }
}
