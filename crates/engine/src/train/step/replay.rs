//! Applies the worker's latest pushes to parameters that were pulled before them
//! (docs/internals/protocol.md 2.16). Does no I/O.
//!
//! The keys of the steps in flight are known when a pull starts, so the pull asks for the optimizer
//! state of the rows that those steps will change. Each shard also tells which of the worker's
//! pushes it had applied. The worker applies the others with the servers' own kernels, so that it
//! sees the same bits as if it had waited.
//!
//! Every step changes all dense weights, so their state is pulled rarely. In between, the worker
//! keeps a copy up to date, and compares its step counts with those of each pull.
//!
//! Only a lone worker does this, and only if it defers no push. Among several, most of what a pull
//! misses comes from the others.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use downpour_client::{JobState, OptimizerState, PushSequences, StatePiece, VariableState};
use downpour_core::cluster::view::JobView;
use downpour_core::id::VariableId;
use downpour_core::model::encoding::Encoding;
use downpour_core::model::optimizer::{PushRate, StepScalars, Update};
use downpour_core::model::spec::{Shape, Variable};
use downpour_core::routing::shards_of;
use downpour_core::simd::prefetch::Prefetcher;
use downpour_threads::COPYING;

use super::push::Push;
use crate::batch::{BatchKeys, KEY_WORK_BYTES, PreparedBatch};
use crate::train::loops::pipeline::LoadedBatch;

/// The most batches without a push whose gradients are expected in a later one.
const ACCUMULATED_MAX: u64 = 32;
/// The number of pulls after which the dense state is pulled again. The step counts do not show
/// that another process has overwritten weights.
const KEPT_PULLS_MAX: u32 = 128;
/// The number of rows by which memory is fetched ahead of its update.
const PREFETCH_ROWS: usize = 12;

/// The progress of a push, written by the pipeline.
#[derive(Debug, Default)]
pub(crate) struct Receipt {
    pub(crate) sequences: PushSequences,
    pub(crate) acknowledged: OnceLock<Instant>,
}

/// The keys of the batches whose gradients the servers may not have yet, by the batch's number.
pub(crate) struct KeysInFlight {
    batches: BTreeMap<u64, InFlight>,
    /// The number of further pulls that need no dense state.
    kept_pulls: u32,
    /// See [`PushReplayer::needs_state`].
    needs_state: Arc<AtomicBool>,
}

struct InFlight {
    keys: Arc<BatchKeys>,
    /// Whether the step has ended without a push, so that a later one may have its gradients.
    is_skipped: bool,
}

/// What the replay for a step needs, besides its pulled values.
#[derive(Debug)]
pub(crate) struct Basis {
    pub(crate) state: OptimizerState,
    /// The job at the start of the pull.
    pub(crate) job: Arc<JobState>,
    earlier: Vec<EarlierBatch>,
    /// Whether the pull asks for no state only because the worker's last push was deferred.
    assumes_deferral: bool,
}

/// The keys of a batch in flight by table, and those that a later batch shares.
#[derive(Debug)]
struct EarlierBatch {
    keys: Arc<BatchKeys>,
    /// See [`PreparedBatch::common_keys`].
    common: Vec<Vec<(u32, u32)>>,
}

impl KeysInFlight {
    /// Adds a batch that is about to be pulled. Returns what its pull must ask for, or `None` if no
    /// push can come between the pull and the step.
    pub(crate) fn add(
        &mut self,
        job: Arc<JobState>,
        number: u64,
        batch: &PreparedBatch,
        dense: &[VariableId],
        is_alone: bool,
        defers: bool,
    ) -> Option<Basis> {
        let is_needed = self.batches.values().any(|earlier| !earlier.is_skipped);
        let replays = is_needed && is_alone && !defers;
        if self.needs_state.swap(false, Ordering::Relaxed) || !replays {
            self.kept_pulls = 0;
        }
        let basis = if replays {
            let basis = self.basis(job, batch, dense);
            self.kept_pulls = self.kept_pulls.checked_sub(1).unwrap_or(KEPT_PULLS_MAX);
            Some(basis)
        } else {
            // The pull still tells which of the missed pushes are the worker's own.
            let state = OptimizerState::default();
            is_needed.then(|| Basis { state, job, earlier: Vec::new(), assumes_deferral: is_alone })
        };
        self.batches.insert(number, InFlight { keys: batch.keys.clone(), is_skipped: false });
        basis
    }

    fn basis(&self, job: Arc<JobState>, batch: &PreparedBatch, dense: &[VariableId]) -> Basis {
        let view = &job.view;
        let bytes = batch.keys.keys.all().len() * KEY_WORK_BYTES;
        let tables = batch.layout.tables.iter().enumerate();
        let tables = COPYING.map(bytes * self.batches.len(), tables, |(at, table)| {
            let earlier = self.batches.values().map(|earlier| earlier.keys.of_table(at));
            let common = Vec::from_iter(earlier.map(|keys| batch.common_keys(at, keys)));
            let rows = trained(view, table.id()).map(|variable| {
                let mut wanted = vec![false; batch.keys.of_table(at).len()];
                for (position, _) in common.iter().flatten() {
                    wanted[*position as usize] = true;
                }
                let dim = table.dim() as usize;
                (table.id(), VariableState::of_rows(&variable.spec.optimizer, dim, &wanted))
            });
            (common, rows)
        });
        let earlier = self.batches.values().map(|earlier| earlier.keys.clone());
        let mut earlier =
            Vec::from_iter(earlier.map(|keys| EarlierBatch { keys, common: Vec::new() }));
        let mut state = OptimizerState::default();
        for (common, rows) in tables {
            for (earlier, common) in earlier.iter_mut().zip(common) {
                earlier.common.push(common);
            }
            state.variables.extend(rows);
        }
        for variable in dense.iter().filter_map(|&id| trained(view, id)) {
            let Shape::Dense(shape) = &variable.spec.shape else { continue };
            let lengths = (0..shape.blocks()).map(|block| shape.block_len(block));
            let optimizer = &variable.spec.optimizer;
            let blocks = if self.kept_pulls == 0 {
                VariableState::of_blocks(optimizer, lengths)
            } else {
                VariableState::of_steps(optimizer)
            };
            state.variables.insert(variable.id, blocks);
        }
        Basis { state, job, earlier, assumes_deferral: false }
    }

    pub(crate) fn skip(&mut self, number: u64) {
        self.batches.entry(number).and_modify(|batch| batch.is_skipped = true);
        self.batches.retain(|&other, batch| !batch.is_skipped || other + ACCUMULATED_MAX > number);
    }

    pub(crate) fn acknowledge(&mut self, number: u64) {
        self.batches
            .retain(|&other, batch| other > number || (other < number && !batch.is_skipped));
    }
}

fn trained(view: &JobView, id: VariableId) -> Option<&Variable> {
    view.variable(id).filter(|variable| !variable.spec.optimizer.frozen)
}

/// The values of dense variables.
type DenseValues = BTreeMap<VariableId, Vec<f32>>;

/// Replays missed pushes for the steps of a loop, in the order of their pulls.
#[derive(Debug, Default)]
pub(crate) struct PushReplayer {
    /// The pushes that a pull may still have missed, oldest first.
    pushes: Vec<Arc<Push>>,
    kept: Option<KeptDense>,
    /// Makes the pipeline's next pull ask for the dense state.
    needs_state: Arc<AtomicBool>,
}

/// The worker's copy of the trained dense variables, which has all of its pushes.
#[derive(Debug)]
struct KeptDense {
    /// The start of the pull that the copy began with, and the job at that time.
    since: Instant,
    job: Arc<JobState>,
    variables: BTreeMap<VariableId, (Vec<f32>, VariableState)>,
    /// The pushes that have yet to be applied.
    pending: Vec<Arc<Push>>,
}

impl PushReplayer {
    /// Returns the pipeline's side of this replayer.
    pub(crate) fn keys_in_flight(&self) -> KeysInFlight {
        let needs_state = self.needs_state.clone();
        KeysInFlight { batches: BTreeMap::new(), kept_pulls: 0, needs_state }
    }

    /// Adds a push that is about to be sent.
    pub(crate) fn record(&mut self, push: Arc<Push>) {
        if let Some(kept) = &mut self.kept {
            kept.pending.push(push.clone());
        }
        self.pushes.push(push);
    }

    /// Applies the pushes that the pull missed to the rows of `loaded`, and returns the dense
    /// weights that they change. `assigned` is when the worker last overwrote values. Returns
    /// `None`, and leaves arbitrary rows, if the step must be pulled again.
    pub(crate) fn replay(
        &mut self,
        loaded: &mut LoadedBatch,
        now: &JobView,
        assigned: Option<Instant>,
        defers: bool,
    ) -> Option<DenseValues> {
        let started = loaded.started;
        self.pushes.retain(|push| push.receipt.acknowledged.get().is_none_or(|at| *at >= started));
        let is_current = |since, job: &JobState| {
            let revision = |variable: &Variable| variable.history.revision;
            let before = job.view.variables.iter().map(revision);
            let has_same_shards = job.view.has_same_shards(now);
            assigned < Some(since)
                && has_same_shards
                && before.eq(now.variables.iter().map(revision))
        };
        let kept = self.kept.take().filter(|kept| is_current(kept.since, &kept.job));
        let dense = match loaded.basis.take() {
            // A step is pushed at once because the next one must see it.
            Some(basis) if basis.assumes_deferral && !defers => None,
            Some(basis) if is_current(started, &basis.job) => self.apply(basis, loaded, kept),
            Some(_) => None,
            None => (assigned < Some(started)).then(BTreeMap::new),
        };
        self.needs_state.fetch_or(dense.is_none(), Ordering::Relaxed);
        dense
    }

    fn apply(
        &mut self,
        Basis { mut state, job, earlier, .. }: Basis,
        loaded: &mut LoadedBatch,
        kept: Option<KeptDense>,
    ) -> Option<DenseValues> {
        let LoadedBatch { prepared: batch, rows, dense, started, .. } = loaded;
        let view = &job.view;
        if state.is_incomplete {
            return None;
        }
        let missed = self
            .pushes
            .iter()
            .map(|push| Missed { push, sequences: push.receipt.sequences.of_shards(view) });
        let missed = Vec::from_iter(missed);
        for state in state.variables.values_mut() {
            state.pieces.sort_unstable_by_key(|piece| piece.entries.start);
        }
        let bytes = size_of_val(&rows[..]);
        let tables = batch.layout.tables.iter().zip(batch.keys.divide(rows)).enumerate();
        let tables = tables.filter_map(|(at, (table, values))| {
            Some((at, table.id(), values, state.variables.remove(&table.id())?))
        });
        let applied = COPYING.map(bytes * missed.len(), tables, |(at, id, values, mut state)| {
            // A push usually has exactly the keys of its batch.
            let common = |keys: &[u64]| match earlier
                .iter()
                .find(|earlier| earlier.keys.of_table(at) == keys)
            {
                Some(earlier) => earlier.common[at].clone(),
                None => batch.common_keys(at, keys),
            };
            missed.iter().try_for_each(|push| {
                push.apply_to_rows(view.variable(id)?, common, values, &mut state)
            })
        });
        applied.into_iter().collect::<Option<()>>()?;
        // Only dense variables are left, and either all or none come with their slots.
        let Some(&first) = state.variables.keys().next() else { return Some(BTreeMap::new()) };
        if state.wants_slots(first) {
            let pulled = |(id, state)| Some((id, (dense.as_ref()?.values(id)?.to_vec(), state)));
            let variables = state.variables.into_iter().map(pulled).collect::<Option<_>>()?;
            let mut kept = KeptDense { since: *started, job, variables, pending: Vec::new() };
            missed.iter().try_for_each(|push| kept.apply(push))?;
            return Some(self.kept.insert(kept).values());
        }
        let mut kept = kept?;
        for push in std::mem::take(&mut kept.pending) {
            kept.apply(&Missed { push: &push, sequences: vec![None; view.spec.shards as usize] })?;
        }
        // If another worker has pushed, the pulled weights are the better ones.
        let is_alone = kept.has_the_steps_of(&state, &missed);
        self.needs_state.fetch_or(!is_alone, Ordering::Relaxed);
        let kept = self.kept.insert(kept);
        Some(if is_alone { kept.values() } else { BTreeMap::new() })
    }
}

impl KeptDense {
    fn apply(&mut self, missed: &Missed<'_>) -> Option<()> {
        for (id, gradient) in &missed.push.dense {
            let Some((values, state)) = self.variables.get_mut(id) else { continue };
            missed.apply_to_blocks(self.job.view.variable(*id)?, gradient, values, state)?;
        }
        Some(())
    }

    /// Returns true if the copy has as many updates as `pulled` and the pushes that it `missed`.
    fn has_the_steps_of(&self, pulled: &OptimizerState, missed: &[Missed<'_>]) -> bool {
        pulled.variables.iter().all(|(id, state)| {
            let has_it = |missed: &&Missed<'_>| missed.push.dense.iter().any(|(own, _)| own == id);
            let pushes = Vec::from_iter(missed.iter().filter(has_it));
            let steps = state.pieces.iter().map(|piece| {
                piece.steps + pushes.iter().filter(|push| push.is_missed_by(piece)).count() as u64
            });
            let kept = self.variables.get(id).into_iter().flat_map(|(_, state)| &state.pieces);
            steps.eq(kept.map(|piece| piece.steps))
        })
    }

    fn values(&self) -> DenseValues {
        self.variables.iter().map(|(id, (values, _))| (*id, values.clone())).collect()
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
    fn update(&self, variable: &Variable, piece: &StatePiece) -> Update {
        let scale = self.push.lr_scales.get(&variable.id).copied().unwrap_or(1.0);
        let rate = PushRate { scale, ..self.push.rate() };
        let scalars = variable.scalars(piece.steps, rate);
        match variable.spec.shape {
            Shape::Table(_) => variable.spec.optimizer.update(&scalars),
            Shape::Dense(_) => {
                let missed_steps = self.push.missed_steps;
                variable.spec.optimizer.dense_update(&StepScalars { missed_steps, ..scalars })
            }
        }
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
        // Otherwise, a shard counts a step of the table only if the push has a row there.
        let is_everywhere =
            self.push.counts_on_all_shards() && variable.spec.optimizer.corrects_bias();
        let mut is_pushed_to = vec![is_everywhere; self.sequences.len()];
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
            let update = self.update(variable, piece);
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
        let is_compressed = self.push.compresses && variable.spec.is_compressible();
        let mut rounded = Vec::new();
        for at in 0..state.pieces.len() {
            let piece = &mut state.pieces[at];
            if !self.is_missed_by(piece) {
                continue;
            }
            piece.steps += 1;
            let update = self.update(variable, piece);
            for block in piece.entries.clone() {
                let start = block * shape.block_floats as usize;
                let range = start..start + shape.block_len(block as u32);
                let mut gradient = bytes(gradient, range.clone())?;
                // The copy would otherwise drift away from the servers' weights.
                if is_compressed {
                    gradient.clone_into(&mut rounded);
                    Encoding::DenseGradients.round(&mut rounded);
                    gradient = &rounded;
                }
                update.apply(&mut values[range], state.slots(block)?, gradient);
            }
        }
        Some(())
    }
}

/// Returns a part of a gradient in wire format. A push of the wrong shape reports its own error.
fn bytes(gradient: &[f32], range: Range<usize>) -> Option<&[u8]> {
    gradient.get(range).filter(|_| cfg!(target_endian = "little")).map(bytemuck::cast_slice)
}
