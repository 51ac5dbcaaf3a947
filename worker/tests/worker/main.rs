//! Integration tests of the SDK and of `downpour-worker`, in one binary to save compile time.
//! A test that needs no LibTorch belongs in `crates/engine/tests`.

mod binary;
mod cases;
mod docs;
mod export;
mod models;
mod operators;
mod resume;
mod sdk;
mod staleness;
mod support;
