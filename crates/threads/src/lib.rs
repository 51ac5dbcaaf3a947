//! The cores that a process may use, and the pools of threads that are sized by them.
//!
//! | Module | Contents |
//! |---|---|
//! | `cores` | The number of cores of a process, and a worker's share of them |
//! | `pool` | Threads that help a caller with a list of items |
//!
//! The number of threads never changes a result.

#![deny(unsafe_code)]

mod cores;
mod pool;

pub use cores::{check_cores, cores, worker_cores};
pub use pool::Pool;

/// The most threads of one kind. Beyond that, they would mostly wait for memory.
const THREADS_MAX: usize = 8;

/// Decodes, encodes and deduplicates the batches that will be trained later.
pub static DECODING: Pool = Pool::new("downpour-decode", pool_threads);

/// Works on the rows and gradients of open steps, which must not queue behind later batches.
pub static COPYING: Pool = Pool::new("downpour-copy", pool_threads);

/// With fewer than four cores, the model, the reader and the network already occupy them all.
fn pool_threads() -> usize {
    (worker_cores() / 2).clamp(1, THREADS_MAX)
}

/// Returns the number of threads that serve a worker's connections.
#[must_use]
pub fn network_threads() -> usize {
    (worker_cores() / 4).clamp(1, THREADS_MAX)
}
