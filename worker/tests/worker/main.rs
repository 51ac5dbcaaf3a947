//! Integration tests of the SDK and of `downpour-worker`, in one binary to save compile time.

mod binary;
mod cases;
mod clocks;
mod docs;
mod elastic;
mod export;
mod models;
mod operators;
mod overlap;
mod resume;
mod sdk;
mod size;
mod staleness;
mod support;
