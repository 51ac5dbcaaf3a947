//! Formats evaluations and comparisons as tables.

use std::collections::{BTreeMap, BTreeSet};

use downpour_engine::metrics::{Difference, Interval, constant_metrics, defined_metrics};
use downpour_evaluate::Comparison;
use serde_json::Value;

use crate::output::{self, count, number, one_line};

pub(super) fn report(report: &Value) -> String {
    let mut columns = Vec::<(String, BTreeMap<String, Option<f64>>)>::new();
    let mut add = |title: &str, constant_title: &str, section: &Value| {
        let constant = constant_metrics(section).into_iter();
        let constant = constant.map(|(name, value)| (name.into(), Some(value))).collect();
        columns
            .extend([(title.into(), defined_metrics(section)), (constant_title.into(), constant)]);
    };
    match report["labels"].as_object() {
        Some(labels) => {
            labels.iter().for_each(|(own, section)| add(own, &format!("{own} constant"), section));
        }
        None => add("MODEL", "CONSTANT", report),
    }
    let baselines = ["retriever", "popularity"];
    columns.extend(baselines.map(|name| (name.to_uppercase(), defined_metrics(&report[name]))));
    columns.retain(|(_, metrics)| !metrics.is_empty());
    let titles = Vec::from_iter(columns.iter().map(|(title, _)| format!(">{}", one_line(title))));
    let titles = Vec::from_iter(["METRIC"].into_iter().chain(titles.iter().map(String::as_str)));
    let names = BTreeSet::from_iter(columns.iter().flat_map(|(_, metrics)| metrics.keys()));
    let rows = names.into_iter().map(|name| {
        let cells = columns.iter().map(|(_, metrics)| number(metrics.get(name).copied().flatten()));
        [name.clone()].into_iter().chain(cells).collect()
    });
    let samples = count(report["samples"].as_u64().unwrap_or(0));
    let head = format!("{samples} samples, model {}", version(report));
    let mut parts = vec![head, output::table(&titles, rows)];
    if let Some(slices) = report["slices"].as_array() {
        let rows = slices.iter().flat_map(|slice| {
            let samples = slice["samples"].as_u64().unwrap_or(0);
            let head = slice_cells(
                slice["column"].as_str().unwrap_or_default(),
                slice["value"].as_str(),
                samples,
            );
            defined_metrics(&slice["metrics"]).into_iter().map(move |(name, value)| {
                let ends = serde_json::from_value(slice["intervals"][&name].clone()).ok();
                [&head[..], &[one_line(&name), number(value), interval(ends)]].concat()
            })
        });
        let titles = ["COLUMN", "VALUE", ">SAMPLES", "METRIC", ">MODEL", ">95% INTERVAL"];
        parts.push(output::table(&titles, rows));
    }
    parts.join("\n\n")
}

pub(super) fn comparison(comparison: &Comparison) -> String {
    const TITLES: [&str; 6] =
        ["METRIC", ">MODEL", ">BASELINE", ">DIFFERENCE", ">95% INTERVAL", "VERDICT"];
    let cells = |(name, found): (&String, &Difference)| {
        let numbers =
            [found.model, found.baseline, found.difference].map(|value| number(Some(value)));
        let verdict = found.verdict.unwrap_or("-").into();
        [&[one_line(name)], &numbers[..], &[interval(found.interval), verdict]].concat()
    };
    let units =
        comparison.by.as_ref().map_or_else(|| "rows".into(), |by| format!("values of {by:?}"));
    let head = format!(
        "{} samples, model {}, baseline {}\nThe intervals take the {units} as independent.",
        count(comparison.samples),
        version(&comparison.model),
        version(&comparison.baseline),
    );
    let mut parts = vec![head, output::table(&TITLES, comparison.differences.iter().map(cells))];
    if !comparison.slices.is_empty() {
        let rows = comparison.slices.iter().flat_map(|slice| {
            let head = slice_cells(&slice.column, slice.value.as_deref(), slice.samples);
            slice.differences.iter().map(move |own| [&head[..], &cells(own)].concat())
        });
        parts.push(output::table(&[&["COLUMN", "VALUE", ">SAMPLES"], &TITLES[..]].concat(), rows));
    }
    parts.join("\n\n")
}

fn version(report: &Value) -> &str {
    report["version"].as_str().unwrap_or_default()
}

fn slice_cells(column: &str, value: Option<&str>, samples: u64) -> [String; 3] {
    [one_line(column), one_line(value.unwrap_or("(missing)")), count(samples)]
}

fn interval(ends: Option<Interval>) -> String {
    ends.map_or_else(
        || "-".into(),
        |ends| format!("[{}]", ends.map(|end| number(Some(end))).join(", ")),
    )
}
