//! Applies the worker's latest pushes to parameters that were pulled before them
//! (docs/internals/protocol.md 2.16). Does no I/O.
//!
//! The keys of the steps in flight are known when a pull starts, so the pull asks for the optimizer
//! state of the rows that those steps will change, and of the dense weights. Each shard also tells
//! which of the worker's pushes it had applied. The worker applies the others with the servers' own
//! kernels, so that a lone worker sees the same bits as if it had waited.
//!
//! Predictions affect only the values that gradients are computed from. They are never pushed, and
//! each step starts from newly pulled values, so errors do not accumulate.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use downpour_client::{JobState, OptimizerState, PushSequences, StatePiece, VariableState};
use downpour_core::cluster::view::JobView;
use downpour_core::id::VariableId;
use downpour_core::model::optimizer::{PushRate, StepScalars, Update};
use downpour_core::model::spec::{Shape, Variable};
use downpour_core::routing::shards_of;
use downpour_core::simd::prefetch::Prefetcher;

use super::pipeline::Push;
use crate::batch::{PreparedBatch, UniqueKeys};

/// The most batches without a push whose gradients are expected in a later one.
const ACCUMULATED_MAX: u64 = 32;
/// The number of rows by which memory is fetched ahead of its update.
const PREFETCH_ROWS: usize = 12;

/// The progress of a push, written by the pipeline.
#[derive(Debug, Default)]
pub(crate) struct Receipt {
    pub(super) sequences: PushSequences,
    pub(super) acknowledged: OnceLock<Instant>,
}

/// The keys of the batches whose gradients the servers may not have yet, by the batch's number.
#[derive(Default)]
pub(super) struct KeysInFlight(BTreeMap<u64, BatchKeys>);

struct BatchKeys {
    tables: Arc<[UniqueKeys]>,
    /// Whether the step has ended without a push, so that a later one may have its gradients.
    is_skipped: bool,
}

/// What the prediction of a step needs, besides its pulled values.
#[derive(Debug)]
pub(crate) struct Basis {
    pub(super) state: OptimizerState,
    /// The job at the start of the pull.
    pub(super) job: Arc<JobState>,
    earlier: Vec<EarlierBatch>,
}

/// The keys of a batch in flight by table, and those that a later batch shares.
#[derive(Debug)]
struct EarlierBatch {
    keys: Arc<[UniqueKeys]>,
    /// See [`PreparedBatch::common_keys`].
    common: Vec<Vec<(u32, u32)>>,
}

impl KeysInFlight {
    /// Adds a batch that is about to be pulled. Returns what its pull must ask for, or `None` if no
    /// push can come between the pull and the step.
    pub(super) fn add(
        &mut self,
        job: Arc<JobState>,
        number: u64,
        batch: &PreparedBatch,
        dense: &[VariableId],
    ) -> Option<Basis> {
        let is_needed = self.0.values().any(|earlier| !earlier.is_skipped);
        let basis = is_needed.then(|| self.basis(job, batch, dense));
        self.0.insert(number, BatchKeys { tables: batch.keys.clone().into(), is_skipped: false });
        basis
    }

    fn basis(&self, job: Arc<JobState>, batch: &PreparedBatch, dense: &[VariableId]) -> Basis {
        let compare = |BatchKeys { tables, .. }: &BatchKeys| {
            let common = tables.iter().enumerate().map(|(at, keys)| batch.common_keys(at, keys));
            EarlierBatch { keys: tables.clone(), common: common.collect() }
        };
        let earlier = Vec::from_iter(self.0.values().map(compare));
        let view = &job.view;
        let mut state = OptimizerState::default();
        for (at, table) in batch.layout.tables.iter().enumerate() {
            let Some(variable) = trained(view, table.id()) else { continue };
            let mut wanted = vec![false; batch.keys[at].len()];
            for (position, _) in earlier.iter().flat_map(|earlier| &earlier.common[at]) {
                wanted[*position as usize] = true;
            }
            let rows =
                VariableState::of_rows(&variable.spec.optimizer, table.dim() as usize, &wanted);
            state.variables.insert(table.id(), rows);
        }
        for variable in dense.iter().filter_map(|&id| trained(view, id)) {
            let Shape::Dense(shape) = &variable.spec.shape else { continue };
            let lengths = (0..shape.blocks()).map(|block| shape.block_len(block));
            state
                .variables
                .insert(variable.id, VariableState::of_blocks(&variable.spec.optimizer, lengths));
        }
        Basis { state, job, earlier }
    }

    pub(super) fn skip(&mut self, number: u64) {
        self.0.entry(number).and_modify(|batch| batch.is_skipped = true);
        self.0.retain(|&other, batch| !batch.is_skipped || other + ACCUMULATED_MAX > number);
    }

    pub(super) fn acknowledge(&mut self, number: u64) {
        self.0.retain(|&other, batch| other > number || (other < number && !batch.is_skipped));
    }
}

fn trained(view: &JobView, id: VariableId) -> Option<&Variable> {
    view.variable(id).filter(|variable| !variable.spec.optimizer.frozen)
}

/// The pushes that a pull may still have missed, oldest first.
#[derive(Debug, Default)]
pub(crate) struct UpdatePredictor(Vec<Arc<Push>>);

impl UpdatePredictor {
    /// Adds a push that is about to be sent.
    pub(super) fn record(&mut self, push: Arc<Push>) {
        self.0.push(push);
    }

    /// Forgets the pushes that a pull that began at `started` includes, as all later ones do.
    pub(super) fn forget_before(&mut self, started: Instant) {
        self.0.retain(|push| push.receipt.acknowledged.get().is_none_or(|at| *at >= started));
    }

    /// Applies the pushes that the pull of `rows` and `dense` missed. Returns `None`, and leaves
    /// arbitrary values, if that needs state that the pull does not have.
    pub(super) fn predict(
        &self,
        Basis { mut state, job, earlier }: Basis,
        batch: &PreparedBatch,
        rows: &mut [Vec<f32>],
        dense: &mut BTreeMap<VariableId, Vec<f32>>,
    ) -> Option<()> {
        let view = &job.view;
        if state.is_incomplete {
            return None;
        }
        let missed = self.0.iter().map(|push| Missed {
            push,
            sequences: push.receipt.sequences.of_shards(view.spec.shards),
        });
        let missed = Vec::from_iter(missed);
        for (at, (table, values)) in batch.layout.tables.iter().zip(rows).enumerate() {
            let Some(state) = state.variables.get_mut(&table.id()) else { continue };
            state.pieces.sort_unstable_by_key(|piece| piece.entries.start);
            // A push usually has exactly the keys of its batch.
            let common =
                |keys: &[u64]| match earlier.iter().find(|earlier| earlier.keys[at] == keys) {
                    Some(earlier) => earlier.common[at].clone(),
                    None => batch.common_keys(at, keys),
                };
            for push in &missed {
                push.apply_to_rows(view.variable(table.id())?, common, values, state)?;
            }
        }
        for push in &missed {
            for (id, gradient) in &push.push.dense {
                let Some(state) = state.variables.get_mut(id) else { continue };
                push.apply_to_blocks(view.variable(*id)?, gradient, dense.get_mut(id)?, state)?;
            }
        }
        Some(())
    }
}

/// A push that some pieces of a pull may have missed.
struct Missed<'a> {
    push: &'a Push,
    /// Its sequence number on each shard, if it has one yet.
    sequences: Vec<Option<u64>>,
}

impl Missed<'_> {
    fn is_missed_by(&self, piece: &StatePiece) -> bool {
        self.sequences[piece.shard.0 as usize].is_none_or(|sequence| sequence > piece.sequence)
    }

    /// Returns the update that the piece's shard makes of this push, which is its latest step.
    fn update(&self, variable: &Variable, piece: &StatePiece, missed_steps: u32) -> Update {
        let scale = self.push.lr_scales.get(&variable.id).copied().unwrap_or(1.0);
        let rate = PushRate { scale, epoch: self.push.epoch };
        let scalars = variable.scalars(piece.steps, piece.clock.max(self.push.clock), rate);
        variable.spec.optimizer.update(&StepScalars { missed_steps, ..scalars })
    }

    fn apply_to_rows(
        &self,
        variable: &Variable,
        common: impl Fn(&[u64]) -> Vec<(u32, u32)>,
        values: &mut [f32],
        state: &mut VariableState,
    ) -> Option<()> {
        let pushed = self.push.rows.iter().find(|(id, ..)| *id == variable.id);
        let pushed = pushed.filter(|_| state.pieces.iter().any(|piece| self.is_missed_by(piece)));
        let Some((_, keys, gradient)) = pushed else { return Some(()) };
        let Shape::Table(shape) = &variable.spec.shape else { return None };
        let dim = shape.dim as usize;
        let row = |index: u32| index as usize * dim..(index as usize + 1) * dim;
        // A shard counts a step of the table only if the push has a row there.
        let mut is_pushed_to = vec![false; self.sequences.len()];
        for shard in shards_of(keys, variable.spec.routing_salt(), self.sequences.len() as u32) {
            is_pushed_to[shard as usize] = true;
        }
        let mut common = common(keys);
        common.sort_unstable();
        let mut rest = &common[..];
        for at in 0..state.pieces.len() {
            let piece = &mut state.pieces[at];
            let count =
                rest.iter().take_while(|pair| (pair.0 as usize) < piece.entries.end).count();
            let own = rest.split_off(..count)?;
            if !is_pushed_to[piece.shard.0 as usize] || !self.is_missed_by(piece) {
                continue;
            }
            piece.steps += 1;
            let update = self.update(variable, piece, 0);
            let first = common.len() - rest.len() - count;
            let mut later = common.iter().skip(first + PREFETCH_ROWS);
            for &(position, index) in own {
                if let Some(&(position, index)) = later.next() {
                    Prefetcher::best()
                        .range(values.as_ptr().wrapping_add(row(position).start), dim);
                    Prefetcher::best().range(gradient.as_ptr().wrapping_add(row(index).start), dim);
                }
                update.apply(
                    &mut values[row(position)],
                    state.slots(position as usize)?,
                    bytes(gradient, row(index))?,
                );
            }
        }
        Some(())
    }

    fn apply_to_blocks(
        &self,
        variable: &Variable,
        gradient: &[f32],
        values: &mut [f32],
        state: &mut VariableState,
    ) -> Option<()> {
        let Shape::Dense(shape) = &variable.spec.shape else { return None };
        for at in 0..state.pieces.len() {
            let piece = &mut state.pieces[at];
            if !self.is_missed_by(piece) {
                continue;
            }
            piece.steps += 1;
            let update = self.update(variable, piece, self.push.missed_steps);
            for block in piece.entries.clone() {
                let start = block * shape.block_floats as usize;
                let range = start..start + shape.block_len(block as u32);
                update.apply(
                    &mut values[range.clone()],
                    state.slots(block)?,
                    bytes(gradient, range)?,
                );
            }
        }
        Some(())
    }
}

/// Returns a part of a gradient in wire format. A push of the wrong shape reports its own error.
fn bytes(gradient: &[f32], range: Range<usize>) -> Option<&[u8]> {
    gradient.get(range).filter(|_| cfg!(target_endian = "little")).map(bytemuck::cast_slice)
}
