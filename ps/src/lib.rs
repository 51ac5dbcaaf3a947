//! Downpour's parameter server, which stores model shards, applies pushes and serves pulls.
//!
//! **Push.** `rpc` receives the request over gRPC or plain TCP, and `rpc::push` hands each
//! part to a [`shard::Shard`]. The shard validates it and appends a self-contained
//! [`storage::record::Record`], which [`shard::state::ShardState`] applies to the rows of a `table`
//! or the blocks of a `dense` variable. A replication stream sends the record to the backups, whose
//! `replica` service applies it. Their responses advance the commit LSN, and the push is
//! acknowledged.
//!
//! **Failover.** `membership` sees the new primary epoch on its watch and passes the view to the
//! shard. `promote` runs the steps that [`shard::Promotion`] requests (fence, catch up), and the
//! shard starts serving.
//!
//! **Snapshot.** [`shard::Shard::open_snapshot`] copies the metadata, and
//! [`shard::Shard::read_snapshot`] returns the rest in chunks while pushes continue
//! ([`storage::snapshot`]). [`shard::snapshot_loader::Loader`] rebuilds the state from them.
//!
//! **Adding a replica.** The coordinator names a learner. The primary sends it a snapshot and then
//! the log. The state machine decides when to propose the learner for the in-sync set
//! ([`shard::Proposal`]).
//!
//! **Rows on disk.** `cache` spills rows to the [`storage::disk`] when memory is short, and `gate`
//! fetches those of a request before the shard sees it. `damage` retires a replica that cannot read
//! a row back.
//!
//! All decisions are made in [`shard`] and [`shard::state`], which use no clock, network or async
//! code. The coordinator decides placement; nothing in this crate chooses a primary.

#![deny(unsafe_code)]
#![warn(missing_docs)]

// The simulation replaces the sockets that this module binds.
#[cfg(not(feature = "sim"))]
pub mod cli;
mod config;
#[cfg(debug_assertions)]
#[doc(hidden)]
pub mod fuzzing;
pub mod host;
mod metrics;
mod pacing;
mod rpc;
mod server;
pub mod shard;
pub mod storage;
#[cfg(any(test, debug_assertions))]
mod test_support;
mod throttle;

pub use config::Config;
pub use server::{run, run_on};
pub use storage::allocator::Allocator;
