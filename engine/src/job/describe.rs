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
