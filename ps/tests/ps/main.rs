//! Tests of parameter servers through their public interfaces.

mod process;
mod servers;
mod support;
