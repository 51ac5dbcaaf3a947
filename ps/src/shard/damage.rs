//! Keeps what a damaged state contains inside the server (docs/internals/protocol.md 13.7).
//!
//! Any access to a row may find damage, so each check follows the access.

use downpour_core::id::PrimaryEpoch;
use downpour_proto::v1::RetryReason;

use super::{Contact, NotServed, Role, Shard};
use crate::shard::state::ShardState;

impl Shard {
    /// Like [`Shard::read`], for a `call` that reads rows.
    ///
    /// # Errors
    /// Also fails if the state is damaged. Whatever `call` has copied must then be discarded.
    pub fn read_rows<T>(
        &self,
        epoch: PrimaryEpoch,
        contact: Contact,
        call: impl FnOnce(&ShardState) -> T,
    ) -> Result<T, NotServed> {
        let result = call(self.read(epoch, contact)?);
        match self.is_damaged() {
            true => Err(NotServed::Retry(RetryReason::NotReady)),
            false => Ok(result),
        }
    }

    /// Returns true if a row could not be read back from disk.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.state.damage().is_some()
    }

    /// Removes the replica if it is damaged, and returns the cause. The owner must call this after
    /// each call that may apply a record, before any record is sent or any push is settled.
    pub fn remove_if_damaged(&mut self) -> Option<String> {
        let damage = self.state.damage().filter(|_| !matches!(self.role, Role::Removed))?;
        let damage = damage.to_owned();
        self.remove();
        Some(damage)
    }
}
