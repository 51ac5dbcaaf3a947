//! Optimizers: the arithmetic that a shard applies to a row or a dense block when a gradient
//! arrives.
//!
//! For each update, the primary evaluates [`OptimizerSpec::scalars`] once and writes the result
//! into the log record. Every replica builds an [`Update`] from the variable's definition and those
//! scalars, then calls [`Update::apply`] on each row, reading the gradients directly from the
//! receive buffer. The `row` module has the loop over a row's elements, and each optimizer's module
//! defines the update of one element.
//!
//! # Bit identity
//!
//! Backups apply gradients themselves, so each kernel must give bit-identical results on every
//! machine. Kernels use only + − × ÷ √ on f32 in the order written, with no fused multiply-add,
//! reciprocal approximation or math library. The only reductions, the norms of a row for
//! [`RowwiseAdagrad`], clipping and a [`Projection`], have a fixed lane order. The compiler neither
//! contracts nor reassociates these operations, so vectorization does not change the result.
//! Kernels are compiled for several instruction sets, and the best one is chosen at run time.
//!
//! This assumes the default floating-point environment. A process that enables flush-to-zero (as
//! LibTorch can) must not apply updates.
//!
//! # Non-finite values
//!
//! NaN and infinity are never stored. The primary rejects pushes with non-finite gradients
//! ([`all_finite`](crate::model::tensor_bytes::all_finite)), but a finite gradient can still
//! overflow when squared or summed. **If an element's new weight or optimizer slots would not be
//! finite, both are left unchanged**, and the apply functions return the number of skipped
//! elements. The entire row is skipped if a per-row value is not finite: the row-wise Adagrad
//! accumulator or the clipping norm.

mod adagrad;
mod adam;
mod adam_w;
mod average;
mod damping;
mod ftrl;
mod merge;
mod momentum;
mod observation;
mod options;
mod projection;
mod push_rate;
mod rms_prop;
mod row;
mod rowwise_adagrad;
mod schedule;
mod settings;
mod sgd;
mod sparse_adam;
#[cfg(test)]
mod tests;

pub use adagrad::Adagrad;
pub use adam::Adam;
pub use adam_w::AdamW;
pub use average::Average;
pub use damping::{AVERAGING_WINDOW_MAX, StaleRow, averaging_window, summary};
pub use ftrl::Ftrl;
pub use merge::{Merge, MergeRule};
pub use momentum::Momentum;
pub use observation::{Count, Latest};
pub use options::{OptimizerKind, OptimizerOptions, ScheduleKind};
pub use projection::Projection;
pub use push_rate::PushRate;
pub use rms_prop::RmsProp;
pub use rowwise_adagrad::RowwiseAdagrad;
pub use schedule::{Length, LrDecay, Schedule, ScheduleTime};
pub use sgd::Sgd;
pub use sparse_adam::SparseAdam;

use crate::model::parameter::{InvalidParameter, require};
use crate::model::tensor_bytes::FLOAT_BYTES;
use crate::simd::instruction_set::InstructionSet;
use row::{Gradient, Modified, Row, Unmodified};

/// The optimizer configuration of a variable. It is plain data and part of the variable's
/// definition.
///
/// `OptimizerSpec::Sgd(sgd)` and `sgd.into()` give that optimizer with a constant learning rate and
/// no other options.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct OptimizerSpec {
    /// The optimizer algorithm and its hyperparameters.
    pub rule: Rule,
    /// The learning rate schedule, driven by the job's progress.
    pub schedule: Schedule,
    /// Maximum Euclidean norm of a row's gradient, for tables. A larger gradient is scaled down to
    /// this norm before any other processing.
    pub clip_row_norm: Option<f32>,
    /// L2 penalty λ. `λ·w` is added to the gradient of each pushed weight, like `weight_decay` in
    /// PyTorch optimizers other than AdamW. Rows that are not pushed do not decay. [`AdamW`] and
    /// [`Ftrl`] have their own decay parameters instead.
    pub l2_decay: f32,
    /// A constraint on the norm of each row, for tables.
    pub projection: Option<Projection>,
    /// If true, gradients are ignored and create no rows. The optimizer state is kept.
    pub frozen: bool,
}

/// An optimizer algorithm with its hyperparameters.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Rule {
    /// Stochastic gradient descent.
    Sgd(Sgd),
    /// Gradient descent with momentum.
    Momentum(Momentum),
    /// Adagrad, with an adaptive learning rate per parameter.
    Adagrad(Adagrad),
    /// Adagrad with an adaptive learning rate per row, meant for tables. A block of a dense
    /// variable would count as one row.
    RowwiseAdagrad(RowwiseAdagrad),
    /// RMSProp, which keeps a moving average of the squared gradient.
    RmsProp(RmsProp),
    /// Adam, which keeps moving averages of the gradient and its square.
    Adam(Adam),
    /// Adam with decoupled weight decay.
    AdamW(AdamW),
    /// Adam as `torch.optim.SparseAdam` computes it, for tables.
    SparseAdam(SparseAdam),
    /// FTRL (follow the regularized leader), which produces sparse weights.
    Ftrl(Ftrl),
    /// A moving average of the pushed values, for running statistics. It is not an optimizer.
    Average(Average),
    /// The last value, the sum or the maximum of the pushes, for buffers. It is not an optimizer.
    Merge(Merge),
    /// Decayed sums of the pushed counts, for an item set. It is not an optimizer.
    Count(Count),
    /// The latest pushed row, for an item set. It is not an optimizer.
    Latest(Latest),
}

macro_rules! rules {
    ($($name:ident),+) => {
        /// Shorthand constructors for the common case, named after the variants of [`Rule`].
        #[allow(non_snake_case)]
        impl OptimizerSpec {
            $(
                #[doc = concat!("[`", stringify!($name), "`] at a constant learning rate.")]
                #[must_use]
                pub const fn $name(rule: $name) -> Self {
                    Self::new(Rule::$name(rule))
                }
            )+
        }

        $(
            impl From<$name> for OptimizerSpec {
                fn from(rule: $name) -> Self {
                    Self::$name(rule)
                }
            }
        )+
    };
}

rules!(
    Sgd,
    Momentum,
    Adagrad,
    RowwiseAdagrad,
    RmsProp,
    Adam,
    AdamW,
    SparseAdam,
    Ftrl,
    Average,
    Merge,
    Count,
    Latest
);

/// An optimizer slot: state that is stored alongside the parameters of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OptimizerSlot {
    /// Name of the slot's tensor in checkpoints.
    pub name: &'static str,
    shape: SlotShape,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SlotShape {
    PerParameter,
    PerRow,
}

impl OptimizerSlot {
    const fn per_parameter(name: &'static str) -> Self {
        Self { name, shape: SlotShape::PerParameter }
    }

    const fn per_row(name: &'static str) -> Self {
        Self { name, shape: SlotShape::PerRow }
    }

    /// Returns the number of floats in this slot for a row of `dim` floats.
    #[must_use]
    pub const fn width(self, dim: usize) -> usize {
        match self.shape {
            SlotShape::PerParameter => dim,
            SlotShape::PerRow => 1,
        }
    }
}

/// Values that the primary computes once per update and writes into the log record, so that
/// applying the record needs no clock, schedule or exponentiation.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct StepScalars {
    /// Learning rate of this update, after the schedule and the push's multiplier.
    pub learning_rate: f32,
    /// `beta1^step`; 0 for optimizers without betas.
    pub beta1_power: f64,
    /// `beta2^step`; 0 for optimizers without betas.
    pub beta2_power: f64,
    /// The number of other workers' steps that the gradient has missed. See [`Adam`].
    pub missed_steps: u32,
}

impl OptimizerSpec {
    /// Creates a spec with a constant learning rate and no clipping or decay.
    #[must_use]
    pub const fn new(rule: Rule) -> Self {
        let schedule = Schedule { warm_up: Length::Steps(0), then: LrDecay::Constant };
        Self { rule, schedule, clip_row_norm: None, l2_decay: 0.0, projection: None, frozen: false }
    }

    /// Rejects invalid hyperparameters. The error names the invalid field.
    pub fn validate(&self) -> Result<(), InvalidParameter> {
        match &self.rule {
            Rule::Sgd(sgd) => sgd.validate(),
            Rule::Momentum(momentum) => momentum.validate(),
            Rule::Adagrad(adagrad) => adagrad.validate(),
            Rule::RowwiseAdagrad(adagrad) => adagrad.validate(),
            Rule::RmsProp(rms_prop) => rms_prop.validate(),
            Rule::Adam(adam) => adam.validate(),
            Rule::AdamW(adam) => adam.validate(),
            Rule::SparseAdam(adam) => adam.validate(),
            Rule::Ftrl(ftrl) => ftrl.validate(),
            Rule::Average(average) => average.validate(),
            Rule::Merge(merge) => merge.validate(),
            Rule::Count(_) | Rule::Latest(_) => Ok(()),
        }?;
        let is_plain = *self == Self { frozen: self.frozen, ..Self::new(self.rule) };
        let plain = "used without a schedule, clipping or decay";
        match self.rule {
            Rule::Average(rule) => require(is_plain, "average.momentum", rule.momentum, plain)?,
            Rule::Merge(rule) => require(is_plain, "merge.parts", rule.parts, plain)?,
            _ => {}
        }
        self.schedule.validate()?;
        if let Some(norm) = self.clip_row_norm {
            require_positive("clip_row_norm", norm)?;
        }
        if let Some(projection) = &self.projection {
            projection.validate()?;
            let rule = "used with an optimizer";
            require(self.is_trainable(), projection.name(), projection.norm, rule)?;
        }
        require_non_negative("l2_decay", self.l2_decay)?;
        let conflict = match &self.rule {
            Rule::AdamW(_) => Some("0 with adam_w (use weight_decay instead)"),
            Rule::Ftrl(_) => Some("0 with ftrl (use l2 instead)"),
            _ => None,
        };
        conflict
            .map_or(Ok(()), |rule| require(self.l2_decay == 0.0, "l2_decay", self.l2_decay, rule))
    }

    /// Returns false if pushes carry observed values instead of gradients (see [`Average`]).
    /// Learning rates, clipping and gradient statistics do not apply to such a variable.
    #[must_use]
    pub const fn is_trainable(&self) -> bool {
        !matches!(self.rule, Rule::Average(_) | Rule::Merge(_) | Rule::Count(_) | Rule::Latest(_))
    }

    /// Returns true for a dense weight that the workers train with an optimizer of their own.
    #[must_use]
    pub const fn is_owned_by_workers(&self) -> bool {
        matches!(self.rule, Rule::Merge(Merge { rule: MergeRule::Weight, .. }))
    }

    /// Returns the optimizer slots in the order in which a row's state stores them.
    #[must_use]
    pub const fn slots(&self) -> &'static [OptimizerSlot] {
        match &self.rule {
            Rule::Sgd(_) | Rule::Average(_) | Rule::Merge(_) | Rule::Count(_) | Rule::Latest(_) => {
                &[]
            }
            Rule::Momentum(_) => &Momentum::SLOTS,
            Rule::Adagrad(_) => &Adagrad::SLOTS,
            Rule::RowwiseAdagrad(_) => &RowwiseAdagrad::SLOTS,
            Rule::RmsProp(rms_prop) => rms_prop.slots(),
            Rule::Adam(_) | Rule::SparseAdam(_) => &Adam::SLOTS,
            Rule::AdamW(_) => &AdamW::SLOTS,
            Rule::Ftrl(_) => &Ftrl::SLOTS,
        }
    }

    /// Returns the number of state floats for a row of `dim` floats, which is the sum of the slot
    /// widths.
    #[must_use]
    pub fn state_width(&self, dim: usize) -> usize {
        self.slots().iter().map(|slot| slot.width(dim)).sum()
    }

    /// Writes the initial optimizer state of a row.
    pub fn init_state(&self, state: &mut [f32]) {
        state.fill(match &self.rule {
            Rule::Adagrad(adagrad) => adagrad.initial_accumulator,
            Rule::RowwiseAdagrad(adagrad) => adagrad.initial_accumulator,
            _ => 0.0,
        });
    }

    /// Returns the learning rate at `time` since the start of the schedule, or 0 if the variable is
    /// not trainable.
    #[must_use]
    pub fn learning_rate(&self, time: impl Into<ScheduleTime>) -> f32 {
        self.schedule.learning_rate(self.base_rate(), time)
    }

    /// Returns the scalars for update number `step` of this variable on this shard, at `time`
    /// since the start of the schedule.
    ///
    /// `step` counts the pushes that this shard has applied to the variable, including this one. It
    /// starts at 1, and 0 is treated as 1. See [`Adam`] for the effect on individual rows.
    #[must_use]
    pub fn scalars(&self, step: u64, time: impl Into<ScheduleTime>) -> StepScalars {
        let (beta1_power, beta2_power) = match &self.rule {
            Rule::Adam(Adam { beta1, beta2, .. })
            | Rule::AdamW(AdamW { beta1, beta2, .. })
            | Rule::SparseAdam(SparseAdam { beta1, beta2, .. }) => {
                (power(*beta1, step.max(1)), power(*beta2, step.max(1)))
            }
            _ => (0.0, 0.0),
        };
        StepScalars {
            learning_rate: self.learning_rate(time),
            beta1_power,
            beta2_power,
            missed_steps: 0,
        }
    }

    /// Builds the kernel that applies one update to all of its rows.
    #[must_use]
    pub fn update(&self, scalars: &StepScalars) -> Update {
        self.update_with(scalars, InstructionSet::best())
    }

    fn update_with(&self, scalars: &StepScalars, instructions: InstructionSet) -> Update {
        let kernel = match &self.rule {
            Rule::Sgd(_) => Kernel::Sgd(sgd::Kernel::at(scalars.learning_rate)),
            Rule::Momentum(momentum) => Kernel::Momentum(momentum.kernel(scalars)),
            Rule::Adagrad(adagrad) => Kernel::Adagrad(adagrad.kernel(scalars)),
            Rule::RowwiseAdagrad(adagrad) => Kernel::RowwiseAdagrad(adagrad.kernel(scalars)),
            Rule::RmsProp(rms_prop) => Kernel::RmsProp(rms_prop.kernel(scalars)),
            Rule::Adam(adam) => Kernel::Adam(adam.kernel(scalars)),
            Rule::AdamW(adam) => Kernel::Adam(adam.kernel(scalars)),
            Rule::SparseAdam(adam) => Kernel::Adam(adam.kernel(scalars)),
            Rule::Ftrl(ftrl) => Kernel::Ftrl(ftrl.kernel(scalars)),
            Rule::Average(average) => Kernel::Average(*average),
            Rule::Merge(merge) => Kernel::Merge(*merge),
            Rule::Count(_) => Kernel::Count,
            Rule::Latest(_) => Kernel::Latest,
        };
        let modified = self.clip_row_norm.is_some() || self.l2_decay != 0.0;
        let modified = modified.then_some(Modified {
            norm_max: self.clip_row_norm,
            l2: self.l2_decay,
            scale: 1.0,
        });
        let short_step = self.short_step(scalars.learning_rate);
        Update { kernel, modified, projection: self.projection, short_step, instructions }
    }

    /// Builds the update and calls [`Update::apply`] on a single row or block.
    pub fn apply(
        &self,
        scalars: &StepScalars,
        weights: &mut [f32],
        state: &mut [f32],
        gradient: &[u8],
    ) -> u32 {
        self.update(scalars).apply(weights, state, gradient)
    }
}

/// An optimizer kernel with all per-update constants precomputed.
#[derive(Debug, Clone, Copy)]
pub struct Update {
    kernel: Kernel,
    modified: Option<Modified>,
    projection: Option<Projection>,
    /// See [`OptimizerSpec::short_step`].
    short_step: f32,
    instructions: InstructionSet,
}

#[derive(Debug, Clone, Copy)]
enum Kernel {
    Sgd(sgd::Kernel),
    Momentum(momentum::Kernel),
    Adagrad(adagrad::Kernel),
    RowwiseAdagrad(rowwise_adagrad::Kernel),
    RmsProp(rms_prop::Kernel),
    Adam(adam::Kernel),
    Ftrl(ftrl::Kernel),
    Average(Average),
    Merge(Merge),
    Count,
    Latest,
}

impl Update {
    /// Applies a gradient in place to one row or block of `dim` floats. Returns the number of
    /// elements that were skipped because their new values would not be finite.
    ///
    /// `gradient` holds `dim` little-endian f32 values at any alignment. `state` holds the
    /// optimizer slots consecutively.
    ///
    /// # Panics
    ///
    /// Panics if the lengths do not match. The code that decodes a record must check them against
    /// the variable's definition.
    pub fn apply(&self, weights: &mut [f32], state: &mut [f32], gradient: &[u8]) -> u32 {
        assert_eq!(
            gradient.len(),
            weights.len() * FLOAT_BYTES,
            "gradient length must match the row"
        );
        self.project(weights);
        let skipped = self.run(Row { weights, state, bytes: gradient });
        self.project(weights);
        skipped
    }

    /// An update also starts with this, because its gradient is that of the row as it was read.
    #[inline]
    fn project(&self, weights: &mut [f32]) {
        if let Some(projection) = &self.projection {
            projection.apply(weights);
        }
    }

    #[inline(always)]
    fn run(&self, row: Row<'_>) -> u32 {
        match self.kernel {
            Kernel::Sgd(ref kernel) => self.run_kernel(kernel, row),
            Kernel::Momentum(ref kernel) => self.run_kernel(kernel, row),
            Kernel::Adagrad(ref kernel) => self.run_kernel(kernel, row),
            Kernel::RowwiseAdagrad(ref kernel) => self.run_kernel(kernel, row),
            Kernel::RmsProp(ref kernel) => self.run_kernel(kernel, row),
            Kernel::Adam(ref kernel) => self.run_kernel(kernel, row),
            Kernel::Ftrl(ref kernel) => self.run_kernel(kernel, row),
            Kernel::Average(ref kernel) => self.run_kernel(kernel, row),
            Kernel::Merge(ref kernel) => self.run_with(kernel, Unmodified, row),
            Kernel::Count => self.run_with(&Count, Unmodified, row),
            Kernel::Latest => self.run_with(&Latest, Unmodified, row),
        }
    }

    #[inline(always)]
    fn run_kernel(&self, kernel: &impl row::Kernel, row: Row<'_>) -> u32 {
        match self.modified {
            None => self.run_with(kernel, Unmodified, row),
            Some(modified) => self.run_with(kernel, modified, row),
        }
    }

    #[inline(always)]
    fn run_with(&self, kernel: &impl row::Kernel, gradient: impl Gradient, row: Row<'_>) -> u32 {
        self.instructions.run(
            #[inline(always)]
            move || match gradient.for_row(&row) {
                Some(gradient) => kernel.apply(row, gradient),
                None => row.weights.len() as u32,
            },
        )
    }
}

/// Computes `base^exponent` by repeated squaring, starting at the lowest bit of the exponent.
fn power(mut base: f64, mut exponent: u64) -> f64 {
    let mut result = 1.0;
    while exponent > 0 {
        if exponent & 1 == 1 {
            result *= base;
        }
        base *= base;
        exponent >>= 1;
    }
    result
}

/// Accepts any finite learning rate. Zero freezes the weights, and a negative rate ascends the
/// gradient (rows used as counters have −1).
fn require_learning_rate(field: &'static str, value: f32) -> Result<(), InvalidParameter> {
    require(value.is_finite(), field, value, "finite")
}

fn require_non_negative(field: &'static str, value: f32) -> Result<(), InvalidParameter> {
    require(value.is_finite() && value >= 0.0, field, value, "finite and at least 0")
}

fn require_positive(field: &'static str, value: f32) -> Result<(), InvalidParameter> {
    require(value.is_finite() && value > 0.0, field, value, "finite and above 0")
}

fn require_fraction(field: &'static str, value: f64) -> Result<(), InvalidParameter> {
    require((0.0..1.0).contains(&value), field, value, "at least 0 and below 1")
}
