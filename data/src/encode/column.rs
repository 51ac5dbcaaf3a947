//! Reads an Arrow column as the type the schema needs: bytes to hash, numbers, raw keys or lists.

use std::borrow::Cow;
use std::ops::Range;

use arrow_array::cast::AsArray;
use arrow_array::types::{self, ArrowPrimitiveType};
use arrow_array::{Array, ArrayRef};
use arrow_buffer::NullBuffer;
use arrow_schema::DataType;
use arrow_schema::TimeUnit::{Microsecond, Millisecond, Nanosecond, Second};

use crate::Salt;

/// Describes an invalid value. The caller adds the file, row and column.
pub(crate) type Fault = String;

pub(crate) struct Column<'a> {
    nulls: Option<&'a NullBuffer>,
    values: Values<'a>,
    missing: &'a [String],
}

enum Values<'a> {
    Bytes(Box<dyn Fn(usize) -> &'a [u8] + 'a>),
    Signed(Cow<'a, [i64]>),
    Unsigned(Cow<'a, [u64]>),
    Float(Cow<'a, [f64]>),
    Dictionary {
        keys: Vec<usize>,
        values: Box<Column<'a>>,
    },
    List {
        offsets: Vec<usize>,
        items: Box<Column<'a>>,
    },
    /// A column that is entirely null in this file and therefore has no type.
    AllNull,
}

impl<'a> Column<'a> {
    /// Wraps `array`. Strings in `missing` are treated as missing values.
    pub(crate) fn new(array: &'a ArrayRef, missing: &'a [String]) -> Result<Self, Fault> {
        let nested = |array: &'a ArrayRef| Column::new(array, missing).map(Box::new);
        let values = match array.data_type() {
            DataType::Utf8 => bytes(array.as_string::<i32>(), |a, i| a.value(i).as_bytes()),
            DataType::LargeUtf8 => bytes(array.as_string::<i64>(), |a, i| a.value(i).as_bytes()),
            DataType::Utf8View => bytes(array.as_string_view(), |a, i| a.value(i).as_bytes()),
            DataType::Binary => bytes(array.as_binary::<i32>(), |a, i| a.value(i)),
            DataType::LargeBinary => bytes(array.as_binary::<i64>(), |a, i| a.value(i)),
            DataType::BinaryView => bytes(array.as_binary_view(), |a, i| a.value(i)),
            DataType::FixedSizeBinary(_) => bytes(array.as_fixed_size_binary(), |a, i| a.value(i)),
            DataType::Boolean => {
                let array = array.as_boolean();
                Values::Signed((0..array.len()).map(|i| i64::from(array.value(i))).collect())
            }
            DataType::Int8 => signed::<types::Int8Type>(array),
            DataType::Int16 => signed::<types::Int16Type>(array),
            DataType::Int32 => signed::<types::Int32Type>(array),
            DataType::Int64 => {
                Values::Signed(Cow::Borrowed(array.as_primitive::<types::Int64Type>().values()))
            }
            DataType::UInt8 => unsigned::<types::UInt8Type>(array),
            DataType::UInt16 => unsigned::<types::UInt16Type>(array),
            DataType::UInt32 => unsigned::<types::UInt32Type>(array),
            DataType::UInt64 => {
                Values::Unsigned(Cow::Borrowed(array.as_primitive::<types::UInt64Type>().values()))
            }
            DataType::Float16 => {
                let values = array.as_primitive::<types::Float16Type>().values();
                Values::Float(values.iter().map(|x| x.to_f64()).collect())
            }
            DataType::Float32 => {
                let values = array.as_primitive::<types::Float32Type>().values();
                Values::Float(values.iter().map(|x| f64::from(*x)).collect())
            }
            DataType::Float64 => {
                Values::Float(Cow::Borrowed(array.as_primitive::<types::Float64Type>().values()))
            }
            DataType::Date32 => signed::<types::Date32Type>(array),
            DataType::Date64 => signed::<types::Date64Type>(array),
            DataType::Timestamp(unit, _) => match unit {
                Second => signed::<types::TimestampSecondType>(array),
                Millisecond => signed::<types::TimestampMillisecondType>(array),
                Microsecond => signed::<types::TimestampMicrosecondType>(array),
                Nanosecond => signed::<types::TimestampNanosecondType>(array),
            },
            DataType::Time32(Second) => signed::<types::Time32SecondType>(array),
            DataType::Time32(_) => signed::<types::Time32MillisecondType>(array),
            DataType::Time64(Microsecond) => signed::<types::Time64MicrosecondType>(array),
            DataType::Time64(_) => signed::<types::Time64NanosecondType>(array),
            DataType::Decimal32(_, scale) => decimal::<types::Decimal32Type>(array, *scale),
            DataType::Decimal64(_, scale) => decimal::<types::Decimal64Type>(array, *scale),
            DataType::Decimal128(_, scale) => decimal::<types::Decimal128Type>(array, *scale),
            // All rows are null. `normalized_keys` requires at least one dictionary value.
            DataType::Dictionary(..) if array.as_any_dictionary().values().is_empty() => {
                Values::AllNull
            }
            DataType::Dictionary(..) => {
                let dictionary = array.as_any_dictionary();
                Values::Dictionary {
                    keys: dictionary.normalized_keys(),
                    values: nested(dictionary.values())?,
                }
            }
            DataType::List(_) => {
                let list = array.as_list::<i32>();
                let offsets = list.value_offsets().iter().map(|offset| *offset as usize).collect();
                Values::List { offsets, items: nested(list.values())? }
            }
            DataType::LargeList(_) => {
                let list = array.as_list::<i64>();
                let offsets = list.value_offsets().iter().map(|offset| *offset as usize).collect();
                Values::List { offsets, items: nested(list.values())? }
            }
            DataType::FixedSizeList(_, len) => {
                let list = array.as_fixed_size_list();
                let offsets = (0..=list.len()).map(|i| i * *len as usize).collect();
                Values::List { offsets, items: nested(list.values())? }
            }
            DataType::Null => Values::AllNull,
            other => {
                return Err(format!("unsupported type {other}; expected text, a number or a list"));
            }
        };
        Ok(Self { nulls: array.nulls(), values, missing })
    }

    /// For a list column, returns a function from row index to item range, and the items. A null
    /// list is empty.
    pub(crate) fn list(&self) -> Option<(impl Fn(usize) -> Range<usize> + '_, &Column<'a>)> {
        let Values::List { offsets, items } = &self.values else { return None };
        let range = |i: usize| if self.is_null(i) { 0..0 } else { offsets[i]..offsets[i + 1] };
        Some((range, items))
    }

    pub(crate) fn is_list(&self) -> bool {
        matches!(self.values, Values::List { .. })
    }

    pub(crate) fn is_null(&self, i: usize) -> bool {
        matches!(self.values, Values::AllNull) || self.nulls.is_some_and(|nulls| nulls.is_null(i))
    }

    /// Returns `bytes`, or `None` if it is empty or one of the missing-value markers.
    pub(crate) fn present<'b>(&self, bytes: &'b [u8]) -> Option<&'b [u8]> {
        let missing = bytes.is_empty() || self.missing.iter().any(|word| word.as_bytes() == bytes);
        (!missing).then_some(bytes)
    }

    /// Returns the bytes to hash for row `i`. Integers are formatted as decimal digits.
    pub(crate) fn text<'b>(
        &'b self,
        i: usize,
        digits: &'b mut itoa::Buffer,
    ) -> Result<Option<&'b [u8]>, Fault> {
        if self.is_null(i) {
            return Ok(None);
        }
        Ok(match &self.values {
            Values::Bytes(get) => self.present(get(i)),
            Values::Signed(values) => Some(digits.format(values[i]).as_bytes()),
            Values::Unsigned(values) => Some(digits.format(values[i]).as_bytes()),
            Values::Float(values) => {
                to_integer(values[i])?.map(|integer| digits.format(integer).as_bytes())
            }
            Values::Dictionary { keys, values } => values.text(keys[i], digits)?,
            Values::List { .. } => return Err(UNEXPECTED_LIST.into()),
            Values::AllNull => None,
        })
    }

    /// Returns the key of row `i`: its hash with `salt`, or without one the integer itself.
    #[inline]
    pub(crate) fn key(&self, i: usize, salt: Option<&Salt>) -> Result<Option<u64>, Fault> {
        match salt {
            Some(salt) => Ok(self.text(i, &mut itoa::Buffer::new())?.map(|value| salt.key(value))),
            None => self.raw(i),
        }
    }

    /// Returns element `index` of the list in row `i`, which must be null or of that `length`.
    pub(crate) fn element(
        &self,
        i: usize,
        (index, length): (u32, u32),
    ) -> Result<Option<f64>, Fault> {
        if self.is_null(i) {
            return Ok(None);
        }
        let expected = |found| format!("expected a list of {length} numbers, found {found}");
        let (range, items) = self.list().ok_or_else(|| expected("a single value".into()))?;
        match range(i) {
            range if range.len() == length as usize => items.number(range.start + index as usize),
            range => Err(expected(format!("{}; all lists must have the same length", range.len()))),
        }
    }

    /// Returns row `i` as an unhashed key. Negative integers use two's complement.
    pub(crate) fn raw(&self, i: usize) -> Result<Option<u64>, Fault> {
        if self.is_null(i) {
            return Ok(None);
        }
        Ok(match &self.values {
            Values::Bytes(get) => self.present(get(i)).map(raw_key).transpose()?,
            Values::Signed(values) => Some(values[i] as u64),
            Values::Unsigned(values) => Some(values[i]),
            Values::Float(values) => to_integer(values[i])?.map(|integer| integer as u64),
            Values::Dictionary { keys, values } => values.raw(keys[i])?,
            Values::List { .. } => return Err(UNEXPECTED_LIST.into()),
            Values::AllNull => None,
        })
    }

    /// Returns row `i` as a finite number. NaN counts as missing, as in pandas.
    pub(crate) fn number(&self, i: usize) -> Result<Option<f64>, Fault> {
        if self.is_null(i) {
            return Ok(None);
        }
        let number = match &self.values {
            Values::Bytes(get) => self.present(get(i)).map(parse_number).transpose()?,
            Values::Signed(values) => Some(values[i] as f64),
            Values::Unsigned(values) => Some(values[i] as f64),
            Values::Float(values) => Some(values[i]),
            Values::Dictionary { keys, values } => values.number(keys[i])?,
            Values::List { .. } => return Err(UNEXPECTED_LIST.into()),
            Values::AllNull => None,
        };
        match number {
            Some(number) if number.is_nan() => Ok(None),
            Some(number) if number.is_infinite() => Err(format!("{number} is not a finite number")),
            number => Ok(number),
        }
    }

    /// Returns the text of row `i`, or `None` if it is missing. Fails if the column is not text.
    pub(crate) fn bytes(&self, i: usize) -> Result<Option<&[u8]>, Fault> {
        match &self.values {
            Values::Bytes(get) if !self.is_null(i) => Ok(self.present(get(i))),
            Values::Dictionary { keys, values } if !self.is_null(i) => values.bytes(keys[i]),
            Values::Bytes(_) | Values::Dictionary { .. } | Values::AllNull => Ok(None),
            _ => Err("`separator` is set, but the column is not text".into()),
        }
    }
}

const UNEXPECTED_LIST: &str = "expected a single value, found a list";

fn bytes<'a, A>(array: &'a A, get: impl Fn(&'a A, usize) -> &'a [u8] + 'a) -> Values<'a> {
    Values::Bytes(Box::new(move |i| get(array, i)))
}

fn signed<T: ArrowPrimitiveType<Native: Into<i64>>>(array: &ArrayRef) -> Values<'_> {
    Values::Signed(array.as_primitive::<T>().values().iter().map(|x| (*x).into()).collect())
}

fn unsigned<T: ArrowPrimitiveType<Native: Into<u64>>>(array: &ArrayRef) -> Values<'_> {
    Values::Unsigned(array.as_primitive::<T>().values().iter().map(|x| (*x).into()).collect())
}

/// Converts decimals to integers if the scale is 0 and all values fit in `i64`, and to floats
/// otherwise.
fn decimal<T: ArrowPrimitiveType<Native: Into<i128>>>(array: &ArrayRef, scale: i8) -> Values<'_> {
    let values = array.as_primitive::<T>().values().iter().map(|x| (*x).into());
    let to_integer = (scale == 0).then(|| values.clone().map(|x| i64::try_from(x).ok()).collect());
    match to_integer.flatten() {
        Some(to_integer) => Values::Signed(Cow::Owned(to_integer)),
        None => Values::Float(values.map(|x| x as f64 / 10f64.powi(scale.into())).collect()),
    }
}

/// Parses text as an integer key.
pub(crate) fn raw_key(text: &[u8]) -> Result<u64, Fault> {
    let parsed = std::str::from_utf8(text).ok().and_then(|text| {
        text.parse::<u64>().ok().or_else(|| text.parse::<i64>().ok().map(|key| key as u64))
    });
    parsed.ok_or_else(|| format!("{} is not a 64-bit integer", show(text)))
}

/// Parses text as a number, ignoring surrounding whitespace.
pub(crate) fn parse_number(text: &[u8]) -> Result<f64, Fault> {
    let parsed = std::str::from_utf8(text.trim_ascii()).ok().and_then(|text| text.parse().ok());
    parsed.ok_or_else(|| format!("{} is not a number", show(text)))
}

/// Converts a float to an integer. pandas writes integer columns with missing values as floats.
fn to_integer(x: f64) -> Result<Option<i64>, Fault> {
    const EXACT_MAX: f64 = 9_007_199_254_740_992.0;
    if x.is_nan() {
        Ok(None)
    } else if x.fract() == 0.0 && x.abs() <= EXACT_MAX {
        Ok(Some(x as i64))
    } else {
        Err(format!("{x} is not an integer and cannot be used as a key; use a [[bucket]] instead"))
    }
}

/// Quotes a value for an error message, truncating it if it is long.
pub(crate) fn show(text: &[u8]) -> String {
    const SHOWN_MAX: usize = 40;
    let shown = String::from_utf8_lossy(&text[..text.len().min(SHOWN_MAX)]);
    if text.len() > SHOWN_MAX { format!("{shown:?}…") } else { format!("{shown:?}") }
}
