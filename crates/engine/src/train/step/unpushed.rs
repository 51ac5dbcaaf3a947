//! The batches that a program has got and no push has covered, and what a shard that already has
//! some of them gets of their step (docs/internals/protocol.md 7.13).

use std::collections::{HashMap, VecDeque};

use downpour_core::cluster::view::JobView;
use downpour_core::id::VariableId;
use downpour_core::model::optimizer::{Merge, MergeRule, Rule};
use downpour_core::model::spec::{Shape, Variable};
use downpour_core::protocol::clocks::CLOCK_SHARD;
use downpour_core::protocol::consistency::Mode;

use super::covered::Covered;
use crate::batch::{BatchPlace, TableGradient};
use crate::train::Step;

/// The number of batches whose keys are kept, besides those that some shard has. A program may
/// accumulate any number, or only look at them.
const KEYED_BATCHES_MAX: usize = 64;

struct Batch {
    place: Option<BatchPlace>,
    samples: u64,
    /// See [`Covered::began`].
    began: Option<u64>,
    /// The keys of each feature, with its table.
    keys: Option<Vec<(VariableId, Vec<u64>)>>,
}

impl Batch {
    fn is_partly_applied(&self) -> bool {
        self.place.as_ref().is_some_and(|place| !place.applied_on.is_empty())
    }

    /// Returns true if `shard` has applied the batch to the variables in rounds, or to the others.
    fn is_on(&self, shard: usize, in_rounds: bool) -> bool {
        self.place.as_ref().is_some_and(|place| match in_rounds {
            true => place.complete_on.contains(&shard),
            false => place.applied_on.contains(&shard),
        })
    }
}

/// Batches in the order of reading.
#[derive(Default)]
pub(crate) struct Unpushed(VecDeque<Batch>);

impl Unpushed {
    pub(crate) fn add(&mut self, step: &Step) {
        self.0.push_back(Batch {
            place: step.place.clone(),
            samples: step.samples,
            began: step.covered.began,
            keys: None,
        });
    }

    /// Keeps the keys of the latest batch, which is that of `step`, for a step with other batches.
    pub(crate) fn keep_keys(&mut self, step: &Step) {
        let Some(latest) = self.0.back_mut() else { return };
        let layout = step.layout();
        let features = layout.features.iter().zip(&step.batch().features);
        let keys = features.map(|(own, keys)| (layout.tables[own.table].id(), keys.keys.clone()));
        latest.keys = Some(keys.collect());
        let oldest = self.0.iter_mut().rev().nth(KEYED_BATCHES_MAX);
        if let Some(oldest) = oldest.filter(|batch| !batch.is_partly_applied()) {
            oldest.keys = None;
        }
    }

    pub(crate) fn remove_latest(&mut self) {
        self.0.pop_back();
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns when the rows of the oldest batch were pulled.
    pub(crate) fn began(&self) -> Option<u64> {
        self.0.front()?.began
    }

    /// Removes and returns all batches but the latest `held`.
    pub(crate) fn take(&mut self, held: usize) -> Self {
        Self(self.0.drain(..self.0.len().saturating_sub(held)).collect())
    }

    /// Returns true if a fault has left any of the batches on some of the shards.
    pub(crate) fn is_partly_applied(&self) -> bool {
        self.0.iter().any(Batch::is_partly_applied)
    }

    pub(crate) fn covered(&self) -> Covered {
        Covered::new(&Vec::from_iter(self.0.iter().map(|batch| batch.place.clone())))
    }

    /// Returns the samples that a push of these batches adds to the job's progress, unless the
    /// shard that counts them drops it.
    pub(crate) fn samples(&self) -> u64 {
        match self.samples_on(CLOCK_SHARD.0 as usize, true) {
            [0, applied] => applied,
            [new, _] => new,
        }
    }

    /// Returns the numbers of samples that a shard lacks, and that it has.
    fn samples_on(&self, shard: usize, in_rounds: bool) -> [u64; 2] {
        let mut samples = [0; 2];
        for batch in &self.0 {
            samples[usize::from(batch.is_on(shard, in_rounds))] += batch.samples;
        }
        samples
    }

    /// Takes the batches that a shard has out of its part of their gradients. A shard that has all
    /// of them drops the push by itself.
    ///
    /// The sum does not tell what each batch has added to a value, so they share it by the number
    /// of their samples that have the row's key, or of all their samples for a dense weight.
    pub(crate) fn leave_out_applied(
        &self,
        view: &JobView,
        tables: &mut [TableGradient],
        dense: &mut [(VariableId, Vec<f32>)],
    ) {
        if !self.is_partly_applied() {
            return;
        }
        let summed = |id| {
            let variable = view.variable(id).filter(|variable| is_summed(variable))?;
            let in_rounds = matches!(view.consistency.of(variable), Mode::Sync { .. });
            let shares = (0..view.spec.shards as usize).map(|at| self.samples_on(at, in_rounds));
            let shares = shares.map(|samples| if samples[0] == 0 { 1.0 } else { share(samples) });
            let router = variable.spec.router(view.spec.shards);
            let shard_of = move |key| router.shard_of(key).0 as usize;
            Some((variable, in_rounds, Vec::from_iter(shares), shard_of))
        };
        for TableGradient { table, keys, gradient } in tables {
            let Some((_, in_rounds, shares, shard_of)) = summed(table.id()) else { continue };
            let counts = self.key_counts(table.id(), in_rounds, &shard_of);
            let has_all_keys = self.0.iter().all(|batch| batch.keys.is_some());
            let (mut kept_keys, mut kept_rows) = (Vec::new(), Vec::new());
            for (&key, row) in keys.iter().zip(gradient.chunks_exact(table.dim() as usize)) {
                let of_shard = shares[shard_of(key)];
                let share = match counts.get(&key) {
                    Some(&counts) if of_shard < 1.0 => share(counts),
                    // The model has computed this key from others.
                    None if has_all_keys => of_shard,
                    _ => 1.0,
                };
                // Even a gradient of zeros would be another step of the row's optimizer.
                if share > 0.0 {
                    kept_keys.push(key);
                    kept_rows.extend(row.iter().map(|value| value * share));
                }
            }
            (*keys, *gradient) = (kept_keys.into(), kept_rows.into());
        }
        for (id, gradient) in dense {
            let Some((variable, _, shares, shard_of)) = summed(*id) else { continue };
            let Shape::Dense(spec) = &variable.spec.shape else { continue };
            let is_owned = variable.spec.optimizer.is_owned_by_workers();
            for (block, values) in (0..).zip(gradient.chunks_mut(spec.block_floats as usize)) {
                let share = shares[shard_of(block)];
                for value in values {
                    *value = if is_owned { scale_change(*value, share) } else { *value * share };
                }
            }
        }
    }

    /// Counts the keys of a table in the batches that their shards lack, and in the others.
    fn key_counts(
        &self,
        table: VariableId,
        in_rounds: bool,
        shard_of: &impl Fn(u64) -> usize,
    ) -> HashMap<u64, [u64; 2]> {
        let mut counts = HashMap::<u64, [u64; 2]>::new();
        for batch in &self.0 {
            let own = batch.keys.iter().flatten().filter(|(id, _)| *id == table);
            for &key in own.flat_map(|(_, keys)| keys) {
                let is_applied = batch.is_on(shard_of(key), in_rounds);
                counts.entry(key).or_default()[usize::from(is_applied)] += 1;
            }
        }
        counts
    }
}

fn share([new, applied]: [u64; 2]) -> f32 {
    new as f32 / (new + applied) as f32
}

/// Returns true if a push has a sum over its batches, and not a value that they have observed.
fn is_summed(variable: &Variable) -> bool {
    let optimizer = &variable.spec.optimizer;
    optimizer.is_trainable()
        || matches!(
            optimizer.rule,
            Rule::Count(_) | Rule::Merge(Merge { rule: MergeRule::Sum | MergeRule::Weight, .. })
        )
}

/// Scales a value of [`MergeRule::Weight`], whose lowest bit marks an assignment.
fn scale_change(value: f32, share: f32) -> f32 {
    if value.to_bits() & 1 == 1 { value } else { f32::from_bits((value * share).to_bits() & !1) }
}
