//! Decides which variables a warm start takes.

use std::collections::BTreeMap;

use downpour_core::model::{item_set, pattern};
use downpour_core::setting::Setting;
use downpour_model::Kind;
use downpour_model::ModelSpec;
use downpour_model::compare::{InputKind, Resolved};
use downpour_model::inherited::InheritedMeaning;

use super::WarmStart;
use super::overlap::{Mapping, Model};
use crate::lifecycle::saved::{SavedModel, VariableShape};
use crate::{Error, Result};

/// The variables of the new job, divided into those that are copied and those that are not.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The variables that are copied. A table's mapping has no axes.
    pub(super) taken: BTreeMap<String, Mapping>,
    /// The reason that each of the others starts fresh.
    pub(super) fresh: BTreeMap<String, String>,
    /// How the labels differ, if the source has none of the new job's labels.
    pub(super) other_labels: Option<String>,
}

impl Plan {
    pub(super) fn new(
        warm_start: &WarmStart,
        source: &SavedModel,
        model: &ModelSpec,
        variables: &BTreeMap<String, VariableShape>,
    ) -> Result<Self> {
        let [was, is] = Resolved::pair(source.model(), model);
        let saved =
            source.variables().iter().map(|(name, saved)| (name.clone(), saved.shape.clone()));
        let saved = saved.collect();
        let old = Model { spec: source.model(), inputs: was, variables: &saved };
        let new = Model { spec: model, inputs: is, variables };
        let refuse =
            |problem| Error::usage(format!("cannot warm-start from {}: {problem}", source.name()));
        let plan = Self::between(warm_start, &old, &new).map_err(refuse)?;
        // Without the source's schema, the plan has compared only names and shapes.
        let meaning = plan.meaning(warm_start, source).filter(|_| source.model().schema.is_none());
        let changes = meaning.map(|meaning| meaning.changes(model)).unwrap_or_default();
        if changes.is_empty() {
            return Ok(plan);
        }
        Err(refuse(format!(
            "its variables were trained with another schema: {}. Use that schema's settings, or \
             in {} exclude the variables that now mean something else, or name those to take",
            changes.join("; "),
            Setting::WarmStartVariables
        )))
    }

    /// Returns what the variables that are taken mean in `source`, or if that has no schema, in the
    /// model from which it was warm-started.
    pub(super) fn meaning(
        &self,
        warm_start: &WarmStart,
        source: &SavedModel,
    ) -> Option<InheritedMeaning> {
        let (tables, dense): (Vec<_>, Vec<_>) = source
            .variables()
            .iter()
            .partition(|(_, saved)| matches!(saved.shape, VariableShape::Table(_)));
        // Only the user knows which dense variables belong to which input or label.
        let has_chosen = warm_start.variables.iter().any(|text| {
            let bare = text.strip_prefix('!').unwrap_or(text);
            dense.iter().any(|(name, _)| pattern::matches(bare, name))
        });
        let tables = tables.into_iter().map(|(name, _)| name.clone());
        let taken = || dense.iter().filter_map(|(name, _)| self.taken.get(*name));
        let mut meaning = InheritedMeaning {
            source: source.name().into(),
            model: source.model().clone(),
            tables: tables.filter(|name| self.taken.contains_key(name)).collect(),
            has_dense: !has_chosen && taken().next().is_some(),
            overlap: !taken().all(Mapping::is_identity),
        };
        if source.model().schema.is_none() {
            let earlier = source.inherited.as_ref()?;
            meaning.model.clone_from(&earlier.model);
            meaning.tables.retain(|name| earlier.tables.contains(name));
            meaning.has_dense &= earlier.has_dense;
            meaning.overlap |= earlier.overlap;
        }
        if let Some(schema) = &source.aligned_to {
            // Other keys for a table remain to be reported, against the source's schema.
            let aligned = ModelSpec::new(None, Some(schema.clone()));
            let has_dense = std::mem::take(&mut meaning.has_dense);
            if meaning.changes(&aligned).is_empty() {
                meaning = InheritedMeaning { model: aligned, has_dense, overlap: false, ..meaning };
            }
        }
        Some(meaning)
    }

    fn between(
        warm_start: &WarmStart,
        old: &Model<'_>,
        new: &Model<'_>,
    ) -> std::result::Result<Self, String> {
        let variables = new.variables;
        let mut included = Vec::new();
        let mut excluded = Vec::new();
        for text in &warm_start.variables {
            let bare = text.strip_prefix('!').unwrap_or(text);
            if !variables.keys().any(|name| pattern::matches(bare, name)) {
                let names: Vec<&str> = variables.keys().map(String::as_str).collect();
                return Err(format!(
                    "`{text}` matches none of the new job's variables, which are {}",
                    names.join(", ")
                ));
            }
            if bare == text { included.push(bare) } else { excluded.push(bare) }
        }
        let differences = |kinds: &[InputKind]| {
            let found = old.inputs.differences(kinds, &new.inputs);
            (!found.is_empty()).then(|| found.join("; "))
        };
        let other_labels =
            differences(&[InputKind::Label]).filter(|_| !new.shares_a_label_with(old));
        let is_linear = [old, new].iter().any(|model| model.spec.kind() == Some(Kind::Logistic));
        let is_known = old.has_known_layout() && new.has_known_layout();
        let other_inputs = differences(&InputKind::ALL).filter(|_| !is_known);
        let mut plan = Self { other_labels, ..Self::default() };
        for (name, shape) in variables {
            let any = |patterns: &[&str]| patterns.iter().any(|text| pattern::matches(text, name));
            // An item set follows its table, whose name sorts before those of the set.
            if let Some(owner) = item_set::owner(name).filter(|_| !any(&excluded)) {
                if plan.taken.contains_key(owner) && old.variables.get(name) == Some(shape) {
                    plan.taken.insert(name.clone(), Mapping::default());
                } else {
                    plan.fresh.insert(name.clone(), "the source has no such items".into());
                }
                continue;
            }
            if !warm_start.selects(name) {
                plan.fresh.insert(name.clone(), "it was not selected".into());
                continue;
            }
            let mapping = match mapping(warm_start.overlap, old, new, name, shape) {
                Ok(mapping) => mapping,
                Err(reason) if included.is_empty() => {
                    plan.fresh.insert(name.clone(), reason);
                    continue;
                }
                Err(reason) => {
                    return Err(format!(
                        "`{name}` is selected, but {reason}; exclude it with '!{name}'"
                    ));
                }
            };
            // Every weight of a linear model belongs to its label. In a custom model, any dense
            // variable may belong to an input or label, and only the user knows which.
            let is_dense = matches!(shape, VariableShape::Dense(_));
            let doubt = plan.other_labels.as_ref().filter(|_| is_linear);
            let doubt = doubt.or_else(|| other_inputs.as_ref().filter(|_| is_dense));
            if let Some(change) = doubt.filter(|_| included.is_empty()) {
                let reason =
                    format!("{change} ({} can select it anyway)", Setting::WarmStartVariables);
                plan.fresh.insert(name.clone(), reason);
                continue;
            }
            plan.taken.insert(name.clone(), mapping);
            if let Some(change) = old.inputs.changed_keys(name, &new.inputs) {
                return Err(format!(
                    "the keys of table `{name}` mean something else: {change}. Use the source's \
                     settings, or start the table fresh with {}",
                    Setting::WarmStartPattern(&format!("!{name}"))
                ));
            }
        }
        if plan.taken.is_empty() {
            let reasons: Vec<String> =
                plan.fresh.iter().map(|(name, reason)| format!("`{name}`: {reason}")).collect();
            return Err(format!("no variable can be taken ({})", reasons.join("; ")));
        }
        Ok(plan)
    }
}

/// Returns how a variable is taken, or the reason that it cannot be.
fn mapping(
    overlap: bool,
    old: &Model<'_>,
    new: &Model<'_>,
    name: &str,
    shape: &VariableShape,
) -> std::result::Result<Mapping, String> {
    let hint = format!(" ({} copies the common part)", Setting::WarmStartOverlap);
    let saved = old.variables.get(name).ok_or("the source does not have it")?;
    let sizes = format!("it has {shape}, and {saved} in the source");
    match (saved, shape) {
        (&VariableShape::Table(old_width), &VariableShape::Table(new_width)) => {
            let old_layout = old.spec.row_layout(name, old_width);
            match old_layout.zip(new.spec.row_layout(name, new_width)) {
                // A row of linear weights alone is the start of a row that also has an embedding.
                Some(((was, _), (is, _))) if was != is => {
                    Err(format!("its rows start with {is} linear weights, and {was} in the source"))
                }
                _ if old_width == new_width || overlap => Ok(Mapping::default()),
                Some(((_, 0), _) | (_, (_, 0))) => {
                    Err(format!("`lr` has linear weights but no embeddings{hint}"))
                }
                Some(((_, was), (_, is))) => Err(format!("`dim` was {was} and is {is}{hint}")),
                None => Err(format!("{sizes}{hint}")),
            }
        }
        (VariableShape::Dense(was), VariableShape::Dense(is)) if was.len() == is.len() => {
            let mapping = Mapping::new(name, (old, was), (new, is));
            let reason =
                if mapping.changes.is_empty() { sizes } else { mapping.changes.join("; ") };
            if mapping.is_empty() {
                Err(reason)
            } else if overlap || mapping.is_identity() {
                Ok(mapping)
            } else {
                Err(format!("{reason}{hint}"))
            }
        }
        _ => Err(sizes),
    }
}

#[cfg(test)]
mod tests;
