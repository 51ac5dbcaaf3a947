//! Reads the tensors of a safetensors file in ranges of rows.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use arrow_array::cast::AsArray as _;
use arrow_array::types::{self, ArrowPrimitiveType};
use arrow_array::{ArrayRef, FixedSizeListArray, Float32Array, PrimitiveArray};
use arrow_buffer::{Buffer, ScalarBuffer};
use arrow_schema::Field;
use downpour_core::model::row_format::from_bf16;
use downpour_features::{Error, Result};
use serde::Deserialize;

/// The format's limit on the size of the header.
const HEADER_BYTES_MAX: u64 = 100_000_000;

/// An open safetensors file.
#[derive(Debug)]
pub struct TensorFile {
    path: String,
    file: File,
    /// The byte range of the tensors in the file.
    data: Range<u64>,
    tensors: BTreeMap<String, Tensor>,
}

#[derive(Debug, Deserialize)]
struct Tensor {
    dtype: String,
    shape: Vec<u64>,
    data_offsets: [u64; 2],
}

impl TensorFile {
    /// Opens a file and reads its header.
    pub fn open(path: &str) -> Result<Self> {
        let invalid = |problem: String| {
            Error::file(path, format!("not a valid safetensors file ({problem})"))
        };
        let file = File::open(path).map_err(|error| Error::file(path, error))?;
        let size = file.metadata().map_err(|error| Error::file(path, error))?.len();
        let mut length = [0; 8];
        file.read_exact_at(&mut length, 0).map_err(|error| invalid(error.to_string()))?;
        let length = u64::from_le_bytes(length);
        if length > HEADER_BYTES_MAX.min(size.saturating_sub(8)) {
            return Err(invalid(format!("a header of {length} bytes")));
        }
        let mut header = vec![0; length as usize];
        file.read_exact_at(&mut header, 8).map_err(|error| invalid(error.to_string()))?;
        let tensors =
            serde_json::from_slice(&header).and_then(|mut header: serde_json::Map<_, _>| {
                header.remove("__metadata__");
                serde_json::from_value(header.into())
            });
        let tensors = tensors.map_err(|error| invalid(error.to_string()))?;
        Ok(Self { path: path.into(), file, data: 8 + length..size, tensors })
    }

    /// Returns the name and shape of each tensor, sorted by name.
    pub fn shapes(&self) -> impl Iterator<Item = (&str, &[u64])> {
        self.tensors.iter().map(|(name, tensor)| (name.as_str(), tensor.shape.as_slice()))
    }

    /// Returns the shape of a tensor. Fails if there is no such tensor.
    pub fn shape(&self, name: &str) -> Result<&[u64]> {
        Ok(&self.tensor(name)?.shape)
    }

    /// Reads a range of the elements of an `F32` tensor, in row-major order.
    pub fn floats(&self, name: &str, elements: Range<u64>) -> Result<Vec<f32>> {
        self.typed::<types::Float32Type>(name, elements)
    }

    /// Reads a range of the elements of a `U64` tensor.
    pub fn keys(&self, name: &str, elements: Range<u64>) -> Result<Vec<u64>> {
        self.typed::<types::UInt64Type>(name, elements)
    }

    /// Reads a range of rows as a column. The rows of a matrix are lists.
    pub(crate) fn column(&self, name: &str, rows: Range<u64>) -> Result<ArrayRef> {
        match *self.shape(name)? {
            [_] => self.elements(name, rows),
            [_, width @ 1..=0x7FFF_FFFF] => {
                let items = self.elements(name, rows.start * width..rows.end * width)?;
                let field = Arc::new(Field::new_list_field(items.data_type().clone(), false));
                Ok(Arc::new(FixedSizeListArray::new(field, width as i32, items, None)))
            }
            ref shape => {
                Err(self.fault(name, format!("has shape {shape:?}; expected a vector or matrix")))
            }
        }
    }

    fn typed<T: ArrowPrimitiveType>(
        &self,
        name: &str,
        elements: Range<u64>,
    ) -> Result<Vec<T::Native>> {
        let array = self.elements(name, elements)?;
        let values = array.as_primitive_opt::<T>().map(|array| array.values().to_vec());
        values.ok_or_else(|| self.fault(name, format!("does not have the type {}", T::DATA_TYPE)))
    }

    fn elements(&self, name: &str, range: Range<u64>) -> Result<ArrayRef> {
        Ok(match self.tensor(name)?.dtype.as_str() {
            "F16" => Arc::new(self.read::<types::Float16Type>(name, range)?),
            "F32" => Arc::new(self.read::<types::Float32Type>(name, range)?),
            "F64" => Arc::new(self.read::<types::Float64Type>(name, range)?),
            "I16" => Arc::new(self.read::<types::Int16Type>(name, range)?),
            "I32" => Arc::new(self.read::<types::Int32Type>(name, range)?),
            "I64" => Arc::new(self.read::<types::Int64Type>(name, range)?),
            "U32" => Arc::new(self.read::<types::UInt32Type>(name, range)?),
            "U64" => Arc::new(self.read::<types::UInt64Type>(name, range)?),
            "BF16" => {
                let floats: Float32Array =
                    self.read::<types::UInt16Type>(name, range)?.unary(from_bf16);
                Arc::new(floats)
            }
            other => return Err(self.fault(name, format!("has the unsupported type {other}"))),
        })
    }

    fn read<T: ArrowPrimitiveType>(
        &self,
        name: &str,
        range: Range<u64>,
    ) -> Result<PrimitiveArray<T>> {
        let Tensor { shape, data_offsets: [start, end], .. } = self.tensor(name)?;
        let size = size_of::<T::Native>() as u64;
        let bytes = shape.iter().try_fold(size, |bytes, &length| bytes.checked_mul(length));
        let fits =
            |&bytes: &u64| start.checked_add(bytes) == Some(*end) && range.end <= bytes / size;
        if bytes.filter(fits).is_none() || *end > self.data.end - self.data.start {
            return Err(
                self.fault(name, "is incomplete; check that the file was copied completely".into())
            );
        }
        let mut bytes = vec![0; ((range.end - range.start) * size) as usize];
        let read =
            self.file.read_exact_at(&mut bytes, self.data.start + start + range.start * size);
        read.map_err(|error| Error::file(&self.path, error))?;
        // The copy is aligned for the element type.
        Ok(PrimitiveArray::new(ScalarBuffer::from(Buffer::from_slice_ref(bytes)), None))
    }

    fn tensor(&self, name: &str) -> Result<&Tensor> {
        self.tensors.get(name).ok_or_else(|| Error::MissingColumn {
            file: self.path.clone(),
            column: name.into(),
            present: self.tensors.keys().cloned().collect(),
            hint: None,
        })
    }

    fn fault(&self, name: &str, problem: String) -> Error {
        Error::file(&self.path, format!("tensor {name:?} {problem}"))
    }
}
