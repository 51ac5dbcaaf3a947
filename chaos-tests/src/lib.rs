//! Fault-injection tests against a cluster of real processes.
//!
//! A run starts from `downpour-chaos`, or from [`scenario::run`] in a test. [`faults`] derives the
//! fault schedule from a seed. [`cluster`] starts the binaries, each behind a [`proxy`] on a shared
//! [`network`] and with its own [`disk`] if a fault needs one. Clients ([`downpour_probe`],
//! docs/internals/protocol.md 10) push continuously, and [`downpour_probe::acks`] records how long
//! they stall after each server loss. [`inject`] injects and reverts the faults, `members` changes
//! the coordinator group, and [`monitor`] watches the committed state. Finally every row is read
//! back, and [`report`] checks the invariants.
//!
//! Three scenarios work differently. `scale` adds and removes servers, by default without faults,
//! and reports the data moved and the impact on clients. `hot` concentrates the load on a few
//! shards and checks that automatic rebalancing spreads them. [`workers`] kills and adds workers.
//!
//! [`hosts`] provides network namespaces for tests of link failures with the kernel's TCP stack.
//! `leftovers` removes the namespaces and mounts of killed runs when the next run starts.
//!
//! The tests are in `real/`, one file per guarantee.

#![forbid(unsafe_code)]

mod checkpoints;
pub mod cluster;
mod cpu;
pub mod disk;
pub mod faults;
pub mod hosts;
mod hot;
pub mod inject;
mod leftovers;
mod members;
pub mod monitor;
pub mod network;
pub mod proxy;
pub mod report;
mod rotation;
mod scale;
pub mod scenario;
pub mod workers;
