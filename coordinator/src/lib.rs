//! The control plane of Downpour.
//!
//! A change flows as follows: [`service`] decodes the request, [`state::command`] validates it, and
//! [`raft`] makes it durable on a majority and applies it to [`state`], which produces the
//! response. The driver then publishes the new [`state::Cluster`], and each [`service::watch`]
//! stream sends the difference to its watcher.
//!
//! Liveness is not replicated: [`leader::liveness`] tracks heartbeats on the leader, and
//! [`leader::reconciler`] turns timeouts into commands and advances shard moves.
//! [`leader::balance`] plans placements and [`leader::placer`] commits them.
//! [`leader::checkpointer`] starts checkpoints and writes their manifests, and
//! [`leader::retention`] deletes old ones. [`server`] starts all of these from a [`config`].
//!
//! Model parameters and gradients never pass through this crate.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod config;
#[cfg(downpour_sim)]
pub mod inspect;
pub mod leader;
pub mod metrics;
pub mod raft;
pub mod server;
pub mod service;
pub mod state;

pub use config::Config;
pub use server::run;
