//! Divides the memory of a node between its server and its workers.

use std::env;

use anyhow::ensure;
use downpour_core::model::storage::Storage;
use downpour_platform::memory_limit;

use crate::output::{bytes, plural};

const SERVER_BYTES_MIN: u64 = 128 << 20;
/// Importing PyTorch takes more than this.
const WORKER_BYTES_MIN: u64 = 256 << 20;

pub(super) fn parse(text: &str) -> Result<u64, &'static str> {
    let size =
        Storage::default().with([("max_bytes", text)]).ok().and_then(|parsed| parsed.max_bytes);
    size.filter(|&size| size >= SERVER_BYTES_MIN)
        .ok_or("expected a size from 128MiB, such as 20GiB")
}

/// Returns the server's limit in bytes, or 0 for none.
pub(super) fn for_server(requested: Option<u64>, workers: u16) -> anyhow::Result<u64> {
    let Some(total) = [memory_limit(), of_slurm()].into_iter().flatten().min() else {
        return Ok(requested.unwrap_or(0));
    };
    let left = total.saturating_sub(u64::from(workers) * WORKER_BYTES_MIN);
    let server = requested.unwrap_or_else(|| (total / 2).min(left).max(SERVER_BYTES_MIN));
    ensure!(
        server <= left,
        "this node has {} of memory, which is too little for a server of {} and {}; ask the \
         scheduler for more, or lower --server-memory or --workers",
        bytes(total),
        bytes(server),
        plural(workers, "worker")
    );
    Ok(server)
}

/// Not every site enforces an allocation with a cgroup.
fn of_slurm() -> Option<u64> {
    let number = |name| env::var(name).ok()?.parse::<u64>().ok().filter(|&number| number > 0);
    let of_cpus = || number("SLURM_MEM_PER_CPU")?.checked_mul(number("SLURM_CPUS_ON_NODE")?);
    number("SLURM_MEM_PER_NODE").or_else(of_cpus)?.checked_mul(1 << 20)
}
