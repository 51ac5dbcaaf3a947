//! The description of a model, and its form in JSON (docs/reference/export-format.md).

use downpour_features::schema::{ENCODING, check_encoding};
use downpour_features::{Objective, Schema, Spec};
use serde::{Deserialize, Serialize};

use crate::graph::Check;
use crate::signature::{OutputKind, Signature};

/// What a job's weights mean. It is stored with the job and in its checkpoints and exports.
///
/// Parts that are `None` are unknown, and are neither compared nor overwritten.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Json", into = "Json")]
pub struct ModelSpec {
    /// What turns the inputs into outputs.
    pub network: Option<Network>,
    /// How raw columns become inputs and labels.
    pub schema: Option<Schema>,
    /// What the outputs and the columns mean. It is never compared.
    pub signature: Signature,
}

/// The dense part of a model.
#[derive(Clone, Debug, PartialEq)]
pub enum Network {
    /// A network that Downpour implements, for both training and scoring.
    BuiltIn(BuiltIn),
    /// A network of the user's program, with the name that the program gave it. The name means
    /// nothing to Downpour, even if a built-in model has it too.
    Custom(String),
}

/// A built-in network. Its dense variables are named `net/…`.
#[derive(Clone, Debug, PartialEq)]
pub struct BuiltIn {
    /// The architecture.
    pub kind: Kind,
    /// The settings that cannot change once the model is trained.
    pub options: Options,
    /// What the training model returns for synthetic weights and inputs, against which exports are
    /// verified. It is never compared, because processors round differently.
    pub check: Option<Check>,
}

/// The built-in models.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Logistic regression.
    Logistic,
    /// A linear model, pairwise interactions and an MLP.
    DeepFm,
    /// A linear model and an MLP, in a checkpoint of format version 1. No worker trains it.
    WideDeep,
    /// User and item embeddings, in a checkpoint of format version 1. No worker trains it.
    MatrixFactorization,
}

impl Kind {
    /// The models that a worker trains, with their names and one-line descriptions.
    pub const ALL: [(Kind, &'static str, &'static str); 2] = [
        (Kind::Logistic, "lr", "logistic regression: one weight per key and per dense feature"),
        (Kind::DeepFm, "deepfm", "DeepFM: a factorization machine plus a multilayer perceptron"),
    ];

    /// The models that only score, and their names.
    const RETIRED: [(Kind, &'static str, &'static str); 2] =
        [(Kind::WideDeep, "wide-deep", ""), (Kind::MatrixFactorization, "mf-bpr", "")];

    fn stored() -> impl Iterator<Item = (Kind, &'static str)> {
        Self::ALL.into_iter().chain(Self::RETIRED).map(|(kind, name, _)| (kind, name))
    }

    /// Looks up a model that a worker trains.
    ///
    /// # Errors
    /// Fails with a message that lists the known names.
    pub fn named(name: &str) -> Result<Self, String> {
        let known = Self::ALL.iter().find(|(_, known, _)| *known == name);
        known.map(|(kind, ..)| *kind).ok_or_else(|| {
            let names = Self::ALL.map(|(_, name, _)| name).join(", ");
            format!("unknown model {name:?}; available models: {names}")
        })
    }

    /// Returns the model's name, such as `deepfm`.
    #[must_use]
    pub fn name(self) -> &'static str {
        Self::stored().find(|(kind, _)| *kind == self).map_or("", |(_, name)| name)
    }

    /// Returns the row width that this model needs for a table whose schema dimension is `dim`.
    #[must_use]
    pub fn table_dim(self, dim: u32) -> u32 {
        match self {
            Kind::Logistic => 1,
            Kind::DeepFm | Kind::WideDeep => dim + 1,
            Kind::MatrixFactorization => dim,
        }
    }
}

/// The settings of a [`BuiltIn`] network. Those that its kind does not have are `None`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Options {
    /// The widths of the hidden layers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hidden: Option<Vec<i64>>,
    /// The normalization of the hidden layers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub norm: Option<Norm>,
    /// The objective of the labels for which the schema file names none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub objective: Option<Objective>,
    /// The standard deviation of the initial embedding rows.
    pub init_std: f64,
}

/// The normalization of hidden layers, which is applied before the activation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Norm {
    /// No normalization.
    #[default]
    None,
    /// Batch normalization (Ioffe and Szegedy, 2015), like `torch.nn.BatchNorm1d`.
    Batch,
    /// Layer normalization (Ba et al., 2016), like `torch.nn.LayerNorm`.
    Layer,
}

impl ModelSpec {
    /// Describes a model. A built-in network declares its signature, and that of another is empty.
    #[must_use]
    pub fn new(network: Option<Network>, schema: Option<Schema>) -> Self {
        let signature = match (&network, &schema) {
            (Some(Network::BuiltIn(built_in)), Some(schema)) => {
                match (built_in.kind, schema.features()) {
                    (Kind::MatrixFactorization, [user, item, ..]) => {
                        Signature::retriever(schema, &[&user.name], &[&item.name])
                    }
                    _ => Signature::ranker(schema, OutputKind::Logits),
                }
            }
            _ => Signature::default(),
        };
        Self { network, schema, signature }
    }

    /// Returns the name of the network, such as `deepfm`.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        match self.network.as_ref()? {
            Network::BuiltIn(built_in) => Some(built_in.kind.name()),
            Network::Custom(name) => Some(name),
        }
    }

    /// Returns the network if it is built in.
    #[must_use]
    pub fn built_in(&self) -> Option<&BuiltIn> {
        match self.network.as_ref()? {
            Network::BuiltIn(built_in) => Some(built_in),
            Network::Custom(_) => None,
        }
    }

    /// Returns the architecture if the network is built in.
    #[must_use]
    pub fn kind(&self) -> Option<Kind> {
        self.built_in().map(|built_in| built_in.kind)
    }

    /// Adds what is known about `given`, which must have no [differences](ModelSpec::differences).
    /// The schema's settings that may change are taken from `given`. The first check stays.
    pub fn merge(&mut self, given: &ModelSpec) {
        self.signature.merge(&given.signature);
        if given.schema.is_some() {
            self.schema.clone_from(&given.schema);
        }
        match (&mut self.network, &given.network) {
            (Some(Network::BuiltIn(own)), Some(Network::BuiltIn(given))) if own.check.is_none() => {
                own.check.clone_from(&given.check);
            }
            (Some(Network::BuiltIn(_)), _) | (_, None) => {}
            (own, given) => own.clone_from(given),
        }
    }

    /// Returns the number of linear weights at the start of a table's rows of `width` floats, and
    /// the dimension of the embedding after them. Returns `None` if the model is unknown.
    #[must_use]
    pub fn row_layout(&self, table: &str, width: u32) -> Option<(u32, u32)> {
        self.network.as_ref()?;
        let dim = match self.kind() {
            Some(Kind::Logistic) => 0,
            Some(Kind::DeepFm | Kind::WideDeep) => {
                *self.schema.as_ref()?.tables().ok()?.get(table)?
            }
            Some(Kind::MatrixFactorization) | None => width,
        };
        Some((width.checked_sub(dim)?, dim))
    }
}

/// A [`ModelSpec`] as it is stored. Only a built-in network has `options`.
#[derive(Serialize, Deserialize)]
struct Json {
    /// Absent in encoding 1.
    encoding: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    model: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    options: Option<Options>,
    #[serde(skip_serializing_if = "Option::is_none")]
    schema: Option<Spec>,
    #[serde(skip_serializing_if = "Option::is_none")]
    check: Option<Check>,
    #[serde(default, skip_serializing_if = "Signature::is_empty")]
    signature: Signature,
}

impl From<ModelSpec> for Json {
    fn from(model: ModelSpec) -> Self {
        Self {
            encoding: Some(ENCODING),
            model: model.name().map(Into::into),
            options: model.built_in().map(|built_in| built_in.options.clone()),
            schema: model.schema.as_ref().map(|schema| schema.spec().clone()),
            check: model.built_in().and_then(|built_in| built_in.check.clone()),
            signature: model.signature,
        }
    }
}

impl TryFrom<Json> for ModelSpec {
    type Error = String;

    fn try_from(json: Json) -> Result<Self, String> {
        let Json { encoding, model, options, schema, check, signature } = json;
        check_encoding(encoding.unwrap_or(1))?;
        let network = |name: String| match (Kind::stored().find(|(_, own)| *own == name), options) {
            (Some((kind, _)), Some(options)) => Network::BuiltIn(BuiltIn { kind, options, check }),
            _ => Network::Custom(name),
        };
        let network = model.filter(|name| !name.is_empty()).map(network);
        let schema = schema.map(Schema::new).transpose().map_err(|error| error.to_string())?;
        let model = Self::new(network, schema);
        Ok(if signature.is_empty() { model } else { Self { signature, ..model } })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCHEMA: &str = "dim = 4\n[file]\ndelimiter = ';'\n[[key]]\ncolumns = 'c1..c3'\n\
        [[number]]\ncolumn = 'x'\nmean = 0.1\ndefault = 0.3\n[[label]]\ncolumn = 'y'";

    fn deepfm(output: f32) -> ModelSpec {
        let options = Options { hidden: Some(vec![8]), init_std: 0.01, ..Options::default() };
        let check = Some(Check { rows: 1, outputs: vec![vec![output]], ..Check::default() });
        let network = Network::BuiltIn(BuiltIn { kind: Kind::DeepFm, options, check });
        ModelSpec::new(Some(network), Some(Schema::parse(SCHEMA).unwrap()))
    }

    fn custom(name: &str) -> ModelSpec {
        ModelSpec { network: Some(Network::Custom(name.into())), ..deepfm(0.0) }
    }

    #[test]
    fn model_is_stored_losslessly() {
        for model in [deepfm(0.1), custom("mine"), custom("deepfm"), ModelSpec::default()] {
            let text = serde_json::to_string(&model).unwrap();
            assert_eq!(serde_json::from_str::<ModelSpec>(&text).unwrap(), model);
        }
    }

    #[test]
    fn other_encodings_are_refused_by_name() {
        for (text, encoding) in [("{}", 1), (r#"{"encoding":1}"#, 1), (r#"{"encoding":3}"#, 3)] {
            let error = serde_json::from_str::<ModelSpec>(text).unwrap_err().to_string();
            assert!(error.contains(&format!("encoding {encoding} is not supported")), "{error}");
        }
    }

    #[test]
    fn merging_never_forgets_a_built_in_network() {
        for given in [deepfm(0.2), custom("deepfm"), ModelSpec::default()] {
            let mut stored = deepfm(0.1);
            stored.merge(&given);
            assert_eq!(stored, deepfm(0.1));
        }
        let mut stored = ModelSpec::default();
        stored.merge(&deepfm(0.1));
        assert_eq!(stored, deepfm(0.1));
    }
}
