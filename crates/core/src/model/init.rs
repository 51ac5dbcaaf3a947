//! Initial parameter values. The value of a parameter that was never pushed is a pure function of
//! (seed, variable, key) and is identical on every machine.
//!
//! Element `i` of row `key` uses these 64 bits:
//!
//! ```text
//! stream = mix64(key ^ mix64(seed ^ mix64(variable_salt)))
//! bits   = mix64(stream + (i + 1) * 0x9E3779B97F4A7C15)  // wrapping; SplitMix64 from `stream`
//! ```
//!
//! - Uniform: `u = (bits >> 40) * 2^-24`, and the result is `low + (high - low) * u`.
//! - Normal: `p = (2 * (bits >> 12) + 1) * 2^-53`, and the result is `mean + std * quantile(p)`.
//!   The standard normal quantile function is Wichura's algorithm AS 241 (PPND16; Applied
//!   Statistics 37, 1988), with the logarithm computed by the fixed series in `ln`.
//!
//! All arithmetic is f64, uses only + − × ÷ √ in the order written, and is rounded to f32 once at
//! the end. It uses no fused multiply-add and no platform math library. `golden/init.py` is an
//! independent implementation that generated `testdata/init.json`.

use crate::hash::mix64;
use crate::model::parameter::{InvalidParameter, require};

pub use normal::NormalSamples;
use normal::QUANTILE_MAX;

mod normal;

/// The distribution of a row's initial values. Use `Zeros` for wide (linear) weights and counters.
/// For embeddings, use `Uniform` or `Normal` with a scale of about `1 / sqrt(dim)` or less.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Init {
    /// Every element is 0.
    Zeros,
    /// Every element is this value.
    Constant(f32),
    /// Uniformly distributed over 2^24 values from `low` to `high`. `high` itself occurs only
    /// through rounding.
    Uniform {
        /// Lower bound, inclusive.
        low: f32,
        /// Upper bound.
        high: f32,
    },
    /// Normally distributed without truncation. Every value is within 8.3 `std` of `mean`.
    Normal {
        /// Mean.
        mean: f32,
        /// Standard deviation.
        std: f32,
    },
}

impl Init {
    /// Rejects parameters that could produce a non-finite value. The error names the invalid field.
    pub fn validate(&self) -> Result<(), InvalidParameter> {
        match *self {
            Self::Zeros => Ok(()),
            Self::Constant(value) => require(value.is_finite(), "init.constant", value, "finite"),
            Self::Uniform { low, high } => {
                require(low.is_finite(), "init.uniform.low", low, "finite")?;
                require(high.is_finite(), "init.uniform.high", high, "finite")?;
                require(low <= high, "init.uniform.low", low, "at most init.uniform.high")
            }
            Self::Normal { mean, std } => {
                require(mean.is_finite(), "init.normal.mean", mean, "finite")?;
                let valid = std.is_finite() && std >= 0.0;
                require(valid, "init.normal.std", std, "finite and at least 0")?;
                let max_magnitude = f64::from(mean).abs() + QUANTILE_MAX * f64::from(std);
                let fits = max_magnitude <= f64::from(f32::MAX);
                require(fits, "init.normal.std", std, "small enough that all values are finite")
            }
        }
    }
}

/// Generates the initial values of one variable's rows.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Initializer {
    init: Init,
    /// Hash of the job's seed and the variable's salt.
    mixed: u64,
}

impl Initializer {
    /// Creates an initializer. `variable_salt` is the [`salt`](crate::hash::salt) of the variable's
    /// *name*, which is stable across restores and renumbering. `init` must have passed
    /// [`Init::validate`].
    #[must_use]
    pub fn new(init: Init, seed: u64, variable_salt: u64) -> Self {
        Initializer { init, mixed: mix64(seed ^ mix64(variable_salt)) }
    }

    /// Precomputes, in one batch, the normal samples for rows that will be
    /// [written](Initializer::write) in this order. Each item is an initializer, a key and a
    /// dimension.
    pub fn presample<'a>(
        rows: impl Iterator<Item = (&'a Initializer, u64, usize)>,
    ) -> NormalSamples {
        let normal =
            rows.filter(|(initializer, ..)| matches!(initializer.init, Init::Normal { .. }));
        NormalSamples::precompute(
            normal.map(|(initializer, key, dim)| (initializer.stream(key), dim)),
        )
    }

    /// Writes the initial values of row `key` into `out`, whose length is the row's dimension.
    /// Every value is finite, and element `i` depends on neither `out.len()` nor `samples`.
    pub fn write(&self, key: u64, samples: &mut NormalSamples, out: &mut [f32]) {
        let stream = self.stream(key);
        match self.init {
            Init::Zeros => out.fill(0.0),
            Init::Constant(value) => out.fill(value),
            Init::Uniform { low, high } => {
                let (low, width) = (f64::from(low), f64::from(high) - f64::from(low));
                for (x, n) in out.iter_mut().zip(1..) {
                    let bits = mix64(element_counter(stream, n));
                    *x = (low + width * ((bits >> 40) as f64 * TWO_POW_MINUS_24)) as f32;
                }
            }
            Init::Normal { mean, std } => samples.fill(stream, mean.into(), std.into(), out),
        }
    }

    #[inline]
    fn stream(&self, key: u64) -> u64 {
        mix64(key ^ self.mixed)
    }
}

/// The SplitMix64 counter increment between consecutive elements of a row.
pub const ELEMENT_STEP: u64 = 0x9E37_79B9_7F4A_7C15;

const TWO_POW_MINUS_24: f64 = 1.0 / (1u64 << 24) as f64;

/// Returns the counter of element `n` (starting at 1). Hashing it gives the element's 64 random
/// bits.
#[inline(always)]
fn element_counter(stream: u64, n: u64) -> u64 {
    stream.wrapping_add(n.wrapping_mul(ELEMENT_STEP))
}

#[cfg(test)]
mod tests;
