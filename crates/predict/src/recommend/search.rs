//! Exact top-k search by dot product, in blocks that fit a core's cache.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::num::NonZeroUsize;
use std::ops::Range;

const USER_BLOCK: usize = 128;
const ITEM_BLOCK: usize = 1024;
/// Scores are compared with a user's threshold in groups of this size, which the compiler
/// vectorizes.
const GROUP: usize = 32;

/// One recommendation.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Match {
    /// The position of the user.
    pub user: u32,
    /// The position of the item.
    pub item: u32,
    /// 1 for the user's best item.
    pub rank: u32,
    /// The dot product of their vectors.
    pub score: f32,
}

/// A score and an item. The better one is smaller.
#[derive(Clone, Copy, PartialEq)]
struct Candidate(f32, u32);

impl Eq for Candidate {}

impl Ord for Candidate {
    fn cmp(&self, other: &Self) -> Ordering {
        other.0.total_cmp(&self.0).then(self.1.cmp(&other.1))
    }
}

impl PartialOrd for Candidate {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

pub(super) struct Search<'a> {
    /// Row-major vectors of `dim` floats.
    pub(super) users: &'a [f32],
    pub(super) items: &'a [f32],
    pub(super) dim: usize,
    /// Sorted pairs of a user and an item.
    pub(super) excluded: &'a [(u32, u32)],
    pub(super) k: usize,
}

impl Search<'_> {
    pub(super) fn run(&self, users: Range<usize>, threads: NonZeroUsize) -> Vec<Match> {
        let search = |share: Range<usize>| {
            let blocks = split(share, USER_BLOCK);
            let mut scores = vec![0.0; USER_BLOCK * ITEM_BLOCK];
            Vec::from_iter(blocks.flat_map(|block| self.block(block, &mut scores)))
        };
        let shares = split(users.clone(), users.len().div_ceil(threads.get()).max(1));
        std::thread::scope(|scope| {
            let threads = Vec::from_iter(shares.map(|share| scope.spawn(move || search(share))));
            let joined = threads.into_iter().map(std::thread::ScopedJoinHandle::join);
            joined
                .flat_map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
                .collect()
        })
    }

    fn block(&self, users: Range<usize>, scores: &mut [f32]) -> Vec<Match> {
        let vectors = &self.users[users.start * self.dim..users.end * self.dim];
        let users = users.start as u32..users.end as u32;
        let first_pair = |user: u32| self.excluded.partition_point(|pair| pair.0 < user);
        let pairs = |user: u32| &self.excluded[first_pair(user)..first_pair(user + 1)];
        let mut best = Vec::from_iter(users.clone().map(|user| (BinaryHeap::new(), pairs(user))));
        for (index, items) in self.items.chunks(ITEM_BLOCK * self.dim).enumerate() {
            let first = (index * ITEM_BLOCK) as u32;
            let count = items.len() / self.dim;
            multiply(vectors, items, self.dim, scores);
            for ((heap, excluded), scores) in best.iter_mut().zip(scores.chunks_mut(count)) {
                let here = excluded.partition_point(|pair| pair.1 - first < count as u32);
                for (_, item) in excluded.split_off(..here).unwrap_or_default() {
                    scores[(item - first) as usize] = f32::NEG_INFINITY;
                }
                self.select(heap, scores, first);
            }
        }
        let matches = users.zip(best).flat_map(|(user, (heap, _))| {
            let ranked = (1..).zip(heap.into_sorted_vec());
            ranked.map(move |(rank, Candidate(score, item))| Match { user, item, rank, score })
        });
        matches.collect()
    }

    /// Adds the scores of the items from `first` on to `heap`, which has the worst one on top.
    fn select(&self, heap: &mut BinaryHeap<Candidate>, scores: &[f32], first: u32) {
        let threshold = |heap: &BinaryHeap<Candidate>| {
            heap.peek().filter(|_| heap.len() == self.k).map_or(f32::NEG_INFINITY, |worst| worst.0)
        };
        let mut lowest = threshold(heap);
        for (start, group) in (first..).step_by(GROUP).zip(scores.chunks(GROUP)) {
            if !group.iter().fold(false, |any, &score| any | (score > lowest)) {
                continue;
            }
            for (item, &score) in (start..).zip(group) {
                if score > lowest {
                    // Adding zero turns -0 into 0, so that the two tie.
                    heap.push(Candidate(score + 0.0, item));
                    if heap.len() > self.k {
                        heap.pop();
                    }
                    lowest = threshold(heap);
                }
            }
        }
    }
}

fn split(range: Range<usize>, size: usize) -> impl Iterator<Item = Range<usize>> {
    range.clone().step_by(size).map(move |start| start..range.end.min(start + size))
}

/// Writes the dot products of all rows of `a` and `b` to the start of `out`, with a row for each
/// row of `a`.
fn multiply(a: &[f32], b: &[f32], dim: usize, out: &mut [f32]) {
    let rows = a.len() / dim;
    let columns = b.len() / dim;
    let out = out[..rows * columns].as_mut_ptr();
    let stride = dim.cast_signed();
    let a = a.as_ptr();
    let b = b.as_ptr();
    let width = columns.cast_signed();
    // SAFETY: The shapes and strides stay within the three slices, and `out` aliases neither input.
    unsafe {
        matrixmultiply::sgemm(
            rows, dim, columns, 1.0, a, stride, 1, b, 1, stride, 0.0, out, width, 1,
        );
    }
}
