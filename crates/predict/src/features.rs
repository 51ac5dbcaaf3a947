//! The contents of `features.json` (docs/reference/export-format.md).

use std::collections::BTreeMap;

use downpour_core::model::init::Init;
use downpour_data::schema::Part;
use downpour_data::{Schema, Source};
use downpour_model::ModelSpec;
use serde::{Deserialize, Serialize};

use crate::{Graph, Result, RowType};

pub(crate) const FEATURES_FILE: &str = "features.json";
pub(crate) const ONNX_FILE: &str = "dense.onnx";
pub(crate) const PROFILE_FILE: &str = "profile.json";

/// The row that a key gets if its table does not have it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Unseen {
    /// The key's initial values, as in evaluation during training
    #[default]
    Initial,
    /// Zeros, like a missing value
    Zero,
}

/// A raw column that a model reads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Column {
    /// The name. A dot selects a field of a struct.
    pub name: String,
    /// How the model uses it.
    #[serde(flatten)]
    pub kind: ColumnKind,
}

/// How a model uses a [`Column`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", content = "length", rename_all = "snake_case")]
pub enum ColumnKind {
    /// One categorical value, or a list of them. The column may also be read as a number.
    Key,
    /// One number.
    Number,
    /// A list of this many numbers.
    Numbers(u32),
    /// The weight of each key of another column.
    Weights,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Features {
    #[serde(default)]
    pub(crate) job: String,
    pub(crate) checkpoint: String,
    #[serde(default)]
    pub(crate) created_ms: u64,
    pub(crate) seed: u64,
    #[serde(default)]
    pub(crate) unseen: Unseen,
    #[serde(default)]
    pub(crate) row_type: RowType,
    pub(crate) tables: BTreeMap<String, TableInfo>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) onnx: Option<Onnx>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) inputs: Vec<Column>,
    #[serde(default)]
    pub(crate) files: BTreeMap<String, FileInfo>,
    /// The description that training stored with the job.
    #[serde(flatten)]
    pub(crate) model: ModelSpec,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Onnx {
    pub(crate) file: String,
    /// The length of the file's prefix that is the template of `graph`.
    pub(crate) template_bytes: usize,
    #[serde(flatten)]
    pub(crate) graph: Graph,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileInfo {
    pub(crate) bytes: u64,
    pub(crate) crc32: u32,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct TableInfo {
    pub(crate) file: String,
    pub(crate) rows: u64,
    pub(crate) dim: usize,
    pub(crate) salt: u64,
    pub(crate) init: InitInfo,
    pub(crate) bf16: bool,
}

/// An [`Init`] with `f64` fields, so that readers in other languages get the exact values.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum InitInfo {
    Constant { constant: f64 },
    Uniform { low: f64, high: f64 },
    Normal { mean: f64, std: f64 },
}

impl From<Init> for InitInfo {
    fn from(init: Init) -> Self {
        match init {
            Init::Zeros => Self::Constant { constant: 0.0 },
            Init::Constant(value) => Self::Constant { constant: value.into() },
            Init::Uniform { low, high } => Self::Uniform { low: low.into(), high: high.into() },
            Init::Normal { mean, std } => Self::Normal { mean: mean.into(), std: std.into() },
        }
    }
}

impl From<InitInfo> for Init {
    fn from(init: InitInfo) -> Self {
        match init {
            InitInfo::Constant { constant } => Self::Constant(constant as f32),
            InitInfo::Uniform { low, high } => Self::Uniform { low: low as f32, high: high as f32 },
            InitInfo::Normal { mean, std } => Self::Normal { mean: mean as f32, std: std as f32 },
        }
    }
}

impl Features {
    /// Returns the schema that the dense network's inputs refer to, if one was stored.
    pub(crate) fn schema(&self) -> Result<Option<Schema>> {
        let own = self.onnx.as_ref().and_then(|onnx| onnx.graph.schema.clone());
        let own = own.map(Schema::new).transpose();
        let own = own.map_err(|error| crate::Error::model("the stored model", error))?;
        Ok(own.or_else(|| self.model.schema.clone()))
    }
}

/// Lists the columns that the features and numbers of `schema` read, each once.
pub(crate) fn columns(schema: &Schema) -> Vec<Column> {
    let mut uses = Vec::new();
    for feature in schema.features() {
        match &feature.source {
            Source::Column { column, weights, .. } => {
                uses.push((column.as_str(), ColumnKind::Key));
                uses.extend(weights.as_deref().map(|name| (name, ColumnKind::Weights)));
            }
            Source::Bucket { bucket, .. } => uses.push((&bucket.column, ColumnKind::Number)),
            Source::Cross { parts, .. } => uses.extend(parts.iter().map(|part| match part {
                Part::Column(column) => (column.as_str(), ColumnKind::Key),
                Part::Bucket(bucket) => (bucket.column.as_str(), ColumnKind::Number),
            })),
        }
    }
    uses.extend(schema.numbers().iter().map(|number| {
        let list = number.element.map(|(_, length)| ColumnKind::Numbers(length));
        (number.column.as_str(), list.unwrap_or(ColumnKind::Number))
    }));
    let mut columns = Vec::<Column>::new();
    for (name, kind) in uses {
        match columns.iter_mut().find(|column| column.name == name) {
            Some(column) if kind == ColumnKind::Key => column.kind = kind,
            Some(_) => {}
            None => columns.push(Column { name: name.into(), kind }),
        }
    }
    columns
}
