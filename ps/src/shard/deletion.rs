//! The primary's decisions to delete rows, and to forget their keys
//! (docs/internals/protocol.md 2.23).

use downpour_core::id::{PrimaryEpoch, SessionId, VariableId};
use downpour_proto::tensor::Keys;
use downpour_proto::v1;

use super::{Contact, Role, Shard, Ticket};
use crate::storage::record::Body;

/// The client's knowledge of the job at the time that it asked for a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeleteContext {
    /// The epoch whose primary the client is addressing.
    pub epoch: PrimaryEpoch,
    /// Version of the job view that defines the table.
    pub view_version: u64,
    /// Whether the client is itself evaluating the model.
    pub holds_model: bool,
}

/// The reason why no row was deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeleteRefused {
    /// The request may succeed later, or on another server.
    NotServed,
    /// The deletion's session has ended.
    SessionClosed,
    /// The variable is not a table, or a key belongs to another shard.
    Mismatch,
}

impl Shard {
    /// Logs a deletion whose keys are valid, unless it has been logged before. Returns the number
    /// of rows that it has found, which is final once the ticket is settled.
    ///
    /// # Errors
    /// Fails, and deletes nothing, for any [`DeleteRefused`].
    pub fn delete(
        &mut self,
        DeleteContext { epoch, view_version, holds_model }: DeleteContext,
        mut deletion: v1::Deletion,
        contact: Contact,
    ) -> Result<(Ticket, u64), DeleteRefused> {
        let state = self.read(epoch, contact).map_err(|_| DeleteRefused::NotServed)?;
        if view_version > self.view.version {
            return Err(DeleteRefused::NotServed);
        }
        if state.dedup_table().closed().contains(SessionId(deletion.session)) {
            return Err(DeleteRefused::SessionClosed);
        }
        let keys = Keys::trusted(&deletion.keys);
        let table = state.table_with(VariableId(deletion.variable), keys);
        let table = table.ok_or(DeleteRefused::Mismatch)?;
        let earlier = state.deletions.rows_found_by(&deletion);
        let rows = earlier
            .unwrap_or_else(|| keys.iter().filter(|&key| table.contains(key)).count() as u64);
        if earlier.is_none() {
            // An evaluation needs the same rows from its start to its end.
            let is_held = !holds_model && !self.view.requests.holds.is_empty();
            let is_busy = self.log.bytes().max(state.snapshot_saved_bytes()) >= self.log_bytes_max;
            if is_held || is_busy || self.is_sealed() || self.too_few_in_sync() {
                return Err(DeleteRefused::NotServed);
            }
            self.forget_deletions(deletion.seconds, &deletion.keys);
            if !self.state.deletions.has_room_for(&deletion.keys) {
                return Err(DeleteRefused::NotServed);
            }
            deletion.rows = rows;
            self.append(Body::Delete(deletion));
        }
        let lsn = self.last();
        Ok((Ticket { epoch, lsn, duplicate: false, rejection: None, staleness: None }, rows))
    }

    /// Forgets the deletions that are old at the Unix time `seconds`, or leave no room for `keys`.
    pub(super) fn forget_deletions(&mut self, seconds: u64, keys: &[u8]) {
        let count = self.state.deletions.expired(seconds, keys);
        if count > 0 && matches!(self.role, Role::Primary(_)) {
            self.append(Body::ForgetDeletions(count));
        }
    }
}
