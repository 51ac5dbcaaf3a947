//! TCP from tokio, or an in-memory network under the `sim` feature
//! (docs/internals/simulation.md).
//!
//! All listeners and connections use this module, so the simulation runs the production code.

#[cfg(not(feature = "sim"))]
mod real;
#[cfg(feature = "sim")]
mod simulated;

#[cfg(not(feature = "sim"))]
pub use real::*;
#[cfg(feature = "sim")]
pub use simulated::*;
