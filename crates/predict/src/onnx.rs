//! Turns a [`Graph`] into an ONNX file, and checks it against the training model.

pub mod proto;

pub use downpour_model::graph::{
    Check, Graph, IdGraph, IdStage, Input, Output, Part, Pool, Source, probe,
};
use prost::Message as _;

use crate::runtime::{Network, Values};
use crate::{Error, Result};

/// The largest accepted difference in a [`Check`], as a fraction of the largest expected output.
const CHECK_TOLERANCE: f32 = 1e-3;

/// Returns a complete ONNX file with these weights. Protobuf merges concatenated messages, so
/// the file starts with the unchanged template.
pub(crate) fn bind(template: &[u8], weights: &[proto::TensorProto]) -> Vec<u8> {
    let weights = proto::GraphProto { initializer: weights.into(), ..Default::default() };
    let model = proto::ModelProto { graph: Some(weights), ..Default::default() };
    [template, &model.encode_to_vec()].concat()
}

/// Returns the weights that [`bind`] has added to the template of `graph`.
pub(crate) fn bound_weights(graph: &Graph, file: &[u8]) -> Result<Vec<proto::TensorProto>> {
    let model = proto::ModelProto::decode(&file[graph.template.len()..]);
    let model = model.map_err(|error| Error::model("dense.onnx", error))?;
    Ok(model.graph.unwrap_or_default().initializer)
}

/// Replays the [`Check`] with weights of the same shapes as `weights`. Returns the largest
/// difference, or `None` if there is no check.
pub(crate) fn verify(graph: &Graph, weights: &[proto::TensorProto]) -> Result<Option<f32>> {
    let Some(check) = &graph.check else { return Ok(None) };
    let synthetic = |weight: &proto::TensorProto| {
        let shape = Vec::from_iter(weight.dims.iter().map(|&length| length as u64));
        proto::TensorProto::floats(&weight.name, &shape, &probe(&weight.name, &shape, true))
    };
    let network =
        Network::new(bind(&graph.template, &Vec::from_iter(weights.iter().map(synthetic))))?;
    let feed = network.inputs().iter().map(|input| match check.keys.get(&input.name) {
        Some(keys) => Values::Keys(keys.clone()),
        None => Values::Floats(probe(&input.name, &[(check.rows * input.width) as u64], false)),
    });
    let actual = network.run::<f32>(check.rows, feed.collect(), &graph.outputs)?;
    let mut largest = 0f32;
    for (index, (name, actual)) in graph.outputs.iter().zip(&actual).enumerate() {
        let expected = check.outputs.get(index).map_or(&[][..], Vec::as_slice);
        let limit = CHECK_TOLERANCE * expected.iter().fold(0.01, |max, x| x.abs().max(max));
        let differences = actual.iter().zip(expected).map(|(a, b)| (a - b).abs());
        if actual.len() != expected.len()
            || !differences.clone().all(|difference| difference <= limit)
        {
            let first = |values: &[f32]| format!("{:?}", &values[..values.len().min(4)]);
            let problem = format!(
                "the ONNX graph returns {} for test inputs, but the training model returned \
                     {}; export with the version of Downpour that trained the job",
                first(actual),
                first(expected)
            );
            return Err(Error::model(format!("output {name:?}"), problem));
        }
        largest = differences.fold(largest, f32::max);
    }
    Ok(Some(largest))
}
