//! Spells out a schema's inputs for exports, so that raw rows can be scored without Downpour
//! (docs/reference/export-format.md). Downpour itself reads only the schema.

use std::collections::BTreeMap;

use downpour_core::hash;
use downpour_core::model::init::ELEMENT_STEP;
use downpour_features::schema::Part;
use downpour_features::{
    Bucket, Keep, Objective, ParallelSpec, Pooling, Salt, Schema, Source, Transform,
};
use serde::Serialize;

/// The inputs and labels of a schema, with defaults applied and column ranges expanded.
#[derive(Debug, Serialize)]
pub struct Inputs<'a> {
    hash: Hash,
    missing: &'a [String],
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    missing_by_column: BTreeMap<&'a str, &'a [String]>,
    features: Vec<Feature<'a>>,
    numbers: Vec<Number<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    parallel: Vec<ParallelSpec>,
    labels: Vec<&'a str>,
    objectives: Vec<Objective>,
}

/// The constants of the hash function.
#[derive(Debug, Serialize)]
struct Hash {
    offset: u64,
    prime: u64,
    mix: [u64; 2],
    stream: u64,
}

#[derive(Debug, Serialize)]
pub(crate) struct Feature<'a> {
    name: &'a str,
    table: &'a str,
    pool: Pooling,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_len: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    keep: Option<Keep>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    newest_first: bool,
    /// The index of the history.
    #[serde(skip_serializing_if = "Option::is_none")]
    along: Option<usize>,
    /// `None` for raw keys.
    salt: Option<&'a str>,
    #[serde(flatten)]
    keys: Keys<'a>,
}

/// The source of a feature's keys.
#[derive(Debug, Serialize)]
#[serde(untagged)]
enum Keys<'a> {
    Column {
        column: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        separator: Option<&'a str>,
        #[serde(skip_serializing_if = "Option::is_none")]
        weights: Option<&'a str>,
    },
    Bucket {
        bucket: Operand<'a>,
    },
    Cross {
        cross: Vec<Operand<'a>>,
    },
}

/// The value of a column, or its bucket if there are boundaries.
#[derive(Debug, Serialize)]
struct Operand<'a> {
    column: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    boundaries: Option<&'a [f64]>,
}

#[derive(Debug, Serialize)]
struct Number<'a> {
    column: &'a str,
    log: bool,
    mean: f64,
    std: f64,
    default: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    length: Option<u32>,
}

impl<'a> Inputs<'a> {
    /// Describes `schema`.
    #[must_use]
    pub fn new(schema: &'a Schema) -> Self {
        // The elements of a list share one entry.
        let numbers =
            schema.numbers().iter().filter(|number| matches!(number.element, None | Some((0, _))));
        let numbers = numbers.map(|number| Number {
            column: &number.column,
            log: matches!(number.transform, Transform::Log),
            mean: number.mean,
            std: number.std,
            default: number.default.into(),
            length: number.element.map(|(_, length)| length),
        });
        let labels = schema.labels().iter();
        Self {
            hash: Hash {
                offset: hash::FNV_OFFSET,
                prime: hash::FNV_PRIME,
                mix: hash::MIX,
                stream: ELEMENT_STEP,
            },
            missing: &schema.spec().missing,
            missing_by_column: schema.missing_by_column(),
            features: schema.features().iter().map(Feature::new).collect(),
            numbers: numbers.collect(),
            parallel: schema.spec().parallel.clone(),
            labels: labels.clone().map(|label| label.name.as_str()).collect(),
            objectives: labels.map(|label| label.objective.unwrap_or_default()).collect(),
        }
    }
}

impl<'a> Feature<'a> {
    pub(crate) fn new(feature: &'a downpour_features::Feature) -> Self {
        let bucketed = |bucket: &'a Bucket| Operand {
            column: &bucket.column,
            boundaries: Some(&bucket.boundaries),
        };
        let (keys, salt) = match &feature.source {
            Source::Column { column, hash, separator, weights } => {
                let separator = separator.as_deref();
                (Keys::Column { column, separator, weights: weights.as_deref() }, hash.as_ref())
            }
            Source::Bucket { bucket, salt } => {
                (Keys::Bucket { bucket: bucketed(bucket) }, Some(salt))
            }
            Source::Cross { parts, salt } => {
                let operand = |part: &'a Part| match part {
                    Part::Column(column) => Operand { column, boundaries: None },
                    Part::Bucket(bucket) => bucketed(bucket),
                };
                (Keys::Cross { cross: parts.iter().map(operand).collect() }, Some(salt))
            }
        };
        Self {
            name: &feature.name,
            table: &feature.table,
            pool: feature.pooling,
            max_len: feature.max_len,
            keep: (feature.keep == Keep::Last).then_some(Keep::Last),
            newest_first: feature.newest_first,
            along: feature.along,
            salt: salt.map(Salt::text),
            keys,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn description_is_complete() {
        let schema = Schema::parse(
            "dim = 4\nmissing = [\"?\"]\n[[key]]\ncolumns = [\"a\", \"b\"]\ntable = \"shared\"\n\
             [[key]]\ncolumn = \"r\"\nraw = true\nseparator = \"|\"\n\
             pool = \"mean\"\nmax_len = 3\nweights = \"w\"\n[[bucket]]\ncolumn = \"x\"\nboundaries = [1.5, 2]\n\
             [[cross]]\ncolumns = [\"a\", \"x_bucket\"]\n\
             [[number]]\ncolumn = \"x\"\ntransform = \"log\"\nmean = 0.5\n[[label]]\ncolumn = \"y\"",
        )
        .unwrap();
        let described = json!(Inputs::new(&schema));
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
    }
}
