//! Tests of the engine on real clusters, without LibTorch.

mod logistic;
mod resume;
mod support;
