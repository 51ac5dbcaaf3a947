//! Defines the tables of a retrieval job's item set (docs/internals/protocol.md 2.19).

use downpour_core::model::item_set;
use downpour_core::model::optimizer::{Count, Latest};
use downpour_core::model::spec::Shape;

use super::Variables;
use crate::{Error, Init, Result, Table};

impl Variables {
    /// Defines a table of an [item set](item_set), whose embedding table must exist. Once a loop
    /// starts, it admits, expires and evicts keys by the settings of the embedding table.
    ///
    /// # Errors
    /// Fails as [`Job::table`](crate::Job::table) does, or if the name is not that of such a table.
    pub fn define_items(&self, name: &str, dim: u32) -> Result<()> {
        let owner = self.optimizers.declared_variable(item_set::owner(name).unwrap_or_default())?;
        let Shape::Table(shape) = &owner.spec.shape else {
            return Err(Error::usage(format!("variable {:?} is not a table", owner.spec.name)));
        };
        let table = Table::dim(dim).init(Init::Zeros).group(&shape.group);
        let has_inputs = item_set::is_inputs_table(name);
        let table = if has_inputs { table.optimizer(Latest) } else { table.optimizer(Count) };
        self.tables(vec![(name, table)])?;
        Ok(())
    }

    /// Returns those of `keys` for which a table has no row.
    ///
    /// # Errors
    /// Fails if there is no such table, or as [`Variables::scan_rows`] does.
    pub fn missing_keys(&self, table: &str, keys: &[u64]) -> Result<Vec<u64>> {
        let table = self.optimizers.declared_variable(table)?;
        self.connection
            .cluster()
            .block_on_interruptible(self.connection.session().missing_keys(&table, keys))
    }
}
