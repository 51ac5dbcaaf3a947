//! Gives the columns that are copied into predictions one type across all files, without changing
//! their values.

use std::sync::Arc;

use arrow_array::cast::AsArray as _;
use arrow_array::{Array as _, ArrayRef, ListArray, StringArray, StructArray, new_null_array};
use arrow_cast::{CastOptions, cast_with_options};
use arrow_schema::{ArrowError, DataType, Field, FieldRef};
use downpour_features::encode::column::{INT128, UINT128};

/// Replaces the 128-bit integers of Polars, which Arrow lacks, with text.
pub(crate) fn without_int128(field: Field) -> Field {
    match field.extension_type_name() {
        Some(INT128 | UINT128) => Field::new(field.name(), DataType::Utf8, true),
        _ => field,
    }
}

/// Returns a field that can hold every value of `a` and of `b`, if there is one.
pub(crate) fn widen(a: &Field, b: &Field) -> Option<Field> {
    let field = match (a.data_type(), b.data_type()) {
        (_, DataType::Null) => a.clone(),
        (DataType::Null, _) => b.clone().with_name(a.name()),
        _ if a.extension_type_name() != b.extension_type_name() => return None,
        (x, y) if x == y && a.metadata() == b.metadata() => a.clone(),
        (x, y) => Field::new(a.name(), widen_type(x, y)?, true),
    };
    Some(field.with_nullable(true))
}

fn widen_type(a: &DataType, b: &DataType) -> Option<DataType> {
    use DataType::{
        Binary, BinaryView, Decimal128, Dictionary, FixedSizeList, Float64, Int16, Int32, Int64,
        LargeBinary, LargeList, LargeUtf8, List, Struct, Timestamp, Utf8, Utf8View,
    };
    let bytes = |of: &DataType| of.primitive_width().unwrap_or(0);
    let larger = || if bytes(a) >= bytes(b) { a.clone() } else { b.clone() };
    let either = |test: &dyn Fn(&DataType, &DataType) -> bool| test(a, b) || test(b, a);
    let is_text = |data_type: &DataType| matches!(data_type, Utf8 | LargeUtf8 | Utf8View);
    Some(match (a, b) {
        _ if a == b => a.clone(),
        (Dictionary(_, a), Dictionary(_, b)) => Dictionary(Int32.into(), widen_type(a, b)?.into()),
        (Dictionary(_, values), other) | (other, Dictionary(_, values)) => {
            widen_type(values, other)?
        }
        _ if either(&|a, b| is_text(a) && (is_text(b) || b.is_integer())) => Utf8,
        (Binary | LargeBinary | BinaryView, Binary | LargeBinary | BinaryView) => Binary,
        _ if a.is_floating() && b.is_floating() => larger(),
        _ if either(&|a, b| a.is_floating() && b.is_integer() && bytes(b) < 8) => Float64,
        _ if a.is_integer() && b.is_integer() => {
            let (signed, unsigned) = if a.is_signed_integer() { (a, b) } else { (b, a) };
            match bytes(unsigned) {
                _ if a.is_signed_integer() == b.is_signed_integer() => larger(),
                width if width < bytes(signed) => signed.clone(),
                1 => Int16,
                2 => Int32,
                4 => Int64,
                _ => Decimal128(20, 0),
            }
        }
        (Timestamp(unit, zone), Timestamp(other_unit, other)) => {
            let utc = || zone.as_ref().and(other.as_ref()).map(|_| Some("UTC".into()));
            Timestamp(*unit.max(other_unit), if zone == other { zone.clone() } else { utc()? })
        }
        (
            List(a) | LargeList(a) | FixedSizeList(a, _),
            List(b) | LargeList(b) | FixedSizeList(b, _),
        ) => List(widen(a, b)?.into()),
        (Struct(a), Struct(b)) => {
            let new = b.iter().filter(|field| a.find(field.name()).is_none());
            let both = |field: &FieldRef| {
                widen(field, b.find(field.name()).map_or(field, |found| found.1))
            };
            Struct(a.iter().chain(new).map(both).collect::<Option<Vec<_>>>()?.into())
        }
        _ => {
            let digits = |of: &DataType| match *of {
                Decimal128(precision, scale) => Some((precision.cast_signed() - scale, scale)),
                _ => of.is_integer().then_some((20, 0)),
            };
            let a = digits(a)?;
            let b = digits(b)?;
            let precision = u8::try_from(a.0.max(b.0) + a.1.max(b.1)).ok();
            Decimal128(precision.filter(|precision| *precision <= 38)?, a.1.max(b.1))
        }
    })
}

/// Converts `array`, as a reader returned it for the field `from`, to the type `to`.
pub(crate) fn convert(
    from: &Field,
    array: &ArrayRef,
    to: &DataType,
) -> Result<ArrayRef, ArrowError> {
    let strict = CastOptions { safe: false, ..CastOptions::default() };
    let array: ArrayRef = match (array.data_type(), to) {
        (DataType::Null, _) => return Ok(new_null_array(to, array.len())),
        (DataType::FixedSizeBinary(16), _)
            if matches!(from.extension_type_name(), Some(INT128 | UINT128)) =>
        {
            let digits = |bytes: Option<&[u8]>| {
                let value = u128::from_le_bytes(bytes?.try_into().ok()?);
                Some(match from.extension_type_name() {
                    Some(INT128) => value.cast_signed().to_string(),
                    _ => value.to_string(),
                })
            };
            Arc::new(StringArray::from_iter(array.as_fixed_size_binary().iter().map(digits)))
        }
        // A cast would print the list. The first records of a JSON file may have had none.
        (DataType::List(_), DataType::Utf8) => {
            return Err(ArrowError::CastError("it is a list, unlike the first values".into()));
        }
        // An INT96 timestamp is in UTC, but a cast would read it as a time in the target's zone.
        (DataType::Timestamp(unit, None), DataType::Timestamp(_, Some(_))) => {
            cast_with_options(array, &DataType::Timestamp(*unit, Some("+00:00".into())), &strict)?
        }
        (
            DataType::List(item),
            DataType::List(to) | DataType::LargeList(to) | DataType::FixedSizeList(to, _),
        ) => {
            let list = array.as_list::<i32>();
            let items = convert(item, list.values(), to.data_type())?;
            let offsets = list.offsets().clone();
            let nulls = list.nulls().cloned();
            Arc::new(ListArray::try_new(to.clone(), offsets, items, nulls)?)
        }
        (DataType::Struct(stored), DataType::Struct(fields)) => {
            let child = |field: &FieldRef| match stored.find(field.name()) {
                Some((at, from)) => convert(from, array.as_struct().column(at), field.data_type()),
                None => Ok(new_null_array(field.data_type(), array.len())),
            };
            let children = fields.iter().map(child).collect::<Result<_, _>>()?;
            Arc::new(StructArray::try_new(fields.clone(), children, array.nulls().cloned())?)
        }
        _ => array.clone(),
    };
    cast_with_options(&array, to, &strict)
}
