//! Learning rate scaling for gradients that were computed from stale weights.

use std::fmt;
use std::str::FromStr;

use super::require_positive;
use crate::model::parameter::InvalidParameter;

/// How far a shard advanced between the pull that a gradient was computed from and its push.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Staleness {
    /// Number of steps by which the most advanced worker moved on.
    pub clocks: u64,
    /// Number of records appended to the shard's log, or `None` if the pulled state is not part of
    /// the shard's history.
    pub records: Option<u64>,
}

/// Staleness-aware learning rate scaling, which divides the rate by `1 + staleness / per`.
///
/// Based on Zhang, Gupta, Lian and Liu, "Staleness-aware Async-SGD for Distributed Deep Learning"
/// (IJCAI 2016). The paper divides by the number of intervening updates, which corresponds to
/// [`Scaling::Records`] with `per` set to 1.
///
/// As with a [`Schedule`](super::Schedule), only the primary evaluates it, once per update, and
/// writes the result into the log record. Updates of unknown staleness and the update at the end of
/// a round are not scaled.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub enum Scaling {
    /// No scaling.
    #[default]
    None,
    /// Staleness is measured in steps of the most advanced worker.
    Clocks {
        /// The staleness at which the learning rate is halved.
        per: f32,
    },
    /// Staleness is measured in records of the shard's log.
    Records {
        /// The staleness at which the learning rate is halved. With n workers, a staleness of about
        /// n − 1 is normal.
        per: f32,
    },
}

impl Scaling {
    pub(super) fn validate(self) -> Result<(), InvalidParameter> {
        match self {
            Scaling::None => Ok(()),
            Scaling::Clocks { per } => require_positive("staleness.clocks", per),
            Scaling::Records { per } => require_positive("staleness.records", per),
        }
    }

    /// Returns `rate` scaled for the given staleness.
    #[must_use]
    pub fn learning_rate(self, rate: f32, staleness: Staleness) -> f32 {
        let (passed, per) = match self {
            Scaling::None => return rate,
            Scaling::Clocks { per } => (staleness.clocks, per),
            Scaling::Records { per } => (staleness.records.unwrap_or_default(), per),
        };
        (f64::from(rate) / (1.0 + passed as f64 / f64::from(per))) as f32
    }
}

impl fmt::Display for Scaling {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Scaling::None => f.write_str("none"),
            Scaling::Clocks { per } => write!(f, "clocks:{per}"),
            Scaling::Records { per } => write!(f, "records:{per}"),
        }
    }
}

/// The error returned when a string is not a valid staleness scaling.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
#[error(
    "invalid staleness scaling {0:?}: expected none, clocks, clocks:PER, records or records:PER, \
     with PER above 0"
)]
pub struct UnknownScaling(String);

impl FromStr for Scaling {
    type Err = UnknownScaling;

    fn from_str(text: &str) -> Result<Self, UnknownScaling> {
        let unknown = || UnknownScaling(text.into());
        let (unit, per) = text.split_once(':').unwrap_or((text, "1"));
        let per: f32 = per.parse().map_err(|_| unknown())?;
        let scaling = match unit {
            "none" if text == unit => Scaling::None,
            "clocks" => Scaling::Clocks { per },
            "records" => Scaling::Records { per },
            _ => return Err(unknown()),
        };
        scaling.validate().map_err(|_| unknown())?;
        Ok(scaling)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scaling_round_trips_through_its_string_form() {
        for text in ["none", "clocks:1", "records:0.5"] {
            assert_eq!(text.parse::<Scaling>().map(|scaling| scaling.to_string()), Ok(text.into()));
        }
        assert_eq!("clocks".parse(), Ok(Scaling::Clocks { per: 1.0 }));
        for text in ["", "steps", "none:1", "clocks:", "clocks:0", "records:-1", "records:NaN"] {
            assert!(text.parse::<Scaling>().is_err(), "{text}");
        }
    }
}
