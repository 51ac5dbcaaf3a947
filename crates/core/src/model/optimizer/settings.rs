//! Reads, changes and describes the individual settings of an optimizer.

use std::fmt;

use super::{LrDecay, OptimizerKind, OptimizerSpec, Rule};

impl Rule {
    /// Returns the base learning rate, which running statistics do not have.
    fn rate_mut(&mut self) -> Option<&mut f32> {
        Some(match self {
            Rule::Sgd(rule) => &mut rule.learning_rate,
            Rule::Momentum(rule) => &mut rule.learning_rate,
            Rule::Adagrad(rule) => &mut rule.learning_rate,
            Rule::RowwiseAdagrad(rule) => &mut rule.learning_rate,
            Rule::RmsProp(rule) => &mut rule.learning_rate,
            Rule::Adam(rule) => &mut rule.learning_rate,
            Rule::AdamW(rule) => &mut rule.learning_rate,
            Rule::SparseAdam(rule) => &mut rule.learning_rate,
            Rule::Ftrl(rule) => &mut rule.learning_rate,
            Rule::Average(_) | Rule::Merge(_) | Rule::Count(_) | Rule::Latest(_) => return None,
        })
    }
}

impl OptimizerSpec {
    /// Returns the learning rate before the schedule and any scaling.
    #[must_use]
    pub fn base_rate(mut self) -> f32 {
        self.rule.rate_mut().map_or(0.0, |rate| *rate)
    }

    /// Sets the base learning rate. The final rate of a cosine schedule changes in proportion.
    /// Running statistics are returned unchanged.
    #[must_use]
    pub fn with_base_rate(mut self, rate: f32) -> Self {
        let Some(base) = self.rule.rate_mut() else { return self };
        let before = std::mem::replace(base, rate);
        if let LrDecay::Cosine { floor, .. } = &mut self.schedule.then
            && before != 0.0
        {
            *floor = (f64::from(*floor) * f64::from(rate) / f64::from(before)) as f32;
        }
        self
    }

    /// Returns true if the optimizer state of `self` is also valid for `other`.
    #[must_use]
    pub fn shares_state_with(&self, other: &Self) -> bool {
        std::mem::discriminant(&self.rule) == std::mem::discriminant(&other.rule)
            && self.slots() == other.slots()
    }

    /// Applies the settings in which the declaration `new` differs from `old`, and keeps the
    /// others. If they do not fit together, returns `new`.
    #[must_use]
    pub fn merged(self, old: &Self, new: &Self) -> Self {
        fn pick<T: PartialEq>(current: T, old: T, new: T) -> T {
            if old == new { current } else { new }
        }
        let mut merged = Self {
            clip_row_norm: pick(self.clip_row_norm, old.clip_row_norm, new.clip_row_norm),
            l2_decay: pick(self.l2_decay, old.l2_decay, new.l2_decay),
            projection: pick(self.projection, old.projection, new.projection),
            frozen: pick(self.frozen, old.frozen, new.frozen),
            ..self
        };
        // A learning rate suits only the rule that it was chosen for.
        let rate = match old.shares_state_with(new) {
            true => pick(self.base_rate(), old.base_rate(), new.base_rate()),
            false => new.base_rate(),
        };
        let old = old.with_base_rate(new.base_rate());
        merged = merged.with_base_rate(rate);
        if old.rule != new.rule {
            merged.rule = new.with_base_rate(rate).rule;
            if !self.shares_state_with(new) {
                merged = Self {
                    rule: new.rule,
                    l2_decay: new.l2_decay,
                    ..merged.with_base_rate(new.base_rate())
                };
            }
        }
        // Scaling the final rate of `old` may have rounded it differently.
        let same_floor = match (old.schedule.then, new.schedule.then) {
            (LrDecay::Cosine { floor: a, .. }, LrDecay::Cosine { floor: b, .. }) => {
                (a - b).abs() <= b * 1e-6
            }
            _ => true,
        };
        if !old.schedule.has_same_course(&new.schedule) || !same_floor {
            merged.schedule = new.with_base_rate(merged.base_rate()).schedule;
        }
        if merged.validate().is_ok() { merged } else { *new }
    }

    /// Describes how `new` differs from `self`, with one entry such as `lr 0.05 → 0.01` per
    /// setting.
    #[must_use]
    pub fn changes(&self, new: &Self) -> Vec<String> {
        let old = self.settings();
        let changed = new.settings().into_iter().filter_map(|(name, value)| {
            let (_, was) = old.iter().find(|(other, was)| *other == name && *was != value)?;
            Some(format!("{name} {was} → {value}"))
        });
        changed.collect()
    }

    /// Returns the name and value of every setting, starting with the optimizer and its rate.
    fn settings(&self) -> Vec<(&'static str, String)> {
        let Self { rule, schedule, clip_row_norm, l2_decay, projection, frozen } = self;
        macro_rules! rules {
            ($($name:literal => $rule:ident { $($field:ident),* })*) => {
                match rule {
                    $(Rule::$rule(super::$rule { $($field,)* .. }) => {
                        ($name, vec![$((stringify!($field), $field.to_string())),*])
                    })*
                }
            };
        }
        let (name, parameters) = rules! {
            "sgd" => Sgd {}
            "momentum" => Momentum { momentum, nesterov }
            "adagrad" => Adagrad { epsilon, initial_accumulator }
            "rowwise_adagrad" => RowwiseAdagrad { epsilon, initial_accumulator }
            "rms_prop" => RmsProp { alpha, epsilon, momentum }
            "adam" => Adam { beta1, beta2, epsilon }
            "adam_w" => AdamW { beta1, beta2, epsilon, weight_decay }
            "sparse_adam" => SparseAdam { beta1, beta2, epsilon }
            "ftrl" => Ftrl { beta, l1, l2 }
            "average" => Average { momentum }
            "merge" => Merge { rule }
            "count" => Count {}
            "latest" => Latest {}
        };
        let mut settings = vec![("optimizer", name.into())];
        settings.extend(self.is_trainable().then(|| ("lr", self.base_rate().to_string())));
        settings.extend(parameters);
        settings.extend([
            ("warm-up", schedule.warm_up.to_string()),
            ("schedule", schedule.then.to_string()),
            ("clip_row_norm", clip_row_norm.map_or("none".into(), |norm| norm.to_string())),
            ("decay", l2_decay.to_string()),
            ("projection", projection.map_or("none".into(), |rule| rule.to_string())),
            ("frozen", if *frozen { "yes" } else { "no" }.into()),
        ]);
        settings
    }
}

/// Formats the optimizer with its rate and the settings that are not defaults, such as
/// `adam(lr 0.001, warm-up 100 steps)`.
impl fmt::Display for OptimizerSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plain = OptimizerKind::of(&self.rule).map_or(self.rule, |kind| kind.rule(0.0));
        let settings = self.settings();
        let defaults = Self::new(plain).settings();
        write!(f, "{}({} {}", settings[0].1, settings[1].0, settings[1].1)?;
        for setting @ (name, value) in &settings[2..] {
            if !defaults.contains(setting) || (*name == "nesterov" && value == "true") {
                write!(f, ", {name} {value}")?;
            }
        }
        f.write_str(")")
    }
}
