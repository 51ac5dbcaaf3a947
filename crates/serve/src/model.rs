//! One version of the model, with its names in the protocol.

use std::sync::Arc;

use downpour_predict::{ColumnKind, Predictor};
use foldhash::HashMap;
use http::HeaderValue;

use crate::error::{Error, Result, quote};
use crate::proto::{ModelMetadataResponse, TensorMetadata};

/// What an input supplies for its column.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Role {
    Values,
    /// The number of values in each row.
    Lengths,
    /// The weight of each key, for a column that was a map or a sparse vector in training.
    Weights,
}

pub(crate) const LENGTHS: &str = "__lengths";
pub(crate) const WEIGHTS: &str = "__weights";

pub(crate) struct Model {
    pub(crate) name: String,
    /// The position among the server's models.
    pub(crate) position: usize,
    pub(crate) predictor: Arc<Predictor>,
    /// The number of times that the served inputs or outputs had changed before this version.
    pub(crate) interface: u64,
    /// The column and the role of each input.
    pub(crate) inputs: HashMap<String, (usize, Role)>,
    pub(crate) version_header: HeaderValue,
}

impl Model {
    pub(crate) fn new(name: &str, position: usize, predictor: Arc<Predictor>) -> Self {
        let mut inputs = HashMap::default();
        // Values come last, so that a column whose name has one of the suffixes keeps its name.
        for (suffix, role) in
            [(LENGTHS, Role::Lengths), (WEIGHTS, Role::Weights), ("", Role::Values)]
        {
            let columns = predictor.columns().iter().enumerate();
            inputs.extend(
                columns.map(|(at, column)| (format!("{}{suffix}", column.name), (at, role))),
            );
        }
        let version_header = HeaderValue::from_str(predictor.version())
            .unwrap_or_else(|_| HeaderValue::from_static(""));
        Self { name: name.into(), position, predictor, interface: 0, inputs, version_header }
    }

    pub(crate) fn version(&self) -> &str {
        self.predictor.version()
    }

    /// Returns the positions of the outputs that a request gets if it names none.
    pub(crate) fn default_outputs(&self) -> impl Iterator<Item = usize> {
        let outputs = self.predictor.outputs().iter().enumerate();
        outputs.filter(|(_, output)| !output.optional).map(|(at, _)| at)
    }

    /// Returns the position of the output `name`, which must not be among those `requested` so far.
    pub(crate) fn output(
        &self,
        name: &str,
        mut requested: impl Iterator<Item = usize>,
    ) -> Result<usize> {
        let outputs = self.predictor.outputs();
        match outputs.iter().position(|output| output.name == name) {
            Some(at) if requested.all(|earlier| earlier != at) => Ok(at),
            Some(_) => Err(Error::invalid(format!("output {} is requested twice", quote(name)))),
            None => {
                let names = Vec::from_iter(outputs.iter().map(|output| output.name.as_str()));
                let name = quote(name);
                let names = names.join(", ");
                Err(Error::invalid(format!("there is no output {name}; the model has: {names}")))
            }
        }
    }

    /// Describes the inputs with the datatypes that hold all their values. Others are accepted too.
    pub(crate) fn metadata(&self) -> ModelMetadataResponse {
        let tensor = |name: &str, datatype: &str, shape: &[i64]| TensorMetadata {
            name: name.into(),
            datatype: datatype.into(),
            shape: shape.into(),
        };
        let inputs = self.predictor.columns().iter().map(|column| match column.kind {
            ColumnKind::Key => tensor(&column.name, "BYTES", &[-1, -1]),
            ColumnKind::Number => tensor(&column.name, "FP64", &[-1, 1]),
            ColumnKind::Numbers(length) => tensor(&column.name, "FP64", &[-1, length.into()]),
            ColumnKind::Weights | ColumnKind::ParallelNumbers => {
                tensor(&column.name, "FP64", &[-1, -1])
            }
            ColumnKind::Times => tensor(&column.name, "INT64", &[-1, -1]),
            ColumnKind::Time => tensor(&column.name, "INT64", &[-1, 1]),
        });
        let maps = self.predictor.columns().iter().map(|column| &column.name);
        let maps = maps.filter(|name| self.predictor.needs_weights(name));
        let inputs =
            inputs.chain(maps.map(|name| tensor(&format!("{name}{WEIGHTS}"), "FP64", &[-1, -1])));
        let outputs = self.predictor.outputs().iter();
        ModelMetadataResponse {
            name: self.name.clone(),
            versions: vec![self.version().into()],
            platform: "downpour".into(),
            inputs: inputs.collect(),
            outputs: outputs
                .map(|output| tensor(&output.name, "FP32", &[-1, output.width as i64]))
                .collect(),
        }
    }
}
