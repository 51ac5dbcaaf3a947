//! Shows the job's validation results, read from the workers' `evaluations.jsonl`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde_json::Value;

use super::progress::Tail;
use crate::output::count;

/// The validation results of a run. Every worker logs them, so each may be read several times.
#[derive(Default)]
pub(super) struct Validations {
    logs: Vec<Tail>,
    results: BTreeMap<u64, Value>,
}

impl Validations {
    pub(super) fn add(&mut self, log: PathBuf) {
        self.logs.push(Tail::of(log));
    }

    /// Returns one line for each result that has arrived since the last call.
    pub(super) fn read_new(&mut self) -> Vec<String> {
        let text: String = self.logs.iter_mut().map(Tail::lines).collect();
        let results = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let mut new: BTreeMap<u64, Value> =
            results.filter_map(|result| Some((result["validation"].as_u64()?, result))).collect();
        new.retain(|number, _| !self.results.contains_key(number));
        let lines = new.values().map(describe).collect();
        self.results.append(&mut new);
        lines
    }

    pub(super) fn into_results(self) -> Vec<Value> {
        self.results.into_values().collect()
    }
}

fn describe(result: &Value) -> String {
    let number = |name: &str| count(result[name].as_u64().unwrap_or(0));
    let metric = result["monitor"].as_str().unwrap_or_default();
    let mut parts = vec![
        format!("validation {}", number("validation")),
        format!("step {}", number("clock")),
        format!("epoch {}", number("epoch")),
        match result["value"].as_f64() {
            Some(value) => format!("{metric} {value:.5}"),
            None => format!("{metric} is undefined on the validation data"),
        },
    ];
    let loss = result["logloss"].as_f64().filter(|_| metric != "logloss");
    parts.extend(loss.map(|loss| format!("logloss {loss:.5}")));
    let scale = result["lr_scale"].as_f64().filter(|scale| *scale != 1.0);
    parts.extend(scale.map(|scale| format!("learning rate x {}", scale as f32)));
    parts.extend((result["best"] == true).then(|| "best".into()));
    parts.extend((result["stop"] == true).then(|| "stopping early".into()));
    parts.join("  ")
}
