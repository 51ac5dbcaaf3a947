//! The labels of a job: the facts that it stores beside its variables.
//!
//! To the coordinators, a label is a text that workers set, or change by compare-and-set. Every
//! checkpoint has a copy of all labels. This module declares each label and its type. The engine
//! sends the changes.
//!
//! The labels are statics, because a constant would compile its parser into every user.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Display;
use std::str::FromStr;

use downpour_checkpoint::catalog::Catalog;
use downpour_checkpoint::manifest::{BEST_LABEL, DESCRIPTION_LABEL, Manifest};
use downpour_core::cluster::attachment::AttachmentName;
use downpour_data::Inventory;
use downpour_data::drift::InputProfile;
use downpour_proto::v1;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::graph::Graph;
use crate::{Error, ModelSpec, Result};

/// What the weights mean. It changes only by compare-and-set, so of two workers with different
/// models only one can start.
pub static DESCRIPTION: Label<ModelSpec> = Label::json(DESCRIPTION_LABEL);
/// The dense network of a Python model.
pub static GRAPH: Attached<Graph> = Attached {
    key: "graph",
    decode: |content| serde_json::from_slice(content).map_err(|error| error.to_string()),
    encode: |graph| serde_json::to_vec(graph).expect("a graph serializes to JSON"),
};
/// What the job's workers know of the files of its large datasets.
pub static INVENTORY: Attached<Inventory> = Attached {
    key: "inventory",
    decode: |content| Inventory::from_bytes(content).map_err(|error| error.to_string()),
    encode: Inventory::to_bytes,
};
/// Set while the job has no network because its earlier one no longer fits the weights. A job that
/// has merely never stored one lets a model server keep the network of its export.
pub static GRAPH_WITHDRAWN: Label<bool> = Label::plain("graph-withdrawn");
/// The paths of the latest training data, which exports profile.
pub static TRAINING_DATA: Label<Vec<String>> = Label::json("training-data");
/// For each feature, whether any training data had lists for it.
pub static LIST_FEATURES: Label<BTreeMap<String, bool>> = Label::json("list-features");
/// How the inputs and labels of recent training data were distributed.
pub static INPUT_PROFILE: Attached<InputProfile> = Attached {
    key: "input-profile",
    decode: |content| serde_json::from_slice(content).map_err(|error| error.to_string()),
    encode: |profile| serde_json::to_vec(profile).expect("a profile serializes to JSON"),
};
/// The latest datasets that the model was trained on, oldest first.
pub static PHASES: Label<Vec<Phase>> = Label::json("phases");
/// How far the source of the job's warm start had read its streams.
pub static INHERITED_POSITIONS: Attached<Vec<v1::StreamPosition>> = Attached {
    key: "inherited-positions",
    decode: |content| serde_json::from_slice(content).map_err(|error| error.to_string()),
    encode: |positions| serde_json::to_vec(positions).expect("positions serialize to JSON"),
};
/// The Delta tables and versions of the current run, for people to read.
pub static DELTA_TABLES: Label<String> = Label::plain("delta-tables");
/// The files that the current run started with.
pub static RUN_FILES: Attached<FileIds> = Attached {
    key: "run-files",
    decode: |content| {
        FileIds::parse(&String::from_utf8_lossy(content)).map_err(|error| error.to_string())
    },
    encode: |ids| ids.to_string().into(),
};
/// The [ID](downpour_checkpoint::manifest::validation_id) of the validation whose model has the
/// best score. The validator sets it before it takes the checkpoint, because the task queue records
/// that checkpoint only afterward.
pub static BEST_VALIDATION: Label<String> = Label::plain(BEST_LABEL);
/// The time of the last import of rows, in microseconds since the Unix epoch.
pub static LAST_IMPORT: Label<u64> = Label::plain("last-import");

/// Says which data a program's paths stood for, so that a worker can skip it without opening it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Phase {
    /// A hash of the paths and the shuffle's seed.
    pub name: u64,
    /// The [ID](downpour_core::protocol::task_queue::order_id) of the data and its order.
    pub plan: String,
    /// Whether the source of the job's warm start has trained it.
    pub is_inherited: bool,
}

/// A label whose text stands for a `T`.
pub struct Label<T> {
    key: &'static str,
    parse: fn(&str) -> std::result::Result<T, String>,
    print: fn(&T) -> String,
}

impl<T> Clone for Label<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Label<T> {}

/// A label for a `T` of any size. Its text is the name of an attachment, which holds the value.
/// The text can also be the value itself, if that is short or comes from version 0.1.
pub struct Attached<T> {
    key: &'static str,
    decode: fn(&[u8]) -> std::result::Result<T, String>,
    encode: fn(&T) -> Vec<u8>,
}

impl<T> Attached<T> {
    /// Returns the label that holds the attachment's name.
    #[must_use]
    pub fn label(&self) -> Label<String> {
        Label::plain(self.key)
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
        (self.decode)(content).map_err(|problem| unreadable(self.key, &problem))
    }

    /// Returns the content in a checkpoint, or `None` if the label is not set.
    ///
    /// # Errors
    /// Fails if the attachment's file is damaged or cannot be read.
    pub async fn saved_content(
        &self,
        catalog: &Catalog,
        manifest: &Manifest,
    ) -> std::result::Result<Option<Vec<u8>>, downpour_checkpoint::Error> {
        let Some(text) = self.label().text(&manifest.labels) else { return Ok(None) };
        Ok(Some(match AttachmentName::parse(text) {
            Some(name) => catalog.attachment(&manifest.job.name, name).await?.into(),
            None => text.into(),
        }))
    }
}

/// The labels in a job's status or in a checkpoint's manifest.
pub trait LabelMap {
    /// Returns the text of the label `key`.
    fn text(&self, key: &str) -> Option<&str>;
}

impl LabelMap for BTreeMap<String, String> {
    fn text(&self, key: &str) -> Option<&str> {
        self.get(key).map(String::as_str)
    }
}

impl LabelMap for HashMap<String, String> {
    fn text(&self, key: &str) -> Option<&str> {
        self.get(key).map(String::as_str)
    }
}

impl<T> Label<T> {
    /// Declares a label whose text is JSON.
    #[must_use]
    pub const fn json(key: &'static str) -> Self
    where
        T: Serialize + DeserializeOwned,
    {
        Self {
            key,
            parse: |text| serde_json::from_str(text).map_err(|error| error.to_string()),
            print: |value| serde_json::to_string(value).expect("a label serializes to JSON"),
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

    /// Returns the name under which the coordinators store the label.
    #[must_use]
    pub fn key(self) -> &'static str {
        self.key
    }

    /// Returns the label's value, or `None` if it is not set.
    ///
    /// # Errors
    /// Fails if this version cannot read the text.
    pub fn get(self, labels: &impl LabelMap) -> Result<Option<T>> {
        self.text(labels).map(|text| self.parse(text)).transpose()
    }

    /// Returns the label's text, or `None` if it is not set.
    pub fn text(self, labels: &impl LabelMap) -> Option<&str> {
        labels.text(self.key).filter(|text| !text.is_empty())
    }

    /// Converts the label's text to its value.
    ///
    /// # Errors
    /// Fails if this version cannot read the text.
    pub fn parse(self, text: &str) -> Result<T> {
        (self.parse)(text).map_err(|problem| unreadable(self.key, &problem))
    }

    /// Converts a value to the label's text. `None` becomes the empty text, which removes a label.
    #[must_use]
    pub fn print(self, value: Option<&T>) -> String {
        value.map(self.print).unwrap_or_default()
    }
}

fn unreadable(key: &str, problem: &str) -> Error {
    let problem = format!("{problem}; use the version of Downpour that wrote it");
    Error::invalid(format!("the job's label {key}"), problem)
}

/// The value of [`RUN_FILES`]. Its text has a hexadecimal number and a comma for each file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileIds {
    ids: BTreeSet<u64>,
    /// The known bits. Version 0.1 stored the low eight digits of each ID, without commas.
    mask: u64,
}

impl FileIds {
    /// Collects the IDs of a dataset's files.
    pub fn new(ids: impl Iterator<Item = u64>) -> Self {
        Self { ids: ids.collect(), mask: u64::MAX }
    }

    /// Returns true if the run has the file with this ID.
    #[must_use]
    pub fn contains(&self, id: u64) -> bool {
        self.ids.contains(&(id & self.mask))
    }

    /// Returns true if `present` has all files of the run, and others.
    pub fn is_proper_subset(&self, present: impl Iterator<Item = u64>) -> bool {
        let present = BTreeSet::from_iter(present.map(|id| id & self.mask));
        self.ids.len() < present.len() && self.ids.is_subset(&present)
    }

    fn parse(text: &str) -> std::result::Result<Self, std::num::ParseIntError> {
        let (numbers, mask): (Vec<_>, _) = if text.ends_with(',') {
            (text.split_terminator(',').collect(), u64::MAX)
        } else {
            let digits = |start| text.get(start..start + 8).unwrap_or_default();
            ((0..text.len()).step_by(8).map(digits).collect(), u32::MAX.into())
        };
        let ids = numbers.into_iter().map(|digits| u64::from_str_radix(digits, 16));
        Ok(Self { ids: ids.collect::<std::result::Result<_, _>>()?, mask })
    }
}

impl Display for FileIds {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.ids.iter().try_for_each(|id| write!(f, "{id:x},"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_ids_have_all_bits_except_in_version_0_1() {
        let ids = FileIds::new([1 << 32 | 7, 9].into_iter());
        assert_eq!(RUN_FILES.decode(&RUN_FILES.encode(&ids)).unwrap(), ids);
        assert!(!ids.contains(7));
        let old = RUN_FILES.decode(b"0000000700000009").unwrap();
        assert!(old.is_proper_subset([1 << 32 | 7, 8, 9].into_iter()));
        assert!(old.contains(1 << 32 | 7) && !old.contains(8));
    }

    #[test]
    fn unreadable_label_is_an_error_that_names_it() {
        let read =
            |text: &str| DESCRIPTION.get(&BTreeMap::from([("features/0".into(), text.into())]));
        assert_eq!(read("").unwrap(), None);
        let model = ModelSpec::default();
        assert_eq!(read(&DESCRIPTION.print(Some(&model))).unwrap(), Some(model));
        for text in ["[]", "7", "{"] {
            assert!(read(text).unwrap_err().to_string().contains("label features/0"), "{text}");
        }
    }
}
