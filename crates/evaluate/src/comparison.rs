//! The result of comparing two models.

use std::collections::BTreeMap;

use downpour_core::setting::Setting;
use downpour_engine::metrics::{Difference, Metrics, Replicates, Slice, differences};
use serde::Serialize;
use serde_json::{Value, json};

/// How a model differs from a baseline on the same rows.
#[derive(Clone, Debug, Serialize)]
pub struct Comparison {
    /// The number of rows.
    pub samples: u64,
    /// The column whose values the intervals take as independent, or `None` for the rows.
    pub by: Option<String>,
    /// The metrics that both models have, by their names in a slice.
    pub differences: BTreeMap<String, Difference>,
    /// The same for each slice.
    pub slices: Vec<ComparedSlice>,
    /// The report of the model.
    pub model: Value,
    /// The report of the baseline.
    pub baseline: Value,
    /// The problems of the data, of the intervals and of either model.
    pub warnings: Vec<String>,
}

/// The differences in the rows in which a column has one value.
#[derive(Clone, Debug, Serialize)]
pub struct ComparedSlice {
    /// The name of the column.
    pub column: String,
    /// `None` for the rows without a value.
    pub value: Option<String>,
    /// The number of rows.
    pub samples: u64,
    /// The metrics that both models have in these rows.
    pub differences: BTreeMap<String, Difference>,
}

/// What an evaluation has found for one model.
pub(crate) struct Findings {
    pub(crate) report: Value,
    /// The metrics of `report` that a comparison has.
    pub(crate) metrics: Metrics,
    pub(crate) slices: Vec<Slice>,
    pub(crate) warnings: Vec<String>,
    /// Empty unless it is for a comparison.
    pub(crate) replicates: Replicates,
}

impl Findings {
    pub(crate) fn into_report(mut self) -> Value {
        if !self.slices.is_empty() {
            self.report["slices"] = json!(self.slices);
        }
        if !self.warnings.is_empty() {
            self.report["warnings"] = json!(self.warnings);
        }
        self.report
    }
}

impl Comparison {
    pub(crate) fn new([model, baseline]: [Findings; 2], by: Option<String>) -> Self {
        let replicates = |place| {
            [&model, &baseline].map(|own| own.replicates.get(&place).map_or(&[][..], Vec::as_slice))
        };
        let whole = differences([&model.metrics, &baseline.metrics], replicates(None));
        let compare = |(own, other): (&Slice, &Slice)| ComparedSlice {
            column: own.column.clone(),
            value: own.value.clone(),
            samples: own.samples,
            differences: differences([&own.metrics, &other.metrics], replicates(Some(own.place))),
        };
        let slices = model.slices.iter().zip(&baseline.slices).map(compare).collect();
        let mut warnings = model.warnings.clone();
        let further = baseline.warnings.iter().filter(|own| !model.warnings.contains(own));
        warnings.extend(further.map(|warning| format!("baseline: {warning}")));
        if whole.is_empty() {
            warnings.push(
                "no metric is defined for both models; the `coverage` of each says why".into(),
            );
        } else if whole.values().all(|difference| difference.interval.is_none()) {
            warnings.push(format!(
                "the data has too few independent {} for an interval; pass more data, or another \
                 column as {}",
                by.as_ref().map_or_else(|| "rows".into(), |by| format!("values of {by:?}")),
                Setting::Named("by")
            ));
        }
        Self {
            samples: model.report["samples"].as_u64().unwrap_or(0),
            by,
            differences: whole,
            slices,
            model: model.into_report(),
            baseline: baseline.into_report(),
            warnings,
        }
    }
}
