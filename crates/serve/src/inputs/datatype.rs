//! The datatypes of the protocol, and their elements.

use std::ops::RangeInclusive;

use arrow_array::types::{ArrowPrimitiveType, Float16Type};

use crate::error::{Error, Result, quote};

pub(super) type Half = <Float16Type as ArrowPrimitiveType>::Native;

/// One element of a tensor.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Element {
    Null,
    Bool(bool),
    Int(i64),
    Unsigned(u64),
    Float(f64),
    /// A start and an end in the request's buffer of text.
    Text(u32, u32),
}

/// A datatype. The number is the size of an element in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Datatype {
    Bool,
    Int(u8),
    Unsigned(u8),
    Float(u8),
    Bfloat16,
    Bytes,
}

const NAMES: [(&str, Datatype); 14] = [
    ("BYTES", Datatype::Bytes),
    ("INT64", Datatype::Int(8)),
    ("FP32", Datatype::Float(4)),
    ("FP64", Datatype::Float(8)),
    ("INT32", Datatype::Int(4)),
    ("INT16", Datatype::Int(2)),
    ("INT8", Datatype::Int(1)),
    ("UINT64", Datatype::Unsigned(8)),
    ("UINT32", Datatype::Unsigned(4)),
    ("UINT16", Datatype::Unsigned(2)),
    ("UINT8", Datatype::Unsigned(1)),
    ("FP16", Datatype::Float(2)),
    ("BF16", Datatype::Bfloat16),
    ("BOOL", Datatype::Bool),
];

impl Datatype {
    pub(crate) fn parse(name: &str) -> Result<Self> {
        NAMES.iter().find(|entry| entry.0 == name).map(|entry| entry.1).ok_or_else(|| {
            let name = quote(name);
            let names = NAMES.map(|entry| entry.0).join(", ");
            Error::invalid(format!("{name} is not a datatype; use one of {names}"))
        })
    }

    pub(crate) fn name(self) -> &'static str {
        NAMES.iter().find(|entry| entry.1 == self).map_or("", |entry| entry.0)
    }

    /// Returns the size of an element in bytes, or `None` if it varies.
    pub(super) fn size(self) -> Option<usize> {
        match self {
            Self::Bool => Some(1),
            Self::Int(size) | Self::Unsigned(size) | Self::Float(size) => Some(size.into()),
            Self::Bfloat16 => Some(2),
            Self::Bytes => None,
        }
    }

    /// Decodes one little-endian element of a datatype that has a [`size`](Self::size).
    #[inline]
    pub(super) fn decode(self, bytes: &[u8]) -> Element {
        let bits = bytes.iter().rev().fold(0, |bits, byte| bits << 8 | u64::from(*byte));
        let unused = 64 - 8 * bytes.len();
        match self {
            Self::Bool => Element::Bool(bits != 0),
            Self::Int(_) => Element::Int((bits << unused).cast_signed() >> unused),
            Self::Unsigned(_) | Self::Bytes => Element::Unsigned(bits),
            Self::Float(2) => Element::Float(Half::from_bits(bits as u16).to_f64()),
            Self::Float(4) => Element::Float(f32::from_bits(bits as u32).into()),
            Self::Float(_) => Element::Float(f64::from_bits(bits)),
            Self::Bfloat16 => Element::Float(f32::from_bits((bits as u32) << 16).into()),
        }
    }

    /// Returns true if `element` needs no conversion.
    #[inline]
    pub(super) fn holds(self, element: Element) -> bool {
        matches!(
            (self, element),
            (_, Element::Null)
                | (Self::Bytes, Element::Text(..))
                | (Self::Bool, Element::Bool(_))
                | (Self::Int(8), Element::Int(_))
                | (Self::Float(_) | Self::Bfloat16, Element::Float(_))
        )
    }

    /// Converts `element` to the variant of this datatype, or returns `None` if it does not fit.
    #[inline]
    pub(super) fn convert(self, element: Element, text: &mut Vec<u8>) -> Option<Element> {
        let integer = |range: RangeInclusive<i128>| {
            integer(element, text).filter(|value| range.contains(value))
        };
        Some(match (self, element) {
            _ if self.holds(element) => element,
            // pandas marks a missing value of any type with NaN.
            (_, Element::Float(x)) if x.is_nan() => Element::Null,
            (Self::Float(_) | Self::Bfloat16, Element::Int(x)) => Element::Float(x as f64),
            (Self::Float(_) | Self::Bfloat16, Element::Unsigned(x)) => Element::Float(x as f64),
            (Self::Float(_) | Self::Bfloat16, _) => return None,
            (Self::Bool, _) => Element::Bool(integer(0..=1)? == 1),
            (Self::Int(size), _) => {
                let limit = 1 << (8 * size - 1);
                Element::Int(integer(-limit..=limit - 1)? as i64)
            }
            (Self::Unsigned(size), _) => {
                Element::Unsigned(integer(0..=(1 << (8 * size)) - 1)? as u64)
            }
            (Self::Bytes, _) => {
                let digits = integer(i128::MIN..=i128::MAX)?.to_string();
                append_text(text, digits.as_bytes())
            }
        })
    }
}

#[inline]
pub(super) fn append_text(text: &mut Vec<u8>, value: &[u8]) -> Element {
    let start = text.len() as u32;
    text.extend_from_slice(value);
    Element::Text(start, text.len() as u32)
}

/// Returns the integer that `element` stands for exactly. JavaScript sends large ones as strings.
fn integer(element: Element, text: &[u8]) -> Option<i128> {
    match element {
        Element::Int(x) => Some(x.into()),
        Element::Unsigned(x) => Some(x.into()),
        Element::Float(x) if x.fract() == 0.0 && x.abs() < (1_u64 << 53) as f64 => Some(x as i128),
        Element::Text(start, end) => {
            std::str::from_utf8(&text[start as usize..end as usize]).ok()?.parse().ok()
        }
        _ => None,
    }
}
