//! Deterministic simulation of a whole cluster in one thread (docs/internals/simulation.md). Three
//! coordinators, three servers and their clients run the production code. Only the clock, the
//! network and the disks are simulated, and the seed determines every byte of a run.
//!
//! `run` simulates one seed. `system` replaces the system clock and random numbers, `cluster`
//! creates the hosts, `faults` schedules the faults and `inject` injects them. Alternatively,
//! `crash` crashes one party at one point of a shard move. `clients` send pushes that can be
//! counted, `zombie` pushes on closed sessions, and `monitor` watches the committed state. Each
//! file in `invariants` checks one invariant. `many` runs seeds in parallel, one process each.
//!
//! The binary does nothing unless it is built with `--cfg downpour_sim`, as `cargo xtask sim` does.

#[cfg(downpour_sim)]
mod clients;
#[cfg(downpour_sim)]
mod cluster;
#[cfg(downpour_sim)]
mod convergence;
#[cfg(downpour_sim)]
mod crash;
#[cfg(downpour_sim)]
mod faults;
#[cfg(downpour_sim)]
mod inject;
#[cfg(downpour_sim)]
mod invariants;
#[cfg(downpour_sim)]
mod many;
#[cfg(downpour_sim)]
mod monitor;
#[cfg(downpour_sim)]
mod options;
#[cfg(downpour_sim)]
mod report;
#[cfg(downpour_sim)]
mod rng;
#[cfg(downpour_sim)]
mod run;
#[cfg(downpour_sim)]
mod shared;
#[cfg(downpour_sim)]
mod system;
#[cfg(downpour_sim)]
mod tuner;
#[cfg(downpour_sim)]
mod zombie;

#[cfg(downpour_sim)]
fn main() -> std::process::ExitCode {
    let options = <options::Options as clap::Parser>::parse();
    if options.bugs {
        downpour_core::sim_bugs::Bug::ALL.iter().for_each(|(name, _)| println!("{name}"));
        return std::process::ExitCode::SUCCESS;
    }
    match options.runs().as_slice() {
        [run] if options.seed.is_some() => run::one(*run, options.output),
        runs => many::run(runs, &options),
    }
}

#[cfg(not(downpour_sim))]
fn main() -> std::process::ExitCode {
    eprintln!(
        "downpour-sim: built without `--cfg downpour_sim`; use `cargo xtask sim` to build and \
         run it"
    );
    std::process::ExitCode::from(2)
}
