//! Divides the memory of a node between its server and its workers.

use std::env;

use anyhow::ensure;
use downpour_local::SERVER_BYTES_MIN;
use downpour_platform::memory_limit;

use crate::output::{bytes, plural};

/// Importing PyTorch takes more than this.
const WORKER_BYTES_MIN: u64 = 256 << 20;

/// Returns the limit in bytes of one of the `servers` on this machine, if it is known.
pub(super) fn for_server(
    requested: Option<u64>,
    workers: u16,
    servers: u64,
) -> anyhow::Result<Option<u64>> {
    let Some(total) = [memory_limit(), of_slurm()].into_iter().flatten().min() else {
        return Ok(requested);
    };
    let left = total.saturating_sub(u64::from(workers) * WORKER_BYTES_MIN);
    let server = requested.unwrap_or_else(|| (total / 2 / servers).min(left).max(SERVER_BYTES_MIN));
    ensure!(
        server <= left,
        "this node has {} of memory, which is too little for a server of {} and {}; ask the \
         scheduler for more, or lower --server-memory or --workers. With --disk, a server needs \
         memory for only a part of its rows",
        bytes(total),
        bytes(server),
        plural(workers, "worker")
    );
    Ok(Some(server))
}

/// Not every site enforces an allocation with a cgroup.
fn of_slurm() -> Option<u64> {
    let number = |name| env::var(name).ok()?.parse::<u64>().ok().filter(|&number| number > 0);
    let of_cpus = || number("SLURM_MEM_PER_CPU")?.checked_mul(number("SLURM_CPUS_ON_NODE")?);
    number("SLURM_MEM_PER_NODE").or_else(of_cpus)?.checked_mul(1 << 20)
}
