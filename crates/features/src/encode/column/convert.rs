//! Reduces the many Arrow types to the few kinds of [`Values`].

use std::borrow::Cow;

use arrow_array::cast::AsArray;
use arrow_array::types::{self, ArrowPrimitiveType, ByteArrayType};
use arrow_array::{Array, ArrayRef, GenericByteArray};
use arrow_buffer::{ArrowNativeType, i256};
use arrow_schema::{DataType, Field, Fields, TimeUnit};

use super::{Column, Fault, INT128, Text, UINT128, Values, Vector, Width};
use crate::encode::canonical::Moment;
use crate::encode::notation::Notation;
use crate::encode::rules::{PLAIN, Rules};

pub const VECTOR_FIELDS: [&str; 4] = ["type", "size", "indices", "values"];

impl<'a> Column<'a> {
    /// Wraps `array`, which `field` describes. Fails if the type is not supported.
    pub fn new(field: &Field, array: &'a ArrayRef, rules: &'a Rules) -> Result<Self, Fault> {
        Self::with_notation(field, array, rules, Notation::of(field).unwrap_or(rules.notation))
    }

    fn with_notation(
        field: &Field,
        array: &'a ArrayRef,
        rules: &'a Rules,
        notation: Notation,
    ) -> Result<Self, Fault> {
        let inner = |field: &Field, values: &'a ArrayRef| {
            Self::with_notation(field, values, rules, notation).map(Box::new)
        };
        let list = |item: &Field, offsets, items: &'a ArrayRef| match item.data_type() {
            DataType::Struct(fields) if !is_vector(fields) => {
                Err(name_a_field("a list of structs", field, fields))
            }
            nested if nested.is_nested() => {
                Err("it is a list of lists, maps or vectors; flatten it to one list".to_owned())
            }
            _ => Ok(Values::List { offsets, items: inner(item, items)? }),
        };
        let values = match array.data_type() {
            DataType::Utf8 => packed(array.as_string::<i32>()),
            DataType::Binary => packed(array.as_binary::<i32>()),
            DataType::LargeUtf8 => text(array.as_string::<i64>().iter()),
            DataType::LargeBinary => text(array.as_binary::<i64>().iter()),
            DataType::Utf8View => text(array.as_string_view().iter()),
            DataType::BinaryView => text(array.as_binary_view().iter()),
            DataType::FixedSizeBinary(16) if field.extension_type_name() == Some("arrow.uuid") => {
                let values = array.as_fixed_size_binary().iter();
                Values::Uuid(values.map(Option::unwrap_or_default).collect())
            }
            DataType::FixedSizeBinary(16)
                if matches!(field.extension_type_name(), Some(INT128 | UINT128)) =>
            {
                let is_signed = field.extension_type_name() == Some(INT128);
                let integer = |bytes: Option<&[u8]>| {
                    let low = bytes
                        .and_then(|bytes| bytes.try_into().ok())
                        .map_or(0, u128::from_le_bytes);
                    i256::from_parts(low, -i128::from(is_signed && low.cast_signed() < 0))
                };
                Values::Decimal(array.as_fixed_size_binary().iter().map(integer).collect(), 0)
            }
            DataType::Duration(unit) => {
                let data = array.to_data();
                let per_second = ticks_per_second(*unit) as f64;
                let ticks = &data.buffer::<i64>(0)[..array.len()];
                Values::Float(
                    ticks.iter().map(|tick| *tick as f64 / per_second).collect(),
                    Width::Double,
                )
            }
            DataType::FixedSizeBinary(_) => text(array.as_fixed_size_binary().iter()),
            DataType::Boolean => Values::Boolean(array.as_boolean().values().iter().collect()),
            DataType::Int8 => Values::Signed(widen::<types::Int8Type, _>(array).into()),
            DataType::Int16 => Values::Signed(widen::<types::Int16Type, _>(array).into()),
            DataType::Int32 => Values::Signed(widen::<types::Int32Type, _>(array).into()),
            DataType::Int64 => Values::Signed(borrow::<types::Int64Type>(array)),
            DataType::UInt8 => Values::Signed(widen::<types::UInt8Type, _>(array).into()),
            DataType::UInt16 => Values::Signed(widen::<types::UInt16Type, _>(array).into()),
            DataType::UInt32 => Values::Signed(widen::<types::UInt32Type, _>(array).into()),
            DataType::UInt64 => Values::Unsigned(borrow::<types::UInt64Type>(array)),
            DataType::Float16 => {
                Values::Float(widen::<types::Float16Type, _>(array).into(), Width::Half)
            }
            DataType::Float32 => {
                Values::Float(widen::<types::Float32Type, _>(array).into(), Width::Single)
            }
            DataType::Float64 => Values::Float(borrow::<types::Float64Type>(array), Width::Double),
            DataType::Date32 => {
                let days: Vec<i64> = widen::<types::Date32Type, _>(array);
                let midnight = |day: &i64| Moment::from_ticks(day * 86_400, 1, true);
                Values::Moment(days.iter().map(midnight).collect())
            }
            DataType::Date64 => moments(array, TimeUnit::Millisecond, true),
            DataType::Timestamp(unit, _) => moments(array, *unit, true),
            DataType::Time32(unit) | DataType::Time64(unit) => moments(array, *unit, false),
            DataType::Decimal32(_, scale) => {
                decimals(widen::<types::Decimal32Type, _>(array), *scale)
            }
            DataType::Decimal64(_, scale) => {
                decimals(widen::<types::Decimal64Type, _>(array), *scale)
            }
            DataType::Decimal128(_, scale) => {
                decimals(widen::<types::Decimal128Type, _>(array), *scale)
            }
            DataType::Decimal256(_, scale) => {
                Values::Decimal(widen::<types::Decimal256Type, _>(array), *scale)
            }
            // All rows are null. `normalized_keys` requires at least one dictionary value.
            DataType::Dictionary(..) if array.as_any_dictionary().values().is_empty() => {
                Values::AllNull
            }
            DataType::Dictionary(..) => {
                let dictionary = array.as_any_dictionary();
                Values::Dictionary {
                    keys: dictionary.normalized_keys(),
                    values: inner(field, dictionary.values())?,
                }
            }
            DataType::List(item) => {
                let array = array.as_list::<i32>();
                list(item, offsets(array.value_offsets()), array.values())?
            }
            DataType::LargeList(item) => {
                let array = array.as_list::<i64>();
                list(item, offsets(array.value_offsets()), array.values())?
            }
            DataType::FixedSizeList(item, len) => {
                let offsets = (0..=array.len()).map(|i| i * *len as usize).collect();
                list(item, offsets, array.as_fixed_size_list().values())?
            }
            DataType::Map(..) => {
                let map = array.as_map();
                let (key, value) = map.entries_fields();
                if key.data_type().is_nested() || value.data_type().is_nested() {
                    return Err(
                        "it is a map with nested keys or values; convert it to a map from \
                                IDs to numbers"
                            .into(),
                    );
                }
                Values::Map {
                    offsets: offsets(map.value_offsets()),
                    keys: Box::new(Column::new(key, map.keys(), rules)?),
                    values: Box::new(Column::new(value, map.values(), &PLAIN)?),
                }
            }
            DataType::Struct(fields) if is_vector(fields) => {
                let part =
                    |at: usize| Column::new(&fields[at], array.as_struct().column(at), &PLAIN);
                let kind = part(0)?;
                let size = part(1)?;
                let indices = part(2)?;
                let values = part(3)?;
                Values::Vector(Box::new(Vector { kind, size, indices, values }))
            }
            DataType::Struct(fields) => return Err(name_a_field("a struct", field, fields)),
            DataType::Null => Values::AllNull,
            DataType::Interval(_) => {
                return Err("it is a time interval, which is not supported; convert it to a \
                            number, such as seconds"
                    .into());
            }
            other => {
                return Err(format!(
                    "its type {other} is not supported; convert it to text, a number or a list"
                ));
            }
        };
        let notation = match &values {
            Values::Text(text) => notation.among((0..array.len()).map(|i| text.get(i))),
            _ => notation,
        };
        Ok(Self { rows: array.len(), nulls: array.nulls(), values, rules, notation })
    }
}

/// Returns true for the struct in which Spark stores the vectors of `ml` and `mllib`.
pub fn is_vector(fields: &Fields) -> bool {
    fields.iter().map(|field| field.name().as_str()).eq(VECTOR_FIELDS)
}

fn name_a_field(kind: &str, column: &Field, fields: &Fields) -> Fault {
    let names = fields.iter().map(|field| format!("\"{}.{}\"", column.name(), field.name()));
    format!("it is {kind}; name one of its fields instead: {}", Vec::from_iter(names).join(", "))
}

fn packed<T: ByteArrayType<Offset = i32>>(array: &GenericByteArray<T>) -> Values<'_> {
    Values::Text(Text::Packed { offsets: array.value_offsets(), data: array.value_data() })
}

fn text<'a, T>(values: impl Iterator<Item = Option<&'a T>>) -> Values<'a>
where
    T: AsRef<[u8]> + ?Sized + 'a,
{
    Values::Text(Text::Slices(values.map(|value| value.map_or(&[][..], T::as_ref)).collect()))
}

fn offsets(offsets: &[impl ArrowNativeType]) -> Vec<usize> {
    offsets.iter().map(|offset| offset.as_usize()).collect()
}

fn borrow<T: ArrowPrimitiveType>(array: &ArrayRef) -> Cow<'_, [T::Native]> {
    Cow::Borrowed(array.as_primitive::<T>().values())
}

fn widen<T: ArrowPrimitiveType<Native: Into<W>>, W>(array: &ArrayRef) -> Vec<W> {
    array.as_primitive::<T>().values().iter().map(|x| (*x).into()).collect()
}

/// Converts times that are counted in `unit`.
fn moments(array: &ArrayRef, unit: TimeUnit, has_date: bool) -> Values<'static> {
    let data = array.to_data();
    let rows = array.len();
    let ticks: Vec<i64> = match array.data_type() {
        DataType::Time32(_) => data.buffer::<i32>(0)[..rows].iter().map(|x| (*x).into()).collect(),
        _ => data.buffer::<i64>(0)[..rows].to_vec(),
    };
    let per_second = ticks_per_second(unit);
    Values::Moment(
        ticks.iter().map(|tick| Moment::from_ticks(*tick, per_second, has_date)).collect(),
    )
}

fn ticks_per_second(unit: TimeUnit) -> i64 {
    match unit {
        TimeUnit::Second => 1,
        TimeUnit::Millisecond => 1_000,
        TimeUnit::Microsecond => 1_000_000,
        TimeUnit::Nanosecond => 1_000_000_000,
    }
}

/// Uses integers if the scale is 0 and all values fit in `i64`.
fn decimals(values: Vec<i128>, scale: i8) -> Values<'static> {
    let integers = (scale == 0).then(|| values.iter().map(|x| i64::try_from(*x).ok()).collect());
    match integers.flatten() {
        Some(integers) => Values::Signed(Cow::Owned(integers)),
        None => Values::Decimal(values.into_iter().map(i256::from_i128).collect(), scale),
    }
}
