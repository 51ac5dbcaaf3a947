//! Reads the rank of this process from the variables of its launcher, and chooses its GPU.

use std::num::NonZeroU32;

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

/// The same within one machine. Slurm states its count in another form, and comes last.
const LOCAL_LAUNCHERS: [(&str, &str); 5] = [
    ("DOWNPOUR_LOCAL_WORKER", "DOWNPOUR_LOCAL_WORKERS"),
    ("LOCAL_RANK", "LOCAL_WORLD_SIZE"),
    ("OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_SIZE"),
    ("MV2_COMM_WORLD_LOCAL_RANK", "MV2_COMM_WORLD_LOCAL_SIZE"),
    ("MPI_LOCALRANKID", "MPI_LOCALNRANKS"),
];

/// The options with which Slurm shows each task only a part of the node's GPUs.
const SLURM_BINDINGS: [&str; 2] = ["SLURM_GPUS_PER_TASK", "SLURM_GPU_BIND"];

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

/// The place of this process among the workers on its machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalRank {
    /// The index, from 0. It is 0 without a launcher.
    pub index: u32,
    /// The number of workers on this machine, which is at least 1.
    pub count: u32,
    /// Whether a scheduler has divided the GPUs, so that this process sees only its part.
    has_own_gpus: bool,
}

impl LocalRank {
    /// Reads the variables of psctl, Spark, Ray, torchrun, MPI or Slurm.
    ///
    /// # Errors
    /// Fails if a variable that applies is not a number.
    pub fn from_env() -> Result<Self> {
        let has_own_gpus = variable("DOWNPOUR_OWN_GPUS").is_some_and(|text| text == "1");
        for (index_name, count_name) in LOCAL_LAUNCHERS {
            if let Some(index) = number(index_name)? {
                return Ok(Self::new(index, number(count_name)?, has_own_gpus));
            }
        }
        let index = number("SLURM_LOCALID")?.unwrap_or(0);
        let node = number("SLURM_NODEID")?.unwrap_or(0);
        let count = variable("SLURM_STEP_TASKS_PER_NODE").and_then(|list| tasks_on(&list, node));
        let is_bound = SLURM_BINDINGS.into_iter().any(|name| variable(name).is_some())
            || variable("SLURM_TRES_PER_TASK").is_some_and(|text| text.contains("gpu"));
        Ok(Self::new(index, count, has_own_gpus || is_bound))
    }

    fn new(index: u32, count: Option<u32>, has_own_gpus: bool) -> Self {
        Self { index, count: count.unwrap_or(0).max(index.saturating_add(1)), has_own_gpus }
    }

    /// Returns the index of this worker's GPU, among the `gpus` that it sees.
    #[must_use]
    pub fn gpu(self, gpus: NonZeroU32) -> u32 {
        self.index % gpus
    }

    /// Returns a warning if an earlier worker has the same GPU.
    #[must_use]
    pub fn gpu_warning(self, gpus: NonZeroU32) -> Option<String> {
        let gpu = self.gpu(gpus);
        let workers = self.count;
        let noun = if gpus.get() == 1 { "GPU" } else { "GPUs" };
        (gpu != self.index && !self.has_own_gpus).then(|| {
            format!(
                "this machine has {workers} workers and {gpus} {noun}, so this worker shares \
                 cuda:{gpu} and its memory with another; start one worker for each GPU"
            )
        })
    }
}

/// Returns the entry for a node from a list of Slurm, in which `2(x3),1` stands for 2, 2, 2, 1.
fn tasks_on(list: &str, mut node: u32) -> Option<u32> {
    for entry in list.split(',') {
        let (tasks, nodes) = entry.trim_end_matches(')').split_once("(x").unwrap_or((entry, "1"));
        match node.checked_sub(nodes.parse().ok()?) {
            Some(rest) => node = rest,
            None => return tasks.parse().ok(),
        }
    }
    None
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

fn number(name: &str) -> Result<Option<u32>> {
    let Some(text) = variable(name) else { return Ok(None) };
    let invalid = || format!("{name} must be a non-negative integer, got {text:?}");
    text.parse().ok().map(Some).with_context(invalid)
}

fn first_number(names: impl IntoIterator<Item = &'static str>) -> Result<Option<u32>> {
    names.into_iter().find_map(|name| number(name).transpose()).transpose()
}

/// Returns true if a scheduler or the user has given this process one of the machine's GPUs.
#[must_use]
pub fn is_gpu_assigned() -> bool {
    let is_gpu = |name: &str| name.strip_prefix("nvidia").is_some_and(|n| n.parse::<u32>().is_ok());
    let mut devices = std::fs::read_dir("/dev").into_iter().flatten().flatten();
    devices.any(|device| device.file_name().to_str().is_some_and(is_gpu))
        && assigns_gpu(|name| std::env::var(name).ok())
}

fn assigns_gpu(variable: impl Fn(&str) -> Option<String>) -> bool {
    match variable("CUDA_VISIBLE_DEVICES") {
        Some(list) => {
            list.starts_with(|first: char| first.is_ascii_digit() || "GM".contains(first))
        }
        // A pod has only the devices that it has asked for.
        None => variable("KUBERNETES_SERVICE_HOST").is_some(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpu_is_assigned_by_a_list_or_to_a_pod() {
        for (list, is_pod, expected) in [
            (None, false, false),
            (None, true, true),
            (Some("1,2"), false, true),
            (Some("GPU-8932f937"), false, true),
            (Some(""), true, false),
            (Some("-1"), true, false),
            (Some("NoDevFiles"), false, false),
        ] {
            let variable = |name: &str| match name {
                "CUDA_VISIBLE_DEVICES" => list.map(String::from),
                _ => is_pod.then(String::new),
            };
            assert_eq!(assigns_gpu(variable), expected, "{list:?}");
        }
    }
}
