//! The property that leads from a job and its checkpoints to their MLflow run.

use downpour_model::properties::{Property, PropertyMap};
use serde::{Deserialize, Serialize};

/// The property of a job that is tracked.
pub static RUN_LINK: Property<RunLink> = Property::json("mlflow");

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
    /// Returns the link in the properties of a job or checkpoint. One that cannot be read is
    /// ignored, so that a worker replaces it.
    pub fn of(properties: &impl PropertyMap) -> Option<Self> {
        RUN_LINK.get(properties).ok().flatten()
    }
}
