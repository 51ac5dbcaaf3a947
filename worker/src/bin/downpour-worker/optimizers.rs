//! Builds optimizer specs from the tables `[sparse]`, `[dense]` and `[variables]`.

use std::collections::BTreeMap;

use anyhow::ensure;
use downpour::{Job, OptimizerSpec};
use downpour_core::model::optimizer::{OptimizerKind, OptimizerOptions};
use downpour_core::model::pattern;

use crate::config::{Config, Usage};

/// A setting for the variables that match a pattern.
struct Override<'a> {
    key: &'static str,
    pattern: &'a str,
    /// The learning rate, or `None` to freeze the variables.
    rate: Option<f32>,
}

impl Override<'_> {
    fn apply(&self, spec: OptimizerSpec) -> OptimizerSpec {
        self.rate.map_or(OptimizerSpec { frozen: true, ..spec }, |rate| spec.with_base_rate(rate))
    }
}

impl Config {
    fn overrides(&self) -> impl Iterator<Item = Override<'_>> {
        let rates = self.variables.lr.iter();
        let rates = rates.map(|(pattern, &rate)| Override {
            key: "variables.lr",
            pattern,
            rate: Some(rate),
        });
        let frozen = self.variables.freeze.iter().flatten();
        rates.chain(frozen.map(|pattern| Override { key: "variables.freeze", pattern, rate: None }))
    }

    /// Checks `[variables]` against the model's variables, and that training would change at least
    /// one of them.
    pub(crate) fn check_overrides(
        &self,
        mut variables: BTreeMap<String, OptimizerSpec>,
    ) -> anyhow::Result<()> {
        for name in variables.keys() {
            // The keys of a table have no order, so neither pattern could take precedence.
            let patterns = self.variables.lr.keys().filter(|one| pattern::matches(one, name));
            let problem = format!("`variables.lr`: several patterns match {name:?}; keep only one");
            ensure!(patterns.count() <= 1, Usage(problem));
        }
        for one in self.overrides() {
            let usage = |problem| Usage(format!("`{}`: {problem}", one.key));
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
        let job = self.name.as_deref().unwrap_or_default();
        let problem = downpour::engine::why_untrainable(job, variables.into_values());
        problem.map_or(Ok(()), |problem| Err(Usage(problem).into()))
    }

    /// Applies `[variables]` to the variables that this worker has defined.
    pub(crate) fn declare_overrides(&self, job: &Job) -> anyhow::Result<()> {
        for one in self.overrides() {
            job.declare_optimizer(one.pattern, |spec| one.apply(spec))?;
        }
        Ok(())
    }

    pub(crate) fn sparse_optimizer(&self) -> anyhow::Result<OptimizerSpec> {
        optimizer("sparse", &self.sparse, OptimizerKind::Adagrad, 0.05)
    }

    pub(crate) fn dense_optimizer(&self) -> anyhow::Result<OptimizerSpec> {
        optimizer("dense", &self.dense, OptimizerKind::Adam, 1e-3)
    }

    /// Returns true if the tables use FTRL with L1 regularization, which keeps weights at zero
    /// until there is enough evidence.
    pub(crate) fn keeps_rows_at_zero(&self) -> bool {
        self.sparse.optimizer == Some(OptimizerKind::Ftrl)
            && self.sparse.ftrl_l1.is_some_and(|l1| l1 > 0.0)
    }
}

fn optimizer(
    table: &str,
    options: &OptimizerOptions,
    default_kind: OptimizerKind,
    default_rate: f32,
) -> anyhow::Result<OptimizerSpec> {
    use OptimizerKind::{Adagrad, Ftrl, Momentum, Nesterov, RmsProp, RowwiseAdagrad};
    let kind = options.optimizer.unwrap_or(default_kind);
    let has_momentum = matches!(kind, Momentum | Nesterov | RmsProp);
    let has_accumulator = matches!(kind, Adagrad | RowwiseAdagrad);
    for (key, value, is_used) in [
        ("momentum", options.momentum, has_momentum),
        ("initial_accumulator", options.initial_accumulator, has_accumulator),
        ("ftrl_beta", options.ftrl_beta, kind == Ftrl),
        ("ftrl_l1", options.ftrl_l1, kind == Ftrl),
    ] {
        let problem =
            format!("[{table}]: `{key}` does not apply to this optimizer; change `optimizer`");
        ensure!(value.is_none() || is_used, Usage(problem));
    }
    let spec = OptimizerSpec::new(kind.rule(default_rate));
    Ok(options.apply(spec).map_err(|problem| Usage(format!("[{table}]: {problem}")))?)
}

#[cfg(test)]
mod tests {
    use downpour::{Ftrl, Momentum, Sgd};

    use super::*;
    use crate::flags::tests::load;

    #[test]
    fn tables_build_the_matching_optimizers() {
        let schedule = "warm_up = 10\nlr_schedule = 'cosine'\nlr_steps = 100\nlr_floor = 0.5";
        let file = format!(
            "[sparse]\noptimizer = 'ftrl'\nftrl_l1 = 0.5\ndecay = 0.25\nclip_row_norm = 2\n\
             {schedule}\n[dense]\noptimizer = 'nesterov'\nlr = 0.1\n{schedule}"
        );
        let config = load(&file, "").unwrap();
        let sparse =
            Ftrl::lr(0.05).l1(0.5).l2(0.25).clip_row_norm(2.0).warm_up(10).cosine(100, 0.025);
        assert_eq!(config.sparse_optimizer().unwrap(), sparse.into());
        let dense = Momentum::lr(0.1).nesterov(true).warm_up(10).cosine(100, 0.05);
        assert_eq!(config.dense_optimizer().unwrap(), dense.into());
    }

    #[test]
    fn missing_or_unused_key_is_rejected() {
        for (keys, start) in [
            ("dense.momentum=0.5", "[dense]: `momentum` does not apply"),
            ("sparse.ftrl_l1=1", "[sparse]: `ftrl_l1` does not apply"),
            ("dense.lr_schedule=step", "[dense]: `lr_steps` is required"),
            ("sparse.lr_steps=5", "[sparse]: `lr_steps` requires"),
            ("sparse.lr_factor=0.5", "[sparse]: `lr_factor` requires"),
            ("sparse.lr_floor=0.5", "[sparse]: `lr_floor` requires"),
            ("sparse.lr_schedule=step sparse.lr_floor=0.5", "[sparse]: `lr_floor` requires"),
        ] {
            let error = load("", &format!("--set {keys}")).err().unwrap();
            assert!(error.starts_with(start), "{error}");
        }
    }

    #[test]
    fn two_rates_for_one_variable_are_rejected() {
        let config = load("[variables.lr]\nitem = 0.1\n'i*' = 0.2", "").unwrap();
        let variables = BTreeMap::from([("item".to_owned(), Sgd::lr(1.0).into())]);
        let error = config.check_overrides(variables).unwrap_err().to_string();
        assert!(error.contains("several patterns match \"item\""), "{error}");
    }
}
