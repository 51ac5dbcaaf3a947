//! The value of a parameter that was never pushed: a pure function of (seed, variable, key), the same on every machine.
//!
//! Element `i` of row `key` uses the 64 bits
//!
//! ```text
//! stream = mix64(key ^ mix64(seed ^ mix64(variable_salt)))
//! bits   = mix64(stream + (i + 1) * 0x9E3779B97F4A7C15)        // wrapping: SplitMix64 seeded with `stream`
//! ```
//!
//! - uniform: `u = (bits >> 40) * 2^-24`, the result is `low + (high - low) * u`;
//! - normal: `p = (2 * (bits >> 12) + 1) * 2^-53`, the result is `mean + std * quantile(p)`, with the quantile function of
//!   the standard normal distribution by Wichura's algorithm AS 241 (PPND16; Applied Statistics 37, 1988), whose logarithm is
//!   the fixed series of `ln`.
//!
//! All of it is f64 arithmetic with + − × ÷ √ in the order written, rounded once to f32 at the end: no fused multiply-add and
//! no function of the platform's math library. `golden/init.py` is a second implementation; it made `testdata/init.json`.

use crate::mix::mix64;
use crate::parameter::{InvalidParameter, require};

pub use normal::Drawn;
use normal::QUANTILE_MAX;

mod normal;

/// How a row begins. `Zeros` suits wide (linear) weights and counters; `Uniform` or `Normal` with a spread of about
/// `1 / sqrt(dim)` or less suits embeddings.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Init {
    /// Every element is 0.
    Zeros,
    /// Every element is this value.
    Constant(f32),
    /// Evenly spread over 2^24 values from `low` to `high`; `high` itself appears only by rounding.
    Uniform {
        /// Smallest value.
        low: f32,
        /// Upper bound.
        high: f32,
    },
    /// Normally distributed, not truncated: no value is further than 8.3 `std` from `mean`.
    Normal {
        /// Centre.
        mean: f32,
        /// Standard deviation.
        std: f32,
    },
}

impl Init {
    /// Refuses what could give a value that is not finite, and names the field.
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
                let furthest = f64::from(mean).abs() + QUANTILE_MAX * f64::from(std);
                let fits = furthest <= f64::from(f32::MAX);
                require(fits, "init.normal.std", std, "small enough that all values are finite")
            }
        }
    }
}

/// The first values of the rows of one variable.
#[derive(Clone, Copy, Debug)]
pub struct Initializer {
    init: Init,
    /// Of the job's seed and the variable.
    mixed: u64,
}

impl Initializer {
    /// `variable_salt` is [`salt`](crate::mix::salt) of the variable's *name*, which restores and renumbered variables keep. `init` has passed
    /// [`Init::validate`].
    #[must_use]
    pub fn new(init: Init, seed: u64, variable_salt: u64) -> Self {
        Initializer { init, mixed: mix64(seed ^ mix64(variable_salt)) }
    }

    /// Does together what is slow about rows that will be [written](Initializer::write) in this order: each is a variable, a key and a dimension.
    pub fn draw<'a>(rows: impl Iterator<Item = (&'a Initializer, u64, usize)>) -> Drawn {
        let normal = rows.filter(|(of, ..)| matches!(of.init, Init::Normal { .. }));
        Drawn::ahead(normal.map(|(of, key, dim)| (of.stream(key), dim)))
    }

    /// Writes row `key` into `out`, whose length is the row's dimension. Every value is finite; element `i` depends neither on `out.len()` nor on `drawn`.
    pub fn write(&self, key: u64, drawn: &mut Drawn, out: &mut [f32]) {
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
            Init::Normal { mean, std } => drawn.fill(stream, mean.into(), std.into(), out),
        }
    }

    #[inline]
    fn stream(&self, key: u64) -> u64 {
        mix64(key ^ self.mixed)
    }
}

/// Between the streams of two elements of a row.
pub const ELEMENT_STEP: u64 = 0x9E37_79B9_7F4A_7C15;

const TWO_POW_MINUS_24: f64 = 1.0 / (1u64 << 24) as f64;

/// Mixed, it gives the 64 random bits of element `n`, counted from 1.
#[inline(always)]
fn element_counter(stream: u64, n: u64) -> u64 {
    stream.wrapping_add(n.wrapping_mul(ELEMENT_STEP))
}

#[cfg(test)]
mod tests;
