//! Lets the shards of a server share equal values, such as the definition of a table.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// The values that are in use, by a hash that equal ones have in common.
pub(crate) struct Interner<T>(Mutex<BTreeMap<u64, Vec<Weak<T>>>>);

impl<T: Clone + PartialEq> Interner<T> {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    /// Returns the shared copy of `value`.
    pub(crate) fn intern(&self, hash: u64, value: &T) -> Arc<T> {
        let mut all = self.0.lock();
        let mut similar = all.get(&hash).into_iter().flatten().filter_map(Weak::upgrade);
        if let Some(known) = similar.find(|known| **known == *value) {
            return known;
        }
        all.retain(|_, similar| {
            similar.retain(|known| known.strong_count() > 0);
            !similar.is_empty()
        });
        let shared = Arc::new(value.clone());
        all.entry(hash).or_default().push(Arc::downgrade(&shared));
        shared
    }
}
