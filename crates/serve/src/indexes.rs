//! Puts the indexes of a catalog in service, for one server and for a group.

use std::sync::Arc;

use downpour_predict::recommend::{Catalog, Index};
use tracing::{info, warn};

use crate::server::{Indexes, Server};

/// Puts the indexes of a group's edition in service.
pub(crate) fn publish(server: &Server, indexes: Indexes) {
    let catalog_of = |indexes: &Indexes| Some(indexes.iter().flatten().next()?.catalog().clone());
    let old = catalog_of(&server.indexes.load());
    let new = catalog_of(&indexes);
    store(server, indexes);
    if let Some(new) = new.filter(|new| old.is_none_or(|old| !Arc::ptr_eq(&old, new))) {
        announce(server, &new);
    }
}

pub(crate) fn store(server: &Server, indexes: Indexes) {
    for (model, index) in server.models.iter().zip(&indexes) {
        for keys in index.iter().flat_map(Index::unseen) {
            model.metrics.catalog_unseen.with_label_values(&[&keys.feature]).set(keys.share());
        }
    }
    server.indexes.store(indexes.into());
}

pub(crate) fn announce(server: &Server, catalog: &Catalog) {
    let items = catalog.items().num_rows();
    server.metrics.catalog_items.set(items as i64);
    server.metrics.catalog_updates.inc();
    catalog.warnings().iter().for_each(|warning| warn!("{warning}"));
    info!(items, id = catalog.id_column(), "serving the catalog");
}
