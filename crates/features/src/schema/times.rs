//! What the times of a history must be like (docs/reference/schema.md#times).

use std::collections::BTreeMap;

use super::{Parallel, ParallelKind, Schema, TimeUnit};

/// For each checked list of times, by its name, the unit of its Unix times in the training data.
/// `None` if they were other numbers.
pub type TimeUnits = BTreeMap<String, Option<TimeUnit>>;

const UNITS: [TimeUnit; 4] =
    [TimeUnit::Second, TimeUnit::Millisecond, TimeUnit::Microsecond, TimeUnit::Nanosecond];

impl TimeUnit {
    /// Returns the unit in which `time` is a Unix time from 1989 to 2103.
    #[must_use]
    pub fn of_recent(time: i64) -> Option<Self> {
        let is_recent =
            |unit: &Self| (600_000_000..4_200_000_000).contains(&(time / unit.per_second()));
        UNITS.into_iter().find(is_recent)
    }

    /// Returns a word such as `seconds`.
    #[must_use]
    pub fn plural(self) -> &'static str {
        match self {
            Self::Second => "seconds",
            Self::Millisecond => "milliseconds",
            Self::Microsecond => "microseconds",
            Self::Nanosecond => "nanoseconds",
        }
    }

    /// Fails for a time that is about a thousand times off from recent ones in this unit.
    #[inline]
    pub(crate) fn check(self, time: i64) -> Result<(), String> {
        let per_second = self.per_second();
        let plausible = 10_000_000 * per_second..=100_000_000_000_i64.saturating_mul(per_second);
        if time <= 0 || plausible.contains(&time) {
            return Ok(());
        }
        let seeming =
            Self::of_recent(time).map(|unit| format!(" seems to be in {},", unit.plural()));
        Err(format!(
            "the time {time}{} but the model was trained on {} since 1970; convert it to that unit",
            seeming.as_deref().unwrap_or(" is far off,"),
            self.plural()
        ))
    }
}

impl Schema {
    /// Returns the lists of times that have no `check = false`, without their units.
    pub(super) fn checked_times(&self) -> TimeUnits {
        let lists = self.parallel.iter().filter(|parallel| {
            parallel.kind == ParallelKind::Time
                && parallel.now_of.is_none()
                && self.checks(&[&parallel.column])
        });
        lists.map(|list| (list.name.clone(), None)).collect()
    }

    /// Returns the lists of times that the encoder checks.
    #[must_use]
    pub fn time_units(&self) -> &TimeUnits {
        &self.time_units
    }

    /// Returns a schema that refuses times in other units than the `trained` ones. A list that
    /// `trained` lacks was trained without checks, perhaps newest first, so it gets none.
    #[must_use]
    pub fn with_time_units(mut self, trained: &TimeUnits) -> Self {
        self.time_units.retain(|name, unit| trained.get(name).map(|own| *unit = *own).is_some());
        self
    }

    /// Returns the list of times that `parallel` is, or whose `now` it is.
    #[must_use]
    pub fn list_of<'a>(&'a self, parallel: &'a Parallel) -> &'a Parallel {
        parallel.now_of.map_or(parallel, |list| &self.parallel[list])
    }
}
