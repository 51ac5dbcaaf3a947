//! The pure domain logic of Downpour: no I/O, clocks, randomness or async.
//!
//! - Vocabulary: [`id`] (identifiers and log positions), [`spec`] (job and variable definitions),
//!   [`view`] (the state that coordinators publish).
//! - Placement: [`routing`] (key to shard), [`placement`] (shard to servers), [`rebalance`] (moves
//!   based on measured load).
//! - Synchronization: [`consistency`] (the modes), [`clocks`] (each worker's step count).
//! - Exactly-once semantics: [`cells`] (push deduplication), [`lineage`] (the LSNs in a shard's
//!   history), [`ledger`] (the task queue).
//! - Arithmetic that is bit-identical on every machine: [`mix`] (hashing), [`init`] (initial
//!   values), [`optimizer`] (updates), [`tensor_bytes`] (raw tensors read in place).
//! - Performance: [`instruction_set`] (SIMD dispatch), [`prefetch`] (memory prefetching),
//!   [`find_bytes`] (SIMD byte search).
//! - Simulation only: [`planted`] (planted bugs).

// Only `find_bytes`, `instruction_set` and `prefetch` may use unsafe code, and each explains why.
#![deny(unsafe_code)]
#![warn(missing_docs)]

pub mod cells;
pub mod checkpoint;
pub mod clocks;
pub mod consistency;
pub mod find_bytes;
pub mod id;
pub mod init;
pub mod instruction_set;
pub mod ledger;
pub mod lineage;
pub mod mix;
pub mod optimizer;
pub mod parameter;
pub mod placement;
pub mod planted;
pub mod prefetch;
pub mod rebalance;
pub mod routing;
pub mod row_format;
pub mod spec;
pub mod tensor_bytes;
pub mod turns;
pub mod view;
