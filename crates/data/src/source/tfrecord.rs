//! Parses TFRecord files of `tf.train.Example`.
//!
//! See <https://www.tensorflow.org/tutorials/load_data/tfrecord>.

use prost::Message;

use crate::source::lines::Lines;
use crate::source::record::{Record, Value};
use crate::{Error, Result};

const CHECKSUM_BYTES: usize = 4;
/// The length of a record and the checksum of that length.
const HEADER_BYTES: usize = 8 + CHECKSUM_BYTES;

#[derive(Message)]
struct Example {
    #[prost(message, optional, tag = "1")]
    features: Option<Features>,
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

/// Parses one example. A feature with one value is that value, and one without any is null.
pub(crate) fn parse(bytes: &[u8]) -> std::result::Result<Record<'_>, String> {
    let example =
        Example::decode(bytes).map_err(|error| format!("not a tf.train.Example ({error})"))?;
    let convert = |Entry { name, feature }| {
        let mut items: Vec<Value> = match feature.and_then(|feature| feature.kind) {
            Some(Kind::Bytes(list)) => {
                list.values.into_iter().map(|bytes| Value::Text(bytes.into())).collect()
            }
            Some(Kind::Floats(list)) => list.values.into_iter().map(Value::Float).collect(),
            Some(Kind::Integers(list)) => list.values.into_iter().map(Value::Integer).collect(),
            None => Vec::new(),
        };
        let value = if items.len() > 1 { Some(Value::List(items)) } else { items.pop() };
        (name.into(), value.unwrap_or(Value::Null))
    };
    Ok(example.features.unwrap_or_default().entries.into_iter().map(convert).collect())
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
