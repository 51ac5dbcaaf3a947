//! Puts metrics and parameters into the form that MLflow stores without loss. Does no I/O.
//!
//! MLflow rejects a whole batch for one invalid name. For a value of the wrong JSON type, it
//! answers 200 and silently drops the rest of the request.

use std::collections::{BTreeMap, VecDeque};
use std::time::SystemTime;

use downpour_core::hash::salt;
use serde_json::{Value, json};

/// MLflow's limits for one request.
const METRICS_MAX: usize = 1000;
const PARAMS_MAX: usize = 100;
/// MLflow's limits for names and parameter values, in characters.
const NAME_MAX: usize = 250;
const VALUE_MAX: usize = 6000;
/// The number of metrics that a [`Buffer`] holds.
const BUFFER_MAX: usize = 50_000;

/// Returns the current time as MLflow expects it, in milliseconds since the Unix epoch.
#[must_use]
pub fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// One point of a curve. It keeps its timestamp, so MLflow stores it once even if it is resent.
#[derive(Clone, Debug, PartialEq)]
pub struct Metric {
    /// The name of the curve. It need not be [valid](valid_name).
    pub name: String,
    /// The value, which need not be finite.
    pub value: f64,
    /// The position on the curve.
    pub step: u64,
    /// See [`now_ms`].
    pub time_ms: u64,
}

impl Metric {
    /// Returns an entry of `metrics` in a `runs/log-batch` request.
    pub fn to_json(&self) -> Value {
        let value = match self.value {
            f64::INFINITY => json!("Infinity"),
            f64::NEG_INFINITY => json!("-Infinity"),
            value if value.is_nan() => json!("NaN"),
            value => json!(value),
        };
        let step = i64::try_from(self.step).unwrap_or(i64::MAX);
        json!({"key": valid_name(&self.name), "value": value, "step": step, "timestamp": self.time_ms})
    }
}

/// A bounded queue of metrics that drops the oldest ones when it is full.
#[derive(Debug, Default)]
pub struct Buffer(VecDeque<Metric>);

impl Buffer {
    /// Returns the number of metrics.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns true if there are no metrics.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Appends metrics.
    pub fn extend(&mut self, metrics: Vec<Metric>) {
        self.0.extend(metrics);
        self.0.drain(..self.0.len().saturating_sub(BUFFER_MAX));
    }

    /// Moves the timestamps that are before `time_ms` up to it.
    pub fn postpone(&mut self, time_ms: u64) {
        self.0.iter_mut().for_each(|metric| metric.time_ms = metric.time_ms.max(time_ms));
    }

    /// Removes the oldest metrics, as many as fit into one request.
    pub fn take(&mut self) -> Vec<Metric> {
        self.0.drain(..self.0.len().min(METRICS_MAX)).collect()
    }

    /// Undoes [`Buffer::take`].
    pub fn put_back(&mut self, metrics: Vec<Metric>) {
        metrics.into_iter().rev().for_each(|metric| self.0.push_front(metric));
        self.extend(Vec::new());
    }
}

/// Rewrites a name to one that MLflow accepts, such as `ndcg@10` to `ndcg_at_10`.
pub fn valid_name(name: &str) -> String {
    let allowed = |c: char| if c.is_alphanumeric() || "_-. :/".contains(c) { c } else { '_' };
    let name: String = name.replace('@', "_at_").chars().map(allowed).take(NAME_MAX).collect();
    // A name must also be a normalized relative path.
    let parts = name.split('/').filter(|part| !matches!(*part, "" | "."));
    let name = Vec::from_iter(parts).join("/").replace("..", "__");
    if name.is_empty() { "_".into() } else { name }
}

/// Returns the numbers in an evaluation report, named by their path under `prefix`.
pub fn numbers(prefix: &str, report: &Value) -> Vec<(String, f64)> {
    match report {
        Value::Object(fields) => (fields.iter())
            .filter(|(name, value)| !(*name == "coverage" && value.is_object()))
            .flat_map(|(name, value)| numbers(&format!("{prefix}/{name}"), value))
            .collect(),
        other => Vec::from_iter(other.as_f64().map(|value| (prefix.into(), value))),
    }
}

/// What must be sent to record a set of parameters in a run.
#[derive(Debug, Default, PartialEq)]
pub struct ParamUpdate {
    /// The bodies of `runs/log-batch` requests, without the run ID.
    pub batches: Vec<Value>,
    /// The names and contents of the artifacts for values that are too long.
    pub artifacts: Vec<(String, String)>,
}

impl ParamUpdate {
    /// Compares `wanted`, whose names are valid, with a run's `params` and `tags`. A parameter
    /// cannot change, so a later value becomes the tag `changed.NAME`.
    pub fn new(
        wanted: &BTreeMap<String, String>,
        params: &BTreeMap<String, String>,
        tags: &BTreeMap<String, String>,
    ) -> Self {
        let mut update = Self::default();
        let mut new = Vec::new();
        let mut changed = Vec::new();
        for (name, text) in wanted {
            let file = (text.chars().count() > VALUE_MAX)
                .then(|| format!("params/{}-{:016x}.txt", name.replace('/', "_"), salt(text)));
            let value =
                file.as_ref().map_or_else(|| text.clone(), |file| format!("artifact {file}"));
            let tag = valid_name(&format!("changed.{name}"));
            match tags.get(&tag).or_else(|| params.get(name)) {
                Some(current) if *current == value => continue,
                Some(_) => changed.push(json!({"key": tag, "value": value})),
                None => new.push(json!({"key": name, "value": value})),
            }
            update.artifacts.extend(file.map(|file| (file, text.clone())));
        }
        update.batches.extend(new.chunks(PARAMS_MAX).map(|params| json!({"params": params})));
        update.batches.extend(changed.chunks(PARAMS_MAX).map(|tags| json!({"tags": tags})));
        update
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metric(value: f64, step: u64) -> Metric {
        Metric { name: "a@1".into(), value, step, time_ms: 7 }
    }

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|&(name, value)| (name.into(), value.into())).collect()
    }

    #[test]
    fn names_are_rewritten_to_valid_ones() {
        for (name, valid) in [
            ("ndcg@10", "ndcg_at_10"),
            ("f(x)=1,2%+", "f_x__1_2__"),
            ("/a//./b/", "a/b"),
            ("../a", "__/a"),
            ("p99:ms größe.x-y", "p99:ms größe.x-y"),
            ("", "_"),
        ] {
            assert_eq!(valid_name(name), valid);
        }
        assert_eq!(valid_name(&format!("{}/b", "ä".repeat(249))), "ä".repeat(249));
    }

    #[test]
    fn values_that_are_not_finite_are_sent_as_strings() {
        let sent = metric(0.5, 3).to_json();
        assert_eq!(sent, json!({"key": "a_at_1", "value": 0.5, "step": 3, "timestamp": 7}));
        let sent =
            [f64::NAN, f64::INFINITY, f64::NEG_INFINITY].map(|value| metric(value, 0).to_json());
        assert_eq!(sent.map(|metric| metric["value"].clone()), ["NaN", "Infinity", "-Infinity"]);
    }

    #[test]
    fn a_buffer_is_bounded_and_keeps_its_order() {
        let mut buffer = Buffer::default();
        buffer.extend((0..BUFFER_MAX as u64 + 5).map(|step| metric(0.0, step)).collect());
        let first = buffer.take();
        assert_eq!((first.len(), first[0].step), (METRICS_MAX, 5));
        buffer.extend(vec![metric(0.0, 0)]);
        buffer.put_back(first.clone());
        assert_eq!(buffer.len(), BUFFER_MAX);
        assert_eq!(buffer.take()[..METRICS_MAX - 1], first[1..]);
    }

    #[test]
    fn a_report_yields_its_defined_metrics() {
        let report = json!({
            "auc": 0.5, "rmse": null, "coverage": {"auc": {"covered": 3}},
            "labels": {"buy": {"auc": 1}}, "warnings": ["text"],
        });
        let expected = [("final/auc".into(), 0.5), ("final/labels/buy/auc".into(), 1.0)];
        assert_eq!(numbers("final", &report), expected);
    }

    #[test]
    fn changed_parameters_become_tags() {
        let wanted = map(&[("new", "1"), ("same", "2"), ("other", "3"), ("back", "4")]);
        let params = map(&[("same", "2"), ("other", "0"), ("back", "4")]);
        let update = ParamUpdate::new(&wanted, &params, &map(&[("changed.back", "5")]));
        let pair = |key: &str, value: &str| json!({"key": key, "value": value});
        let tags = [pair("changed.back", "4"), pair("changed.other", "3")];
        assert_eq!(update.batches, [json!({"params": [pair("new", "1")]}), json!({"tags": tags})]);
    }

    #[test]
    fn many_or_long_parameters_are_split_up() {
        let mut wanted: BTreeMap<_, _> = (0..100).map(|n| (format!("p{n}"), "x".into())).collect();
        wanted.insert("schema".into(), "x".repeat(VALUE_MAX + 1));
        let update = ParamUpdate::new(&wanted, &map(&[]), &map(&[]));
        let [(file, text)] = &update.artifacts[..] else { panic!("{update:?}") };
        assert_eq!(*text, wanted["schema"]);
        let last = json!({"params": [{"key": "schema", "value": format!("artifact {file}")}]});
        assert_eq!(update.batches[1..], [last]);
    }
}
