//! The invariants that the simulation checks, one per file.

pub(crate) mod acknowledged;
pub(crate) mod checkpoints;
pub(crate) mod coordinators;
pub(crate) mod deletions;
pub(crate) mod disks;
pub(crate) mod epochs;
pub(crate) mod handover;
pub(crate) mod isolated;
pub(crate) mod lifecycle;
pub(crate) mod min_in_sync;
pub(crate) mod moves;
mod operator;
pub(crate) mod ramp;
pub(crate) mod reads;
pub(crate) mod records;
pub(crate) mod replicas;
pub(crate) mod reshard;
pub(crate) mod rounds;
pub(crate) mod slow;
pub(crate) mod tasks;
