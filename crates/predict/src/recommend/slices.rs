//! Searches a catalog whose vectors are divided among a group of servers.
//!
//! Block b of the items belongs to slice b modulo the number of servers. A holder computes whole
//! blocks with one version, so all copies of a block equal that of a single server. The best items
//! of all slices are therefore exactly those of a single search.

use std::collections::HashSet;
use std::sync::Arc;

use downpour_core::hash::fnv1a;
use downpour_data::Catalog;
use futures::future::BoxFuture;

use super::Index;
use super::answer::BATCH_REQUESTS;
use super::request::{ITEMS_MAX, Request, invalid};
use super::search::{Eligible, Hit, Query};
use crate::fetch::block_on;
use crate::{Error, Placement, Result};

/// What a server asks the holders of other slices. An item is known by its row in the catalog.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Search {
    /// The vector of the user, or of the item whose neighbors are wanted.
    pub vector: Vec<f32>,
    /// Whether each item's vector is scaled to unit length first.
    pub normalizes: bool,
    /// The number of items.
    pub k: usize,
    /// A condition on the catalog's columns. It does not apply to `candidates`.
    pub filter: Option<String>,
    /// The items to leave out.
    pub excluded: Vec<u32>,
    /// The only items to consider.
    pub candidates: Option<Vec<u32>>,
}

impl Search {
    fn new(request: &Request, query: &Query) -> Self {
        let Eligible { allowed, excluded } = &query.eligible;
        let candidates = allowed.as_ref().filter(|_| request.candidates.is_some()).map(|allowed| {
            (0..allowed.len() as u32).filter(|&item| allowed[item as usize]).collect()
        });
        let mut excluded = excluded.clone();
        excluded.dedup();
        Self {
            vector: query.vector.clone(),
            normalizes: query.normalizes,
            k: query.k,
            filter: request.filter.clone(),
            excluded,
            candidates,
        }
    }
}

/// Searches the slices that other servers hold, for one version of a model and of a catalog.
pub trait OtherSlices: Send + Sync {
    /// Starts `searches` at once. For each, the future gives all that [`Index::search_slices`] has
    /// found at the holders, in any order. It is polled outside of any runtime.
    ///
    /// # Errors
    /// Fails with [`Error::Unavailable`] if any slice cannot be searched.
    fn start(&self, searches: Vec<Search>) -> BoxFuture<'static, Result<Vec<Vec<Hit>>>>;
}

/// The part of a catalog that one server of a group searches, and its way to the rest.
#[derive(Clone)]
pub struct Share {
    /// The server's place in its group.
    pub placement: Placement,
    /// Its peers.
    pub others: Arc<dyn OtherSlices>,
}

impl Share {
    fn slice_of(&self, block: usize) -> u32 {
        (block % self.placement.servers() as usize) as u32
    }

    pub(super) fn holds(&self, block: usize) -> bool {
        self.placement.is_holder(self.placement.member(), self.slice_of(block))
    }
}

/// Returns a checksum of the columns and values of a catalog. Names and times of files are no part
/// of it, so that each server may read its own copy.
#[must_use]
pub fn checksum(catalog: &Catalog) -> u64 {
    let items = catalog.items();
    let mut hash = fnv1a(0, catalog.id_column().as_bytes());
    for (column, field) in items.schema_ref().fields().iter().enumerate() {
        hash = fnv1a(hash, format!("{:?} {}", field.name(), field.data_type()).as_bytes());
        for item in 0..items.num_rows() as u32 {
            hash = fnv1a(hash, format!("{},", catalog.value(column, item)).as_bytes());
        }
    }
    hash
}

impl Index {
    /// Returns the best items of each query in the whole catalog, best first.
    pub(super) fn search_all(&self, queries: &[(&Request, &Query)]) -> Result<Vec<Vec<Hit>>> {
        let own = Vec::from_iter(queries.iter().map(|&(_, query)| query));
        let Some(share) = self.share.as_ref().filter(|_| !queries.is_empty()) else {
            return Ok(self.search(&own, |_| true));
        };
        let searches = queries.iter().map(|&(request, query)| Search::new(request, query));
        let started = share.others.start(searches.collect());
        let mut found = self.search(&own, |_| true);
        let others = block_on(started)?;
        let is_stray = |hit: &Hit| hit.item as usize >= self.len();
        if others.len() != found.len() || others.iter().flatten().any(is_stray) {
            return Err(Error::Unavailable("the answer does not match the catalog".into()));
        }
        for ((hits, other_hits), query) in found.iter_mut().zip(others).zip(own) {
            hits.extend(other_hits);
            hits.sort_unstable();
            // Two copies of a slice may both have answered.
            let mut seen = HashSet::new();
            hits.retain(|hit| seen.insert(hit.item));
            hits.truncate(query.k);
        }
        Ok(found)
    }

    /// Returns the best items of each search among those of `slices`, best first. It needs no rows,
    /// so it never waits for another server.
    ///
    /// # Errors
    /// Fails if a search is invalid, or if this index lacks the vectors of a slice.
    pub fn search_slices(&self, slices: &[u32], searches: Vec<Search>) -> Result<Vec<Vec<Hit>>> {
        let share = self.share.as_ref().filter(|_| self.towers.is_some());
        let share = share.ok_or_else(|| invalid("model", "it has no slices of vectors"))?;
        let is_held = |slice: &u32| share.placement.own_slices().any(|own| own == *slice);
        if !slices.iter().all(is_held) || slices.len() > share.placement.copies() as usize {
            return Err(invalid("slices", "this server does not hold all of them"));
        }
        if searches.len() > BATCH_REQUESTS {
            return Err(invalid("searches", format!("there may be at most {BATCH_REQUESTS}")));
        }
        let queries = searches.into_iter().map(|search| self.query(search));
        let queries = queries.collect::<Result<Vec<_>>>()?;
        Ok(self.search(&Vec::from_iter(&queries), |block| slices.contains(&share.slice_of(block))))
    }

    fn query(&self, search: Search) -> Result<Query> {
        let Search { vector, normalizes, k, filter, mut excluded, candidates } = search;
        if vector.len() != self.dim() || !vector.iter().all(|value| value.is_finite()) {
            return Err(invalid("vector", format!("it must have {} finite values", self.dim())));
        }
        if k > ITEMS_MAX {
            return Err(invalid("k", format!("it must be at most {ITEMS_MAX}")));
        }
        let allowed = match (candidates, filter) {
            (Some(items), _) => {
                let mut allowed = vec![false; self.len()];
                for item in items {
                    let absent = || invalid("candidates", format!("there is no row {item}"));
                    *allowed.get_mut(item as usize).ok_or_else(absent)? = true;
                }
                Some(allowed)
            }
            (None, Some(filter)) => {
                Some(self.catalog.select(&filter).map_err(|problem| invalid("filter", problem))?)
            }
            (None, None) => None,
        };
        excluded.sort_unstable();
        Ok(Query { vector, normalizes, eligible: Eligible { allowed, excluded }, k })
    }
}
