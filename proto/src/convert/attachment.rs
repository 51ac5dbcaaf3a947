//! The names and chunks of attachments.

use bytes::Bytes;
use downpour_core::cluster::attachment::{AttachmentName, AttachmentsInUse};
use downpour_core::id::SessionId;
use ring::digest::{SHA256, digest};

use crate::{Invalid, v1};

/// Returns the name of the attachment with this content.
#[must_use]
pub fn name_of(content: &[u8]) -> AttachmentName {
    let mut sha256 = [0; 32];
    sha256.copy_from_slice(digest(&SHA256, content).as_ref());
    AttachmentName { sha256, bytes: content.len() as u64 }
}

/// Validates the name of an attachment.
///
/// # Errors
/// Fails if `text` is not such a name.
pub fn parse_name(text: &str) -> Result<AttachmentName, Invalid> {
    AttachmentName::parse(text)
        .ok_or_else(|| Invalid::new("name", "must be sha256-<64 hex digits>-<size in bytes>"))
}

/// A part of an attachment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttachmentChunk {
    /// The attachment.
    pub name: AttachmentName,
    /// The number of chunks before this one.
    pub index: u64,
    /// The bytes at [`AttachmentName::chunk`].
    pub data: Bytes,
}

impl AttachmentChunk {
    /// Returns one chunk of `content`.
    ///
    /// # Panics
    /// Panics if `content` is shorter than `name` says.
    #[must_use]
    pub fn of(name: AttachmentName, content: &Bytes, index: u64) -> Self {
        Self { name, index, data: content.slice(name.chunk(index)) }
    }
}

impl From<AttachmentChunk> for v1::AttachmentChunk {
    fn from(AttachmentChunk { name, index, data }: AttachmentChunk) -> Self {
        Self { name: name.to_string(), index, data }
    }
}

impl TryFrom<v1::AttachmentChunk> for AttachmentChunk {
    type Error = Invalid;

    fn try_from(chunk: v1::AttachmentChunk) -> Result<Self, Invalid> {
        let name = parse_name(&chunk.name)?;
        if chunk.data.is_empty() || chunk.data.len() != name.chunk(chunk.index).len() {
            return Err(Invalid::new("data", "does not have the size of this chunk"));
        }
        // A chunk is kept for long, and a slice would keep the whole receive buffer alive.
        Ok(Self { name, index: chunk.index, data: Bytes::copy_from_slice(&chunk.data) })
    }
}

impl From<&AttachmentsInUse> for v1::AttachmentsInUse {
    fn from(used: &AttachmentsInUse) -> Self {
        let uploads = used.uploads.iter().map(|((session, name), &version)| v1::AttachmentUpload {
            session: session.0,
            name: name.to_string(),
            version,
        });
        Self {
            referenced: used.referenced.iter().map(ToString::to_string).collect(),
            saving: used.saving.iter().map(ToString::to_string).collect(),
            uploads: uploads.collect(),
        }
    }
}

impl TryFrom<v1::AttachmentsInUse> for AttachmentsInUse {
    type Error = Invalid;

    fn try_from(used: v1::AttachmentsInUse) -> Result<Self, Invalid> {
        let uploads = used.uploads.iter().map(|upload| {
            Ok(((SessionId(upload.session), parse_name(&upload.name)?), upload.version))
        });
        Ok(Self {
            referenced: used
                .referenced
                .iter()
                .map(|name| parse_name(name))
                .collect::<Result<_, _>>()?,
            saving: used.saving.iter().map(|name| parse_name(name)).collect::<Result<_, _>>()?,
            uploads: uploads.collect::<Result<_, Invalid>>()?,
        })
    }
}
