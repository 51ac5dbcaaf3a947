//! The control plane of Downpour.
//!
//! The crate has four layers. Each imports only those listed before it:
//!
//! 1. [`state`]: the deterministic state machine and its commands.
//! 2. [`raft`]: the replicated log that orders the commands.
//! 3. [`leader`]: background tasks that run on the Raft leader and propose commands.
//! 4. [`service`]: the gRPC services. [`server`] starts all layers from a [`config`].
//!
//! A change flows as follows: [`service`] decodes the request, [`state::command`] validates it, and
//! [`raft`] makes it durable on a majority and applies it to [`state`], which produces the
//! response. The driver then publishes the new [`state::Cluster`], and each [`service::watch`]
//! stream sends the difference to its watcher.
//!
//! Liveness is not replicated: [`leader::liveness`] tracks heartbeats on the leader, and
//! `leader::failure_detector` turns timeouts into commands. [`leader::reconciler`] advances shard
//! moves and re-replication, which [`leader::balance`] and [`leader::learners`] plan.
//! [`leader::checkpointer`] starts checkpoints and writes their manifests, [`leader::retention`]
//! deletes old ones, and [`leader::recovery`] rolls lost shards back to the newest one.
//!
//! `dashboard` serves a read-only web page. It is a client of the leader's [`service`].
//!
//! Model parameters and gradients never pass through this crate.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

// The simulation replaces the sockets that this module binds.
#[cfg(not(feature = "sim"))]
pub mod cli;
pub mod config;
#[cfg(not(feature = "sim"))]
mod dashboard;
#[cfg(feature = "sim")]
pub mod inspect;
pub mod leader;
pub mod metrics;
pub mod raft;
pub mod server;
pub mod service;
pub mod state;

pub use config::Config;
pub use server::run;
