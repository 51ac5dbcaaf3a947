//! Stores the model name and feature definitions as job labels. `psctl export` writes them out with
//! the tables so that raw rows can be scored elsewhere (`docs/reference/export-format.md`).

use downpour_client::Coordinators;
use downpour_core::hash;
use downpour_core::id::JobId;
use downpour_core::model::init::ELEMENT_STEP;
use downpour_data::schema::Part;
use downpour_data::{Bucket, Feature, Pooling, Salt, Schema, Source, Transform};
use serde_json::{Value, json};

use super::resume;
use crate::{Error, Result};

/// Maximum number of bytes stored in one label.
const PART_BYTES: usize = 4000;
/// Maximum number of labels used here. The rest are left for workers and operators.
const PARTS_MAX: usize = 100;

/// Writes a JSON description split across the labels `features/0`, `features/1`, and so on. Skips
/// labels that are already up to date.
pub(crate) async fn write(
    coordinators: &Coordinators,
    (name, job): (&str, JobId),
    model: &str,
    schema: &Schema,
) -> Result<()> {
    let text = describe(model, schema).to_string();
    let parts = parts(&text);
    if parts.len() > PARTS_MAX {
        let bytes = text.len();
        tracing::warn!(
            bytes,
            "the feature description is too large to store with the job; the job cannot be \
             exported"
        );
        return Ok(());
    }
    let labels =
        resume::status(coordinators, name).await?.map_or_else(Default::default, |job| job.labels);
    // Clear the parts left over from a longer description.
    let leftover = (parts.len()..PARTS_MAX).take_while(|n| labels.contains_key(&key(*n)));
    let updates = parts.iter().copied().enumerate().chain(leftover.map(|n| (n, "")));
    for (n, part) in updates {
        let key = key(n);
        if labels.get(&key).map_or("", String::as_str) != part {
            coordinators.label_job(job, &key, part, None).await.map_err(Error::from)?;
        }
    }
    Ok(())
}

/// Fails if the job has a stored description whose inputs differ from `schema`.
pub(crate) async fn check(coordinators: &Coordinators, name: &str, schema: &Schema) -> Result<()> {
    let Some(job) = resume::status(coordinators, name).await? else { return Ok(()) };
    let text: String = (0..).map_while(|n| job.labels.get(&key(n))).map(String::as_str).collect();
    // The description is absent, or the chief has not written all its parts yet.
    let Ok(stored) = serde_json::from_str(&text) else { return Ok(()) };
    match difference(&stored, &describe("", schema)) {
        None => Ok(()),
        Some(difference) => Err(Error::usage(format!(
            "the schema differs from the one that job {name:?} was trained with: {difference}; use \
             the original schema, or train a new job"
        ))),
    }
}

/// Describes the first difference between the inputs of two descriptions.
fn difference(stored: &Value, given: &Value) -> Option<String> {
    for (section, kind) in [("features", "feature"), ("numbers", "number"), ("labels", "label")] {
        let [old, new] =
            [stored, given].map(|it| it[section].as_array().map_or(&[][..], Vec::as_slice));
        let [old_names, new_names] = [old, new].map(|it| Vec::from_iter(it.iter().map(input_name)));
        if let Some(name) = old_names.iter().find(|name| !new_names.contains(name)) {
            return Some(format!("{kind} {name} is missing"));
        }
        if let Some(name) = new_names.iter().find(|name| !old_names.contains(name)) {
            return Some(format!("{kind} {name} is new"));
        }
        if old_names != new_names {
            let (old, new) = (old_names.join(", "), new_names.join(", "));
            return Some(format!("the {section} are in the order {new}, but were {old}"));
        }
        for ((old, new), name) in old.iter().zip(new).zip(&old_names) {
            let mut options = [old, new].into_iter().filter_map(Value::as_object).flatten();
            if let Some((option, _)) = options.find(|(option, _)| old[option] != new[option]) {
                let change = change(option, &old[option], &new[option]);
                return Some(format!("in {kind} {name}, {change}"));
            }
        }
    }
    let [old, new] = [stored, given].map(|it| &it["missing"]);
    (old != new).then(|| change("missing", old, new))
}

/// Returns the quoted name of a described feature, number or label.
fn input_name(input: &Value) -> String {
    input.get("name").or_else(|| input.get("column")).unwrap_or(input).to_string()
}

fn change(option: &str, old: &Value, new: &Value) -> String {
    let [old, new] =
        [old, new].map(|it| if it.is_null() { "unset".into() } else { it.to_string() });
    format!("`{option}` is {new}, but was {old}")
}

fn key(n: usize) -> String {
    format!("features/{n}")
}

fn parts(text: &str) -> Vec<&str> {
    let mut rest = text;
    let mut parts = Vec::new();
    while !rest.is_empty() {
        let fits = (0..=rest.len().min(PART_BYTES)).rev().find(|&at| rest.is_char_boundary(at));
        let (part, others) = rest.split_at(fits.unwrap_or(rest.len()));
        parts.push(part);
        rest = others;
    }
    parts
}

fn describe(model: &str, schema: &Schema) -> Value {
    let numbers = schema.numbers().iter().map(|number| {
        let log = matches!(number.transform, Transform::Log);
        json!({"column": number.column, "log": log, "mean": number.mean, "std": number.std, "default": number.default})
    });
    json!({
        "model": model,
        "hash": {"offset": hash::FNV_OFFSET, "prime": hash::FNV_PRIME, "mix": hash::MIX, "stream": ELEMENT_STEP},
        "missing": schema.spec().missing,
        "features": schema.features().iter().map(feature).collect::<Vec<_>>(),
        "numbers": numbers.collect::<Vec<_>>(),
        "labels": schema.labels().iter().map(|label| &label.name).collect::<Vec<_>>(),
    })
}

/// Describes one feature as JSON, omitting unset options.
fn feature(feature: &Feature) -> Value {
    let mut described = json!({"name": feature.name, "table": feature.table});
    let mut set = |name: &str, value: Value| described[name] = value;
    let pool = match feature.pooling {
        Pooling::Sum => "sum",
        Pooling::Mean => "mean",
        Pooling::Sqrtn => "sqrtn",
        Pooling::Padded => "padded",
    };
    set("pool", pool.into());
    if let Some(len) = feature.max_len {
        set("max_len", len.into());
    }
    match &feature.source {
        Source::Column { column, hash, separator, weights } => {
            set("column", column.as_str().into());
            // Raw keys have no salt.
            set("salt", hash.as_ref().map(Salt::text).into());
            if let Some(separator) = separator {
                set("separator", separator.as_str().into());
            }
            if let Some(weights) = weights {
                set("weights", weights.as_str().into());
            }
        }
        Source::Bucket { bucket: Bucket { column, boundaries }, salt } => {
            set("bucket", json!({"column": column, "boundaries": boundaries}));
            set("salt", salt.text().into());
        }
        Source::Cross { parts, salt } => {
            let part = |part: &Part| match part {
                Part::Column(column) => json!({"column": column}),
                Part::Bucket(Bucket { column, boundaries }) => {
                    json!({"column": column, "boundaries": boundaries})
                }
            };
            set("cross", parts.iter().map(part).collect());
            set("salt", salt.text().into());
        }
    }
    described
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn difference_names_what_changed() {
        const SCHEMA: &str = "dim = 4\n[[key]]\ncolumns = ['a', 'b']\n[[bucket]]\ncolumn = 'x'\n\
             boundaries = [1]\n[[number]]\ncolumns = ['x', 'z']\nmean = 0.1\n[[label]]\ncolumn = 'y'";
        let described = |text: &str| describe("lr", &Schema::parse(text).unwrap());
        let stored = serde_json::from_str(&described(SCHEMA).to_string()).unwrap();
        assert_eq!(difference(&stored, &described(SCHEMA)), None);
        for (old, new, expected) in [
            ("'a', 'b'", "'a'", r#"feature "b" is missing"#),
            ("'a', 'b'", "'a', 'b', 'c'", r#"feature "c" is new"#),
            ("'a', 'b'", "'b', 'a'", r#"the features are in the order "b", "a""#),
            ("'x', 'z'", "'z', 'x'", r#"the numbers are in the order "z", "x", but were "x", "z""#),
            ("'b']", "'b']\nsalt = 'v2'", r#"in feature "a", `salt` is "v2", but was "a""#),
            ("'b']", "'b']\nseparator = '|'", r#"`separator` is "|", but was unset"#),
            ("'b']", "'b']\npool = 'mean'", r#"`pool` is "mean", but was "sum""#),
            ("[1]", "[2]", r#"in feature "x_bucket", `bucket` is"#),
            ("0.1", "0.5", r#"in number "x", `mean` is 0.5, but was 0.1"#),
            ("'y'", "'w'", r#"label "y" is missing"#),
            ("dim = 4", "dim = 4\nmissing = ['?']", r#"`missing` is ["?"]"#),
        ] {
            let found = difference(&stored, &described(&SCHEMA.replace(old, new)));
            assert!(found.as_ref().is_some_and(|it| it.contains(expected)), "{new}: {found:?}");
        }
    }

    #[test]
    fn description_is_complete_and_splits_losslessly() {
        let schema = Schema::parse(
            "dim = 4\nmissing = [\"?\"]\n[[key]]\ncolumns = [\"a\", \"b\"]\ntable = \"shared\"\n[[key]]\ncolumn = \"r\"\nraw = true\nseparator = \"|\"\n\
             pool = \"mean\"\nmax_len = 3\nweights = \"w\"\n[[bucket]]\ncolumn = \"x\"\nboundaries = [1.5, 2]\n[[cross]]\ncolumns = [\"a\", \"x_bucket\"]\n\
             [[number]]\ncolumn = \"x\"\ntransform = \"log\"\nmean = 0.5\n[[label]]\ncolumn = \"y\"",
        )
        .unwrap();
        let described = describe("deepfm", &schema);
        let features = &described["features"];
        assert_eq!(
            features[0],
            json!({"name": "a", "table": "shared", "pool": "sum", "column": "a", "salt": "shared"})
        );
        assert_eq!(features[2]["salt"], Value::Null);
        assert_eq!((&features[2]["separator"], &features[2]["max_len"]), (&json!("|"), &json!(3)));
        assert_eq!(features[3]["bucket"], json!({"column": "x", "boundaries": [1.5, 2.0]}));
        assert_eq!(
            features[4]["cross"],
            json!([{"column": "a"}, {"column": "x", "boundaries": [1.5, 2.0]}])
        );
        assert_eq!(described["numbers"][0]["log"], true);
        let long = "ä".repeat(5001);
        let parts = parts(&long);
        assert!(parts.len() == 3 && parts.iter().all(|part| part.len() <= PART_BYTES));
        assert_eq!(parts.concat(), long);
    }
}
