//! The fields of ONNX's protobuf messages that Downpour writes. See
//! <https://onnx.ai/onnx/repo-docs/IR.html> for their meaning.

#![allow(missing_docs)]

use prost::Message;

/// The element type of 32-bit floats.
pub const FLOAT: i32 = 1;
/// The element type of 64-bit integers.
pub const INT64: i32 = 7;

#[derive(Clone, PartialEq, Message)]
pub struct ModelProto {
    #[prost(int64, tag = 1)]
    pub ir_version: i64,
    #[prost(message, optional, tag = 7)]
    pub graph: Option<GraphProto>,
    #[prost(message, repeated, tag = 8)]
    pub opset_import: Vec<OperatorSetIdProto>,
}

#[derive(Clone, PartialEq, Message)]
pub struct OperatorSetIdProto {
    #[prost(int64, tag = 2)]
    pub version: i64,
}

#[derive(Clone, PartialEq, Message)]
pub struct GraphProto {
    #[prost(message, repeated, tag = 1)]
    pub node: Vec<NodeProto>,
    #[prost(string, tag = 2)]
    pub name: String,
    #[prost(message, repeated, tag = 5)]
    pub initializer: Vec<TensorProto>,
    #[prost(message, repeated, tag = 11)]
    pub input: Vec<ValueInfoProto>,
    #[prost(message, repeated, tag = 12)]
    pub output: Vec<ValueInfoProto>,
}

#[derive(Clone, PartialEq, Message)]
pub struct NodeProto {
    #[prost(string, repeated, tag = 1)]
    pub input: Vec<String>,
    #[prost(string, repeated, tag = 2)]
    pub output: Vec<String>,
    #[prost(string, tag = 4)]
    pub op_type: String,
    #[prost(message, repeated, tag = 5)]
    pub attribute: Vec<AttributeProto>,
}

#[derive(Clone, PartialEq, Message)]
pub struct AttributeProto {
    #[prost(string, tag = 1)]
    pub name: String,
    #[prost(float, optional, tag = 2)]
    pub f: Option<f32>,
    #[prost(int64, optional, tag = 3)]
    pub i: Option<i64>,
    /// 1 if `f` is set, and 2 if `i` is set.
    #[prost(int32, tag = 20)]
    pub r#type: i32,
}

#[derive(Clone, PartialEq, Message)]
pub struct TensorProto {
    #[prost(int64, repeated, tag = 1)]
    pub dims: Vec<i64>,
    #[prost(int32, tag = 2)]
    pub data_type: i32,
    #[prost(string, tag = 8)]
    pub name: String,
    #[prost(bytes = "vec", tag = 9)]
    pub raw_data: Vec<u8>,
    /// The `location`, `offset` and `length` of the values, if they are in another file.
    #[prost(message, repeated, tag = 13)]
    pub external_data: Vec<StringStringEntryProto>,
    /// 1 if `external_data` is set.
    #[prost(int32, tag = 14)]
    pub data_location: i32,
}

#[derive(Clone, PartialEq, Message)]
pub struct StringStringEntryProto {
    #[prost(string, tag = 1)]
    pub key: String,
    #[prost(string, tag = 2)]
    pub value: String,
}

/// A `ModelProto` of which only the shapes are decoded.
#[derive(Clone, PartialEq, Message)]
struct ModelShapes {
    #[prost(message, optional, tag = 7)]
    graph: Option<GraphShapes>,
}

#[derive(Clone, PartialEq, Message)]
struct GraphShapes {
    #[prost(message, repeated, tag = 5)]
    initializer: Vec<TensorPlace>,
    #[prost(message, repeated, tag = 11)]
    input: Vec<ValueInfoProto>,
    #[prost(message, repeated, tag = 12)]
    output: Vec<ValueInfoProto>,
    #[prost(message, repeated, tag = 13)]
    value_info: Vec<ValueInfoProto>,
}

#[derive(Clone, PartialEq, Message)]
struct TensorPlace {
    #[prost(int32, tag = 14)]
    data_location: i32,
}

fn shapes(file: &[u8]) -> GraphShapes {
    ModelShapes::decode(file).ok().and_then(|model| model.graph).unwrap_or_default()
}

/// Returns true if a model has weights in another file.
pub(crate) fn has_external_data(file: &[u8]) -> bool {
    shapes(file).initializer.iter().any(|weight| weight.data_location != 0)
}

/// Returns the largest number of values that a tensor of a model has for each sample.
pub(crate) fn widest_sample(file: &[u8]) -> usize {
    let graph = shapes(file);
    let tensors = graph.input.iter().chain(&graph.output).chain(&graph.value_info);
    tensors.filter_map(ValueInfoProto::sample_values).max().unwrap_or(0)
}

#[derive(Clone, PartialEq, Message)]
pub struct ValueInfoProto {
    #[prost(string, tag = 1)]
    pub name: String,
    #[prost(message, optional, tag = 2)]
    r#type: Option<TypeProto>,
}

#[derive(Clone, PartialEq, Message)]
struct TypeProto {
    #[prost(message, optional, tag = 1)]
    tensor_type: Option<TensorType>,
}

#[derive(Clone, PartialEq, Message)]
struct TensorType {
    #[prost(int32, tag = 1)]
    elem_type: i32,
    #[prost(message, optional, tag = 2)]
    shape: Option<TensorShapeProto>,
}

#[derive(Clone, PartialEq, Message)]
struct TensorShapeProto {
    #[prost(message, repeated, tag = 1)]
    dim: Vec<Dimension>,
}

#[derive(Clone, PartialEq, Message)]
struct Dimension {
    #[prost(int64, optional, tag = 1)]
    dim_value: Option<i64>,
    #[prost(string, optional, tag = 2)]
    dim_param: Option<String>,
}

impl GraphProto {
    /// Serializes a model of this graph, with operator set 18.
    #[must_use]
    pub fn into_model(self) -> Vec<u8> {
        let opset_import = vec![OperatorSetIdProto { version: 18 }];
        ModelProto { ir_version: 8, graph: Some(self), opset_import }.encode_to_vec()
    }
}

impl TensorProto {
    /// Creates a tensor of floats from row-major values.
    #[must_use]
    pub fn floats(name: &str, shape: &[u64], values: &[f32]) -> Self {
        let dims = shape.iter().map(|&length| length as i64).collect();
        let raw_data = bytemuck::cast_slice(values).into();
        Self { dims, data_type: FLOAT, name: name.into(), raw_data, ..Self::default() }
    }
}

impl ValueInfoProto {
    /// Returns the name of the first dimension, if the tensor has floats and no other one varies.
    pub(crate) fn batch_name(&self) -> Option<&str> {
        let tensor = self.r#type.as_ref()?.tensor_type.as_ref()?;
        let (batch, sample) = tensor.shape.as_ref()?.dim.split_first()?;
        let is_fixed = sample.iter().all(|dimension| dimension.dim_value.is_some());
        batch.dim_param.as_deref().filter(|_| is_fixed && tensor.elem_type == FLOAT)
    }

    /// Returns the number of values for each sample, unless the shape is fixed.
    fn sample_values(&self) -> Option<usize> {
        let shape = &self.r#type.as_ref()?.tensor_type.as_ref()?.shape.as_ref()?.dim;
        // A dimension that has been merged with the batch has a name such as `200*batch`.
        let names = shape.iter().filter_map(|dimension| dimension.dim_param.as_deref());
        let factors = names.flat_map(|name| name.split('*')).filter_map(|part| part.parse().ok());
        let fixed = shape.iter().filter_map(|dimension| usize::try_from(dimension.dim_value?).ok());
        let varies = shape.iter().any(|dimension| dimension.dim_value.is_none());
        varies.then(|| fixed.chain(factors).fold(1, usize::saturating_mul))
    }

    /// Declares a tensor of floats whose shape is the batch, followed by `sample`.
    #[must_use]
    pub fn batch(name: &str, sample: &[usize]) -> Self {
        let batch = Dimension { dim_value: None, dim_param: Some("batch".into()) };
        let fixed = |&length: &usize| Dimension { dim_value: Some(length as i64), dim_param: None };
        let dim = std::iter::once(batch).chain(sample.iter().map(fixed)).collect();
        let tensor = TensorType { elem_type: FLOAT, shape: Some(TensorShapeProto { dim }) };
        Self { name: name.into(), r#type: Some(TypeProto { tensor_type: Some(tensor) }) }
    }
}
