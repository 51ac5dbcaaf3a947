//! Workload definitions and their expected results, precise enough for another program to run the
//! same benchmarks.
//!
//! # Sparse workload
//!
//! `S-{dim}` has one worker and `S2-{dim}` has two concurrent workers. The table has 1,000,000
//! rows. Every element of row `i` starts at (i mod 1000) · 0.001, or at 0 with Adagrad. The key
//! of ID `i` is `mix64(i)`.
//!
//! In each step, a worker deduplicates the step's 26,624 IDs (about 10,260 are unique), pulls their
//! rows, pushes a gradient of 0.01 for every element and waits until it is applied (SGD, learning
//! rate 0.1). These phases do not overlap. After 20 warm-up steps come 5 repetitions of 200 steps.
//!
//! A repetition lasts from the earliest start of a worker to the latest end. Throughputs are
//! medians over the repetitions, and a row that is pulled and then pushed counts once. Step
//! latencies cover all steps. At the end, every element must be within [`ERROR_MAX`] of its initial
//! value − 0.001 · the number of steps that contained its ID. With Adagrad, the expected value
//! follows that optimizer's update. [`crate::bench::sparse::Report`] describes the reported fields.
//!
//! ## IDs
//!
//! 1. Worker `w` uses SplitMix64 with seed s = 1000 + w. Output `k` (from 0) is
//!    mix(s + (k + 1) · 0x9E3779B97F4A7C15), and its uniform value is (output >> 11) · 2^-53.
//! 2. Ranks 0 to 999,999 have P(r) proportional to (r + 1)^-1.05. The rank drawn is the first whose
//!    cumulative probability, summed in `f64` from rank 0, exceeds the uniform value.
//! 3. The ID is (r · 611953 + 12345) mod 1,000,000.
//! 4. Output `k` gives ID number `k mod 26624` of step `k / 26624`.
//!
//! As little-endian `u32` values, the IDs have a SHA-256 hash that starts with `74673d0d14eea279`
//! for worker 0 and `7617ba565c8b95a1` for worker 1. `psctl bench sparse --ids` reads such files.
//!
//! # Dense workload
//!
//! `D` has one tensor of 25,000,000 floats that start at 0. Each step pulls all of it into the
//! worker's memory, pushes a gradient of 0.01 for every element and waits until it is applied. One
//! warm-up step precedes 25 measured steps. Throughputs are medians, in 10^9 bytes per second.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use downpour_core::model::optimizer::{Adagrad, OptimizerSpec, Sgd};
use downpour_core::model::tensor_bytes::FLOAT_BYTES;
use serde::{Deserialize, Serialize};

use crate::bench::random::{Zipf, uniform};

/// Learning rate of the sparse and dense workloads.
pub const LEARNING_RATE: f32 = 0.1;
/// The value of every gradient element.
pub const GRADIENT: f32 = 0.01;
/// Largest tolerated difference between a value and its expected value.
pub const ERROR_MAX: f64 = 1e-4;

/// Returns the absolute error of `value`. A non-finite error maps to `f64::MAX`, because `f64::max`
/// ignores NaN.
pub(crate) fn difference(value: f32, target: f64) -> f64 {
    let difference = (f64::from(value) - target).abs();
    if difference.is_finite() { difference } else { f64::MAX }
}

/// Ranks map to IDs by `(rank * SCATTER + OFFSET) mod rows`, which spreads the hot rows over the
/// table.
const SCATTER: u64 = 611_953;
const OFFSET: u64 = 12_345;

/// The table's optimizer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Optimizer {
    /// SGD. Rows start at (id mod 1000) / 1000.
    #[default]
    Sgd,
    /// Adagrad. Rows start at 0.
    Adagrad,
}

impl Optimizer {
    /// Returns the optimizer spec with the workload's learning rate.
    #[must_use]
    pub fn spec(self) -> OptimizerSpec {
        match self {
            Self::Sgd => OptimizerSpec::Sgd(Sgd { learning_rate: LEARNING_RATE }),
            Self::Adagrad => OptimizerSpec::Adagrad(Adagrad {
                learning_rate: LEARNING_RATE,
                epsilon: 1e-10,
                initial_accumulator: 0.0,
            }),
        }
    }

    /// Returns the initial value of every element of row `id`.
    #[must_use]
    pub fn initial_value(self, id: u32) -> f32 {
        match self {
            Self::Sgd => (f64::from(id % 1000) * 0.001) as f32,
            Self::Adagrad => 0.0,
        }
    }

    /// Returns the gradient that turns a zero row into its initial value.
    pub(crate) fn initial_gradient(self, id: u32) -> f32 {
        -self.initial_value(id) / LEARNING_RATE
    }

    /// Returns the value after `steps` updates. Uses the server's `f32` arithmetic, because
    /// rounding error alone exceeds [`ERROR_MAX`] after thousands of steps.
    fn value_after(self, first: f32, steps: u32) -> f64 {
        let mut sum = 0.0f32;
        let step = |value: f32, _| match self {
            Self::Sgd => value - LEARNING_RATE * GRADIENT,
            Self::Adagrad => {
                sum += GRADIENT * GRADIENT;
                value - LEARNING_RATE * GRADIENT / (sum.sqrt() + 1e-10)
            }
        };
        (0..steps).fold(first, step).into()
    }
}

/// The sparse workload: each step pulls and pushes rows of one table. Named `S` with one worker and
/// `S2` with two.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sparse {
    /// Number of table rows.
    pub rows: u32,
    /// Floats per row.
    pub dim: u32,
    /// Steps per repetition.
    pub steps: usize,
    /// Number of warm-up steps. They use the same IDs as the first steps of a repetition.
    pub warm_up: usize,
    /// IDs per step, before deduplication.
    pub ids_per_step: usize,
    /// Number of concurrent worker processes, each with its own IDs.
    pub workers: usize,
    /// The table's optimizer.
    pub optimizer: Optimizer,
    /// Base seed. Worker `w` draws its IDs with seed `seed + w`.
    pub seed: u64,
    /// Files that replace the generated IDs, one per worker. Each holds little-endian `u32` values
    /// below `rows`.
    pub ids: Vec<PathBuf>,
}

impl Sparse {
    /// Returns the standard workload `S-{dim}`, or `S2-{dim}` for two workers.
    #[cfg(test)]
    pub(crate) fn standard(dim: u32, workers: usize) -> Self {
        Self {
            rows: 1_000_000,
            dim,
            steps: 200,
            warm_up: 20,
            ids_per_step: 26_624,
            workers,
            optimizer: Optimizer::Sgd,
            seed: 1000,
            ids: Vec::new(),
        }
    }

    /// Returns the workload name, such as `S-16` or `S2-64`.
    #[must_use]
    pub fn name(&self) -> String {
        match self.workers {
            1 => format!("S-{}", self.dim),
            workers => format!("S{workers}-{}", self.dim),
        }
    }

    /// Validates the options.
    ///
    /// # Errors
    /// Fails with a message that names the invalid option.
    pub fn validate(&self) -> anyhow::Result<()> {
        ensure!(self.rows > 0, "--rows must be at least 1");
        ensure!(self.dim > 0, "--dim must be at least 1");
        ensure!(self.steps > 0, "--steps must be at least 1");
        ensure!(self.ids_per_step > 0, "--ids-per-step must be at least 1");
        ensure!(self.warm_up <= self.steps, "--warm-up must not exceed --steps ({})", self.steps);
        ensure!(
            self.ids.is_empty() || self.ids.len() == self.workers,
            "--ids: got {} files for {} workers; pass one file per worker",
            self.ids.len(),
            self.workers
        );
        (0..self.ids.len()).try_for_each(|worker| self.ids(worker).map(drop))
    }

    /// Returns a worker's IDs for all steps, in step order.
    pub(crate) fn ids(&self, worker: usize) -> anyhow::Result<Vec<u32>> {
        let count = self.steps * self.ids_per_step;
        let Some(path) = self.ids.get(worker) else {
            let zipf = Zipf::new(self.rows);
            let rows = u64::from(self.rows);
            let seed = self.seed + worker as u64;
            let id = |index| {
                let rank = u64::from(zipf.rank(uniform(seed, index)));
                ((rank * SCATTER + OFFSET) % rows) as u32
            };
            return Ok((0..count as u64).map(id).collect());
        };
        let bytes =
            fs::read(path).with_context(|| format!("--ids: cannot read {}", path.display()))?;
        let ids: Vec<u32> = bytes
            .chunks_exact(size_of::<u32>())
            .take(count)
            .map(|id| u32::from_le_bytes(id.try_into().expect("four bytes")))
            .collect();
        if ids.len() < count {
            bail!(
                "--ids: {} has only {} ids, but {} steps of {} need {count}",
                path.display(),
                ids.len(),
                self.steps,
                self.ids_per_step
            );
        }
        if let Some(id) = ids.iter().find(|&&id| id >= self.rows) {
            bail!(
                "--ids: {} contains id {id}, which is not below --rows ({})",
                path.display(),
                self.rows
            );
        }
        Ok(ids)
    }

    /// Returns the expected element value of each row after the warm-up and `repeats` repetitions.
    pub(crate) fn expected(&self, repeats: u32) -> anyhow::Result<Vec<f64>> {
        let mut updates = vec![0u32; self.rows as usize];
        let mut seen = vec![0usize; self.rows as usize];
        let mut stamp = 0;
        for worker in 0..self.workers {
            for (step, ids) in self.ids(worker)?.chunks(self.ids_per_step).enumerate() {
                stamp += 1;
                let times = repeats + u32::from(step < self.warm_up);
                for &id in ids {
                    let id = id as usize;
                    if seen[id] != stamp {
                        seen[id] = stamp;
                        updates[id] += times;
                    }
                }
            }
        }
        let first = (0..self.rows).map(|id| self.optimizer.initial_value(id));
        Ok(first
            .zip(&updates)
            .map(|(first, &updates)| self.optimizer.value_after(first, updates))
            .collect())
    }
}

/// The dense workload (`D`): each step pulls an entire tensor and pushes a gradient for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dense {
    /// Number of floats in the tensor.
    pub floats: usize,
    /// Floats per block.
    pub block_floats: u32,
}

impl Dense {
    /// Creates a workload with a tensor of `mb` megabytes (10^6 bytes).
    #[must_use]
    pub fn megabytes(mb: u32, block_floats: u32) -> Self {
        Self { floats: mb as usize * 1_000_000 / FLOAT_BYTES, block_floats }
    }

    /// Returns the expected value of every element after `steps` steps.
    pub(crate) fn expected(steps: u32) -> f64 {
        Optimizer::Sgd.value_after(0.0, steps)
    }
}

#[cfg(test)]
mod tests {
    use sha2::{Digest as _, Sha256};

    use super::*;

    fn small() -> Sparse {
        Sparse {
            rows: 50,
            steps: 4,
            warm_up: 1,
            ids_per_step: 30,
            workers: 2,
            ..Sparse::standard(4, 2)
        }
    }

    /// Pins the generated IDs, so that results stay comparable across implementations.
    #[test]
    #[ignore = "slow"]
    fn standard_ids_match_reference_digests() {
        for (worker, target) in [(0, "74673d0d14eea279"), (1, "7617ba565c8b95a1")] {
            let ids = Sparse::standard(16, 2).ids(worker).expect("generated");
            let bytes: Vec<u8> = ids.iter().flat_map(|id| id.to_le_bytes()).collect();
            assert_eq!(digest(&bytes), target, "worker {worker}");
        }
    }

    /// Returns the first 16 hex digits of the SHA-256 hash.
    fn digest(bytes: &[u8]) -> String {
        Sha256::digest(bytes)[..8].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn duplicate_ids_count_once_per_step() {
        let sparse = small();
        let mut updates = vec![0u32; 50];
        for worker in 0..2 {
            let ids = sparse.ids(worker).expect("generated");
            for step in 0..4 {
                let mut unique = ids[step * 30..][..30].to_vec();
                unique.sort_unstable();
                unique.dedup();
                unique.iter().for_each(|&id| updates[id as usize] += 3 + u32::from(step == 0));
            }
        }
        let expected = sparse.expected(3).expect("generated");
        for (id, (expected, updates)) in expected.into_iter().zip(updates).enumerate() {
            let target = id as f64 * 0.001 - 0.001 * f64::from(updates);
            assert!((expected - target).abs() < 1e-6, "{id}: {expected} {target}");
        }
    }

    #[test]
    fn expected_values_match_server_kernels() {
        for optimizer in [Optimizer::Sgd, Optimizer::Adagrad] {
            let spec = optimizer.spec();
            let first = optimizer.initial_value(7);
            let mut weight = [first];
            let mut sum = [0.0f32];
            let slots = spec.slots().len();
            for steps in 0..1000 {
                assert_eq!(f64::from(weight[0]), optimizer.value_after(first, steps));
                let update = spec.update(&spec.scalars(1, 0));
                update.apply(&mut weight, &mut sum[..slots], &GRADIENT.to_le_bytes());
            }
        }
    }

    #[test]
    fn dense_expectation_is_exact_after_many_steps() {
        let spec = Optimizer::Sgd.spec();
        let update = spec.update(&spec.scalars(1, 0));
        let mut weight = [0.0f32];
        for _ in 0..10_000 {
            update.apply(&mut weight, &mut [], &GRADIENT.to_le_bytes());
        }
        assert_eq!(difference(weight[0], Dense::expected(10_000)), 0.0);
    }

    #[test]
    fn non_finite_values_exceed_the_tolerance() {
        for value in [f32::NAN, f32::INFINITY, f32::NEG_INFINITY] {
            let largest = [0.25, value, 0.5].map(|value| difference(value, 0.0));
            assert!(largest.into_iter().fold(0.0, f64::max) > ERROR_MAX, "{value}");
        }
        assert_eq!(difference(0.25, 0.5), 0.25);
    }

    #[test]
    fn validation_errors_name_the_option() {
        let error_of = |sparse: Sparse| sparse.validate().unwrap_err().to_string();
        assert!(error_of(Sparse { warm_up: 5, ..small() }).starts_with("--warm-up"));
        assert!(error_of(Sparse { ids: vec!["a".into()], ..small() }).starts_with("--ids"));
        assert!(error_of(Sparse { steps: 0, ..small() }).starts_with("--steps"));
        let missing = Sparse { ids: vec!["no-such-file".into(); 2], ..small() };
        assert!(error_of(missing).starts_with("--ids: cannot read no-such-file"));
    }
}
