//! The inner loop of a search: products of 8-bit rows with one 16-bit query.

/// The length of a row is a multiple of this.
pub(super) const LANES: usize = 16;

/// Writes the product of `query` with each of the `rows` of the matrix `codes` to `out`.
pub(super) fn products(codes: &[i8], rows: &[u16], query: &[i16], out: &mut [i32]) {
    let done = vectorized(codes, rows, query, out);
    for (&row, out) in rows.iter().zip(out).skip(done) {
        let row = &codes[usize::from(row) * query.len()..];
        *out = row.iter().zip(query).map(|(&a, &b)| i32::from(a) * i32::from(b)).sum();
    }
}

/// Computes the first products, and returns their number.
#[cfg(not(target_arch = "x86_64"))]
fn vectorized(_: &[i8], _: &[u16], _: &[i16], _: &mut [i32]) -> usize {
    0
}

/// Computes the first products, and returns their number.
#[cfg(target_arch = "x86_64")]
fn vectorized(codes: &[i8], rows: &[u16], query: &[i16], out: &mut [i32]) -> usize {
    if !std::arch::is_x86_feature_detected!("avx2") {
        return 0;
    }
    // SAFETY: The CPU has AVX2.
    unsafe { avx2(codes, rows, query, out) }
}

/// Takes four rows at a time, which share the loads of the query and the horizontal sums.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn avx2(codes: &[i8], rows: &[u16], query: &[i16], out: &mut [i32]) -> usize {
    use std::arch::x86_64::{
        __m256i, _mm_add_epi32, _mm256_add_epi32, _mm256_castsi256_si128, _mm256_cvtepi8_epi16,
        _mm256_extracti128_si256, _mm256_hadd_epi32, _mm256_madd_epi16, _mm256_setzero_si256,
    };

    use bytemuck::cast;
    use downpour_core::simd::prefetch::prefetch;

    /// The number of groups whose rows are on their way from memory.
    const AHEAD: usize = 8;

    let query = query.as_chunks::<LANES>().0;
    let codes = codes.as_chunks::<LANES>().0;
    let width = query.len();
    let groups = rows.as_chunks::<4>().0;
    let fetch = |group: &[u16; 4]| {
        for &row in group {
            prefetch(codes.as_ptr().wrapping_add(usize::from(row) * width));
        }
    };
    groups.iter().take(AHEAD).for_each(fetch);
    for (index, (group, out)) in groups.iter().zip(out.as_chunks_mut::<4>().0).enumerate() {
        if let Some(later) = groups.get(index + AHEAD) {
            fetch(later);
        }
        let row = |at: usize| &codes[usize::from(group[at]) * width..][..width];
        let rows = [row(0), row(1), row(2), row(3)];
        let mut sums = [_mm256_setzero_si256(); 4];
        for (column, &part) in query.iter().enumerate() {
            let part: __m256i = cast(part);
            for (sum, row) in sums.iter_mut().zip(&rows) {
                let terms = _mm256_madd_epi16(_mm256_cvtepi8_epi16(cast(row[column])), part);
                *sum = _mm256_add_epi32(*sum, terms);
            }
        }
        let [a, b, c, d] = sums;
        let all = _mm256_hadd_epi32(_mm256_hadd_epi32(a, b), _mm256_hadd_epi32(c, d));
        *out = cast(_mm_add_epi32(_mm256_castsi256_si128(all), _mm256_extracti128_si256::<1>(all)));
    }
    groups.len() * 4
}
