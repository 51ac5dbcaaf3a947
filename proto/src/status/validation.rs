//! The state of a job's early stopping.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::v1;

/// The validations of a job on its current data. The workers store most fields as JSON.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Validation {
    /// Number of validations so far.
    pub validations: u64,
    /// The best score so far.
    pub best: Option<BestScore>,
    /// Number of validations since the last improvement that counted as a gain.
    pub without_improvement: u32,
    /// The multiplier of all learning rates, which plateaus lower.
    pub lr_scale: f64,
    /// Whether the run has stopped for lack of improvement.
    pub stopped_early: bool,
    /// The checkpoint of the model with the best score.
    pub best_checkpoint: Option<Checkpoint>,
}

/// The best validation score so far.
#[derive(Debug, Deserialize, Serialize)]
pub struct BestScore {
    /// Name of the metric.
    pub metric: String,
    /// The value of the metric.
    pub value: f64,
    /// The step of the validation.
    pub clock: u64,
    /// The epoch of the validation.
    pub epoch: u64,
}

/// The location and name of a checkpoint.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Checkpoint {
    /// URI of the location.
    pub uri: String,
    /// Name of the checkpoint.
    pub checkpoint: String,
}

impl Validation {
    /// Returns `None` until the first validation has finished.
    pub(super) fn new(view: &v1::TaskQueueView) -> Option<Self> {
        let validation = view.validation.as_ref()?;
        let best = validation.best.clone();
        Some(Self {
            stopped_early: validation.stopped,
            best_checkpoint: best
                .map(|best| Checkpoint { uri: best.uri, checkpoint: best.checkpoint }),
            ..serde_json::from_str(&validation.state).ok()?
        })
    }
}

impl fmt::Display for BestScore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:.5} at step {}", self.metric, self.value, self.clock)
    }
}

impl fmt::Display for Validation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { validations, without_improvement, .. } = self;
        write!(f, "validations: {validations}, the last {without_improvement} without a gain")?;
        if self.lr_scale != 1.0 {
            write!(f, "; learning rate x {}", self.lr_scale as f32)?;
        }
        if self.stopped_early {
            write!(f, "; stopped early")?;
        }
        if let Some(best) = &self.best {
            write!(f, "\nbest: {best}")?;
        }
        if let Some(Checkpoint { uri, checkpoint }) = &self.best_checkpoint {
            write!(f, "\nbest checkpoint: {checkpoint} in {uri}")?;
        }
        Ok(())
    }
}
