//! The blocks of one dense variable on one shard.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use downpour_core::id::{Lsn, ShardId};
use downpour_core::model::encoding::Encoding;
use downpour_core::model::optimizer::{OptimizerSpec, StepScalars};
use downpour_core::model::spec::DenseSpec;
use downpour_core::model::tensor_bytes::{FLOAT_BYTES, floats};
use downpour_core::routing::Router;
use downpour_core::simd::instruction_set::InstructionSet;
use downpour_proto::frame::vectored::OWN_BUFFER_BYTES;
use downpour_proto::tensor::{Keys, put_floats, put_values};
use downpour_proto::v1;

use crate::storage::averaging::{Averager, Lead, Leads};
use crate::storage::snapshot::{SnapshotId, SnapshotRange};

/// Maximum number of blocks that one snapshot read scans.
const BLOCKS_SCAN_MAX: usize = 1 << 12;

/// The blocks of one dense variable on one shard. A block exists once its initial values arrive,
/// and later initial values are ignored. Until then, gradients for the block are rejected.
#[derive(Debug)]
pub(crate) struct Dense {
    spec: DenseSpec,
    optimizer: OptimizerSpec,
    partition: Partition,
    /// Number of blocks that belong to this shard. It is counted on first use, because a definition
    /// of a few bytes can declare millions of blocks.
    owned: OnceCell<usize>,
    blocks: BTreeMap<u32, Block>,
    snapshots: Vec<BlockSnapshot>,
}

/// The per-variable state of an open snapshot.
#[derive(Debug)]
struct BlockSnapshot {
    range: SnapshotRange,
    /// The block at which the cursor resumes, or `None` at the end.
    next: Option<u32>,
    saved: BTreeMap<u32, Block>,
}

impl BlockSnapshot {
    /// Saves a block that is about to change, if the snapshot has yet to read it.
    fn before_write(&mut self, number: u32, block: &Block) {
        if self.next.is_some_and(|next| number >= next) && self.range.contains(block.lsn) {
            self.saved.insert(number, block.clone());
        }
    }
}

/// A range that covers all blocks.
#[cfg(test)]
pub(crate) const ALL_BLOCKS: Range<u32> = 0..u32::MAX;

/// Output buffers for the blocks of one snapshot chunk.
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

/// Determines which keys or blocks of a variable belong to a shard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Partition {
    pub(crate) shard: ShardId,
    pub(crate) router: Router,
}

impl Partition {
    pub(crate) fn contains(self, number: u64) -> bool {
        self.router.shard_of(number) == self.shard
    }

    pub(crate) fn contains_all(self, keys: Keys<'_>) -> bool {
        self.router.all_on(self.shard, keys.as_bytes())
    }
}

#[derive(Clone, Debug)]
struct Block {
    lsn: Lsn,
    /// Shared with in-flight responses and snapshots. A push copies the weights first if they are
    /// shared.
    weights: Weights,
    /// The optimizer slots. They are stored separately so that an unread response pins no more
    /// memory than its own size.
    slots: Box<[f32]>,
}

impl Block {
    fn new(lsn: Lsn, raw_weights: &[u8], slots: Box<[f32]>) -> Self {
        Block { lsn, weights: Weights(Arc::new(floats(raw_weights).collect())), slots }
    }

    /// Returns the total number of floats in the weights and slots.
    fn len(&self) -> usize {
        self.weights.0.len() + self.slots.len()
    }
}

/// Not `Arc<[f32]>`, whose reference counts would push a power-of-two allocation into the next size
/// class.
#[derive(Clone, Debug)]
struct Weights(Arc<Vec<f32>>);

/// Exposes the weights in native byte order.
impl AsRef<[u8]> for Weights {
    fn as_ref(&self) -> &[u8] {
        bytemuck::cast_slice(&self.0)
    }
}

impl Dense {
    pub(crate) fn new(spec: DenseSpec, optimizer: OptimizerSpec, partition: Partition) -> Self {
        let owned = OnceCell::new();
        Dense { spec, optimizer, partition, owned, blocks: BTreeMap::new(), snapshots: Vec::new() }
    }

    /// Replaces the optimizer, like [`Table::configure`](super::table::Table::configure).
    pub(crate) fn set_optimizer(&mut self, optimizer: OptimizerSpec, reset_at: Option<Lsn>) {
        self.optimizer = optimizer;
        let Some(lsn) = reset_at else { return };
        for block in self.blocks.values_mut() {
            let mut slots = vec![0.0; optimizer.state_width(block.weights.0.len())];
            optimizer.init_state(&mut slots);
            (block.slots, block.lsn) = (slots.into(), lsn);
        }
    }

    /// Returns the total size of the blocks, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.blocks.values().map(|block| (block.len() * FLOAT_BYTES) as u64).sum()
    }

    /// Returns how many of this shard's blocks in `range` have no values yet.
    fn uninitialized(&self, range: &Range<u32>) -> u32 {
        let owned = |range: &Range<u32>| {
            let blocks = range.start..range.end.min(self.spec.blocks());
            blocks.filter(|&block| self.partition.contains(block.into())).count()
        };
        if self.blocks.len() == *self.owned.get_or_init(|| owned(&(0..u32::MAX))) {
            return 0;
        }
        (owned(range) - self.blocks.range(range.clone()).count()) as u32
    }

    /// Returns true if all of `numbers` (ascending) belong to this shard and `values` has the
    /// matching length.
    pub(crate) fn fits(&self, numbers: &[u32], values: &[u8], encoding: Encoding) -> bool {
        let is_local = |number: &u32| {
            *number < self.spec.blocks() && self.partition.contains((*number).into())
        };
        let sizes = numbers.iter().map(|&number| encoding.row_bytes(self.spec.block_len(number)));
        numbers.iter().all(is_local) && sizes.sum::<usize>() == values.len()
    }

    /// Returns true if `values`, which [fit](Dense::fits), are all finite.
    pub(crate) fn is_finite(&self, numbers: &[u32], mut values: &[u8], encoding: Encoding) -> bool {
        numbers.iter().map(|&number| self.spec.block_len(number)).all(|len| {
            let block = values.split_off(..encoding.row_bytes(len));
            block.is_some_and(|block| encoding.is_finite(block, len))
        })
    }

    /// Returns the size of a block's weights, in bytes.
    pub(crate) fn block_bytes(&self, number: u32) -> usize {
        self.spec.block_len(number) * FLOAT_BYTES
    }

    /// Returns true if all blocks in `numbers` have values.
    pub(crate) fn initialized(&self, numbers: &[u32]) -> bool {
        numbers.iter().all(|number| self.blocks.contains_key(number))
    }

    /// Stores initial values for the blocks that have none.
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

    /// Returns the size in bytes of an assignment to the blocks `numbers`, or `None` if the
    /// variable has no such blocks.
    pub(crate) fn assigned_bytes(&self, numbers: Keys<'_>, has_state: bool) -> Option<usize> {
        let bytes = |number| {
            let number = u32::try_from(number).ok().filter(|&one| one < self.spec.blocks())?;
            Some(if has_state {
                self.stored_len(number) * FLOAT_BYTES
            } else {
                self.block_bytes(number)
            })
        };
        numbers.iter().map(bytes).sum()
    }

    /// Overwrites or creates blocks. Their optimizer state is reset unless `values` includes it.
    pub(crate) fn assign(
        &mut self,
        numbers: Keys<'_>,
        has_state: bool,
        mut values: &[u8],
        lsn: Lsn,
    ) {
        for number in numbers.iter().map(|number| number as u32) {
            let mut slots = vec![0.0; self.optimizer.state_width(self.spec.block_len(number))];
            self.optimizer.init_state(&mut slots);
            let (weights, rest) = values.split_at(self.block_bytes(number));
            let (state, rest) =
                rest.split_at(if has_state { slots.len() * FLOAT_BYTES } else { 0 });
            slots.iter_mut().zip(floats(state)).for_each(|(old, new)| *old = new);
            values = rest;
            if let Some(old) = self.blocks.insert(number, Block::new(lsn, weights, slots.into())) {
                self.snapshots.iter_mut().for_each(|snapshot| snapshot.before_write(number, &old));
            }
        }
    }

    /// Returns the numbers and floats of about `bytes` bytes of blocks from `cursor` on, and the
    /// number of the next block.
    pub(crate) fn scan(&self, cursor: u32, bytes: usize) -> (Vec<u64>, BytesMut, Option<u32>) {
        let mut out = BlocksOut::default();
        let mut blocks = self.blocks.range(cursor..);
        while out.floats.len() < bytes
            && let Some((&number, block)) = blocks.next()
        {
            out.put(number, block);
        }
        let next = blocks.next().map(|(&number, _)| number);
        (out.numbers.into_iter().map(u64::from).collect(), out.floats, next)
    }

    /// Applies gradients. Returns the number of elements skipped because they would not be finite.
    pub(crate) fn push(
        &mut self,
        numbers: &[u32],
        mut gradients: &[u8],
        encoding: Encoding,
        scalars: &StepScalars,
        mut averager: Option<Averager<'_>>,
        lsn: Lsn,
    ) -> u64 {
        let update = self.optimizer.dense_update(scalars);
        let mut skipped = 0;
        let mut buffer = Vec::new();
        for number in numbers {
            let len = self.spec.block_len(*number);
            let (gradient, rest) = gradients.split_at(encoding.row_bytes(len));
            let gradient = encoding.decoded(gradient, len, &mut buffer);
            gradients = rest;
            let Some(block) = self.blocks.get_mut(number) else { continue };
            self.snapshots.iter_mut().for_each(|snapshot| snapshot.before_write(*number, block));
            let weights: &mut Vec<f32> = Arc::make_mut(&mut block.weights.0);
            let mut step = |weights: &mut [f32]| update.apply(weights, &mut block.slots, gradient);
            skipped += u64::from(match &mut averager {
                Some(averager) => InstructionSet::best().run(
                    #[inline(always)]
                    || averager.apply((*number).into(), weights, u64::MAX, step),
                ),
                None => step(weights),
            });
            block.lsn = lsn;
        }
        skipped
    }

    /// Stores the latest weights of a block that is no longer averaged.
    pub(crate) fn settle(&mut self, number: u32, lead: &Lead, lsn: Lsn) {
        if let Some(block) = self.blocks.get_mut(&number) {
            self.snapshots.iter_mut().for_each(|snapshot| snapshot.before_write(number, block));
            lead.add_to(Arc::make_mut(&mut block.weights.0).as_mut_slice());
            block.lsn = lsn;
        }
    }

    /// Returns the total weight bytes and the number of blocks in `range` that are newer than
    /// `have`.
    pub(crate) fn newer_size(
        &self,
        have: Lsn,
        range: &Range<u32>,
        encoding: Encoding,
    ) -> (usize, usize) {
        self.newer(have, range).fold((0, 0), |(bytes, blocks), (number, _)| {
            (bytes + encoding.row_bytes(self.spec.block_len(number)), blocks + 1)
        })
    }

    /// Returns the weights of the blocks in `range` that are newer than `have`, plus their `leads`.
    /// Large blocks are shared instead of copied.
    pub(crate) fn pull(
        &self,
        have: Lsn,
        range: &Range<u32>,
        encoding: Encoding,
        leads: Option<&Leads>,
    ) -> v1::PulledDense {
        let newer = || self.newer(have, range);
        let is_as_stored =
            cfg!(target_endian = "little") && !encoding.is_compressed() && leads.is_none();
        let values = if is_as_stored && self.block_bytes(0) >= OWN_BUFFER_BYTES {
            newer().map(|(_, block)| Bytes::from_owner(block.weights.clone())).collect()
        } else {
            let (bytes, _) = self.newer_size(have, range, encoding);
            // The encoder needs room for uneven groups while it writes a block.
            let floats = self.spec.block_len(0);
            let spare = encoding.row_bytes_max(floats) - encoding.row_bytes(floats);
            let mut out = BytesMut::with_capacity(bytes + spare.min(bytes));
            let mut latest = Vec::new();
            for (number, block) in newer() {
                let mut weights = &block.weights.0[..];
                if let Some(lead) = leads.and_then(|leads| leads.get(number.into())) {
                    InstructionSet::best().run(
                        #[inline(always)]
                        || lead.write_latest(weights, &mut latest),
                    );
                    weights = &latest;
                }
                put_values(&mut out, encoding, weights, weights.len());
            }
            out.freeze().into()
        };
        let blocks = newer().map(|(number, _)| number).collect();
        v1::PulledDense { blocks, values, uninitialized: self.uninitialized(range) }
    }

    /// Returns the optimizer slots of the blocks in `range`.
    pub(crate) fn slots(&self, range: Range<u32>) -> impl Iterator<Item = &[f32]> {
        self.blocks.range(range).map(|(_, block)| &*block.slots)
    }

    fn newer(&self, have: Lsn, range: &Range<u32>) -> impl Iterator<Item = (u32, &Block)> {
        let blocks = self.blocks.range(range.clone());
        blocks.filter(move |(_, block)| block.lsn > have).map(|(n, block)| (*n, block))
    }

    /// Returns the number of floats in a block, including its optimizer slots.
    fn stored_len(&self, number: u32) -> usize {
        let len = self.spec.block_len(number);
        len + self.optimizer.state_width(len)
    }

    /// Restores a block from a snapshot and returns the rest of `raw`. Returns `None` if the block
    /// belongs to another shard, `raw` is too short, or the existing block is newer than `base`.
    pub(crate) fn restore<'a>(
        &mut self,
        number: u32,
        lsn: Lsn,
        raw: &'a [u8],
        base: Lsn,
    ) -> Option<&'a [u8]> {
        let is_local = number < self.spec.blocks() && self.partition.contains(number.into());
        if !is_local || self.blocks.get(&number).is_some_and(|block| block.lsn > base) {
            return None;
        }
        let (raw, rest) = raw.split_at_checked(self.stored_len(number) * FLOAT_BYTES)?;
        let (weights, slots) = raw.split_at(self.block_bytes(number));
        self.blocks.insert(number, Block::new(lsn, weights, floats(slots).collect()));
        Some(rest)
    }

    pub(crate) fn open_snapshot(&mut self, range: SnapshotRange) {
        self.snapshots.push(BlockSnapshot { range, next: Some(0), saved: BTreeMap::new() });
    }

    pub(crate) fn close_snapshot(&mut self, id: SnapshotId) {
        self.snapshots.retain(|snapshot| snapshot.range.id != id);
    }

    pub(crate) fn saved_bytes(&self, id: SnapshotId) -> usize {
        let bytes = |block: &Block| block.len() * FLOAT_BYTES;
        let snapshot = self.snapshots.iter().find(|snapshot| snapshot.range.id == id);
        snapshot.map_or(0, |snapshot| snapshot.saved.values().map(bytes).sum())
    }

    /// Returns the number of blocks and weights in a snapshot that has not been read yet.
    pub(crate) fn count_snapshot(&self, id: SnapshotId) -> (u64, u64) {
        let Some(snapshot) = self.snapshots.iter().find(|snapshot| snapshot.range.id == id) else {
            return (0, 0);
        };
        let unchanged = self.blocks.values().filter(|block| snapshot.range.contains(block.lsn));
        let lengths = unchanged.chain(snapshot.saved.values()).map(|block| block.weights.0.len());
        lengths.fold((0, 0), |(blocks, weights), length| (blocks + 1, weights + length as u64))
    }

    /// Returns the next blocks of a snapshot, starting with saved ones, and whether they are the
    /// last.
    pub(crate) fn read_snapshot(&mut self, id: SnapshotId, bytes_max: usize) -> (BlocksOut, bool) {
        let mut out = BlocksOut::default();
        let Some(snapshot) = self.snapshots.iter_mut().find(|snapshot| snapshot.range.id == id)
        else {
            return (out, true);
        };
        while out.floats.len() < bytes_max
            && let Some((number, block)) = snapshot.saved.pop_first()
        {
            out.put(number, &block);
        }
        let Some(next) = snapshot.next else { return (out, snapshot.saved.is_empty()) };
        for (scanned, (&number, block)) in self.blocks.range(next..).enumerate() {
            if scanned == BLOCKS_SCAN_MAX || out.floats.len() >= bytes_max {
                snapshot.next = Some(number);
                return (out, false);
            }
            if snapshot.range.contains(block.lsn) {
                out.put(number, block);
            }
        }
        snapshot.next = None;
        (out, snapshot.saved.is_empty())
    }

    /// Returns the variable's number of blocks across all shards.
    pub(crate) fn count(&self) -> u32 {
        self.spec.blocks()
    }

    /// Writes the canonical encoding to `sink`: the number, LSN and floats of each block, in
    /// ascending order.
    pub(crate) fn encode(&self, sink: &mut impl FnMut(u64)) {
        sink(self.blocks.len() as u64);
        self.sample(0, usize::MAX, sink);
    }

    /// Like `encode`, but for about `floats` floats, starting at block `first` and wrapping around.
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
    use downpour_core::model::optimizer::{Adagrad, Sgd};

    use super::*;

    /// Returns a tensor of 21 floats in blocks of 8, on a single shard.
    fn dense() -> Dense {
        let spec = DenseSpec { shape: vec![3, 7], block_floats: 8, striped: false };
        let optimizer = OptimizerSpec::Sgd(Sgd { learning_rate: 1.0 });
        Dense::new(
            spec,
            optimizer,
            Partition { shard: ShardId(0), router: Router { shards: 1, salt: 3, striped: false } },
        )
    }

    fn raw(value: f32, count: usize) -> Vec<u8> {
        (0..count).flat_map(|_| value.to_le_bytes()).collect()
    }

    fn pulled(dense: &Dense, have: u64, range: Range<u32>) -> (Vec<u32>, Vec<f32>) {
        let v1::PulledDense { blocks, values, .. } =
            dense.pull(Lsn(have), &range, Encoding::Exact, None);
        let out = values.into_contiguous();
        assert_eq!((out.len(), blocks.len()), dense.newer_size(Lsn(have), &range, Encoding::Exact));
        (blocks, floats(&out).collect())
    }

    #[test]
    fn first_initial_values_win() {
        let mut dense = dense();
        assert_eq!(dense.uninitialized(&ALL_BLOCKS), 3);
        dense.put(&[1], &raw(4.0, 8), Lsn(1));
        dense.put(&[1, 2], &raw(7.0, 13), Lsn(2));
        let without = [ALL_BLOCKS, 0..1, 1..3].map(|range| dense.uninitialized(&range));
        assert_eq!(without, [1, 1, 0]);
        let expected = [vec![4.0; 8], vec![7.0; 5]].concat();
        assert_eq!(pulled(&dense, 0, ALL_BLOCKS), (vec![1, 2], expected));
    }

    #[test]
    fn blocks_are_counted_only_when_they_are_pulled() {
        let mut dense = dense();
        dense.partition.router.shards = 2;
        dense.spec = DenseSpec { shape: vec![100], block_floats: 1, striped: false };
        let owned = Vec::from_iter((0..100).filter(|&at| dense.partition.contains(at.into())));
        dense.put(&owned[1..], &raw(1.0, owned.len() - 1), Lsn(1));
        assert_eq!(dense.owned.get(), None);
        assert_eq!([ALL_BLOCKS, 200..300].map(|range| dense.uninitialized(&range)), [1, 0]);
        dense.put(&owned[..1], &raw(1.0, 1), Lsn(2));
        assert_eq!(dense.uninitialized(&ALL_BLOCKS), 0);
    }

    #[test]
    fn pull_returns_only_newer_blocks() {
        let mut dense = dense();
        dense.put(&[0, 1, 2], &raw(1.0, 21), Lsn(1));
        let scalars =
            StepScalars { learning_rate: 1.0, beta1_power: 0.0, beta2_power: 0.0, missed_steps: 0 };
        assert_eq!(dense.push(&[2], &raw(0.25, 5), Encoding::Exact, &scalars, None, Lsn(2)), 0);
        assert_eq!(pulled(&dense, 1, ALL_BLOCKS), (vec![2], vec![0.75; 5]));
        assert_eq!(pulled(&dense, 2, ALL_BLOCKS), (vec![], vec![]));
        assert_eq!(pulled(&dense, 1, 0..2), (vec![], vec![]));
        assert_eq!(pulled(&dense, 0, 1..2), (vec![1], vec![1.0; 8]));
    }

    #[test]
    fn large_pull_is_zero_copy_and_unaffected_by_later_pushes() {
        let spec = DenseSpec { shape: vec![1500], block_floats: 1024, striped: false };
        let adagrad = Adagrad { learning_rate: 1.0, epsilon: 1e-10, initial_accumulator: 0.0 };
        let optimizer = OptimizerSpec::Adagrad(adagrad);
        let mut dense = Dense::new(spec, optimizer, dense().partition);
        dense.put(&[0, 1], &raw(3.0, 1500), Lsn(1));
        let response = dense.pull(Lsn::ZERO, &ALL_BLOCKS, Encoding::Exact, None).values;
        let blocks = dense.blocks.values().map(|block| block.weights.as_ref().as_ptr());
        assert!(response.pieces().map(|chunk| chunk.as_ptr()).eq(blocks));
        dense.push(
            &[0, 1],
            &raw(1.0, 1500),
            Encoding::Exact,
            &optimizer.scalars(1, 1),
            None,
            Lsn(2),
        );
        assert_eq!(response.into_contiguous(), raw(3.0, 1500));
        assert_eq!(pulled(&dense, 1, ALL_BLOCKS), (vec![0, 1], vec![2.0; 1500]));
    }

    #[test]
    fn blocks_of_another_length_or_shard_do_not_fit() {
        let dense = dense();
        assert!(dense.fits(&[0, 2], &raw(0.0, 13), Encoding::Exact));
        assert!(!dense.fits(&[0, 2], &raw(0.0, 16), Encoding::Exact));
        assert!(!dense.fits(&[3], &[], Encoding::Exact), "past the end");
        let elsewhere =
            Dense { partition: Partition { shard: ShardId(9), ..dense.partition }, ..dense };
        assert!(!elsewhere.fits(&[0], &raw(0.0, 8), Encoding::Exact));
        assert!(!elsewhere.initialized(&[0]));
    }
}
