//! Messages whose values span several buffers, so that senders need not concatenate them.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::encoding::{self, DecodeContext, WireType, encode_key, encode_varint, key_len};
use prost::{DecodeError, Message};

/// The bytes of one field, stored in several pieces. A decoded value is always a single piece.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Scattered {
    first: Bytes,
    rest: Vec<Bytes>,
}

impl Scattered {
    /// Returns the total length in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.pieces().map(Bytes::len).sum()
    }

    /// Returns true if there are no bytes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the pieces, in order.
    pub fn pieces(&self) -> impl Iterator<Item = &Bytes> {
        std::iter::once(&self.first).chain(&self.rest)
    }

    /// Appends a piece, unless it is empty.
    pub fn push(&mut self, piece: Bytes) {
        if self.first.is_empty() && self.rest.is_empty() {
            self.first = piece;
        } else if !piece.is_empty() {
            self.rest.push(piece);
        }
    }

    /// Returns the bytes as one buffer. Copies only if there are several pieces.
    #[must_use]
    pub fn into_contiguous(self) -> Bytes {
        if self.rest.is_empty() {
            return self.first;
        }
        let mut joined = BytesMut::with_capacity(self.len());
        self.pieces().for_each(|piece| joined.put_slice(piece));
        joined.freeze()
    }

    fn encode(&self, out: &mut impl BufMut) {
        if !self.is_empty() {
            encode_key(VALUES, WireType::LengthDelimited, out);
            encode_varint(self.len() as u64, out);
            self.pieces().for_each(|piece| out.put_slice(piece));
        }
    }

    fn merge(
        &mut self,
        wire_type: WireType,
        from: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        self.rest.clear();
        encoding::bytes::merge(wire_type, &mut self.first, from, context)
    }

    fn encoded_len(&self) -> usize {
        match self.len() {
            0 => 0,
            len => key_len(VALUES) + encoding::encoded_len_varint(len as u64) + len,
        }
    }
}

impl From<Bytes> for Scattered {
    fn from(first: Bytes) -> Self {
        Scattered { first, rest: Vec::new() }
    }
}

impl From<Vec<u8>> for Scattered {
    fn from(bytes: Vec<u8>) -> Self {
        Bytes::from(bytes).into()
    }
}

impl FromIterator<Bytes> for Scattered {
    fn from_iter<T: IntoIterator<Item = Bytes>>(pieces: T) -> Self {
        let mut pieces = pieces.into_iter();
        Scattered { first: pieces.next().unwrap_or_default(), rest: pieces.collect() }
    }
}

/// The `DenseBlocks` message of `shard.proto`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct DenseBlocks {
    /// Block indices, strictly increasing. All must belong to the part's shard.
    pub blocks: Vec<u32>,
    /// The blocks' f32 values, concatenated.
    pub values: Scattered,
}

/// The `PulledDense` message of `shard.proto`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PulledDense {
    /// Indices of the blocks that are newer than the client's, strictly increasing.
    pub blocks: Vec<u32>,
    /// The blocks' f32 values, concatenated.
    pub values: Scattered,
    /// Number of requested blocks on this shard that have never been initialized.
    pub uninitialized: u32,
}

/// The `RowGradients` message of `shard.proto`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RowGradients {
    /// The u64 keys, table by table. Those of one table are strictly increasing.
    pub keys: Bytes,
    /// One row for each key.
    pub gradients: Scattered,
}

/// Protobuf field numbers.
pub(crate) const KEYS: u32 = 1;
pub(crate) const BLOCKS: u32 = 1;
pub(crate) const VALUES: u32 = 2;
pub(crate) const UNINITIALIZED: u32 = 3;

impl Message for RowGradients {
    fn encode_raw(&self, out: &mut impl BufMut) {
        if !self.keys.is_empty() {
            encoding::bytes::encode(KEYS, &self.keys, out);
        }
        self.gradients.encode(out);
    }

    fn merge_field(
        &mut self,
        field: u32,
        wire_type: WireType,
        from: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        match field {
            KEYS => encoding::bytes::merge(wire_type, &mut self.keys, from, context),
            VALUES => self.gradients.merge(wire_type, from, context),
            _ => encoding::skip_field(wire_type, field, from, context),
        }
    }

    fn encoded_len(&self) -> usize {
        let keys = match self.keys.len() {
            0 => 0,
            _ => encoding::bytes::encoded_len(KEYS, &self.keys),
        };
        keys + self.gradients.encoded_len()
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

impl Message for DenseBlocks {
    fn encode_raw(&self, out: &mut impl BufMut) {
        encoding::uint32::encode_packed(BLOCKS, &self.blocks, out);
        self.values.encode(out);
    }

    fn merge_field(
        &mut self,
        field: u32,
        wire_type: WireType,
        from: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        match field {
            BLOCKS => encoding::uint32::merge_repeated(wire_type, &mut self.blocks, from, context),
            VALUES => self.values.merge(wire_type, from, context),
            _ => encoding::skip_field(wire_type, field, from, context),
        }
    }

    fn encoded_len(&self) -> usize {
        encoding::uint32::encoded_len_packed(BLOCKS, &self.blocks) + self.values.encoded_len()
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

impl Message for PulledDense {
    fn encode_raw(&self, out: &mut impl BufMut) {
        encoding::uint32::encode_packed(BLOCKS, &self.blocks, out);
        self.values.encode(out);
        if self.uninitialized != 0 {
            encoding::uint32::encode(UNINITIALIZED, &self.uninitialized, out);
        }
    }

    fn merge_field(
        &mut self,
        field: u32,
        wire_type: WireType,
        from: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        match field {
            BLOCKS => encoding::uint32::merge_repeated(wire_type, &mut self.blocks, from, context),
            VALUES => self.values.merge(wire_type, from, context),
            UNINITIALIZED => {
                encoding::uint32::merge(wire_type, &mut self.uninitialized, from, context)
            }
            _ => encoding::skip_field(wire_type, field, from, context),
        }
    }

    fn encoded_len(&self) -> usize {
        let uninitialized = match self.uninitialized {
            0 => 0,
            count => encoding::uint32::encoded_len(UNINITIALIZED, &count),
        };
        encoding::uint32::encoded_len_packed(BLOCKS, &self.blocks)
            + self.values.encoded_len()
            + uninitialized
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The struct that prost would generate.
    #[derive(Clone, PartialEq, Message)]
    struct Generated {
        #[prost(uint32, repeated, tag = "1")]
        blocks: Vec<u32>,
        #[prost(bytes = "bytes", tag = "2")]
        values: Bytes,
        #[prost(uint32, tag = "3")]
        uninitialized: u32,
    }

    /// The same for `RowGradients`.
    #[derive(Clone, PartialEq, Message)]
    struct GeneratedRows {
        #[prost(bytes = "bytes", tag = "1")]
        keys: Bytes,
        #[prost(bytes = "bytes", tag = "2")]
        gradients: Bytes,
    }

    fn assert_encodes_as<T: Message + Default>(message: &T, generated: &impl Message) {
        let wire = generated.encode_to_vec();
        assert_eq!((&message.encode_to_vec(), message.encoded_len()), (&wire, wire.len()));
        assert_eq!(T::decode(&wire[..]).unwrap().encode_to_vec(), wire);
    }

    #[test]
    fn fields_match_the_proto_file() {
        let fields = |message: &str| -> Vec<&str> {
            let lines = include_str!("../../downpour/v1/shard.proto").lines().map(str::trim);
            let body = lines.skip_while(|line| *line != format!("message {message} {{")).skip(1);
            body.take_while(|line| *line != "}").filter(|line| !line.starts_with("//")).collect()
        };
        let expected = [
            format!("repeated uint32 blocks = {BLOCKS};"),
            format!("bytes values = {VALUES};"),
            format!("uint32 uninitialized = {UNINITIALIZED};"),
        ];
        assert_eq!(fields("DenseBlocks"), expected[..2]);
        assert_eq!(fields("PulledDense"), expected);
        let rows = [format!("bytes keys = {KEYS};"), format!("bytes gradients = {VALUES};")];
        assert_eq!(fields("RowGradients"), rows);
    }

    proptest! {
        #[test]
        fn pieces_encode_as_one_field(blocks: Vec<u32>, pieces: Vec<Vec<u8>>, without: Option<u32>) {
            let joined = pieces.concat().into();
            let uninitialized = without.unwrap_or(0);
            let values: Scattered = pieces.into_iter().map(Bytes::from).collect();
            let generated = Generated { blocks: blocks.clone(), values: joined, uninitialized: 0 };
            prop_assert_eq!(values.clone().into_contiguous(), &generated.values);
            assert_encodes_as(&DenseBlocks { blocks: blocks.clone(), values: values.clone() }, &generated);
            let generated = Generated { uninitialized, ..generated };
            assert_encodes_as(&PulledDense { blocks, values, uninitialized }, &generated);
        }

        #[test]
        fn pushed_pieces_encode_as_one_field(keys: Vec<u8>, pieces: Vec<Vec<u8>>) {
            let keys = Bytes::from(keys);
            let generated = GeneratedRows { keys: keys.clone(), gradients: pieces.concat().into() };
            let mut gradients = Scattered::default();
            pieces.into_iter().for_each(|piece| gradients.push(piece.into()));
            assert_encodes_as(&RowGradients { keys, gradients }, &generated);
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes: Vec<u8>) {
            _ = DenseBlocks::decode(&bytes[..]);
            _ = PulledDense::decode(&bytes[..]);
            _ = RowGradients::decode(&bytes[..]);
        }
    }
}
