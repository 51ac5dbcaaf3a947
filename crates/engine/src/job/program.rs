//! What a binding needs to tell whether a program that runs again is still the same.

use std::collections::{BTreeMap, BTreeSet};

use downpour_core::model::init::Init;
use downpour_core::model::spec::Shape;
use downpour_model::properties::{LOOP_RECORDS, MAP_FEATURES};

use super::Job;
use crate::Result;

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

    /// Returns the initializer of a table, if the job has that table.
    #[must_use]
    pub fn initializer(&self, name: &str) -> Option<Init> {
        match &self.session().state().variable_named(name)?.spec.shape {
            Shape::Table(table) => Some(table.init),
            Shape::Dense(_) => None,
        }
    }

    /// Records that features have had maps or vectors in data that the program has read itself.
    /// Exports then refuse their keys without weights.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn add_map_features(&self, names: &[String]) -> Result<()> {
        let change = |stored: &mut Option<BTreeSet<String>>| {
            stored.get_or_insert_default().extend(names.iter().cloned());
            Ok(())
        };
        self.connection().properties().despite_stop().update(MAP_FEATURES, change).map(drop)
    }
}
