//! The options and the summary of validation during training.

use std::io::Write as _;
use std::num::NonZeroU32;

use anyhow::{Context as _, ensure};
use downpour::{BestScore, Plateau, Validation, ValidationSummary};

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
            reduces || self.plateau_floor.is_none(),
            Usage("--plateau-floor requires --plateau-patience or --plateau-factor".into())
        );
        ensure!(
            self.patience.is_none() || self.keep_best != Some(false),
            Usage("--patience always keeps the best model; remove --keep-best false".into())
        );
        let Some(every) = &self.eval_every else { return Ok(None) };
        required(&self.eval_data, "--eval-data (for --eval-every)")?;
        let monitor = self.monitor.as_deref().map(str::parse).transpose();
        let default = Plateau::default();
        let validation = Validation {
            every: every.parse().map_err(|error| Usage(format!("--eval-every: {error}")))?,
            monitor: monitor.map_err(|error| Usage(format!("--monitor: {error}")))?,
            min_delta: self.min_delta.unwrap_or(0.0),
            patience: self.patience.map(NonZeroU32::get),
            plateau: reduces.then(|| Plateau {
                factor: self.plateau_factor.unwrap_or(default.factor),
                patience: self.plateau_patience.unwrap_or(default.patience),
                floor: self.plateau_floor.unwrap_or(default.floor),
            }),
            keep_best: self.keeps_best(),
            data: String::new(),
            paths: None,
        };
        validation.check().map_err(|error| Usage(error.to_string()))?;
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
