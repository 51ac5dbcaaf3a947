//! State machines of the training protocol: deduplication, clocks, tasks and a job's lifecycle.

pub mod claims;
pub mod clocks;
pub mod consistency;
pub mod dedup;
pub mod lineage;
pub mod marks;
pub mod progress;
pub mod quality;
pub mod ramp;
pub mod replacement;
pub mod roster;
pub mod task_queue;
