//! Compares the schemas of a warm start after its copy.
//!
//! A Python program defines its variables, and thus copies them, before a loader tells the job its
//! schema. The plan can then match only names and shapes.

use std::collections::BTreeMap;

use downpour_core::setting::Setting;
use downpour_model::ModelSpec;
use downpour_model::compare::Resolved;

use super::plan::Plan;
use crate::lifecycle::saved::{SavedModel, VariableShape};

/// A copy that was planned without the job's schema.
pub(super) struct LateCheck {
    source_name: String,
    source_model: ModelSpec,
    taken: BTreeMap<String, VariableShape>,
}

impl LateCheck {
    pub(super) fn new(source: &SavedModel, plan: &Plan) -> Self {
        let taken = source.variables().iter().filter(|(name, _)| plan.taken.contains_key(*name));
        Self {
            source_name: source.name().into(),
            source_model: source.model().clone(),
            taken: taken.map(|(name, saved)| (name.clone(), saved.shape.clone())).collect(),
        }
    }

    /// Returns a warning if `model` gives a variable that was taken another meaning.
    pub(super) fn warning(&self, model: &ModelSpec) -> Option<String> {
        let [old, new] = Resolved::pair(&self.source_model, model);
        let tables = self.taken.keys();
        let mut changes = Vec::from_iter(tables.filter_map(|name| old.changed_keys(name, &new)));
        if self.taken.values().any(|shape| matches!(shape, VariableShape::Dense(_))) {
            changes.extend(old.changed_meanings(&new));
        }
        (!changes.is_empty()).then(|| {
            format!(
                "the warm start from {} has taken variables by their names and shapes, but the \
                 schema has changed: {}. If a variable now means something else, start again with \
                 {}, and exclude it in {}",
                self.source_name,
                changes.join("; "),
                Setting::Fresh,
                Setting::WarmStartVariables
            )
        })
    }
}
