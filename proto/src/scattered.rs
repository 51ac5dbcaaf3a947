//! Dense blocks whose values lie in several pieces of memory, so that neither a client nor a server need put together what it sends of a tensor.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::encoding::{self, DecodeContext, WireType, encode_key, encode_varint, key_len};
use prost::{DecodeError, Message};

/// Bytes of one field, in pieces. Whatever was received is one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Scattered {
    first: Bytes,
    rest: Vec<Bytes>,
}

impl Scattered {
    /// Of all pieces.
    #[must_use]
    pub fn len(&self) -> usize {
        self.pieces().map(Bytes::len).sum()
    }

    /// Nothing at all.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// In their order.
    pub fn pieces(&self) -> impl Iterator<Item = &Bytes> {
        std::iter::once(&self.first).chain(&self.rest)
    }

    /// All bytes as one piece: copied only if they are several.
    #[must_use]
    pub fn into_whole(self) -> Bytes {
        if self.rest.is_empty() {
            return self.first;
        }
        let mut whole = BytesMut::with_capacity(self.len());
        self.pieces().for_each(|piece| whole.put_slice(piece));
        whole.freeze()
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

impl FromIterator<Bytes> for Scattered {
    fn from_iter<T: IntoIterator<Item = Bytes>>(pieces: T) -> Self {
        let mut pieces = pieces.into_iter();
        Scattered { first: pieces.next().unwrap_or_default(), rest: pieces.collect() }
    }
}

/// `DenseBlocks` of `shard.proto`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct DenseBlocks {
    /// Strictly increasing, all of the shard of the part.
    pub blocks: Vec<u32>,
    /// f32 each, the blocks one after the other.
    pub values: Scattered,
}

/// `PulledDense` of `shard.proto`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PulledDense {
    /// Those that are newer than what the client has, strictly increasing.
    pub blocks: Vec<u32>,
    /// f32 each, the blocks one after the other.
    pub values: Scattered,
    /// Of those that were asked for, blocks of this shard that were never initialised.
    pub uninitialized: u32,
}

/// Numbers of the fields.
pub(crate) const BLOCKS: u32 = 1;
pub(crate) const VALUES: u32 = 2;
pub(crate) const UNINITIALIZED: u32 = 3;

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

    /// What would be generated.
    #[derive(Clone, PartialEq, Message)]
    struct Generated {
        #[prost(uint32, repeated, tag = "1")]
        blocks: Vec<u32>,
        #[prost(bytes = "bytes", tag = "2")]
        values: Bytes,
        #[prost(uint32, tag = "3")]
        uninitialized: u32,
    }

    fn travels_as<T: Message + Default>(message: &T, generated: &Generated) {
        let wire = generated.encode_to_vec();
        assert_eq!((&message.encode_to_vec(), message.encoded_len()), (&wire, wire.len()));
        assert_eq!(T::decode(&wire[..]).unwrap().encode_to_vec(), wire);
    }

    #[test]
    fn the_fields_are_those_of_the_contract() {
        let fields = |message: &str| -> Vec<&str> {
            let lines = include_str!("../downpour/v1/shard.proto").lines().map(str::trim);
            let body = lines.skip_while(|line| *line != format!("message {message} {{")).skip(1);
            body.take_while(|line| *line != "}").filter(|line| !line.starts_with("//")).collect()
        };
        let here = [
            format!("repeated uint32 blocks = {BLOCKS};"),
            format!("bytes values = {VALUES};"),
            format!("uint32 uninitialized = {UNINITIALIZED};"),
        ];
        assert_eq!(fields("DenseBlocks"), here[..2]);
        assert_eq!(fields("PulledDense"), here);
    }

    proptest! {
        #[test]
        fn pieces_travel_as_one_field(blocks: Vec<u32>, pieces: Vec<Vec<u8>>, without: Option<u32>) {
            let (whole, uninitialized) = (pieces.concat().into(), without.unwrap_or(0));
            let values: Scattered = pieces.into_iter().map(Bytes::from).collect();
            let generated = Generated { blocks: blocks.clone(), values: whole, uninitialized: 0 };
            prop_assert_eq!(values.clone().into_whole(), &generated.values);
            travels_as(&DenseBlocks { blocks: blocks.clone(), values: values.clone() }, &generated);
            let generated = Generated { uninitialized, ..generated };
            travels_as(&PulledDense { blocks, values, uninitialized }, &generated);
        }

        #[test]
        fn any_bytes_are_blocks_or_an_error(bytes: Vec<u8>) {
            _ = DenseBlocks::decode(&bytes[..]);
            _ = PulledDense::decode(&bytes[..]);
        }
    }
}
