//! The contents of `features.json` (docs/reference/export-format.md).

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use downpour_checkpoint::migration::Versioned;
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::Projection;
use downpour_core::model::spec::Variable;
use downpour_features::schema::Part;
use downpour_features::{ParallelKind, Schema, Source, TimeUnits};
use serde::{Deserialize, Serialize};

use super::RowType;
use crate::describe::Inputs;
use crate::graph::Graph;
use crate::inherited::InheritedMeaning;
use crate::{Error, ModelSpec, Result};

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

/// Who froze a variable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FrozenBy {
    /// The training program. The next program decides anew.
    Program,
    /// A command such as `psctl job set`, which holds for every program.
    Operator,
}

impl FrozenBy {
    /// Returns who froze `variable`, or `None` if it is not frozen.
    #[must_use]
    pub fn of(variable: &Variable) -> Option<Self> {
        let by = if variable.declared().frozen { Self::Program } else { Self::Operator };
        variable.spec.optimizer.frozen.then_some(by)
    }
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
    /// The time of each item of a history, as exact integers or timestamps.
    Times,
    /// One such time, at which the model predicts.
    Time,
    /// A number for each item of a history.
    ParallelNumbers,
}

/// The contents of `features.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Features {
    /// The job that trained the model.
    pub job: String,
    /// The ID of that job's life, which changes when the job starts fresh.
    #[serde(default)]
    pub life: String,
    /// The name of the exported checkpoint.
    pub checkpoint: String,
    /// When that checkpoint was taken, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The seed of the job's initial rows.
    pub seed: u64,
    /// The row of keys that the tables do not have.
    pub unseen: Unseen,
    /// How the tables store their rows.
    pub row_type: RowType,
    /// The number of rare rows that the checkpoint has and the export lacks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dropped_rows: Option<NonZeroU64>,
    /// The embedding tables, by name.
    pub tables: BTreeMap<String, TableInfo>,
    /// The files of a large model, each with a range of the hashes of all tables.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<String>,
    /// The frozen variables, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub frozen: BTreeMap<String, FrozenBy>,
    /// The dense network, if the export has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub onnx: Option<Onnx>,
    /// The raw columns that the model reads.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inputs: Vec<Column>,
    /// The features whose columns had one value per row in training, and so cannot take a list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub single_valued: Vec<String>,
    /// The features whose columns were maps or vectors in training, and so need weights.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub map_features: BTreeSet<String>,
    /// For a model without a schema, what the variables of its warm start meant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inherited_meaning: Option<InheritedMeaning>,
    /// The lists of times that training has checked, and their units.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub time_units: TimeUnits,
    /// All other files of the export, by name.
    pub files: BTreeMap<String, FileInfo>,
    /// The description that training stored with the job.
    #[serde(flatten)]
    pub model: ModelSpec,
}

/// The ONNX file of an export.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Onnx {
    /// The file's name.
    pub file: String,
    /// The length of the file's prefix that is the template of `graph`.
    pub template_bytes: usize,
    /// The network, without its template.
    #[serde(flatten)]
    pub graph: Graph,
}

/// The size and checksum of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileInfo {
    /// The size in bytes.
    pub bytes: u64,
    /// The CRC-32 (IEEE).
    pub crc32: u32,
}

/// An embedding table of an export.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TableInfo {
    /// The file's name. It is empty if the export has [parts](Features::parts).
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub file: String,
    /// The salt of the hash that assigns the keys to parts, and to the slices of a group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub part_salt: Option<u64>,
    /// The number of rows.
    pub rows: u64,
    /// The number of floats in a row.
    pub dim: usize,
    /// The salt of the initializer.
    pub salt: u64,
    /// The initializer.
    pub init: InitInfo,
    /// Whether a reader rounds every row to bfloat16. Only format version 1 sets this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub bf16: bool,
    /// Whether the model computes IDs from these rows, which are then neither rounded nor dropped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub decides_ids: bool,
    /// The constraint that a reader applies to every row, including initial ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub projection: Option<ProjectionInfo>,
}

/// A [`Projection`] with an `f64` norm, so that readers in other languages get the exact value.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct ProjectionInfo {
    pub norm: f64,
    pub is_fixed: bool,
    pub norm_type: u8,
    pub width: u32,
}

impl From<Projection> for ProjectionInfo {
    fn from(Projection { norm, is_fixed, norm_type, width }: Projection) -> Self {
        Self { norm: norm.into(), is_fixed, norm_type, width }
    }
}

impl From<ProjectionInfo> for Projection {
    fn from(ProjectionInfo { norm, is_fixed, norm_type, width }: ProjectionInfo) -> Self {
        Self { norm: norm as f32, is_fixed, norm_type, width }
    }
}

/// An [`Init`] with `f64` fields, so that readers in other languages get the exact values.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
#[allow(missing_docs)]
pub enum InitInfo {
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
    ///
    /// # Errors
    /// Fails if the schema of the network is invalid.
    pub fn schema(&self) -> Result<Option<Schema>> {
        let own = self.onnx.as_ref().and_then(|onnx| onnx.graph.schema.clone());
        let own = own.map(Schema::new).transpose();
        let own = own.map_err(|error| Error::invalid("the stored model", error))?;
        let schema = own.or_else(|| self.model.schema.clone());
        Ok(match &self.onnx {
            Some(onnx) => schema.map(|schema| schema.without(&onnx.graph.unused)),
            None => schema,
        })
    }

    /// Returns what `features.json` holds: these fields, and the [`Inputs`] of the schema.
    #[must_use]
    pub fn with_inputs(&self) -> impl Serialize {
        #[derive(Serialize)]
        struct Described<'a> {
            #[serde(flatten)]
            features: &'a Features,
            #[serde(flatten)]
            inputs: Option<Inputs<'a>>,
        }
        let inputs = self.model.schema.as_ref().map(Inputs::new);
        Versioned::new(Described { features: self, inputs })
    }
}

/// Lists the columns that the features and numbers of `schema` read, each once.
#[must_use]
pub fn columns(schema: &Schema) -> Vec<Column> {
    let mut uses = Vec::new();
    for feature in schema.features().iter().filter(|feature| schema.uses_feature(&feature.name)) {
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
    uses.extend(schema.parallel_inputs().map(|parallel| {
        let kind = match parallel.kind {
            ParallelKind::Time if parallel.now_of.is_some() => ColumnKind::Time,
            ParallelKind::Time => ColumnKind::Times,
            ParallelKind::Number | ParallelKind::Label => ColumnKind::ParallelNumbers,
        };
        (parallel.column.as_str(), kind)
    }));
    let numbers = schema.numbers().iter().filter(|number| schema.uses_number(number));
    uses.extend(numbers.map(|number| {
        let list = number.element.map(|(_, length)| ColumnKind::Numbers(length));
        (number.column.as_str(), list.unwrap_or(ColumnKind::Number))
    }));
    let mut columns = Vec::<Column>::new();
    for (name, kind) in uses {
        match columns.iter_mut().find(|column| column.name == name) {
            Some(column) if kind == ColumnKind::Key => column.kind = kind,
            Some(column) if (column.kind, kind) == (ColumnKind::Number, ColumnKind::Time) => {
                column.kind = kind;
            }
            Some(_) => {}
            None => columns.push(Column { name: name.into(), kind }),
        }
    }
    columns
}
