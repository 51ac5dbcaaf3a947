//! Vectorized sampling from the normal distribution.
//!
//! Most probabilities are within 0.425 of the median, where the quantile is a rational function.
//! The other 15% need a logarithm and a square root. They are gathered and computed in a separate
//! vectorized loop, so that no branch depends on the sampled values.

use std::iter;
use std::ops::Range;

use super::element_counter;
use crate::hash::mix64;
use crate::simd::instruction_set::InstructionSet;

/// Upper bound on the magnitude of a quantile. The quantile of 2^-53 is -8.21.
pub(super) const QUANTILE_MAX: f64 = 8.3;

/// Maximum number of precomputed elements, chosen so that they stay in the L2 cache.
const AHEAD_MAX: usize = 1 << 14;
/// Maximum number of consecutive unused rows that a lookup skips.
const SKIPPED_MAX: usize = 4;

/// Bit pattern of 1.0, whose mantissa bits are all 0.
const ONE: u64 = 1023 << 52;
const TWO_POW_MINUS_53: f64 = 1.0 / (1u64 << 53) as f64;

/// Precomputed standard normal samples for rows that are about to be initialized.
///
/// A short row on its own is bound by the latency of its divisions and square root, which overlap
/// when many rows are batched. The contents affect only performance: a row is identified by its
/// stream, which alone determines its values.
#[derive(Debug, Default)]
pub struct NormalSamples {
    /// The stream of each row and the range of its samples in `values`.
    rows: Vec<(u64, Range<usize>)>,
    values: Vec<f64>,
    /// Number of rows that were consumed or skipped.
    taken: usize,
    /// The streams and lengths of the rows that follow `rows`.
    later: std::vec::IntoIter<(u64, usize)>,
}

impl NormalSamples {
    /// Precomputes samples for rows with the given streams and lengths, [`AHEAD_MAX`] elements at a
    /// time.
    pub(super) fn precompute(rows: impl Iterator<Item = (u64, usize)>) -> Self {
        let mut samples = Self { later: Vec::from_iter(rows).into_iter(), ..Self::default() };
        samples.refill();
        samples
    }

    /// Computes the rows that have not been taken, as far as they fit.
    fn refill(&mut self) {
        let mut later = std::mem::take(&mut self.later);
        if later.len() == 0 {
            return;
        }
        let mut count = 0;
        let is_within = |(_, len): &&(u64, usize)| {
            count += len;
            count - len < AHEAD_MAX
        };
        let rows = later.as_slice().iter().take_while(is_within).count();
        let left = self.rows[self.taken..].iter().map(|(stream, range)| (*stream, range.len()));
        let next =
            Self::compute_with(InstructionSet::best(), left.chain(later.by_ref().take(rows)));
        *self = Self { later, ..next };
    }

    fn compute_with(
        instructions: InstructionSet,
        wanted: impl Iterator<Item = (u64, usize)>,
    ) -> Self {
        let mut end = 0;
        let place = |(stream, len)| {
            end += len;
            (stream, end - len..end)
        };
        let rows: Vec<_> = wanted.map(place).collect();
        let mut values = vec![0.0; end];
        instructions.run(
            #[inline(always)]
            || {
                probabilities(&rows, &mut values);
                quantiles(&mut values);
            },
        );
        NormalSamples { rows, values, ..Self::default() }
    }

    /// Writes a row with the given mean and standard deviation, computing its samples if they were
    /// not precomputed.
    #[inline]
    pub(super) fn fill(&mut self, stream: u64, mean: f64, std: f64, weights: &mut [f32]) {
        let alone;
        let values = match self.take(stream, weights.len()) {
            Some(values) => values,
            None => {
                alone =
                    Self::compute_with(InstructionSet::best(), iter::once((stream, weights.len())));
                &alone.values
            }
        };
        for (x, value) in weights.iter_mut().zip(values) {
            *x = (mean + std * value) as f32;
        }
    }

    #[inline]
    fn take(&mut self, stream: u64, len: usize) -> Option<&[f64]> {
        if self.rows.len() - self.taken <= SKIPPED_MAX {
            self.refill();
        }
        let mut next = self.rows[self.taken..].iter().take(SKIPPED_MAX + 1);
        self.taken += 1 + next
            .position(|(row_stream, values)| (*row_stream, values.len()) == (stream, len))?;
        Some(&self.values[self.rows[self.taken - 1].1.clone()])
    }
}

/// Writes a uniform sample in (0, 1) for each element of each row.
#[inline(always)]
fn probabilities(rows: &[(u64, Range<usize>)], values: &mut [f64]) {
    // Collect the counters first, so that hashing is one long loop instead of a short loop per row.
    let mut counters = Vec::with_capacity(values.len());
    for (stream, range) in rows {
        counters.extend((0..range.len()).map(|at| element_counter(*stream, at as u64 + 1)));
    }
    for (value, &counter) in values.iter_mut().zip(&counters) {
        // Computes (2 * (bits >> 12) + 1) * 2^-53 exactly, avoiding an integer-to-float conversion
        // that few CPUs can vectorize.
        *value = (f64::from_bits(mix64(counter) >> 12 | ONE) - 1.0) + TWO_POW_MINUS_53;
    }
}

/// Replaces each probability in (0, 1) with its standard normal quantile (AS 241, PPND16), accurate
/// to about 16 digits.
#[inline(always)]
fn quantiles(values: &mut [f64]) {
    let mut indices = vec![0u32; values.len()];
    let mut count = 0;
    for (place, p) in (0..).zip(&*values) {
        // Store unconditionally to avoid a branch. The next iteration overwrites an index that is
        // not in a tail.
        indices[count] = place;
        count += usize::from((p - 0.5).abs() > 0.425);
    }
    let mut tails: Vec<f64> =
        indices[..count].iter().map(|&place| values[place as usize]).collect();
    let mut roots = vec![0.0; count];
    for (root, &p) in roots.iter_mut().zip(&tails) {
        *root = (-ln(if p < 0.5 { p } else { 1.0 - p })).sqrt();
    }
    for (tail, root) in tails.iter_mut().zip(&roots) {
        *tail = quotient(&TAIL, root - 1.6).copysign(*tail - 0.5);
    }
    for value in &mut *values {
        *value = center(*value);
    }
    for ((&place, &near), &root) in indices.iter().zip(&tails).zip(&roots) {
        values[place as usize] = if root <= 5.0 { near } else { far_tail(root).copysign(near) };
    }
}

/// Returns the quantile of a probability within 0.425 of 0.5.
#[inline(always)]
fn center(p: f64) -> f64 {
    let q = p - 0.5;
    let r = 0.180625 - q * q;
    polynomial(&CENTER.0, r) * q / polynomial(&CENTER.1, r)
}

/// Returns the quantile in the far tail, which about one in 10^11 elements reaches.
#[cold]
fn far_tail(root: f64) -> f64 {
    quotient(&FAR_TAIL, root - 5.0)
}

#[inline(always)]
fn quotient((numerator, denominator): &Rational, r: f64) -> f64 {
    polynomial(numerator, r) / polynomial(denominator, r)
}

/// Natural logarithm of a positive normal number, to about 16 digits: with x = 2^e · m, m in (√½,
/// √2], and s = (m−1)/(m+1), it is e·ln 2 + 2·(s + s³/3 + … + s²¹/21).
#[inline(always)]
fn ln(x: f64) -> f64 {
    const MANTISSA: u64 = (1 << 52) - 1;
    let mantissa = f64::from_bits((x.to_bits() & MANTISSA) | ONE);
    let large = mantissa > std::f64::consts::SQRT_2;
    let mantissa = if large { mantissa * 0.5 } else { mantissa };
    let s = (mantissa - 1.0) / (mantissa + 1.0);
    let exponent = (x.to_bits() >> 52) as i32 - 1023 + i32::from(large);
    f64::from(exponent) * std::f64::consts::LN_2 + 2.0 * s * polynomial(&LN_SERIES, s * s)
}

/// Evaluates a polynomial by Horner's rule. Coefficients start with the highest power.
#[inline(always)]
fn polynomial<const N: usize>(coefficients: &[f64; N], x: f64) -> f64 {
    coefficients[1..].iter().fold(coefficients[0], |sum, c| sum * x + c)
}

const LN_SERIES: [f64; 11] = [
    1.0 / 21.0,
    1.0 / 19.0,
    1.0 / 17.0,
    1.0 / 15.0,
    1.0 / 13.0,
    1.0 / 11.0,
    1.0 / 9.0,
    1.0 / 7.0,
    1.0 / 5.0,
    1.0 / 3.0,
    1.0,
];

/// Numerator and denominator of a rational function.
type Rational = ([f64; 8], [f64; 8]);

/// Approximation for |p − ½| ≤ 0.425, as a function of 0.425² − (p − ½)².
const CENTER: Rational = (
    [
        2509.0809287301227,
        33430.57558358813,
        67265.7709270087,
        45921.95393154987,
        13731.69376550946,
        1971.5909503065513,
        133.14166789178438,
        3.3871328727963665,
    ],
    [
        5226.495278852854,
        28729.085735721943,
        39307.89580009271,
        21213.794301586597,
        5394.196021424751,
        687.1870074920579,
        42.31333070160091,
        1.0,
    ],
);
/// Approximation for √(−ln tail) ≤ 5, as a function of √(−ln tail) − 1.6.
const TAIL: Rational = (
    [
        0.0007745450142783414,
        0.022723844989269184,
        0.2417807251774506,
        1.2704582524523684,
        3.6478483247632045,
        5.769497221460691,
        4.630337846156546,
        1.4234371107496835,
    ],
    [
        1.0507500716444169e-09,
        0.0005475938084995345,
        0.015198666563616457,
        0.14810397642748008,
        0.6897673349851,
        1.6763848301838038,
        2.053191626637759,
        1.0,
    ],
);
/// Approximation for √(−ln tail) > 5, as a function of √(−ln tail) − 5.
const FAR_TAIL: Rational = (
    [
        2.0103343992922881e-07,
        2.7115555687434876e-05,
        0.0012426609473880784,
        0.026532189526576124,
        0.29656057182850487,
        1.7848265399172913,
        5.463784911164114,
        6.657904643501103,
    ],
    [
        2.0442631033899397e-15,
        1.421511758316446e-07,
        1.8463183175100548e-05,
        0.0007868691311456133,
        0.014875361290850615,
        0.1369298809227358,
        0.599832206555888,
        1.0,
    ],
);

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Compares bit for bit with `golden/init.py`.
    #[test]
    fn quantiles_match_the_reference_implementation() {
        let golden: serde_json::Value =
            serde_json::from_str(include_str!("../../../testdata/init.json")).unwrap();
        for pair in golden["quantiles"].as_array().unwrap() {
            let bits = |at: usize| u64::from_str_radix(pair[at].as_str().unwrap(), 16).unwrap();
            let mut values = [f64::from_bits(bits(0)); 45];
            quantiles(&mut values);
            assert!(values.iter().all(|value| value.to_bits() == bits(1)), "{pair}");
        }
    }

    #[test]
    fn ln_agrees_with_the_platform() {
        for n in 1..10_000 {
            let x = f64::from(n) * f64::from(n) * 1e-9;
            assert!((ln(x) - x.ln()).abs() <= 4e-16 * x.ln().abs().max(1.0), "{x}");
        }
        assert_eq!(ln(1.0).to_bits(), 0);
    }

    #[test]
    fn samples_are_bounded_and_taken_in_order_with_few_skips() {
        let mut samples = NormalSamples::precompute((0..3000).map(|stream| (stream, 16)));
        assert_eq!(samples.values.len(), AHEAD_MAX);
        let wanted = [(0, 16), (99, 16), (1, 17), (1, 16), (6, 16), (5, 16)];
        let found = wanted.map(|(stream, len)| samples.take(stream, len).is_some());
        assert_eq!(found, [true, false, false, true, true, false]);
        assert!((7..3000).step_by(2).all(|stream| samples.take(stream, 16).is_some()));
        assert!(samples.values.len() < 2 * AHEAD_MAX);
    }

    proptest! {
        #[test]
        fn samples_do_not_depend_on_instruction_set_length_or_batch(
            rows in prop::collection::vec((any::<u64>(), 0usize..100), 0..30),
        ) {
            let bits = |values: &[f64]| values.iter().map(|value| value.to_bits()).collect::<Vec<_>>();
            for set in InstructionSet::all().into_iter().filter_map(|(_, set)| set) {
                let mut together = NormalSamples::compute_with(set, rows.iter().copied());
                for &(stream, len) in &rows {
                    let alone = NormalSamples::precompute(iter::once((stream, 100))).values;
                    prop_assert_eq!(together.take(stream, len).map(bits), Some(bits(&alone[..len])));
                }
            }
        }
    }
}
