//! The step from format version 1 to version 2. It leaves anything of version 2 unchanged.

mod labels;

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use downpour_core::cluster::attachment::AttachmentName;
use downpour_core::model::optimizer::Rule;
use downpour_core::model::spec::VariableSpec;
use downpour_core::protocol::clocks::CLOCK_SHARD;
use downpour_core::protocol::task_queue::RunKey;
use downpour_proto::convert::attachment::name_of;
use downpour_proto::v1;
use serde::Deserialize;
use serde_json::{Value, json};

use super::Document;
use crate::channel::{Channel, Choice};
use crate::head::ShardHeader;
use crate::manifest::Manifest;
use crate::name::{CheckpointName, ownership_epoch};
use crate::repository::Repository;
use crate::{Error, Malformed};

/// In the metadata of an export's dense file, the value for a variable that [`has_parts_first`].
pub const PARTS_FIRST: &str = "parts-first";

pub(super) fn lift(kind: Document, document: &mut Value) -> Result<(), Malformed> {
    match kind {
        Document::Manifest => drop(labels::lift(document)?),
        Document::Export => document.get_mut("onnx").into_iter().for_each(lift_graph),
        Document::Graph => lift_graph(document),
        Document::Loaders => lift_loaders(document),
        // These have only lost or gained optional fields. See also `count_progress`.
        Document::ShardHeader | Document::Ownership | Document::Channel => {}
    }
    Ok(())
}

/// Moves the value of the field `old`, if there is one, to the field `new`.
fn rename(object: &mut Value, old: &str, new: &str) {
    if let Some(value) = object.as_object_mut().and_then(|fields| fields.remove(old)) {
        object[new] = value;
    }
}

/// Makes the one model that computed IDs the only stage.
fn lift_graph(graph: &mut Value) {
    let Some(ids) = graph.get_mut("ids").and_then(Value::as_object_mut) else { return };
    if let Some(template) = ids.remove("template") {
        let weights = ids.remove("weights");
        let features = ids.remove("features");
        let stage = json!({"template": template, "weights": weights, "features": features});
        ids.insert("stages".into(), json!([stage]));
    }
}

/// Replaces the IDs of plans by the keys of their first runs.
fn lift_loaders(state: &mut Value) {
    let Some(plan) = state["plan"].as_str().map(str::to_owned) else { return };
    let key = |plan: &str| if plan.is_empty() { 0 } else { RunKey::first(plan).0 };
    let visits = state["visits"].as_object().cloned().unwrap_or_default();
    state["visit"] = visits.get(&plan).cloned().unwrap_or_else(|| 0.into());
    state["visits"] =
        visits.into_iter().map(|(plan, count)| (key(&plan).to_string(), count)).collect();
    state["plan"] = key(&plan).into();
    state["is_inherited"] = false.into();
}

/// Returns whether the unmarked buffers of the export with this description have the layout of
/// version 1, if the description shows that. Without a table or a network, version 1 looks like
/// version 2. Version 3 exported the checkpoints of version 1 without [`PARTS_FIRST`].
#[must_use]
pub fn has_old_buffers(description: &[u8]) -> Option<bool> {
    let description: Value = serde_json::from_slice(description).unwrap_or_default();
    let has = |object: &Value, field| object.get(field).is_some();
    let table = description["tables"].as_object().and_then(|tables| tables.values().next());
    let format = description["format"].as_u64();
    if format > Some(3) || has(&description["onnx"], "response") {
        Some(false)
    } else if format == Some(3) {
        None
    } else if has(&description["onnx"], "fingerprint") {
        Some(true)
    } else {
        table.map(|table| has(table, "bf16"))
    }
}

/// Returns true for a variable that holds the parts of a buffer's elements.
#[must_use]
pub fn holds_parts(name: &str) -> bool {
    name.ends_with("/parts")
}

/// Returns true for a buffer of version 1. Its parts are its first dimension, and not its last.
#[must_use]
pub fn has_parts_first(variable: &VariableSpec) -> bool {
    holds_parts(&variable.name) && matches!(variable.optimizer.rule, Rule::Average(_))
}

/// Returns the content of the attachment `run-files` as little-endian IDs. Version 1 has a
/// hexadecimal number and a comma for each file.
#[must_use]
pub fn file_ids(content: &[u8]) -> Cow<'_, [u8]> {
    let text = str::from_utf8(content).ok().and_then(|text| text.strip_suffix(','));
    let parse = |digits| u64::from_str_radix(digits, 16).ok().map(u64::to_le_bytes);
    let ids = text.and_then(|text| text.split(',').map(parse).collect::<Option<Vec<_>>>());
    ids.map_or(Cow::Borrowed(content), |ids| ids.concat().into())
}

/// Gives a job the progress that its schedules follow. In version 1, they followed the clock.
pub(crate) fn count_progress(head: &mut ShardHeader, manifest: &Manifest) {
    let metadata = &mut head.metadata;
    let has_trained = metadata.variables.iter().any(|variable| variable.steps > 0);
    let has_counts = metadata.progress.is_some() || metadata.row_updates.is_some();
    if head.format == 1 && head.owner.shard == CLOCK_SHARD && has_trained && !has_counts {
        // Only the samples of the last run are known.
        let samples = manifest.task_queue.as_ref().map_or(0, |queue| queue.totals().samples);
        let steps = metadata.clock.saturating_add(1);
        metadata.progress = Some(v1::JobProgress { samples, steps, ..Default::default() });
    }
}

/// The fields of an ownership record that said what model servers serve.
#[derive(Deserialize)]
struct Claim {
    life: String,
    served_life: Option<String>,
    /// Every record of version 1 has this, and no later one.
    life_was_restored: Option<bool>,
}

impl Repository {
    /// Returns a manifest as it is stored, if it has format version 1.
    async fn with_labels(&self, job: &str, name: &CheckpointName) -> Result<Option<Value>, Error> {
        let stored = match self.stored_manifest(job, name).await {
            Err(error) if error.is_damage() => return Ok(None),
            stored => stored?,
        };
        let mut envelope: Value = serde_json::from_slice(&stored).unwrap_or_default();
        let manifest = envelope.get_mut("manifest").map(Value::take);
        Ok(manifest.filter(|manifest| manifest.get("labels").is_some()))
    }

    /// Returns an attachment that has no file, because a manifest of the job holds its content.
    pub(crate) async fn inline_attachment(
        &self,
        job: &str,
        name: AttachmentName,
    ) -> Result<Option<Bytes>, Error> {
        for checkpoint in self.names(job).await?.iter().rev() {
            let Some(mut manifest) = self.with_labels(job, checkpoint).await? else { continue };
            let mut contents = labels::lift(&mut manifest).into_iter().flatten();
            if let Some(content) = contents.find(|content| name_of(content.as_bytes()) == name) {
                return Ok(Some(content.into()));
            }
        }
        Ok(None)
    }

    /// Returns what version 1 served while no operator had set the live channel. `files` is a
    /// listing of the job's directory.
    pub(crate) async fn implied_live_channel(
        &self,
        job: &str,
        files: &BTreeMap<String, u64>,
    ) -> Result<Option<Channel>, Error> {
        let mut lives = Vec::new();
        let mut epochs = Vec::from_iter(files.keys().filter_map(|file| ownership_epoch(file)));
        epochs.sort_unstable();
        for &epoch in &epochs {
            let stored = self.stored_ownership(job, epoch).await?.unwrap_or_default();
            match serde_json::from_slice(&stored) {
                Ok(Claim { life, served_life, life_was_restored: Some(_) }) => {
                    lives = served_life.into_iter().chain([life]).collect();
                }
                _ => break,
            }
        }
        // The first checkpoints have neither an ownership record nor a life.
        if epochs.is_empty()
            && let Some(newest) = self.names(job).await?.last()
            && self.with_labels(job, newest).await?.is_some()
        {
            lives.push(String::new());
        }
        for life in lives {
            if self.servable(job, &life, |_| true).await?.is_some() {
                let choice = Choice { life, ..Choice::default() };
                return Ok(Some(Channel { revision: 0, choice }));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_ids_of_both_versions_give_the_same_bytes() {
        let binary = [7, u64::MAX].map(u64::to_le_bytes).concat();
        assert_eq!(file_ids(b"7,ffffffffffffffff,"), binary);
        assert_eq!(file_ids(&binary), binary);
        assert!(file_ids(b"").is_empty());
    }

    #[test]
    fn state_of_loaders_keeps_its_visits() {
        let mut state = json!({"plan": "a", "visits": {"a": 2, "b": 1}, "epochs": 3});
        lift_loaders(&mut state);
        let [a, b] = ["a", "b"].map(|plan| RunKey::first(plan).0);
        let visits = json!({a.to_string(): 2, b.to_string(): 1});
        let expected =
            json!({"plan": a, "visit": 2, "visits": visits, "epochs": 3, "is_inherited": false});
        assert_eq!(state, expected);
        lift_loaders(&mut state);
        assert_eq!(state, expected);
    }
}
