//! Parses TFRecord files of `tf.train.Example` and `tf.train.SequenceExample`.
//!
//! See <https://www.tensorflow.org/tutorials/load_data/tfrecord>.

use downpour_features::{Error, Result};
use prost::Message;

use crate::source::lines::Lines;
use crate::source::record::{Record, Value};

const CHECKSUM_BYTES: usize = 4;
/// The length of a record and the checksum of that length.
const HEADER_BYTES: usize = 8 + CHECKSUM_BYTES;

#[derive(Message)]
struct Example {
    #[prost(message, optional, tag = "1")]
    features: Option<Features>,
    /// Only a `SequenceExample` has these, and `features` is then its context.
    #[prost(message, optional, tag = "2")]
    lists: Option<FeatureLists>,
}

#[derive(Message)]
struct FeatureLists {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<ListEntry>,
}

#[derive(Message)]
struct ListEntry {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(message, optional, tag = "2")]
    list: Option<FeatureList>,
}

#[derive(Message)]
struct FeatureList {
    #[prost(message, repeated, tag = "1")]
    steps: Vec<Feature>,
}

#[derive(Message)]
struct Features {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<Entry>,
}

#[derive(Message)]
struct Entry {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(message, optional, tag = "2")]
    feature: Option<Feature>,
}

#[derive(Message)]
struct Feature {
    #[prost(oneof = "Kind", tags = "1, 2, 3")]
    kind: Option<Kind>,
}

#[derive(prost::Oneof)]
enum Kind {
    #[prost(message, tag = "1")]
    Bytes(BytesList),
    #[prost(message, tag = "2")]
    Floats(FloatList),
    #[prost(message, tag = "3")]
    Integers(Int64List),
}

#[derive(Message)]
struct BytesList {
    #[prost(bytes = "vec", repeated, tag = "1")]
    values: Vec<Vec<u8>>,
}

#[derive(Message)]
struct FloatList {
    #[prost(float, repeated, tag = "1")]
    values: Vec<f32>,
}

#[derive(Message)]
struct Int64List {
    #[prost(int64, repeated, tag = "1")]
    values: Vec<i64>,
}

impl Feature {
    /// A feature with one value is that value, and one without any is null.
    fn into_value<'a>(self) -> Value<'a> {
        let mut items: Vec<Value> = match self.kind {
            Some(Kind::Bytes(list)) => {
                list.values.into_iter().map(|bytes| Value::Text(bytes.into())).collect()
            }
            Some(Kind::Floats(list)) => list.values.into_iter().map(Value::Float).collect(),
            Some(Kind::Integers(list)) => list.values.into_iter().map(Value::Integer).collect(),
            None => Vec::new(),
        };
        if items.len() > 1 { Value::List(items) } else { items.pop().unwrap_or(Value::Null) }
    }
}

/// Parses one example. A feature list becomes a list of its steps.
pub(crate) fn parse(bytes: &[u8]) -> std::result::Result<Record<'_>, String> {
    let example =
        Example::decode(bytes).map_err(|error| format!("not a tf.train.Example ({error})"))?;
    let context = example.features.unwrap_or_default().entries;
    let mut lists = example.lists.unwrap_or_default().entries;
    // The two parts have separate names, so both may have an `item`.
    for list in &mut lists {
        if context.iter().any(|entry| entry.name == list.name) {
            list.name.extend_from_slice(b"_list");
        }
    }
    let single = |Entry { name, feature }| (name.into(), feature.unwrap_or_default().into_value());
    let sequence = |ListEntry { name, list }| {
        let steps = list.unwrap_or_default().steps.into_iter();
        (name.into(), Value::List(steps.map(Feature::into_value).collect()))
    };
    Ok(context.into_iter().map(single).chain(lists.into_iter().map(sequence)).collect())
}

/// Returns the length of the record with which `bytes` start, if they start with one.
pub(crate) fn length(bytes: &[u8]) -> Option<usize> {
    let length = verified(bytes.get(..HEADER_BYTES)?)?;
    u64::from_le_bytes(length.try_into().ok()?).try_into().ok()
}

/// Returns the next record, and consumes it as one line.
pub(crate) fn next(input: &mut Lines) -> Result<Option<&[u8]>> {
    let header = input.peek_bytes(HEADER_BYTES)?;
    if header.is_empty() {
        return Ok(None);
    }
    if let Some(length) = length(header) {
        let total = length.saturating_add(HEADER_BYTES + CHECKSUM_BYTES);
        if input.peek_bytes(total)?.get(HEADER_BYTES..total).and_then(verified).is_some() {
            return Ok(Some(&input.consume(total, 1)[HEADER_BYTES..][..length]));
        }
    }
    let reason = "the TFRecord is incomplete, has a wrong checksum or exceeds 16 MiB; check that \
                  the file was written and copied completely";
    Err(Error::Row { file: input.file.clone(), row: input.number + 1, reason: reason.into() })
}

/// Removes the masked CRC-32C at the end of `bytes`, if it is correct.
fn verified(bytes: &[u8]) -> Option<&[u8]> {
    let (data, stored) = bytes.split_last_chunk()?;
    let checksum = crc_fast::crc32_iscsi(data).rotate_right(15).wrapping_add(0xa282_ead8);
    (checksum == u32::from_le_bytes(*stored)).then_some(data)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feature_list_of_one_step_stays_a_list() {
        let context = b"\x0a\x0b\x0a\x09\x0a\x01a\x12\x04\x1a\x02\x08\x09";
        let lists = b"\x12\x0d\x0a\x0b\x0a\x01a\x12\x06\x0a\x04\x1a\x02\x08\x07";
        let bytes = [&context[..], lists].concat();
        let record = parse(&bytes).unwrap();
        let [(_, Value::Integer(9)), (name, Value::List(steps))] = &record[..] else {
            panic!("expected an integer and a list");
        };
        assert!(**name == *b"a_list" && matches!(steps[..], [Value::Integer(7)]));
    }
}
