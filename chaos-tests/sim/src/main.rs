//! Deterministic simulation of a whole cluster in one thread (docs/internals/simulation.md). Three
//! coordinators, three servers and their clients run the production code. Only the clock, the
//! network and the disks are simulated, and the seed determines every byte of a run.
//!
//! `run` simulates one seed. `system` replaces the system clock and random numbers, `cluster`
//! creates the hosts and `disk` the servers' disks, `faults` schedules the faults and `inject`
//! injects them. Alternatively, `crash` crashes one party at one point of a shard move. `clients`
//! send pushes that can be counted, `zombie` pushes on closed sessions, and `monitor` watches the
//! committed state. Each file in `invariants` checks one invariant. `many` runs seeds in parallel,
//! one process each.
//!
//! The binary requires the `sim` feature. `cargo xtask sim` builds and runs it.

mod clients;
mod cluster;
mod convergence;
mod crash;
mod disk;
mod faults;
mod inject;
mod invariants;
mod many;
mod monitor;
mod options;
mod report;
mod rng;
mod run;
mod shared;
mod system;
mod tuner;
mod zombie;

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
