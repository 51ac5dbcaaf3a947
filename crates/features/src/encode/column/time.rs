//! Reads times as exact integers.

use super::{Column, Fault, Scratch, Values, show};
use crate::TimeUnit;
use crate::encode::canonical::{Moment, SECOND_NS};
use crate::encode::notation::Notation;

const INEXACT: &str = "the value is not an exact time; write it as an integer or a timestamp, \
                       because a float may have lost digits";

impl Column<'_> {
    /// Returns row `i` as a time: an integer as it is, and a timestamp as whole `unit`s since 1970.
    pub fn time(
        &self,
        i: usize,
        unit: Option<TimeUnit>,
        scratch: &mut Scratch,
    ) -> Result<Option<i64>, Fault> {
        let has_no_words = self.rules.missing.is_empty();
        match &self.values {
            _ if self.is_null(i) => Ok(None),
            Values::Signed(values) if has_no_words => Ok(Some(values[i])),
            Values::Moment(values) if has_no_words => count(values[i], unit).map(Some),
            Values::List { .. } | Values::Map { .. } | Values::Vector(_) => {
                Err("expected a single time, found a list or an object".into())
            }
            _ => time_of(self.text(i, scratch), unit, self.notation),
        }
    }
}

/// Converts the canonical text of a value to a time. Only inexact numbers have no such text.
pub(crate) fn time_of(
    canonical: Result<Option<&[u8]>, Fault>,
    unit: Option<TimeUnit>,
    notation: Notation,
) -> Result<Option<i64>, Fault> {
    let Some(text) = canonical.map_err(|_| INEXACT)? else { return Ok(None) };
    if let Some(moment) = Moment::parse(text) {
        return count(moment, unit).map(Some);
    }
    let integer = std::str::from_utf8(text).ok().and_then(|text| text.parse::<i64>().ok());
    if integer.is_some() {
        return Ok(integer);
    }
    let moment = notation.moment(text).ok_or_else(|| {
        format!("{} is not a time; write a 64-bit integer or an ISO 8601 timestamp", show(text))
    })?;
    count(moment?, unit).map(Some)
}

/// Rounds a timestamp down to whole units.
fn count(moment: Moment, unit: Option<TimeUnit>) -> Result<i64, Fault> {
    let unit = unit.ok_or(
        "the value is a timestamp, but its [[parallel]] has no `unit`; use integers as in \
         training, or train with a `unit` of \"s\", \"ms\", \"us\" or \"ns\"",
    )?;
    let fraction = moment.nanos / (SECOND_NS / unit.per_second());
    let whole = moment.seconds.checked_mul(unit.per_second());
    whole.and_then(|whole| whole.checked_add(fraction)).ok_or_else(|| {
        "the timestamp does not fit in 64 bits; choose a larger `unit` for its [[parallel]]".into()
    })
}
