//! Synthetic click data with power-law keys and a known ceiling: the score of the ground-truth
//! model.
//!
//! Each row is a pure function of the seed and the row index. [`Sampler::row`] samples it,
//! [`write_clicks`] writes rows as Parquet, and [`write_criteo`] writes them in the format of the
//! Criteo click logs.
//!
//! The ground-truth model is `label ~ Bernoulli(sigmoid(-1 + sum of w(field, id) + x .
//! v))`, where `w` and `v` are approximately N(0, 0.3²) and `x` is approximately N(0, 1).

mod clicks;
mod criteo;
mod score;

pub use clicks::{Clicks, Compression, Summary, write_clicks};
pub use criteo::write_criteo;
pub use score::{Ceiling, Score};

use downpour_core::hash::mix64;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

/// The columns and distribution of the generated rows.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Shape {
    /// Number of categorical columns.
    pub fields: usize,
    /// Number of numeric columns.
    pub dense: usize,
    pub ids_per_field: u64,
    /// Power-law exponent: the ID of rank `r` has a frequency roughly proportional to
    /// `(r + 1)^-exponent`. 0 is uniform.
    pub exponent: f64,
    pub seed: u64,
}

/// Samples rows from the ground-truth model.
#[derive(Clone, Debug)]
pub struct Sampler {
    shape: Shape,
    dense_weights: Vec<f64>,
}

/// One sample.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Row {
    /// One ID per field, in `0..ids_per_field`. Lower IDs are more frequent.
    pub ids: Vec<u64>,
    pub dense: Vec<f32>,
    pub label: bool,
    /// The logit of the ground-truth model.
    pub logit: f64,
}

const BIAS: f64 = -1.0;
const WEIGHT_STD: f64 = 0.3;

impl Sampler {
    #[must_use]
    pub fn new(shape: Shape) -> Self {
        let shape = Shape { ids_per_field: shape.ids_per_field.max(1), ..shape };
        let weight = |j: usize| WEIGHT_STD * gauss(mix64(shape.seed ^ mix64(!(j as u64))));
        Self { shape, dense_weights: (0..shape.dense).map(weight).collect() }
    }

    /// Writes sample number `index` into `row`, reusing its buffers.
    pub fn row(&self, index: u64, row: &mut Row) {
        let mut rng = SplitMix64::seed_from_u64(mix64(self.shape.seed).wrapping_add(mix64(index)));
        row.ids.clear();
        row.dense.clear();
        row.logit = BIAS;
        for field in 0..self.shape.fields {
            let id = self.rank(uniform(rng.next_u64()));
            row.logit += self.weight(field, id);
            row.ids.push(id);
        }
        for weight in &self.dense_weights {
            let x = gauss(rng.next_u64()) as f32;
            row.logit += weight * f64::from(x);
            row.dense.push(x);
        }
        row.label = uniform(rng.next_u64()) < sigmoid(row.logit);
    }

    fn weight(&self, field: usize, id: u64) -> f64 {
        let id_hash = mix64((field as u64 + 1) << 48 ^ id);
        WEIGHT_STD * gauss(mix64(self.shape.seed ^ id_hash))
    }

    /// Maps `u` through the inverse CDF of the continuous power law and truncates the result to a
    /// rank.
    fn rank(&self, u: f64) -> u64 {
        let n = self.shape.ids_per_field as f64 + 1.0;
        let s = self.shape.exponent;
        let x = if (s - 1.0).abs() < 1e-9 {
            n.powf(u)
        } else {
            (1.0 + u * (n.powf(1.0 - s) - 1.0)).powf(1.0 / (1.0 - s))
        };
        (x as u64).clamp(1, self.shape.ids_per_field) - 1
    }
}

/// Maps random bits to a uniform value in [0, 1).
fn uniform(bits: u64) -> f64 {
    (bits >> 11) as f64 / (1_u64 << 53) as f64
}

/// Approximates N(0, 1) by summing four 16-bit uniform values. The result is identical on every
/// machine.
fn gauss(bits: u64) -> f64 {
    let sum: u64 = (0..4).map(|i| bits >> (16 * i) & 0xffff).sum();
    (sum as f64 / 65_535.0 - 2.0) * 3.0_f64.sqrt()
}

fn sigmoid(x: f64) -> f64 {
    1.0 / (1.0 + (-x).exp())
}
