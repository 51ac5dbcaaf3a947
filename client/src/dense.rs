//! Dense variables on the client: which blocks live where, and the values that were pulled so far.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use downpour_core::id::{Lsn, ShardId, VariableId};
use downpour_core::routing::shard_of;
use downpour_core::spec::{Shape, Variable};
use downpour_core::tensor_bytes::FLOAT_BYTES;
use downpour_core::view::JobView;
use downpour_proto::tensor::get_floats;
use downpour_proto::v1;
use parking_lot::Mutex;

use crate::Error;
use crate::encode::unknown;

/// Where the blocks of one dense variable live. Worked out once: a job's shards never change.
#[derive(Debug)]
pub(crate) struct DenseLayout {
    pub(crate) variable: VariableId,
    pub(crate) floats: usize,
    block_floats: usize,
    /// By shard, only those that hold blocks: (shard, its blocks rising).
    pub(crate) shards: Vec<(ShardId, Vec<u32>)>,
}

impl DenseLayout {
    /// `None` for a table.
    pub(crate) fn new(variable: &Variable, shards: u32) -> Option<Self> {
        let Shape::Dense(dense) = &variable.spec.shape else { return None };
        let salt = variable.spec.routing_salt();
        let mut by_shard = vec![Vec::new(); shards as usize];
        for block in 0..dense.blocks() {
            by_shard[shard_of(block.into(), salt, shards).0 as usize].push(block);
        }
        let shards = (0..).map(ShardId).zip(by_shard).filter(|(_, blocks)| !blocks.is_empty());
        Some(DenseLayout {
            variable: variable.id,
            floats: dense.floats() as usize,
            block_floats: dense.block_floats as usize,
            shards: shards.collect(),
        })
    }

    /// Blocks of one shard, rising.
    pub(crate) fn blocks_on(&self, shard: ShardId) -> &[u32] {
        let at = self.shards.binary_search_by_key(&shard, |(shard, _)| *shard);
        at.map_or(&[], |at| &self.shards[at].1)
    }

    /// Where block `block` lies in the flat tensor.
    pub(crate) fn range(&self, block: u32) -> Range<usize> {
        let start = block as usize * self.block_floats;
        start..(start + self.block_floats).min(self.floats)
    }

    /// All blocks in pieces of so many bytes; a block that is larger is one by itself. Of two pieces of a shard that follow each other, the first block of the second had no room in the first.
    fn pieces(&self, bytes_max: usize) -> Vec<Piece> {
        let mut pieces: Vec<Piece> = Vec::new();
        for (home, (_, blocks)) in self.shards.iter().enumerate() {
            let mut room = 0;
            for (at, &block) in blocks.iter().enumerate() {
                let bytes = self.range(block).len() * FLOAT_BYTES;
                match pieces.last_mut().filter(|_| at > 0 && bytes <= room) {
                    Some(piece) => {
                        (piece.own.end, piece.uninitialized) = (at + 1, piece.uninitialized + 1);
                        room -= bytes;
                    }
                    None => {
                        let own = at..at + 1;
                        pieces.push(Piece { home, own, have: Lsn::ZERO, uninitialized: 1 });
                        room = bytes_max.saturating_sub(bytes);
                    }
                }
            }
        }
        pieces
    }

    /// Floats of these blocks.
    pub(crate) fn floats_of(&self, blocks: &[u32]) -> usize {
        blocks.iter().map(|&block| self.range(block).len()).sum()
    }
}

/// The layouts of a job's dense variables, each worked out when it is first needed.
#[derive(Debug, Default)]
pub(crate) struct Layouts(Mutex<BTreeMap<VariableId, Arc<DenseLayout>>>);

impl Layouts {
    pub(crate) fn get(&self, view: &JobView, id: VariableId) -> Result<Arc<DenseLayout>, Error> {
        if let Some(layout) = self.0.lock().get(&id) {
            return Ok(layout.clone());
        }
        let variable = view.variable(id).ok_or_else(|| unknown(id))?;
        let layout = DenseLayout::new(variable, view.spec.shards).ok_or_else(|| {
            let problem = format!("{:?} is a table, not dense", variable.spec.name);
            Error::invalid("variable", problem)
        })?;
        let layout = Arc::new(layout);
        self.0.lock().insert(id, layout.clone());
        Ok(layout)
    }
}

/// Values of dense variables as of the last pull. A pull asks each shard only for blocks that are newer, so keep it between pulls; made by
/// [`crate::Session::dense_cache`].
#[derive(Clone, Debug)]
pub struct DenseCache {
    pub(crate) tensors: Vec<CachedTensor>,
}

#[derive(Clone, Debug)]
pub(crate) struct CachedTensor {
    pub(crate) layout: Arc<DenseLayout>,
    pub(crate) values: Vec<f32>,
    pub(crate) pieces: Vec<Piece>,
}

/// Blocks of one shard that are pulled together: as many as a message has room for, so that its bytes are still in the cache when they are copied on.
#[derive(Clone, Debug)]
pub(crate) struct Piece {
    /// Place in `layout.shards`.
    home: usize,
    /// Which of the shard's blocks; at least one.
    own: Range<usize>,
    /// The values contain every record up to here.
    pub(crate) have: Lsn,
    /// Blocks that were never initialised, as of `have`.
    uninitialized: u32,
}

impl DenseCache {
    /// For pulls with so many bytes in a message.
    pub(crate) fn new(mut layouts: Vec<Arc<DenseLayout>>, message_bytes: usize) -> Self {
        layouts.sort_unstable_by_key(|layout| layout.variable);
        layouts.dedup_by_key(|layout| layout.variable);
        let tensors = layouts.into_iter().map(|layout| CachedTensor {
            values: vec![0.0; layout.floats],
            pieces: layout.pieces(message_bytes),
            layout,
        });
        DenseCache { tensors: tensors.collect() }
    }

    /// The variables, rising.
    pub fn variables(&self) -> impl Iterator<Item = VariableId> + '_ {
        self.tensors.iter().map(|tensor| tensor.layout.variable)
    }

    /// The whole tensor, row-major; zeros before the first pull. `None` for a variable that is not in this cache.
    #[must_use]
    pub fn values(&self, variable: VariableId) -> Option<&[f32]> {
        Some(&self.tensor(variable)?.values)
    }

    /// Blocks that have no first values yet; until it is 0 the tensor is not what its initializer made.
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
    /// Shard and blocks of a piece.
    pub(crate) fn blocks(&self, piece: &Piece) -> (ShardId, &[u32]) {
        let (shard, blocks) = &self.layout.shards[piece.home];
        (*shard, &blocks[piece.own.clone()])
    }

    /// Takes newer blocks of the `at`th piece over.
    ///
    /// # Errors
    /// What is wrong with the answer; nothing was taken over then.
    pub(crate) fn take(
        &mut self,
        at: usize,
        lsn: Lsn,
        pulled: &v1::PulledDense,
    ) -> Result<(), String> {
        let (shard, own) = self.blocks(&self.pieces[at]);
        let blocks = &pulled.blocks;
        let rising = blocks.windows(2).all(|pair| pair[0] < pair[1]);
        if !rising || !blocks.iter().all(|block| own.binary_search(block).is_ok()) {
            return Err(format!("blocks of shard {shard} that do not rise or were not asked for"));
        }
        if pulled.values.len() != self.layout.floats_of(blocks) * FLOAT_BYTES {
            return Err(format!("{} bytes for {} blocks", pulled.values.len(), blocks.len()));
        }
        if pulled.uninitialized as usize > own.len() {
            return Err("more blocks without a value than there are".into());
        }
        let values = pulled.values.clone().into_whole();
        let mut bytes = &values[..];
        for &block in blocks {
            let target = &mut self.values[self.layout.range(block)];
            let (block_bytes, rest) = bytes.split_at(target.len() * FLOAT_BYTES);
            get_floats("dense", block_bytes, target).map_err(|error| error.to_string())?;
            bytes = rest;
        }
        let piece = &mut self.pieces[at];
        (piece.have, piece.uninitialized) = (lsn, pulled.uninitialized);
        Ok(())
    }
}
