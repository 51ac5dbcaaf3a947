//! The optimizer state that comes with a pull, with which a worker replays its own
//! later pushes (docs/internals/protocol.md 2.16).

use std::collections::BTreeMap;
use std::ops::Range;

use downpour_core::id::{ShardId, VariableId};
use downpour_core::model::optimizer::OptimizerSpec;
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use downpour_proto::tensor::get_floats;

/// The optimizer state that a pull asks for, and receives.
#[derive(Debug, Default)]
pub struct OptimizerState {
    /// The wanted variables. The keys of tables must be in their [`crate::Arrangement`].
    pub variables: BTreeMap<VariableId, VariableState>,
    /// True if a server has declined, so that some of the state is missing.
    pub is_incomplete: bool,
}

impl OptimizerState {
    /// Returns true if the pull asks for a dense variable's slots, and not only for its steps.
    #[must_use]
    pub fn wants_slots(&self, variable: VariableId) -> bool {
        self.variables.get(&variable).is_some_and(|state| state.offsets.len() > 1)
    }
}

/// The state of some *entries* of a variable: rows in the order of the pull, or dense blocks.
#[derive(Debug)]
pub struct VariableState {
    /// The start of each entry's state in `floats`, and the end of the last.
    offsets: Vec<usize>,
    floats: Vec<f32>,
    /// Whether the entries have a state at all.
    has_slots: bool,
    /// The pieces in which the entries were read, in any order.
    pub pieces: Vec<StatePiece>,
}

/// Consecutive entries whose weights and state include the same pushes of the session.
#[derive(Clone, Debug)]
pub struct StatePiece {
    /// The shard that holds the entries.
    pub shard: ShardId,
    /// The indices of the entries.
    pub entries: Range<usize>,
    /// The sequence number of the last of those pushes. See [`crate::PushSequences`].
    pub sequence: u64,
    /// The number of updates that the shard had applied to the variable.
    pub steps: u64,
}

impl VariableState {
    /// Asks for the state of the rows of `dim` floats for which `wanted` is true.
    #[must_use]
    pub fn of_rows(optimizer: &OptimizerSpec, dim: usize, wanted: &[bool]) -> Self {
        let width = optimizer.state_width(dim);
        Self::new(optimizer, wanted.iter().map(|&is_wanted| usize::from(is_wanted) * width))
    }

    /// Asks for the state of all blocks, which have these numbers of floats.
    pub fn of_blocks(optimizer: &OptimizerSpec, lengths: impl Iterator<Item = usize>) -> Self {
        Self::new(optimizer, lengths.map(|length| optimizer.state_width(length)))
    }

    /// Asks only for the [pieces](VariableState::pieces) of a dense variable.
    #[must_use]
    pub fn of_steps(optimizer: &OptimizerSpec) -> Self {
        Self::new(optimizer, std::iter::empty())
    }

    fn new(optimizer: &OptimizerSpec, widths: impl Iterator<Item = usize>) -> Self {
        let mut end = 0;
        let mut offsets = vec![0];
        offsets.extend(widths.map(|width| {
            end += width;
            end
        }));
        let has_slots = !optimizer.slots().is_empty();
        Self { offsets, floats: vec![0.0; end], has_slots, pieces: Vec::new() }
    }

    /// Returns the optimizer slots of an entry, or `None` if they were not asked for.
    #[inline]
    pub fn slots(&mut self, entry: usize) -> Option<&mut [f32]> {
        let range = *self.offsets.get(entry)?..*self.offsets.get(entry + 1)?;
        (!range.is_empty() || !self.has_slots).then(|| &mut self.floats[range])
    }

    /// Returns 1 for each of `entries` that is wanted, and 0 for the others.
    pub(super) fn marks(&self, entries: Range<usize>) -> impl Iterator<Item = u8> {
        let offsets = self.offsets.get(entries.start..=entries.end).unwrap_or_default();
        offsets.windows(2).map(|pair| u8::from(pair[0] < pair[1]))
    }

    /// Takes the state of `piece` from the front of `bytes`. Returns `None` if they are too few.
    pub(super) fn receive(&mut self, piece: StatePiece, bytes: &mut &[u8]) -> Option<()> {
        let offset = |entry| self.offsets.get(entry).copied().unwrap_or(self.floats.len());
        let range = offset(piece.entries.start)..offset(piece.entries.end);
        let own = bytes.split_off(..range.len() * FLOAT_BYTES)?;
        get_floats("state", own, &mut self.floats[range]).ok()?;
        self.pieces.push(piece);
        Some(())
    }
}
