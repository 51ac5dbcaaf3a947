use serde::{Deserialize, Serialize};

use super::{Coverage, Mean};

/// The number of distinct scores up to which a bounded [`Auc`] is exact.
pub(super) const BINS_MAX: usize = 1 << 18;

/// Area under the ROC curve: the probability that a positive sample scores higher than a negative
/// one, with ties counting as one half.
///
/// By default, the result is exact, and the memory grows with the number of distinct scores.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Auc {
    /// A number that is ordered like the score, and the weights of its negatives and positives.
    bins: Vec<(u32, [f64; 2])>,
    /// The number of low bits that the scores have lost.
    shift: u32,
    bins_max: Option<usize>,
}

/// The mean of per-user AUCs (GAUC), weighted by each user's total sample weight. Users with only
/// one class are excluded.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct UserAuc {
    samples: Vec<(u64, Scored)>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Scored {
    score: f32,
    positive: bool,
    weight: f32,
}

impl Auc {
    /// Creates a metric that takes at most 24 MiB. Beyond 262,144 distinct scores, it drops as few
    /// of their low bits as it must. The result does not depend on the order of the samples.
    #[must_use]
    pub fn bounded() -> Self {
        Self::with_bins(BINS_MAX)
    }

    pub(super) fn with_bins(bins_max: usize) -> Self {
        Self { bins_max: Some(bins_max), ..Self::default() }
    }

    /// Lowers the number of distinct scores that it keeps.
    pub(super) fn limit(&mut self, bins_max: usize) {
        self.bins_max = Some(bins_max);
        if self.bins.len() >= 2 * bins_max {
            self.compact();
            self.bins.shrink_to(2 * bins_max);
        }
    }

    /// Adds a sample. A label above 0.5 is positive.
    pub fn add(&mut self, score: f32, label: f32, weight: f32) {
        // The sum turns -0 into 0.
        let bits = (score + 0.0).to_bits();
        let ordered = if score < 0.0 { !bits } else { bits | 1 << 31 };
        let mut weights = [0.0; 2];
        weights[usize::from(label > 0.5)] = weight.into();
        self.bins.push((ordered >> self.shift, weights));
        if self.bins_max.is_some_and(|bins_max| self.bins.len() >= 2 * bins_max) {
            self.compact();
        }
    }

    /// Returns the AUC, or `None` unless both classes have positive weight.
    #[must_use]
    pub fn value(&self) -> Option<f64> {
        let mut all = self.clone();
        all.compact();
        area_of(all.bins.into_iter().map(|(_, weights)| weights))
    }

    /// Returns the mean, over the positive samples, of the precision among all samples that score
    /// at least as high. It is `None` unless both classes have positive weight.
    #[must_use]
    pub fn average_precision(&self) -> Option<f64> {
        let mut all = self.clone();
        all.compact();
        let mut positive = 0.0;
        let mut negative = 0.0;
        let mut precision = Mean::default();
        let positives = all.bins.iter().map(|(_, [_, weight])| *weight);
        let lightest = positives.filter(|&weight| weight > 0.0).fold(f64::INFINITY, f64::min);
        for (_, [tied_negative, tied_positive]) in all.bins.into_iter().rev() {
            positive += tied_positive;
            negative += tied_negative;
            if tied_positive > 0.0 {
                // Scores that have lost bits are no real ties, so half of the others come later.
                let later = if all.shift > 0 { 0.5 } else { 0.0 };
                let hits = positive - later * (tied_positive - lightest);
                let misses = negative - later * tied_negative;
                precision.add(hits / (hits + misses), tied_positive);
            }
        }
        precision.value().filter(|_| negative > 0.0)
    }

    pub(super) fn merge(&mut self, mut other: Self) {
        self.coarsen(other.shift);
        other.coarsen(self.shift);
        self.bins.append(&mut other.bins);
        self.compact();
    }

    /// Sorts the bins, and joins equal ones.
    pub(super) fn compact(&mut self) {
        self.bins.sort_by_key(|&(score, _)| score);
        loop {
            self.bins.dedup_by(|(score, weights), (kept, sums)| {
                if score == kept {
                    *sums = [sums[0] + weights[0], sums[1] + weights[1]];
                }
                score == kept
            });
            if self.bins_max.is_none_or(|bins_max| self.bins.len() <= bins_max) {
                return;
            }
            self.coarsen(self.shift + 1);
        }
    }

    /// Drops as many bits of the scores as `other` has.
    pub(super) fn coarsen_like(&mut self, other: &Self) {
        self.coarsen(other.shift);
        self.compact();
    }

    fn coarsen(&mut self, shift: u32) {
        let bits = shift.min(31).saturating_sub(self.shift);
        self.bins.iter_mut().for_each(|(score, _)| *score >>= bits);
        self.shift += bits;
    }
}

impl UserAuc {
    pub(super) fn merge(&mut self, other: Self) {
        self.samples.extend(other.samples);
    }

    /// Adds a sample of `user`. A label above 0.5 is positive.
    pub fn add(&mut self, user: u64, score: f32, label: f32, weight: f32) {
        self.samples.push((user, Scored { score, positive: label > 0.5, weight }));
    }

    /// Returns the mean AUC, or `None` if no user has both classes.
    #[must_use]
    pub fn value(&self) -> Option<f64> {
        self.evaluate().0
    }

    /// Returns [`UserAuc::value`] and the users that it covers.
    #[must_use]
    pub fn evaluate(&self) -> (Option<f64>, Coverage) {
        let (mean, coverage) = self.mean();
        (mean.value(), coverage)
    }

    pub(super) fn mean(&self) -> (Mean, Coverage) {
        let has_weights = self.samples.iter().any(|(_, row)| ![0.0, 1.0].contains(&row.weight));
        let weighting = Some(if has_weights { "sample_weights" } else { "rows" });
        let mut coverage = Coverage { weighting, ..Coverage::of("users") };
        let mut samples = self.samples.clone();
        samples.sort_unstable_by(|a, b| a.0.cmp(&b.0).then(a.1.order(&b.1)));
        let mut mean = Mean::default();
        for of_user in samples.chunk_by(|a, b| a.0 == b.0) {
            let mut scored: Vec<Scored> = of_user.iter().map(|(_, scored)| *scored).collect();
            let area = area(&mut scored);
            let weight = scored.iter().map(|s| f64::from(s.weight)).sum();
            match area {
                Some(area) => {
                    mean.add(area, weight);
                    coverage.covered += 1;
                }
                None if weight > 0.0 => coverage.leave_out("one_class"),
                None => coverage.leave_out("no_covered_rows"),
            }
        }
        coverage.undefined = (coverage.covered == 0).then_some("no user has both classes");
        (mean, coverage)
    }
}

impl Scored {
    /// Orders by score. Ties are broken so that the sum does not depend on insertion order.
    fn order(&self, other: &Self) -> std::cmp::Ordering {
        let rest = |s: &Self| (s.positive, s.weight.to_bits());
        self.score.total_cmp(&other.score).then_with(|| rest(self).cmp(&rest(other)))
    }
}

fn area(samples: &mut [Scored]) -> Option<f64> {
    samples.sort_unstable_by(Scored::order);
    area_of(samples.chunk_by(|a, b| a.score == b.score).map(|tied| {
        [false, true].map(|positive| {
            let of_class = tied.iter().filter(|sample| sample.positive == positive);
            of_class.map(|sample| f64::from(sample.weight)).sum()
        })
    }))
}

/// Takes the weights of the negatives and the positives at each score, in ascending order.
fn area_of(bins: impl Iterator<Item = [f64; 2]>) -> Option<f64> {
    let mut positive = 0.0;
    let mut negative = 0.0;
    let mut area = 0.0;
    for [tied_negative, tied_positive] in bins {
        area += tied_positive * (negative + tied_negative / 2.0);
        positive += tied_positive;
        negative += tied_negative;
    }
    (positive > 0.0 && negative > 0.0).then(|| area / (positive * negative))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn auc(samples: &[(f32, f32, f32)]) -> Option<f64> {
        let mut auc = Auc::default();
        samples.iter().for_each(|&(score, label, weight)| auc.add(score, label, weight));
        auc.value()
    }

    #[test]
    fn ties_count_half() {
        assert_eq!(auc(&[(0.1, 0.0, 1.0), (0.2, 1.0, 1.0)]), Some(1.0));
        assert_eq!(auc(&[(0.2, 0.0, 1.0), (0.1, 1.0, 1.0)]), Some(0.0));
        assert_eq!(auc(&[(0.1, 0.0, 1.0), (0.1, 1.0, 1.0)]), Some(0.5));
        // Pairs: 0.4 beats 0.1 and 0.3, ties with 0.4; 0.35 beats 0.1 and 0.3.
        let samples =
            [(0.1, 0.0, 1.0), (0.4, 0.0, 1.0), (0.35, 1.0, 1.0), (0.4, 1.0, 1.0), (0.3, 0.0, 1.0)];
        assert_eq!(auc(&samples), Some(4.5 / 6.0));
    }

    #[test]
    fn negative_zero_ties_with_zero() {
        assert_eq!(auc(&[(0.0, 0.0, 1.0), (-0.0, 1.0, 1.0)]), Some(0.5));
    }

    #[test]
    fn single_class_has_no_auc() {
        assert_eq!(auc(&[]), None);
        assert_eq!(auc(&[(0.1, 1.0, 1.0), (0.2, 1.0, 1.0)]), None);
        assert_eq!(auc(&[(0.1, 1.0, 1.0), (0.2, 0.0, 0.0)]), None);
    }

    #[test]
    fn weight_is_equivalent_to_repeating_the_sample() {
        let weighted = auc(&[(0.1, 0.0, 2.0), (0.4, 0.0, 1.0), (0.3, 1.0, 3.0), (0.4, 1.0, 1.0)]);
        let repeated = auc(&[
            (0.1, 0.0, 1.0),
            (0.1, 0.0, 1.0),
            (0.4, 0.0, 1.0),
            (0.3, 1.0, 1.0),
            (0.3, 1.0, 1.0),
            (0.3, 1.0, 1.0),
            (0.4, 1.0, 1.0),
        ]);
        assert_eq!(weighted, repeated);
        assert_eq!(weighted, Some(8.5 / 12.0));
    }

    /// The expected value comes from `sklearn.metrics.roc_auc_score(y, s, sample_weight=w)`.
    #[test]
    fn auc_matches_scikit_learn() {
        let samples: Vec<(f32, f32, f32)> = (0..1000u32)
            .map(|i| {
                let mixed = i.wrapping_mul(2_654_435_761) >> 16;
                let score = (mixed % 97) as f32 / 97.0;
                let label = f32::from((mixed / 97 + mixed % 97) % 150 > 90);
                (score, label, 1.0 + (i % 3) as f32 / 2.0)
            })
            .collect();
        let value = auc(&samples).unwrap();
        assert!((value - SKLEARN_AUC).abs() < 1e-12, "{value}");
    }

    const SKLEARN_AUC: f64 = 0.542_573_903_682_772;

    #[test]
    fn user_auc_is_weighted_by_sample_count() {
        let mut auc = UserAuc::default();
        for (user, score, label) in [
            (7, 0.9, 1.0),
            (7, 0.1, 0.0),
            (9, 0.2, 1.0),
            (9, 0.4, 0.0),
            (9, 0.1, 0.0),
            (5, 0.3, 1.0), // only one class, so no AUC
        ] {
            auc.add(user, score, label, 1.0);
        }
        assert_eq!(auc.value(), Some((1.0 * 2.0 + 0.5 * 3.0) / 5.0));
        auc.add(3, 0.5, 1.0, 0.0);
        let Coverage { covered, left_out, reasons, .. } = auc.evaluate().1;
        assert_eq!((covered, left_out), (2, 2));
        assert_eq!(reasons, [("one_class", 1), ("no_covered_rows", 1)].into());
        assert_eq!(UserAuc::default().value(), None);
    }

    #[test]
    fn bounded_parts_merge_to_within_1e_5_at_a_rare_label() {
        let uniform = |seed: u64| downpour_core::hash::mix64(seed) as f32 / u64::MAX as f32;
        let mut exact = Auc::default();
        let mut whole = Auc::bounded();
        let mut parts = [Auc::bounded(), Auc::bounded()];
        for row in 0..700_000 {
            let logit = -9.0 + 3.3 * uniform(row);
            let label = f32::from(uniform(!row) < logit.exp());
            for auc in [&mut exact, &mut whole, &mut parts[usize::from(row % 9 == 0)]] {
                auc.add(logit, label, 1.0);
            }
        }
        let [large, mut merged] = parts;
        merged.merge(large);
        assert!(merged.shift > 0 && merged.bins.len() <= BINS_MAX);
        assert_eq!(merged.value(), whole.value());
        assert!((merged.value().unwrap() - exact.value().unwrap()).abs() < 1e-5);
    }
}
