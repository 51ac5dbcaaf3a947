//! Averages the weights that stale gradients update (docs/internals/protocol.md 2.18).
//!
//! Many workers correct the same error, and all of them late, so the weights that they share swing
//! around their best values. A row or block therefore stores a moving average, which every reader
//! of the model gets. This module keeps the *leads*: how far the latest weights, on which training
//! goes on, are ahead of that average.
//!
//! An average also lags behind weights that are still learning, and a run may end at any step.
//! Swings and noise mostly cancel out, so a lead that is much longer than independent steps would
//! make it is progress. Most of such a lead is *settled*: the stored weights include it at once.
//!
//! Polyak, Juditsky: "Acceleration of stochastic approximation by averaging" (1992). The test is
//! the variance ratio of Lo, MacKinlay: "Stock market prices do not follow random walks" (1988).

use std::collections::BTreeMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use bytes::{BufMut as _, BytesMut};
use downpour_core::id::VariableId;
use downpour_core::model::optimizer::{AVERAGING_WINDOW_MAX, averaging_window};
use downpour_core::model::tensor_bytes::{FLOAT_BYTES, all_finite, floats};
use downpour_core::simd::prefetch::Prefetcher;
use downpour_core::simd::sum::sum_pairs;
use downpour_proto::tensor::{KEY_BYTES, Keys, put_floats};
use downpour_proto::v1;
use foldhash::HashMap;

/// The number of pushes between two searches for idle leads.
const SWEEP_PUSHES: u64 = 32;
/// The memory of a lead besides its floats, with the free slots of its hash table.
const OVERHEAD_BYTES: usize = 96;
/// The highest ratio of a lead's squared norm to its noise that counts as chance.
const VARIANCE_RATIO_MAX: f32 = 4.0;

/// Which weights a pull reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// The model, as checkpoints have it.
    Stored,
    /// The weights that stale gradients are applied to.
    Latest,
}

/// How far the latest weights of a row or block are ahead of the stored ones.
#[derive(Clone, Debug)]
pub(crate) struct Lead {
    /// The time of the last update.
    updated: u64,
    /// The latest weights minus their moving average. Shared with open snapshots.
    values: Arc<[f32]>,
    /// The squared norm that `values` would have if the steps were independent.
    noise: f32,
    /// The share of `values` that the stored weights lack. It follows from the other fields.
    unsettled: f32,
}

impl Lead {
    fn new(updated: u64, values: Arc<[f32]>, noise: f32) -> Self {
        Self { updated, unsettled: unsettled_share(&values, noise), values, noise }
    }

    /// Turns the stored weights into the latest ones.
    pub(crate) fn add_to(&self, weights: &mut [f32]) {
        for (weight, &lead) in weights.iter_mut().zip(self.values.iter()) {
            *weight = sum(*weight, self.unsettled * lead);
        }
    }

    /// Like [`Lead::add_to`], but writes the result to `out`.
    #[inline(always)]
    pub(crate) fn write_latest(&self, stored: &[f32], out: &mut Vec<f32>) {
        out.resize(stored.len(), 0.0);
        for ((latest, &weight), &lead) in out.iter_mut().zip(stored).zip(self.values.iter()) {
            *latest = sum(weight, self.unsettled * lead);
        }
    }

    /// Like [`Lead::add_to`], for little-endian floats.
    pub(crate) fn add_to_bytes(&self, weights: &mut [u8]) {
        for (weight, &lead) in weights.as_chunks_mut().0.iter_mut().zip(self.values.iter()) {
            *weight = sum(f32::from_le_bytes(*weight), self.unsettled * lead).to_le_bytes();
        }
    }
}

/// Returns the share of a lead that chance explains.
#[inline(always)]
fn unsettled_share(lead: &[f32], noise: f32) -> f32 {
    let chance = VARIANCE_RATIO_MAX * noise;
    let squared = squared_norm(lead);
    if squared > chance { chance / squared } else { 1.0 }
}

#[inline(always)]
fn squared_norm(values: &[f32]) -> f32 {
    sum_pairs(values, values, |left, right| left * right)
}

/// A weight that is not finite would make the shard's snapshots invalid.
#[inline(always)]
fn sum(one: f32, other: f32) -> f32 {
    (one + other).clamp(f32::MIN, f32::MAX)
}

fn lead_bytes(floats: usize) -> u64 {
    (OVERHEAD_BYTES + floats * FLOAT_BYTES) as u64
}

/// The leads of one variable, by key or block number.
#[derive(Debug, Default)]
pub(crate) struct Leads {
    entries: HashMap<u64, Lead>,
    bytes: u64,
}

impl Leads {
    pub(crate) fn get(&self, key: u64) -> Option<&Lead> {
        self.entries.get(&key)
    }

    fn remove(&mut self, key: u64) -> Option<Lead> {
        self.entries.remove(&key).inspect(|lead| self.bytes -= lead_bytes(lead.values.len()))
    }
}

/// The leads of a shard. Without any, it is in its default state.
#[derive(Debug, Default)]
pub(crate) struct Averaging {
    /// Counts the pushes of gradients.
    time: u64,
    /// The number of pushes that the average covers.
    window: u64,
    /// The window that suits the current push. `None` between pushes.
    push_window: Option<u64>,
    variables: BTreeMap<VariableId, Leads>,
    /// A buffer for the weights that a step changes.
    latest: Vec<f32>,
}

impl Averaging {
    /// Returns the leads to add to a variable's stored weights.
    pub(crate) fn leads(&self, id: VariableId, version: Version) -> Option<&Leads> {
        self.variables.get(&id).filter(|_| version == Version::Latest)
    }

    /// Fetches the leads of some rows before the first is used, which overlaps their cache misses.
    pub(crate) fn prefetch(&self, id: VariableId, keys: Keys<'_>, version: Version) {
        let Some(leads) = self.leads(id, version) else { return };
        let prefetcher = Prefetcher::best();
        for lead in keys.iter().filter_map(|key| leads.get(key)) {
            prefetcher.range(lead.values.as_ptr(), lead.values.len());
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.variables.values().map(|leads| leads.bytes).sum()
    }

    /// Begins an update that has missed some steps. [`Averaging::end_push`] must follow.
    pub(crate) fn update(&mut self, id: VariableId, missed_steps: u32) -> Averager<'_> {
        let window = averaging_window(missed_steps);
        self.push_window = Some(window);
        if self.window == 0 {
            self.window = window;
        }
        let leads = self.variables.entry(id).or_default();
        Averager { leads, time: self.time, window: self.window, latest: &mut self.latest }
    }

    /// Counts a push. Returns the leads that were idle for a whole window, which the caller must
    /// add to the stored weights.
    pub(crate) fn end_push(&mut self) -> Vec<(VariableId, u64, Lead)> {
        let mut idle = Vec::new();
        self.time += 1;
        if let Some(window) = self.push_window.take() {
            // One slow or new worker must not decide the window.
            self.window = window.clamp(self.window - 1, self.window + 1);
        }
        if self.time.is_multiple_of(SWEEP_PUSHES) {
            for (&id, leads) in &mut self.variables {
                let is_idle = |_: &u64, lead: &mut Lead| self.time - lead.updated > self.window;
                for (key, lead) in leads.entries.extract_if(is_idle) {
                    leads.bytes -= lead_bytes(lead.values.len());
                    idle.push((id, key, lead));
                }
            }
        }
        self.remove_empty();
        // The order decides that of an open snapshot's rows, and a simulation must be repeatable.
        idle.sort_unstable_by_key(|&(id, key, _)| (id, key));
        idle
    }

    /// Drops the leads of rows or blocks that were overwritten or removed.
    pub(crate) fn forget_keys(&mut self, id: VariableId, keys: Keys<'_>) {
        if let Some(leads) = self.variables.get_mut(&id) {
            keys.iter().for_each(|key| drop(leads.remove(key)));
            self.remove_empty();
        }
    }

    /// Drops the leads of weights that only plain updates train by now. Those go on from the
    /// average, so a lead that was added later would repeat their progress.
    pub(crate) fn note_plain_update(&mut self, id: VariableId, keys: impl Iterator<Item = u64>) {
        let Some(leads) = self.variables.get_mut(&id) else { return };
        for key in keys {
            if leads.get(key).is_some_and(|lead| self.time - lead.updated > self.window / 2) {
                leads.remove(key);
            }
        }
    }

    /// Drops the leads of a variable, which goes on from its average.
    pub(crate) fn forget(&mut self, id: VariableId) {
        self.variables.remove(&id);
        self.remove_empty();
    }

    /// A snapshot has the time and the window only together with a lead.
    fn remove_empty(&mut self) {
        self.variables.retain(|_, leads| !leads.entries.is_empty());
        if self.variables.is_empty() {
            *self = Self::default();
        }
    }

    pub(crate) fn snapshot(&self) -> LeadsSnapshot {
        let mut all = Vec::new();
        for (&id, leads) in &self.variables {
            all.extend(leads.entries.iter().map(|(&key, lead)| (id, key, lead.clone())));
        }
        all.sort_unstable_by_key(|&(id, key, _)| (id, key));
        LeadsSnapshot { time: self.time, window: self.window, leads: all }
    }

    /// Loads a chunk of a snapshot, or returns `None` if it is invalid. `len_of` returns the number
    /// of weights of a row or block.
    pub(crate) fn restore(
        &mut self,
        chunk: &v1::SnapshotLeads,
        len_of: impl Fn(u64) -> Option<usize>,
    ) -> Option<()> {
        let is_valid = chunk.keys.len().is_multiple_of(KEY_BYTES)
            && chunk.keys.len() == chunk.updated.len()
            && chunk.keys.len() / KEY_BYTES * FLOAT_BYTES == chunk.noise.len()
            && floats(&chunk.noise).all(|noise| noise.is_finite() && noise >= 0.0)
            && chunk.time < u64::MAX / 2
            && (1..=AVERAGING_WINDOW_MAX).contains(&chunk.window)
            && (self.variables.is_empty() || self.time == chunk.time)
            && all_finite(&chunk.floats);
        is_valid.then_some(())?;
        self.time = chunk.time;
        self.window = chunk.window;
        let leads = self.variables.entry(VariableId(chunk.variable)).or_default();
        let times = Keys::trusted(&chunk.updated);
        let mut rest = &chunk.floats[..];
        let histories = times.iter().zip(floats(&chunk.noise));
        for (key, (updated, noise)) in Keys::trusted(&chunk.keys).iter().zip(histories) {
            let len = len_of(key)?;
            let values = floats(rest.split_off(..len * FLOAT_BYTES)?).collect();
            let is_new = leads.entries.insert(key, Lead::new(updated, values, noise)).is_none();
            (is_new && updated <= chunk.time).then_some(())?;
            leads.bytes += lead_bytes(len);
        }
        rest.is_empty().then_some(())
    }

    /// Writes the canonical encoding to `sink`.
    pub(crate) fn encode(&self, sink: &mut impl FnMut(u64)) {
        self.sample(sink);
        for (_, key, lead) in self.snapshot().leads {
            sink(key);
            sink(lead.updated);
            sink(lead.noise.to_bits().into());
            lead.values.iter().for_each(|value| sink(value.to_bits().into()));
        }
    }

    /// Like `encode`, but without the values. A wrong one soon shows in the stored weights.
    pub(crate) fn sample(&self, sink: &mut impl FnMut(u64)) {
        for (id, leads) in &self.variables {
            [id.0.into(), self.time, self.window, leads.bytes].into_iter().for_each(&mut *sink);
        }
    }
}

/// Applies one update to the rows or blocks of a variable.
pub(crate) struct Averager<'a> {
    leads: &'a mut Leads,
    time: u64,
    window: u64,
    latest: &'a mut Vec<f32>,
}

impl Averager<'_> {
    /// Lets `step` change the latest weights, and moves the `stored` ones toward them. A key that
    /// has no lead gets one only if the variable's leads then take at most `bytes_max`.
    #[inline(always)]
    pub(crate) fn apply(
        &mut self,
        key: u64,
        stored: &mut [f32],
        bytes_max: u64,
        step: impl FnOnce(&mut [f32]) -> u32,
    ) -> u32 {
        let grown = self.leads.bytes + lead_bytes(stored.len());
        let lead = match self.leads.entries.entry(key) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(_) if grown > bytes_max => return step(stored),
            Entry::Vacant(entry) => {
                self.leads.bytes = grown;
                let values = std::iter::repeat_n(0.0, stored.len()).collect();
                entry.insert(Lead::new(self.time, values, 0.0))
            }
        };
        lead.write_latest(stored, self.latest);
        let skipped = step(self.latest);
        // The earlier weights count for as long as they have lasted.
        let share = (self.time - lead.updated).min(self.window) as f32 / self.window as f32;
        let kept = 1.0 - share;
        lead.updated = self.time;
        let values = Arc::make_mut(&mut lead.values);
        // Until the last loop, `stored` holds the step.
        for ((slot, value), &latest) in stored.iter_mut().zip(&mut *values).zip(&*self.latest) {
            *slot = sum(latest, -sum(*slot, lead.unsettled * *value));
            *value = sum(kept * *value, *slot);
        }
        lead.noise = sum(kept * kept * lead.noise, squared_norm(stored));
        lead.unsettled = unsettled_share(values, lead.noise);
        for ((stored, &value), &latest) in stored.iter_mut().zip(&*values).zip(&*self.latest) {
            *stored = sum(latest, -lead.unsettled * value);
        }
        skipped
    }
}

/// The leads that an open snapshot has yet to return.
#[derive(Debug, Default)]
pub(crate) struct LeadsSnapshot {
    time: u64,
    window: u64,
    leads: Vec<(VariableId, u64, Lead)>,
}

impl LeadsSnapshot {
    /// Returns the next chunk of about `bytes_max` bytes, if any leads are left.
    pub(crate) fn read(&mut self, bytes_max: usize) -> Option<v1::SnapshotLeads> {
        let variable = self.leads.last()?.0;
        let mut keys = BytesMut::new();
        let mut updated = BytesMut::new();
        let mut noise = BytesMut::new();
        let mut floats = BytesMut::new();
        while keys.len() + updated.len() + noise.len() + floats.len() <= bytes_max
            && let Some((_, key, lead)) = self.leads.pop_if(|(id, ..)| *id == variable)
        {
            keys.put_u64_le(key);
            updated.put_u64_le(lead.updated);
            noise.put_f32_le(lead.noise);
            put_floats(&mut floats, &lead.values);
        }
        Some(v1::SnapshotLeads {
            variable: variable.0,
            time: self.time,
            window: self.window,
            keys: keys.freeze(),
            updated: updated.freeze(),
            floats: floats.freeze(),
            noise: noise.freeze(),
        })
    }
}
