//! The primary's decisions to store and free attachments (docs/internals/protocol.md 8.14).

use downpour_core::id::PrimaryEpoch;
use downpour_proto::convert::attachment::AttachmentChunk;

use super::{Contact, Role, Shard, Ticket};
use crate::storage::memory::HEADROOM_DIVISOR;
use crate::storage::record::Body;

/// An attachment of up to this size is accepted even at the memory limit, which is the normal state
/// of a server whose tables evict rows.
const SMALL_BYTES_MAX: u64 = 16 << 20;

/// The reason why a chunk was not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteRefused {
    /// The request may succeed later, or on another server.
    NotServed,
    /// The job does not use the attachment.
    Unused,
    /// The attachment does not fit into the memory of the shard's servers.
    MemoryLimit,
}

impl Shard {
    /// Logs `chunk` if it is the next one of its attachment. Returns the number of chunks that are
    /// stored once the ticket settles.
    pub(crate) fn write_attachment(
        &mut self,
        (epoch, view_version): (PrimaryEpoch, u64),
        chunk: AttachmentChunk,
        contact: Contact,
        headroom: u64,
    ) -> Result<(Ticket, u64), WriteRefused> {
        // With an older view, this replica might yet free the chunks that it reports now.
        if self.serving(epoch, contact).is_err()
            || view_version > self.view.version
            || self.log.bytes() >= self.log_bytes_max
        {
            return Err(WriteRefused::NotServed);
        }
        let name = chunk.name;
        if !self.view.requests.attachments.contains(name) {
            return Err(WriteRefused::Unused);
        }
        let mut chunks = self.state.attachments.get(name).len() as u64;
        if chunk.index == chunks {
            let free_bytes = headroom.saturating_mul(HEADROOM_DIVISOR);
            if chunks == 0 && name.bytes > free_bytes.max(SMALL_BYTES_MAX) {
                return Err(WriteRefused::MemoryLimit);
            }
            self.append(Body::WriteAttachment(chunk));
            chunks += 1;
        }
        let lsn = self.last();
        Ok((Ticket { epoch, lsn, duplicate: false, rejection: None, staleness: None }, chunks))
    }

    pub(super) fn free_unused_attachments(&mut self) {
        if !matches!(self.role, Role::Primary(_)) {
            return;
        }
        let used = &self.view.requests.attachments;
        let unused = self.state.attachments.names().filter(|&name| !used.contains(name));
        for name in Vec::from_iter(unused) {
            self.append(Body::FreeAttachment(name));
        }
    }
}
