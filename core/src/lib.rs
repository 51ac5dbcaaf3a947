//! The pure domain logic of Downpour: no I/O, clocks, randomness or async.
//!
//! - Vocabulary: [`id`] (identifiers and log positions), [`model::spec`] (job and variable
//!   definitions), [`cluster::view`] (the state that coordinators publish).
//! - Placement: [`routing`] (key to shard), [`cluster::placement`] (shard to servers),
//!   [`cluster::rebalance`] (moves based on measured load).
//! - Synchronization: [`protocol::consistency`] (the modes), [`protocol::clocks`] (each worker's
//!   step count).
//! - Exactly-once semantics: [`protocol::dedup`] (push deduplication), [`protocol::lineage`] (the
//!   LSNs in a shard's history), [`protocol::task_queue`] (the task queue).
//! - Arithmetic that is bit-identical on every machine: [`hash`] (hashing), [`model::init`]
//!   (initial values), [`model::optimizer`] (updates), [`model::tensor_bytes`] (raw tensors read in
//!   place).
//! - Performance: [`simd::instruction_set`] (SIMD dispatch), [`simd::prefetch`] (memory
//!   prefetching), [`simd::find_bytes`] (SIMD byte search).
//! - Simulation only: [`sim_bugs`] (planted bugs).

// Only `find_bytes`, `instruction_set` and `prefetch` may use unsafe code, and each explains why.
#![deny(unsafe_code)]
#![warn(missing_docs)]

pub mod cluster;
pub mod hash;
pub mod id;
pub mod model;
pub mod protocol;
pub mod routing;
pub mod sim_bugs;
pub mod simd;
