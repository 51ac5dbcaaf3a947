//! State machines of the training protocol: deduplication, clocks and the task queue.

pub mod clocks;
pub mod consistency;
pub mod dedup;
pub mod lineage;
pub mod marks;
pub mod quality;
pub mod ramp;
pub mod task_queue;
