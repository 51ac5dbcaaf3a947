use std::collections::{BTreeMap, BTreeSet};

use downpour_data::{Batches, Encoded, Encoder};

use crate::{Error, Result, Schema, Source};

/// The user-item interactions of a dataset: all items, and the items of each user. Built in one
/// scan, without the cluster.
///
/// Every distinct (user, item) pair is kept in memory, as an 8-byte key in a B-tree.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    items: BTreeSet<u64>,
    by_user: BTreeMap<u64, BTreeSet<u64>>,
}

impl Catalog {
    /// Reads the interactions in `source`. The schema's first feature is the user, and its second
    /// is the item. If it has a label, only the rows where the first is above 0 are interactions.
    pub fn read(source: impl Source, schema: &Schema) -> Result<Self> {
        if schema.features().len() < 2 {
            return Err(Error::usage(
                "ranking requires two key features in the schema: first the user, then the item",
            ));
        }
        let dataset = source.open(schema)?;
        let splits = dataset.splits()?;
        let batch_size = 8192;
        let mut catalog = Self::default();
        for batch in Batches::new(dataset, Encoder::new(schema.clone()), splits, batch_size) {
            let batch = batch?;
            for row in 0..batch.rows() {
                let users = batch.features[0].row(row);
                let items = batch.features[1].row(row);
                catalog.items.extend(items);
                if !is_positive(&batch, row) {
                    continue;
                }
                for user in users {
                    catalog.by_user.entry(*user).or_default().extend(items);
                }
            }
        }
        Ok(catalog)
    }

    /// Returns all item keys in ascending order.
    #[must_use]
    pub fn items(&self) -> Vec<u64> {
        self.items.iter().copied().collect()
    }

    /// Returns each user with their items, in ascending key order.
    pub fn users(&self) -> impl Iterator<Item = (u64, &BTreeSet<u64>)> {
        self.by_user.iter().map(|(user, items)| (*user, items))
    }

    /// Returns true if `user` has interacted with `item`.
    #[must_use]
    pub fn has(&self, user: u64, item: u64) -> bool {
        self.by_user.get(&user).is_some_and(|items| items.contains(&item))
    }
}

/// Returns true if a row is an interaction: it has no labels, or its first one is above 0.
pub(super) fn is_positive(batch: &Encoded, row: usize) -> bool {
    let labels_per_row = batch.labels.len() / batch.rows();
    batch.labels.get(row * labels_per_row).is_none_or(|&label| label > 0.0)
}
