//! Fuzzes schema files. An accepted schema encodes two rows, and must survive being stored.
//!
//! After a zero byte, the input may have the values of the rows, separated by commas.

#![no_main]

use std::sync::Arc;

use arrow_array::builder::{ListBuilder, StringBuilder};
use arrow_array::{ArrayRef, BinaryArray, Float64Array, Int64Array};
use downpour_data::RecordBatch;
use downpour_features::{Chunk, Encoder, Schema, Split};
use downpour_fuzz::{mutate, rows, write_seeds};
use libfuzzer_sys::{fuzz_mutator, fuzz_target};

fuzz_target!(init: write_seeds("schemas", SEEDS), |data: &[u8]| run(data));
fuzz_mutator!(|data: &mut [u8], size: usize, size_max: usize, seed: u32| {
    mutate::text(data, size, size_max, seed)
});

const ROWS: usize = 2;
/// Larger schemas are only validated, because encoding them is slow and reaches no other code.
const INPUTS_MAX: usize = 200;

const SEEDS: [&str; 5] = [
    "dim = 4\nweight = 'w'\nuser = 'u'\nmissing = ['?', '-1']\n[[label]]\ncolumn = 'y'\n\
     threshold = 0.5\n[[key]]\ncolumns = ['c1..c3']\ntable = 'all'\nsalt = '{column}'\n\x001,2.0,3",
    "encoding = 2\n[file]\nformat = 'csv'\ncolumns = ['y', 'x01..x02']\ndelimiter = '::'\n\
     escape = '\\'\n[[number]]\ncolumns = 'x01..x02'\ntransform = 'log'\nmean = 1.0\nstd = 2.0\n\
     [[label]]\ncolumn = 'y'\npositive = ['yes', '1']\nnegative = ['no']\n\x001,1e3,,7,yes,no",
    "dim = 1\n[[bucket]]\ncolumn = 'float'\nboundaries = [0, 1.5]\nhidden = true\n[[bucket]]\n\
     column = 'b'\nboundaries = [2]\n[[cross]]\ncolumns = ['float_bucket', 'int']\n\x001,2",
    "[[key]]\ncolumn = 'k'\ndim = 2\nseparator = '|'\nweights = '{column}w'\npool = 'padded'\n\
     max_len = 2\nkeep = 'last'\nraw = true\n\x001|2|3,4",
    "dim = 1\n[[key]]\ncolumn = 'list'\npool = 'mean'\n[[number]]\ncolumn = 'list2'\nlength = 2\n\
     [[label]]\ncolumn = 'y'\nobjective = 'regression'\nloss_weight = 2.0\noptional = true\n\
     \x002026-01-31T08:30:00Z|True,1|2,3|4,5|6,1,NaN",
];

fn run(data: &[u8]) {
    let mut parts = data.splitn(2, |byte| *byte == 0);
    let [text, values] = [(); 2].map(|()| parts.next().unwrap_or_default());
    let Ok(schema) = Schema::parse(&String::from_utf8_lossy(text)) else { return };
    if schema.features().len() + schema.numbers().len() + schema.text_columns().len() > INPUTS_MAX {
        return;
    }
    let stored = serde_json::to_string(schema.spec()).expect("a schema can be stored");
    let loaded = Schema::new(serde_json::from_str(&stored).expect("a stored schema can be read"));
    assert_eq!(loaded.expect("a stored schema is valid"), schema);

    let mut values = values.split(|byte| *byte == b',').cycle();
    let mut next = || Vec::from_iter(values.by_ref().take(ROWS));
    let columns = schema.columns().into_iter().map(|name| (name, column(name, next())));
    let Ok(batch) = RecordBatch::try_from_iter(columns) else { return };
    let split = Arc::new(Split::whole("memory"));
    let chunk = Chunk::new(batch, 1);
    _ = Encoder::new(schema.for_prediction()).encode(&split, &chunk);
    if let Ok(encoded) = Encoder::new(schema.clone()).encode(&split, &chunk) {
        rows::check(&schema, &encoded);
    }
}

/// Returns a column whose type depends on the first letter of its name.
fn column(name: &str, values: Vec<&[u8]>) -> ArrayRef {
    let texts = values.iter().map(|value| str::from_utf8(value).ok());
    match name.as_bytes()[0] {
        b'f' => Arc::new(Float64Array::from_iter(texts.map(|text| text?.parse::<f64>().ok()))),
        b'i' => Arc::new(Int64Array::from_iter(texts.map(|text| text?.parse::<i64>().ok()))),
        b'l' => {
            let mut lists = ListBuilder::new(StringBuilder::new());
            lists.extend(texts.map(|text| Some(text?.split('|').map(Some))));
            Arc::new(lists.finish())
        }
        _ => Arc::new(BinaryArray::from_vec(values)),
    }
}
