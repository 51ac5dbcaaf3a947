//! Tests of the engine on real clusters, without LibTorch.

mod consistency;
mod logistic;
mod resume;
mod support;
mod warm_start;
