use super::Metrics;

/// The share of a catalog's items that are among the `k` best of any user.
#[derive(Clone, Debug)]
pub struct CatalogCoverage {
    /// The best rank that each item has had.
    ranks: Vec<u32>,
}

impl CatalogCoverage {
    /// Creates the metric for a catalog of this many items.
    #[must_use]
    pub fn new(items: usize) -> Self {
        Self { ranks: vec![u32::MAX; items] }
    }

    /// Adds the positions of one user's items in the catalog, best first.
    ///
    /// # Panics
    /// Panics if a position is beyond the catalog.
    pub fn add(&mut self, list: impl IntoIterator<Item = usize>) {
        for (rank, item) in (0..).zip(list) {
            self.ranks[item] = self.ranks[item].min(rank);
        }
    }

    /// Returns the metric at each of `cutoffs`, under the name `catalog_coverage@k`.
    #[must_use]
    pub fn by_name(&self, cutoffs: &[usize]) -> Metrics {
        let listed = Vec::from_iter(self.ranks.iter().filter(|&&rank| rank < u32::MAX));
        let share = |&k: &usize| {
            let shown = listed.iter().filter(|rank| (***rank as usize) < k).count();
            let share = (!listed.is_empty()).then(|| shown as f64 / self.ranks.len() as f64);
            (format!("catalog_coverage@{k}"), share)
        };
        cutoffs.iter().map(share).collect()
    }
}
