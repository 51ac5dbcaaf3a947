//! Integration tests of the coordinator, in one binary to save compile time.

#![allow(unreachable_pub, reason = "the helper modules are private to this binary")]

mod catch_up;
mod checker;
mod checkpoints;
mod dashboard;
mod group;
mod joining_group;
mod linearizability;
mod log_contract;
mod lost_disk;
mod membership;
mod network;
mod persist_order;
mod process;
mod servers;
mod stale_read;
mod strays;
mod support;
