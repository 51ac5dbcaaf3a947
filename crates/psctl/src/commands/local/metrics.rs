//! Formats the metrics of an evaluation report (`docs/reference/evaluation.md`).

use serde_json::{Map, Value};

use crate::output::count;

/// Returns the name and text of each number in `report`, with one line per label if there are
/// several. `data` names the evaluated data, such as `test`.
pub(super) fn lines<'a>(report: &'a Map<String, Value>, data: &str) -> Vec<(&'a str, String)> {
    let Some(labels) = report.get("labels").and_then(Value::as_object) else {
        return report.keys().filter_map(|name| line(report, name, data)).collect();
    };
    let mut lines = Vec::from_iter(line(report, "samples", data));
    for (label, scores) in labels {
        let Some(scores) = scores.as_object() else { continue };
        let data = format!("{data}, {label}");
        lines.extend(scores.keys().filter_map(|name| line(scores, name, &data)));
    }
    lines
}

fn line<'a>(scores: &Map<String, Value>, name: &'a str, data: &str) -> Option<(&'a str, String)> {
    let coverage = scores.get("coverage").map_or(&Value::Null, |all| &all[name]);
    let number = |field: &str| coverage[field].as_u64().unwrap_or(0);
    let mut text = match scores.get(name)? {
        Value::Number(value) => match value.as_u64() {
            Some(value) => format!("{} ({data})", count(value)),
            None => format!("{:.5} ({data})", value.as_f64()?),
        },
        // Omit the metrics that do not apply, such as the AUC of a regression.
        _ if number("covered") + number("left_out") == 0 => return None,
        _ => format!("undefined ({data}): {}", coverage["undefined"].as_str()?),
    };
    if let Some(reasons) = coverage["reasons"].as_object() {
        let reasons = reasons.iter().map(|(reason, left_out)| {
            format!("{} ({})", count(left_out.as_u64().unwrap_or(0)), reason.replace('_', " "))
        });
        let covered = count(number("covered"));
        let unit = coverage["unit"].as_str().unwrap_or("rows");
        text +=
            &format!("; covers {covered} {unit}, left out {}", Vec::from_iter(reasons).join(", "));
    }
    // The report has its own `samples`, which counts training samples.
    Some((if name == "samples" { "test samples" } else { name }, text))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn lines_show_coverage_and_why_a_metric_is_undefined() {
        let report = json!({"samples": 5, "rmse": 1.0, "labels": {"buy": {
            "auc": null, "rmse": 1.0, "user_auc": null,
            "coverage": {
                "auc": {"covered": 5, "left_out": 0, "undefined": "only one class occurs"},
                "rmse": {"unit": "rows", "covered": 3, "left_out": 2, "reasons": {"missing_label": 2}},
                "user_auc": {"covered": 0, "left_out": 0, "undefined": "the schema sets no `user`"},
            },
        }}});
        let expected = [
            ("test samples", "5 (test)"),
            ("auc", "undefined (test, buy): only one class occurs"),
            ("rmse", "1.00000 (test, buy); covers 3 rows, left out 2 (missing label)"),
        ];
        let expected = expected.map(|(name, text)| (name, text.to_owned()));
        assert_eq!(lines(report.as_object().unwrap(), "test"), expected);
    }
}
