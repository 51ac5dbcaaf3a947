//! The pure domain logic of Downpour: no I/O, clocks, randomness or async.
//!
//! The crate has four layers. Each imports only those listed before it:
//!
//! 1. [`simd`]: instruction set dispatch, memory prefetching and byte search.
//! 2. [`model`]: job and variable definitions, initial values, optimizers and row formats. The
//!    arithmetic is bit-identical on every machine.
//! 3. [`protocol`]: push deduplication, shard lineage, worker clocks, consistency modes and the
//!    task queue.
//! 4. [`cluster`]: the views that coordinators publish, checkpoint requests, shard placement and
//!    rebalancing.
//!
//! The layers share [`id`] (identifiers and log positions), [`hash`], [`routing`] (key to shard)
//! and [`sim_bugs`] (the planted bugs of the simulation). [`setting`] words the fixes in the
//! messages of all libraries, and [`softmax`] turns the logits of classes into probabilities.

// Only `find_bytes`, `instruction_set` and `prefetch` may use unsafe code, and each explains why.
#![deny(unsafe_code)]
#![warn(missing_docs)]

pub mod cluster;
pub mod hash;
pub mod id;
pub mod model;
pub mod protocol;
pub mod routing;
pub mod setting;
pub mod sim_bugs;
pub mod simd;
pub mod softmax;
