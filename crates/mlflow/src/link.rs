//! The label that leads from a job and its checkpoints to their MLflow run.

use downpour_model::labels::{Label, LabelMap};
use serde::{Deserialize, Serialize};

/// The label of a job that is tracked.
pub static RUN_LINK: Label<RunLink> = Label::json("mlflow");

/// Identifies the MLflow run of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunLink {
    /// A random key, which the run has as a tag. Unlike the run's ID, it exists while the server is
    /// down, so every checkpoint leads to the run.
    pub key: String,
    /// The ID of the run, once a worker has found or created it.
    pub run: Option<String>,
}

impl RunLink {
    /// Returns the link in the labels of a job or checkpoint. One that cannot be read is ignored,
    /// so that a worker replaces it.
    pub fn of(labels: &impl LabelMap) -> Option<Self> {
        RUN_LINK.get(labels).ok().flatten()
    }
}
