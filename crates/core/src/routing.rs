//! Maps keys to shards, and describes where each shard is.

use crate::hash::mix64;
use crate::id::{PrimaryEpoch, ServerRef, ShardId};
use crate::model::tensor_bytes;
use crate::simd::instruction_set::InstructionSet;

/// Returns the shard of a key, or of a dense variable's block id. `salt` is the
/// [`crate::hash::salt`] of the table's group or of the dense variable's name, so that a key that
/// is hot in many tables does not always map to the same shard.
#[inline]
#[must_use]
pub fn shard_of(key: u64, salt: u64, shards: u32) -> ShardId {
    let scaled = u128::from(mix64(key ^ salt)) * u128::from(shards);
    ShardId((scaled >> 64) as u32)
}

/// Maps the keys or blocks of one variable to shards.
#[derive(Clone, Copy, Debug)]
pub struct Router {
    /// See [`shard_of`].
    pub salt: u64,
    /// The number of shards of the job.
    pub shards: u32,
    /// See [`DenseSpec::striped`](crate::model::spec::DenseSpec::striped).
    pub striped: bool,
}

impl Router {
    /// Returns the shard of a key or a block.
    #[must_use]
    pub fn shard_of(self, key: u64) -> ShardId {
        if !self.striped {
            return shard_of(key, self.salt, self.shards);
        }
        let shards = u64::from(self.shards);
        let first = u64::from(shard_of(0, self.salt, self.shards).0);
        ShardId(((first + key % shards) % shards) as u32)
    }

    /// Returns true if all keys or blocks in a raw tensor belong to `shard`.
    #[must_use]
    pub fn all_on(self, shard: ShardId, keys: &[u8]) -> bool {
        if self.striped {
            return tensor_bytes::keys(keys).all(|block| self.shard_of(block) == shard);
        }
        all_on(shard, keys, self.salt, self.shards)
    }
}

/// Returns the [`shard_of`] each key, computed with SIMD.
#[must_use]
pub fn shards_of(keys: &[u64], salt: u64, shards: u32) -> Vec<u32> {
    let mut numbers = vec![0; keys.len()];
    let out = &mut numbers[..];
    InstructionSet::best().run(
        #[inline(always)]
        move || {
            for (number, key) in out.iter_mut().zip(keys) {
                // Compute the same product from 32-bit halves, because SIMD has no 128-bit
                // multiplication.
                let hash = mix64(key ^ salt);
                let shards = u64::from(shards);
                let carry = ((hash & 0xFFFF_FFFF) * shards) >> 32;
                *number = (((hash >> 32) * shards + carry) >> 32) as u32;
            }
        },
    );
    numbers
}

/// Returns true if every key in a raw tensor (little-endian `u64`) belongs to `shard`. Uses SIMD.
#[must_use]
pub fn all_on(shard: ShardId, keys: &[u8], salt: u64, shards: u32) -> bool {
    if shard.0 >= shards {
        return keys.is_empty();
    }
    // With many tables, most updates have a few keys, which cost less than the two divisions.
    if tensor_bytes::keys(keys).len() <= 32 {
        return tensor_bytes::keys(keys).all(|key| shard_of(key, salt, shards) == shard);
    }
    let begin = |shard: u32| (u128::from(shard) << 64).div_ceil(shards.into());
    let first = begin(shard.0) as u64;
    let last = (begin(shard.0 + 1) - 1) as u64;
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

/// The placement of a shard, as committed by the coordinators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardRoute {
    /// The current primary epoch.
    pub epoch: PrimaryEpoch,
    /// Increases with every change to `in_sync`, `learner` or `moving`.
    pub set_version: u64,
    /// The primary, or `None` if the shard is lost.
    pub primary: Option<ServerRef>,
    /// The replicas that must have a push before it is acknowledged, sorted and including the
    /// primary. Empty if the shard is lost.
    pub in_sync: Vec<ServerRef>,
    /// A server that is catching up to become a replica. The primary sends it a snapshot and then
    /// adds it to the in-sync set. Until then it does not count as a replica.
    pub learner: Option<ServerRef>,
    /// The move in progress, if any. Its stage is derived from the other fields; see
    /// [`ShardRoute::step`].
    pub moving: Option<Move>,
}

/// A move of a replica between servers. The destination joins as a learner, becomes the primary if
/// the source was, and then the source is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// The server that gives up the replica.
    pub from: ServerRef,
    /// The server that receives the replica.
    pub to: ServerRef,
}

/// The stage of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MoveStep {
    /// Waiting for the transfer to start.
    Queued,
    /// Waiting for the snapshot transfer and for the destination to enter the in-sync set.
    Copying,
    /// Waiting for the change of primary to be committed. The move can be canceled until then.
    Promotion,
    /// Waiting for the primary to remove the source replica, which it does once it is serving.
    Removal,
}

impl ShardRoute {
    /// Returns the stage of this shard's move, or `None` if there is no move.
    #[must_use]
    pub fn step(&self) -> Option<MoveStep> {
        let Move { from, to } = self.moving?;
        Some(if !self.in_sync.contains(&to) {
            if self.learner == Some(to) { MoveStep::Copying } else { MoveStep::Queued }
        } else if self.primary == Some(from) {
            MoveStep::Promotion
        } else {
            MoveStep::Removal
        })
    }

    /// Returns the replica that the primary should remove, given the job's replication factor. A
    /// replica that is still needed stays until another has joined.
    #[must_use]
    pub fn leaving(&self, replicas: u32) -> Option<ServerRef> {
        let spare = self.in_sync.len() > replicas as usize;
        let moving = self.moving.filter(|_| spare && self.step() == Some(MoveStep::Removal))?;
        self.in_sync.contains(&moving.from).then_some(moving.from)
    }

    /// Returns the in-sync replicas, except one that is about to be removed.
    pub fn staying(&self) -> impl Iterator<Item = ServerRef> + '_ {
        let arrived = self.moving.filter(|moving| self.in_sync.contains(&moving.to));
        let leaving = arrived.map(|moving| moving.from);
        self.in_sync.iter().copied().filter(move |replica| Some(*replica) != leaving)
    }

    /// Returns true if every replica in the last in-sync set is marked dead.
    #[must_use]
    pub fn lost(&self) -> bool {
        self.primary.is_none()
    }

    /// Returns the in-sync replicas other than `server`.
    pub fn others(&self, server: ServerRef) -> impl Iterator<Item = ServerRef> + '_ {
        self.in_sync.iter().copied().filter(move |replica| *replica != server)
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
        fn shards_of_matches_shard_of(keys: Vec<u64>, salt: u64, shards: u32) {
            let each: Vec<u32> = keys.iter().map(|&key| shard_of(key, salt, shards).0).collect();
            prop_assert_eq!(shards_of(&keys, salt, shards), each);
        }

        #[test]
        fn all_on_detects_a_foreign_key_at_any_position(key: u64, other: u64, salt: u64, shards in 1u32..8, at in 0usize..37) {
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

    #[test]
    fn striped_blocks_load_the_servers_evenly() {
        let router = Router { salt: 7, shards: 64, striped: true };
        let mut counts = [0; 4];
        (0..32).for_each(|block| counts[router.shard_of(block).0 as usize % 4] += 1);
        assert_eq!(counts, [8; 4]);
    }
}
