//! Finds keys in the ascending keys of a file, with the results of a binary search.
//!
//! Hashed keys are uniform, so interpolation lands within a few entries, and touches far fewer
//! pages than a binary search.

/// The number of interpolations of a search. Each one leaves the square root of the error.
const ROUNDS: usize = 4;
/// The number of keys around the last guess that are compared without a branch.
const WINDOW: usize = 8;

/// The search for one key.
#[derive(Clone, Copy, Default)]
pub(super) struct Search<'k> {
    keys: &'k [u64],
    key: u64,
    /// The mean number of keys per integer.
    density: f64,
    guess: usize,
}

impl<'k> Search<'k> {
    #[inline]
    pub(super) fn new(keys: &'k [u64], key: u64) -> Self {
        let span = keys.last().map_or(0, |last| last.wrapping_sub(keys[0]));
        let density = keys.len().saturating_sub(1) as f64 / (span as f64).max(1.0);
        Self { keys, key, density, guess: 0 }
    }

    /// Improves the guess of the key's position, and returns it.
    #[inline]
    pub(super) fn interpolate(&mut self) -> usize {
        if let Some(&found) = self.keys.get(self.guess) {
            let distance = (i128::from(self.key) - i128::from(found)) >> 1;
            let step = (distance as i64 as f64 * 2.0 * self.density) as i64;
            let guess = (self.guess as i64).saturating_add(step);
            self.guess = guess.clamp(0, self.keys.len() as i64 - 1) as usize;
        }
        self.guess
    }

    /// Returns the result of a binary search.
    #[inline]
    pub(super) fn finish(&self) -> Result<usize, usize> {
        let Self { keys, key, guess, .. } = *self;
        let start = guess.saturating_sub(WINDOW / 2);
        let Some(window) = keys[start..].first_chunk::<WINDOW>() else { return self.widen() };
        if key < window[0] || key > window[WINDOW - 1] {
            return self.widen();
        }
        let index = start + window.iter().filter(|&&other| other < key).count();
        if keys[index] == key { Ok(index) } else { Err(index) }
    }

    /// Doubles the range around the guess until it holds the key, which bounds the cost for raw
    /// keys at twice that of a binary search.
    fn widen(&self) -> Result<usize, usize> {
        let Self { keys, key, guess, .. } = *self;
        let Some(end) = keys.len().checked_sub(1) else { return Err(0) };
        let mut low = guess;
        let mut high = guess;
        let mut width = WINDOW;
        while (low > 0 && keys[low] > key) || (high < end && keys[high] < key) {
            (low, high) = match keys[low] > key && low > 0 {
                true => (low.saturating_sub(width), low),
                false => (high, (high + width).min(end)),
            };
            width *= 2;
        }
        let found = keys[low..=high].binary_search(&key);
        found.map(|index| low + index).map_err(|index| low + index)
    }
}

/// Brings `searches` close to their keys. They take turns, so that their cache misses overlap.
#[inline]
pub(super) fn approach(searches: &mut [Search]) {
    for _ in 0..ROUNDS {
        searches.iter_mut().for_each(|search| _ = search.interpolate());
    }
}

/// Finds one `key` in `keys`.
pub(super) fn position(keys: &[u64], key: u64) -> Result<usize, usize> {
    let mut search = [Search::new(keys, key)];
    approach(&mut search);
    search[0].finish()
}

#[cfg(test)]
mod tests {
    use downpour_core::hash::mix64;

    use super::*;

    #[test]
    fn search_agrees_with_binary_search() {
        let shapes: [fn(u64) -> u64; 4] =
            [mix64, |i| 3 * i + 5, |i| i.pow(5), |i| if i % 2 == 0 { i } else { u64::MAX - i }];
        for (shape, count) in
            shapes.iter().flat_map(|shape| [0, 1, 2, 17, 3000].map(|n| (shape, n)))
        {
            let mut keys = Vec::from_iter((0..count).map(shape));
            keys.sort_unstable();
            let near = keys.iter().flat_map(|&key| [key.wrapping_sub(1), key, key.wrapping_add(1)]);
            for key in near.chain([0, u64::MAX]) {
                assert_eq!(position(&keys, key), keys.binary_search(&key), "{key} of {count}");
            }
        }
    }
}
