//! Completes a report with the metrics at k and with the slices.

use downpour_features::{Encoded, Schema};
use serde_json::{Value, json};

use super::lists::ListRankings;
use super::report::SliceScorer;
use super::{Code, Coverage, Metrics, Scorer, Slice};
use crate::{Error, Result};

/// Accumulates what a [`Scorer`] cannot merge across workers.
pub struct Breakdown {
    pub(super) labels: Vec<String>,
    pub(super) slices: SliceScorer,
    pub(super) rankings: Option<ListRankings>,
}

impl Breakdown {
    /// Creates the metrics at `cutoffs`, and those of the slices of these `columns`.
    ///
    /// # Errors
    /// Fails if there are cutoffs, and the schema has nothing to rank.
    pub fn new(schema: &Schema, cutoffs: &[usize], columns: &[String]) -> Result<Self> {
        let rankings = (!cutoffs.is_empty()).then(|| ListRankings::new(schema, cutoffs, columns));
        Ok(Self {
            labels: schema.labels().iter().map(|label| label.name.clone()).collect(),
            slices: SliceScorer::default(),
            rankings: rankings.transpose()?,
        })
    }

    /// Adds a batch that `whole` has accepted. `codes` are those of a [`Slicer`](super::Slicer).
    ///
    /// # Errors
    /// Fails beyond a limit, for a ranking of sampled data, or if a slice splits a list.
    pub fn add(
        &mut self,
        whole: &Scorer,
        batch: &Encoded,
        outputs: &[f32],
        codes: &[Vec<Code>],
    ) -> Result<()> {
        if self.rankings.is_some() && whole.is_sampled() {
            let problem = "k cannot rank the negatives that sampling removed; use complete data";
            return Err(Error::usage(problem));
        }
        self.slices.add(whole, batch, outputs, codes)?;
        self.rankings.as_mut().map_or(Ok(()), |rankings| rankings.add(batch, outputs, codes))
    }

    /// Adds the metrics at k to a [report](super::Report::to_json), and gives `slices` the metrics
    /// that it then has.
    ///
    /// # Errors
    /// Fails if a slice splits the rows of a user.
    pub fn finish(mut self, report: &mut Value, slices: &mut [Slice]) -> Result<()> {
        let scored = self.slices.finish();
        for (label, name) in self.labels.iter().enumerate() {
            let wanted = defined_metrics(section(report, name));
            let prefix = prefix(&self.labels, label);
            for slice in slices.iter_mut() {
                let (column, code) = slice.place;
                let scores = &scored[column][usize::from(code)][label];
                for (metric, value) in scores.by_name() {
                    if wanted.contains_key(&metric) {
                        let name = format!("{prefix}{metric}");
                        let interval = value.and_then(|value| scores.interval(&metric, value));
                        slice.intervals.extend(interval.map(|interval| (name.clone(), interval)));
                        slice.metrics.insert(name, value);
                    }
                }
            }
        }
        let Some(rankings) = &mut self.rankings else { return Ok(()) };
        rankings.rank()?;
        for (at, &(label, _)) in rankings.labels.iter().enumerate() {
            let ranking = &rankings.whole[at];
            let coverage = json!(Coverage { unit: rankings.unit(), ..ranking.coverage() });
            let add = |section: &mut Value| {
                for (name, value) in ranking.by_name() {
                    section["coverage"][&name] = coverage.clone();
                    section[name] = value.into();
                }
            };
            let of_label =
                report.get_mut("labels").and_then(|all| all.get_mut(&self.labels[label]));
            if let Some(section) = of_label {
                add(section);
            }
            if label == 0 {
                add(report);
            }
            for slice in slices.iter_mut() {
                let ranking = &rankings.of_slice(slice.place)[at];
                slice.add_ranking(ranking, &prefix(&self.labels, label));
            }
        }
        Ok(())
    }
}

/// Returns what comes before the names of a label's metrics, where those of all labels are mixed.
pub(super) fn prefix(labels: &[String], label: usize) -> String {
    if label == 0 { String::new() } else { format!("{}.", labels[label]) }
}

fn section<'a>(report: &'a Value, label: &str) -> &'a Value {
    report["labels"].get(label).unwrap_or(report)
}

/// Returns the metrics that have a value in a report or in a part of it. Its counts are integers.
#[must_use]
pub fn defined_metrics(section: &Value) -> Metrics {
    let fields = section.as_object().into_iter().flatten().filter(|(_, value)| value.is_f64());
    fields.map(|(name, value)| (name.clone(), value.as_f64())).collect()
}

/// Returns the defined metrics of all `labels`, under the names that they have in a slice.
#[must_use]
pub fn metrics_of_labels(report: &Value, labels: &[String]) -> Metrics {
    let of_label = |(index, label): (usize, &String)| {
        let prefix = prefix(labels, index);
        let metrics = defined_metrics(section(report, label)).into_iter();
        metrics.map(move |(name, value)| (format!("{prefix}{name}"), value))
    };
    labels.iter().enumerate().flat_map(of_label).collect()
}
