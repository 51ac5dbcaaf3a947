//! Adds any number of rows to the tables of a model, with bounded memory.

use std::path::PathBuf;

use super::{Changes, Table};
use crate::{Error, Result};

/// The memory for changed rows. Beyond it, they move to the scratch directory.
const CHANGED_BYTES_MAX: usize = if cfg!(test) { 100 } else { 256 << 20 };

/// The next version of all tables.
pub(crate) struct Update {
    tables: Vec<Table>,
    /// The changed rows that `tables` do not have yet.
    pending: Vec<Changes>,
    scratch: PathBuf,
}

impl Update {
    pub(crate) fn new(tables: &[Table], scratch: PathBuf) -> Self {
        Self { tables: tables.into(), pending: vec![Changes::default(); tables.len()], scratch }
    }

    pub(crate) fn changes_of(&mut self, table: usize) -> &mut Changes {
        &mut self.pending[table]
    }

    /// Moves the changes to disk if they have become too large.
    pub(crate) fn limit_memory(&mut self) -> Result<()> {
        if self.pending.iter().map(Changes::bytes).sum::<usize>() > CHANGED_BYTES_MAX / 2 {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        for (table, changes) in self.tables.iter_mut().zip(&mut self.pending) {
            *table = table.with(std::mem::take(changes))?;
        }
        while self.tables.iter().map(Table::changed_bytes).sum::<usize>() > CHANGED_BYTES_MAX
            && let Some(largest) = self.tables.iter_mut().max_by_key(|table| table.changed_bytes())
        {
            largest.spill(&self.scratch).map_err(Error::io(&self.scratch))?;
        }
        Ok(())
    }

    pub(crate) fn finish(mut self) -> Result<Vec<Table>> {
        self.flush()?;
        Ok(self.tables)
    }
}
