//! 95% confidence intervals (docs/reference/evaluation.md#slices).

/// The lower and the upper end.
pub type Interval = [f64; 2];

/// The 97.5% quantile of the normal distribution.
const Z: f64 = 1.959_964;
const BISECTIONS: usize = 40;
/// A jackknife over fewer parts says too little about the variance.
const PARTS_MIN: usize = 5;

/// Returns the number of equal weights that give a mean the same variance (Kish, 1965), from the
/// sums of the weights and of their squares.
pub(super) fn effective_count([total, squares]: [f64; 2]) -> f64 {
    total * total / squares
}

/// Returns Wilson's interval for a mean of values from 0 to 1. No such values vary more than zeros
/// and ones do, so for others it is on the wide side.
pub(super) fn of_share(share: f64, count: f64) -> Interval {
    plausible(share, |truth| truth * (1.0 - truth) / count)
}

/// Returns method 5 of Newcombe (2006), which unlike DeLong's has a width at an AUC of 1.
pub(super) fn of_auc(auc: f64, positives: f64, negatives: f64) -> Interval {
    let others = f64::midpoint(positives, negatives) - 1.0;
    plausible(auc, |truth| {
        let shared = (1.0 - truth) / (2.0 - truth) + truth / (1.0 + truth);
        truth * (1.0 - truth) * (1.0 + others * shared) / (positives * negatives)
    })
}

/// Returns Student's interval for a mean loss, or `None` for too few samples. `moments` are the
/// sums of w·x, w²·x and w²·x² for the losses x, and `weights` those of w and w².
pub(super) fn of_loss(moments: [f64; 3], weights: [f64; 2], variance_min: f64) -> Option<Interval> {
    let [total, squares] = weights;
    let freedom = Some(effective_count(weights) - 1.0).filter(|&freedom| freedom >= 1.0)?;
    let mean = moments[0] / total;
    let spread = (moments[2] - 2.0 * mean * moments[1] + mean * mean * squares) / (total * total);
    let variance = spread * (freedom + 1.0) / freedom;
    let margin = student_quantile(freedom) * variance.max(variance_min).sqrt();
    Some([(mean - margin).max(0.0), mean + margin])
}

/// Returns the interval of the delete-a-group jackknife (Kott, 2001). `replicates` has the estimate
/// without each of some independent parts of the data.
pub(super) fn of_jackknife(estimate: f64, replicates: &[f64]) -> Option<Interval> {
    if replicates.len() < PARTS_MIN {
        return None;
    }
    let parts = replicates.len() as f64;
    let mean = replicates.iter().sum::<f64>() / parts;
    let squares: f64 = replicates.iter().map(|value| (value - mean).powi(2)).sum();
    let margin = student_quantile(parts - 1.0) * (squares * (parts - 1.0) / parts).sqrt();
    Some([estimate - margin, estimate + margin])
}

/// Returns the 97.5% quantile, by formula 26.7.5 of Abramowitz and Stegun.
fn student_quantile(freedom: f64) -> f64 {
    Z + (2.3723 + (2.8225 + (2.5558 + 1.5895 / freedom) / freedom) / freedom) / freedom
}

/// Returns the true values from 0 to 1 under which `estimate` would be no surprise.
fn plausible(estimate: f64, variance: impl Fn(f64) -> f64) -> Interval {
    [0.0, 1.0].map(|mut outside| {
        let mut inside = estimate.min(1.0);
        for _ in 0..BISECTIONS {
            let middle = f64::midpoint(inside, outside);
            if (estimate - middle).powi(2) <= Z * Z * variance(middle) {
                inside = middle;
            } else {
                outside = middle;
            }
        }
        inside
    })
}

#[cfg(test)]
pub(super) mod tests {
    use downpour_core::hash::mix64;

    use super::*;

    /// Seeded random numbers.
    pub(in crate::metrics) struct Random(pub(in crate::metrics) u64);

    impl Random {
        pub(in crate::metrics) fn uniform(&mut self) -> f64 {
            self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
            ((mix64(self.0) >> 11) as f64 + 0.5) / (1u64 << 53) as f64
        }

        pub(in crate::metrics) fn normal(&mut self) -> f64 {
            (-2.0 * self.uniform().ln()).sqrt() * (std::f64::consts::TAU * self.uniform()).cos()
        }
    }

    fn assert_near(found: Interval, expected: Interval, tolerance: f64) {
        let is_near = |end: usize| (found[end] - expected[end]).abs() < tolerance;
        assert!(is_near(0) && is_near(1), "{found:?} is not {expected:?}");
    }

    #[test]
    fn intervals_equal_published_values() {
        // Newcombe, "Two-sided confidence intervals for the single proportion", 1998.
        assert_near(of_share(81.0 / 263.0, 263.0), [0.2553, 0.3662], 1e-4);
        assert_near(of_share(0.0, 20.0), [0.0, 0.1611], 1e-4);
        // The values are 1 to 5, and Student's quantile for four degrees of freedom is 2.776.
        let expected = [-1.0, 1.0].map(|side| 3.0 + side * 2.776 * 0.5f64.sqrt());
        assert_near(of_loss([15.0, 15.0, 55.0], [5.0, 5.0], 0.0).unwrap(), expected, 1e-3);
        let without_each = [3.5, 3.25, 3.0, 2.75, 2.5];
        assert_near(of_jackknife(3.0, &without_each).unwrap(), expected, 1e-3);
        assert_eq!(of_jackknife(3.0, &without_each[1..]), None);
    }

    #[test]
    fn the_interval_of_an_auc_covers_the_truth() {
        let mut random = Random(0);
        for (positives, negatives) in [(3, 40), (30, 30)] {
            let covers = (0..500).filter(|_| {
                // Two unit normal distributions at this distance have an AUC of 0.8.
                let high = Vec::from_iter((0..positives).map(|_| 1.1902 + random.normal()));
                let low = (0..negatives).map(|_| random.normal());
                let wins = low.map(|low| high.iter().filter(|&&high| high > low).count());
                let auc = wins.sum::<usize>() as f64 / f64::from(positives * negatives);
                let [low, high] = of_auc(auc, positives.into(), negatives.into());
                low < 0.8 && high > 0.8
            });
            let covers = covers.count();
            assert!((461..495).contains(&covers), "{covers} of 500");
        }
    }
}
