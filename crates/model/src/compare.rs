//! Compares two models by the names of their inputs, and words the differences for the user.
//!
//! The comparison runs over the serialized schema, so a new schema option is compared unless it is
//! listed here as one that may change.

use std::collections::{BTreeMap, BTreeSet};

use downpour_core::setting::Setting;
use downpour_features::{Columns, Schema};
use serde::Serialize;
use serde_json::{Value, json};

use crate::{ModelSpec, describe};

/// Top-level settings that may differ between runs.
const MAY_CHANGE: [&str; 8] =
    ["file", "weight", "user", "group", "table", "where", "column", "passthrough"];
/// Label settings that may differ between runs.
const MAY_CHANGE_IN_LABEL: [&str; 4] =
    ["loss_weight", "positive_weight", "negative_weight", "optional"];
/// Top-level settings that are compared as part of the inputs.
const INPUTS: [&str; 7] = ["dim", "key", "bucket", "cross", "number", "label", "parallel"];
/// The settings of a feature that determine its keys.
const KEY_SETTINGS: [&str; 4] = ["raw", "salt", "boundaries", "columns"];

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
    let old = Resolved::new(old);
    let new = Resolved::new(new);
    let mut found = old.differences(&InputKind::ALL, &new);
    found.extend(changes(&old.missing, &new.missing));
    found.extend(changes(&old.settings, &new.settings));
    found
}

/// The kinds of a schema's inputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InputKind {
    /// A feature that looks up embeddings.
    Feature,
    /// A number, or a list of numbers.
    Number,
    /// A label.
    Label,
    /// A parallel column of times, numbers or labels.
    Parallel,
}

impl InputKind {
    /// All kinds, in the order in which differences are listed.
    pub const ALL: [Self; 4] = [Self::Feature, Self::Number, Self::Label, Self::Parallel];

    fn noun(self) -> &'static str {
        match self {
            Self::Feature => "feature",
            Self::Number => "number",
            Self::Label => "label",
            Self::Parallel => "parallel column",
        }
    }
}

/// A feature, number or label, with all of its settings.
#[derive(Debug)]
pub struct Input {
    kind: InputKind,
    /// The name in backticks, which is unique within the kind.
    name: String,
    settings: Value,
}

impl Input {
    /// Returns the table of a feature.
    #[must_use]
    pub fn table(&self) -> Option<&str> {
        self.settings["table"].as_str()
    }

    /// Returns the length of a list of numbers, and 1 for any other input.
    #[must_use]
    pub fn length(&self) -> usize {
        self.settings["length"].as_u64().unwrap_or(1) as usize
    }

    /// Returns true if the inputs have the same name and settings, apart from size and sampling.
    #[must_use]
    pub fn has_same_meaning(&self, other: &Self) -> bool {
        let settings =
            |input: &Self| without(&input.settings, &["dim", "length", "negative_sampling_rate"]);
        (self.kind, &self.name) == (other.kind, &other.name)
            && changes(&settings(self), &settings(other)).is_empty()
    }
}

/// A schema with its defaults applied, so that different ways to write it are equal. The default
/// value has no inputs.
#[derive(Debug, Default)]
pub struct Resolved {
    inputs: Vec<Input>,
    missing: Value,
    /// The other top-level settings that must not change.
    settings: Value,
}

impl Resolved {
    /// Resolves the schemas of two models. Unless both are known, neither result has inputs.
    #[must_use]
    pub fn pair(old: &ModelSpec, new: &ModelSpec) -> [Self; 2] {
        match (&old.schema, &new.schema) {
            (Some(old), Some(new)) => [Self::new(old), Self::new(new)],
            _ => Default::default(),
        }
    }

    /// Returns true if there are no inputs.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.inputs.is_empty()
    }

    /// Returns the inputs of one kind, in order.
    pub fn inputs(&self, kind: InputKind) -> impl Iterator<Item = &Input> + Clone {
        self.inputs.iter().filter(move |input| input.kind == kind)
    }

    /// Lists how the inputs of these kinds differ in `new`.
    #[must_use]
    pub fn differences(&self, kinds: &[InputKind], new: &Self) -> Vec<String> {
        let differences = |&kind: &InputKind| {
            let [old, new] = [self, new].map(|schema| Vec::from_iter(schema.inputs(kind)));
            section(kind.noun(), &old, &new)
        };
        kinds.iter().flat_map(differences).collect()
    }

    /// Describes how `new` derives other keys for a table, if it does.
    #[must_use]
    pub fn changed_keys(&self, table: &str, new: &Self) -> Option<String> {
        let change = |(old, new): (&Input, &Input)| {
            let [was, is] = [old, new].map(|feature| {
                json!(BTreeMap::from(KEY_SETTINGS.map(|key| (key, &feature.settings[key]))))
            });
            let found = changes(&was, &is);
            (!found.is_empty()).then(|| format!("in feature {}, {}", new.name, found.join(", ")))
        };
        let [old, new] = [self, new].map(|schema| {
            let features = schema.inputs(InputKind::Feature);
            Vec::from_iter(features.filter(|feature| feature.table() == Some(table)))
        });
        // Features are matched by name. If all were renamed, one must still derive the same keys.
        let pairs = || old.iter().flat_map(|old| new.iter().map(move |new| (*old, *new)));
        let named = pairs().filter(|(old, new)| old.name == new.name).find_map(change);
        named.or_else(|| pairs().map(change).collect::<Option<Vec<_>>>()?.pop())
    }

    /// Lists the changes in `new` that the shapes of dense weights do not show: another order of
    /// the inputs that both have, other classes, and another unit of time. Another number of
    /// classes does show, unless weights are copied where their shapes `overlap`.
    #[must_use]
    pub fn changed_meanings(&self, new: &Self, overlap: bool) -> Vec<String> {
        fn classes(input: &Input) -> &[Value] {
            input.settings["classes"].as_array().map_or(&[], Vec::as_slice)
        }
        let [old, new] = [(self, new), (new, self)].map(|(own, other)| {
            let inputs = own.inputs.iter().filter_map(|input| {
                let twin = other.inputs(input.kind).find(|found| found.name == input.name)?;
                let (own, twin) = (classes(input), classes(twin));
                let keeps_classes = match overlap {
                    true => own.starts_with(twin) || twin.starts_with(own),
                    false => own.len() != twin.len(),
                };
                let mut settings = json!({"unit": input.settings["unit"]});
                if !keeps_classes {
                    settings["classes"] = input.settings["classes"].clone();
                }
                Some(Input { kind: input.kind, name: input.name.clone(), settings })
            });
            Self { inputs: inputs.collect(), ..Self::default() }
        });
        old.differences(&InputKind::ALL, &new)
    }

    /// Lists the changes in `new` after which a layer that takes all inputs side by side would get
    /// one input in the place of another. A layer of another width is not copied, unless weights
    /// are copied where their shapes `overlap`.
    #[must_use]
    pub fn displacements(&self, new: &Self, overlap: bool) -> Vec<String> {
        // A model may give its padded features to other layers.
        match [true, false].iter().any(|&with_padded| self.displaces(new, overlap, with_padded)) {
            true => self.differences(&[InputKind::Feature, InputKind::Number], new),
            false => Vec::new(),
        }
    }

    fn displaces<'a>(&'a self, new: &'a Self, overlap: bool, with_padded: bool) -> bool {
        // The first column and the width of each input of one kind, and their total.
        let places = |schema: &'a Self, kind: InputKind| {
            let mut total = 0;
            let inputs = schema.inputs(kind);
            let inputs = inputs.filter(|input| with_padded || input.settings["pool"] != "padded");
            let places = Vec::from_iter(inputs.map(|input| {
                let width = input.settings["dim"].as_u64();
                let width = width.unwrap_or_else(|| input.length() as u64);
                total += width;
                (input, total - width, width)
            }));
            (places, total)
        };
        let [(old_features, old_width), (new_features, new_width)] =
            [self, new].map(|schema| places(schema, InputKind::Feature));
        let [(old_numbers, old_count), (new_numbers, new_count)] =
            [self, new].map(|schema| places(schema, InputKind::Number));
        let has_moved = old_features.iter().any(|(old, was, _)| {
            new_features.iter().any(|(new, is, _)| old.name == new.name && was != is)
        });
        let has_other_numbers = old_numbers.len() != new_numbers.len()
            || old_numbers
                .iter()
                .zip(&new_numbers)
                .any(|((old, _, was), (new, _, is))| was != is || old.name != new.name);
        let shifts_numbers = old_width != new_width && old_count.min(new_count) > 0;
        let keeps_total = old_width + old_count == new_width + new_count;
        (has_moved && (overlap || old_width == new_width || keeps_total))
            || (has_other_numbers && old_count > 0 && (overlap || old_count == new_count))
            || (shifts_numbers && (overlap || keeps_total))
    }

    fn new(schema: &Schema) -> Self {
        let spec = schema.spec();
        // `Schema::new` has validated the column ranges.
        let columns = |columns: &Columns| columns.expand().unwrap_or_default();
        let keys = spec.keys.iter().flat_map(|key| vec![json!(key); columns(&key.columns).len()]);
        let buckets =
            spec.buckets.iter().filter(|bucket| !bucket.hidden).map(|bucket| json!(bucket));
        let blocks = keys.chain(buckets).chain(spec.crosses.iter().map(|cross| json!(cross)));
        let features = blocks.zip(schema.features()).map(|(block, feature)| {
            let mut settings = without(block, &["columns", "last_of"]);
            let described = without(describe::Feature::new(feature), &["bucket", "along"]);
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
        let parallel = spec.parallel.iter().map(|section| {
            let mut settings = json!(section);
            settings["name"] = section.name.as_deref().unwrap_or(&section.column).into();
            settings
        });
        let inputs = named(InputKind::Feature, features)
            .chain(named(InputKind::Number, numbers))
            .chain(named(InputKind::Label, labels))
            .chain(named(InputKind::Parallel, parallel));
        let mut missing = json!({"missing": set(&json!(spec.missing))});
        for (column, words) in schema.missing_by_column() {
            missing[format!("{column}.missing")] = set(&json!(words));
        }
        Self {
            inputs: inputs.collect(),
            missing,
            settings: without(spec, &[&MAY_CHANGE[..], &INPUTS, &["missing"]].concat()),
        }
    }
}

/// Gives each of the `settings` the name that messages use.
fn named(kind: InputKind, settings: impl Iterator<Item = Value>) -> impl Iterator<Item = Input> {
    let mut seen = BTreeMap::<String, usize>::new();
    settings.map(move |settings| {
        let name = settings.get("name").or_else(|| settings.get("column"));
        let name = name.and_then(Value::as_str).unwrap_or_default();
        // One column can be several numbers, for example with and without a transform.
        let name = match *seen.entry(name.into()).and_modify(|count| *count += 1).or_insert(1) {
            1 => format!("`{name}`"),
            count => format!("`{name}` (use {count})"),
        };
        Input { kind, name, settings }
    })
}

fn section(kind: &str, old: &[&Input], new: &[&Input]) -> Vec<String> {
    let [(kept_old, gone), (kept_new, added)] = [(old, new), (new, old)].map(|(these, others)| {
        let others: BTreeSet<_> = others.iter().map(|input| input.name.as_str()).collect();
        let names = these.iter().map(|input| input.name.as_str());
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
    for Input { name, settings: old, .. } in old {
        let Some(new) = new.iter().find(|other| other.name == *name) else { continue };
        for change in changes(old, &new.settings) {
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
fn changes(old: &Value, new: &Value) -> Vec<String> {
    let keys = [old, new].into_iter().filter_map(Value::as_object).flat_map(serde_json::Map::keys);
    let keys: BTreeSet<&String> = keys.collect();
    let text = |value: &Value| if value.is_null() { "unset".into() } else { value.to_string() };
    let changed = keys.into_iter().filter(|key| old[*key] != new[*key]);
    changed
        .map(|key| format!("`{key}` was {} and is {}", text(&old[key]), text(&new[key])))
        .collect()
}

/// Serializes `object` and removes `keys` from it.
fn without(object: impl Serialize, keys: &[&str]) -> Value {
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
