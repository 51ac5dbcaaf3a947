//! Attachments: immutable bytes that belong to a job (docs/internals/protocol.md 8.14).
//!
//! A property names an attachment by having its name as the value. The coordinators keep only
//! names, and one shard keeps the bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use crate::id::{SessionId, ShardId};

/// The shard that stores the attachments of a job.
pub const ATTACHMENT_SHARD: ShardId = ShardId(0);

/// The size of the chunks in which an attachment is sent and logged. The last may be shorter.
pub const CHUNK_BYTES: u64 = 256 << 10;

/// Identifies an attachment by its content. Its text is `sha256-<64 hex digits>-<size>`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AttachmentName {
    /// The hash of the content.
    pub sha256: [u8; 32],
    /// The size of the content.
    pub bytes: u64,
}

impl AttachmentName {
    /// Returns the name that `text` spells, or `None` if it is any other text.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (digits, bytes) = text.strip_prefix("sha256-")?.split_once('-')?;
        let mut name = Self { sha256: [0; 32], bytes: bytes.parse().ok()? };
        for (index, byte) in name.sha256.iter_mut().enumerate() {
            *byte = u8::from_str_radix(digits.get(2 * index..2 * index + 2)?, 16).ok()?;
        }
        // The parsers of numbers also accept signs and capitals.
        (name.to_string() == text).then_some(name)
    }

    /// Returns the names among the values of properties.
    pub fn among<'a>(values: impl IntoIterator<Item = &'a String>) -> BTreeSet<Self> {
        values.into_iter().filter_map(|value| Self::parse(value)).collect()
    }

    /// Returns the number of chunks.
    #[must_use]
    pub fn chunks(self) -> u64 {
        self.bytes.div_ceil(CHUNK_BYTES)
    }

    /// Returns the place of a chunk in the content, which is empty after the last chunk.
    #[must_use]
    pub fn chunk(self, index: u64) -> Range<usize> {
        let start = |index: u64| index.saturating_mul(CHUNK_BYTES).min(self.bytes) as usize;
        start(index)..start(index.saturating_add(1))
    }
}

impl fmt::Display for AttachmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("sha256-")?;
        self.sha256.iter().try_for_each(|byte| write!(f, "{byte:02x}"))?;
        write!(f, "-{}", self.bytes)
    }
}

/// The attachments that a job uses. Its servers free all others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AttachmentsInUse {
    /// Those that the job's properties name.
    pub referenced: BTreeSet<AttachmentName>,
    /// Those that the properties of the checkpoint in progress name.
    pub saving: BTreeSet<AttachmentName>,
    /// Those that sessions are writing, each with the view version at which the upload began.
    pub uploads: BTreeMap<(SessionId, AttachmentName), u64>,
}

impl AttachmentsInUse {
    /// Returns true if every in-sync replica is known to have all of the attachment.
    #[must_use]
    pub fn is_stored(&self, name: AttachmentName) -> bool {
        self.referenced.contains(&name) || self.saving.contains(&name)
    }

    /// Returns true if the servers must keep what they have of the attachment.
    #[must_use]
    pub fn contains(&self, name: AttachmentName) -> bool {
        self.is_stored(name) || self.uploads.keys().any(|(_, uploaded)| *uploaded == name)
    }
}
