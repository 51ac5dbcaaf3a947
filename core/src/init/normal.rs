//! Normally distributed elements, several at once.
//!
//! Most lie within 0.425 of the median, where the quantile is a quotient of polynomials. The others, three in twenty, need a logarithm and a root: they are
//! computed apart, again several at once, so that no branch depends on what is drawn.

use std::iter;
use std::ops::Range;

use super::element_counter;
use crate::instruction_set::InstructionSet;
use crate::mix::mix64;

/// No quantile is larger: that of 2^-53 is -8.21.
pub(super) const QUANTILE_MAX: f64 = 8.3;

/// Elements that are drawn ahead at most: they are to stay in the second cache.
const AHEAD_MAX: usize = 1 << 14;
/// So many rows in a row may have been expected in vain.
const SKIPPED_MAX: usize = 4;

/// Bits of 1.0; those of its fraction are 0.
const ONE: u64 = 1023 << 52;
const TWO_POW_MINUS_53: f64 = 1.0 / (1u64 << 53) as f64;

/// Standard normal values of rows that will be wanted soon. A short row by itself waits for its divisions and its root one after the other; those of
/// many overlap. What is here changes nothing but speed: a row is known by its stream, of which alone its values are a function.
#[derive(Debug, Default)]
pub struct Drawn {
    /// Stream of each row, and where its values are.
    rows: Vec<(u64, Range<usize>)>,
    values: Vec<f64>,
    /// Rows that were taken or passed over.
    taken: usize,
}

impl Drawn {
    /// Of rows with these streams and lengths, as far as there is room.
    pub(super) fn ahead(rows: impl Iterator<Item = (u64, usize)>) -> Self {
        let mut count = 0;
        let rows = rows.take_while(|(_, len)| {
            count += len;
            count <= AHEAD_MAX
        });
        Self::by(InstructionSet::best(), rows)
    }

    fn by(instructions: InstructionSet, wanted: impl Iterator<Item = (u64, usize)>) -> Self {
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
        Drawn { rows, values, taken: 0 }
    }

    /// Writes the elements of a row with this mean and spread, whether it was drawn ahead or not.
    #[inline]
    pub(super) fn fill(&mut self, stream: u64, mean: f64, std: f64, weights: &mut [f32]) {
        let alone;
        let values = match self.take(stream, weights.len()) {
            Some(values) => values,
            None => {
                alone = Self::by(InstructionSet::best(), iter::once((stream, weights.len())));
                &alone.values
            }
        };
        for (x, value) in weights.iter_mut().zip(values) {
            *x = (mean + std * value) as f32;
        }
    }

    #[inline]
    fn take(&mut self, stream: u64, len: usize) -> Option<&[f64]> {
        let mut next = self.rows[self.taken..].iter().take(SKIPPED_MAX + 1);
        self.taken += 1 + next.position(|(of, values)| (*of, values.len()) == (stream, len))?;
        Some(&self.values[self.rows[self.taken - 1].1.clone()])
    }
}

/// Writes for each element of each row a number between 0 and 1.
#[inline(always)]
fn probabilities(rows: &[(u64, Range<usize>)], values: &mut [f64]) {
    // Mixed in one loop over all rows, not in a short one for each.
    let mut counters = Vec::with_capacity(values.len());
    for (stream, own) in rows {
        counters.extend((0..own.len()).map(|at| element_counter(*stream, at as u64 + 1)));
    }
    for (value, &counter) in values.iter_mut().zip(&counters) {
        // (2 * (bits >> 12) + 1) * 2^-53, exactly, without a conversion that few processors can do to several at once.
        *value = (f64::from_bits(mix64(counter) >> 12 | ONE) - 1.0) + TWO_POW_MINUS_53;
    }
}

/// Replaces probabilities, all between 0 and 1, by the quantiles of the standard normal distribution (AS 241, PPND16), to about 16 digits.
#[inline(always)]
fn quantiles(values: &mut [f64]) {
    let (mut places, mut count) = (vec![0u32; values.len()], 0);
    for (place, p) in (0..).zip(&*values) {
        // Written in any case: what is in no tail is overwritten by the next.
        places[count] = place;
        count += usize::from((p - 0.5).abs() > 0.425);
    }
    let mut tails: Vec<f64> = places[..count].iter().map(|&place| values[place as usize]).collect();
    let mut roots = vec![0.0; count];
    for (root, &p) in roots.iter_mut().zip(&tails) {
        *root = (-ln(if p < 0.5 { p } else { 1.0 - p })).sqrt();
    }
    for (tail, root) in tails.iter_mut().zip(&roots) {
        *tail = quotient(&TAIL, root - 1.6).copysign(*tail - 0.5);
    }
    for value in &mut *values {
        *value = centre(*value);
    }
    for ((&place, &near), &root) in places.iter().zip(&tails).zip(&roots) {
        values[place as usize] = if root <= 5.0 { near } else { far_tail(root).copysign(near) };
    }
}

/// Quantile of a probability that is within 0.425 of a half.
#[inline(always)]
fn centre(p: f64) -> f64 {
    let q = p - 0.5;
    let r = 0.180625 - q * q;
    polynomial(&CENTRE.0, r) * q / polynomial(&CENTRE.1, r)
}

/// Once in 10^11 elements.
#[cold]
fn far_tail(root: f64) -> f64 {
    quotient(&FAR_TAIL, root - 5.0)
}

#[inline(always)]
fn quotient((above, below): &Rational, r: f64) -> f64 {
    polynomial(above, r) / polynomial(below, r)
}

/// Natural logarithm of a positive normal number, to about 16 digits: with x = 2^e · m, m in (√½, √2], and s = (m−1)/(m+1),
/// it is e·ln 2 + 2·(s + s³/3 + … + s²¹/21).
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

/// Horner's rule; coefficients from the highest power down.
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

/// |p − ½| ≤ 0.425, in 0.425² − (p − ½)².
const CENTRE: Rational = (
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
/// √(−ln tail) ≤ 5, in √(−ln tail) − 1.6.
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
/// Beyond, in √(−ln tail) − 5.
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

    /// Against `golden/init.py`, to the bit.
    #[test]
    fn quantiles_equal_the_second_implementation() {
        let golden: serde_json::Value =
            serde_json::from_str(include_str!("../../testdata/init.json")).unwrap();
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
    fn rows_are_taken_in_their_order_past_a_few_that_nobody_wants_and_within_bounds() {
        let mut drawn = Drawn::ahead((0..).map(|stream| (stream, 16)));
        assert_eq!(drawn.values.len(), AHEAD_MAX);
        let wanted = [(0, 16), (99, 16), (1, 17), (1, 16), (6, 16), (5, 16)];
        let found = wanted.map(|(stream, len)| drawn.take(stream, len).is_some());
        assert_eq!(found, [true, false, false, true, true, false]);
    }

    proptest! {
        #[test]
        fn a_row_has_the_same_bits_with_every_instruction_set_at_every_length_and_among_any_others(
            rows in prop::collection::vec((any::<u64>(), 0usize..100), 0..30),
        ) {
            let bits = |values: &[f64]| values.iter().map(|value| value.to_bits()).collect::<Vec<_>>();
            for set in InstructionSet::all().into_iter().filter_map(|(_, set)| set) {
                let mut together = Drawn::by(set, rows.iter().copied());
                for &(stream, len) in &rows {
                    let alone = Drawn::ahead(iter::once((stream, 100))).values;
                    prop_assert_eq!(together.take(stream, len).map(bits), Some(bits(&alone[..len])));
                }
            }
        }
    }
}
