//! Finds the best items of the current model with vectors that an older version has computed.
//!
//! The older vectors only choose candidates, which the current model scores.

use std::collections::{HashMap, HashSet};

use super::request::ITEMS_MAX;
use super::search::Hit;
use crate::Result;

/// The factor by which each further search takes more candidates.
const WIDENING: usize = 4;
/// A shorter result says too little about how far the vectors have moved.
const JUDGED_MIN: usize = 25;

/// Returns the number of candidates that the first search for `count` items takes.
pub(super) fn candidates(count: usize) -> usize {
    3 * count + 100
}

/// Returns the best `count` items by `score`, starting from the [`candidates`] in `found`.
///
/// If over 1% of the result was in the second half of the candidates, the vectors have moved so
/// far that better items are likely to lie beyond. `search` is then asked for more.
pub(super) fn best(
    count: usize,
    mut found: Vec<Hit>,
    search: impl Fn(usize) -> Vec<Hit>,
    mut score: impl FnMut(&[u32]) -> Result<Vec<f32>>,
) -> Result<Vec<Hit>> {
    let mut wanted = candidates(count);
    let judged = count.max(JUDGED_MIN);
    let mut scores = HashMap::new();
    loop {
        let items = found.iter().map(|hit| hit.item);
        let new = Vec::from_iter(items.filter(|item| !scores.contains_key(item)));
        scores.extend(new.iter().copied().zip(score(&new)?));
        let mut hits = Vec::from_iter(scores.iter().map(|(&item, &score)| Hit { item, score }));
        hits.sort_unstable();
        hits.truncate(judged);
        let second_half: HashSet<_> = found[found.len() / 2..].iter().map(|hit| hit.item).collect();
        let risen = hits.iter().filter(|hit| second_half.contains(&hit.item)).count();
        if 100 * risen <= judged || found.len() < wanted || wanted >= ITEMS_MAX {
            hits.truncate(count);
            return Ok(hits);
        }
        wanted = (WIDENING * wanted).min(ITEMS_MAX);
        found = search(wanted);
    }
}

#[cfg(test)]
mod tests {
    use downpour_features::Salt;

    use super::*;

    const ITEMS: u64 = 50_000;

    fn top(scores: &[f32], k: usize) -> Vec<Hit> {
        let mut hits = Vec::from_iter((0..).zip(scores).map(|(item, &score)| Hit { item, score }));
        hits.sort_unstable();
        hits.truncate(k);
        hits
    }

    /// Returns the number of true results and of scored items, after each score has moved by noise
    /// of `drift` times its own spread.
    fn search_after(drift: f32, count: usize) -> (usize, usize) {
        let bell_curve = |name| {
            let salt = Salt::new(name);
            let bytes = (0..ITEMS).map(|item| salt.key(&item.to_le_bytes()).to_le_bytes());
            Vec::from_iter(bytes.map(|terms| terms.map(f32::from).iter().sum::<f32>()))
        };
        let old = bell_curve("score");
        let moves = bell_curve("move");
        let new = Vec::from_iter(old.iter().zip(moves).map(|(old, step)| old + drift * step));
        let mut scored = 0;
        let score = |items: &[u32]| {
            scored += items.len();
            Ok(items.iter().map(|&item| new[item as usize]).collect())
        };
        let found = top(&old, candidates(count));
        let hits = best(count, found, |k| top(&old, k), score).expect("scoring succeeds");
        (top(&new, count).iter().filter(|hit| hits.contains(hit)).count(), scored)
    }

    #[test]
    fn search_widens_only_if_the_scores_have_moved_far() {
        for count in [5, 100] {
            assert_eq!(search_after(0.02, count), (count, candidates(count)));
            for drift in [0.3, 0.5, 0.8] {
                let (correct, scored) = search_after(drift, count);
                assert!(100 * correct >= 98 * count, "{correct} of {count} at a drift of {drift}");
                assert!(scored <= ITEMS_MAX, "{scored}");
            }
        }
    }
}
