//! Fuzz tests: arbitrary input must produce values or an error, never a panic.

use std::sync::Arc;

use arrow_array::types::Int32Type;
use arrow_array::{ArrayRef, DictionaryArray, RecordBatch};
use downpour_data::{Dataset, open, open_all_columns};
use downpour_features::{Chunk, Encoder, FileSpec, Schema, Split};
use proptest::prelude::*;

use crate::{TestDir, schema};

/// Reads the whole file in small splits. Errors are allowed, but returned rows must be well formed.
fn read(name: &str, content: &[u8], schema: &Schema) {
    let dir = TestDir::new();
    let file = dir.file(name, content);
    let Ok(files) = open(&[&file], schema).map(|files| files.split_size(5000, 37)) else { return };
    let encoder = Encoder::new(schema.clone());
    for split in files.splits().unwrap_or_default() {
        let Ok(reader) = files.open(&split) else { continue };
        let split = Arc::new(split);
        for chunk in reader {
            let Ok(encoded) = chunk.and_then(|chunk| encoder.encode(&split, &chunk)) else { break };
            for keys in &encoded.features {
                assert_eq!(keys.offsets.len(), encoded.rows() + 1);
                assert_eq!(keys.offsets.last().copied(), u32::try_from(keys.keys.len()).ok());
            }
            assert_eq!(encoded.numbers.len(), encoded.rows() * schema.numbers().len());
            assert!(encoded.numbers.iter().all(|x| x.is_finite()));
        }
    }
}

/// Generates bytes that are biased toward the syntax characters of the formats.
fn bytes() -> impl Strategy<Value = Vec<u8>> {
    let meaningful = prop::sample::select(b",;\t\"\r\n :|#.-019ae\xff".to_vec());
    prop::collection::vec(prop_oneof![8 => meaningful, 1 => any::<u8>()], 0..300)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn arbitrary_csv_does_not_panic(content in bytes(), quotes: bool, trim: bool) {
        let schema = schema(&format!(
            "dim = 1\n[file]\ncolumns = [\"a\", \"b\"]\nquotes = {quotes}\ntrim = {trim}\n\
             [[key]]\ncolumn = \"a\"\nseparator = \"|\"\n[[number]]\ncolumn = \"b\"\n\
             [[bucket]]\ncolumn = \"b\"\nboundaries = [0, 1]\n[[cross]]\ncolumns = [\"a\", \"b_bucket\"]"
        ));
        read("x.csv", &content, &schema);
    }

    #[test]
    fn arbitrary_csv_with_header_does_not_panic(content in bytes()) {
        let content = [b"a,b\n", content.as_slice()].concat();
        read("x.csv", &content, &schema("dim = 1\n[[key]]\ncolumn = \"a\"\n[[number]]\ncolumn = \"b\""));
    }

    #[test]
    fn arbitrary_libfm_does_not_panic(content in bytes()) {
        let schema = schema(
            "dim = 1\nuser = \"qid\"\n[[label]]\ncolumn = \"label\"\n[[key]]\ncolumns = [\"index\", \"f0\", \"f1\"]\n\
             weights = \"{column}.value\"",
        );
        read("x.libfm", &content, &schema);
    }

    #[test]
    fn arbitrary_schema_text_does_not_panic(content in bytes()) {
        _ = Schema::parse(&String::from_utf8_lossy(&content));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(50))]

    #[test]
    fn corrupt_parquet_does_not_panic(at: prop::sample::Index, change in prop::collection::vec(any::<u8>(), 1..8)) {
        let mut content = include_bytes!("../../../../data/datasets/adult/test.parquet").to_vec();
        let at = at.index(content.len() - change.len());
        content[at..at + change.len()].copy_from_slice(&change);
        let schema = schema("dim = 1\n[[key]]\ncolumns = [\"occupation\", \"age\"]");
        read("x.parquet", &content, &schema);
    }
}

/// A categorical column has an empty dictionary if all its values in a file or batch are missing.
#[test]
fn empty_dictionary_column_is_all_missing() {
    let nothing: DictionaryArray<Int32Type> = [None::<&str>, None].into_iter().collect();
    assert!(nothing.values().is_empty());
    let columns = [("k", Arc::new(nothing) as ArrayRef)];
    let batch = RecordBatch::try_from_iter(columns).expect("a batch");
    let schema =
        schema("dim = 1\n[[key]]\ncolumn = \"k\"\n[[number]]\ncolumn = \"k\"\ndefault = 3.0");
    let chunk = Chunk::new(batch, 1);
    let encoded = Encoder::new(schema).encode(&Arc::new(Split::whole("memory")), &chunk);
    let encoded = encoded.expect("encoded");
    assert_eq!(
        (&encoded.features[0].offsets[..], &encoded.numbers[..]),
        (&[0, 0, 0][..], &[3.0, 3.0][..])
    );
}

#[test]
fn schema_that_expands_without_bound_is_rejected() {
    let long = "c".repeat(10_000);
    let names = "{column}".repeat(10_000);
    for text in [
        "[[number]]\ncolumns = 'c1..c999'\nlength = 16384".to_owned(),
        format!("[file]\ncolumns = '{long}1..{long}99999'"),
        format!("dim = 1\n[[key]]\ncolumn = '{long}'\nname = '{names}'"),
    ] {
        let error = Schema::parse(&text).map(drop).expect_err("too large").to_string();
        assert!(error.contains("expand to more than 64 MiB"), "{error}");
    }
    let padded = format!("[file]\ncolumns = 'c{}..c1'", "0".repeat(70_000));
    assert!(Schema::parse(&padded).is_err());
    let wide = schema("dim = 1\n[[key]]\ncolumns = 'c1..c20000'");
    assert_eq!(wide.features().len(), 20_000);
}

#[test]
fn empty_delimiter_is_rejected_without_a_schema() {
    let dir = TestDir::new();
    let delimiter = Some(String::new());
    let spec = FileSpec { delimiter, ..FileSpec::default() };
    let opened = open_all_columns(&[dir.file("x.csv", "a,b\n1,2\n")], &spec);
    assert!(crate::message(opened).contains("must not be empty"));
}
