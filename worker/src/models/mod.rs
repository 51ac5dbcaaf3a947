//! Built-in models. They use the public API and serve as examples for custom training loops.
//!
//! A model chooses the dimension of each table in the schema ([`Kind::table_dim`]), keeps its dense
//! weights in a `VarStore`, and maps a [`Step`] to logits. DeepFM stores a key's linear weight in
//! front of its embedding, so each key needs only one row and one lookup.

mod check;
mod deepfm;
mod logistic;
mod loss;
mod mlp;

use std::collections::BTreeMap;

use downpour_core::setting::Setting;
use tch::Tensor;
use tch::nn::VarStore;

pub use check::check;
pub use deepfm::DeepFm;
pub use downpour_engine::metrics::Objective;
pub use downpour_model::{Kind, Norm};
pub use logistic::Logistic;
pub use loss::loss;

use crate::tensor::stack::summed;
use crate::{Error, Job, Result, Schema, Step, Table, TableHandle};

/// A model that outputs one logit or prediction per sample and label.
pub trait Model {
    /// Returns a tensor of shape `[batch]`, or `[batch, labels]` if there are several labels.
    /// `train` enables dropout and makes batch normalization use the statistics of the batch.
    ///
    /// # Panics
    ///
    /// May panic if the step's features do not match the [`Inputs`] that the model was built for.
    fn forward(&self, step: &Step, train: bool) -> Result<Tensor>;
}

/// The inputs of a built-in model: those of a step, or the synthetic ones of [`check()`].
trait Batch {
    /// Returns the `[batch, dim]` embedding of every feature. Padded features are summed.
    fn pooled(&self) -> Vec<Tensor>;
    /// See [`Step::stacked_embeddings`].
    fn stacked(&self, widths: &[usize]) -> Vec<Tensor>;
    /// See [`Step::dense`].
    fn numbers(&self) -> Tensor;
}

impl Batch for Step {
    fn pooled(&self) -> Vec<Tensor> {
        (0..self.features().count()).map(|feature| summed(self.embedding_at(feature))).collect()
    }

    fn stacked(&self, widths: &[usize]) -> Vec<Tensor> {
        self.stacked_embeddings(widths)
    }

    fn numbers(&self) -> Tensor {
        self.dense()
    }
}

/// A built-in [`Model`], which can also run without a cluster.
trait Network: Model {
    fn run(&self, batch: &dyn Batch, train: bool) -> Result<Tensor>;
}

/// Defines one table in the job for each table in the schema, for a model of this
/// `kind`. `table` builds a definition from a row width.
pub fn tables(
    kind: Kind,
    job: &Job,
    schema: &Schema,
    table: impl Fn(u32) -> Table,
) -> Result<BTreeMap<String, TableHandle>> {
    let define = |(name, dim)| (name, table(kind.table_dim(dim)).storage(schema.storage(name)));
    let handles = job.tables(schema.tables()?.into_iter().map(define).collect())?;
    Ok(handles.into_iter().map(|handle| (handle.name().to_owned(), handle)).collect())
}

/// Hyperparameters of the built-in models.
#[derive(Clone, Debug)]
pub struct Options {
    /// Sizes of the hidden layers.
    pub hidden: Vec<i64>,
    /// Dropout probability of the hidden layers.
    pub dropout: f64,
    /// Normalization of the hidden layers.
    pub norm: Norm,
}

/// Maximum size of a hidden layer.
const HIDDEN_MAX: i64 = 1 << 20;

/// The input and output dimensions of a model.
#[derive(Clone, Debug)]
pub struct Inputs {
    /// The row width of each categorical feature, in schema order.
    pub dims: Vec<i64>,
    /// Number of dense features.
    pub numbers: i64,
    /// Number of labels.
    pub labels: i64,
    /// The objective of each label.
    pub objectives: Vec<Objective>,
}

impl Inputs {
    /// Derives the dimensions of a model from a schema. Fails if the schema has no label.
    pub fn new(kind: Kind, schema: &Schema) -> Result<Self> {
        if schema.labels().is_empty() {
            return Err(Error::usage(
                "the schema has no [[label]]; add one to define what the model predicts",
            ));
        }
        if let Some(passthrough) = schema.passthrough().first() {
            return Err(Error::usage(format!(
                "a built-in model cannot use the [[passthrough]] column {:?}; remove that section, \
                 or train with the Python SDK",
                passthrough.column
            )));
        }
        refuse_classes(schema)?;
        refuse_ranking(schema)?;
        let dims = schema.features().iter().map(|feature| kind.table_dim(feature.dim).into());
        Ok(Self {
            dims: dims.collect(),
            numbers: schema.numbers().len() as i64,
            labels: schema.labels().len() as i64,
            objectives: schema
                .labels()
                .iter()
                .map(|label| label.objective.unwrap_or_default())
                .collect(),
        })
    }
}

/// The built-in models and their loss have one output per label.
fn refuse_classes(schema: &Schema) -> Result<()> {
    match schema.labels().iter().find(|label| !label.classes().is_empty()) {
        None => Ok(()),
        Some(label) => Err(Error::usage(format!(
            "label {:?} has `classes`, which the Rust worker's models and loss do not support; \
             train a model of the Python package, or make the label binary with `positive`",
            label.name
        ))),
    }
}

/// The built-in loss is a sum over single rows.
fn refuse_ranking(schema: &Schema) -> Result<()> {
    match schema.labels().iter().find(|label| label.ranks()) {
        None => Ok(()),
        Some(label) => Err(Error::usage(format!(
            "label {:?} has a pairwise or listwise objective, which the Rust worker's models do \
             not support; train with `job.fit` in Python, or set another `objective`",
            label.name
        ))),
    }
}

/// Builds a model with its dense weights in `vars`.
///
/// # Errors
/// Fails if the inputs or options do not suit the model.
pub fn build(
    kind: Kind,
    vars: &VarStore,
    inputs: &Inputs,
    options: &Options,
) -> Result<Box<dyn Model>> {
    Ok(network(kind, vars, inputs, options)?)
}

fn network(
    kind: Kind,
    vars: &VarStore,
    inputs: &Inputs,
    options: &Options,
) -> Result<Box<dyn Network>> {
    if let Some(width) = options.hidden.iter().find(|width| !(1..=HIDDEN_MAX).contains(*width)) {
        return Err(Error::usage(format!(
            "{}: layer size {width} must be between 1 and {HIDDEN_MAX}",
            Setting::ModelOption("hidden")
        )));
    }
    let has_hidden = kind == Kind::DeepFm && !options.hidden.is_empty();
    if options.norm != Norm::None && !has_hidden {
        return Err(Error::usage(format!(
            "{} applies to the hidden layers of deepfm; remove it for this model",
            Setting::ModelOption("norm")
        )));
    }
    let root = vars.root();
    Ok(match kind {
        Kind::Logistic => Box::new(Logistic::new(&root, inputs)?),
        Kind::DeepFm => Box::new(DeepFm::new(&root, inputs, options)?),
        Kind::WideDeep | Kind::MatrixFactorization => {
            return Err(Error::usage(format!(
                "the model {} only scores; to train on from its rows, use {} in a new job",
                kind.name(),
                Setting::WarmStart
            )));
        }
    })
}

/// Selects the labels that receive a model's shared terms, such as the linear weights of the keys.
///
/// One term cannot be both a logit and a quantity such as seconds. If the labels have different
/// objectives, only the binary ones receive it.
#[derive(Debug)]
struct SharedTerms(Option<Tensor>);

impl SharedTerms {
    fn new(inputs: &Inputs, device: tch::Device) -> Self {
        let mask: Vec<f32> = inputs
            .objectives
            .iter()
            .map(|&objective| f32::from(objective == Objective::Binary))
            .collect();
        let is_mixed = mask.contains(&0.0) && mask.contains(&1.0);
        Self(is_mixed.then(|| Tensor::from_slice(&mask).to_device(device)))
    }

    /// Adds a term of shape `[batch, 1]` to outputs of shape `[batch, labels]`.
    fn add(&self, outputs: &Tensor, term: &Tensor) -> Result<Tensor> {
        Ok(match &self.0 {
            Some(mask) => outputs.f_add(&term.f_mul(mask)?)?,
            None => outputs.f_add(term)?,
        })
    }
}

/// Squeezes `[batch, 1]` to `[batch]`, to match [`Step::labels`].
fn as_labels(logits: &Tensor) -> Result<Tensor> {
    Ok(if logits.size().get(1) == Some(&1) {
        logits.f_squeeze_dim(1)?
    } else {
        logits.shallow_clone()
    })
}

/// Returns the row width that all features share, which DeepFM needs to multiply embeddings.
fn common_dim(inputs: &Inputs) -> Result<i64> {
    match inputs.dims.as_slice() {
        [] => Err(Error::usage("deepfm needs at least one key, bucket or cross in the schema")),
        [first, rest @ ..] if rest.iter().all(|dim| dim == first) => Ok(*first),
        dims => Err(Error::usage(format!(
            "deepfm needs one `dim` for all tables, but the schema has {:?}",
            dims.iter().map(|dim| dim - 1).collect::<std::collections::BTreeSet<_>>()
        ))),
    }
}
