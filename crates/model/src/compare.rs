//! Compares two models by the names of their inputs, and words the differences for the user.
//!
//! The comparison runs over the serialized schema, so a new schema option is compared unless it is
//! listed here as one that may change.

use std::collections::{BTreeMap, BTreeSet};

use downpour_core::setting::Setting;
use downpour_data::{Columns, Schema};
use serde::Serialize;
use serde_json::{Value, json};

use crate::{ModelSpec, describe};

/// Top-level settings that may differ between runs.
const MAY_CHANGE: [&str; 4] = ["file", "weight", "user", "table"];
/// Label settings that may differ between runs.
const MAY_CHANGE_IN_LABEL: [&str; 4] =
    ["loss_weight", "positive_weight", "negative_weight", "optional"];
/// Top-level settings that are compared as part of the inputs.
const INPUTS: [&str; 6] = ["dim", "key", "bucket", "cross", "number", "label"];

impl ModelSpec {
    /// Lists how `given` differs from this model, such as "feature `site` is new". Inputs are
    /// matched by name. Settings that may change between runs are ignored
    /// (docs/reference/schema.md).
    #[must_use]
    pub fn differences(&self, given: &ModelSpec) -> Vec<String> {
        let mut found = Vec::new();
        if let (Some(old), Some(new)) = (self.name(), given.name()) {
            found.extend(option("model", &old.into(), &new.into()));
        }
        if let (Some(old), Some(new)) = (self.built_in(), given.built_in()) {
            let old = json!(old.options);
            for (name, new) in json!(new.options).as_object().into_iter().flatten() {
                found.extend(old.get(name).and_then(|old| option(name, old, new)));
            }
        }
        if let (Some(old), Some(new)) = (&self.schema, &given.schema) {
            found.extend(schemas(old, new));
        }
        found
    }
}

/// Describes the change of a model option, if any.
fn option(name: &str, old: &Value, new: &Value) -> Option<String> {
    fn text(value: &Value) -> String {
        match value {
            Value::String(text) => text.clone(),
            Value::Array(all) if all.is_empty() => "empty".into(),
            Value::Array(all) => all.iter().map(text).collect::<Vec<_>>().join(","),
            other => other.to_string(),
        }
    }
    let option = Setting::ModelOption(name);
    (old != new).then(|| format!("{option} was {} and is {}", text(old), text(new)))
}

/// Lists the differences between two schemas.
fn schemas(old: &Schema, new: &Schema) -> Vec<String> {
    inputs(&resolved(old), &resolved(new))
}

/// Returns the inputs of an old and a new model in the form that [`inputs_of`] compares, or nulls if
/// those of either are unknown.
pub fn comparable(old: &ModelSpec, new: &ModelSpec) -> [Value; 2] {
    match (&old.schema, &new.schema) {
        (Some(old), Some(new)) => [resolved(old), resolved(new)],
        _ => [Value::Null, Value::Null],
    }
}

/// The kinds of a schema's inputs.
pub const KINDS: [&str; 3] = ["feature", "number", "label"];

/// Lists the differences between the inputs of these [`KINDS`].
pub fn inputs_of(kinds: &[&str], old: &Value, new: &Value) -> Vec<String> {
    kinds.iter().flat_map(|kind| section(kind, &named(old, kind), &named(new, kind))).collect()
}

/// Lists the differences between two objects with `features`, `numbers`, `labels`, `missing` and
/// optional further `settings`.
fn inputs(old: &Value, new: &Value) -> Vec<String> {
    let mut found = inputs_of(&KINDS, old, new);
    let [old_missing, new_missing] = [old, new].map(|all| json!({"missing": set(&all["missing"])}));
    found.extend(changes(&old_missing, &new_missing));
    found.extend(changes(&old["settings"], &new["settings"]));
    found
}

/// An input's name in backticks, and its settings.
pub type Input<'a> = (String, &'a Value);

/// Returns the inputs of one of the [`KINDS`], in order.
pub fn named<'a>(all: &'a Value, kind: &str) -> Vec<Input<'a>> {
    let mut seen = BTreeMap::new();
    let inputs = all[format!("{kind}s")].as_array().into_iter().flatten();
    let named = inputs.map(|input| {
        let name = input.get("name").or_else(|| input.get("column")).unwrap_or(input);
        let name = name.as_str().unwrap_or_default();
        // One column can be several numbers, for example with and without a transform.
        match *seen.entry(name).and_modify(|count| *count += 1).or_insert(1) {
            1 => (format!("`{name}`"), input),
            count => (format!("`{name}` (use {count})"), input),
        }
    });
    named.collect()
}

fn section(kind: &str, old: &[Input<'_>], new: &[Input<'_>]) -> Vec<String> {
    let [(kept_old, gone), (kept_new, added)] = [(old, new), (new, old)].map(|(these, others)| {
        let others: BTreeSet<_> = others.iter().map(|(name, _)| name.as_str()).collect();
        let names = these.iter().map(|(name, _)| name.as_str());
        names.partition::<Vec<_>, _>(|name| others.contains(name))
    });
    let subject = |names: &[&str]| {
        format!("{kind}{} {}", if names.len() == 1 { "" } else { "s" }, names.join(", "))
    };
    let mut found = Vec::new();
    for (names, state) in [(added, "new"), (gone, "missing")] {
        let verb = if names.len() == 1 { "is" } else { "are" };
        found.extend((!names.is_empty()).then(|| format!("{} {verb} {state}", subject(&names))));
    }
    if kept_old != kept_new {
        let old = kept_old.join(", ");
        let new = kept_new.join(", ");
        found.push(format!("the order of the {kind}s was {old} and is {new}"));
    }
    // Inputs with the same change are reported together, because one line of the file can set all.
    let mut grouped: Vec<(String, Vec<&str>)> = Vec::new();
    for (name, old) in old {
        let Some((_, new)) = new.iter().find(|(other, _)| other == name) else { continue };
        for change in changes(old, new) {
            match grouped.iter_mut().find(|(known, _)| *known == change) {
                Some((_, names)) => names.push(name),
                None => grouped.push((change, vec![name.as_str()])),
            }
        }
    }
    found.extend(grouped.iter().map(|(change, names)| format!("in {}, {change}", subject(names))));
    found
}

/// Describes each setting that differs between two objects.
pub fn changes(old: &Value, new: &Value) -> Vec<String> {
    let keys = [old, new].into_iter().filter_map(Value::as_object).flat_map(serde_json::Map::keys);
    let keys: BTreeSet<&String> = keys.collect();
    let text = |value: &Value| if value.is_null() { "unset".into() } else { value.to_string() };
    let changed = keys.into_iter().filter(|key| old[*key] != new[*key]);
    changed
        .map(|key| format!("`{key}` was {} and is {}", text(&old[key]), text(&new[key])))
        .collect()
}

/// Returns every input with its own settings and with defaults applied, so that different ways to
/// write the same schema are equal.
fn resolved(schema: &Schema) -> Value {
    let spec = schema.spec();
    // `Schema::new` has validated the column ranges.
    let columns = |columns: &Columns| columns.expand().unwrap_or_default();
    let keys = spec.keys.iter().flat_map(|key| vec![json!(key); columns(&key.columns).len()]);
    let buckets = spec.buckets.iter().filter(|bucket| !bucket.hidden).map(|bucket| json!(bucket));
    let blocks = keys.chain(buckets).chain(spec.crosses.iter().map(|cross| json!(cross)));
    let features = blocks.zip(schema.features()).map(|(block, feature)| {
        let mut settings = without(block, &["columns"]);
        let described = without(describe::Feature::new(feature), &["bucket"]);
        for (key, value) in described.as_object().into_iter().flatten() {
            settings[if key == "cross" { "columns" } else { key.as_str() }] = value.clone();
        }
        settings["dim"] = feature.dim.into();
        settings
    });
    let numbers = spec.numbers.iter().flat_map(|number| {
        columns(&number.columns).into_iter().map(move |column| {
            let mut settings = without(number, &["columns"]);
            settings["column"] = column.into();
            settings["mean"] = number.mean.unwrap_or(0.0).into();
            settings["std"] = number.std.unwrap_or(1.0).into();
            // Widening an `f32` would show 0.1 as 0.10000000149.
            settings["default"] = number.default.to_string().parse::<f64>().ok().into();
            settings
        })
    });
    let labels = spec.labels.iter().zip(schema.labels()).map(|(block, label)| {
        let mut settings = without(block, &MAY_CHANGE_IN_LABEL);
        settings["name"] = label.name.as_str().into();
        settings["objective"] = label.objective.unwrap_or_default().name().into();
        for key in ["positive", "negative"] {
            settings[key] = set(&settings[key]);
        }
        settings
    });
    json!({
        "features": features.collect::<Vec<_>>(),
        "numbers": numbers.collect::<Vec<_>>(),
        "labels": labels.collect::<Vec<_>>(),
        "missing": spec.missing,
        "settings": without(spec, &[&MAY_CHANGE[..], &INPUTS, &["missing"]].concat()),
    })
}

/// Serializes `object` and removes `keys` from it.
pub fn without(object: impl Serialize, keys: &[&str]) -> Value {
    let mut value = json!(object);
    if let Some(object) = value.as_object_mut() {
        object.retain(|key, _| !keys.contains(&key.as_str()));
    }
    value
}

/// Sorts a list of strings whose order has no meaning. An empty list equals an unset one.
fn set(list: &Value) -> Value {
    let strings = list.as_array().into_iter().flatten().filter_map(Value::as_str);
    let strings: BTreeSet<&str> = strings.collect();
    if strings.is_empty() { Value::Null } else { json!(strings) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCHEMA: &str = "dim = 4\n[[key]]\ncolumns = ['a', 'b']\n[[bucket]]\ncolumn = 'x'\n\
        boundaries = [1]\n[[bucket]]\ncolumn = 'z'\nboundaries = [7]\nhidden = true\n[[cross]]\n\
        columns = ['a', 'z_bucket']\nname = 'az'\n[[number]]\ncolumns = ['x', 'z']\nmean = 0.1\n\
        [[label]]\ncolumn = 'y'\npositive = ['p', 'q']";

    fn differences(old: &str, new: &str) -> String {
        assert!(SCHEMA.contains(old), "{old}");
        let [old, new] =
            [SCHEMA, &SCHEMA.replace(old, new)].map(|text| Schema::parse(text).unwrap());
        schemas(&old, &new).join("; ")
    }

    #[test]
    fn differences_are_named_in_the_terms_of_the_schema_file() {
        for (old, new, expected) in [
            ("'a', 'b'", "'a', 'c'", "feature `c` is new; feature `b` is missing"),
            ("'a', 'b'", "'b', 'a'", "the order of the features was `a`, `b`, "),
            ("'x', 'z'", "'z', 'x'", "the order of the numbers was `x`, `z` and is `z`, `x`"),
            ("'x', 'z'", "'x', 'z', 'x'", "number `x` (use 2) is new"),
            ("dim = 4", "dim = 8", "features `a`, `b`, `x_bucket`, `az`, `dim` was 4 and is 8"),
            ("'b']", "'b']\nsalt = 'v2'", r#"in feature `a`, `salt` was "a" and is "v2""#),
            ("'b']", "'b']\nraw = true", "`raw` was unset and is true"),
            ("'b']", "'b']\nseparator = '|'", r#"`separator` was unset and is "|""#),
            ("'b']", "'b']\npool = 'mean'", r#"`pool` was "sum" and is "mean""#),
            ("'b']", "'b']\nmax_len = 1\nkeep = 'last'", r#"`keep` was unset and is "last""#),
            ("[1]", "[2]", "in feature `x_bucket`, `boundaries` was [1.0] and is [2.0]"),
            ("[7]", "[8]", "in feature `az`, `columns` was"),
            (
                "0.1",
                "0.5\nstd = 2",
                "0.1 and is 0.5; in numbers `x`, `z`, `std` was 1.0 and is 2.0",
            ),
            ("0.1", "0.1\ndefault = 0.1", "`default` was 0.0 and is 0.1"),
            ("0.1", "0.1\ntransform = 'log'", r#"`transform` was "raw" and is "log""#),
            ("'y'", "'w'\nname = 'y'", r#"in label `y`, `column` was "y" and is "w""#),
            ("'p', 'q'", "'p'", r#"`positive` was ["p","q"] and is ["p"]"#),
            ("positive = ['p', 'q']", "threshold = 3", "`threshold` was unset and is 3.0"),
            ("dim = 4", "dim = 4\nmissing = ['?']", r#"`missing` was unset and is ["?"]"#),
        ] {
            let found = differences(old, new);
            assert!(found.contains(expected), "{new}: {found}");
        }
    }

    #[test]
    fn equivalent_schemas_and_parsing_options_are_accepted() {
        for (old, new) in [
            ("columns = ['a', 'b']", "column = 'a'\n[[key]]\ncolumn = 'b'\npool = 'sum'\ndim = 4"),
            ("'b']", "'b']\nsalt = '{column}'\ntable = '{column}'"),
            ("'b']", "'b']\nkeep = 'first'"),
            ("0.1", "0.1\nstd = 1"),
            ("'p', 'q'", "'q', 'p'"),
            ("dim = 4", "dim = 4\nweight = 'w'\nuser = 'a'\n[file]\ndelimiter = ';'"),
        ] {
            assert_eq!(differences(old, new), "", "{new}");
        }
    }
}
