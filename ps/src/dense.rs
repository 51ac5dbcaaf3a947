//! The blocks of one dense variable on one shard.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use downpour_core::id::{Lsn, ShardId};
use downpour_core::optimizer::{OptimizerSpec, StepScalars};
use downpour_core::routing::{all_on, shard_of};
use downpour_core::spec::DenseSpec;
use downpour_core::tensor_bytes::{FLOAT_BYTES, floats};
use downpour_proto::gather::OWN_BUFFER_BYTES;
use downpour_proto::tensor::{Keys, put_floats};
use downpour_proto::v1;

use crate::cut::{CutId, CutRange};

/// Blocks that one call of a cut looks at.
const BLOCKS_LOOK_MAX: usize = 1 << 12;

/// Blocks of one dense variable on one shard. A block exists once its first values arrived: the first win, and until then a gradient for
/// it does not fit (there is nothing that it could be a gradient of).
#[derive(Debug)]
pub(crate) struct Dense {
    spec: DenseSpec,
    optimizer: OptimizerSpec,
    place: Place,
    /// Blocks that belong to this shard, rising.
    owned: Vec<u32>,
    blocks: BTreeMap<u32, Block>,
    cuts: Vec<BlockCut>,
}

/// What an open cut has of a variable.
#[derive(Debug)]
struct BlockCut {
    range: CutRange,
    /// Where the cursor goes on; none: it is at the end.
    next: Option<u32>,
    saved: BTreeMap<u32, Block>,
}

/// Whatever blocks there are.
#[cfg(test)]
pub(crate) const ALL_BLOCKS: Range<u32> = 0..u32::MAX;

/// Blocks on their way out of a cut.
#[derive(Debug, Default)]
pub(crate) struct BlocksOut {
    pub(crate) numbers: Vec<u32>,
    pub(crate) lsns: Vec<u64>,
    pub(crate) floats: BytesMut,
}

impl BlocksOut {
    fn put(&mut self, number: u32, block: &Block) {
        self.numbers.push(number);
        self.lsns.push(block.lsn.0);
        put_floats(&mut self.floats, &block.weights.0);
        put_floats(&mut self.floats, &block.slots);
    }
}

/// Which blocks of a variable a shard has.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Place {
    pub(crate) shard: ShardId,
    pub(crate) shards: u32,
    /// Salt of the routing function.
    pub(crate) salt: u64,
}

impl Place {
    pub(crate) fn has(self, number: u64) -> bool {
        shard_of(number, self.salt, self.shards) == self.shard
    }

    pub(crate) fn has_all(self, keys: Keys<'_>) -> bool {
        all_on(self.shard, keys.as_bytes(), self.salt, self.shards)
    }
}

#[derive(Clone, Debug)]
struct Block {
    lsn: Lsn,
    /// Answers on their way and cuts share them, and a push that meets one of these changes a copy.
    weights: Weights,
    /// Of the optimizer. Apart, so that an answer which nobody reads holds no more memory than it is long.
    slots: Box<[f32]>,
}

impl Block {
    fn new(lsn: Lsn, raw_weights: &[u8], slots: Box<[f32]>) -> Self {
        Block { lsn, weights: Weights(Arc::new(floats(raw_weights).collect())), slots }
    }

    /// Floats of weights and slots.
    fn len(&self) -> usize {
        self.weights.0.len() + self.slots.len()
    }
}

/// Not `Arc<[f32]>`: its counts would put a power of two into the allocator's next size.
#[derive(Clone, Debug)]
struct Weights(Arc<Vec<f32>>);

/// As this machine has them.
impl AsRef<[u8]> for Weights {
    fn as_ref(&self) -> &[u8] {
        bytemuck::cast_slice(&self.0)
    }
}

impl Dense {
    pub(crate) fn new(spec: DenseSpec, optimizer: OptimizerSpec, place: Place) -> Self {
        let owned = (0..spec.blocks()).filter(|&block| place.has(block.into())).collect();
        Dense { spec, optimizer, place, owned, blocks: BTreeMap::new(), cuts: Vec::new() }
    }

    /// Bytes that the blocks occupy.
    pub(crate) fn bytes(&self) -> u64 {
        self.blocks.values().map(|block| (block.len() * FLOAT_BYTES) as u64).sum()
    }

    /// Of these, blocks of this shard that have no values yet.
    fn uninitialized(&self, among: &Range<u32>) -> u32 {
        let below = |end: u32| self.owned.partition_point(|&block| block < end);
        let owned = below(among.end) - below(among.start);
        (owned - self.blocks.range(among.clone()).count()) as u32
    }

    /// Whether `values` are the values of `numbers` (rising), all of this shard.
    pub(crate) fn fits(&self, numbers: &[u32], values: &[u8]) -> bool {
        let here = |number: &u32| *number < self.spec.blocks() && self.place.has((*number).into());
        let floats: usize = numbers.iter().map(|&number| self.spec.block_len(number)).sum();
        numbers.iter().all(here) && floats * FLOAT_BYTES == values.len()
    }

    /// Bytes of a block's values.
    pub(crate) fn block_bytes(&self, number: u32) -> usize {
        self.spec.block_len(number) * FLOAT_BYTES
    }

    /// Whether all of `numbers` have values.
    pub(crate) fn initialized(&self, numbers: &[u32]) -> bool {
        numbers.iter().all(|number| self.blocks.contains_key(number))
    }

    /// Gives the blocks that have none their first values.
    pub(crate) fn put(&mut self, numbers: &[u32], mut values: &[u8], lsn: Lsn) {
        for &number in numbers {
            let len = self.spec.block_len(number);
            let (first, rest) = values.split_at(len * FLOAT_BYTES);
            values = rest;
            self.blocks.entry(number).or_insert_with(|| {
                let mut slots = vec![0.0; self.optimizer.state_width(len)];
                self.optimizer.init_state(&mut slots);
                Block::new(lsn, first, slots.into())
            });
        }
    }

    /// Applies gradients. Returns how many elements were left as they were because they would not be finite.
    pub(crate) fn push(
        &mut self,
        numbers: &[u32],
        mut gradients: &[u8],
        scalars: &StepScalars,
        lsn: Lsn,
    ) -> u64 {
        let update = self.optimizer.update(scalars);
        let mut skipped = 0;
        for number in numbers {
            let len = self.spec.block_len(*number);
            let (gradient, rest) = gradients.split_at(len * FLOAT_BYTES);
            gradients = rest;
            let Some(block) = self.blocks.get_mut(number) else { continue };
            for cut in &mut self.cuts {
                if cut.next.is_some_and(|next| *number >= next) && cut.range.has(block.lsn) {
                    cut.saved.insert(*number, block.clone());
                }
            }
            let weights: &mut Vec<f32> = Arc::make_mut(&mut block.weights.0);
            skipped += u64::from(update.apply(weights, &mut block.slots, gradient));
            block.lsn = lsn;
        }
        skipped
    }

    /// Bytes of the weights of those blocks among some that are newer than `have`, and how many blocks they are.
    pub(crate) fn newer_size(&self, have: Lsn, among: &Range<u32>) -> (usize, usize) {
        self.newer(have, among).fold((0, 0), |(bytes, blocks), (number, _)| {
            (bytes + self.spec.block_len(number) * FLOAT_BYTES, blocks + 1)
        })
    }

    /// The weights of those blocks among some that are newer than `have`, as they are now. Large ones are not copied.
    pub(crate) fn pull(&self, have: Lsn, among: &Range<u32>) -> v1::PulledDense {
        let newer = || self.newer(have, among);
        let values = if cfg!(target_endian = "little") && self.block_bytes(0) >= OWN_BUFFER_BYTES {
            newer().map(|(_, block)| Bytes::from_owner(block.weights.clone())).collect()
        } else {
            let mut out = BytesMut::with_capacity(self.newer_size(have, among).0);
            newer().for_each(|(_, block)| put_floats(&mut out, &block.weights.0));
            out.freeze().into()
        };
        let blocks = newer().map(|(number, _)| number).collect();
        v1::PulledDense { blocks, values, uninitialized: self.uninitialized(among) }
    }

    fn newer(&self, have: Lsn, among: &Range<u32>) -> impl Iterator<Item = (u32, &Block)> {
        let blocks = self.blocks.range(among.clone());
        blocks.filter(move |(_, block)| block.lsn > have).map(|(n, block)| (*n, block))
    }

    /// Floats of a block, its optimizer slots included.
    fn stored_len(&self, number: u32) -> usize {
        let len = self.spec.block_len(number);
        len + self.optimizer.state_width(len)
    }

    /// Puts back a block as a cut had it, over one that is not newer than `base`. Gives the raw floats after those of the block; none if it does not
    /// belong here, if there are too few, or if there is a newer block.
    pub(crate) fn restore<'a>(
        &mut self,
        number: u32,
        lsn: Lsn,
        raw: &'a [u8],
        base: Lsn,
    ) -> Option<&'a [u8]> {
        let here = number < self.spec.blocks() && self.place.has(number.into());
        if !here || self.blocks.get(&number).is_some_and(|block| block.lsn > base) {
            return None;
        }
        let (raw, rest) = raw.split_at_checked(self.stored_len(number) * FLOAT_BYTES)?;
        let (weights, slots) = raw.split_at(self.block_bytes(number));
        self.blocks.insert(number, Block::new(lsn, weights, floats(slots).collect()));
        Some(rest)
    }

    pub(crate) fn open_cut(&mut self, range: CutRange) {
        self.cuts.push(BlockCut { range, next: Some(0), saved: BTreeMap::new() });
    }

    pub(crate) fn close_cut(&mut self, id: CutId) {
        self.cuts.retain(|cut| cut.range.id != id);
    }

    pub(crate) fn saved_bytes(&self, id: CutId) -> usize {
        let bytes = |block: &Block| block.len() * FLOAT_BYTES;
        let cut = self.cuts.iter().find(|cut| cut.range.id == id);
        cut.map_or(0, |cut| cut.saved.values().map(bytes).sum())
    }

    /// The next blocks of a cut, saved ones first, and whether these were the last.
    pub(crate) fn read_cut(&mut self, id: CutId, bytes_max: usize) -> (BlocksOut, bool) {
        let mut out = BlocksOut::default();
        let Some(cut) = self.cuts.iter_mut().find(|cut| cut.range.id == id) else {
            return (out, true);
        };
        while out.floats.len() < bytes_max
            && let Some((number, block)) = cut.saved.pop_first()
        {
            out.put(number, &block);
        }
        let Some(next) = cut.next else { return (out, cut.saved.is_empty()) };
        for (looked, (&number, block)) in self.blocks.range(next..).enumerate() {
            if looked == BLOCKS_LOOK_MAX || out.floats.len() >= bytes_max {
                cut.next = Some(number);
                return (out, false);
            }
            if cut.range.has(block.lsn) {
                out.put(number, block);
            }
        }
        cut.next = None;
        (out, cut.saved.is_empty())
    }

    /// Blocks of the variable, on all shards.
    pub(crate) fn count(&self) -> u32 {
        self.spec.blocks()
    }

    /// Hands the canonical encoding to `sink`: by rising number, LSN and floats of each block.
    pub(crate) fn encode(&self, sink: &mut impl FnMut(u64)) {
        sink(self.blocks.len() as u64);
        self.sample(0, usize::MAX, sink);
    }

    /// The same of some blocks: from `first` on, and from the beginning after the last, about `floats` floats.
    pub(crate) fn sample(&self, first: u32, floats: usize, sink: &mut impl FnMut(u64)) {
        let mut sampled = 0;
        for (&number, block) in self.blocks.range(first..).chain(self.blocks.range(..first)) {
            if sampled >= floats {
                break;
            }
            sampled += block.len();
            sink(number.into());
            sink(block.lsn.0);
            block
                .weights
                .0
                .iter()
                .chain(&block.slots)
                .for_each(|float| sink(float.to_bits().into()));
        }
    }
}

#[cfg(test)]
mod tests {
    use downpour_core::optimizer::{Adagrad, Sgd};

    use super::*;

    /// A tensor of 21 floats in blocks of 8, all on the only shard.
    fn dense() -> Dense {
        let spec = DenseSpec { shape: vec![3, 7], block_floats: 8 };
        let optimizer = OptimizerSpec::Sgd(Sgd { learning_rate: 1.0 });
        Dense::new(spec, optimizer, Place { shard: ShardId(0), shards: 1, salt: 3 })
    }

    fn raw(value: f32, count: usize) -> Vec<u8> {
        (0..count).flat_map(|_| value.to_le_bytes()).collect()
    }

    fn pulled(dense: &Dense, have: u64, among: Range<u32>) -> (Vec<u32>, Vec<f32>) {
        let v1::PulledDense { blocks, values, .. } = dense.pull(Lsn(have), &among);
        let out = values.into_whole();
        assert_eq!((out.len(), blocks.len()), dense.newer_size(Lsn(have), &among));
        (blocks, floats(&out).collect())
    }

    #[test]
    fn the_first_values_win() {
        let mut dense = dense();
        assert_eq!(dense.uninitialized(&ALL_BLOCKS), 3);
        dense.put(&[1], &raw(4.0, 8), Lsn(1));
        dense.put(&[1, 2], &raw(7.0, 13), Lsn(2));
        let without = [ALL_BLOCKS, 0..1, 1..3].map(|among| dense.uninitialized(&among));
        assert_eq!(without, [1, 1, 0]);
        let expected = [vec![4.0; 8], vec![7.0; 5]].concat();
        assert_eq!(pulled(&dense, 0, ALL_BLOCKS), (vec![1, 2], expected));
    }

    #[test]
    fn a_pull_gets_the_blocks_newer_than_it_has() {
        let mut dense = dense();
        dense.put(&[0, 1, 2], &raw(1.0, 21), Lsn(1));
        let scalars = StepScalars { learning_rate: 1.0, beta1_power: 0.0, beta2_power: 0.0 };
        assert_eq!(dense.push(&[2], &raw(0.25, 5), &scalars, Lsn(2)), 0);
        assert_eq!(pulled(&dense, 1, ALL_BLOCKS), (vec![2], vec![0.75; 5]));
        assert_eq!(pulled(&dense, 2, ALL_BLOCKS), (vec![], vec![]));
        assert_eq!(pulled(&dense, 1, 0..2), (vec![], vec![]));
        assert_eq!(pulled(&dense, 0, 1..2), (vec![1], vec![1.0; 8]));
    }

    #[test]
    fn large_blocks_leave_uncopied_without_their_slots_and_as_they_were_at_the_pull() {
        let spec = DenseSpec { shape: vec![1500], block_floats: 1024 };
        let adagrad = Adagrad { learning_rate: 1.0, epsilon: 1e-10, initial_accumulator: 0.0 };
        let optimizer = OptimizerSpec::Adagrad(adagrad);
        let mut dense = Dense::new(spec, optimizer, dense().place);
        dense.put(&[0, 1], &raw(3.0, 1500), Lsn(1));
        let answer = dense.pull(Lsn::ZERO, &ALL_BLOCKS).values;
        let blocks = dense.blocks.values().map(|block| block.weights.as_ref().as_ptr());
        assert!(answer.pieces().map(|piece| piece.as_ptr()).eq(blocks));
        dense.push(&[0, 1], &raw(1.0, 1500), &optimizer.scalars(1, 1), Lsn(2));
        assert_eq!(answer.into_whole(), raw(3.0, 1500));
        assert_eq!(pulled(&dense, 1, ALL_BLOCKS), (vec![0, 1], vec![2.0; 1500]));
    }

    #[test]
    fn blocks_of_another_length_or_shard_do_not_fit() {
        let dense = dense();
        assert!(dense.fits(&[0, 2], &raw(0.0, 13)));
        assert!(!dense.fits(&[0, 2], &raw(0.0, 16)));
        assert!(!dense.fits(&[3], &[]), "past the end");
        let elsewhere = Dense { place: Place { shard: ShardId(9), ..dense.place }, ..dense };
        assert!(!elsewhere.fits(&[0], &raw(0.0, 8)));
        assert!(!elsewhere.initialized(&[0]));
    }
}
