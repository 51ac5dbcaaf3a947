//! Consistency modes, which limit how far workers may drift apart. A job has one mode per variable
//! (docs/concepts/consistency.md).

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use crate::id::VariableId;
use crate::model::spec::{InvalidSpec, Shape, Variable, check_range};

/// Maximum staleness bound of `ssp`. A bound above a few thousand steps has no practical effect.
pub const BOUND_MAX: u32 = 1 << 20;
/// Maximum number of backup workers in `sync` mode.
pub const BACKUP_WORKERS_MAX: u32 = 1 << 14;

/// A consistency mode: when a variable's pushes become visible, and when workers wait for each
/// other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Mode {
    /// Pushes are applied on arrival and workers never wait for each other.
    #[default]
    Async,
    /// Stale synchronous parallel. Like `Async`, but a worker cannot start a step while it is more
    /// than `bound` steps ahead of the slowest worker.
    Ssp {
        /// The staleness bound, in steps.
        bound: u32,
    },
    /// The mean of the workers' contributions to a round is applied once, and then the next round
    /// starts.
    Sync {
        /// Number of slowest workers that a round does not wait for. Their gradients for that round
        /// are dropped.
        backup_workers: u32,
    },
}

impl Mode {
    /// Checks that the mode's parameters are in range.
    ///
    /// # Errors
    /// Returns an error that names the invalid field.
    pub fn validate(self) -> Result<(), InvalidSpec> {
        match self {
            Mode::Async => Ok(()),
            Mode::Ssp { bound } => check_range("ssp.bound", bound.into(), 0, BOUND_MAX.into()),
            Mode::Sync { backup_workers } => {
                let max = BACKUP_WORKERS_MAX.into();
                check_range("sync.backup_workers", backup_workers.into(), 0, max)
            }
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Mode::Async => f.write_str("async"),
            Mode::Ssp { bound } => write!(f, "ssp({bound})"),
            Mode::Sync { backup_workers: 0 } => f.write_str("sync"),
            Mode::Sync { backup_workers } => write!(f, "sync({backup_workers})"),
        }
    }
}

/// The error returned when a string is not a valid consistency mode.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
#[error(
    "invalid consistency mode {0:?}: expected async, ssp(STEPS), sync, sync(BACKUP_WORKERS), \
     hybrid or hybrid(BACKUP_WORKERS)"
)]
pub struct UnknownMode(String);

impl FromStr for Mode {
    type Err = UnknownMode;

    fn from_str(text: &str) -> Result<Self, UnknownMode> {
        let unknown = || UnknownMode(text.into());
        let (name, number) = parse_call(text).ok_or_else(unknown)?;
        let mode = match (name, number) {
            ("async", None) => Mode::Async,
            ("ssp", Some(bound)) => Mode::Ssp { bound },
            ("sync", backup_workers) => {
                Mode::Sync { backup_workers: backup_workers.unwrap_or_default() }
            }
            _ => return Err(unknown()),
        };
        mode.validate().map_err(|_| unknown())?;
        Ok(mode)
    }
}

/// Parses `name` or `name(number)`.
fn parse_call(text: &str) -> Option<(&str, Option<u32>)> {
    match text.split_once('(') {
        None => Some((text, None)),
        Some((name, rest)) => Some((name, Some(rest.strip_suffix(')')?.parse().ok()?))),
    }
}

/// The consistency modes of a job's variables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Consistency {
    /// The mode of embedding tables that are not listed in `variables`.
    pub tables: Mode,
    /// The mode of dense variables that are not listed in `variables`.
    pub dense: Mode,
    /// Per-variable overrides.
    pub variables: BTreeMap<VariableId, Mode>,
}

impl Consistency {
    /// Uses `mode` for all variables.
    #[must_use]
    pub fn all(mode: Mode) -> Self {
        Consistency { tables: mode, dense: mode, variables: BTreeMap::new() }
    }

    /// Uses synchronous mode for dense variables and asynchronous mode for tables.
    #[must_use]
    pub fn hybrid(backup_workers: u32) -> Self {
        Consistency { dense: Mode::Sync { backup_workers }, ..Consistency::default() }
    }

    /// Checks that the parameters of all modes are in range.
    ///
    /// # Errors
    /// Returns an error that names the invalid field.
    pub fn validate(&self) -> Result<(), InvalidSpec> {
        self.modes().try_for_each(Mode::validate)
    }

    /// Returns the mode of a variable.
    #[must_use]
    pub fn of(&self, variable: &Variable) -> Mode {
        let shared = match variable.spec.shape {
            Shape::Table(_) => self.tables,
            Shape::Dense(_) => self.dense,
        };
        self.variables.get(&variable.id).copied().unwrap_or(shared)
    }

    /// Returns true if steps contribute to rounds that wait for all of their members.
    #[must_use]
    pub fn has_fixed_rounds(&self) -> bool {
        self.backup_workers() == Some(0)
    }

    /// Returns true if workers report their clocks, which they do unless all variables are
    /// asynchronous.
    #[must_use]
    pub fn has_clocks(&self) -> bool {
        self.modes().any(|mode| mode != Mode::Async)
    }

    /// Returns the tightest `ssp` bound: how many steps a worker may be ahead of the slowest when
    /// it starts a step.
    #[must_use]
    pub fn bound(&self) -> Option<u32> {
        let bounds = self.modes().filter_map(|mode| match mode {
            Mode::Ssp { bound } => Some(bound),
            Mode::Async | Mode::Sync { .. } => None,
        });
        bounds.min()
    }

    /// Returns the number of workers that a round does not wait for, or `None` if no variable is
    /// synchronous. All variables share the same rounds, so the smallest number applies.
    #[must_use]
    pub fn backup_workers(&self) -> Option<u32> {
        let workers = self.modes().filter_map(|mode| match mode {
            Mode::Sync { backup_workers } => Some(backup_workers),
            Mode::Async | Mode::Ssp { .. } => None,
        });
        workers.min()
    }

    /// Formats the modes like `Display`, using `name` to label variables that have an override.
    #[must_use]
    pub fn with_names(&self, name: impl Fn(VariableId) -> String) -> String {
        let shared = match (self.tables, self.dense) {
            (tables, dense) if tables == dense => tables.to_string(),
            (Mode::Async, Mode::Sync { backup_workers: 0 }) => "hybrid".to_owned(),
            (Mode::Async, Mode::Sync { backup_workers }) => format!("hybrid({backup_workers})"),
            (tables, dense) => format!("tables {tables}, dense {dense}"),
        };
        let overrides = self.variables.iter().map(|(id, mode)| format!(", {} {mode}", name(*id)));
        shared + &overrides.collect::<String>()
    }

    fn modes(&self) -> impl Iterator<Item = Mode> {
        [self.tables, self.dense].into_iter().chain(self.variables.values().copied())
    }
}

impl fmt::Display for Consistency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.with_names(|id| format!("variable {id}")))
    }
}

impl FromStr for Consistency {
    type Err = UnknownMode;

    /// Parses `hybrid` or a single mode for all variables.
    fn from_str(text: &str) -> Result<Self, UnknownMode> {
        match parse_call(text) {
            Some(("hybrid", number)) => {
                let hybrid = Consistency::hybrid(number.unwrap_or_default());
                hybrid.validate().map_err(|_| UnknownMode(text.into()))?;
                Ok(hybrid)
            }
            _ => Ok(Consistency::all(text.parse()?)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mode_round_trips_through_its_string_form() {
        for text in ["async", "ssp(4)", "ssp(0)", "sync", "sync(2)", "hybrid", "hybrid(1)"] {
            let parsed: Consistency = text.parse().expect("a valid mode");
            assert_eq!(parsed.to_string(), text);
        }
        for text in ["", "ssp", "ssp()", "ssp(4", "ssp(-1)", "async(1)", "sync(x)", "ssp(9999999)"]
        {
            assert!(text.parse::<Consistency>().is_err(), "{text}");
        }
    }

    #[test]
    fn tightest_bound_and_fewest_backup_workers_apply() {
        let mut mixed = Consistency::hybrid(2);
        assert_eq!((mixed.bound(), mixed.backup_workers()), (None, Some(2)));
        mixed.variables.insert(VariableId(3), Mode::Ssp { bound: 5 });
        mixed.variables.insert(VariableId(4), Mode::Ssp { bound: 3 });
        mixed.variables.insert(VariableId(5), Mode::Sync { backup_workers: 1 });
        assert_eq!((mixed.bound(), mixed.backup_workers()), (Some(3), Some(1)));
        assert!(mixed.has_clocks() && !Consistency::default().has_clocks());
        assert_eq!(
            mixed.to_string(),
            "hybrid(2), variable 3 ssp(5), variable 4 ssp(3), variable 5 sync(1)"
        );
    }
}
