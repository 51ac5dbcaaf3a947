//! Lifts a manifest of version 1, whose *labels* became properties, claims and runs.

use std::collections::{BTreeMap, BTreeSet};

use downpour_core::cluster::attachment::AttachmentName;
use downpour_core::hash::salt;
use downpour_core::protocol::task_queue::{Plan, RunKey, TaskQueue, order_id};
use downpour_proto::convert::attachment::name_of;
use downpour_proto::v1;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::rename;
use crate::Malformed;

/// The labels that name an attachment or, if that is short, hold its content.
const ATTACHED: [&str; 5] =
    ["graph", "inventory", "inherited-positions", "inherited-runs", "run-files"];
/// The labels of running workers and of checks that training repeats by itself.
const DROPPED: [&str; 7] = [
    "input-cardinalities",
    "input-patterns",
    "input-presence",
    "mlflow-owner",
    "mlflow-writer",
    "staleness-warner",
    "started-over",
];
/// The visits to one plan whose keys are recognized. A job remembered 512 runs.
const VISITS_MAX: u64 = 1024;

/// Says which data a program's paths stood for.
#[derive(Deserialize)]
struct Phase {
    name: u64,
    plan: String,
    /// Whether the source of the job's warm start had trained it.
    is_inherited: bool,
}

struct Labels(BTreeMap<String, String>);

/// Lifts `manifest` if it has labels. Returns the contents of the attachments that they held.
pub(super) fn lift(manifest: &mut Value) -> Result<Vec<String>, Malformed> {
    let Some(fields) = manifest.as_object_mut() else { return Ok(Vec::new()) };
    let Some(labels) = fields.remove("labels") else { return Ok(Vec::new()) };
    let mut labels = Labels(parse("labels", labels)?);
    labels.0.retain(|key, text| !text.is_empty() && !DROPPED.contains(&key.as_str()));
    fields.entry("life").or_insert_with(|| "".into());
    fields.entry("writer_epoch").or_insert_with(|| 0.into());

    let mut claims = labels.take_claims()?;
    claims
        .extend(parse::<Option<Vec<_>>>("claims", manifest["claims"].take())?.unwrap_or_default());
    let by_work = BTreeMap::from_iter(claims.iter().map(|claim| (&claim.work, claim)));
    manifest["claims"] = json!(Vec::from_iter(by_work.values()));

    let phases: Vec<Phase> = labels.take("phases")?.unwrap_or_default();
    let datasets = labels.take("datasets")?.unwrap_or_default();
    if let Some(queue) = manifest.get_mut("task_queue").filter(|queue| queue.is_object()) {
        lift_queue(queue, datasets, &phases)?;
    }
    labels.inherit(&phases);
    labels.join_records()?;
    let contents = labels.attach();
    manifest["properties"] = json!(labels.0);
    Ok(contents)
}

fn parse<T: DeserializeOwned>(field: &str, value: Value) -> Result<T, Malformed> {
    serde_json::from_value(value).map_err(|error| Malformed::new(field, error.to_string()))
}

impl Labels {
    /// Removes a label whose text is JSON, and returns its value.
    fn take<T: DeserializeOwned>(&mut self, key: &str) -> Result<Option<T>, Malformed> {
        let value = self.0.remove(key).map(|text| serde_json::from_str(&text)).transpose();
        value.map_err(|error| Malformed::new(format!("labels.{key}"), error.to_string()))
    }

    fn take_claims(&mut self) -> Result<Vec<v1::ClaimRecord>, Malformed> {
        let claim = |work: String, definition: String, is_done: bool| v1::ClaimRecord {
            work,
            definition,
            parts: 1,
            done: Vec::from_iter(is_done.then_some(0)),
            ..Default::default()
        };
        let mut claims = Vec::new();
        if let Some(progress) = self.take::<Value>("warm-start")? {
            claims.push(claim("warm-start".into(), progress.to_string(), progress["done"] == true));
        }
        let uploads: BTreeMap<String, Value> = self.take("initial-rows")?.unwrap_or_default();
        for (table, upload) in uploads {
            claims.push(claim(format!("initial-rows/{table}"), String::new(), upload == "done"));
        }
        let imports: BTreeMap<String, Value> = self.take("imports")?.unwrap_or_default();
        for table in imports.keys() {
            claims.push(claim(format!("import/{table}"), String::new(), false));
        }
        Ok(claims)
    }

    /// Records the data that the source of a warm start had trained before its stream.
    fn inherit(&mut self, phases: &[Phase]) {
        let inherited = phases.iter().filter(|phase| phase.is_inherited);
        let plans =
            BTreeMap::from_iter(inherited.map(|phase| (phase.name, RunKey::first(&phase.plan).0)));
        if !plans.is_empty() {
            let left = BTreeSet::from_iter(plans.values());
            let runs = json!({"left": left, "last": null, "plans": plans, "is_on_stream": true});
            self.0.insert("inherited-runs".into(), runs.to_string());
        }
    }

    /// Joins the labels that are one property now.
    fn join_records(&mut self) -> Result<(), Malformed> {
        let paths: Option<Vec<String>> = self.take("training-data")?;
        let tables = self.0.remove("delta-tables");
        if paths.is_some() || tables.is_some() {
            let versions = Vec::from_iter(tables.iter().flat_map(|tables| tables.split(", ")));
            self.0.insert("data".into(), json!({"paths": paths, "versions": versions}).to_string());
        }
        let run = self.0.remove("mlflow-run");
        if let Some(key) = self.0.remove("mlflow-key").or_else(|| run.clone()) {
            self.0.insert("mlflow".into(), json!({"key": key, "run": run}).to_string());
        }
        if self.0.remove("graph-withdrawn").is_some() {
            self.0.entry("graph".into()).or_insert_with(|| crate::manifest::WITHDRAWN.into());
        }
        Ok(())
    }

    /// Replaces each content by the name of its attachment, and returns the contents.
    fn attach(&mut self) -> Vec<String> {
        // The first form of this list has only half of each ID. Without the list, a resume refuses
        // added files, and does not leave them for the next run.
        self.0.retain(|key, text| {
            key != "run-files" || text.ends_with(',') || AttachmentName::parse(text).is_some()
        });
        let is_inline = |key: &str, text: &str| {
            ATTACHED.contains(&key)
                && text != crate::manifest::WITHDRAWN
                && AttachmentName::parse(text).is_none()
        };
        let inline = self.0.iter_mut().filter(|(key, text)| is_inline(key, text));
        let replace = |text: &mut String| {
            let name = name_of(text.as_bytes()).to_string();
            std::mem::replace(text, name)
        };
        inline.map(|(_, text)| replace(text)).collect()
    }
}

/// `datasets` has the keys of the runs, oldest first, if the queue does not have them itself.
fn lift_queue(queue: &mut Value, datasets: Vec<u64>, phases: &[Phase]) -> Result<(), Malformed> {
    if let Some(plan) = queue.get_mut("plan") {
        rename(plan, "window_tasks", "buffer_tasks");
        if let Some(shape) = plan.get_mut("shape") {
            rename(shape, "stripe_windows", "stripe_buffers");
        }
    }
    let mut record: v1::TaskQueueRecord = parse("task_queue", queue.take())?;
    let stored = record.runs.take().filter(|runs| *runs != v1::Runs::default());
    let known = TaskQueue::try_from(record.clone())?;
    let own = plan_id(known.plan());
    let plans = phases.iter().map(|phase| phase.plan.as_str()).chain([own.as_str()]);
    let keys = BTreeMap::from_iter(plans.flat_map(run_keys));
    let key = |old: u64| keys.get(&old).copied().unwrap_or(old);

    let is_listed_apart = stored.is_none();
    let v1::Runs { mut left, mut current, .. } = stored.unwrap_or_else(|| {
        let mut left = datasets;
        let current = left.pop();
        v1::Runs { left, current, ..Default::default() }
    });
    // A worker defined the next queue before it changed the label. A checkpoint may be in between.
    if is_listed_apart && known.is_untouched() {
        left.extend(current.take_if(|run| run_keys(&own).all(|(old, _)| old != *run)));
    }
    let current = current.map(key);
    let left = BTreeSet::from_iter(left.into_iter().map(key).filter(|&run| Some(run) != current));
    let is_own = |phase: &&Phase| !phase.is_inherited && !phase.plan.starts_with("stream-");
    let named = phases.iter().filter(is_own);
    let named = BTreeMap::from_iter(named.map(|phase| (phase.name, RunKey::first(&phase.plan).0)));
    let (names, plans) = named.into_iter().unzip();
    record.runs = Some(v1::Runs { left: Vec::from_iter(left), current, names, plans });
    *queue = json!(record);
    Ok(())
}

fn plan_id(plan: &Plan) -> String {
    if plan.is_stream() {
        return plan.data.clone();
    }
    order_id(&plan.data, plan.shuffled.then_some(plan.seed))
}

/// Returns the old and the new key of each visit to a plan. They differ from the second visit on.
fn run_keys(plan: &str) -> impl Iterator<Item = (u64, u64)> {
    let first = RunKey::first(plan);
    (1..=VISITS_MAX).map(move |visit| (salt(&format!("{plan} {visit}")), first.of_visit(visit).0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lifted(labels: &Value, queue: &Value) -> (Value, Vec<String>) {
        let mut manifest = json!({"labels": labels, "task_queue": queue});
        let contents = lift(&mut manifest).unwrap();
        let once = manifest.clone();
        assert!(lift(&mut manifest).unwrap().is_empty() && manifest == once);
        (manifest, contents)
    }

    #[test]
    fn labels_become_properties_and_claims() {
        let labels = json!({
            "training-data": r#"["/a"]"#, "delta-tables": "/a@v1, /b@v2", "mlflow-key": "k",
            "mlflow-run": "r", "mlflow-owner": "w", "graph-withdrawn": "true", "run-files": "7,",
            "imports": r#"{"t":1}"#, "initial-rows": r#"{"t":"done"}"#, "last-import": "5",
        });
        let (manifest, contents) = lifted(&labels, &Value::Null);
        let expected = json!({
            "data": r#"{"paths":["/a"],"versions":["/a@v1","/b@v2"]}"#,
            "mlflow": r#"{"key":"k","run":"r"}"#, "graph": "withdrawn", "last-import": "5",
            "run-files": name_of(b"7,").to_string(),
        });
        assert_eq!((&manifest["properties"], contents), (&expected, vec!["7,".to_owned()]));
        let claims = manifest["claims"].as_array().unwrap().iter();
        let claims = Vec::from_iter(claims.map(|claim| json!([claim["work"], claim["done"]])));
        assert_eq!(claims, [json!(["import/t", []]), json!(["initial-rows/t", [0]])]);
    }

    #[test]
    fn later_visits_to_a_dataset_get_their_new_keys() {
        let [a, b] = ["a", "b"].map(|data| order_id(data, None));
        let old = |plan: &str, visit: u64| salt(&format!("{plan} {visit}"));
        let phases = json!([{"name": 5, "plan": a, "is_inherited": false}]).to_string();
        let plan =
            json!({"data": "b", "tasks": 1, "epochs": 1, "window_tasks": 1, "batch_size": 8});
        let runs = json!({"left": [old(&a, 1), old(&b, 1), old(&a, 2)], "current": old(&b, 2)});
        let (manifest, _) =
            lifted(&json!({"phases": phases}), &json!({"plan": plan, "runs": runs}));
        let record: v1::TaskQueueRecord = parse("", manifest["task_queue"].clone()).unwrap();
        let queue = TaskQueue::try_from(record).unwrap();
        let [a, b] = [a, b].map(|plan| RunKey::first(&plan));
        assert_eq!(*queue.runs().left, BTreeSet::from([a, b, a.of_visit(2)]));
        assert_eq!((queue.runs().current, queue.runs().plans[&5]), (Some(b.of_visit(2)), a));
    }
}
