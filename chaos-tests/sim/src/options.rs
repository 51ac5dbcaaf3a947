//! Command-line options.

use std::fmt;
use std::ops::Range;

use downpour_core::sim_bugs::Bug;

use crate::crash::Crash;

pub(crate) const USAGE: &str = "\
Usage: cargo xtask sim [--seeds A..B | --seed N] [--crash all|PARTY@POINT] [--plant BUG] [--until-found] [-o text|json]
  --seeds A..B         Run seeds A up to but excluding B, in parallel (default: 1..21, or 1..2 with --crash)
  --seed N             Run one seed; set RUST_LOG=debug to log events to stderr
  --crash all          Instead of random faults, crash each party of a shard move at each crash point
  --crash PARTY@POINT  Crash one party at one point, for example new@after-snapshot
  --plant BUG          Enable a planted bug that the simulation must find (see docs/internals/simulation.md)
  --bugs               List the planted bugs, one per line
  --until-found        Stop at the first failing seed
  -o json              Print the report as one JSON object";

pub(crate) struct Options {
    pub(crate) work: Work,
    pub(crate) until_found: bool,
    pub(crate) json: bool,
}

pub(crate) enum Work {
    Help,
    Bugs,
    One(Run),
    Many(Vec<Run>),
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

pub(crate) fn parse(mut args: impl Iterator<Item = String>) -> Result<Options, String> {
    let (mut help, mut bugs, mut until_found, mut json) = (false, false, false, false);
    let (mut seeds, mut one, mut bug) = (None, false, None);
    let mut crashes = vec![None];
    while let Some(arg) = args.next() {
        let mut value = || args.next().ok_or_else(|| format!("{arg} requires a value"));
        match arg.as_str() {
            "--help" | "-h" => help = true,
            "--bugs" => bugs = true,
            "--seed" => {
                let seed = value()?;
                let seed = seed
                    .parse::<u64>()
                    .map_err(|_| format!("invalid seed {seed}: expected a non-negative integer"))?;
                (seeds, one) = (Some(seed..seed + 1), true);
            }
            "--seeds" => {
                let text = value()?;
                let range = range(&text).ok_or_else(|| {
                    format!("invalid seed range {text}: expected a non-empty range such as 1..21")
                })?;
                (seeds, one) = (Some(range), false);
            }
            "--crash" => {
                crashes = match value()?.as_str() {
                    "all" => Crash::all().map(Some).collect(),
                    name => vec![Some(Crash::parse(name)?)],
                }
            }
            "--plant" => {
                let name = value()?;
                let known = Bug::ALL.into_iter().find(|(known, _)| *known == name);
                let names = Bug::ALL.map(|(name, _)| name).join(", ");
                bug = Some(known.ok_or_else(|| {
                    format!("unknown planted bug {name}; expected one of: {names}")
                })?);
            }
            "--until-found" => until_found = true,
            "-o" | "--output" => match value()?.as_str() {
                "json" => json = true,
                "text" => json = false,
                form => return Err(format!("invalid --output {form}: expected text or json")),
            },
            _ => return Err(format!("unexpected argument {arg}")),
        }
    }
    let seeds = seeds.unwrap_or(if crashes == [None] { 1..21 } else { 1..2 });
    let of = |seed| crashes.iter().map(move |&crash| Run { seed, bug, crash });
    let runs: Vec<Run> = seeds.flat_map(of).collect();
    let work = match runs.as_slice() {
        _ if help => Work::Help,
        _ if bugs => Work::Bugs,
        [run] if one => Work::One(*run),
        _ => Work::Many(runs),
    };
    Ok(Options { work, until_found, json })
}

fn range(text: &str) -> Option<Range<u64>> {
    let (first, end) = text.split_once("..")?;
    Some(first.parse().ok()?..end.parse().ok()?).filter(|range: &Range<u64>| !range.is_empty())
}
