//! The shard layout of dense variables, and the client's cache of their values.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use downpour_core::cluster::view::JobView;
use downpour_core::id::{Lsn, ShardId, VariableId};
use downpour_core::model::encoding::Encoding;
use downpour_core::model::spec::{Shape, Variable};
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use downpour_proto::tensor::get_values;
use downpour_proto::v1;
use parking_lot::Mutex;

use crate::{Error, JobState};

/// The assignment of a dense variable's blocks to shards.
#[derive(Debug)]
pub(crate) struct DenseLayout {
    pub(crate) variable: VariableId,
    pub(crate) floats: usize,
    block_floats: usize,
    /// Each shard that holds blocks, with its block ids in ascending order. Sorted by shard.
    pub(crate) shards: Vec<(ShardId, Vec<u32>)>,
}

impl DenseLayout {
    /// Computes the layout of a dense variable. Returns `None` for a table.
    pub(crate) fn new(variable: &Variable, shards: u32) -> Option<Self> {
        let Shape::Dense(dense) = &variable.spec.shape else { return None };
        let router = variable.spec.router(shards);
        let mut by_shard = vec![Vec::new(); shards as usize];
        for block in 0..dense.blocks() {
            by_shard[router.shard_of(block.into()).0 as usize].push(block);
        }
        let shards = (0..).map(ShardId).zip(by_shard).filter(|(_, blocks)| !blocks.is_empty());
        Some(DenseLayout {
            variable: variable.id,
            floats: dense.floats() as usize,
            block_floats: dense.block_floats as usize,
            shards: shards.collect(),
        })
    }

    /// Returns the blocks on `shard` in ascending order.
    pub(crate) fn blocks_on(&self, shard: ShardId) -> &[u32] {
        let at = self.shards.binary_search_by_key(&shard, |(shard, _)| *shard);
        at.map_or(&[], |at| &self.shards[at].1)
    }

    /// Returns the range of `block` in the flattened tensor.
    pub(crate) fn range(&self, block: u32) -> Range<usize> {
        let start = block as usize * self.block_floats;
        start..(start + self.block_floats).min(self.floats)
    }

    /// Greedily groups each shard's blocks into pieces of at most `bytes_max` bytes. A larger block
    /// forms its own piece. The first block of a piece never fits into the shard's previous piece.
    fn pieces(&self, bytes_max: usize) -> Vec<Piece> {
        let mut pieces: Vec<Piece> = Vec::new();
        for (shard_index, (_, blocks)) in self.shards.iter().enumerate() {
            let mut spare = 0;
            for (at, &block) in blocks.iter().enumerate() {
                let bytes = self.range(block).len() * FLOAT_BYTES;
                match pieces.last_mut().filter(|_| at > 0 && bytes <= spare) {
                    Some(piece) => {
                        (piece.block_range.end, piece.uninitialized) =
                            (at + 1, piece.uninitialized + 1);
                        spare -= bytes;
                    }
                    None => {
                        let own = at..at + 1;
                        pieces.push(Piece {
                            shard_index,
                            block_range: own,
                            have: Lsn::ZERO,
                            uninitialized: 1,
                        });
                        spare = bytes_max.saturating_sub(bytes);
                    }
                }
            }
        }
        pieces
    }

    /// Returns the total size of `blocks` on the network, unless they have uneven groups.
    pub(crate) fn bytes_of(&self, blocks: &[u32], encoding: Encoding) -> usize {
        blocks.iter().map(|&block| encoding.row_bytes(self.range(block).len())).sum()
    }
}

/// The layouts of a job's dense variables for each number of shards, computed lazily.
#[derive(Debug, Default)]
pub(crate) struct Layouts(Mutex<BTreeMap<(VariableId, u32), Arc<DenseLayout>>>);

impl Layouts {
    pub(crate) fn get(&self, view: &JobView, id: VariableId) -> Result<Arc<DenseLayout>, Error> {
        if let Some(layout) = self.0.lock().get(&(id, view.spec.shards)) {
            return Ok(layout.clone());
        }
        let variable =
            view.variable(id).ok_or_else(|| Error::unknown_variable(&view.spec.name, id))?;
        let layout = DenseLayout::new(variable, view.spec.shards).ok_or_else(|| {
            let problem = format!("{:?} is a table, not a dense variable", variable.spec.name);
            Error::invalid("variable", problem)
        })?;
        let layout = Arc::new(layout);
        self.0.lock().insert((id, view.spec.shards), layout.clone());
        Ok(layout)
    }
}

/// The values of dense variables as of the last pull. Keep the cache between pulls, so that shards
/// send only the blocks that changed. Created by [`crate::Session::dense_cache`].
#[derive(Clone, Debug)]
pub struct DenseCache {
    pub(crate) tensors: Vec<CachedTensor>,
    /// A state with the shards that the pieces are for. `None` stands for the job's first ones.
    state: Option<Arc<JobState>>,
}

#[derive(Clone, Debug)]
pub(crate) struct CachedTensor {
    pub(crate) layout: Arc<DenseLayout>,
    pub(crate) values: Vec<f32>,
    /// The encoding of the current or latest pull.
    pub(crate) encoding: Encoding,
    /// Whether that pull asked for the latest weights.
    is_latest: bool,
    pub(crate) pieces: Vec<Piece>,
}

/// Blocks of one shard that are pulled together. A piece is limited to one message, so that its
/// bytes are still in the CPU cache when they are copied out.
#[derive(Clone, Debug)]
pub(crate) struct Piece {
    /// The shard's index in `layout.shards`.
    shard_index: usize,
    /// A non-empty range of indices into the shard's block list.
    block_range: Range<usize>,
    /// The cached values reflect every record up to this LSN.
    pub(crate) have: Lsn,
    /// The number of blocks that were uninitialized as of `have`.
    uninitialized: u32,
}

impl DenseCache {
    /// Creates a cache for pulls whose messages hold `message_bytes` bytes.
    pub(crate) fn new(mut layouts: Vec<Arc<DenseLayout>>, message_bytes: usize) -> Self {
        layouts.sort_unstable_by_key(|layout| layout.variable);
        layouts.dedup_by_key(|layout| layout.variable);
        let tensors = layouts.into_iter().map(|layout| CachedTensor {
            values: vec![0.0; layout.floats],
            encoding: Encoding::Exact,
            is_latest: false,
            pieces: layout.pieces(message_bytes),
            layout,
        });
        DenseCache { tensors: tensors.collect(), state: None }
    }

    /// Makes the next pull read all blocks from the shards of `state`, if those are new.
    pub(crate) fn follow_reshard(&mut self, state: &Arc<JobState>, message_bytes: usize) {
        let view = &state.view;
        let is_known = |known: &Arc<JobState>| known.view.has_same_shards(view);
        if !view.is_resharded() || self.state.as_ref().is_some_and(is_known) {
            return;
        }
        self.state = Some(Arc::clone(state));
        for tensor in &mut self.tensors {
            let variable = view.variable(tensor.layout.variable);
            if let Some(layout) = variable.and_then(|one| DenseLayout::new(one, view.spec.shards)) {
                tensor.pieces = layout.pieces(message_bytes);
                tensor.layout = Arc::new(layout);
            }
        }
    }

    /// Returns the ids of the cached variables in ascending order.
    pub fn variables(&self) -> impl Iterator<Item = VariableId> + '_ {
        self.tensors.iter().map(|tensor| tensor.layout.variable)
    }

    /// Returns the entire tensor in row-major order, or `None` if the variable is not in this
    /// cache. The values are zero before the first pull.
    #[must_use]
    pub fn values(&self, variable: VariableId) -> Option<&[f32]> {
        Some(&self.tensor(variable)?.values)
    }

    /// Returns the number of blocks that have no initial values yet. The tensor is valid only once
    /// this is 0.
    #[must_use]
    pub fn uninitialized(&self, variable: VariableId) -> Option<u64> {
        let pieces = &self.tensor(variable)?.pieces;
        Some(pieces.iter().map(|piece| u64::from(piece.uninitialized)).sum())
    }

    fn tensor(&self, variable: VariableId) -> Option<&CachedTensor> {
        let at = self.tensors.binary_search_by_key(&variable, |tensor| tensor.layout.variable);
        at.ok().map(|at| &self.tensors[at])
    }
}

impl CachedTensor {
    /// Prepares a pull, which must not keep the blocks of another kind of pull.
    pub(crate) fn prepare(&mut self, encoding: Encoding, is_latest: bool) {
        if (self.encoding, self.is_latest) != (encoding, is_latest) {
            self.encoding = encoding;
            self.is_latest = is_latest;
            self.pieces.iter_mut().for_each(|piece| piece.have = Lsn::ZERO);
        }
    }

    /// Returns the shard and the blocks of a piece.
    pub(crate) fn blocks(&self, piece: &Piece) -> (ShardId, &[u32]) {
        let (shard, blocks) = &self.layout.shards[piece.shard_index];
        (*shard, &blocks[piece.block_range.clone()])
    }

    /// Copies the pulled blocks of piece `at` into the cache.
    ///
    /// # Errors
    /// Fails, leaving the cache unchanged, if the response is invalid.
    pub(crate) fn update(
        &mut self,
        at: usize,
        lsn: Lsn,
        pulled: &v1::PulledDense,
    ) -> Result<(), String> {
        let (shard, own) = self.blocks(&self.pieces[at]);
        let blocks = &pulled.blocks;
        let ascending = blocks.windows(2).all(|pair| pair[0] < pair[1]);
        if !ascending || !blocks.iter().all(|block| own.binary_search(block).is_ok()) {
            return Err(format!(
                "shard {shard} returned blocks that are out of order or were not requested"
            ));
        }
        let values = pulled.values.clone().into_contiguous();
        let wrong_length = || format!("{} bytes for {} blocks", values.len(), blocks.len());
        let end = blocks.iter().try_fold(0, |start: usize, &block| {
            let floats = self.layout.range(block).len();
            Some(start + self.encoding.encoded_len(&values[start..], floats, 1)?)
        });
        if end != Some(values.len()) {
            return Err(wrong_length());
        }
        if pulled.uninitialized as usize > own.len() {
            return Err("more uninitialized blocks than were requested".into());
        }
        let mut read = 0;
        for &block in blocks {
            let target = &mut self.values[self.layout.range(block)];
            read += get_values(&values[read..], self.encoding, target.len(), target)
                .ok_or_else(wrong_length)?;
        }
        let piece = &mut self.pieces[at];
        (piece.have, piece.uninitialized) = (lsn, pulled.uninitialized);
        Ok(())
    }
}
