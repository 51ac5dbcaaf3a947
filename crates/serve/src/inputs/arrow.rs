//! Concatenates the inputs of several requests into one Arrow batch.

use std::sync::Arc;

use arrow_array::types::{
    ArrowPrimitiveType, Float16Type, Float32Type, Float64Type, Int64Type, UInt64Type,
};
use arrow_array::{
    ArrayRef, BinaryArray, BooleanArray, ListArray, MapArray, PrimitiveArray, RecordBatch,
    StructArray,
};
use arrow_buffer::{NullBuffer, NullBufferBuilder, OffsetBuffer};
use arrow_schema::{ArrowError, Field, Schema};

use super::datatype::Half;
use super::{Column, Datatype, Element, Inputs};

/// An element, and the text of its request.
type Value<'a> = (Element, &'a [u8]);

/// Returns whether two requests for the same model can share a batch.
pub(crate) fn compatible(a: &Inputs, b: &Inputs) -> bool {
    let key = |column: &Column| (column.values.datatype, column.weights.is_some());
    a.columns.iter().map(key).eq(b.columns.iter().map(key))
}

/// Builds the batch of `requests`, which must be [`compatible`] and not empty.
pub(crate) fn batch(requests: &[&Inputs]) -> Result<RecordBatch, ArrowError> {
    let (fields, arrays): (Vec<_>, Vec<_>) = columns(requests)?.into_iter().unzip();
    RecordBatch::try_new(Schema::new(fields).into(), arrays)
}

/// Builds the columns of [`batch`]. An input that has one row for all keeps that one row.
pub(crate) fn columns(requests: &[&Inputs]) -> Result<Vec<(Field, ArrayRef)>, ArrowError> {
    let columns = requests[0].model.predictor.columns();
    let mut arrays = Vec::with_capacity(columns.len());
    let mut values = Vec::with_capacity(requests.iter().map(|request| request.rows).sum());
    for (at, column) in columns.iter().enumerate() {
        values.clear();
        let array = match requests.iter().any(|request| request.columns[at].is_list) {
            true => lists(requests, at, &mut values)?,
            false => single_values(requests, at, &mut values)?,
        };
        arrays.push((Field::new(&column.name, array.data_type().clone(), true), array));
    }
    Ok(arrays)
}

fn single_values<'a>(
    requests: &[&'a Inputs],
    at: usize,
    values: &mut Vec<Value<'a>>,
) -> Result<ArrayRef, ArrowError> {
    for request in requests {
        let tensor = &request.columns[at].values;
        let firsts = (0..tensor.rows).map(|row| request.row(tensor, row).next());
        values.extend(firsts.map(|first| {
            (first.map_or(Element::Null, |first| request.elements[first]), &*request.text)
        }));
    }
    array(requests[0].columns[at].values.datatype, values, nulls(values))
}

/// Builds a list array, or a map array if the keys have weights. An empty list is null.
fn lists<'a>(
    requests: &[&'a Inputs],
    at: usize,
    values: &mut Vec<Value<'a>>,
) -> Result<ArrayRef, ArrowError> {
    let mut lengths = Vec::new();
    let mut weights = Vec::new();
    for request in requests {
        let Column { values: tensor, weights: first_weight, .. } = &request.columns[at];
        let start = values.len();
        for row in 0..tensor.rows {
            let elements = &request.elements[request.row(tensor, row)];
            lengths.push(elements.len());
            values.extend(elements.iter().map(|element| (*element, &*request.text)));
        }
        if let Some(first) = first_weight {
            // The key of a map cannot be null, but a null weight has the same effect.
            let pairs = values[start..].iter().zip(&request.elements[*first..]);
            weights.extend(pairs.map(|(key, weight)| match key.0 {
                Element::Null => *key,
                _ => (*weight, key.1),
            }));
        }
    }
    let valid = Some(lengths.iter().map(|length| *length > 0).collect());
    let offsets = OffsetBuffer::from_lengths(lengths);
    let field = |name: &str, array: &ArrayRef, nullable| {
        Arc::new(Field::new(name, array.data_type().clone(), nullable))
    };
    let column = &requests[0].columns[at];
    if column.weights.is_none() {
        let items = array(column.values.datatype, values, nulls(values))?;
        return Ok(Arc::new(ListArray::try_new(
            field("item", &items, true),
            offsets,
            items,
            valid,
        )?));
    }
    let keys = array(column.values.datatype, values, None)?;
    let weights = array(Datatype::Float(8), &weights, nulls(&weights))?;
    let fields = [field("key", &keys, false), field("value", &weights, true)];
    let entries = StructArray::try_new(fields.into(), vec![keys, weights], None)?;
    let field = Field::new_struct("entries", entries.fields().clone(), false);
    Ok(Arc::new(MapArray::try_new(field.into(), offsets, entries, valid, false)?))
}

fn nulls(values: &[Value]) -> Option<NullBuffer> {
    let mut nulls = NullBufferBuilder::new(values.len());
    values.iter().for_each(|value| nulls.append(!matches!(value.0, Element::Null)));
    nulls.finish()
}

/// Floats keep their width, which decides their bucket and which of them are exact as keys.
fn array(
    datatype: Datatype,
    values: &[Value],
    nulls: Option<NullBuffer>,
) -> Result<ArrayRef, ArrowError> {
    let float = |element| if let Element::Float(x) = element { x } else { 0.0 };
    match datatype {
        Datatype::Bytes => {
            let mut bytes = Vec::with_capacity(values.len() * 16);
            let offsets = OffsetBuffer::from_lengths(values.iter().map(|(element, text)| {
                let Element::Text(start, end) = *element else { return 0 };
                bytes.extend_from_slice(&text[start as usize..end as usize]);
                (end - start) as usize
            }));
            Ok(Arc::new(BinaryArray::try_new(offsets, bytes.into(), nulls)?))
        }
        Datatype::Bool => {
            let bits = values.iter().map(|value| value.0 == Element::Bool(true));
            Ok(Arc::new(BooleanArray::new(bits.collect(), nulls)))
        }
        Datatype::Int(_) => {
            primitive::<Int64Type>(
                values,
                nulls,
                |element| if let Element::Int(x) = element { x } else { 0 },
            )
        }
        Datatype::Unsigned(_) => primitive::<UInt64Type>(values, nulls, |element| {
            if let Element::Unsigned(x) = element { x } else { 0 }
        }),
        Datatype::Float(8) => primitive::<Float64Type>(values, nulls, float),
        Datatype::Float(2) => {
            primitive::<Float16Type>(values, nulls, |element| Half::from_f64(float(element)))
        }
        Datatype::Float(_) | Datatype::Bfloat16 => {
            primitive::<Float32Type>(values, nulls, |element| float(element) as f32)
        }
    }
}

fn primitive<T: ArrowPrimitiveType>(
    values: &[Value],
    nulls: Option<NullBuffer>,
    native: impl Fn(Element) -> T::Native,
) -> Result<ArrayRef, ArrowError> {
    let values = values.iter().map(|value| native(value.0)).collect();
    Ok(Arc::new(PrimitiveArray::<T>::try_new(values, nulls)?))
}
