//! Key → shard, and where each shard is.

use crate::id::{Epoch, ServerRef, ShardId};
use crate::instruction_set::InstructionSet;
use crate::mix::mix64;
use crate::tensor_bytes;

/// The shard of a key (or of a block number of a dense variable). `salt` is [`crate::mix::salt`] of the name of the table's group, or of
/// the dense variable's name: one hot key in many tables does not land on one shard each time.
#[inline]
#[must_use]
pub fn shard_of(key: u64, salt: u64, shards: u32) -> ShardId {
    let scaled = u128::from(mix64(key ^ salt)) * u128::from(shards);
    ShardId((scaled >> 64) as u32)
}

/// The number of the [`shard_of`] each key. Several are looked at at once.
#[must_use]
pub fn shards_of(keys: &[u64], salt: u64, shards: u32) -> Vec<u32> {
    let mut numbers = vec![0; keys.len()];
    let out = &mut numbers[..];
    InstructionSet::best().run(
        #[inline(always)]
        move || {
            for (number, key) in out.iter_mut().zip(keys) {
                // The same product by halves: vectors have none of 128 bits.
                let (hash, shards) = (mix64(key ^ salt), u64::from(shards));
                let carry = ((hash & 0xFFFF_FFFF) * shards) >> 32;
                *number = (((hash >> 32) * shards + carry) >> 32) as u32;
            }
        },
    );
    numbers
}

/// Whether [`shard_of`] is `shard` for every key of a raw tensor (u64, little-endian). Several keys are looked at at once.
#[must_use]
pub fn all_on(shard: ShardId, keys: &[u8], salt: u64, shards: u32) -> bool {
    if shard.0 >= shards {
        return keys.is_empty();
    }
    let begin = |shard: u32| (u128::from(shard) << 64).div_ceil(shards.into());
    let (first, last) = (begin(shard.0) as u64, (begin(shard.0 + 1) - 1) as u64);
    let span = last - first;
    InstructionSet::best().run(
        #[inline(always)]
        move || {
            let mut strays = 0u64;
            for key in tensor_bytes::keys(keys) {
                strays += u64::from(mix64(key ^ salt).wrapping_sub(first) > span);
            }
            strays == 0
        },
    )
}

/// Where a shard is: committed state of the coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardRoute {
    /// Tenure of the primary.
    pub epoch: Epoch,
    /// Rises with every change of `in_sync`, of `joining` and of `moving`.
    pub set_version: u64,
    /// None when the shard is lost.
    pub primary: Option<ServerRef>,
    /// Members that must have a push before it is acknowledged, sorted; the primary is among them. Empty when the shard is lost.
    pub in_sync: Vec<ServerRef>,
    /// Who is to become a member: the primary copies the shard to it and then adds it. It is in no set, and counts for nothing until then.
    pub joining: Option<ServerRef>,
    /// A copy that is to move. How far that is follows from the rest: see [`ShardRoute::step`].
    pub moving: Option<Move>,
}

/// A copy of a shard that is to go from one server to another: the new one joins, becomes the primary if the old one was it, and then the old one leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// Who holds it, and will not.
    pub from: ServerRef,
    /// Who will hold it.
    pub to: ServerRef,
}

/// What a move waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MoveStep {
    /// Its turn.
    Queued,
    /// The copy, and its addition to the in-sync set.
    Copying,
    /// The committed change of primary: up to here it can be undone.
    Promotion,
    /// The primary, which has the old one removed when it serves.
    Removal,
}

impl ShardRoute {
    /// What the move of this shard waits for; none if there is no move.
    #[must_use]
    pub fn step(&self) -> Option<MoveStep> {
        let Move { from, to } = self.moving?;
        Some(if !self.in_sync.contains(&to) {
            if self.joining == Some(to) { MoveStep::Copying } else { MoveStep::Queued }
        } else if self.primary == Some(from) {
            MoveStep::Promotion
        } else {
            MoveStep::Removal
        })
    }

    /// The member that the primary is to have removed, of a job that wants `replicas` copies. One that is still needed stays until another has joined.
    #[must_use]
    pub fn leaving(&self, replicas: u32) -> Option<ServerRef> {
        let spare = self.in_sync.len() > replicas as usize;
        let moving = self.moving.filter(|_| spare && self.step() == Some(MoveStep::Removal))?;
        self.in_sync.contains(&moving.from).then_some(moving.from)
    }

    /// The members without who is about to leave.
    pub fn staying(&self) -> impl Iterator<Item = ServerRef> + '_ {
        let arrived = self.moving.filter(|moving| self.in_sync.contains(&moving.to));
        let leaving = arrived.map(|moving| moving.from);
        self.in_sync.iter().copied().filter(move |member| Some(*member) != leaving)
    }

    /// Every member of the last in-sync set is known dead.
    #[must_use]
    pub fn lost(&self) -> bool {
        self.primary.is_none()
    }

    /// The in-sync members but `server`.
    pub fn others(&self, server: ServerRef) -> impl Iterator<Item = ServerRef> + '_ {
        self.in_sync.iter().copied().filter(move |member| *member != server)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn every_key_has_a_shard_below_the_count(key: u64, salt: u64, shards in 1u32..=65_536) {
            prop_assert!(shard_of(key, salt, shards).0 < shards);
        }

        #[test]
        fn many_keys_at_once_have_the_shards_of_each(keys: Vec<u64>, salt: u64, shards: u32) {
            let each: Vec<u32> = keys.iter().map(|&key| shard_of(key, salt, shards).0).collect();
            prop_assert_eq!(shards_of(&keys, salt, shards), each);
        }

        #[test]
        fn one_key_of_another_shard_is_found_at_every_place(key: u64, other: u64, salt: u64, shards in 1u32..8, at in 0usize..37) {
            let mut keys = [key.to_le_bytes(); 37];
            keys[at] = other.to_le_bytes();
            for shard in (0..=shards).map(ShardId) {
                let both = [key, other].map(|key| shard_of(key, salt, shards)) == [shard; 2];
                prop_assert_eq!(all_on(shard, keys.as_flattened(), salt, shards), both);
            }
        }
    }

    #[test]
    fn consecutive_keys_spread_over_all_shards_evenly() {
        let mut counts = [0u32; 64];
        for key in 0..64_000 {
            counts[shard_of(key, 7, 64).0 as usize] += 1;
        }
        assert!(counts.iter().all(|&count| (850..1150).contains(&count)), "{counts:?}");
    }
}
