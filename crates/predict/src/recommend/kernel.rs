//! The inner loop of a search: products of 8-bit vectors with one 16-bit query.
//!
//! The vectors of a group of items are interleaved, so that each SIMD lane sums one item's product.
//! For one query, memory bandwidth is the limit, so prefetching later groups gains nothing. For
//! many, it is the widening of the codes to 16 bits, so they share one [widened](widen) copy.

use bytemuck::Pod;
use downpour_core::simd::instruction_set::InstructionSet;

/// The number of items in a group. A mask has one bit for each.
pub(super) const GROUP_ITEMS: usize = u32::BITS as usize;

/// Two consecutive elements of every vector of a group, which together fill a cache line.
pub(super) type Line<C = i8> = [[C; 2]; GROUP_ITEMS];

/// The number of arrays that hold a group's lines in turn. A core reads four sequences from memory
/// in two thirds of the time that it needs for one of the same total length.
pub(super) const STRIPES: usize = 4;

/// The lines of a group in each stripe.
pub(super) type Stored<'a> = [&'a [Line]; STRIPES];

/// One line of each stripe, with 16 bits for each code.
pub(super) type WideLines = [Line<i16>; STRIPES];

/// The codes of a group, as they are stored or widened.
pub(super) trait Group: Copy {
    type Code: Pod + Into<i32>;

    /// Iterates over the next line of every stripe.
    fn lines(&self) -> impl Iterator<Item = [&Line<Self::Code>; STRIPES]>;
}

impl Group for Stored<'_> {
    type Code = i8;

    #[inline(always)]
    fn lines(&self) -> impl Iterator<Item = [&Line; STRIPES]> {
        let [first, second, third, fourth] = *self;
        let lines = first.iter().zip(second).zip(third).zip(fourth);
        lines.map(|(((first, second), third), fourth)| [first, second, third, fourth])
    }
}

impl Group for &[WideLines] {
    type Code = i16;

    #[inline(always)]
    fn lines(&self) -> impl Iterator<Item = [&Line<i16>; STRIPES]> {
        self.iter().map(WideLines::each_ref)
    }
}

/// Copies a group to `buffer`.
pub(super) fn widen<'a>(group: Stored, buffer: &'a mut Vec<WideLines>) -> &'a [WideLines] {
    buffer.resize(group[0].len(), bytemuck::Zeroable::zeroed());
    InstructionSet::best().run(
        #[inline(always)]
        || {
            for (wide, narrow) in buffer.iter_mut().zip(group.lines()) {
                for (wide, narrow) in wide.iter_mut().zip(narrow) {
                    let codes = wide.as_flattened_mut().iter_mut().zip(narrow.as_flattened());
                    for (wide, &code) in codes {
                        *wide = code.into();
                    }
                }
            }
        },
    );
    buffer
}

/// Tests whether items can be among the best of a query.
pub(super) struct Bound {
    /// The query's elements, in pairs like the lines.
    pub(super) codes: Vec<[[i16; 2]; STRIPES]>,
    /// The most that rounding can have taken from a product of codes.
    pub(super) slack: f32,
    /// The score that an item must reach, in units of the query's scale.
    pub(super) threshold: f32,
}

impl Bound {
    /// Returns the mask of the items whose score may reach the threshold.
    pub(super) fn candidates(&self, group: impl Group, scales: &[f32; GROUP_ITEMS]) -> u32 {
        #[cfg(target_arch = "x86_64")]
        if std::arch::is_x86_feature_detected!("avx2") {
            // SAFETY: The CPU has AVX2.
            return unsafe { self.avx2(group, scales) };
        }
        self.portable(group, scales)
    }

    fn portable(&self, group: impl Group, scales: &[f32; GROUP_ITEMS]) -> u32 {
        let mut sums = [0; GROUP_ITEMS];
        for (pair, line) in self.codes.as_flattened().iter().zip(group.lines().flatten()) {
            let [first, second] = pair.map(i32::from);
            for (sum, item) in sums.iter_mut().zip(line) {
                let item: [i32; 2] = item.map(Into::into);
                *sum += first * item[0] + second * item[1];
            }
        }
        let passes =
            |item: usize| (sums[item] as f32 + self.slack) * scales[item] >= self.threshold;
        (0..GROUP_ITEMS).fold(0, |mask, item| mask | u32::from(passes(item)) << item)
    }

    #[cfg(target_arch = "x86_64")]
    #[target_feature(enable = "avx2")]
    fn avx2<G: Group>(&self, group: G, scales: &[f32; GROUP_ITEMS]) -> u32 {
        use std::arch::x86_64::{
            _CMP_GE_OQ, _mm256_add_epi32, _mm256_add_ps, _mm256_cmp_ps, _mm256_cvtepi8_epi16,
            _mm256_cvtepi32_ps, _mm256_madd_epi16, _mm256_movemask_ps, _mm256_mul_ps,
            _mm256_set1_epi32, _mm256_set1_ps, _mm256_setzero_si256,
        };

        use bytemuck::{bytes_of, cast, pod_read_unaligned};

        const LANES: usize = 8;

        let mut sums = [_mm256_setzero_si256(); GROUP_ITEMS / LANES];
        // With `zip`, the loads would have an index, which costs Intel's CPUs an operation each.
        let mut codes = self.codes.iter();
        for lines in group.lines() {
            let Some(pairs) = codes.next() else { break };
            for (line, &pair) in lines.iter().zip(pairs) {
                let pair = _mm256_set1_epi32(cast(pair));
                for (sum, items) in sums.iter_mut().zip(line.as_chunks::<LANES>().0) {
                    let items = match size_of::<G::Code>() {
                        1 => _mm256_cvtepi8_epi16(pod_read_unaligned(bytes_of(items))),
                        _ => pod_read_unaligned(bytes_of(items)),
                    };
                    *sum = _mm256_add_epi32(*sum, _mm256_madd_epi16(items, pair));
                }
            }
        }
        let mut mask = [0; GROUP_ITEMS / LANES];
        for ((bits, sum), &scales) in mask.iter_mut().zip(sums).zip(scales.as_chunks::<LANES>().0) {
            let products = _mm256_add_ps(_mm256_cvtepi32_ps(sum), _mm256_set1_ps(self.slack));
            let bounds = _mm256_mul_ps(products, cast(scales));
            let passes = _mm256_cmp_ps::<_CMP_GE_OQ>(bounds, _mm256_set1_ps(self.threshold));
            *bits = _mm256_movemask_ps(passes) as u8;
        }
        u32::from_le_bytes(mask)
    }
}

#[cfg(test)]
mod tests {
    use std::array::from_fn;

    use super::*;

    #[test]
    fn every_cpu_finds_the_same_candidates() {
        let lines: [Line; 2 * STRIPES] =
            from_fn(|line| from_fn(|item| [(37 * item + line) as i8, (91 * item * line) as i8]));
        let group: Stored = from_fn(|stripe| &lines[2 * stripe..][..2]);
        let scales = from_fn(|item| 1.0 + item as f32 / 8.0);
        for threshold in (-100..100).map(|step| 2e5 * step as f32) {
            let codes = vec![[[32_766, -32_766], [5, -9_000], [12_345, 0], [-1, 700]]; 2];
            let bound = Bound { codes, slack: 4e4, threshold };
            let expected = bound.portable(group, &scales);
            assert_eq!(bound.candidates(group, &scales), expected);
            assert_eq!(bound.candidates(widen(group, &mut Vec::new()), &scales), expected);
        }
    }
}
