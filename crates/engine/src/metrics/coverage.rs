use std::collections::BTreeMap;

use serde::Serialize;

/// The rows or users that a metric was computed on, and those that it left out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Coverage {
    /// What is counted: `rows` or `users`.
    pub unit: &'static str,
    /// For a mean over users who do not count equally, what each is weighted by.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weighting: Option<&'static str>,
    /// Number of rows or users that the metric covers.
    pub covered: u64,
    /// Number of rows or users that it left out.
    pub left_out: u64,
    /// `left_out` by reason, such as `missing_label`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub reasons: BTreeMap<&'static str, u64>,
    /// Why the metric has no value, if it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub undefined: Option<&'static str>,
}

impl Default for Coverage {
    fn default() -> Self {
        Self::of("rows")
    }
}

impl Coverage {
    /// Creates the coverage of a metric that has seen no rows or users.
    #[must_use]
    pub fn of(unit: &'static str) -> Self {
        Self {
            unit,
            weighting: None,
            covered: 0,
            left_out: 0,
            reasons: BTreeMap::new(),
            undefined: None,
        }
    }

    /// Counts one row or user as left out.
    pub fn leave_out(&mut self, reason: &'static str) {
        self.left_out += 1;
        *self.reasons.entry(reason).or_default() += 1;
    }
}
