//! Optimizer settings as users give them, shared by both SDKs and `psctl job set`.

use super::{
    Adagrad, Adam, AdamW, Ftrl, Length, LrDecay, Momentum, OptimizerSpec, RmsProp, RowwiseAdagrad,
    Rule, Sgd, SparseAdam,
};
use crate::setting::Setting;

/// The name of an optimizer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "cli", derive(clap::ValueEnum, serde::Deserialize, serde::Serialize))]
#[cfg_attr(feature = "cli", serde(rename_all = "kebab-case"))]
#[allow(missing_docs, reason = "comments would appear in the help of each flag")]
pub enum OptimizerKind {
    Sgd,
    Momentum,
    Nesterov,
    Adagrad,
    RowwiseAdagrad,
    RmsProp,
    Adam,
    AdamW,
    SparseAdam,
    Ftrl,
}

/// The name of a learning rate schedule after warm-up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "cli", derive(clap::ValueEnum, serde::Deserialize, serde::Serialize))]
#[cfg_attr(feature = "cli", serde(rename_all = "kebab-case"))]
#[allow(missing_docs, reason = "comments would appear in the help of each flag")]
pub enum ScheduleKind {
    Constant,
    Step,
    Cosine,
}

/// Changes to an optimizer. Settings that are `None` keep their values.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[cfg_attr(feature = "cli", derive(serde::Deserialize), serde(deny_unknown_fields))]
pub struct OptimizerOptions {
    /// The optimizer. Another one starts from its default parameters, and keeps the learning rate
    /// and the weight decay.
    pub optimizer: Option<OptimizerKind>,
    /// The base learning rate.
    pub lr: Option<f32>,
    /// The initial sum of squared gradients, for Adagrad.
    pub initial_accumulator: Option<f32>,
    /// The momentum factor, for the optimizers that have one.
    pub momentum: Option<f32>,
    /// The weight decay: decoupled for AdamW, λ2 for FTRL, and otherwise added to the gradient.
    pub decay: Option<f32>,
    /// The β of FTRL.
    pub ftrl_beta: Option<f32>,
    /// The λ1 of FTRL.
    pub ftrl_l1: Option<f32>,
    /// The length of the warm-up.
    pub warm_up: Option<Length>,
    /// The schedule after the warm-up.
    pub lr_schedule: Option<ScheduleKind>,
    /// The interval of a step schedule, or the length of a cosine schedule.
    pub lr_steps: Option<Length>,
    /// The factor of a step schedule. Default: 0.1.
    pub lr_factor: Option<f64>,
    /// The final rate of a cosine schedule, as a fraction of the base rate. Default: 0.
    pub lr_floor: Option<f64>,
    /// The maximum norm of a row's gradient. `Some(None)` turns clipping off.
    pub clip_row_norm: Option<Option<f32>>,
    /// Whether the variable is frozen.
    pub frozen: Option<bool>,
}

impl OptimizerKind {
    /// Returns the kind of `rule`, or `None` for running statistics.
    pub(super) fn of(rule: &Rule) -> Option<Self> {
        Some(match rule {
            Rule::Sgd(_) => Self::Sgd,
            Rule::Momentum(Momentum { nesterov: false, .. }) => Self::Momentum,
            Rule::Momentum(_) => Self::Nesterov,
            Rule::Adagrad(_) => Self::Adagrad,
            Rule::RowwiseAdagrad(_) => Self::RowwiseAdagrad,
            Rule::RmsProp(_) => Self::RmsProp,
            Rule::Adam(_) => Self::Adam,
            Rule::AdamW(_) => Self::AdamW,
            Rule::SparseAdam(_) => Self::SparseAdam,
            Rule::Ftrl(_) => Self::Ftrl,
            Rule::Average(_) | Rule::Merge(_) | Rule::Count(_) | Rule::Latest(_) => return None,
        })
    }

    /// Returns the optimizer with its default parameters.
    #[must_use]
    pub fn rule(self, learning_rate: f32) -> Rule {
        let beta1 = 0.9;
        let beta2 = 0.999;
        let epsilon = 1e-8;
        let initial_accumulator = 0.0;
        match self {
            Self::Sgd => Rule::Sgd(Sgd { learning_rate }),
            Self::Momentum | Self::Nesterov => Rule::Momentum(Momentum {
                learning_rate,
                momentum: 0.9,
                nesterov: self == Self::Nesterov,
            }),
            Self::Adagrad => {
                Rule::Adagrad(Adagrad { learning_rate, epsilon: 1e-10, initial_accumulator })
            }
            Self::RowwiseAdagrad => Rule::RowwiseAdagrad(RowwiseAdagrad {
                learning_rate,
                epsilon: 1e-10,
                initial_accumulator,
            }),
            Self::RmsProp => {
                Rule::RmsProp(RmsProp { learning_rate, alpha: 0.99, epsilon, momentum: 0.0 })
            }
            Self::Adam => Rule::Adam(Adam { learning_rate, beta1, beta2, epsilon }),
            Self::AdamW => {
                Rule::AdamW(AdamW { learning_rate, beta1, beta2, epsilon, weight_decay: 0.01 })
            }
            Self::SparseAdam => {
                Rule::SparseAdam(SparseAdam { learning_rate, beta1, beta2, epsilon })
            }
            Self::Ftrl => Rule::Ftrl(Ftrl { learning_rate, beta: 1.0, l1: 0.0, l2: 0.0 }),
        }
    }
}

impl OptimizerOptions {
    /// Returns `spec` with these changes, without validating the values. Parameters that the
    /// optimizer does not have are ignored. Running statistics can only be frozen or unfrozen.
    ///
    /// # Errors
    /// Fails if an option of the schedule is missing or does not apply to it. The message names the
    /// option.
    pub fn apply(&self, mut spec: OptimizerSpec) -> Result<OptimizerSpec, String> {
        set(&mut spec.frozen, self.frozen);
        let Some(kind) = OptimizerKind::of(&spec.rule) else { return Ok(spec) };
        let mut decay = self.decay;
        if let Some(other) = self.optimizer.filter(|other| *other != kind) {
            let before = std::mem::take(decay_of(&mut spec));
            decay = decay.or_else(|| (before != 0.0).then_some(before));
            spec.rule = other.rule(spec.base_rate());
        }
        set(decay_of(&mut spec), decay);
        if let Some(rate) = self.lr {
            spec = spec.with_base_rate(rate);
        }
        match &mut spec.rule {
            Rule::Momentum(Momentum { momentum, .. }) | Rule::RmsProp(RmsProp { momentum, .. }) => {
                set(momentum, self.momentum);
            }
            Rule::Adagrad(Adagrad { initial_accumulator, .. })
            | Rule::RowwiseAdagrad(RowwiseAdagrad { initial_accumulator, .. }) => {
                set(initial_accumulator, self.initial_accumulator);
            }
            Rule::Ftrl(ftrl) => {
                set(&mut ftrl.beta, self.ftrl_beta);
                set(&mut ftrl.l1, self.ftrl_l1);
            }
            _ => {}
        }
        set(&mut spec.clip_row_norm, self.clip_row_norm);
        set(&mut spec.schedule.warm_up, self.warm_up);
        spec.schedule.then = self.lr_decay(spec.schedule.then, spec.base_rate())?;
        Ok(spec)
    }

    fn lr_decay(&self, current: LrDecay, rate: f32) -> Result<LrDecay, String> {
        let (was, mut factor, mut floor) = match current {
            LrDecay::Constant => (ScheduleKind::Constant, 0.1, 0.0),
            LrDecay::Step { factor, .. } => (ScheduleKind::Step, factor, 0.0),
            LrDecay::Cosine { floor, .. } => (ScheduleKind::Cosine, 0.1, floor),
        };
        let kind = self.lr_schedule.unwrap_or(was);
        let step = kind == ScheduleKind::Step;
        let cosine = kind == ScheduleKind::Cosine;
        for (name, is_set, is_used, by) in [
            ("lr_steps", self.lr_steps.is_some(), step || cosine, "step or cosine"),
            ("lr_factor", self.lr_factor.is_some(), step, "step"),
            ("lr_floor", self.lr_floor.is_some(), cosine, "cosine"),
        ] {
            if is_set && !is_used {
                let schedule = Setting::Named("lr_schedule");
                return Err(format!("{} requires {schedule} {by}", Setting::Named(name)));
            }
        }
        set(&mut factor, self.lr_factor);
        set(&mut floor, self.lr_floor.map(|fraction| (f64::from(rate) * fraction) as f32));
        let length = self.lr_steps.or_else(|| current.length().filter(|_| kind == was));
        let length = length.ok_or_else(|| {
            format!("{} is required for a step or cosine schedule", Setting::Named("lr_steps"))
        });
        Ok(match kind {
            ScheduleKind::Constant => LrDecay::Constant,
            ScheduleKind::Step => LrDecay::Step { every: length?, factor },
            ScheduleKind::Cosine => LrDecay::Cosine { steps: length?, floor },
        })
    }
}

/// Returns the field in which the optimizer of `spec` keeps its weight decay.
fn decay_of(spec: &mut OptimizerSpec) -> &mut f32 {
    match &mut spec.rule {
        Rule::AdamW(adam) => &mut adam.weight_decay,
        Rule::Ftrl(ftrl) => &mut ftrl.l2,
        _ => &mut spec.l2_decay,
    }
}

fn set<T>(setting: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *setting = value;
    }
}

#[cfg(feature = "cli")]
impl serde::Serialize for Length {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Accepts a number of steps, or text such as `"5epochs"`.
#[cfg(feature = "cli")]
impl<'de> serde::Deserialize<'de> for Length {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(serde::Deserialize)]
        #[serde(untagged, expecting = "expected a number of steps, or text such as \"5epochs\"")]
        enum Written {
            Steps(u64),
            Text(String),
        }
        match Written::deserialize(deserializer)? {
            Written::Steps(steps) => Ok(Length::Steps(steps)),
            Written::Text(text) => text.parse().map_err(serde::de::Error::custom),
        }
    }
}
