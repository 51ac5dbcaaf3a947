//! Adds the worker's own recent updates to prefetched parameters. Does no I/O.
//!
//! A prefetched batch misses the pushes that the worker made after its pull. Dense weights and
//! frequent rows change in every step, so their gradients would be several steps stale. The worker
//! therefore runs each variable's optimizer on its own gradients, with local optimizer state, and
//! keeps the resulting changes. When a step is handed to the caller, the changes that its pull did
//! not include are added to the pulled values.
//!
//! For a single worker that started the job, the local state equals that of the servers, and the
//! result matches depth 1 up to rounding. Otherwise the servers take different steps, because their
//! state includes other gradients. Each variable's changes are therefore scaled by a *gain*: the
//! least-squares ratio of the changes seen in later pulls to the predicted ones.
//!
//! Predictions affect only the values that gradients are computed from. They are never pushed, and
//! each step starts from newly pulled values, so errors do not accumulate.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use downpour_client::PullPosition;
use downpour_core::cluster::view::JobView;
use downpour_core::id::{Lsn, ShardId, VariableId};
use downpour_core::model::optimizer::{OptimizerSpec, PushRate, StepScalars};
use downpour_core::model::spec::{Shape, VariableSpec};
use downpour_core::routing::shard_of;
use downpour_core::simd::prefetch::Prefetcher;

use super::pipeline::Push;

/// Memory for the rows of all tables, in bytes. Each table gets an equal share, and tracks the
/// first keys that it sees. Frequent keys are among those, and rare keys would cost cache misses
/// for little benefit.
const TABLE_BYTES_MAX: usize = 16 << 20;
/// Approximate memory per row for its [`Slot`] and its index entry, in bytes.
const ROW_OVERHEAD_BYTES: usize = 48;
/// The approximate number of values per variable and step that the gain is estimated from.
const GAIN_SAMPLES: usize = 8192;
/// The weight of the past in the gain, per step.
const GAIN_DECAY: f64 = 0.9;

/// The progress of a push, written by the pipeline.
#[derive(Debug, Default)]
pub(crate) struct Receipt {
    pub(super) sent: OnceLock<Instant>,
    /// The time of the acknowledgment, and the LSN of the push on each shard.
    pub(super) acknowledged: OnceLock<(Instant, BTreeMap<ShardId, Lsn>)>,
}

impl Receipt {
    /// Returns, for each shard that a pull read, whether the pull missed this push.
    fn missed_by(&self, pulled: &PullPosition, started: Instant, shards: u32) -> Vec<bool> {
        // Without an acknowledgment, assume that requests arrive in the order of sending.
        let sent_later = self.sent.get().is_none_or(|sent| *sent > started);
        let mut missed = vec![false; shards as usize];
        for (shard, read) in &pulled.lsns {
            missed[shard.0 as usize] = match self.acknowledged.get() {
                Some((_, lsns)) => lsns.get(shard).is_some_and(|lsn| lsn > read),
                None => sent_later,
            };
        }
        missed
    }
}

/// Predicts the effect of a worker's pushes on the parameters that it has prefetched.
#[derive(Debug)]
pub(crate) struct UpdatePredictor {
    /// The number of tables that share [`TABLE_BYTES_MAX`].
    tables: usize,
    variables: BTreeMap<VariableId, Shadow>,
    /// The pushes that a pull may still miss, oldest first.
    pending: Vec<PendingPush>,
}

#[derive(Debug)]
struct PendingPush {
    receipt: Arc<Receipt>,
    changes: BTreeMap<VariableId, Changes>,
    /// For each shard, whether the current step's pull missed this push.
    missed: Vec<bool>,
}

/// The predicted effect of one push on one variable.
#[derive(Debug, Default)]
struct Changes {
    slots: Vec<u32>,
    /// One row per slot.
    values: Vec<f32>,
}

impl UpdatePredictor {
    pub(super) fn new(tables: usize) -> Self {
        Self { tables, variables: BTreeMap::new(), pending: Vec::new() }
    }

    /// Starts a step whose pull began at `started`. Returns the number of this worker's pushes that
    /// the pull missed, averaged over shards.
    pub(super) fn start_step(
        &mut self,
        view: &JobView,
        pulled: &PullPosition,
        started: Instant,
    ) -> f64 {
        // This pull and all later ones include the pushes that were acknowledged before it.
        self.pending
            .retain(|push| push.receipt.acknowledged.get().is_none_or(|(at, _)| *at > started));
        let mut missed = 0;
        for push in &mut self.pending {
            push.missed = push.receipt.missed_by(pulled, started, view.spec.shards);
            missed += push.missed.iter().filter(|missed| **missed).count();
        }
        missed as f64 / pulled.lsns.len().max(1) as f64
    }

    /// Adds the missed updates to the `values` that the step at `clock` pulled. `keys` is `None`
    /// for a dense variable.
    pub(super) fn refresh(
        &mut self,
        view: &JobView,
        clock: u64,
        id: VariableId,
        keys: Option<&[u64]>,
        values: &mut [f32],
    ) {
        let Some(variable) = view.variable(id) else { return };
        let spec = &variable.spec;
        let tables = self.tables;
        if !spec.optimizer.is_trainable() {
            return;
        }
        if self.variables.get(&id).is_some_and(|shadow| !shadow.matches(&spec.optimizer)) {
            self.variables.remove(&id);
            self.pending.iter_mut().for_each(|push| _ = push.changes.remove(&id));
        }
        let shadow = (self.variables.entry(id))
            .or_insert_with(|| Shadow::new(spec, view.spec.shards, tables, clock));
        let pending = self.pending.iter();
        let pending = pending.filter_map(|push| Some((push.changes.get(&id)?, &push.missed[..])));
        shadow.refresh(keys, values, pending);
    }

    /// Predicts the effect of a push that is about to be sent.
    pub(super) fn record(&mut self, view: &JobView, push: &Push) {
        let rows = push.rows.iter().map(|(id, keys, gradient)| (id, Some(&keys[..]), gradient));
        let dense = push.dense.iter().map(|(id, gradient)| (id, None, gradient));
        let changes = rows.chain(dense).filter_map(|(id, keys, gradient)| {
            let variable = view.variable(*id).filter(|variable| !variable.spec.optimizer.frozen)?;
            let optimizer = &variable.spec.optimizer;
            let scale = push.lr_scales.get(id).copied().unwrap_or(1.0);
            let rate = PushRate { scale, epoch: push.epoch };
            let scalars = |step| variable.scalars(step, push.clock, rate);
            let shadow = self.variables.get_mut(id).filter(|shadow| shadow.matches(optimizer))?;
            Some((*id, shadow.apply(optimizer, scalars, keys, gradient)?))
        });
        let receipt = push.receipt.clone();
        let changes = changes.collect();
        self.pending.push(PendingPush { receipt, changes, missed: Vec::new() });
    }
}

/// The local copy of one variable. The blocks of a dense variable are treated as rows, with the
/// block number as the key. The last block may be shorter than the others.
#[derive(Debug)]
struct Shadow {
    /// The optimizer that the state belongs to.
    optimizer: OptimizerSpec,
    salt: u64,
    shards: u32,
    /// Floats per row.
    dim: usize,
    /// The size of a dense variable, or `None` for a table.
    dense_floats: Option<usize>,
    rows_max: usize,
    index: foldhash::HashMap<u64, u32>,
    slots: Vec<Slot>,
    /// For each slot: the last pulled values, the sum of the predicted changes that they do not
    /// include, and the optimizer state.
    rows: Vec<f32>,
    /// The number of steps and of pushes so far.
    steps: u64,
    pushes: u64,
    gain: Gain,
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    shard: u32,
    /// The last step that pulled the row, and the row's position in that step.
    step: u64,
    position: u32,
}

impl Shadow {
    fn new(spec: &VariableSpec, shards: u32, tables: usize, clock: u64) -> Self {
        let (dim, dense_floats) = match &spec.shape {
            Shape::Table(table) => (table.dim as usize, None),
            Shape::Dense(dense) => (dense.block_len(0), Some(dense.floats() as usize)),
        };
        let row_bytes = (2 * dim + spec.optimizer.state_width(dim)) * size_of::<f32>();
        let table_rows = TABLE_BYTES_MAX / tables.max(1) / (row_bytes + ROW_OVERHEAD_BYTES);
        Self {
            optimizer: spec.optimizer,
            salt: spec.routing_salt(),
            shards,
            dim,
            dense_floats,
            rows_max: if dense_floats.is_some() { usize::MAX } else { table_rows },
            index: foldhash::HashMap::default(),
            slots: Vec::new(),
            rows: Vec::new(),
            steps: 0,
            pushes: 0,
            // The servers' state of a job that has already trained is unknown, so predictions are
            // not used until they have been compared with a pull.
            gain: Gain { value: if clock == 0 { 1.0 } else { 0.0 }, products: 0.0, squares: 0.0 },
        }
    }

    /// Returns true if the local state is valid for `optimizer`.
    fn matches(&self, optimizer: &OptimizerSpec) -> bool {
        self.optimizer.shares_state_with(optimizer)
    }

    fn stride(&self) -> usize {
        2 * self.dim + self.optimizer.state_width(self.dim)
    }

    /// Returns the slot of each tracked row among the `floats` values of `keys`.
    fn find(&self, keys: Option<&[u64]>, floats: usize) -> Vec<Option<u32>> {
        let stride = self.stride();
        let prefetcher = Prefetcher::best();
        let slots = (0..floats.div_ceil(self.dim)).map(|position| {
            let slot = *self.index.get(&key_at(keys, position))?;
            if keys.is_some() {
                prefetcher.line(&raw const self.slots[slot as usize]);
                prefetcher.range(&raw const self.rows[slot as usize * stride], stride);
            }
            Some(slot)
        });
        slots.collect()
    }

    /// Starts tracking a row with these `values`, unless the table is full.
    fn insert(&mut self, key: u64, values: &[f32]) -> Option<u32> {
        if self.slots.len() >= self.rows_max {
            return None;
        }
        let slot = self.slots.len() as u32;
        let start = self.rows.len();
        let shard = shard_of(key, self.salt, self.shards).0;
        self.index.insert(key, slot);
        self.slots.push(Slot { shard, step: 0, position: 0 });
        self.rows.resize(start + self.stride(), 0.0);
        self.rows[start..][..values.len()].copy_from_slice(values);
        self.optimizer.init_state(&mut self.rows[start + 2 * self.dim..]);
        Some(slot)
    }

    /// Adds the changes of `pending` pushes to `values`, on the shards where the pull missed them.
    fn refresh<'a>(
        &mut self,
        keys: Option<&[u64]>,
        values: &mut [f32],
        pending: impl Iterator<Item = (&'a Changes, &'a [bool])>,
    ) {
        let dim = self.dim;
        let stride = self.stride();
        self.steps += 1;
        let mut slots = self.find(keys, values.len());
        for (position, (slot, row)) in slots.iter_mut().zip(values.chunks(dim)).enumerate() {
            *slot = slot.or_else(|| self.insert(key_at(keys, position), row));
            if let Some(slot) = slot.map(|slot| &mut self.slots[slot as usize]) {
                (slot.step, slot.position) = (self.steps, position as u32);
            }
        }
        let mut missing = vec![0.0; values.len()];
        for (changes, missed) in pending.filter(|(_, missed)| missed.contains(&true)) {
            for (slot, change) in changes.slots.iter().zip(changes.values.chunks(dim)) {
                let Slot { shard, step, position } = self.slots[*slot as usize];
                if step == self.steps && missed[shard as usize] {
                    add(&mut missing[position as usize * dim..], 1.0, change);
                }
            }
        }
        // The first rows are a random sample, because keys are ordered by shard.
        let mut samples = 0;
        for ((slot, row), missing) in slots.iter().zip(values.chunks(dim)).zip(missing.chunks(dim))
        {
            let Some(slot) = slot else { continue };
            let (pulled, rest) = self.rows[*slot as usize * stride..].split_at_mut(dim);
            let pulled = &mut pulled[..row.len()];
            let was_missing = &mut rest[..row.len()];
            if samples < GAIN_SAMPLES {
                samples += self.gain.observe([row, pulled], [was_missing, missing]);
            }
            pulled.copy_from_slice(row);
            was_missing.copy_from_slice(missing);
        }
        add(values, self.gain.update(), &missing);
    }

    /// Runs the optimizer on the tracked rows and returns their changes. `scalars` takes the number
    /// of the update. Returns `None` for a gradient of the wrong shape, which the push reports.
    fn apply(
        &mut self,
        optimizer: &OptimizerSpec,
        scalars: impl Fn(u64) -> StepScalars,
        keys: Option<&[u64]>,
        gradient: &[f32],
    ) -> Option<Changes> {
        let dim = self.dim;
        let stride = self.stride();
        let floats = match (keys, self.dense_floats) {
            (Some(keys), None) => keys.len() * dim,
            (None, Some(floats)) => floats,
            _ => return None,
        };
        if gradient.len() != floats {
            return None;
        }
        self.pushes += 1;
        let update = optimizer.update(&scalars(self.pushes));
        let mut changes = Changes { slots: Vec::new(), values: Vec::with_capacity(floats) };
        let gain = self.gain.value;
        let bytes: Vec<[u8; 4]> = gradient.iter().map(|value| value.to_le_bytes()).collect();
        for (slot, gradient) in self.find(keys, floats).into_iter().zip(bytes.chunks(dim)) {
            let Some(slot) = slot else { continue };
            let (pulled, rest) = self.rows[slot as usize * stride..].split_at_mut(dim);
            let (missing, state) = rest.split_at_mut(dim);
            let len = gradient.len();
            let start = changes.values.len();
            let before = pulled[..len].iter().zip(&*missing);
            changes.values.extend(before.map(|(pulled, missing)| pulled + gain * missing));
            let change = &mut changes.values[start..];
            update.apply(change, &mut state[..optimizer.state_width(len)], gradient.as_flattened());
            for ((change, pulled), missing) in change.iter_mut().zip(&*pulled).zip(missing) {
                *change -= pulled + gain * *missing;
                *missing += *change;
            }
            changes.slots.push(slot);
        }
        Some(changes)
    }
}

fn key_at(keys: Option<&[u64]>, position: usize) -> u64 {
    keys.map_or(position as u64, |keys| keys[position])
}

/// Adds `factor` times `source` to the start of `target`.
fn add(target: &mut [f32], factor: f32, source: &[f32]) {
    target.iter_mut().zip(source).for_each(|(target, source)| *target += factor * source);
}

/// The least-squares ratio of observed to predicted changes, over recent steps.
#[derive(Debug)]
struct Gain {
    /// From 0 to 1. A higher ratio would come from other workers' updates in the same direction.
    value: f32,
    products: f64,
    squares: f64,
}

impl Gain {
    /// Compares the change of a row between two pulls with the prediction. Each is given as a
    /// difference of two rows. Returns the number of values compared.
    fn observe(&mut self, [new, old]: [&[f32]; 2], [was_missing, missing]: [&[f32]; 2]) -> usize {
        // A sample of a dense block is enough, and these sums do not vectorize.
        let samples = (0..new.len()).step_by(1 + new.len() / 256);
        for at in samples.clone() {
            let predicted = f64::from(was_missing[at] - missing[at]);
            self.products += predicted * f64::from(new[at] - old[at]);
            self.squares += predicted * predicted;
        }
        samples.len()
    }

    /// Ends a step and returns the gain.
    fn update(&mut self) -> f32 {
        let ratio = self.products / self.squares;
        if ratio.is_finite() {
            self.value = ratio.clamp(0.0, 1.0) as f32;
        }
        (self.products, self.squares) = (self.products * GAIN_DECAY, self.squares * GAIN_DECAY);
        self.value
    }
}
