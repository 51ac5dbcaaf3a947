//! What a binding needs to tell whether a program that runs again is still the same.

use std::collections::BTreeMap;

use downpour_core::model::spec::Shape;
use downpour_model::properties::LOOP_RECORDS;

use super::Job;
use crate::Result;
use crate::spec::Table;

impl Job {
    /// Returns what the workers have recorded about their training loops, by key.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn loop_records(&self) -> Result<BTreeMap<String, String>> {
        Ok(self.connection().properties().get(LOOP_RECORDS)?.unwrap_or_default())
    }

    /// Replaces one of the [`Job::loop_records`], or removes it. Later checkpoints have the change.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn set_loop_record(&self, key: &str, value: Option<&str>) -> Result<()> {
        let change = |records: &mut Option<BTreeMap<String, String>>| {
            let records = records.get_or_insert_default();
            match value {
                Some(value) => records.insert(key.into(), value.into()),
                None => records.remove(key),
            };
            Ok(())
        };
        self.connection().properties().update(LOOP_RECORDS, change).map(drop)
    }

    /// Returns true if the job has a table of this name with the initializer of `table`.
    #[must_use]
    pub fn has_initializer(&self, name: &str, table: Table) -> bool {
        let state = self.session().state();
        match (state.variable_named(name).map(|known| &known.spec.shape), table.spec(name).shape) {
            (Some(Shape::Table(known)), Shape::Table(wanted)) => known.init == wanted.init,
            _ => false,
        }
    }
}
