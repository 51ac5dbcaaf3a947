//! Builds optimizer specs from command-line options.

use std::collections::BTreeMap;

use downpour::{Job, OptimizerSpec};
use downpour_core::model::optimizer::OptimizerOptions;
pub(crate) use downpour_core::model::optimizer::{
    OptimizerKind as Optimizer, ScheduleKind as LrSchedule,
};
use downpour_core::model::pattern;

use crate::options::{Options, Usage};

/// A setting for the variables that match a pattern.
struct Override<'a> {
    flag: &'static str,
    pattern: &'a str,
    /// The learning rate, or `None` to freeze the variables.
    rate: Option<f32>,
}

impl Override<'_> {
    fn apply(&self, spec: OptimizerSpec) -> OptimizerSpec {
        self.rate.map_or(OptimizerSpec { frozen: true, ..spec }, |rate| spec.with_base_rate(rate))
    }
}

impl Options {
    fn overrides(&self) -> anyhow::Result<Vec<Override<'_>>> {
        let mut overrides = Vec::new();
        for text in self.lr.iter().flatten() {
            let parsed =
                text.split_once('=').and_then(|(name, rate)| Some((name, rate.parse().ok()?)));
            let (pattern, rate) = parsed.ok_or_else(|| {
                Usage(format!(
                    "--lr {text}: expected NAME=RATE, such as item=0.01; use --lr-table and \
                     --lr-dense for all variables"
                ))
            })?;
            overrides.push(Override { flag: "--lr", pattern, rate: Some(rate) });
        }
        let frozen = self.freeze.iter().flatten();
        overrides.extend(frozen.map(|pattern| Override { flag: "--freeze", pattern, rate: None }));
        Ok(overrides)
    }

    /// Checks `--lr` and `--freeze` against the model's variables, and that training would change
    /// at least one of them.
    pub(crate) fn check_overrides(
        &self,
        mut variables: BTreeMap<String, OptimizerSpec>,
    ) -> anyhow::Result<()> {
        for one in self.overrides()? {
            let usage = |problem| Usage(format!("{}: {problem}", one.flag));
            pattern::require_match(one.pattern, variables.keys().map(String::as_str))
                .map_err(usage)?;
            for (name, spec) in
                variables.iter_mut().filter(|variable| pattern::matches(one.pattern, variable.0))
            {
                *spec = one.apply(*spec);
                spec.validate()
                    .map_err(|invalid| usage(format!("variable {name:?}: {invalid}")))?;
            }
        }
        let job = self.job.as_deref().unwrap_or_default();
        let problem = downpour::engine::why_untrainable(job, variables.into_values());
        problem.map_or(Ok(()), |problem| Err(Usage(problem).into()))
    }

    /// Applies `--lr` and `--freeze` to the variables that this worker has defined.
    pub(crate) fn declare_overrides(&self, job: &Job) -> anyhow::Result<()> {
        for one in self.overrides()? {
            job.declare_optimizer(one.pattern, |spec| one.apply(spec))?;
        }
        Ok(())
    }

    pub(crate) fn table_optimizer(&self) -> anyhow::Result<OptimizerSpec> {
        let optimizer = self.optimizer_table.unwrap_or(Optimizer::Adagrad);
        let spec = self.optimizer(optimizer, self.lr_table.unwrap_or(0.05), self.decay_table)?;
        Ok(OptimizerSpec { clip_row_norm: self.clip_row_norm, ..spec })
    }

    /// Returns true if the tables use FTRL with L1 regularization, which keeps weights at zero
    /// until there is enough evidence.
    pub(crate) fn has_sparse_tables(&self) -> bool {
        self.optimizer_table == Some(Optimizer::Ftrl) && self.ftrl_l1.is_some_and(|l1| l1 > 0.0)
    }

    pub(crate) fn dense_optimizer(&self) -> anyhow::Result<OptimizerSpec> {
        let optimizer = self.optimizer_dense.unwrap_or(Optimizer::Adam);
        self.optimizer(optimizer, self.lr_dense.unwrap_or(1e-3), self.decay_dense)
    }

    fn optimizer(
        &self,
        optimizer: Optimizer,
        rate: f32,
        decay: Option<f32>,
    ) -> anyhow::Result<OptimizerSpec> {
        let options = OptimizerOptions {
            initial_accumulator: self.initial_accumulator,
            momentum: self.momentum,
            decay,
            ftrl_beta: self.ftrl_beta,
            ftrl_l1: self.ftrl_l1,
            warm_up: self.warm_up,
            lr_schedule: self.lr_schedule,
            lr_steps: self.lr_steps,
            lr_factor: self.lr_factor,
            lr_floor: self.lr_floor,
            ..OptimizerOptions::default()
        };
        Ok(options.apply(OptimizerSpec::new(optimizer.rule(rate))).map_err(Usage)?)
    }
}

#[cfg(test)]
mod tests {
    use downpour::{Ftrl, Momentum};
    use downpour_core::setting::set_wording;

    use super::*;

    #[test]
    fn flags_build_the_matching_optimizer() {
        let options = Options {
            optimizer_table: Some(Optimizer::Ftrl),
            ftrl_l1: Some(0.5),
            decay_table: Some(0.25),
            clip_row_norm: Some(2.0),
            optimizer_dense: Some(Optimizer::Nesterov),
            lr_dense: Some(0.1),
            warm_up: Some(10.into()),
            lr_schedule: Some(LrSchedule::Cosine),
            lr_steps: Some(100.into()),
            lr_floor: Some(0.5),
            ..Options::default()
        };
        let table = options.table_optimizer().unwrap();
        let ftrl: OptimizerSpec = Ftrl::lr(0.05)
            .l1(0.5)
            .l2(0.25)
            .clip_row_norm(2.0)
            .warm_up(10)
            .cosine(100, 0.025)
            .into();
        assert_eq!(table, ftrl);
        let dense = Momentum::lr(0.1).nesterov(true).warm_up(10).cosine(100, 0.05);
        assert_eq!(options.dense_optimizer().unwrap(), dense.into());
    }

    #[test]
    fn schedule_without_lr_steps_is_rejected() {
        set_wording(crate::wording::flag);
        let options = Options { lr_schedule: Some(LrSchedule::Step), ..Options::default() };
        assert!(options.dense_optimizer().unwrap_err().to_string().contains("--lr-steps"));
    }

    #[test]
    fn flags_unused_by_the_schedule_are_rejected() {
        set_wording(crate::wording::flag);
        let plain = Options::default;
        for (options, flag) in [
            (Options { lr_steps: Some(5.into()), ..plain() }, "--lr-steps"),
            (Options { lr_factor: Some(0.5), ..plain() }, "--lr-factor"),
            (Options { lr_floor: Some(0.5), ..plain() }, "--lr-floor"),
            (
                Options { lr_schedule: Some(LrSchedule::Step), lr_floor: Some(0.5), ..plain() },
                "--lr-floor",
            ),
        ] {
            let error = options.table_optimizer().unwrap_err().to_string();
            assert!(error.starts_with(flag), "{error}");
        }
    }
}
