//! Commits all shard placements and limits the rate of promotions. A push spans all shards, so it
//! stalls while any of them changes primary.

use std::sync::Arc;

use downpour_core::cluster::promotion_rate::{BATCH_INTERVAL, batch_size};
use downpour_node::failpoint;
use downpour_proto::v1;
use downpour_proto::v1::shard_placement::Placing;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use tracing::info;

use crate::raft::{Error, Handle};
use crate::state::Reply;
use crate::state::command::Body;

/// Commits shard placements. All clones share one promotion rate limit.
#[derive(Clone, Debug)]
pub struct Placer {
    handle: Handle,
    limiter: PromotionLimiter,
}

impl Placer {
    /// Creates a placer that proposes through `handle`.
    #[must_use]
    pub fn new(handle: Handle) -> Self {
        Placer { handle, limiter: PromotionLimiter::default() }
    }

    /// Commits all placements. Placements that are stale or impossible are skipped.
    ///
    /// # Errors
    /// Fails if a proposal is not committed. Earlier batches may have been committed.
    pub async fn place(&self, placements: Vec<v1::ShardPlacement>) -> Result<(), Error> {
        self.limiter.commit_batched(placements, |batch| self.commit(batch)).await
    }

    async fn commit(&self, placements: Vec<v1::ShardPlacement>) -> Result<(), Error> {
        let [before, after] = match placements.iter().any(promotes) {
            true => ["before-promotion", "after-promotion"],
            false => ["before-move", "after-move"],
        };
        failpoint::pass(before).await;
        let reply = self.handle.propose(Body::Place(v1::PlaceShardsRequest { placements }));
        if let Reply::Placed(placed) = reply.await? {
            info!(placed, "shard placements committed");
        }
        failpoint::pass(after).await;
        Ok(())
    }
}

#[derive(Clone, Debug, Default)]
struct PromotionLimiter {
    /// Earliest time of the next batch of promotions.
    next_slot: Arc<Mutex<Option<Instant>>>,
}

impl PromotionLimiter {
    /// Commits all other placements immediately, then commits the promotions in small, spaced
    /// batches.
    async fn commit_batched<F: Future<Output = Result<(), Error>>>(
        &self,
        placements: Vec<v1::ShardPlacement>,
        commit: impl Fn(Vec<v1::ShardPlacement>) -> F,
    ) -> Result<(), Error> {
        let (promotions, others): (Vec<_>, Vec<_>) = placements.into_iter().partition(promotes);
        if !others.is_empty() {
            commit(others).await?;
        }
        for batch in promotions.chunks(batch_size(promotions.len())) {
            sleep_until(self.next(Instant::now())).await;
            commit(batch.to_vec()).await?;
        }
        Ok(())
    }

    fn next(&self, now: Instant) -> Instant {
        let mut free = self.next_slot.lock();
        let slot = free.map_or(now, |free| free.max(now));
        *free = Some(slot + BATCH_INTERVAL);
        slot
    }
}

fn promotes(one: &v1::ShardPlacement) -> bool {
    matches!(one.placing, Some(Placing::Promote(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn placements(moves: u32, promotions: u32) -> Vec<v1::ShardPlacement> {
        let server = v1::ServerRef { node: 1, incarnation: 1 };
        let placing = |number| match number < moves {
            true => Placing::Move(v1::ShardMove::default()),
            false => Placing::Promote(server),
        };
        let one = |shard| {
            let placing = Some(placing(shard));
            v1::ShardPlacement { shard, placing, ..Default::default() }
        };
        (0..moves + promotions).map(one).collect()
    }

    #[tokio::test]
    async fn promotions_are_batched_and_all_placements_commit() {
        for (promotions, limiter) in [(0, 0), (16, 1), (17, 2)] {
            let made = Mutex::new(Vec::new());
            let commit = |batch: Vec<v1::ShardPlacement>| {
                made.lock().push(batch);
                std::future::ready(Ok(()))
            };
            let placed = PromotionLimiter::default()
                .commit_batched(placements(30, promotions), commit)
                .await;
            placed.expect("committed");
            let made = made.into_inner();
            let shards: Vec<u32> = made.iter().flatten().map(|one| one.shard).collect();
            assert_eq!(shards, (0..30 + promotions).collect::<Vec<_>>());
            assert!(made.len() == 1 + limiter && made[1..].iter().all(|batch| batch.len() <= 16));
        }
    }

    #[tokio::test]
    async fn clones_share_the_promotion_rate_limit() {
        let limiter = PromotionLimiter::default();
        let now = Instant::now();
        let other = limiter.clone();
        assert_eq!([limiter.next(now), other.next(now)], [now, now + BATCH_INTERVAL]);
        assert_eq!(limiter.next(now + BATCH_INTERVAL / 2), now + 2 * BATCH_INTERVAL);
        let later = now + 9 * BATCH_INTERVAL;
        assert_eq!(
            [other.next(later), limiter.next(later)],
            [later, later + BATCH_INTERVAL],
            "idle time does not accumulate"
        );
    }
}
