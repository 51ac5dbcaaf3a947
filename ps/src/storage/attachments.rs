//! The bytes of a job's attachments, some of which may be incomplete.

use std::collections::BTreeMap;

use bytes::Bytes;
use downpour_core::cluster::attachment::AttachmentName;
use downpour_proto::convert::attachment::AttachmentChunk;

/// The first chunks of each attachment.
#[derive(Debug, Default)]
pub(crate) struct Attachments(BTreeMap<AttachmentName, Vec<Bytes>>);

impl Attachments {
    pub(crate) fn names(&self) -> impl Iterator<Item = AttachmentName> {
        self.0.keys().copied()
    }

    /// Returns the chunks that have been written so far.
    pub(crate) fn get(&self, name: AttachmentName) -> &[Bytes] {
        self.0.get(&name).map_or(&[], Vec::as_slice)
    }

    /// Adds the next chunk of an attachment. Returns false, and changes nothing, for any other.
    pub(crate) fn append(&mut self, chunk: AttachmentChunk) -> bool {
        let is_next = chunk.index == self.get(chunk.name).len() as u64;
        if is_next {
            self.0.entry(chunk.name).or_default().push(chunk.data);
        }
        is_next
    }

    pub(crate) fn free(&mut self, name: AttachmentName) {
        self.0.remove(&name);
    }

    /// Iterates over all chunks in order. They share their memory with the stored ones.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = AttachmentChunk> {
        self.0.iter().flat_map(|(&name, chunks)| {
            let numbered = (0..).zip(chunks.iter().cloned());
            numbered.map(move |(index, data)| AttachmentChunk { name, index, data })
        })
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.values().flatten().map(|chunk| chunk.len() as u64).sum()
    }
}
