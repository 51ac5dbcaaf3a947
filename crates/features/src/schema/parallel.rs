//! The columns that have one value for each item of a history.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{Feature, Keep, KeySpec, Pooling, Schema, Source, Spec, UnusedInputs, unique};
use crate::{Error, Result};

/// Maximum `max_len` of a history with parallel columns, which every row stores at full length.
const HISTORY_LEN_MAX: u32 = 65_536;

/// A column of times, numbers or labels with one value for each item of a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ParallelSpec {
    pub column: String,
    /// The name in a batch. Default: the column name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The padded feature that has the items.
    pub along: String,
    pub kind: ParallelKind,
    /// The unit in which timestamps are counted. Without one, the times must be integers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unit: Option<TimeUnit>,
    /// The column with each row's own time, at which the model predicts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub now: Option<String>,
}

/// What the values of a [`Parallel`] column are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ParallelKind {
    /// Exact 64-bit integers, which must not be missing. Padding is 0.
    Time,
    /// 32-bit floats. Padding and missing values are 0.
    Number,
    /// 32-bit floats that predictions do not read. Padding and missing values are NaN.
    Label,
}

/// The unit of times that are counted from 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TimeUnit {
    #[serde(rename = "s")]
    Second,
    #[serde(rename = "ms")]
    Millisecond,
    #[serde(rename = "us")]
    Microsecond,
    #[serde(rename = "ns")]
    Nanosecond,
}

impl TimeUnit {
    pub(crate) fn per_second(self) -> i64 {
        match self {
            Self::Second => 1,
            Self::Millisecond => 1_000,
            Self::Microsecond => 1_000_000,
            Self::Nanosecond => 1_000_000_000,
        }
    }
}

impl ParallelKind {
    /// Returns the float that stands for padding or a missing value.
    pub(crate) fn filler(self) -> f32 {
        if self == Self::Label { f32::NAN } else { 0.0 }
    }
}

/// A parallel column of times, numbers or labels, or the [time of a row](ParallelSpec::now).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parallel {
    pub name: String,
    pub column: String,
    /// The index of the history among the features.
    pub history: usize,
    pub kind: ParallelKind,
    pub unit: Option<TimeUnit>,
    /// Its place in a row of [`times`](crate::Encoded::times), or for any other kind of
    /// [`parallel_floats`](crate::Encoded::parallel_floats).
    pub span: Range<usize>,
    /// For the time of a row, the index of its history's times among the parallel columns.
    pub now_of: Option<usize>,
}

/// Gives the keys that are `along` a history its length and its separator.
pub(super) fn align_features(spec: &Spec, features: &mut [Feature]) -> Result<()> {
    let sections = sections(spec)?;
    let mut start = 0;
    for run in sections.chunk_by(|left, right| std::ptr::eq(*left, *right)) {
        let own = start..start + run.len();
        start = own.end;
        let Some(along) = &run[0].along else { continue };
        let subject = format!("feature {:?}", features[own.start].name);
        if has_list_settings(run[0]) {
            return Err(Error::schema(format!(
                "{subject} is cut and padded like {along:?}; remove its `pool`, `max_len`, \
                 `keep`, `newest_first`, `separator`, `weights` and `last_of`"
            )));
        }
        let index = find_history(&sections, features, &subject, along)?;
        let history = sections[index];
        for feature in &mut features[own] {
            feature.pooling = Pooling::Padded;
            feature.max_len = history.max_len;
            feature.keep = history.keep;
            feature.newest_first = history.newest_first;
            feature.along = Some(index);
            if let Source::Column { separator, .. } = &mut feature.source {
                separator.clone_from(&history.separator);
            }
        }
    }
    Ok(())
}

/// Returns the section of each feature that is a `[[key]]`.
fn sections(spec: &Spec) -> Result<Vec<&KeySpec>> {
    let mut sections = Vec::new();
    for key in &spec.keys {
        sections.extend(std::iter::repeat_n(key, key.columns.expand()?.len()));
    }
    Ok(sections)
}

fn has_list_settings(key: &KeySpec) -> bool {
    key.pool.is_some()
        || key.max_len.is_some()
        || key.keep != Keep::First
        || key.newest_first
        || key.separator.is_some()
        || key.weights.is_some()
        || key.last_of.is_some()
}

fn find_history(
    sections: &[&KeySpec],
    features: &[Feature],
    subject: &str,
    name: &str,
) -> Result<usize> {
    let fits = |key: &KeySpec| {
        key.pool == Some(Pooling::Padded)
            && key.max_len.is_some_and(|length| length <= HISTORY_LEN_MAX)
            && key.along.is_none()
            && key.weights.is_none()
            && key.last_of.is_none()
    };
    let mut keys = sections.iter().zip(features);
    keys.position(|(key, feature)| feature.name == name && fits(key)).ok_or_else(|| {
        Error::schema(format!(
            "{subject}: `along` is {name:?}, but must name a [[key]] with `pool = \"padded\"` and \
             a `max_len` of at most {HISTORY_LEN_MAX}, and without `along`, `weights` or `last_of`"
        ))
    })
}

/// Validates the `[[parallel]]` sections. The time of a row follows the times of its history.
pub(super) fn resolve(spec: &Spec, features: &[Feature]) -> Result<Vec<Parallel>> {
    let sections = sections(spec)?;
    let mut all = Vec::new();
    let mut times_width = 0;
    let mut floats_width = 0;
    for section in &spec.parallel {
        let name = section.name.clone().unwrap_or_else(|| section.column.clone());
        let subject = format!("[[parallel]] {name:?}");
        let history = find_history(&sections, features, &subject, &section.along)?;
        let is_time = section.kind == ParallelKind::Time;
        if !is_time && (section.unit.is_some() || section.now.is_some()) {
            return Err(Error::schema(format!(
                "{subject}: `unit` and `now` need `kind = \"time\"`; remove them"
            )));
        }
        let width = if is_time { &mut times_width } else { &mut floats_width };
        let mut reserve = |length: usize| {
            *width += length;
            *width - length..*width
        };
        let list = Parallel {
            name,
            column: section.column.clone(),
            history,
            kind: section.kind,
            unit: section.unit,
            span: reserve(features[history].max_len.unwrap_or(1) as usize),
            now_of: None,
        };
        let now = section.now.as_ref().map(|column| Parallel {
            name: column.clone(),
            column: column.clone(),
            span: reserve(1),
            now_of: Some(all.len()),
            ..list.clone()
        });
        all.push(list);
        all.extend(now);
    }
    let names = features.iter().map(|feature| &feature.name);
    unique("feature or [[parallel]]", names.chain(all.iter().map(|parallel| &parallel.name)))?;
    Ok(all)
}

impl Schema {
    /// Returns the parallel columns of times, numbers and labels. Those of keys are features.
    #[must_use]
    pub fn parallel(&self) -> &[Parallel] {
        &self.parallel
    }

    /// Returns true if the feature at `index` is a history with parallel columns.
    #[must_use]
    pub fn has_parallel_columns(&self, index: usize) -> bool {
        self.histories.contains(&index)
    }

    /// Returns the widths of [`Encoded::times`](crate::Encoded::times) and of
    /// [`Encoded::parallel_floats`](crate::Encoded::parallel_floats).
    #[must_use]
    pub fn parallel_widths(&self) -> (usize, usize) {
        let width = |of_times: bool| {
            let mut all = self.parallel.iter();
            let last = all.rfind(|parallel| (parallel.kind == ParallelKind::Time) == of_times);
            last.map_or(0, |parallel| parallel.span.end)
        };
        (width(true), width(false))
    }

    /// Returns the parallel columns that are inputs of a prediction.
    pub fn parallel_inputs(&self) -> impl Iterator<Item = &Parallel> {
        self.parallel.iter().filter(|parallel| {
            parallel.kind != ParallelKind::Label && self.uses_feature(&parallel.name)
        })
    }

    /// Returns true if the encoder reads the column of `parallel`.
    pub(crate) fn reads_parallel(&self, parallel: &Parallel) -> bool {
        // A list that gives its last item to a target also gives that item's time.
        let is_from_list = parallel.now_of.is_some()
            && self.target.is_some_and(|target| target.list == parallel.history);
        !is_from_list && self.reads_feature(parallel.history) && self.uses_feature(&parallel.name)
    }

    /// Returns the columns that a prediction must have together to encode the feature at `index`:
    /// its own with its weights, or all of its history.
    #[must_use]
    pub fn columns_with(&self, index: usize) -> Vec<&str> {
        let index = self.features[index].along.unwrap_or(index);
        let feature = &self.features[index];
        let mut columns = feature.columns();
        columns.extend(feature.weight_column());
        if self.has_parallel_columns(index) {
            for other in self.features.iter().filter(|other| other.along == Some(index)) {
                if self.uses_feature(&other.name) {
                    columns.extend(other.columns());
                }
            }
            let inputs = self.parallel_inputs().filter(|parallel| parallel.history == index);
            columns.extend(inputs.map(|parallel| parallel.column.as_str()));
        }
        columns
    }

    /// Takes the inputs out of `unused` that decide the positions of a parallel column in use.
    pub(super) fn keep_histories(&self, unused: &mut UnusedInputs) {
        let names = &mut unused.features;
        for parallel in &self.parallel {
            if parallel.kind != ParallelKind::Label && !names.contains(&parallel.name) {
                names.remove(&self.features[parallel.history].name);
                if let Some(times) = parallel.now_of {
                    names.remove(&self.parallel[times].name);
                }
            }
        }
        for feature in &self.features {
            if let Some(history) = feature.along.filter(|_| !names.contains(&feature.name)) {
                names.remove(&self.features[history].name);
            }
        }
    }
}
