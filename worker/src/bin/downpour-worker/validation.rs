//! The options and the summary of validation during training.

use std::io::Write as _;
use std::num::NonZeroU32;

use anyhow::{Context as _, ensure};
use downpour::engine::options::ValidationOptions;
use downpour::{BestScore, Validation, ValidationSummary};

use crate::options::{Options, Usage, required};

impl Options {
    /// Returns the validation options, or `None` if the model is not validated.
    pub(crate) fn validation(&self) -> anyhow::Result<Option<Validation>> {
        let reduces = self.plateau_patience.is_some() || self.plateau_factor.is_some();
        for (is_set, flag) in [
            (self.patience.is_some(), "--patience"),
            (self.eval_data.is_some(), "--eval-data"),
            (self.monitor.is_some(), "--monitor"),
            (self.min_delta.is_some(), "--min-delta"),
            (self.keep_best == Some(true), "--keep-best"),
            (reduces, "--plateau-patience and --plateau-factor"),
        ] {
            if is_set {
                required(&self.eval_every, &format!("--eval-every (for {flag})"))?;
            }
        }
        ensure!(
            self.patience.is_none() || self.keep_best != Some(false),
            Usage("--patience always keeps the best model; remove --keep-best false".into())
        );
        let default = ValidationOptions::default();
        let options = ValidationOptions {
            every: self.eval_every.clone().unwrap_or(default.every),
            monitor: self.monitor.clone(),
            min_delta: self.min_delta.unwrap_or(default.min_delta),
            patience: self.patience.map(NonZeroU32::get),
            keep_best: self.keep_best.unwrap_or(default.keep_best),
            plateau_factor: self.plateau_factor,
            plateau_patience: self.plateau_patience,
            plateau_floor: self.plateau_floor,
        };
        let validation = options.validation().map_err(Usage::from)?;
        if self.eval_every.is_none() {
            return Ok(None);
        }
        required(&self.eval_data, "--eval-data (for --eval-every)")?;
        Ok(Some(validation))
    }

    pub(crate) fn keeps_best(&self) -> bool {
        self.keep_best == Some(true) || self.patience.is_some()
    }
}

/// Prints the best score and where its model is.
pub(crate) fn print_summary(summary: &ValidationSummary) -> anyhow::Result<()> {
    let Some(BestScore { monitor, value, clock, .. }) = &summary.best else { return Ok(()) };
    let stopped = if summary.stopped_early { "stopped early; " } else { "" };
    let model = match &summary.checkpoint {
        Some((name, uri)) => format!("that model is checkpoint {name} in {uri}"),
        None => "the job holds the last model; use --keep-best to keep the best one".into(),
    };
    let metric = &monitor.metric;
    writeln!(std::io::stderr(), "{stopped}best {metric} {value:.5} at step {clock}; {model}")
        .context("cannot write to stderr")
}
