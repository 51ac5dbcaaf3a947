//! Searches items whose vectors arrive in tiles, so that they never all take memory at once.

use std::num::NonZeroUsize;

use super::BATCH_USERS;
use super::search::{self, BLOCK_ITEMS, Block, Eligible, Hit, Query};

/// The search of a [`Recommender`](super::Recommender), for vectors that the caller computes.
pub struct TiledSearch {
    dim: NonZeroUsize,
    queries: Vec<Query>,
    best: Vec<Vec<Hit>>,
    items: usize,
}

impl TiledSearch {
    /// Starts to search the `k` best items for finite `users` of shape `[users, dim]`. `excluded`
    /// has the ascending positions of the items that each user must not get.
    #[must_use]
    pub fn new(users: &[f32], dim: NonZeroUsize, excluded: Vec<Vec<u32>>, k: usize) -> Self {
        let query = |(vector, excluded): (&[f32], _)| {
            let eligible = Eligible { allowed: None, excluded };
            Query { vector: vector.into(), normalizes: false, eligible, k }
        };
        let queries = Vec::from_iter(users.chunks_exact(dim.get()).zip(excluded).map(query));
        Self { dim, best: vec![Vec::new(); queries.len()], queries, items: 0 }
    }

    /// Adds the next items, whose finite vectors have shape `[items, dim]`.
    pub fn add(&mut self, items: &[f32], threads: NonZeroUsize) {
        let dim = self.dim.get();
        let blocks = items.chunks(BLOCK_ITEMS * dim).map(|block| Block::new(block.into(), dim));
        let blocks = &Vec::from_iter(blocks);
        let start = self.items;
        let queries = Vec::from_iter(&self.queries);
        let share = queries.len().div_ceil(threads.get()).max(BATCH_USERS);
        std::thread::scope(|scope| {
            for (queries, best) in queries.chunks(share).zip(self.best.chunks_mut(share)) {
                let batches = queries.chunks(BATCH_USERS).zip(best.chunks_mut(BATCH_USERS));
                scope.spawn(move || {
                    batches.for_each(|(queries, best)| {
                        search::improve(search::consecutive(blocks, start), queries, best);
                    });
                });
            }
        });
        self.items += items.len() / dim;
    }

    /// Returns the positions of each user's best items so far, best first.
    pub fn best(&self) -> impl Iterator<Item = impl Iterator<Item = u32>> {
        self.best.iter().map(|hits| hits.iter().map(|hit| hit.item))
    }
}
