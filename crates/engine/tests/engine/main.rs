//! Tests of the engine on real clusters, without LibTorch.

mod best_model;
mod clocks;
mod consistency;
mod elastic;
mod events;
mod logistic;
mod loops;
mod overlap;
mod reshard;
mod resume;
mod size;
mod support;
mod warm_start;
