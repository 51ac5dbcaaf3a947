//! Counts the rows that training would create.

use std::collections::BTreeMap;
use std::sync::Arc;

use downpour_features::{Chunk, Encoder, Result, Schema, Split};

use super::{Distinct, Statistics};
use crate::encode_from_file;

/// The distinct keys of each table of a schema. It encodes rows as training does, and therefore
/// also fails on the same invalid values.
#[derive(Clone, Debug)]
pub struct TableKeys {
    encoder: Encoder,
    /// The keys, by the name of their table.
    pub tables: BTreeMap<String, Distinct>,
}

impl TableKeys {
    #[must_use]
    pub fn new(schema: Schema) -> Self {
        let names = schema.features().iter().map(|feature| feature.table.clone());
        let tables = names.map(|name| (name, Distinct::default())).collect();
        Self { encoder: Encoder::new(schema), tables }
    }
}

impl Statistics for TableKeys {
    fn add(&mut self, split: &Arc<Split>, chunk: &Chunk) -> Result<()> {
        let encoded = encode_from_file(&self.encoder, split, chunk)?;
        for (feature, keys) in self.encoder.schema().features().iter().zip(&encoded.features) {
            let table = self.tables.entry(feature.table.clone()).or_default();
            keys.keys.iter().for_each(|key| table.insert(*key));
        }
        Ok(())
    }

    fn merge(&mut self, other: &Self) {
        for (name, keys) in &other.tables {
            self.tables.entry(name.clone()).or_default().merge(keys);
        }
    }
}
