//! TCP from tokio, or an in-memory network under `--cfg downpour_sim`
//! (docs/internals/simulation.md).
//!
//! All listeners and connections use this module, so the simulation runs the production code.

#[cfg(not(downpour_sim))]
mod real;
#[cfg(downpour_sim)]
mod simulated;

#[cfg(not(downpour_sim))]
pub use real::*;
#[cfg(downpour_sim)]
pub use simulated::*;
