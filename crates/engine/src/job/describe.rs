//! Describes a schema's inputs for exports, so that raw rows can be scored elsewhere
//! (`docs/reference/export-format.md`).

use downpour_core::hash;
use downpour_core::model::init::ELEMENT_STEP;
use downpour_data::schema::Part;
use downpour_data::{Bucket, Feature, Keep, Pooling, Salt, Schema, Source, Transform};
use serde_json::{Value, json};

pub(super) fn describe(model: &str, schema: &Schema) -> Value {
    let numbers =
        schema.numbers().iter().filter(|number| matches!(number.element, None | Some((0, _))));
    let numbers = numbers.map(|number| {
        let log = matches!(number.transform, Transform::Log);
        let mut described = json!({
            "column": number.column, "log": log,
            "mean": number.mean, "std": number.std, "default": number.default,
        });
        if let Some((_, length)) = number.element {
            described["length"] = length.into();
        }
        described
    });
    json!({
        "model": model,
        "encoding": downpour_data::schema::ENCODING,
        "hash": {"offset": hash::FNV_OFFSET, "prime": hash::FNV_PRIME, "mix": hash::MIX, "stream": ELEMENT_STEP},
        "missing": schema.spec().missing,
        "features": schema.features().iter().map(feature).collect::<Vec<_>>(),
        "numbers": numbers.collect::<Vec<_>>(),
        "labels": schema.labels().iter().map(|label| &label.name).collect::<Vec<_>>(),
        "objectives": schema.labels().iter().map(|label| label.objective.unwrap_or_default()).collect::<Vec<_>>(),
    })
}

/// Describes one feature as JSON, omitting unset options.
pub(super) fn feature(feature: &Feature) -> Value {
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
    if feature.keep == Keep::Last {
        set("keep", "last".into());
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
    fn description_is_complete() {
        let schema = Schema::parse(
            "dim = 4\nmissing = [\"?\"]\n[[key]]\ncolumns = [\"a\", \"b\"]\ntable = \"shared\"\n\
             [[key]]\ncolumn = \"r\"\nraw = true\nseparator = \"|\"\n\
             pool = \"mean\"\nmax_len = 3\nweights = \"w\"\n[[bucket]]\ncolumn = \"x\"\nboundaries = [1.5, 2]\n\
             [[cross]]\ncolumns = [\"a\", \"x_bucket\"]\n\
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
    }
}
