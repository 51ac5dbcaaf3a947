//! Compares an export with the training model, and says what the comparison cannot show.

use std::collections::BTreeMap;

use downpour_core::model::init::Init;
use downpour_core::setting::Setting;
use downpour_features::Encoded;

use super::Options;
use crate::{Predictor, Result, RowType, Unseen};

/// The number of tables that a warning names.
const NAMED_TABLES_MAX: usize = 5;

/// Returns the mean and the largest difference between the predictions of two models.
pub(super) fn prediction_change(
    exact: &Predictor,
    exported: &Predictor,
    sample: &[Encoded],
) -> Result<Option<[f32; 2]>> {
    let mut changes = Vec::new();
    for batch in sample {
        let before = exact.run(&[batch])?.values;
        let after = exported.run(&[batch])?.values;
        for ((output, before), after) in exact.outputs().iter().zip(before).zip(after) {
            if !output.optional {
                changes.extend(before.iter().zip(after).map(|(old, new)| (old - new).abs()));
            }
        }
    }
    let mean = changes.iter().copied().map(f64::from).sum::<f64>() / changes.len() as f64;
    Ok(changes.into_iter().max_by(f32::total_cmp).map(|largest| [mean as f32, largest]))
}

/// The kinds of keys that a sample looks up in one table.
#[derive(Default)]
struct Sampled {
    kept: bool,
    dropped: bool,
    unseen: bool,
}

/// Returns a warning for each way in which the export changes a table that `sample` never meets.
pub(super) fn blind_spots(
    exact: &Predictor,
    exported: &Predictor,
    sample: &[Encoded],
) -> Vec<String> {
    let mut tables = BTreeMap::<usize, Sampled>::new();
    for (feature, table) in exact.shared.feed.lookups() {
        let sampled = tables.entry(table).or_default();
        for &key in sample.iter().flat_map(|batch| &batch.features[feature].keys) {
            if exported.tables[table].contains(key) {
                sampled.kept = true;
            } else if exact.tables[table].contains(key) {
                sampled.dropped = true;
            } else {
                sampled.unseen = true;
            }
        }
    }
    let features = &exported.shared.features;
    let mut missed = BTreeMap::<&str, Vec<String>>::new();
    let mut deciding = Vec::new();
    for (index, sampled) in tables {
        let table = &exported.tables[index];
        let mut miss = |what| missed.entry(what).or_default().push(format!("{:?}", table.name));
        let info = &features.tables[&table.name];
        let row_type = features.row_type.of_table(&table.name, info.decides_ids);
        if row_type != RowType::F32 && table.rows > 0 && !sampled.kept {
            miss("the rounded rows");
        }
        if table.rows < exact.tables[index].rows && !sampled.dropped {
            miss("the dropped rows");
        }
        let starts_at_zero = Init::from(info.init) == Init::Constant(0.0);
        if features.unseen == Unseen::Zero && !starts_at_zero {
            if !sampled.unseen {
                miss("the zeros for unseen keys");
            } else if info.decides_ids {
                deciding.push(format!("{:?}", table.name));
            }
        }
    }
    let warnings = missed.into_iter().map(|(what, tables)| {
        format!(
            "the prediction change does not cover {what} of {}, because the sample has no such \
             key; evaluate the export on data that does",
            list(&tables)
        )
    });
    // Both models score the sample with the IDs of the training model.
    let other_ids = (!deciding.is_empty()).then(|| {
        format!(
            "the prediction change does not cover the other IDs that the model computes from the \
             zeros for unseen keys of {}; evaluate the export on data that has such keys",
            list(&deciding)
        )
    });
    warnings.chain(other_ids).collect()
}

/// Returns a warning if `options` ask for smaller tables, which those that decide IDs cannot be.
pub(super) fn kept_exact(deciding: &[&String], options: &Options) -> Option<String> {
    let is_reduced = options.rows != RowType::F32 || options.min_count > 0;
    let tables = Vec::from_iter(deciding.iter().map(|name| format!("{name:?}")));
    (is_reduced && !tables.is_empty()).then(|| {
        format!(
            "the export has all rows of {} in f32, because the model computes IDs from them",
            list(&tables)
        )
    })
}

/// Returns the warning for an export that differs from the training model and has no sample.
pub(super) fn unmeasured(options: &Options) -> String {
    let cause = if options.weights_only {
        "it has no network".into()
    } else {
        format!("there is no data to compare them on; pass {}", Setting::ExportData)
    };
    format!(
        "the export's rows differ from the training model's, and the effect on predictions is \
         unknown, because {cause}"
    )
}

/// The trained rows whose keys do not occur in the counted data. They come from earlier data, a
/// warm start or sampled negatives, and may be frequent there.
pub(super) struct Uncounted {
    are_kept: bool,
    tables: Vec<String>,
}

impl Uncounted {
    pub(super) fn new(options: &Options) -> Self {
        Self { are_kept: options.keeps_uncounted(), tables: Vec::new() }
    }

    pub(super) fn add(&mut self, table: &str, rows: u64) {
        match rows {
            0 => {}
            1 => self.tables.push(format!("{table:?} (1 row)")),
            _ => self.tables.push(format!("{table:?} ({rows} rows)")),
        }
    }

    pub(super) fn warning(&self) -> Option<String> {
        if self.tables.is_empty() {
            return None;
        }
        let tables = list(&self.tables);
        let min_count = Setting::MinCount;
        let data = Setting::ExportData;
        Some(if self.are_kept {
            format!(
                "{min_count} counted only the latest training data, and kept the rows that do not \
                 occur in it, in {tables}; to count earlier data too, pass all of it as {data}"
            )
        } else {
            format!(
                "{min_count} dropped the rows that do not occur in {data}, in {tables}, and the \
                 prediction change cannot show their loss; pass all data whose keys should stay"
            )
        })
    }
}

fn list(tables: &[String]) -> String {
    match tables.split_at(tables.len().min(NAMED_TABLES_MAX)) {
        ([only], []) => format!("table {only}"),
        (named, []) => format!("tables {}", named.join(", ")),
        (named, others) => format!("tables {} and {} more", named.join(", "), others.len()),
    }
}
