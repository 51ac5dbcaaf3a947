//! Reads an Arrow column as the type the schema needs: bytes to hash, numbers, raw keys or lists.

mod convert;
mod time;

pub use convert::{VECTOR_FIELDS, is_vector};
pub(crate) use time::time_of;

use std::borrow::Cow;
use std::fmt::Write as _;
use std::ops::Range;

use arrow_array::types::{ArrowPrimitiveType, Float16Type};
use arrow_buffer::{NullBuffer, i256};

use crate::encode::canonical::{self, Moment, SECOND_NS};
use crate::encode::notation::{DecimalMark, Notation};
use crate::encode::rules::Rules;
use crate::{Keys, Salt};

/// The extension names of 16-byte columns that hold little-endian integers.
pub const INT128: &str = "downpour.int128";
pub const UINT128: &str = "downpour.uint128";

/// The advice for text that is not a number.
pub(crate) const NOT_A_NUMBER_FIX: &str = "; correct it, or list it in `missing`";

/// Describes an invalid value. The caller adds the file, row and column.
pub type Fault = String;
/// An invalid value and the index of its row.
pub(crate) type RowFault = (usize, Fault);

/// A borrowed Arrow array, whose values are read by the rules of a schema.
pub struct Column<'a> {
    rows: usize,
    nulls: Option<&'a NullBuffer>,
    values: Values<'a>,
    rules: &'a Rules,
    notation: Notation,
}

enum Values<'a> {
    Text(Text<'a>),
    Signed(Cow<'a, [i64]>),
    Unsigned(Cow<'a, [u64]>),
    Float(Cow<'a, [f64]>, Width),
    /// The unscaled integers and their scale.
    Decimal(Vec<i256>, i8),
    Boolean(Vec<bool>),
    Uuid(Vec<&'a [u8]>),
    Moment(Vec<Moment>),
    Dictionary {
        keys: Vec<usize>,
        values: Box<Column<'a>>,
    },
    List {
        offsets: Vec<usize>,
        items: Box<Column<'a>>,
    },
    Map {
        offsets: Vec<usize>,
        keys: Box<Column<'a>>,
        values: Box<Column<'a>>,
    },
    Vector(Box<Vector<'a>>),
    /// A column that is entirely null in this file and therefore has no type.
    AllNull,
}

enum Text<'a> {
    Packed { offsets: &'a [i32], data: &'a [u8] },
    Slices(Vec<&'a [u8]>),
}

impl<'a> Text<'a> {
    #[inline]
    fn get(&self, i: usize) -> &'a [u8] {
        match self {
            Self::Packed { offsets, data } => &data[offsets[i] as usize..offsets[i + 1] as usize],
            Self::Slices(slices) => slices[i],
        }
    }
}

/// The size of the floats that a column stores.
#[derive(Clone, Copy, PartialEq)]
enum Width {
    Half,
    Single,
    Double,
}

impl Width {
    fn round(self, x: f64) -> f64 {
        match self {
            Self::Half => <Float16Type as ArrowPrimitiveType>::Native::from_f64(x).to_f64(),
            Self::Single => f64::from(x as f32),
            Self::Double => x,
        }
    }

    /// Returns the number of bits of the float, and of the integers that it holds exactly.
    fn bits(self) -> (u32, u32) {
        match self {
            Self::Half => (16, 11),
            Self::Single => (32, 24),
            Self::Double => (64, 53),
        }
    }

    /// Returns the shortest decimal that rounds to `x`, which is what a CSV file has.
    fn shortest(self, x: f64) -> f64 {
        let shortest = match self {
            Self::Half => (0..5)
                .filter_map(|digits| format!("{x:.digits$e}").parse().ok())
                .find(|decimal| self.round(*decimal) == x),
            Self::Single => format!("{:e}", x as f32).parse().ok(),
            Self::Double => None,
        };
        shortest.unwrap_or(x)
    }
}

/// The fields of Spark's `VectorUDT`.
struct Vector<'a> {
    /// 0 for a sparse row, and 1 for a dense one, which has only `values`.
    kind: Column<'a>,
    size: Column<'a>,
    indices: Column<'a>,
    values: Column<'a>,
}

impl Vector<'_> {
    /// Passes the stored entries of row `i` to `each`, and returns the length of the vector.
    fn entries(&self, i: usize, mut each: impl FnMut(usize, Option<f64>)) -> Result<usize, Fault> {
        let invalid = || "the Spark vector is malformed; write the file again".to_owned();
        let (range, values) = self.values.list().ok_or_else(invalid)?;
        let range = range(i);
        if self.kind.number(i)? == Some(1.0) {
            for (index, at) in range.clone().enumerate() {
                each(index, values.number(at)?);
            }
            return Ok(range.len());
        }
        let (positions, indices) = self.indices.list().ok_or_else(invalid)?;
        let size = self.size.number(i)?.filter(|_| positions(i).len() == range.len());
        let size = size.ok_or_else(invalid)?;
        for (position, at) in positions(i).zip(range) {
            let index = indices.number(position)?.filter(|index| (0.0..size).contains(index));
            each(index.ok_or_else(invalid)? as usize, values.number(at)?);
        }
        Ok(size as usize)
    }
}

/// Scratch space for the text of one value.
#[derive(Default)]
pub struct Scratch {
    pub(crate) digits: itoa::Buffer,
    pub(crate) text: String,
}

impl<'a> Column<'a> {
    /// For a list column, returns a function from row index to item range, and the items. A null
    /// list is empty.
    pub fn list(&self) -> Option<(impl Fn(usize) -> Range<usize> + '_, &Column<'a>)> {
        let Values::List { offsets, items } = &self.values else { return None };
        Some((|i| self.range(offsets, i), items))
    }

    /// Like [`Column::list`], but for the keys and values of a map column.
    pub fn map(&self) -> Option<(impl Fn(usize) -> Range<usize> + '_, [&Column<'a>; 2])> {
        let Values::Map { offsets, keys, values } = &self.values else { return None };
        Some((|i| self.range(offsets, i), [&**keys, &**values]))
    }

    fn range(&self, offsets: &[usize], i: usize) -> Range<usize> {
        if self.is_null(i) { 0..0 } else { offsets[i]..offsets[i + 1] }
    }

    /// Returns how the column's file writes numbers and dates.
    #[inline]
    pub fn notation(&self) -> Notation {
        self.notation
    }

    pub fn is_list(&self) -> bool {
        matches!(self.values, Values::List { .. })
    }

    pub fn is_vector(&self) -> bool {
        matches!(self.values, Values::Vector(_))
    }

    #[inline]
    pub fn is_null(&self, i: usize) -> bool {
        matches!(self.values, Values::AllNull) || self.nulls.is_some_and(|nulls| nulls.is_null(i))
    }

    /// Returns the bytes to hash for row `i`, or `None` if the value is missing.
    pub fn text<'b>(
        &'b self,
        i: usize,
        scratch: &'b mut Scratch,
    ) -> Result<Option<&'b [u8]>, Fault> {
        if self.is_null(i) {
            return Ok(None);
        }
        scratch.text.clear();
        let text: &str = match &self.values {
            Values::Text(text) => {
                return self.rules.text(self.notation.whole(text.get(i)), &mut scratch.text);
            }
            Values::Dictionary { keys, values } => return values.text(keys[i], scratch),
            Values::Signed(values) => scratch.digits.format(values[i]),
            Values::Unsigned(values) => scratch.digits.format(values[i]),
            Values::Float(values, width) => {
                let x = values[i];
                if x.is_nan() || self.is_missing_number(x, *width) {
                    return Ok(None);
                }
                scratch.digits.format(to_integer(x, *width)?)
            }
            Values::Decimal(values, scale) => {
                write_magnitude(values[i], &mut scratch.text);
                if !canonical::scale_digits(&mut scratch.text, (*scale).into()) {
                    return self.number(i)?.map_or(Ok(None), |x| Err(not_an_integer(x)));
                }
                if values[i].is_negative() {
                    scratch.text.insert(0, '-');
                }
                &scratch.text
            }
            Values::Boolean(values) => ["false", "true"][usize::from(values[i])],
            Values::Uuid(values) => {
                canonical::write_uuid(values[i], &mut scratch.text);
                &scratch.text
            }
            Values::Moment(values) => {
                values[i].write(&mut scratch.text)?;
                &scratch.text
            }
            _ => return Err(self.not_a_single_value()),
        };
        Ok(self.rules.present(text.as_bytes()))
    }

    /// Returns the key of row `i`: its hash with `salt`, or without one the integer itself.
    #[inline]
    pub fn key(
        &self,
        i: usize,
        salt: Option<&Salt>,
        scratch: &mut Scratch,
    ) -> Result<Option<u64>, Fault> {
        match (&self.values, salt) {
            (Values::Signed(values), None) if self.rules.missing.is_empty() => {
                Ok((!self.is_null(i)).then_some(values[i] as u64))
            }
            (Values::Unsigned(values), None) if self.rules.missing.is_empty() => {
                Ok((!self.is_null(i)).then_some(values[i]))
            }
            _ => self.text(i, scratch)?.map(|text| key_of(text, salt)).transpose(),
        }
    }

    /// Appends the keys of a column with one value per row.
    pub(crate) fn keys(&self, salt: Option<&Salt>, out: &mut Keys) -> Result<(), RowFault> {
        let mut scratch = Scratch::default();
        match (&self.values, salt) {
            (Values::Text(Text::Packed { offsets, data }), Some(salt))
                if !canonical::may_change(
                    &data[offsets[0] as usize..offsets[self.rows] as usize],
                ) =>
            {
                self.fill(out, |i| {
                    let text = &data[offsets[i] as usize..offsets[i + 1] as usize];
                    Ok(self.rules.present(text).map(|text| salt.key(text)))
                })
            }
            (Values::Text(text), Some(salt)) => self.fill(out, |i| {
                let text = self.notation.whole(text.get(i));
                Ok(self.rules.text(text, &mut scratch.text)?.map(|text| salt.key(text)))
            }),
            (Values::Signed(values), Some(salt)) if self.rules.missing.numbers.is_empty() => {
                if self.nulls.is_none_or(|nulls| nulls.null_count() == 0) {
                    salt.put_integer_keys(values, &mut out.keys);
                    out.end_single_rows();
                    return Ok(());
                }
                let mut keys = Vec::new();
                salt.put_integer_keys(values, &mut keys);
                self.fill(out, |i| Ok(Some(keys[i])))
            }
            _ => self.fill(out, |i| self.key(i, salt, &mut scratch)),
        }
    }

    #[inline]
    fn fill(
        &self,
        out: &mut Keys,
        mut key: impl FnMut(usize) -> Result<Option<u64>, Fault>,
    ) -> Result<(), RowFault> {
        let mut end = out.keys.len();
        let first_row = out.offsets.len();
        u32::try_from(end + self.rows).expect("the number of keys in a batch fits in u32");
        out.keys.resize(end + self.rows, 0);
        out.offsets.resize(first_row + self.rows, 0);
        let keys = out.keys.as_mut_slice();
        for (i, offset) in out.offsets[first_row..].iter_mut().enumerate() {
            if self.nulls.is_none_or(|nulls| nulls.is_valid(i))
                && let Some(key) = key(i).map_err(|fault| (i, fault))?
            {
                keys[end] = key;
                end += 1;
            }
            *offset = end as u32;
        }
        out.keys.truncate(end);
        Ok(())
    }

    /// Returns row `i` as a finite number. NaN counts as missing, as in pandas.
    pub fn number(&self, i: usize) -> Result<Option<f64>, Fault> {
        if self.is_null(i) {
            return Ok(None);
        }
        let (number, width) = match &self.values {
            Values::Text(text) => {
                let Some(text) = self.rules.present(text.get(i)) else { return Ok(None) };
                match parse_float(text) {
                    Some(number) if self.notation.trusts_points() => (number, Width::Double),
                    _ if self.rules.is_missing(text) => return Ok(None),
                    plain => match self.notation.decimal(text).transpose()?.or(plain) {
                        Some(number) => (number, Width::Double),
                        None => return self.notation.number(text).map(Some),
                    },
                }
            }
            Values::Signed(values) => (values[i] as f64, Width::Double),
            Values::Unsigned(values) => (values[i] as f64, Width::Double),
            Values::Float(values, width) => (values[i], *width),
            Values::Decimal(values, scale) => (decimal_to_f64(values[i], *scale), Width::Double),
            Values::Boolean(_) | Values::Moment(_)
                if !self.rules.missing.is_empty()
                    && matches!(self.text(i, &mut Scratch::default()), Ok(None)) =>
            {
                return Ok(None);
            }
            Values::Boolean(values) => return Ok(Some(values[i].into())),
            Values::Moment(values) => return Ok(Some(values[i].number())),
            Values::Uuid(_) => return Err("a UUID is not a number; use it as a [[key]]".into()),
            Values::Dictionary { keys, values } => return values.number(keys[i]),
            _ => return Err(self.not_a_single_value()),
        };
        if number.is_nan() || self.is_missing_number(number, width) {
            Ok(None)
        } else if number.is_infinite() {
            Err(format!("{number} is not a finite number"))
        } else {
            Ok(Some(number))
        }
    }

    /// Returns the number of a [`Column::text`] such as `4,5`, which matches the word "4.5".
    pub(crate) fn spelled_number(&self, text: &[u8]) -> Result<Option<f64>, Fault> {
        let has_comma = self.notation.decimal != DecimalMark::Point && text.contains(&b',');
        has_comma.then(|| self.notation.decimal(text)).flatten().transpose()
    }

    /// Like [`Column::number`], but for a comparison with a number in the schema. The 32-bit float
    /// 0.7 is slightly below the boundary 0.7, but must be in the same bucket as the text `0.7`.
    pub fn comparable(&self, i: usize) -> Result<Option<f64>, Fault> {
        let x = match &self.values {
            Values::Float(_, width) => self.number(i)?.map(|x| width.shortest(x)),
            Values::Dictionary { keys, values } if !self.is_null(i) => {
                values.comparable(keys[i])?
            }
            _ => self.number(i)?,
        };
        Ok(x.map(canonical::unwidened))
    }

    /// Replaces `out` with the number of every row, or NaN where it is missing.
    pub(crate) fn numbers(&self, out: &mut Vec<f64>) -> Result<(), RowFault> {
        out.clear();
        let slow = |i| self.number(i).map(|x| x.unwrap_or(f64::NAN)).map_err(|fault| (i, fault));
        let no_words = self.rules.missing.is_empty();
        match &self.values {
            Values::Signed(values) if self.rules.missing.numbers.is_empty() => {
                out.extend(values.iter().map(|x| *x as f64));
            }
            Values::Float(values, _) if no_words && !values.iter().any(|x| x.is_infinite()) => {
                out.extend_from_slice(values);
            }
            Values::Text(text) if no_words => {
                out.resize(self.rows, f64::NAN);
                for (i, x) in out.iter_mut().enumerate() {
                    let text = text.get(i);
                    if !text.is_empty() {
                        *x = short_integer(text).map_or_else(|| slow(i), Ok)?;
                    }
                }
            }
            _ => (0..self.rows).try_for_each(|i| slow(i).map(|x| out.push(x)))?,
        }
        if let Some(nulls) = self.nulls {
            for (x, valid) in out.iter_mut().zip(nulls) {
                *x = if valid { *x } else { f64::NAN };
            }
        }
        Ok(())
    }

    /// Returns the length of the list or vector in row `i`, or `None` if it is null or neither.
    pub fn length(&self, i: usize) -> Result<Option<usize>, Fault> {
        match &self.values {
            _ if self.is_null(i) => Ok(None),
            Values::List { offsets, .. } => Ok(Some(self.range(offsets, i).len())),
            Values::Vector(vector) => vector.entries(i, |_, _| {}).map(Some),
            _ => Ok(None),
        }
    }

    /// Fills `out` with the list or vector in row `i`, which must be null or of the same length.
    /// Missing elements are NaN.
    pub fn elements(&self, i: usize, out: &mut [f64]) -> Result<(), Fault> {
        let length = out.len();
        let expected = |found| format!("expected a list of {length} numbers, found {found}");
        let found = match &self.values {
            _ if self.is_null(i) => {
                out.fill(f64::NAN);
                length
            }
            Values::List { offsets, items } => {
                match items.plain_floats(self.range(offsets, i)) {
                    Some(floats) => out.iter_mut().zip(floats).for_each(|(x, own)| *x = *own),
                    None => {
                        for (x, item) in out.iter_mut().zip(self.range(offsets, i)) {
                            *x = items.number(item)?.unwrap_or(f64::NAN);
                        }
                    }
                }
                self.range(offsets, i).len()
            }
            Values::Vector(vector) => {
                out.fill(0.0);
                vector.entries(i, |index, value| {
                    if let Some(x) = out.get_mut(index) {
                        *x = value.unwrap_or(f64::NAN);
                    }
                })?
            }
            Values::Map { .. } => return Err(self.not_a_single_value()),
            _ => return Err(expected("a single value".into())),
        };
        match found == length {
            true => Ok(()),
            false => Err(expected(format!("{found}; all lists must have the same length"))),
        }
    }

    /// Returns the values of `rows` if they are finite floats, of which none can be missing.
    fn plain_floats(&self, rows: Range<usize>) -> Option<&[f64]> {
        let Values::Float(values, _) = &self.values else { return None };
        let has_nulls = self.nulls.is_some_and(|nulls| nulls.null_count() > 0);
        let floats = &values[rows];
        let is_finite = || floats.iter().fold(true, |all, x| all & x.is_finite());
        (!has_nulls && self.rules.missing.numbers.is_empty() && is_finite()).then_some(floats)
    }

    /// Replaces `out` with the indices and values of the vector in row `i`. Zeros are left out, so
    /// that the sparse and the dense form of a vector give the same result.
    pub fn nonzero(&self, i: usize, out: &mut Vec<(usize, f64)>) -> Result<(), Fault> {
        out.clear();
        if let (Values::Vector(vector), false) = (&self.values, self.is_null(i)) {
            vector
                .entries(i, |index, x| out.extend(x.filter(|x| *x != 0.0).map(|x| (index, x))))?;
        }
        Ok(())
    }

    /// Returns the text of row `i` as it is stored, or `None` if the column is not text. The text
    /// of a missing value is empty.
    pub(crate) fn bytes(&self, i: usize) -> Option<&'a [u8]> {
        match &self.values {
            _ if self.is_null(i) => Some(&[]),
            Values::Text(text) => {
                let value = text.get(i);
                Some(if self.rules.is_missing(value) { &[] } else { value })
            }
            Values::Dictionary { keys, values } => values.bytes(keys[i]),
            _ => None,
        }
    }

    /// Returns the text or bytes of row `i` as they are stored, or `None` for a null. A value of
    /// another type gives its canonical text, and a float its shortest decimal.
    pub(crate) fn stored<'b>(
        &'b self,
        i: usize,
        scratch: &'b mut Scratch,
    ) -> Result<Option<&'b [u8]>, Fault> {
        match &self.values {
            _ if self.is_null(i) => Ok(None),
            Values::Text(text) => Ok(Some(text.get(i))),
            Values::Dictionary { keys, values } => values.stored(keys[i], scratch),
            Values::Float(values, _) if values[i].is_nan() => Ok(None),
            Values::Float(values, width) => {
                scratch.text.clear();
                // The sum turns -0 into 0.
                _ = write!(scratch.text, "{}", width.shortest(values[i]) + 0.0);
                Ok(Some(scratch.text.as_bytes()))
            }
            Values::List { .. } | Values::Map { .. } | Values::Vector(_) => {
                Err("a [[passthrough]] column or a column of slices must have one value per row; \
                     derive such a column from this one"
                    .into())
            }
            _ => self.text(i, scratch),
        }
    }

    fn is_missing_number(&self, x: f64, width: Width) -> bool {
        self.rules.missing.numbers.iter().any(|word| width.round(*word) == x)
    }

    fn not_a_single_value(&self) -> Fault {
        let (found, uses) = match self.values {
            Values::Map { .. } => ("map", "a [[key]]"),
            Values::Vector(_) => ("vector", "a [[key]], or a [[number]] with a `length`"),
            _ => ("list", "a [[key]], or a [[number]] with a `length`"),
        };
        format!("expected a single value, found a {found}; a {found} can only be {uses}")
    }
}

impl Moment {
    /// Converts a count of which `per_second` make one second.
    fn from_ticks(ticks: i64, per_second: i64, has_date: bool) -> Self {
        let nanos = ticks.rem_euclid(per_second) * (SECOND_NS / per_second);
        Self { seconds: ticks.div_euclid(per_second), nanos, has_date }
    }
}

fn write_magnitude(unscaled: i256, out: &mut String) {
    match unscaled.to_i128() {
        Some(small) => out.push_str(itoa::Buffer::new().format(small.unsigned_abs())),
        None => out.push_str(unscaled.to_string().trim_start_matches('-')),
    }
}

/// Returns the float that is nearest to a decimal, as parsing its text does.
fn decimal_to_f64(unscaled: i256, scale: i8) -> f64 {
    if let (Some(small), 0..=18) = (unscaled.to_i128(), scale)
        && small.unsigned_abs() < canonical::EXACT_F64.into()
    {
        // Both operands are exact, so the result is rounded only once.
        return small as f64 / 10_i64.pow(scale as u32) as f64;
    }
    let mut text = String::from(if unscaled.is_negative() { "-" } else { "" });
    write_magnitude(unscaled, &mut text);
    _ = write!(text, "e{}", -i32::from(scale));
    text.parse().unwrap_or(f64::INFINITY)
}

/// Returns the hash of `text` with `salt`, or without one the integer that it spells. Negative
/// integers use two's complement.
#[inline]
pub(crate) fn key_of(text: &[u8], salt: Option<&Salt>) -> Result<u64, Fault> {
    if let Some(salt) = salt {
        return Ok(salt.key(text));
    }
    let parsed = std::str::from_utf8(text).ok().and_then(|text| match text {
        "true" | "false" => Some(u64::from(text == "true")),
        _ => text.parse::<u64>().ok().or_else(|| text.parse::<i64>().ok().map(|key| key as u64)),
    });
    parsed.ok_or_else(|| {
        format!("{} is not a 64-bit integer; remove `raw` to hash such values", show(text))
    })
}

/// Parses an integer of up to 15 digits, which a float holds exactly.
#[inline]
fn short_integer(text: &[u8]) -> Option<f64> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    if !(1..=15).contains(&digits.len()) {
        return None;
    }
    let value = digits.iter().try_fold(0, |value: i64, byte| {
        byte.is_ascii_digit().then(|| value * 10 + i64::from(byte - b'0'))
    })? as f64;
    Some(if digits.len() < text.len() { -value } else { value })
}

pub(super) fn parse_float(text: &[u8]) -> Option<f64> {
    short_integer(text).or_else(|| std::str::from_utf8(text.trim_ascii()).ok()?.parse().ok())
}

/// Converts a float to an integer. pandas writes integer columns with missing values as floats.
fn to_integer(x: f64, width: Width) -> Result<i64, Fault> {
    let (bits, exact_bits) = width.bits();
    let limit = (1_u64 << exact_bits) as f64;
    if x.fract() != 0.0 {
        Err(not_an_integer(width.shortest(x)))
    // The limit itself may be a rounded value.
    } else if x.abs() < limit {
        Ok(x as i64)
    } else {
        Err(canonical::lost_digits(x, bits, exact_bits))
    }
}

fn not_an_integer(x: f64) -> Fault {
    format!("{x} is not an integer and cannot be used as a key; use a [[bucket]] instead")
}

/// Quotes a value for an error message, truncating it if it is long.
pub fn show(text: &[u8]) -> String {
    const SHOWN_MAX: usize = 40;
    let shown = String::from_utf8_lossy(&text[..text.len().min(SHOWN_MAX)]);
    if text.len() > SHOWN_MAX { format!("{shown:?}…") } else { format!("{shown:?}") }
}
