//! The properties of a job: the facts that it stores beside its variables.
//!
//! To the coordinators, a property is a text that workers set, or change by compare-and-set. Every
//! checkpoint has a copy of all properties. This module declares each property and its type. The
//! engine sends the changes.
//!
//! The record of the model is [`DESCRIPTION`] with [`GRAPH`]. That of the data is [`TRAINING_DATA`]
//! with [`RUN_FILES`], [`INVENTORY`], [`INHERITED_POSITIONS`] and [`INHERITED_RUNS`]. Each has one
//! small property, which changes by compare-and-set. The others are attachments, which need a
//! property each.
//!
//! The properties are statics, because a constant would compile its parser into every user.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Display;
use std::str::FromStr;

pub use downpour_checkpoint::manifest::WITHDRAWN;
use downpour_checkpoint::manifest::{
    BEST_PROPERTY, DENSE_HOLDER_PROPERTY, DESCRIPTION_PROPERTY, GRAPH_PROPERTY,
    LAST_IMPORT_PROPERTY, Manifest,
};
use downpour_checkpoint::migration::{self, Document, version_1};
use downpour_checkpoint::repository::Repository;
use downpour_core::cluster::attachment::AttachmentName;
use downpour_core::cluster::checkpoint::NetworkCheck;
use downpour_features::TimeUnits;
use downpour_features::drift::InputProfile;
use downpour_proto::v1;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::graph::Graph;
use crate::inherited::InheritedMeaning;
use crate::training_data::{
    FileIds, InheritedRuns, TrainedContents, TrainedFile, TrainedStream, TrainingData,
};
use crate::{Error, ModelSpec, Result};

/// What the weights mean. It changes only by compare-and-set, so of two workers with different
/// models only one can start.
pub static DESCRIPTION: Property<ModelSpec> = Property::json(DESCRIPTION_PROPERTY);
/// The dense network of a Python model. It is [withdrawn](Attached::is_withdrawn) once it no longer
/// fits the weights. A job that has merely never stored one lets a model server keep the network of
/// its export.
pub static GRAPH: Attached<Graph> = Attached {
    key: GRAPH_PROPERTY,
    decode: |content| migration::read(Document::Graph, content).map_err(|bad| bad.problem),
    encode: |graph| serde_json::to_vec(graph).expect("a graph serializes to JSON"),
};
/// The state of the optimizers with which the workers train the dense weights that they own. Only
/// the Python SDK reads it (`docs/reference/checkpoint-format.md`).
pub static OPTIMIZER_STATE: Attached<Vec<u8>> =
    Attached { key: "optimizer-state", decode: |content| Ok(content.to_vec()), encode: Vec::clone };
/// What the job's workers know of the files of its large datasets, in the stored form of
/// `downpour_data::Inventory`.
pub static INVENTORY: Attached<Vec<u8>> =
    Attached { key: "inventory", decode: |content| Ok(content.to_vec()), encode: Vec::clone };
/// What the job has been trained on.
pub static TRAINING_DATA: Property<TrainingData> = Property::json("data");
/// For each feature, whether any training data had lists for it.
pub static LIST_FEATURES: Property<BTreeMap<String, bool>> = Property::json("list-features");
/// The features whose keys had weights from a map or a vector in the latest training data.
pub static MAP_FEATURES: Property<BTreeSet<String>> = Property::json("map-features");
/// The lists of times that training has checked, and their units.
pub static TIME_UNITS: Property<TimeUnits> = Property::json("time-units");
/// How the inputs and labels of recent training data were distributed.
pub static INPUT_PROFILE: Attached<InputProfile> = Attached {
    key: "input-profile",
    decode: |content| serde_json::from_slice(content).map_err(|error| error.to_string()),
    encode: |profile| serde_json::to_vec(profile).expect("a profile serializes to JSON"),
};
/// How far the source of the job's warm start had read its streams.
pub static INHERITED_POSITIONS: Attached<Vec<v1::StreamPosition>> = Attached {
    key: "inherited-positions",
    decode: |content| serde_json::from_slice(content).map_err(|error| error.to_string()),
    encode: |positions| serde_json::to_vec(positions).expect("positions serialize to JSON"),
};
/// The `Schema::lists_id` with which the job, or else the source of its warm start, has last read
/// each stream, by the stream's ID. A stream that was read without lists has no entry.
pub static STREAM_LISTS: Property<BTreeMap<String, u64>> = Property::json("stream-lists");
/// The data that the source of the job's warm start, and its own sources, had trained on.
pub static INHERITED_RUNS: Attached<InheritedRuns> = Attached {
    key: "inherited-runs",
    decode: |content| serde_json::from_slice(content).map_err(|error| error.to_string()),
    encode: |runs| serde_json::to_vec(runs).expect("runs serialize to JSON"),
};
/// The files that the current run started with.
pub static RUN_FILES: Attached<FileIds> = Attached {
    key: "run-files",
    decode: |content| FileIds::from_bytes(&version_1::file_ids(content)),
    encode: FileIds::to_bytes,
};
/// What the files of the latest runs held, oldest first. A data ID covers only the ends of a file.
pub static FILE_CONTENTS: Attached<Vec<TrainedContents>> = Attached {
    key: "file-contents",
    decode: |content| serde_json::from_slice(content).map_err(|error| error.to_string()),
    encode: |contents| serde_json::to_vec(contents).expect("contents serialize to JSON"),
};
/// The files of the latest runs, oldest first.
pub static TRAINED_FILES: Attached<Vec<TrainedFile>> = Attached {
    key: "trained-files",
    decode: TrainedFile::list_from_bytes,
    encode: |files| files.iter().copied().flat_map(TrainedFile::to_bytes).collect(),
};
/// The latest folders and tables that the job has read as streams, oldest first.
pub static TRAINED_STREAMS: Attached<Vec<TrainedStream>> = Attached {
    key: "trained-streams",
    decode: |content| serde_json::from_slice(content).map_err(|error| error.to_string()),
    encode: |streams| serde_json::to_vec(streams).expect("streams serialize to JSON"),
};
/// The [ID](downpour_checkpoint::manifest::validation_id) of the validation whose model has the
/// best score. The validator sets it before it takes the checkpoint, because the task queue records
/// that checkpoint only afterward.
pub static BEST_VALIDATION: Property<String> = Property::plain(BEST_PROPERTY);
/// The session of rank 0 of a process group, from before the group's first step until it has stored
/// its dense weights. The coordinators take no checkpoint meanwhile.
pub static DENSE_HOLDER: Property<u64> = Property::plain(DENSE_HOLDER_PROPERTY);
/// Whether [`GRAPH`] must be compared with the workers' model. See [`NetworkCheck::PROPERTY`].
pub static NETWORK_CHECK: Property<String> = Property::plain(NetworkCheck::PROPERTY);
/// Whether [`GRAPH`] may be stale. See [`NetworkCheck::STALE_PROPERTY`].
pub static NETWORK_STALE: Property<String> = Property::plain(NetworkCheck::STALE_PROPERTY);
/// What the variables meant that a warm start has copied, or a model has defined, before the job
/// had a schema.
pub static INHERITED_MEANING: Property<InheritedMeaning> = Property::json("inherited-meaning");
/// The mean number of rows of a list, by which all workers scale the losses that compare them.
pub static LIST_LENGTH: Property<f64> = Property::plain("list-length");
/// What a program that runs again is checked against: the settings of the latest loop that had
/// work, the runs in which workers have stepped a scheduler, and those that other data displaced.
pub static LOOP_RECORDS: Property<BTreeMap<String, String>> = Property::json("loop-records");
/// The time of the last import or deletion of rows, in microseconds since the Unix epoch.
pub static LAST_IMPORT: Property<u64> = Property::plain(LAST_IMPORT_PROPERTY);

/// A property whose text stands for a `T`.
pub struct Property<T> {
    key: &'static str,
    parse: fn(&str) -> std::result::Result<T, String>,
    print: fn(&T) -> String,
}

impl<T> Clone for Property<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Property<T> {}

/// A property for a `T` of any size. Its text is the name of an attachment, which holds the value.
pub struct Attached<T> {
    key: &'static str,
    decode: fn(&[u8]) -> std::result::Result<T, String>,
    encode: fn(&T) -> Vec<u8>,
}

impl<T> Attached<T> {
    /// Returns the property that holds the attachment's name.
    #[must_use]
    pub fn property(&self) -> Property<String> {
        Property::plain(self.key)
    }

    /// Returns the attachment's name, or `None` if the property is not set or is withdrawn.
    pub fn name(&self, properties: &impl PropertyMap) -> Option<AttachmentName> {
        self.property().text(properties).and_then(AttachmentName::parse)
    }

    /// Returns true if the property has had a value that is no longer valid, and no new one.
    pub fn is_withdrawn(&self, properties: &impl PropertyMap) -> bool {
        self.property().text(properties) == Some(WITHDRAWN)
    }

    /// Converts a value to the attachment's content.
    #[must_use]
    pub fn encode(&self, value: &T) -> Vec<u8> {
        (self.encode)(value)
    }

    /// Converts the attachment's content to its value.
    ///
    /// # Errors
    /// Fails if this version cannot read the content.
    pub fn decode(&self, content: &[u8]) -> Result<T> {
        (self.decode)(content).map_err(|problem| self.unreadable(&problem))
    }

    /// Returns the error for content that this version cannot read.
    #[must_use]
    pub fn unreadable(&self, problem: &str) -> Error {
        unreadable(self.key, problem)
    }

    /// Returns the content in a checkpoint, or `None` if the property names no attachment.
    ///
    /// # Errors
    /// Fails if the attachment's file is damaged or cannot be read.
    pub async fn saved_content(
        &self,
        repository: &Repository,
        manifest: &Manifest,
    ) -> std::result::Result<Option<Vec<u8>>, downpour_checkpoint::Error> {
        let Some(name) = self.name(&manifest.properties) else { return Ok(None) };
        Ok(Some(repository.attachment(&manifest.job.name, name).await?.into()))
    }
}

/// The properties in a job's status or in a checkpoint's manifest.
pub trait PropertyMap {
    /// Returns the text of the property `key`.
    fn text(&self, key: &str) -> Option<&str>;
}

impl PropertyMap for BTreeMap<String, String> {
    fn text(&self, key: &str) -> Option<&str> {
        self.get(key).map(String::as_str)
    }
}

impl PropertyMap for HashMap<String, String> {
    fn text(&self, key: &str) -> Option<&str> {
        self.get(key).map(String::as_str)
    }
}

impl<T> Property<T> {
    /// Declares a property whose text is JSON.
    #[must_use]
    pub const fn json(key: &'static str) -> Self
    where
        T: Serialize + DeserializeOwned,
    {
        Self {
            key,
            parse: |text| serde_json::from_str(text).map_err(|error| error.to_string()),
            print: |value| serde_json::to_string(value).expect("a property serializes to JSON"),
        }
    }

    const fn plain(key: &'static str) -> Self
    where
        T: FromStr<Err: Display> + Display,
    {
        Self {
            key,
            parse: |text| text.parse::<T>().map_err(|error| error.to_string()),
            print: T::to_string,
        }
    }

    /// Returns the name under which the coordinators store the property.
    #[must_use]
    pub fn key(self) -> &'static str {
        self.key
    }

    /// Returns the property's value, or `None` if it is not set.
    ///
    /// # Errors
    /// Fails if this version cannot read the text.
    pub fn get(self, properties: &impl PropertyMap) -> Result<Option<T>> {
        self.text(properties).map(|text| self.parse(text)).transpose()
    }

    /// Returns the property's text, or `None` if it is not set.
    pub fn text(self, properties: &impl PropertyMap) -> Option<&str> {
        properties.text(self.key).filter(|text| !text.is_empty())
    }

    /// Converts the property's text to its value.
    ///
    /// # Errors
    /// Fails if this version cannot read the text.
    pub fn parse(self, text: &str) -> Result<T> {
        (self.parse)(text).map_err(|problem| unreadable(self.key, &problem))
    }

    /// Converts a value to the property's text. `None` becomes the empty text, which removes a
    /// property.
    #[must_use]
    pub fn print(self, value: Option<&T>) -> String {
        value.map(self.print).unwrap_or_default()
    }
}

fn unreadable(key: &str, problem: &str) -> Error {
    let problem = format!("{problem}; use the version of Downpour that wrote it");
    Error::invalid(format!("the job's property {key}"), problem)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn withdrawn_value_has_no_attachment() {
        let properties = |text: &str| BTreeMap::from([("graph".to_owned(), text.to_owned())]);
        let name = AttachmentName { sha256: [7; 32], bytes: 9 };
        let stored = properties(&name.to_string());
        assert_eq!((GRAPH.name(&stored), GRAPH.is_withdrawn(&stored)), (Some(name), false));
        let withdrawn = properties(WITHDRAWN);
        assert_eq!((GRAPH.name(&withdrawn), GRAPH.is_withdrawn(&withdrawn)), (None, true));
        assert!(!GRAPH.is_withdrawn(&properties("")));
    }

    #[test]
    fn unreadable_property_is_an_error_that_names_it() {
        let read =
            |text: &str| DESCRIPTION.get(&BTreeMap::from([("features/0".into(), text.into())]));
        assert_eq!(read("").unwrap(), None);
        let model = ModelSpec::default();
        assert_eq!(read(&DESCRIPTION.print(Some(&model))).unwrap(), Some(model));
        for text in ["[]", "7", "{"] {
            assert!(read(text).unwrap_err().to_string().contains("property features/0"), "{text}");
        }
    }
}
