//! The tensors that represent a variable in a shard file.

use downpour_core::model::spec::{Shape, Variable};
use serde::{Deserialize, Serialize};

use crate::head::ShardHeader;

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

/// Returns a variable's tensors in order: keys or block ids, LSNs, weights, optimizer slots and,
/// for LFU eviction, update counts.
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
    let updates = spec.storage().counts_updates().then(|| column("updates", Dtype::F32, Some(1)));
    let first = [identity, column("lsn", Dtype::U64, None), weights];
    first.into_iter().chain(slots).chain(updates).collect()
}

/// Returns the tensors for the removed keys and the admission counters of the variable with index
/// `at`, and their lengths. A file omits those of length 0.
pub(crate) fn key_columns(head: &ShardHeader, at: usize) -> [(Column, u64); 2] {
    let name = &head.variables()[at].spec.name;
    let state = &head.metadata.variables[at].table;
    let generations = state.iter().flat_map(|state| &state.counters);
    let written = generations.filter(|generation| generation.lsn > head.newer_than().0);
    [
        ("removed", Dtype::U64, state.as_ref().map_or(0, |state| state.removed)),
        ("admission", Dtype::U32, written.map(|generation| u64::from(generation.entries)).sum()),
    ]
    .map(|(what, dtype, length)| {
        (Column { name: format!("{name}/{what}"), dtype, width: None }, length)
    })
}

/// Returns the number of floats in each float tensor of [`columns`], for a row of `dim` weights.
#[must_use]
pub fn float_widths(variable: &Variable, dim: usize) -> Vec<usize> {
    let slots = variable.spec.optimizer.slots().iter();
    let updates = variable.spec.storage().counts_updates().then_some(1);
    std::iter::once(dim).chain(slots.map(|slot| slot.width(dim))).chain(updates).collect()
}

/// How much of a shard file is read. Each scope includes the previous one, and has a checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// The header, and the dense variables with their optimizer state.
    Dense,
    /// Also the tables, without their optimizer state and admission counters.
    Weights,
    /// The whole file.
    All,
}

/// The index of the weights in [`columns`].
pub(crate) const WEIGHTS_COLUMN: usize = 2;

/// Returns the tensor with the checksums of [`Scope::Dense`] and [`Scope::Weights`].
pub(crate) fn checksums_column() -> Column {
    Column { name: "checksums".into(), dtype: Dtype::U32, width: None }
}
