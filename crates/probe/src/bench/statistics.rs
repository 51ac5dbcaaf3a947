//! Summary statistics for repeated measurements.

/// Median, minimum and maximum of a set of values.
#[derive(Clone, Copy, Debug, Default, PartialEq, serde::Serialize)]
pub(crate) struct Spread {
    /// The median. For an even count, the mean of the two middle values.
    pub(crate) median: f64,
    /// The minimum.
    pub(crate) min: f64,
    /// The maximum.
    pub(crate) max: f64,
}

impl Spread {
    /// Summarizes `values`. Returns `None` if there are none.
    #[must_use]
    pub(crate) fn of(values: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut values: Vec<f64> = values.into_iter().collect();
        values.sort_unstable_by(f64::total_cmp);
        let (&min, &max) = (values.first()?, values.last()?);
        let lower = values[(values.len() - 1) / 2];
        let upper = values[values.len() / 2];
        Some(Self { median: f64::midpoint(lower, upper), min, max })
    }
}

/// Returns the nearest-rank quantile: the smallest value that at least a fraction `share` of the
/// values do not exceed. Sorts `values`, and returns `None` if it is empty.
#[must_use]
pub(crate) fn quantile(values: &mut [f64], share: f64) -> Option<f64> {
    values.sort_unstable_by(f64::total_cmp);
    let rank = (share * values.len() as f64).ceil() as usize;
    values.get(rank.max(1) - 1).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spread_reports_median_min_and_max() {
        let spread = Spread::of([3.0, 1.0, 9.0]);
        assert_eq!(spread, Some(Spread { median: 3.0, min: 1.0, max: 9.0 }));
        assert_eq!(Spread::of([4.0, 1.0]).map(|spread| spread.median), Some(2.5));
        assert_eq!(Spread::of([]), None);
    }

    #[test]
    fn quantile_uses_nearest_rank() {
        let mut values: Vec<f64> = (1..=1000).rev().map(f64::from).collect();
        let found = [0.5, 0.99, 0.999, 1.0].map(|share| quantile(&mut values, share));
        assert_eq!(found, [500.0, 990.0, 999.0, 1000.0].map(Some));
        assert_eq!(quantile(&mut [5.0], 0.001), Some(5.0));
        assert_eq!(quantile(&mut [], 0.5), None);
    }
}
