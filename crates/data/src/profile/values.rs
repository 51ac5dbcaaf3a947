//! Statistics of single values, and the inference of their type.

use std::collections::BTreeMap;
use std::ops::Range;

use arrow_schema::DataType;
use downpour_core::hash::{FNV_OFFSET, fnv1a};
use downpour_features::encode::canonical;
use downpour_features::encode::column::{Column, Scratch, show};
use downpour_features::encode::notation::Notation;
use serde::{Deserialize, Serialize};

use super::separators::Separators;
use super::{Distinct, Frequent, Quantiles, keep_first};

/// Texts that tools write for a missing value, without padding.
const MARKERS: [&str; 10] = ["", "?", "NA", "N/A", "n/a", "<NA>", "NULL", "null", "None", "\\N"];
const MARKER_BYTES_MAX: usize = 8;
/// Maximum bytes of a frequent value that are kept.
const TEXT_BYTES_MAX: usize = 200;
pub(super) const DAY_S: f64 = 86_400.0;

/// What values mean, regardless of how they are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    Empty,
    Boolean,
    Integer,
    Float,
    /// A date, a timestamp or a time of day.
    Time,
    Text,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Empty => "empty",
            Self::Boolean => "boolean",
            Self::Integer => "integer",
            Self::Float => "float",
            Self::Time => "time",
            Self::Text => "text",
        }
    }

    /// Returns the narrowest kind that includes both.
    fn join(self, other: Self) -> Self {
        match (self.min(other), self.max(other)) {
            (Self::Empty, kind) | (Self::Integer, kind @ Self::Float) => kind,
            (a, b) if a == b => a,
            _ => Self::Text,
        }
    }
}

/// The statistics of a column's single values, or of the items of its lists.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Values {
    /// The values that are numbers. Times are in seconds since 1970.
    pub numbers: Quantiles,
    pub distinct: Distinct,
    pub(super) frequent: Frequent,
    kind: Option<Kind>,
    total: u64,
    /// Number of values that the encoder treats as missing.
    pub(super) missing: u64,
    /// The counts of texts such as `NA`, which are missing values unless other values are text too.
    pub(super) markers: BTreeMap<String, u64>,
    /// Number of numbers that are not whole.
    pub(super) fractions: u64,
    pub(super) separators: Separators,
    /// Number of runs of equal values, and the hashes of the first and the last value.
    pub(super) runs: u64,
    ends: Option<(u64, u64)>,
    /// The first value that cannot be a number, and the first that cannot be a key.
    pub(super) not_a_number: Option<String>,
    pub(super) not_a_key: Option<String>,
}

impl Values {
    /// Returns the narrowest kind that includes all values.
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.kind.unwrap_or(Kind::Empty)
    }

    /// Returns the number of values, including the missing ones.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.total
    }

    /// Returns the number of values that are not missing.
    #[must_use]
    pub fn present(&self) -> u64 {
        self.total - self.missing - self.missing_markers().map(|(_, count)| count).sum::<u64>()
    }

    /// Returns the number of distinct values that are not missing.
    #[must_use]
    pub fn distinct_count(&self) -> u64 {
        let markers = self.missing_markers().count() as u64;
        self.distinct.count().saturating_sub(markers).min(self.present())
    }

    /// Returns the most frequent values that are not missing, as [`Frequent::top`] does.
    #[must_use]
    pub fn top(&self) -> Vec<(&str, u64)> {
        let mut top = self.frequent.top();
        top.retain(|(text, _)| self.missing_markers().all(|(marker, _)| marker != text));
        top
    }

    pub(super) fn are_numbers(&self) -> bool {
        self.numbers.count() == self.present()
    }

    fn missing_markers(&self) -> impl Iterator<Item = (&String, &u64)> {
        self.markers.iter().filter(|_| self.kind() != Kind::Text)
    }

    /// Adds the values in `range` of `column`, whose Arrow type is `stored`.
    pub(super) fn add(
        &mut self,
        column: &Column,
        range: Range<usize>,
        stored: &DataType,
        file: &str,
    ) {
        let mut scratch = Scratch::default();
        let is_float = stored.is_floating();
        for i in range {
            self.total += 1;
            // This avoids building the same error for each of many fractions.
            if (is_float || stored.is_decimal())
                && self.not_a_key.is_some()
                && let Some(x) = column.number(i).ok().flatten().filter(|x| x.fract() != 0.0)
            {
                self.add_float(x);
                continue;
            }
            match column.text(i, &mut scratch) {
                Ok(None) => self.missing += 1,
                Ok(Some(text)) => self.add_text(text, file, column.notation()),
                Err(fault) => {
                    self.not_a_key.get_or_insert(fault);
                    match column.number(i) {
                        Ok(Some(x)) => self.add_float(x),
                        Ok(None) => self.missing += 1,
                        Err(fault) => {
                            self.not_a_number.get_or_insert_with(|| format!("{fault} in {file}"));
                            self.add_kind(Kind::Float, None);
                        }
                    }
                }
            }
        }
        if is_float && self.kind.is_some() {
            self.add_kind(Kind::Float, None);
        }
    }

    /// Adds the index of a vector's entry.
    pub(super) fn add_index(&mut self, index: usize) {
        self.total += 1;
        self.add_text(itoa::Buffer::new().format(index).as_bytes(), "", Notation::default());
    }

    /// Adds a number that has no canonical text.
    fn add_float(&mut self, x: f64) {
        self.add_kind(Kind::Float, Some(x));
        self.count(&x.to_le_bytes(), || match f64::from(x as f32) == x {
            true => format!("{:?}", x as f32),
            false => format!("{x:?}"),
        });
    }

    fn add_text(&mut self, bytes: &[u8], file: &str, notation: Notation) {
        let text = std::str::from_utf8(bytes.trim_ascii()).unwrap_or("binary");
        let digits = text.strip_prefix(['-', '+']).unwrap_or(text).as_bytes();
        let number = text.parse().ok().filter(|x: &f64| x.is_finite());
        self.count(bytes, || readable(bytes));
        if let Some(number) = notation.decimal(bytes) {
            // It may also be one of the shorter lists.
            self.separators.add(text);
            let is_whole = number.as_ref().is_ok_and(|x| x.fract() == 0.0);
            return self.add_spelled(
                if is_whole { Kind::Integer } else { Kind::Float },
                number,
                file,
            );
        }
        match (number, digits) {
            // Leading zeros mark a code, such as a postal code.
            (Some(_), [b'0', b'0'..=b'9', ..]) => self.add_kind(Kind::Text, None),
            (Some(_), _) if digits.iter().all(u8::is_ascii_digit) => {
                self.add_kind(Kind::Integer, number);
            }
            (Some(_), _) => self.add_kind(Kind::Float, number),
            _ if bytes.len() <= MARKER_BYTES_MAX && MARKERS.contains(&text) => {
                *self.markers.entry(readable(bytes)).or_default() += 1;
            }
            _ => match canonical::number(text.as_bytes()) {
                Some(x) if text.starts_with(char::is_alphabetic) => {
                    self.add_kind(Kind::Boolean, Some(x));
                }
                Some(x) => self.add_kind(Kind::Time, Some(x)),
                None => {
                    if let Some(moment) = notation.moment(bytes) {
                        let seconds = moment.map(canonical::Moment::number);
                        return self.add_spelled(Kind::Time, seconds, file);
                    }
                    let example = || format!("{} is not a number in {file}", show(bytes));
                    self.not_a_number.get_or_insert_with(example);
                    self.separators.add(text);
                    self.add_kind(Kind::Text, None);
                }
            },
        }
    }

    /// Adds a number or a time in the notation of its file, which may leave it ambiguous.
    fn add_spelled(&mut self, kind: Kind, number: Result<f64, String>, file: &str) {
        if let Err(fault) = &number {
            self.not_a_number.get_or_insert_with(|| format!("in {file}, {fault}"));
        }
        self.add_kind(kind, number.ok());
    }

    fn add_kind(&mut self, kind: Kind, number: Option<f64>) {
        self.kind = Some(self.kind().join(kind));
        if let Some(x) = number {
            self.numbers.insert(x);
            self.fractions += u64::from(x.fract() != 0.0);
        }
    }

    fn count(&mut self, identity: &[u8], text: impl FnOnce() -> String) {
        let hash = fnv1a(FNV_OFFSET, identity);
        self.distinct.insert(hash);
        self.frequent.insert(hash, text);
        self.add_runs(1, (hash, hash));
    }

    fn add_runs(&mut self, runs: u64, (first, last): (u64, u64)) {
        self.runs += runs - u64::from(self.ends.is_some_and(|ends| ends.1 == first));
        self.ends = Some((self.ends.map_or(first, |ends| ends.0), last));
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.numbers.merge(&other.numbers);
        self.distinct.merge(&other.distinct);
        self.frequent.merge(&other.frequent);
        self.kind = other.kind.map(|kind| self.kind().join(kind)).or(self.kind);
        self.total += other.total;
        self.missing += other.missing;
        for (marker, count) in &other.markers {
            *self.markers.entry(marker.clone()).or_default() += count;
        }
        self.fractions += other.fractions;
        self.separators.merge(&other.separators);
        other.ends.into_iter().for_each(|ends| self.add_runs(other.runs, ends));
        keep_first(&mut self.not_a_number, &other.not_a_number);
        keep_first(&mut self.not_a_key, &other.not_a_key);
    }
}

/// Formats one of the [`Values::numbers`] of a column of times, to the second.
#[must_use]
pub fn format_time(seconds: f64) -> String {
    let has_date = !(0.0..DAY_S).contains(&seconds);
    let mut text = String::new();
    let moment = canonical::Moment { seconds: seconds.floor() as i64, nanos: 0, has_date };
    moment.write(&mut text).map_or_else(|_| seconds.to_string(), |()| text)
}

fn readable(bytes: &[u8]) -> String {
    let start = &bytes[..bytes.len().min(TEXT_BYTES_MAX)];
    match std::str::from_utf8(start) {
        Ok(text) => text.into(),
        Err(error) if error.error_len().is_none() => String::from_utf8_lossy(start).into(),
        Err(_) => start.escape_ascii().to_string(),
    }
}
