//! Turns a [`Graph`] into an ONNX file, and checks it against the training model.

pub mod proto;

use std::sync::Arc;

pub use downpour_model::graph::{
    Check, Graph, IdGraph, IdStage, Input, Output, Part, Pool, Source, probe,
};
use prost::Message as _;

use self::proto::{StringStringEntryProto, TensorProto};
use crate::runtime::{Network, Values};
use crate::{Error, Result};

/// The largest accepted difference in a [`Check`], as a fraction of the largest expected output.
const CHECK_TOLERANCE: f32 = 1e-3;

/// The file of an export that has the weights, if they are too large for `dense.onnx`.
pub(crate) const DATA_FILE: &str = "dense.data";
/// A protobuf message ends at 2 GiB. The unit tests export and follow all models in the other form.
const MODEL_BYTES_MAX: usize = if cfg!(test) { 1 } else { (2 << 30) - (16 << 20) };
/// Other runtimes map external data, for which each tensor must start on a page.
const DATA_ALIGNMENT: usize = 4096;

/// An ONNX file, and the content of [`DATA_FILE`] if it refers to that.
#[derive(PartialEq)]
pub(crate) struct Files {
    pub(crate) model: Vec<u8>,
    pub(crate) data: Option<Arc<[u8]>>,
}

/// Returns a complete model with these weights. Protobuf merges concatenated messages, so the file
/// starts with the unchanged template.
pub(crate) fn bind(template: &[u8], weights: &[TensorProto]) -> Files {
    let bytes: usize = weights.iter().map(TensorProto::encoded_len).sum();
    bind_as(template, weights, template.len() + bytes > MODEL_BYTES_MAX)
}

fn bind_as(template: &[u8], weights: &[TensorProto], is_external: bool) -> Files {
    let mut data = Vec::new();
    let store = |weight: &TensorProto| {
        if !is_external || weight.raw_data.is_empty() {
            return weight.clone();
        }
        let offset = data.len().next_multiple_of(DATA_ALIGNMENT);
        data.resize(offset, 0);
        data.extend_from_slice(&weight.raw_data);
        let place = [
            ("location", DATA_FILE.to_owned()),
            ("offset", offset.to_string()),
            ("length", weight.raw_data.len().to_string()),
        ];
        let entries = place.map(|(key, value)| StringStringEntryProto { key: key.into(), value });
        TensorProto {
            dims: weight.dims.clone(),
            data_type: weight.data_type,
            name: weight.name.clone(),
            raw_data: Vec::new(),
            external_data: entries.into(),
            data_location: 1,
        }
    };
    let initializer = weights.iter().map(store).collect();
    let graph = Some(proto::GraphProto { initializer, ..Default::default() });
    let model = proto::ModelProto { graph, ..Default::default() };
    let model = [template, &model.encode_to_vec()].concat();
    Files { model, data: is_external.then(|| data.into()) }
}

/// Returns the weights that [`bind`] has added to the template of `graph`.
pub(crate) fn bound_weights(graph: &Graph, files: &Files) -> Result<Vec<TensorProto>> {
    let model = proto::ModelProto::decode(&files.model[graph.template.len()..]);
    let model = model.map_err(|error| Error::model("dense.onnx", error))?;
    let mut weights = model.graph.unwrap_or_default().initializer;
    for weight in weights.iter_mut().filter(|weight| weight.data_location != 0) {
        let place = std::mem::take(&mut weight.external_data);
        let number = |key| place.iter().find(|entry| entry.key == key)?.value.parse::<usize>().ok();
        let values = || files.data.as_ref()?.get(number("offset")?..)?.get(..number("length")?);
        let absent = || Error::model(DATA_FILE, format!("it lacks the weight {:?}", weight.name));
        weight.raw_data = values().ok_or_else(absent)?.into();
        weight.data_location = 0;
    }
    Ok(weights)
}

/// Replays the [`Check`] with weights of the same shapes as `weights`. Returns the largest
/// difference, or `None` if there is no check.
pub(crate) fn verify(graph: &Graph, weights: &[TensorProto]) -> Result<Option<f32>> {
    let Some(check) = &graph.check else { return Ok(None) };
    let synthetic = |weight: &TensorProto| {
        let shape = Vec::from_iter(weight.dims.iter().map(|&length| length as u64));
        TensorProto::floats(&weight.name, &shape, &probe(&weight.name, &shape, true))
    };
    let files = bind(&graph.template, &Vec::from_iter(weights.iter().map(synthetic)));
    let network = Network::new(files)?;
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

#[cfg(test)]
mod tests {
    use super::proto::{GraphProto, NodeProto, ValueInfoProto};
    use super::*;

    #[test]
    fn external_weights_compute_and_read_back_like_embedded_ones() {
        let node = |op_type: &str, input: [&str; 2], output: &str| NodeProto {
            input: input.map(Into::into).into(),
            output: vec![output.into()],
            op_type: op_type.into(),
            ..Default::default()
        };
        let graph = GraphProto {
            node: vec![node("MatMul", ["x", "w"], "h"), node("Add", ["h", "b"], "y")],
            name: "linear".into(),
            input: vec![ValueInfoProto::batch("x", &[2])],
            output: vec![ValueInfoProto::batch("y", &[1])],
            ..Default::default()
        };
        let graph = Graph { template: graph.into_model(), ..Default::default() };
        let weights = [
            TensorProto::floats("w", &[2, 1], &[2.0, 3.0]),
            TensorProto::floats("b", &[1], &[1.0]),
        ];
        for is_external in [false, true] {
            let files = bind_as(&graph.template, &weights, is_external);
            assert_eq!(files.data.is_some(), is_external);
            assert_eq!(bound_weights(&graph, &files).unwrap(), weights);
            let feed = vec![Values::Floats(vec![10.0, 100.0])];
            let results = Network::new(files).unwrap().run::<f32>(1, feed, &["y".into()]);
            assert_eq!(results.unwrap(), [[321.0]]);
        }
    }
}
