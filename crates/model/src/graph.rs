//! The dense network of a model: an ONNX graph without its weights, and how to feed it.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use downpour_core::softmax::Softmax;
use downpour_features::{SamplingRate, Spec, UnusedInputs};
use serde::{Deserialize, Serialize};

/// A dense network that can take the weights of any checkpoint of its job.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Graph {
    /// A serialized ONNX `ModelProto` that lacks the initializers in `weights`. JSON holds it as
    /// Base64.
    #[serde(default, skip_serializing_if = "Vec::is_empty", with = "base64_text")]
    pub template: Vec<u8>,
    /// The dense variables that become initializers, under their own names.
    pub weights: Vec<String>,
    /// The inputs of this graph and of `ids`.
    pub inputs: Vec<Input>,
    /// The names of the graph's outputs.
    pub outputs: Vec<String>,
    /// What users receive.
    pub predictions: Vec<Output>,
    /// The schema of the raw columns, if it is not the job's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schema: Option<Spec>,
    /// The results that the graph must reproduce.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<Check>,
    /// The graph that runs before the lookups, if the model computes IDs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ids: Option<IdGraph>,
    /// Whether the graph is a Python model's `forward` on a batch, which needs no arguments from
    /// the user. Training on a stream replaces only such a graph.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub automatic: bool,
    /// Why a prediction may be of the wrong kind. Every export of the graph repeats this warning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub doubt: Option<String>,
    /// What the Python model computed when it was converted. A worker that cannot repeat the
    /// export's call, because it lacks its `predict` function, compares its model with this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response: Option<Response>,
    /// The inputs of the schema on which no prediction depends.
    #[serde(default, skip_serializing_if = "UnusedInputs::is_empty")]
    pub unused: UnusedInputs,
    /// The padded features whose keys fill the last positions, and not the first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub padded_at_start: Vec<String>,
    /// Whether the prediction `score` is the dot product of `user` and `item` also if `user` skips
    /// the unknown items of a history. Otherwise, it is the network's own result.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub scores_vectors: bool,
}

/// The results of a Python model's `forward` for synthetic weights, rows and arguments.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Response {
    /// The kinds and shapes of the arguments. Only the results for equal ones are comparable.
    pub arguments: String,
    /// The first values of each result.
    pub results: Vec<Vec<f32>>,
}

impl Graph {
    /// Returns true if a lookup multiplies the rows of a feature by the weights of its keys.
    #[must_use]
    pub fn uses_weights_of(&self, feature: &str) -> bool {
        let parts = self.inputs.iter().flat_map(|input| match &input.source {
            Source::Rows { parts } => parts.as_slice(),
            _ => &[],
        });
        let weighted = parts.filter(|part| part.weighted);
        weighted.flat_map(|part| part.features.iter().flatten()).any(|name| name == feature)
    }

    /// Returns the features that follow those of the schema.
    pub fn computed_features(&self) -> impl Iterator<Item = &ComputedFeature> {
        self.ids.iter().flat_map(|ids| &ids.stages).flat_map(|stage| &stage.features)
    }
}

/// The part of a model that computes IDs, for example by slicing a matrix or from other rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdGraph {
    /// The stages, in the order in which they run.
    pub stages: Vec<IdStage>,
    /// The features of the schema that cannot be padded, with the number of keys in every row.
    pub complete: BTreeMap<String, usize>,
    /// The indices of the schema's numbers that are IDs, and so must be present and exact.
    pub numbers: Vec<usize>,
}

/// One ONNX model of an [`IdGraph`]. It may read the rows of the features of earlier stages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdStage {
    /// Like [`Graph::template`].
    #[serde(with = "base64_text")]
    pub template: Vec<u8>,
    /// Those of [`Graph::weights`] that this stage uses.
    pub weights: Vec<String>,
    /// The stage's outputs.
    pub features: Vec<ComputedFeature>,
}

/// An output of an [`IdStage`]. A [`Part`] looks it up like a feature of the schema.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComputedFeature {
    /// The name of the feature and of the output.
    pub name: String,
    /// The number of keys per sample.
    pub length: usize,
}

/// An input of a [`Graph`]. Its first dimension is the batch.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Input {
    /// The name in the ONNX graph.
    pub name: String,
    /// Where the values come from.
    #[serde(flatten)]
    pub source: Source,
}

/// The values of an [`Input`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Source {
    /// Rows of embedding tables.
    Rows {
        /// The lookups, whose results are concatenated for each sample.
        parts: Vec<Part>,
    },
    /// The schema's numbers.
    Numbers {
        /// The start and end of the numbers to use. Default: all.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        range: Option<[usize; 2]>,
    },
    /// For each of the schema's numbers, 1 if it is missing and otherwise 0.
    MissingNumbers,
    /// Keys as 64-bit integers.
    Keys {
        /// The features whose keys are concatenated for each sample.
        features: Vec<String>,
    },
    /// The numbers of keys, as 64-bit integers. They also suit a runtime that narrows those.
    Lengths {
        /// The features, each of which gives one number for each sample.
        features: Vec<String>,
    },
    /// A parallel column of a history: times as 64-bit integers, or numbers.
    Parallel {
        /// The name of the column in the schema, as the only element.
        features: Vec<String>,
    },
    /// A tensor that cannot be computed from raw columns.
    Argument,
}

/// One lookup in an embedding table.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Part {
    /// The table's name.
    pub table: String,
    /// The features whose keys are looked up, or `None` if raw columns cannot give them.
    pub features: Option<Vec<String>>,
    /// How the rows of one sample are combined.
    pub pool: Pool,
    /// Whether pooling uses the keys' weights.
    #[serde(default)]
    pub weighted: bool,
    /// A key that counts as missing.
    #[serde(default)]
    pub padding: Option<u64>,
}

/// How a [`Part`] combines the rows of one sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Pool {
    /// As the schema says, with weights. A padded feature is summed.
    Feature,
    /// The weighted sum.
    Sum,
    /// The weighted mean.
    Mean,
    /// The weighted sum, divided by the Euclidean norm of the weights.
    Sqrtn,
    /// The maximum of each element.
    Max,
    /// One row per key, followed by zeros up to the feature's length.
    None,
}

/// A named prediction: some columns of one output of the graph.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Output {
    /// The name that users see, which is usually that of a label.
    pub name: String,
    /// The graph's output.
    pub output: String,
    /// The first column of that output.
    pub start: usize,
    /// The number of values per row.
    pub width: usize,
    /// Whether the graph returns logits, which become probabilities.
    pub sigmoid: bool,
    /// Whether the graph returns one logit per class, which the softmax turns into probabilities.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub softmax: bool,
    /// For a multiclass label, the class of each value.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub classes: Vec<String>,
    /// The rate to correct for. Without `sigmoid`, the graph then returns probabilities.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub negative_sampling_rate: Option<SamplingRate>,
    /// Whether the prediction is returned only on request.
    #[serde(default)]
    pub optional: bool,
}

impl Output {
    /// Converts one sample's values of the graph to what users receive, and appends them to `out`.
    #[inline]
    pub fn predict(&self, values: &[f32], out: &mut Vec<f32>) {
        if self.softmax {
            let softmax = Softmax::new(values);
            out.extend((0..values.len()).map(|class| softmax.probability(class) as f32));
        } else {
            out.extend(values.iter().map(|&value| self.prediction(value)));
        }
    }

    #[inline]
    fn prediction(&self, value: f32) -> f32 {
        let rate = self.negative_sampling_rate;
        if !self.sigmoid {
            return rate.map_or(value, |rate| rate.correct_probability(value));
        }
        let logit = rate.map_or(value, |rate| rate.correct_logit(value));
        1.0 / (1.0 + (-logit).exp())
    }
}

/// The outputs of the training model for the weights and inputs that [`probe`] generates.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Check {
    /// The batch size.
    pub rows: usize,
    /// The values of the integer inputs, by name.
    #[serde(default)]
    pub keys: BTreeMap<String, Vec<i64>>,
    /// The values of each output of the graph, row-major.
    pub outputs: Vec<Vec<f32>>,
}

/// Returns the synthetic values of a weight or an input in a [`Check`], row-major.
#[must_use]
pub fn probe(name: &str, shape: &[u64], is_weight: bool) -> Vec<f32> {
    let count: u64 = shape.iter().product();
    let scale = match shape {
        [rows @ (1..), _, ..] if is_weight => 1.0 / ((count / rows) as f64).sqrt(),
        _ => 0.5,
    };
    let shift = f64::from(is_weight && name.ends_with("running_var"));
    let length = name.len() as f64;
    let sum: f64 = name.bytes().map(f64::from).sum();
    let value = |i: u64| (0.37 * length + 1.7 * i as f64 + 0.013 * sum).sin() * scale + shift;
    (0..count).map(|i| value(i) as f32).collect()
}

mod base64_text {
    use serde::de::Error as _;
    use serde::{Deserializer, Serializer};

    use super::*;

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&BASE64_STANDARD.encode(bytes))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        BASE64_STANDARD.decode(String::deserialize(from)?).map_err(D::Error::custom)
    }
}
