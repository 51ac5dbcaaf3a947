//! Tests that inject faults into clusters of real processes, in one binary to save compile time.

mod barrier;
mod checkpoints;
mod coordinators_replaced;
mod cpu_starvation;
mod disks;
mod harness;
mod hot_shards;
mod leader_loss;
mod mixed;
mod moves;
mod namespaces;
mod quality;
mod replacement;
mod rollback;
mod rolling_restart;
mod scale_under_faults;
mod walking_skeleton;
mod workers;
