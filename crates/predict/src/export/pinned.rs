//! Finds the rows that an export keeps however rare their keys are: imported and frozen ones.

use std::collections::BTreeMap;
use std::sync::Arc;

use downpour_checkpoint::catalog::Catalog;
use downpour_checkpoint::chain::ChainReader;
use downpour_checkpoint::manifest::Manifest;
use downpour_core::id::{ShardId, VariableId};

use crate::{Result, blocking};

/// The pinned rows of one table.
pub(super) struct Pinned {
    is_frozen: bool,
    /// The keys of the imported rows, in ascending order.
    imported: Vec<u64>,
}

impl Pinned {
    pub(super) fn contains(&self, key: u64) -> bool {
        self.is_frozen || self.imported.binary_search(&key).is_ok()
    }
}

/// Reads the pinned rows of the last checkpoint in `chain`, by the name of their table.
pub(super) async fn read(
    catalog: &Catalog,
    chain: Arc<[Manifest]>,
) -> Result<BTreeMap<String, Pinned>> {
    let Some(manifest) = chain.last() else { return Ok(BTreeMap::new()) };
    let mut keys = BTreeMap::<VariableId, Vec<u64>>::new();
    for shard in (0..manifest.job.shards).map(ShardId) {
        let mut reader = ChainReader::new(catalog, &chain, shard)?.without_slots();
        while reader.open_next().await? {
            (reader, keys) = blocking(move || {
                while let Some(rows) = reader.next_rows()? {
                    keys.entry(rows.variable).or_default().extend(rows.imported());
                }
                Ok((reader, keys))
            })
            .await?;
        }
    }
    let tables = manifest.variables.iter().map(|variable| {
        let mut imported = keys.remove(&variable.id).unwrap_or_default();
        imported.sort_unstable();
        (variable.spec.name.clone(), Pinned { is_frozen: variable.spec.optimizer.frozen, imported })
    });
    Ok(tables.collect())
}
