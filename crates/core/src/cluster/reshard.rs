//! A change of a job's number of shards (docs/internals/protocol.md 8.16).

use std::collections::VecDeque;
use std::ops::Range;

use crate::id::{ServerRef, ShardId};

/// The number of shards within which [`group`] looks for one with the same servers.
const SEARCH_MAX: usize = 1024;

/// The shards that a job gets when its open checkpoint completes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reshard {
    /// The new number of shards.
    pub shards: u32,
    /// The servers that load each new shard, with its primary first. Empty until the checkpoint's
    /// manifest is written.
    pub servers: Vec<Vec<ServerRef>>,
}

impl Reshard {
    /// Returns the new shards that `server` loads, in ascending order.
    pub fn shards_of(&self, server: ServerRef) -> impl Iterator<Item = ShardId> {
        let all = (0..).map(ShardId).zip(&self.servers);
        all.filter(move |(_, servers)| servers.contains(&server)).map(|(shard, _)| shard)
    }
}

/// Returns those of `old_shards` shards that have keys of `shard`, which is one of `shards`.
#[must_use]
pub fn overlapping(shard: ShardId, shards: u32, old_shards: u32) -> Range<u32> {
    let scaled = |boundary: u64| boundary * u64::from(old_shards);
    let first = scaled(shard.0.into()) / u64::from(shards);
    let end = scaled(u64::from(shard.0) + 1).div_ceil(shards.into());
    first as u32..end as u32
}

/// Reorders a placement, so that the parts of one of `old_shards` shards go to the same servers
/// where possible. Fewer servers then read its file, and each has as many replicas as before.
#[must_use]
pub fn group(placement: Vec<Vec<ServerRef>>, old_shards: u32) -> Vec<Vec<ServerRef>> {
    let shards = placement.len() as u32;
    let origin = |shard| overlapping(ShardId(shard), shards, old_shards).start;
    let mut unused = VecDeque::from(placement);
    let mut grouped: Vec<Vec<ServerRef>> = Vec::new();
    for shard in 0..shards {
        let sibling = grouped.last().filter(|_| origin(shard - 1) == origin(shard));
        let same = sibling.and_then(|sibling| {
            unused.iter().take(SEARCH_MAX).position(|servers| servers == sibling)
        });
        grouped.extend(unused.remove(same.unwrap_or(0)));
    }
    grouped
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::id::{Incarnation, NodeId};
    use crate::routing::shard_of;

    proptest! {
        #[test]
        fn old_shard_of_a_key_overlaps_its_new_shard(
            key: u64,
            shards in 1u32..100,
            old_shards in 1u32..=65_536,
        ) {
            let range = overlapping(shard_of(key, 7, shards), shards, old_shards);
            prop_assert!(range.contains(&shard_of(key, 7, old_shards).0));
            prop_assert!(range.end <= old_shards);
        }
    }

    #[test]
    fn parts_of_an_old_shard_share_their_servers() {
        assert_eq!(overlapping(ShardId(7), 64, 16), 1..2);
        assert_eq!(overlapping(ShardId(1), 24, 64), 2..6);
        let on = |node| vec![ServerRef { node: NodeId(node), incarnation: Incarnation(1) }];
        let in_turn = Vec::from([1, 2, 1, 2, 1, 2, 1, 2].map(on));
        assert_eq!(group(in_turn.clone(), 4), [1, 1, 2, 2, 1, 1, 2, 2].map(on));
        assert_eq!(group(in_turn.clone(), 16), in_turn);
    }
}
