//! Splits a network where the inputs that all rows share first meet the others.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;

use crate::onnx::proto::{NodeProto, TensorProto, ValueInfoProto};

/// A `ModelProto` whose parts stay serialized, so that they keep fields that Downpour never reads.
#[derive(Clone, PartialEq, Message)]
struct Model {
    #[prost(int64, tag = 1)]
    ir_version: i64,
    #[prost(message, optional, tag = 7)]
    graph: Option<Graph>,
    #[prost(bytes = "vec", repeated, tag = 8)]
    opset_import: Vec<Vec<u8>>,
    #[prost(bytes = "vec", repeated, tag = 25)]
    functions: Vec<Vec<u8>>,
}

#[derive(Clone, PartialEq, Message)]
struct Graph {
    #[prost(bytes = "vec", repeated, tag = 1)]
    node: Vec<Vec<u8>>,
    #[prost(string, tag = 2)]
    name: String,
    #[prost(bytes = "vec", repeated, tag = 5)]
    initializer: Vec<Vec<u8>>,
    #[prost(message, repeated, tag = 11)]
    input: Vec<ValueInfoProto>,
    #[prost(message, repeated, tag = 12)]
    output: Vec<ValueInfoProto>,
    #[prost(message, repeated, tag = 13)]
    value_info: Vec<ValueInfoProto>,
}

/// The two ONNX files of a split network.
pub(super) struct Split {
    /// Computes `boundary` from the network's inputs.
    pub(super) user: Vec<u8>,
    /// Computes the network's outputs from its inputs and `boundary`.
    pub(super) rest: Vec<u8>,
    /// The tensors that pass between the parts. Each has the same floats in every row.
    pub(super) boundary: Vec<String>,
}

/// Splits an ONNX file, of whose inputs only those in `varying` differ between rows. Returns `None`
/// if nothing can be computed from the others alone.
pub(super) fn split(file: &[u8], varying: &[&str]) -> Option<Split> {
    let mut model = Model::decode(file).ok()?;
    let graph = model.graph.take()?;
    let nodes = graph.node.iter().map(|node| NodeProto::decode(node.as_slice()).ok());
    let nodes: Vec<NodeProto> = nodes.collect::<Option<_>>()?;
    let batch_names = Vec::from_iter(graph.input.iter().filter_map(ValueInfoProto::batch_name));
    let is_batched = |value: &&ValueInfoProto| {
        value.batch_name().is_some_and(|name| batch_names.contains(&name))
    };
    let batched = graph.value_info.iter().filter(is_batched);
    let mut batched = BTreeMap::from_iter(batched.map(|value| (&value.name, value)));
    batched.retain(|&name, _| graph.output.iter().all(|output| output.name != *name));

    let mut varying = BTreeSet::from_iter(varying.iter().copied());
    let mut shared = Vec::new();
    for node in &nodes {
        let outputs = node.output.iter().filter(|name| !name.is_empty());
        match node.op_type.as_str() {
            // A subgraph reads tensors that its node does not list.
            "If" | "Loop" | "Scan" => return None,
            // Each part reads its own batch size.
            "Shape" => {}
            _ if node.input.iter().any(|name| varying.contains(name.as_str())) => {
                varying.extend(outputs.map(String::as_str));
            }
            _ if node.output.len() == 1 => {
                shared.extend(batched.get(&node.output[0]).copied().cloned());
            }
            _ => {}
        }
    }
    let rest = extract(&graph, &nodes, &shared, &graph.output);
    shared.retain(|value| rest.input.contains(value));
    let user = extract(&graph, &nodes, &[], &shared);
    let file = |graph| Model { graph: Some(graph), ..model.clone() }.encode_to_vec();
    let boundary = Vec::from_iter(shared.into_iter().map(|value| value.name));
    (!boundary.is_empty()).then(|| Split { user: file(user), rest: file(rest), boundary })
}

/// Returns the part of `graph` that computes `outputs` from its inputs and the `given` tensors.
fn extract(
    graph: &Graph,
    nodes: &[NodeProto],
    given: &[ValueInfoProto],
    outputs: &[ValueInfoProto],
) -> Graph {
    let given_names = BTreeSet::from_iter(given.iter().map(|value| &value.name));
    let mut needed = BTreeSet::from_iter(outputs.iter().map(|value| &value.name));
    let mut kept = Vec::new();
    for (node, serialized) in nodes.iter().zip(&graph.node).rev() {
        if node.output.iter().any(|name| needed.contains(name) && !given_names.contains(name)) {
            needed.extend(node.input.iter().filter(|name| !name.is_empty()));
            kept.push(serialized.clone());
        }
    }
    kept.reverse();
    let is_needed = |value: &&ValueInfoProto| needed.contains(&value.name);
    let weights = graph.initializer.iter().filter(|weight| {
        TensorProto::decode(weight.as_slice()).is_ok_and(|weight| needed.contains(&weight.name))
    });
    Graph {
        node: kept,
        name: graph.name.clone(),
        initializer: weights.cloned().collect(),
        input: graph.input.iter().chain(given).filter(is_needed).cloned().collect(),
        output: outputs.to_vec(),
        value_info: graph.value_info.iter().filter(is_needed).cloned().collect(),
    }
}
