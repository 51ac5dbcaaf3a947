//! Reads the rows that decide a model's IDs, before the export has any tables.
//!
//! Without them, the sample and the counts of the keys would have the IDs of an untrained model.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use downpour_checkpoint::chain::{ChainReader, Rows};
use downpour_checkpoint::layout::Scope;
use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::repository::Repository;
use downpour_core::id::ShardId;
use foldhash::HashSet;

use super::Options;
use super::parts::Plan;
use crate::table::Update;
use crate::{Error, Predictor, Result};

/// The rows to read of each table, by its position in the model.
pub(super) enum Selection {
    Keys(BTreeMap<usize, HashSet<u64>>),
    Whole(BTreeSet<usize>),
}

impl Selection {
    fn has_table(&self, table: usize) -> bool {
        match self {
            Self::Keys(keys) => keys.contains_key(&table),
            Self::Whole(tables) => tables.contains(&table),
        }
    }

    fn has_key(&self, table: usize, key: u64) -> bool {
        match self {
            Self::Keys(keys) => keys.get(&table).is_some_and(|keys| keys.contains(&key)),
            Self::Whole(tables) => tables.contains(&table),
        }
    }
}

/// The checkpoint that is being exported.
pub(super) struct Reader<'a> {
    pub(super) source: &'a (Repository, Arc<[Manifest]>),
    pub(super) plan: &'a Plan,
    pub(super) scratch: &'a Path,
    pub(super) options: &'a Options,
}

impl Reader<'_> {
    /// Adds the selected rows to the tables of `model`. It must run on a blocking thread.
    pub(super) fn read(&self, selection: Selection, model: &mut Predictor) -> Result<()> {
        let mut variables = BTreeMap::new();
        for planned in &self.plan.tables {
            let table = model.tables.iter().position(|table| table.name == planned.name);
            if let Some(table) = table.filter(|&table| selection.has_table(table)) {
                variables.insert(planned.id, (table, planned.dim as usize));
            }
        }
        if variables.is_empty() {
            return Ok(());
        }
        let tables = Update::new(&model.tables, self.scratch.into());
        let mut pass = Pass { selection, variables, tables };
        let (repository, chain) = self.source;
        let shards = chain.last().map_or(0, |manifest| manifest.job.shards);
        let runtime = tokio::runtime::Handle::current();
        for shard in 0..shards {
            self.options.advance("searched", shard.into(), shards.into(), "shards")?;
            let reader = ChainReader::new(repository, chain, ShardId(shard), Scope::Weights)?;
            pass = runtime.block_on(reader.fold(pass, Pass::add))?;
        }
        model.tables = pass.tables.finish()?;
        Ok(())
    }
}

/// One pass over the shards.
struct Pass {
    selection: Selection,
    /// The position in the model and the dimension of each selected table, by its ID.
    variables: BTreeMap<u32, (usize, usize)>,
    tables: Update,
}

impl Pass {
    fn add(&mut self, piece: Rows) -> Result<()> {
        let Some(&(table, dim)) = self.variables.get(&piece.variable.0) else { return Ok(()) };
        let mut row = vec![0f32; dim];
        for (key, floats) in piece.iter() {
            if !self.selection.has_key(table, key) {
                continue;
            }
            if floats.len() != size_of_val(&row[..]) {
                return Err(Error::model(
                    "the checkpoint",
                    "a table has another dimension in a base",
                ));
            }
            bytemuck::cast_slice_mut(&mut row).copy_from_slice(floats);
            self.tables.changes_of(table).insert(key, &row);
        }
        self.tables.limit_memory()
    }
}
