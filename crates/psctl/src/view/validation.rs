//! The state of a job's early stopping.

use std::fmt;

use downpour_proto::v1;
use serde::{Deserialize, Serialize};

/// The validations of a job on its current data. The workers store most fields as JSON.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Validation {
    pub(crate) validations: u64,
    pub(crate) best: Option<BestScore>,
    pub(crate) without_improvement: u32,
    /// The multiplier of all learning rates, which plateaus lower.
    pub(crate) lr_scale: f64,
    pub(crate) stopped_early: bool,
    pub(crate) best_checkpoint: Option<Checkpoint>,
}

#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct BestScore {
    metric: String,
    value: f64,
    clock: u64,
    epoch: u64,
}

/// The location and name of a checkpoint.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Checkpoint {
    pub(crate) uri: String,
    pub(crate) checkpoint: String,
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
        write!(
            f,
            "validations: {validations}, the last {without_improvement} without improvement"
        )?;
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
