//! The control plane of Downpour.
//!
//! A change flows as follows: [`service`] decodes the request, [`command`] validates it, and
//! [`raft`] makes it durable on a majority and applies it to [`state`], which produces the
//! response. The driver then publishes the new [`state::Cluster`], and each [`service::watch`]
//! stream sends the difference to its watcher.
//!
//! Liveness is not replicated: [`liveness`] tracks heartbeats on the leader, and [`overseer`] turns
//! timeouts into commands and advances shard moves. [`balance`] plans placements and [`placer`]
//! commits them. [`scribe`] starts checkpoints and writes their manifests, and [`deleter`] deletes
//! old ones. [`server`] starts all of these from a [`config`].
//!
//! Model parameters and gradients never pass through this crate.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod balance;
mod beside;
pub mod command;
pub mod config;
pub mod deleter;
#[cfg(downpour_sim)]
pub mod inspect;
pub mod liveness;
pub mod metrics;
pub mod overseer;
pub mod placer;
pub mod raft;
pub mod rescue;
pub mod room;
pub mod scribe;
pub mod server;
pub mod service;
pub mod state;

pub use config::Config;
pub use server::run;
