//! Decides which variables a warm start takes.

use std::collections::{BTreeMap, BTreeSet};

use downpour_core::model::pattern;
use serde_json::{Value, json};

use super::WarmStart;
use super::overlap::Mapping;
use crate::job::saved::{SavedModel, VariableShape};
use crate::job::{ModelSpec, describe};
use crate::{Error, Result};

/// The variables of the new job, divided into those that are copied and those that are not.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) taken: BTreeSet<String>,
    /// The reason that each of the others starts fresh.
    pub(super) fresh: BTreeMap<String, String>,
}

impl Plan {
    pub(super) fn new(
        warm_start: &WarmStart,
        source: &SavedModel,
        model: &ModelSpec,
        variables: &BTreeMap<String, VariableShape>,
    ) -> Result<Self> {
        let refuse = |problem: String| {
            Err(Error::usage(format!("cannot warm-start from {}: {problem}", source.name())))
        };
        let (mut included, mut excluded) = (Vec::new(), Vec::new());
        for text in &warm_start.variables {
            let bare = text.strip_prefix('!').unwrap_or(text);
            if !variables.keys().any(|name| pattern::matches(bare, name)) {
                let names: Vec<&str> = variables.keys().map(String::as_str).collect();
                return refuse(format!(
                    "`{text}` matches none of the new job's variables, which are {}",
                    names.join(", ")
                ));
            }
            if bare == text { included.push(bare) } else { excluded.push(bare) }
        }
        let described =
            model.schema.as_ref().map(|schema| describe::describe("", schema)).unwrap_or_default();
        let mut plan = Self::default();
        for (name, shape) in variables {
            let any = |patterns: &[&str]| patterns.iter().any(|it| pattern::matches(it, name));
            if any(&excluded) || !(included.is_empty() || any(&included)) {
                plan.fresh.insert(name.clone(), "it was not selected".into());
                continue;
            }
            match obstacle(warm_start.overlap, source, model, name, shape) {
                Some(reason) if included.is_empty() => _ = plan.fresh.insert(name.clone(), reason),
                Some(reason) => {
                    return refuse(format!(
                        "`{name}` is selected, but {reason}; exclude it with '!{name}'"
                    ));
                }
                None => _ = plan.taken.insert(name.clone()),
            }
            if plan.taken.contains(name)
                && let Some(change) = changed_keys(name, source.description(), &described)
            {
                return refuse(format!(
                    "the keys of table `{name}` mean something else: {change}. Use the source's \
                     settings, or start the table fresh with --warm-start-variables '!{name}'"
                ));
            }
        }
        if plan.taken.is_empty() {
            let reasons: Vec<String> =
                plan.fresh.iter().map(|(name, reason)| format!("`{name}`: {reason}")).collect();
            return refuse(format!("no variable can be taken ({})", reasons.join("; ")));
        }
        Ok(plan)
    }
}

/// Returns the reason that a variable cannot be taken, if any.
fn obstacle(
    overlap: bool,
    source: &SavedModel,
    model: &ModelSpec,
    name: &str,
    shape: &VariableShape,
) -> Option<String> {
    const HINT: &str = "(--warm-start-overlap copies the common part)";
    let Some(saved) = source.variables().get(name) else {
        return Some("the source does not have it".into());
    };
    let sizes = format!("it has {shape}, and {} in the source", saved.shape);
    match (&saved.shape, shape) {
        (&VariableShape::Table(old), &VariableShape::Table(new)) => {
            let models = [(source.model(), old), (model, new)];
            let [old_layout, new_layout] =
                models.map(|(model, width)| model.row_layout(name, width));
            match old_layout.zip(new_layout) {
                // A row of linear weights alone is the start of a row that also has an embedding.
                Some(((was, _), (is, _))) if was != is => Some(format!(
                    "its rows start with {is} linear weights, and {was} in the source"
                )),
                _ if old == new || overlap => None,
                Some(((_, was), (_, is))) => Some(format!("`dim` was {was} and is {is} {HINT}")),
                None => Some(format!("{sizes} {HINT}")),
            }
        }
        (VariableShape::Dense(old), VariableShape::Dense(new)) if old.len() == new.len() => {
            if overlap {
                None
            } else if old != new {
                Some(format!("{sizes} {HINT}"))
            } else {
                let is_same = Mapping::new(name, (source.model(), old), (model, new)).is_identity();
                (!is_same).then(|| format!("its inputs differ or are in another order {HINT}"))
            }
        }
        _ => Some(sizes),
    }
}

/// Describes how two descriptions of the inputs derive different keys for a table, if they do.
fn changed_keys(table: &str, old: &Value, new: &Value) -> Option<String> {
    let [old, new] = [old, new].map(|description| {
        let features = description["features"].as_array().into_iter().flatten();
        features.filter(|feature| feature["table"] == table).collect::<Vec<_>>()
    });
    let change = |old: &Value, new: &Value| {
        let settings = [old, new].map(|it| {
            [
                ("raw", json!(it["salt"].is_null())),
                ("salt", it["salt"].clone()),
                ("boundaries", it["bucket"]["boundaries"].clone()),
                ("columns", it["cross"].clone()),
            ]
        });
        let [was, is] = settings;
        let ((setting, was), (_, is)) = was.into_iter().zip(is).find(|(was, is)| was != is)?;
        Some(format!(
            "in feature `{}`, `{setting}` was {was} and is {is}",
            new["name"].as_str().unwrap_or_default()
        ))
    };
    // Features are matched by name. If all were renamed, one must still derive the same keys.
    let pairs = || old.iter().flat_map(|old| new.iter().map(move |new| (*old, *new)));
    let named = pairs()
        .filter(|(old, new)| old["name"] == new["name"])
        .find_map(|(old, new)| change(old, new));
    named.or_else(|| pairs().map(|(old, new)| change(old, new)).collect::<Option<Vec<_>>>()?.pop())
}

#[cfg(test)]
mod tests {
    use downpour_data::Schema;

    use super::*;

    #[test]
    fn only_settings_that_change_keys_are_refused() {
        const SCHEMA: &str = "dim = 4\n[[key]]\ncolumn = 'a'\ntable = 't'\n[[bucket]]\ncolumn = 'x'\n\
            boundaries = [1]\n[[cross]]\ncolumns = ['a', 'x_bucket']\nname = 'ax'";
        let described = |text: &str| describe::describe("", &Schema::parse(text).unwrap());
        for (table, old, new, expected) in [
            ("t", "'t'", "'t'\nsalt = 'v2'", Some(r#"`salt` was "t" and is "v2""#)),
            ("t", "'t'", "'t'\nraw = true", Some("`raw` was false and is true")),
            ("t", "'t'", "'t'\nname = 'b'\nsalt = 'v2'", Some("`salt`")),
            ("x_bucket", "[1]", "[2]", Some("`boundaries` was [1.0] and is [2.0]")),
            ("ax", "[1]", "[2]", Some("`columns`")),
            ("ax", "'a', 'x_bucket'", "'x_bucket', 'a'", Some("`columns`")),
            ("t", "[1]", "[2]", None),
            ("t", "'t'", "'t'\nname = 'b'\npool = 'mean'", None),
            ("t", "'t'", "'t'\n[[key]]\ncolumn = 'c'\ntable = 't'\nsalt = 'c'", None),
        ] {
            let found =
                changed_keys(table, &described(SCHEMA), &described(&SCHEMA.replace(old, new)));
            assert_eq!(found.is_some(), expected.is_some(), "{new}: {found:?}");
            assert!(found.unwrap_or_default().contains(expected.unwrap_or_default()), "{new}");
        }
    }
}
