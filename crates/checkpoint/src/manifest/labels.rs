//! Reads the labels in which version 0.1 kept a job's claims and its list of runs.

use std::collections::BTreeMap;

use downpour_core::protocol::claims::{Claim, Work};
use downpour_core::protocol::task_queue::{RUNS_MAX, RunKey, Runs, TaskQueue};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::Manifest;
use crate::Malformed;

/// Replaces those labels by the state that they stood for.
pub(super) fn upgrade(mut manifest: Manifest) -> Result<Manifest, Malformed> {
    let labels = &mut manifest.labels;
    labels.remove("started-over");
    let stored = manifest.claims.iter().map(|(work, claim)| (work.clone(), claim.clone()));
    manifest.claims = claims(labels)?.into_iter().chain(stored).collect();
    let keys: Vec<u64> = take(labels, "datasets")?;
    if let Some(queue) = &mut manifest.task_queue
        && *queue.runs() == Runs::default()
    {
        let mut parts = queue.to_parts();
        parts.runs = runs(&keys, queue);
        *queue = TaskQueue::from_parts(parts)?;
    }
    Ok(manifest)
}

fn take<T: DeserializeOwned + Default>(
    labels: &mut BTreeMap<String, String>,
    key: &str,
) -> Result<T, Malformed> {
    let Some(text) = labels.remove(key) else { return Ok(T::default()) };
    serde_json::from_str(&text)
        .map_err(|error| Malformed::new(format!("labels.{key}"), error.to_string()))
}

fn claims(labels: &mut BTreeMap<String, String>) -> Result<Vec<(Work, Claim)>, Malformed> {
    let claim = |definition: String, is_done: bool| Claim {
        done: is_done.then_some(0).into_iter().collect(),
        ..Claim::new(1, definition)
    };
    let mut claims = Vec::new();
    if let Some(progress) = take::<Option<Value>>(labels, "warm-start")? {
        claims.push((Work::WarmStart, claim(progress.to_string(), progress["done"] == true)));
    }
    for (table, upload) in take::<BTreeMap<String, Value>>(labels, "initial-rows")? {
        let work = format!("initial-rows/{table}").parse()?;
        claims.push((work, claim(String::new(), upload == "done")));
    }
    for table in take::<BTreeMap<String, Value>>(labels, "imports")?.keys() {
        claims.push((format!("import/{table}").parse()?, claim(String::new(), false)));
    }
    Ok(claims)
}

fn runs(keys: &[u64], queue: &TaskQueue) -> Runs {
    let mut runs = Runs::default();
    for &key in keys {
        runs.leave();
        runs.current = Some(RunKey(key));
    }
    // A worker defined the next queue before it changed the label. A checkpoint may be in between.
    let is_queues = |key| (1..=RUNS_MAX as u64).any(|visit| queue.plan().run_key(visit) == key);
    if queue.is_untouched() && !runs.current.is_some_and(is_queues) {
        runs.leave();
    }
    runs
}

#[cfg(test)]
mod tests {
    use downpour_core::protocol::task_queue::Plan;

    use super::*;

    #[test]
    fn labels_of_the_first_release_become_claims() {
        let labels = [
            ("warm-start", r#"{"source":"s","variables":[],"session":4,"done":false}"#),
            ("initial-rows", r#"{"a":"done","b":{"running":4}}"#),
            ("imports", r#"{"b":4}"#),
        ];
        let mut labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let claims = claims(&mut labels).unwrap();
        let found = claims.iter().map(|(work, claim)| format!("{work} {}", claim.is_finished()));
        assert_eq!(
            Vec::from_iter(found),
            ["warm-start false", "initial-rows/a true", "initial-rows/b false", "import/b false"]
        );
        assert!(labels.is_empty());
    }

    #[test]
    fn label_that_lags_behind_its_queue_names_a_left_run() {
        let queue = TaskQueue::new(Plan::stream("s".into(), 1), 0);
        let own = queue.plan().run_key(2);
        assert_eq!(runs(&[7, own.0], &queue), Runs { left: vec![RunKey(7)], current: Some(own) });
        assert_eq!(runs(&[7], &queue), Runs { left: vec![RunKey(7)], current: None });
    }
}
