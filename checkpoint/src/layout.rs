//! The tensors that represent a variable in a shard file.

use downpour_core::model::spec::{Shape, Variable};
use serde::{Deserialize, Serialize};

/// The element type of a tensor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum Dtype {
    U64,
    U32,
    F32,
}

impl Dtype {
    /// Returns the size of one element in bytes.
    #[must_use]
    pub const fn bytes(self) -> u64 {
        match self {
            Dtype::U64 => 8,
            Dtype::U32 | Dtype::F32 => 4,
        }
    }
}

/// A tensor's entry in a safetensors header.
///
/// The `safetensors` crate's `Metadata` cannot replace this: it writes `__metadata__` in hash
/// order, so equal shards would give different files.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Tensor {
    pub(crate) dtype: Dtype,
    pub(crate) shape: Vec<u64>,
    pub(crate) data_offsets: [u64; 2],
}

/// Encodes a safetensors header: an 8-byte length, then JSON padded with spaces to align the tensor
/// data to 8 bytes.
pub(crate) fn encode_header(header: &impl Serialize) -> Vec<u8> {
    let mut json = serde_json::to_vec(header).expect("a header always serializes to JSON");
    json.resize(json.len().next_multiple_of(8), b' ');
    [&(json.len() as u64).to_le_bytes()[..], &json].concat()
}

/// One tensor of a variable. A table has one entry per row in each tensor. A dense variable has one
/// id and LSN per block, and its float tensors concatenate the blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    /// The tensor name, `<variable>/<column>`. Optimizer slot names contain no `/`, so the last `/`
    /// ends the variable's name.
    pub name: String,
    /// The element type.
    pub dtype: Dtype,
    /// The number of floats per table row, or `None` for a one-dimensional tensor.
    pub width: Option<usize>,
}

/// Returns a variable's tensors in order: keys or block ids, LSNs, weights, optimizer slots.
#[must_use]
pub fn columns(variable: &Variable) -> Vec<Column> {
    let spec = &variable.spec;
    let column =
        |what: &str, dtype, width| Column { name: format!("{}/{what}", spec.name), dtype, width };
    let (identity, weights, dim) = match &spec.shape {
        Shape::Table(table) => {
            let dim = table.dim as usize;
            (column("keys", Dtype::U64, None), column("rows", Dtype::F32, Some(dim)), Some(dim))
        }
        Shape::Dense(_) => {
            (column("blocks", Dtype::U32, None), column("values", Dtype::F32, None), None)
        }
    };
    let slots = spec.optimizer.slots().iter();
    let slots = slots.map(|slot| column(slot.name, Dtype::F32, dim.map(|dim| slot.width(dim))));
    [identity, column("lsn", Dtype::U64, None), weights].into_iter().chain(slots).collect()
}

/// Returns the number of floats in the weight column and in each optimizer slot, for a row of `dim`
/// weights.
#[must_use]
pub fn float_widths(variable: &Variable, dim: usize) -> Vec<usize> {
    let slots = variable.spec.optimizer.slots().iter();
    std::iter::once(dim).chain(slots.map(|slot| slot.width(dim))).collect()
}
