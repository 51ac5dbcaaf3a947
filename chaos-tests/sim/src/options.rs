//! Command-line options.

use std::fmt;
use std::ops::Range;

use clap::{Parser, ValueEnum};
use downpour_core::sim_bugs::Bug;

use crate::crash::Crash;

/// Simulate a Downpour cluster under faults and check its invariants
#[derive(Parser)]
#[command(bin_name = "cargo xtask sim", args_override_self = true)]
pub(crate) struct Options {
    /// Run seeds A up to but excluding B, in parallel [default: 1..21, or 1..2 with --crash]
    #[arg(long, value_name = "A..B", value_parser = parse_seeds)]
    seeds: Option<Range<u64>>,
    /// Run one seed; set RUST_LOG=debug to log events to stderr
    #[arg(long, value_name = "N", overrides_with = "seeds")]
    pub(crate) seed: Option<u64>,
    /// Instead of random faults, crash one party of a shard move at one point, for example
    /// `new@after-join`, or `all` for each party at each point
    #[arg(long, value_name = "PARTY@POINT", value_parser = parse_crashes)]
    crash: Option<Crashes>,
    /// Enable a planted bug that the simulation must find (see docs/internals/simulation.md)
    #[arg(long, value_name = "BUG", value_parser = parse_bug)]
    plant: Option<(&'static str, Bug)>,
    /// List the planted bugs, one per line
    #[arg(long)]
    pub(crate) bugs: bool,
    /// Stop at the first failing seed
    #[arg(long)]
    pub(crate) until_found: bool,
    /// Format of the report
    #[arg(short, long, value_name = "FORMAT", default_value = "text")]
    pub(crate) output: Format,
}

/// An alias, because clap would treat a field of type `Vec` as a repeatable option.
type Crashes = Vec<Option<Crash>>;

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum Format {
    Text,
    Json,
}

impl Options {
    /// Returns one run for each combination of seed and crash.
    pub(crate) fn runs(&self) -> Vec<Run> {
        let default_seeds = if self.crash.is_some() { 1..2 } else { 1..21 };
        let seeds: Vec<u64> = match self.seed {
            Some(seed) => vec![seed],
            None => self.seeds.clone().unwrap_or(default_seeds).collect(),
        };
        let crashes = self.crash.as_deref().unwrap_or(&[None]);
        let bug = self.plant;
        let runs = |seed| crashes.iter().map(move |&crash| Run { seed, bug, crash });
        seeds.into_iter().flat_map(runs).collect()
    }
}

/// The parameters of one simulation. `Display` prints the command that reproduces it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Run {
    pub(crate) seed: u64,
    pub(crate) bug: Option<(&'static str, Bug)>,
    /// If set, this crash replaces the faults derived from the seed.
    pub(crate) crash: Option<Crash>,
}

impl Run {
    pub(crate) fn args(self) -> Vec<String> {
        let mut args = vec!["--seed".into(), self.seed.to_string()];
        if let Some(crash) = self.crash {
            args.extend(["--crash".into(), crash.name()]);
        }
        if let Some((name, _)) = self.bug {
            args.extend(["--plant".into(), name.into()]);
        }
        args
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cargo xtask sim {}", self.args().join(" "))
    }
}

fn parse_seeds(text: &str) -> Result<Range<u64>, &'static str> {
    let seeds = text.split_once("..").and_then(|(a, b)| Some(a.parse().ok()?..b.parse().ok()?));
    seeds
        .filter(|seeds: &Range<u64>| !seeds.is_empty())
        .ok_or("expected a non-empty range such as 1..21")
}

fn parse_crashes(name: &str) -> Result<Crashes, String> {
    match name {
        "all" => Ok(Crash::all().map(Some).collect()),
        name => Ok(vec![Some(Crash::parse(name)?)]),
    }
}

fn parse_bug(name: &str) -> Result<(&'static str, Bug), String> {
    let bug = Bug::ALL.into_iter().find(|(known, _)| *known == name);
    bug.ok_or_else(|| format!("expected one of: {}", Bug::ALL.map(|(name, _)| name).join(", ")))
}
