//! Clients that a benchmark worker uses to reach the parameters, on a cluster or on the baseline
//! server.

mod cluster;

pub(crate) use cluster::Cluster;

use downpour_client::SharedFloats;

use crate::bench::protocol::{Command, Inbox};

/// Operations of the sparse workload. Every call blocks until it completes.
pub trait SparsePeer: Worker {
    /// Returns the key under which row `id` is stored.
    fn key(&self, id: u32) -> u64;

    /// Returns true if rows exist only after their first push.
    fn starts_empty(&self) -> bool;

    /// Replaces the contents of `keys` with the unique keys of `ids`, in this peer's preferred
    /// order.
    fn unique(&mut self, ids: &[u32], keys: &mut Vec<u64>);

    /// Reads the rows for `keys`, which must be unique.
    fn pull(&mut self, keys: &[u64], rows: &mut [f32]) -> anyhow::Result<()>;

    /// Pushes one gradient row per unique key and waits for the acknowledgment.
    fn push(&mut self, keys: &[u64], gradients: &SharedFloats) -> anyhow::Result<()>;
}

/// Operations of the dense workload. Every call blocks until it completes.
pub trait DensePeer: Worker {
    /// Reads the tensor. The returned slice is either `buffer` or the peer's own cache.
    fn pull<'a>(&'a mut self, buffer: &'a mut [f32]) -> anyhow::Result<&'a [f32]>;

    /// Pushes a gradient for the entire tensor and waits for the acknowledgment.
    fn push(&mut self, gradient: &SharedFloats) -> anyhow::Result<()>;
}

/// Operations common to sparse and dense peers.
pub trait Worker {
    /// Waits for the next command while the peer's background tasks keep running. Returns `None`
    /// once stdin is closed.
    fn next_command(&mut self, inbox: &mut Inbox) -> anyhow::Result<Option<Command>>;

    /// Deletes anything this worker created on the servers.
    fn clean_up(&mut self) -> anyhow::Result<()>;
}
