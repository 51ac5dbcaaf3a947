//! The I/O shell that hosts shards: membership, leases, replication and checkpoints.

pub(crate) mod activity;
pub(crate) mod cache;
pub(crate) mod checkpoint;
pub(crate) mod coordinators;
mod damage;
pub(crate) mod eviction;
mod final_save;
pub(crate) mod for_job;
pub(crate) mod gate;
pub(crate) mod handover;
pub(crate) mod hosted;
#[cfg(feature = "sim")]
pub mod inspect;
pub(crate) mod lease;
pub(crate) mod links;
pub(crate) mod membership;
pub(crate) mod memory_usage;
pub(crate) mod nonfinite;
pub(crate) mod origin;
pub(crate) mod peers;
pub(crate) mod ramp;
pub(crate) mod redundancy;
pub(crate) mod replication;
pub(crate) mod report;
pub(crate) mod round_budget;
pub(crate) mod round_cache;
pub(crate) mod server_state;
pub(crate) mod survivors;
pub(crate) mod threads;
pub(crate) mod traces;
