//! Compares the schemas of a warm start after its copy.
//!
//! A Python program defines its variables, and thus copies them, before a loader tells the job its
//! schema. The copy can then match only names and shapes, and leaves the rest to the first loop.

use serde::{Deserialize, Serialize};

use crate::ModelSpec;
use crate::compare::Resolved;

/// The variables of a copy that was planned without the job's schema, and what they meant.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct InheritedMeaning {
    /// Names the source in errors.
    pub source: String,
    /// The source's model.
    pub model: ModelSpec,
    /// The tables that were copied.
    pub tables: Vec<String>,
    /// Whether dense variables were copied by position, and the user has not chosen among them.
    pub has_dense: bool,
    /// Whether dense variables of another shape were copied in part.
    pub overlap: bool,
}

impl InheritedMeaning {
    /// Lists how `model` gives the copied variables another meaning.
    #[must_use]
    pub fn changes(&self, model: &ModelSpec) -> Vec<String> {
        let [old, new] = Resolved::pair(&self.model, model);
        let tables = self.tables.iter();
        let mut changes = Vec::from_iter(tables.filter_map(|name| old.changed_keys(name, &new)));
        if self.has_dense {
            changes.extend(old.changed_meanings(&new, self.overlap));
        }
        if self.has_dense && changes.is_empty() {
            changes.extend(old.displacements(&new, self.overlap));
        }
        changes
    }
}
