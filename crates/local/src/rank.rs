//! Reads the rank of this process from the variables of its launcher.

use anyhow::{Context as _, Result};

/// The variables for the rank and the count. A launcher that can run under another comes first.
const LAUNCHERS: [(&str, &str); 8] = [
    ("DOWNPOUR_WORKER", "DOWNPOUR_WORKERS"),
    ("RANK", "WORLD_SIZE"),
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
    ("MV2_COMM_WORLD_RANK", "MV2_COMM_WORLD_SIZE"),
    ("PMI_RANK", "PMI_SIZE"),
    // A batch script has SLURM_NTASKS too, although it runs only once.
    ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS"),
    ("PET_NODE_RANK", "PET_NNODES"),
    ("JOB_COMPLETION_INDEX", "DOWNPOUR_WORKERS"),
];

/// The place of this process among those that a launcher has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rank {
    /// The index, from 0. It is 0 without a launcher.
    pub index: u32,
    /// The number of processes, if the launcher states it.
    pub count: Option<u32>,
}

impl Rank {
    /// Reads the variables of psctl, torchrun, MPI, Slurm, Kubeflow or a Kubernetes Job.
    ///
    /// # Errors
    /// Fails if the variable that applies is not a number.
    pub fn from_env() -> Result<Self> {
        let index = first_number(LAUNCHERS.map(|(index, _)| index))?.unwrap_or(0);
        Ok(Self { index, count: first_number(LAUNCHERS.map(|(_, count)| count))? })
    }
}

fn first_number(names: impl IntoIterator<Item = &'static str>) -> Result<Option<u32>> {
    for name in names {
        if let Some(text) = std::env::var(name).ok().filter(|text| !text.is_empty()) {
            let invalid = || format!("{name} must be a non-negative integer, got {text:?}");
            return text.parse().ok().map(Some).with_context(invalid);
        }
    }
    Ok(None)
}
