//! Runs the [`IdGraph`] of a model, whose results become further features of a batch.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use downpour_features::{Encoded, Keys, Schema};

use crate::feed::{Feed, Fetched};
use crate::onnx::proto::TensorProto;
use crate::onnx::{self, Graph, IdGraph, IdStage};
use crate::runtime::{Network, Port};
use crate::{Error, Result};

/// From here on, a 32-bit float stands for several integers.
const FLOAT_ID_LIMIT: f32 = (1u32 << f32::MANTISSA_DIGITS) as f32;
/// What errors call the graph.
const OBJECT: &str = "the ID graph";

/// An [`IdGraph`] with the weights of one version.
pub(crate) struct IdNetwork {
    pub(crate) stages: Vec<Stage>,
    /// The inputs of the dense network, followed by those that only the stages have.
    pub(crate) ports: Vec<Port>,
    schema: Arc<Schema>,
    /// Each feature that must be complete, with its number of keys.
    complete: Vec<(usize, usize)>,
    /// The numbers that are IDs.
    numbers: Vec<usize>,
}

/// An [`IdStage`] with the weights of one version.
pub(crate) struct Stage {
    network: Network,
    /// The position of each input in [`IdNetwork::ports`].
    pub(crate) inputs: Vec<usize>,
    /// The positions of the computed features in a batch.
    pub(crate) features: Range<usize>,
    /// The names of the computed features.
    outputs: Vec<String>,
    /// The number of keys per row of each computed feature.
    lengths: Vec<usize>,
}

/// A value that the model cannot take: its column, its row in the batch, and the reason.
pub(crate) type Refusal = (String, usize, String);

impl IdNetwork {
    /// Loads the ID graph of `graph`, if it has one, with the weights in the file of `dense`.
    pub(crate) fn new(
        graph: &Graph,
        schema: &Arc<Schema>,
        dense: &Network,
    ) -> Result<Option<Arc<Self>>> {
        let Some(ids) = &graph.ids else { return Ok(None) };
        let IdGraph { stages: described, complete, numbers } = ids;
        if numbers.iter().any(|&number| number >= schema.numbers().len()) {
            return Err(Error::model(OBJECT, "it uses unknown numbers"));
        }
        let weights = onnx::bound_weights(graph, dense.files())?;
        let mut ports = dense.inputs().to_vec();
        let mut stages = Vec::new();
        let mut first_feature = schema.features().len();
        for stage in described {
            stages.push(Stage::new(stage, &weights, first_feature, &mut ports)?);
            first_feature += stage.features.len();
        }
        let complete = (schema.features().iter().enumerate())
            .filter_map(|(index, feature)| Some((index, *complete.get(&feature.name)?)));
        Ok(Some(Arc::new(Self {
            stages,
            ports,
            schema: schema.clone(),
            complete: complete.collect(),
            numbers: numbers.clone(),
        })))
    }

    /// Fails if a stage reads the rows of IDs that are not known when it runs.
    pub(crate) fn check_order(&self, feed: &Feed) -> Result<()> {
        let is_too_early = |stage: &Stage| {
            stage.lookups(feed).iter().any(|&(feature, _)| feature >= stage.features.start)
        };
        if self.stages.iter().any(is_too_early) {
            return Err(Error::model(OBJECT, "its stages are out of order; export again"));
        }
        Ok(())
    }

    /// Returns the first value from which the graph would compute the ID of something else.
    pub(crate) fn refusal(&self, batch: &Encoded) -> Option<Refusal> {
        let numbers = self.schema.numbers();
        for row in 0..batch.rows() {
            for &(feature, length) in &self.complete {
                let found = batch.features[feature].row(row).len();
                if found != length {
                    let reason = format!(
                        "the model computes IDs from this column, so the number of values must be \
                         {length}, not {found}; pad lists and fill nulls as in training"
                    );
                    return Some((self.schema.features()[feature].name.clone(), row, reason));
                }
            }
            for &number in &self.numbers {
                let reason = match batch.numbers[row * numbers.len() + number] {
                    id if id.is_nan() => "an ID is missing; fill it in as in training",
                    id if id.abs() >= FLOAT_ID_LIMIT => {
                        "an ID of 2^24 or more loses digits in a 32-bit float; use smaller IDs, or \
                         export a model that takes them as integers"
                    }
                    _ => continue,
                };
                return Some((numbers[number].column.clone(), row, reason.into()));
            }
        }
        None
    }

    /// Puts zeros where the graph needs values from a column that `is_left_out`.
    pub(crate) fn fill(&self, batch: &mut Encoded, is_left_out: impl Fn(&str) -> bool) {
        let rows = batch.rows();
        for &(feature, length) in &self.complete {
            if let downpour_features::Source::Column { column, .. } =
                &self.schema.features()[feature].source
                && is_left_out(column)
            {
                batch.features[feature] = rectangular(vec![0; rows * length], rows, length);
            }
        }
        let numbers = self.schema.numbers();
        for &number in self.numbers.iter().filter(|&&at| is_left_out(&numbers[at].column)) {
            batch.numbers.chunks_mut(numbers.len()).for_each(|row| row[number] = 0.0);
        }
    }
}

impl Stage {
    /// Loads a stage, and adds its new inputs to `ports`.
    fn new(
        stage: &IdStage,
        weights: &[TensorProto],
        first_feature: usize,
        ports: &mut Vec<Port>,
    ) -> Result<Self> {
        let own = weights.iter().filter(|weight| stage.weights.contains(&weight.name));
        let network = Network::new(onnx::bind(&stage.template, &Vec::from_iter(own.cloned())))?;
        let mut inputs = Vec::new();
        for port in network.inputs() {
            let known = ports.iter().position(|other| other.name == port.name);
            inputs.push(known.unwrap_or(ports.len()));
            if known.is_none() {
                ports.push(port.clone());
            }
        }
        Ok(Self {
            network,
            inputs,
            features: first_feature..first_feature + stage.features.len(),
            outputs: stage.features.iter().map(|feature| feature.name.clone()).collect(),
            lengths: stage.features.iter().map(|feature| feature.length).collect(),
        })
    }

    pub(crate) fn row_bytes(&self) -> usize {
        self.network.row_bytes()
    }

    /// Returns each (feature, table) that the stage reads.
    pub(crate) fn lookups(&self, feed: &Feed) -> BTreeSet<(usize, usize)> {
        feed.lookups_of(self.inputs.iter().copied())
    }

    /// Appends the computed features to `batches`, which the network must then score in one run:
    /// the model may arrange the IDs of a run in another order than by sample. Unless there are no
    /// rows, `fetched` must have the stage's inputs.
    pub(crate) fn append(&self, batches: &mut [Cow<'_, Encoded>], fetched: &Fetched) -> Result<()> {
        let rows: usize = batches.iter().map(|batch| batch.rows()).sum();
        let inputs = self.inputs.iter().filter_map(|&input| fetched.values[input].clone());
        let results = match rows {
            0 => vec![Vec::new(); self.outputs.len()],
            _ => self.network.run::<i64>(rows, inputs.collect(), &self.outputs)?,
        };
        for (ids, &length) in results.into_iter().zip(&self.lengths) {
            if Some(ids.len()) != rows.checked_mul(length) {
                return Err(Error::model(OBJECT, "its results do not have one row per sample"));
            }
            let mut keys = ids.into_iter().map(i64::cast_unsigned);
            for batch in &mut *batches {
                let rows = batch.rows();
                let own = keys.by_ref().take(rows * length).collect();
                batch.to_mut().features.push(rectangular(own, rows, length));
            }
        }
        Ok(())
    }
}

fn rectangular(keys: Vec<u64>, rows: usize, length: usize) -> Keys {
    let offsets = (0..=rows).map(|row| (row * length) as u32).collect();
    Keys { offsets, keys, weights: Vec::new() }
}
