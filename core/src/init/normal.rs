//! Normally distributed elements, several at once.
//!
//! Most lie within 0.425 of the median, where the quantile is a quotient of polynomials. The others, three in twenty, need a logarithm and a root: they are
//! computed apart, again several at once, so that no branch depends on what is drawn.

use crate::instruction_set::InstructionSet;

use super::element_bits;

/// No quantile is larger: that of 2^-53 is -8.21.
pub(super) const QUANTILE_MAX: f64 = 8.3;

/// Elements that are computed together.
const BLOCK: usize = 32;
/// That one instruction works on.
const LANES: usize = 4;

/// Bits of 1.0; those of its fraction are 0.
const ONE: u64 = 1023 << 52;
const TWO_POW_MINUS_53: f64 = 1.0 / (1u64 << 53) as f64;

type Lanes = [f64; LANES];

/// Elements with this mean and spread, from the random bits of a row.
pub(super) struct NormalRow {
    pub(super) stream: u64,
    pub(super) mean: f64,
    pub(super) std: f64,
}

impl NormalRow {
    pub(super) fn fill(&self, instructions: InstructionSet, weights: &mut [f32]) {
        instructions.run(
            #[inline(always)]
            || self.compute(weights),
        );
    }

    #[inline(always)]
    fn compute(&self, weights: &mut [f32]) {
        for (block, first) in weights.chunks_mut(BLOCK).zip((1..).step_by(BLOCK)) {
            // What is past the end is computed with the rest, and left.
            let mut values = [0.5; BLOCK];
            for (value, n) in values.iter_mut().zip(first..first + block.len() as u64) {
                // (2 * (bits >> 12) + 1) * 2^-53, exactly, without a conversion that few processors can do to several at once.
                let bits = element_bits(self.stream, n) >> 12 | ONE;
                *value = (f64::from_bits(bits) - 1.0) + TWO_POW_MINUS_53;
            }
            quantiles(&mut values, block.len());
            for (x, value) in block.iter_mut().zip(values) {
                *x = (self.mean + self.std * value) as f32;
            }
        }
    }
}

/// Replaces the first `count` probabilities, all between 0 and 1, by the quantiles of the standard normal distribution (AS 241, PPND16), to about 16 digits.
#[inline(always)]
fn quantiles(values: &mut [f64; BLOCK], count: usize) {
    // Where the tails are, and how likely it is to be further out.
    let (mut places, mut tails, mut far) = ([0; BLOCK], [0.25; BLOCK], 0);
    for (place, &p) in values[..count].iter().enumerate() {
        // Written in any case: what is not far is overwritten by the next.
        (places[far], tails[far]) = (place, if p - 0.5 < 0.0 { p } else { 1.0 - p });
        far += usize::from((p - 0.5).abs() > 0.425);
    }
    let signs = *values;
    for lanes in &mut tails.as_chunks_mut::<LANES>().0[..far.div_ceil(LANES)] {
        *lanes = tail(lanes);
    }
    for lanes in &mut values.as_chunks_mut::<LANES>().0[..count.div_ceil(LANES)] {
        *lanes = centre(lanes);
    }
    for (&place, x) in places[..far].iter().zip(tails) {
        values[place] = if signs[place] < 0.5 { -x } else { x };
    }
}

/// Quantiles of probabilities that are within 0.425 of a half.
#[inline(always)]
fn centre(p: &Lanes) -> Lanes {
    let q = p.map(|p| p - 0.5);
    let r = q.map(|q| 0.180625 - q * q);
    let (above, below) = (polynomial(&CENTRE.0, &r), polynomial(&CENTRE.1, &r));
    std::array::from_fn(|at| above[at] * q[at] / below[at])
}

/// How far out it is as likely as this to be further out.
#[inline(always)]
fn tail(p: &Lanes) -> Lanes {
    let r = ln(p).map(|ln| (-ln).sqrt());
    let near = quotient(&TAIL, &r, 1.6);
    if r.iter().all(|&r| r <= 5.0) {
        return near;
    }
    // Once in 10^11 elements.
    let far = quotient(&FAR_TAIL, &r, 5.0);
    std::array::from_fn(|at| if r[at] <= 5.0 { near[at] } else { far[at] })
}

#[inline(always)]
fn quotient((above, below): &Rational, r: &Lanes, offset: f64) -> Lanes {
    let r = r.map(|r| r - offset);
    let (above, below) = (polynomial(above, &r), polynomial(below, &r));
    std::array::from_fn(|at| above[at] / below[at])
}

/// Natural logarithm of positive normal numbers, to about 16 digits: with x = 2^e · m, m in (√½, √2], and s = (m−1)/(m+1),
/// it is e·ln 2 + 2·(s + s³/3 + … + s²¹/21).
#[inline(always)]
fn ln(x: &Lanes) -> Lanes {
    const MANTISSA: u64 = (1 << 52) - 1;
    let bits = x.map(f64::to_bits);
    let mantissa = bits.map(|bits| f64::from_bits((bits & MANTISSA) | (1023 << 52)));
    let large = mantissa.map(|mantissa| mantissa > std::f64::consts::SQRT_2);
    let s: Lanes = std::array::from_fn(|at| {
        let mantissa = if large[at] { mantissa[at] * 0.5 } else { mantissa[at] };
        (mantissa - 1.0) / (mantissa + 1.0)
    });
    let series = polynomial(&LN_SERIES, &s.map(|s| s * s));
    std::array::from_fn(|at| {
        let exponent = (bits[at] >> 52) as i32 - 1023 + i32::from(large[at]);
        f64::from(exponent) * std::f64::consts::LN_2 + 2.0 * s[at] * series[at]
    })
}

/// Horner's rule; coefficients from the highest power down.
#[inline(always)]
fn polynomial<const N: usize>(coefficients: &[f64; N], x: &Lanes) -> Lanes {
    coefficients[1..]
        .iter()
        .fold([coefficients[0]; LANES], |sum, c| std::array::from_fn(|at| sum[at] * x[at] + c))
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
            let mut values = [f64::from_bits(bits(0)); BLOCK];
            quantiles(&mut values, BLOCK);
            assert!(values.iter().all(|value| value.to_bits() == bits(1)), "{pair}");
        }
    }

    #[test]
    fn ln_agrees_with_the_platform() {
        for n in 1..10_000 {
            let x = f64::from(n) * f64::from(n) * 1e-9;
            for ln in ln(&[x; LANES]) {
                assert!((ln - x.ln()).abs() <= 4e-16 * x.ln().abs().max(1.0), "{x}");
            }
        }
        assert_eq!(ln(&[1.0; LANES]), [0.0; LANES]);
    }

    proptest! {
        #[test]
        fn every_instruction_set_and_every_length_gives_the_same_bits(stream: u64, len in 0usize..100) {
            let row = NormalRow { stream, mean: 0.5, std: 0.1 };
            let rows = InstructionSet::all().into_iter().filter_map(|(_, set)| set).map(|set| {
                let mut out = vec![0.0; len];
                row.fill(set, &mut out);
                out.into_iter().map(f32::to_bits).collect::<Vec<_>>()
            });
            let mut longer = vec![0.0; 100];
            row.compute(&mut longer);
            longer.truncate(len);
            let wanted: Vec<u32> = longer.into_iter().map(f32::to_bits).collect();
            for row in rows {
                prop_assert_eq!(&row, &wanted);
            }
        }
    }
}
