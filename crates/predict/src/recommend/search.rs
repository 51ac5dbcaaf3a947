//! Exact top-k search by dot product.
//!
//! The scan reads an 8-bit copy of the vectors, which gives an upper bound of each score. Only the
//! few items whose bound reaches the k-th best score so far are scored with their floats.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use downpour_core::simd::prefetch::Prefetcher;

use super::kernel::{Bound, GROUP_ITEMS, Group, Line, STRIPES, Stored, widen};

/// The number of items in every block but the last. Their codes stay in a core's cache while all
/// queries of a batch scan them.
pub(super) const BLOCK_ITEMS: usize = 1024;

/// If a filter allows at most this many items of a block, their floats cost less than a scan.
const SPARSE_ITEMS_MAX: u16 = 24;

/// The fewest queries that gain from sharing a widened copy of the codes.
const WIDENING_QUERIES_MIN: usize = 4;

const CODE_MAX: f32 = i8::MAX as f32;

/// The vectors of up to [`BLOCK_ITEMS`] consecutive items.
pub(super) struct Block {
    dim: usize,
    floats: Vec<f32>,
    /// Each vector divided by its scale and rounded, group after group. Zeros fill the gaps.
    codes: [Vec<Line>; STRIPES],
    scales: Vec<[f32; GROUP_ITEMS]>,
    /// The scales of the vectors at unit length.
    unit_scales: Vec<[f32; GROUP_ITEMS]>,
}

impl Block {
    /// `floats` has finite vectors of `dim` elements.
    pub(super) fn new(floats: Vec<f32>, dim: usize) -> Self {
        let lines = dim.div_ceil(2 * STRIPES);
        let groups = (floats.len() / dim).div_ceil(GROUP_ITEMS);
        let mut codes = std::array::from_fn(|_| vec![Line::default(); groups * lines]);
        let mut scales = vec![[0.0; GROUP_ITEMS]; groups];
        let mut unit_scales = scales.clone();
        let mut pairs = vec![[0; 2]; lines * STRIPES];
        for (index, vector) in floats.chunks(dim).enumerate() {
            let group = index / GROUP_ITEMS;
            let lane = index % GROUP_ITEMS;
            let scale = scale(vector, CODE_MAX);
            for (code, x) in pairs.as_flattened_mut().iter_mut().zip(vector) {
                *code = round(x / scale) as i8;
            }
            for (line, &pair) in pairs.iter().enumerate() {
                codes[line % STRIPES][group * lines + line / STRIPES][lane] = pair;
            }
            scales[group][lane] = scale;
            unit_scales[group][lane] = scale / norm(vector);
        }
        Self { dim, floats, codes, scales, unit_scales }
    }

    pub(super) fn vector(&self, index: usize) -> &[f32] {
        &self.floats[index * self.dim..][..self.dim]
    }

    fn len(&self) -> usize {
        self.floats.len() / self.dim
    }

    fn groups(&self) -> impl Iterator<Item = Stored<'_>> {
        let lines = self.dim.div_ceil(2 * STRIPES);
        let group = move |at: usize| self.codes.each_ref().map(|own| &own[at * lines..][..lines]);
        (0..self.scales.len()).map(group)
    }
}

/// Returns the step with which the largest element becomes `code_max`.
fn scale(vector: &[f32], code_max: f32) -> f32 {
    let largest = vector.iter().map(|x| x.abs().to_bits()).max().map_or(0.0, f32::from_bits);
    (largest / code_max).max(f32::MIN_POSITIVE)
}

/// Rounds a number below 2^22. Unlike `f32::round`, this vectorizes on every CPU.
fn round(x: f32) -> i32 {
    const SHIFT: f32 = (3 << 22) as f32;
    (x + SHIFT).to_bits().wrapping_sub(SHIFT.to_bits()).cast_signed()
}

fn dot(a: &[f32], b: &[f32]) -> f32 {
    let (a_groups, a_rest) = a.as_chunks::<8>();
    let (b_groups, b_rest) = b.as_chunks::<8>();
    let mut sums = [0.0; 8];
    for (a, b) in a_groups.iter().zip(b_groups) {
        sums = std::array::from_fn(|lane| sums[lane] + a[lane] * b[lane]);
    }
    let rest = a_rest.iter().zip(b_rest).map(|(a, b)| a * b);
    // Adding zero turns -0 into 0, so that the two tie.
    sums.into_iter().chain(rest).sum::<f32>() + 0.0
}

/// Returns the Euclidean norm, or 1 for a vector of zeros.
pub(super) fn norm(vector: &[f32]) -> f32 {
    Some(dot(vector, vector).sqrt()).filter(|norm| *norm > 0.0).unwrap_or(1.0)
}

/// An item and its score. The better one is smaller, and of equal scores the earlier item is.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Hit {
    /// The position of the item.
    pub item: u32,
    /// Higher is better.
    pub score: f32,
}

impl Eq for Hit {}

impl Ord for Hit {
    fn cmp(&self, other: &Self) -> Ordering {
        other.score.total_cmp(&self.score).then(self.item.cmp(&other.item))
    }
}

impl PartialOrd for Hit {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The items that a search may return.
#[derive(Clone, Debug, Default)]
pub(super) struct Eligible {
    /// For each item, whether it is allowed. Default: all are.
    pub(super) allowed: Option<Vec<bool>>,
    /// Sorted.
    pub(super) excluded: Vec<u32>,
}

impl Eligible {
    pub(super) fn contains(&self, item: u32) -> bool {
        self.allowed.as_ref().is_none_or(|allowed| allowed[item as usize])
            && self.excluded.binary_search(&item).is_err()
    }
}

#[derive(Clone)]
pub(super) struct Query {
    pub(super) vector: Vec<f32>,
    /// Whether each item's vector is scaled to unit length first.
    pub(super) normalizes: bool,
    pub(super) eligible: Eligible,
    pub(super) k: usize,
}

impl Query {
    pub(super) fn score(&self, item: &[f32]) -> f32 {
        dot(&self.vector, item) / if self.normalizes { norm(item) } else { 1.0 }
    }
}

/// Pairs consecutive blocks with the positions of their first items, which begin at `start`.
pub(super) fn consecutive(blocks: &[Block], start: usize) -> impl Iterator<Item = (&Block, usize)> {
    blocks.iter().zip((start..).step_by(BLOCK_ITEMS))
}

/// Returns the best items of each query, best first.
pub(super) fn top(blocks: &[Block], queries: &[&Query]) -> Vec<Vec<Hit>> {
    let mut best = vec![Vec::new(); queries.len()];
    improve(consecutive(blocks, 0), queries, &mut best);
    best
}

/// Continues searches that have found `best` in other items. Each block comes with the position of
/// its first item.
pub(super) fn improve<'a>(
    blocks: impl Iterator<Item = (&'a Block, usize)>,
    queries: &[&Query],
    best: &mut [Vec<Hit>],
) {
    let mut scans = Vec::from_iter(queries.iter().copied().map(Scan::new));
    for (scan, hits) in scans.iter_mut().zip(&mut *best) {
        hits.drain(..).for_each(|hit| scan.keep(hit));
    }
    let mut buffer = Vec::new();
    for (block, first) in blocks {
        let mut scanning = Vec::with_capacity(scans.len());
        for scan in &mut scans {
            if !scan.take_few_allowed(block, first) {
                scanning.push(scan);
            }
        }
        for (group, codes) in block.groups().enumerate() {
            if scanning.len() < WIDENING_QUERIES_MIN {
                scanning.iter_mut().for_each(|scan| scan.find(block, first, group, codes));
            } else {
                let codes = widen(codes, &mut buffer);
                scanning.iter_mut().for_each(|scan| scan.find(block, first, group, codes));
            }
        }
        scans.iter_mut().for_each(|scan| scan.score_candidates(block, first));
    }
    for (scan, hits) in scans.into_iter().zip(best) {
        *hits = scan.best.into_sorted_vec();
    }
}

/// The state of one query.
struct Scan<'a> {
    query: &'a Query,
    scale: f32,
    bound: Bound,
    /// The indices in the current block that are yet to be scored.
    candidates: Vec<usize>,
    /// The worst hit is on top.
    best: BinaryHeap<Hit>,
}

impl<'a> Scan<'a> {
    fn new(query: &'a Query) -> Self {
        let dim = query.vector.len();
        // The sum of the products must fit in 32 bits.
        let code_max = (i32::MAX as usize / 128 / dim).min(i16::MAX as usize - 1);
        let scale = scale(&query.vector, code_max as f32);
        let mut codes = Vec::from_iter(query.vector.iter().map(|x| round(x / scale) as i16));
        // Each code is off by at most a half. The margin covers the rounding of floats.
        let sum: f32 = codes.iter().map(|code| f32::from(code.abs()) + CODE_MAX).sum();
        codes.resize(dim.next_multiple_of(2 * STRIPES), 0);
        let codes = codes.as_chunks().0.as_chunks().0.to_vec();
        let bound = Bound { codes, slack: 0.51 * sum, threshold: f32::NEG_INFINITY };
        Self { query, scale, bound, candidates: Vec::new(), best: BinaryHeap::new() }
    }

    /// Makes all allowed items of `block` candidates and returns true, if they are few. Its first
    /// item is `first`.
    fn take_few_allowed(&mut self, block: &Block, first: usize) -> bool {
        let Some(allowed) = &self.query.eligible.allowed else { return false };
        let allowed = &allowed[first..][..block.len()];
        let total: u16 = allowed.iter().copied().map(u16::from).sum();
        if total <= SPARSE_ITEMS_MAX {
            let indices = (0..allowed.len()).filter(|&index| allowed[index]).take(total.into());
            indices.for_each(|index| self.add_candidate(block, index));
        }
        total <= SPARSE_ITEMS_MAX
    }

    /// Adds the items of one group of `block` that may be among the best to the candidates.
    #[inline]
    fn find(&mut self, block: &Block, first: usize, group: usize, codes: impl Group) {
        let Query { normalizes, eligible, .. } = self.query;
        let scales = if *normalizes { &block.unit_scales } else { &block.scales };
        let mut mask = self.bound.candidates(codes, &scales[group]);
        while mask != 0 {
            let index = group * GROUP_ITEMS + mask.trailing_zeros() as usize;
            mask &= mask - 1;
            if index < block.len() && eligible.allowed.as_ref().is_none_or(|all| all[first + index])
            {
                self.add_candidate(block, index);
                // The first block would otherwise pass whole, before there is a threshold.
                if self.candidates.len() > self.query.k.max(GROUP_ITEMS) {
                    self.score_candidates(block, first);
                }
            }
        }
    }

    fn add_candidate(&mut self, block: &Block, index: usize) {
        // The floats arrive from memory while the rest of the block is scanned.
        Prefetcher::best().range(block.vector(index).as_ptr(), block.dim);
        self.candidates.push(index);
    }

    fn score_candidates(&mut self, block: &Block, first: usize) {
        while let Some(index) = self.candidates.pop() {
            let item = (first + index) as u32;
            if self.query.eligible.contains(item) {
                self.keep(Hit { item, score: self.query.score(block.vector(index)) });
            }
        }
    }

    fn keep(&mut self, hit: Hit) {
        if self.best.len() < self.query.k {
            self.best.push(hit);
        } else if let Some(mut worst) = self.best.peek_mut().filter(|worst| hit < **worst) {
            *worst = hit;
        }
        if let Some(worst) = self.best.peek().filter(|_| self.best.len() == self.query.k) {
            self.bound.threshold = worst.score / self.scale;
        }
    }
}
