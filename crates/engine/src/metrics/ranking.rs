use super::paired::without_each;
use super::{Coverage, Mean, Metrics, intervals};

/// The names of the metrics, before their cutoffs.
pub(super) const NAMES: [&str; 5] = ["hr", "ndcg", "recall", "mrr", "map"];

/// Top-k ranking metrics: HR@k, NDCG@k, Recall@k, MRR@k and MAP@k.
///
/// For a user with the set R of relevant items and the list L of the k highest-ranked items:
///
/// - HR is 1 if L contains any item of R, and 0 otherwise.
/// - Recall is |L ∩ R| / |R|.
/// - NDCG is Σ grade/log2(position + 1) over the hits, divided by its value for the best order.
/// - MRR is 1 / position of the first hit, or 0 without one.
/// - MAP is the sum of the precisions at the hits, divided by |R|, as in `trec_eval`.
///
/// Each metric is the weighted mean over users. Users without relevant items are excluded.
#[derive(Clone, Debug)]
pub struct Ranking {
    at: Vec<(usize, [Mean; NAMES.len()])>,
    /// The sums of the weights and of their squares.
    weights: [f64; 2],
    users: Coverage,
}

/// The ranking metrics at one cutoff `k`.
#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize)]
pub struct RankingAt {
    /// The cutoff: the number of top-ranked items considered.
    pub k: usize,
    /// HR@k.
    pub hit_rate: f64,
    /// NDCG@k.
    pub ndcg: f64,
    /// Recall@k.
    pub recall: f64,
    /// MRR@k.
    pub mrr: f64,
    /// MAP@k.
    pub map: f64,
}

/// The rank and the grade of each relevant item of one user, best rank first.
pub(super) struct Graded(Vec<(usize, f64)>);

impl Graded {
    /// Ranks items by their scores. Each comes with its grade.
    pub(super) fn new(items: impl Iterator<Item = (f32, f32)>) -> Self {
        // The sum turns -0 into 0.
        let mut items = Vec::from_iter(items.map(|(score, grade)| (score + 0.0, f64::from(grade))));
        items.sort_unstable_by(|a, b| b.0.total_cmp(&a.0).then(a.1.total_cmp(&b.1)));
        let ranked = items.into_iter().map(|(_, grade)| grade).enumerate();
        Self(ranked.filter(|&(_, grade)| grade > 0.0).collect())
    }
}

/// Returns the weight of a list from the grade and the sample weight of each row: the mean weight
/// of its relevant rows, by their grades. Training weighs a list's loss in the same way.
pub fn list_weight(rows: impl Iterator<Item = (f32, f32)>) -> f32 {
    let mut mean = Mean::default();
    rows.filter(|row| row.0 > 0.0)
        .for_each(|(grade, weight)| mean.add(weight.into(), grade.into()));
    mean.value().unwrap_or(0.0) as f32
}

impl Ranking {
    /// Creates metrics for the cutoffs `ks`.
    #[must_use]
    pub fn at(ks: &[usize]) -> Self {
        Self {
            at: ks.iter().map(|&k| (k, Default::default())).collect(),
            weights: [0.0; 2],
            users: Coverage::of("users"),
        }
    }

    /// Adds a user. `ranks` holds the rank of each relevant item in the full catalog, where 0 is
    /// best. All these items have the grade 1.
    pub fn add(&mut self, ranks: &[usize], weight: f32) {
        let mut relevant = Vec::from_iter(ranks.iter().map(|&rank| (rank, 1.0)));
        relevant.sort_unstable_by_key(|&(rank, _)| rank);
        self.add_graded(&Graded(relevant), weight);
    }

    /// Adds a user whose items have these scores and grades. An item is relevant if its grade is
    /// above 0. Of two items with the same score, the one with the lower grade comes first.
    pub fn add_list(&mut self, scores: &[f32], grades: &[f32], weight: f32) {
        self.add_graded(&Graded::new(scores.iter().copied().zip(grades.iter().copied())), weight);
    }

    pub(super) fn add_graded(&mut self, Graded(relevant): &Graded, weight: f32) {
        if relevant.is_empty() {
            return self.users.leave_out("no_relevant_item");
        }
        if weight == 0.0 {
            return self.users.leave_out("zero_weight");
        }
        let weight = f64::from(weight);
        self.users.covered += 1;
        self.weights = [self.weights[0] + weight, self.weights[1] + weight * weight];
        let mut best = Vec::from_iter(relevant.iter().map(|&(_, grade)| grade));
        best.sort_unstable_by(|a, b| b.total_cmp(a));
        for (k, means) in &mut self.at {
            let hits = &relevant[..relevant.partition_point(|(rank, _)| rank < k)];
            let gain: f64 = hits.iter().copied().map(discounted).sum();
            let ideal: f64 = best.iter().copied().enumerate().take(*k).map(discounted).sum();
            let precisions =
                (1u32..).zip(hits).map(|(count, (rank, _))| f64::from(count) / (rank + 1) as f64);
            let values = [
                f64::from(!hits.is_empty()),
                gain / ideal,
                hits.len() as f64 / relevant.len() as f64,
                precisions.clone().next().unwrap_or(0.0),
                precisions.sum::<f64>() / relevant.len() as f64,
            ];
            means.iter_mut().zip(values).for_each(|(mean, value)| mean.add(value, weight));
        }
    }

    /// Returns the users that the metrics cover.
    #[must_use]
    pub fn coverage(&self) -> Coverage {
        let undefined = (self.users.covered == 0).then_some("no user has a relevant item");
        let is_weighted = self.weights != [self.users.covered as f64; 2];
        let weighting = is_weighted.then_some("sample_weights");
        Coverage { undefined, weighting, ..self.users.clone() }
    }

    pub(super) fn effective_count(&self) -> f64 {
        intervals::effective_count(self.weights)
    }

    /// Returns the metrics under the names `hr@k`, `ndcg@k`, `recall@k`, `mrr@k` and `map@k`.
    #[must_use]
    pub fn by_name(&self) -> Metrics {
        let mut values = Metrics::new();
        for (k, means) in &self.at {
            for (name, mean) in NAMES.into_iter().zip(means) {
                values.insert(format!("{name}@{k}"), mean.value());
            }
        }
        values
    }

    /// Returns for each of `parts` the metrics of all others. They must have the same cutoffs.
    #[must_use]
    pub fn without_each(parts: &[Self]) -> Vec<Metrics> {
        let merge = |sum: &mut Self, part: &Self| {
            let added = part.at.iter().flat_map(|(_, means)| means);
            let means = sum.at.iter_mut().flat_map(|(_, means)| means);
            means.zip(added).for_each(|(mean, added)| mean.merge(*added));
        };
        without_each(parts, merge, Self::by_name)
    }

    /// Returns the metrics for each cutoff, or `None` if no user has been added.
    #[must_use]
    pub fn value(&self) -> Option<Vec<RankingAt>> {
        let at_cutoff = |&(k, means): &(usize, [Mean; NAMES.len()])| {
            let [hit_rate, ndcg, recall, mrr, map] = means.map(|mean| mean.value());
            let (hit_rate, ndcg, recall) = (hit_rate?, ndcg?, recall?);
            Some(RankingAt { k, hit_rate, ndcg, recall, mrr: mrr?, map: map? })
        };
        self.at.iter().map(at_cutoff).collect()
    }
}

fn discounted((rank, grade): (usize, f64)) -> f64 {
    grade / (rank as f64 + 2.0).log2()
}

/// Returns the zero-based ranks of the `relevant` indices of `scores`, best first, without the
/// `excluded` ones. Both lists are ascending.
///
/// A tie counts against the relevant item, so a constant model cannot profit from the items' order.
#[must_use]
pub fn ranks_of(scores: &[f32], relevant: &[usize], excluded: &[usize]) -> Vec<usize> {
    let has = |items: &[usize], item: usize| items.binary_search(&item).is_ok();
    let ranked = relevant.iter().filter(|&&item| !has(excluded, item));
    let mut own = Vec::from_iter(ranked.filter_map(|&item| scores.get(item).copied()));
    own.sort_unstable_by(|a, b| b.total_cmp(a));
    // The number of other items between each relevant one and the one before it.
    let mut gaps = vec![0; own.len()];
    for (item, &score) in scores.iter().enumerate() {
        if let Some(gap) = gaps.get_mut(own.partition_point(|&own| own > score)) {
            *gap += usize::from(!has(relevant, item) && !has(excluded, item));
        }
    }
    let mut next = 0;
    let rank = |gap: usize| {
        next += gap + 1;
        next - 1
    };
    gaps.into_iter().map(rank).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_match_their_definitions() {
        let mut ranking = Ranking::at(&[2, 3]);
        ranking.add(&[2, 0, 7], 1.0);
        ranking.add(&[5], 1.0);
        ranking.add(&[], 1.0);
        let value = ranking.value().unwrap();
        let Coverage { covered, reasons, .. } = ranking.coverage();
        assert_eq!((covered, reasons), (2, [("no_relevant_item", 1)].into()));
        let second = 1.0;
        let third = 1.0 / 3f64.log2();
        let fourth = 0.5;
        assert_eq!(
            value[0],
            RankingAt {
                k: 2,
                hit_rate: 0.5,
                ndcg: 1.0 / (second + third) / 2.0,
                recall: 1.0 / 6.0,
                mrr: 0.5,
                map: 1.0 / 6.0,
            }
        );
        let ndcg = (1.0 + fourth) / (1.0 + third + fourth) / 2.0;
        assert!((value[1].ndcg - ndcg).abs() < 1e-15);
        assert_eq!((value[1].hit_rate, value[1].recall), (0.5, 1.0 / 3.0));
        assert_eq!(value[1].map, (1.0 + 2.0 / 3.0) / 3.0 / 2.0);
    }

    #[test]
    fn users_are_weighted() {
        let mut ranking = Ranking::at(&[1]);
        ranking.add(&[0], 3.0);
        ranking.add(&[1], 1.0);
        assert_eq!(ranking.value().unwrap()[0].hit_rate, 0.75);
        assert_eq!(Ranking::at(&[1]).value(), None);
    }

    #[test]
    fn rank_ignores_excluded_items() {
        let scores = [0.9, 0.5, 0.7, 0.5, 0.1];
        assert_eq!(ranks_of(&scores, &[0], &[]), [0]);
        assert_eq!(ranks_of(&scores, &[1], &[]), [3], "a tie counts against the item");
        assert_eq!(ranks_of(&scores, &[1, 3], &[]), [2, 3]);
        assert_eq!(ranks_of(&scores, &[0, 3], &[0, 1]), [1]);
    }
}
