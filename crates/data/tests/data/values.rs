//! Tests that a value gives the same key, number and label in every type and spelling.

use std::sync::Arc;

use arrow_array::builder::{Float64Builder, MapBuilder, StringBuilder};
use arrow_array::types::{
    ArrowPrimitiveType, Float16Type, Float32Type, Float64Type, Int32Type, Int64Type,
};
use arrow_array::{
    ArrayRef, BooleanArray, Date32Array, Decimal128Array, Decimal256Array, FixedSizeBinaryArray,
    FixedSizeListArray, Float16Array, Float32Array, Float64Array, Int8Array, Int32Array,
    IntervalYearMonthArray, LargeListArray, LargeStringArray, ListArray, RecordBatch, StringArray,
    StructArray, Time64MicrosecondArray, TimestampMillisecondArray, TimestampNanosecondArray,
    TimestampSecondArray,
};
use arrow_buffer::{NullBuffer, OffsetBuffer, i256};
use arrow_schema::{Field, Schema as ArrowSchema};
use downpour_data::{BatchReader, Dataset, EpochOptions, read_epoch};
use downpour_features::{Chunk, Encoded, Encoder, Keys, Result, Salt, Split};
use proptest::prelude::*;

use crate::{message, schema, text};

const KEY: &str = "dim = 1\n[[key]]\ncolumn = 'x'\n";
const NUMBER: &str = "[[number]]\ncolumn = 'x'\ndefault = -9\n";
const UUID: &str = "a9e26254-e651-465c-89ff-715d5733e97c";

fn array(array: impl arrow_array::Array + 'static) -> ArrayRef {
    Arc::new(array)
}

fn strings(values: &[&str]) -> ArrayRef {
    array(StringArray::from(values.to_vec()))
}

fn decimal(unscaled: i128, scale: i8) -> ArrayRef {
    array(Decimal128Array::from(vec![unscaled]).with_precision_and_scale(38, scale).unwrap())
}

fn half(x: f64) -> ArrayRef {
    array(Float16Array::from(vec![<Float16Type as ArrowPrimitiveType>::Native::from_f64(x)]))
}

fn uuid_bytes() -> [u8; 16] {
    u128::from_str_radix(&UUID.replace('-', ""), 16).unwrap().to_be_bytes()
}

fn uuid() -> ArrayRef {
    array(FixedSizeBinaryArray::try_from_iter([uuid_bytes()].into_iter()).unwrap())
}

/// Returns a chunk with the column `x`. The extension name matters only for 16 bytes.
fn chunk(x: &ArrayRef) -> Chunk {
    let name = [("ARROW:extension:name".to_owned(), "arrow.uuid".to_owned())];
    let field = Field::new("x", x.data_type().clone(), true)
        .with_metadata(std::collections::HashMap::from(name));
    let batch = RecordBatch::try_new(Arc::new(ArrowSchema::new(vec![field])), vec![x.clone()]);
    Chunk::new(batch.unwrap(), 1)
}

fn encode(schema_text: &str, x: &ArrayRef) -> Result<Encoded> {
    Encoder::new(schema(schema_text)).encode(&Arc::new(Split::whole("in")), &chunk(x))
}

fn bag(schema_text: &str, x: &ArrayRef) -> Keys {
    encode(schema_text, x).unwrap().features.remove(0)
}

fn keys(texts: &[&str]) -> Vec<u64> {
    texts.iter().map(|text| Salt::new("x").key(text.as_bytes())).collect()
}

/// Each canonical text with typed values and other spellings that equal it.
fn equal_values() -> Vec<(&'static str, Vec<ArrayRef>, Vec<&'static str>)> {
    const NEW_YEAR_S: i64 = 1_767_225_600;
    let wide = i256::from_string(&format!("-{}00", "9".repeat(50))).unwrap();
    let wide = Decimal256Array::from(vec![wide]).with_precision_and_scale(76, 2).unwrap();
    vec![
        (
            "42",
            vec![
                array(Int8Array::from(vec![42])),
                array(Float32Array::from(vec![42.0])),
                half(42.0),
                decimal(42 * 10_i128.pow(18), 18),
            ],
            vec!["42.0", "42.000000000000000000", "4.2E1", "4.2e+01"],
        ),
        ("-1000000", vec![decimal(-1, -6)], vec!["-1e+06", "-1.0E6", "-1E+6"]),
        (
            "0",
            vec![array(Float64Array::from(vec![-0.0])), decimal(0, 18)],
            vec!["0E-18", "-0.0", "-0", "0.00"],
        ),
        (
            "9007199254740993",
            vec![decimal(9_007_199_254_740_993 * 10_i128.pow(10), 10)],
            vec!["9007199254740993.0000000000"],
        ),
        ("18446744073709551617", vec![decimal((1 << 64) + 1, 0)], vec!["18446744073709551617.0"]),
        ("-99999999999999999999999999999999999999999999999999", vec![array(wide)], vec![]),
        ("true", vec![array(BooleanArray::from(vec![true]))], vec!["True", "TRUE"]),
        ("false", vec![array(BooleanArray::from(vec![false]))], vec!["False", "FALSE"]),
        (UUID, vec![uuid()], vec!["A9E26254-E651-465C-89FF-715D5733E97C"]),
        (
            "2026-01-01",
            vec![
                array(Date32Array::from(vec![20_454])),
                array(TimestampSecondArray::from(vec![NEW_YEAR_S])),
            ],
            vec!["2026-01-01T00:00:00.000Z", "2025-12-31 19:00:00-05", "2026-01-01 00:00"],
        ),
        (
            "2026-01-01 00:00:01.25",
            vec![
                array(TimestampMillisecondArray::from(vec![NEW_YEAR_S * 1000 + 1250])),
                array(
                    TimestampNanosecondArray::from(vec![
                        NEW_YEAR_S * 1_000_000_000 + 1_250_000_000,
                    ])
                    .with_timezone("+01:00"),
                ),
            ],
            vec![
                "2026-01-01T01:00:01.250000+0100",
                "2026-01-01 05:30:01.25+05:30",
                "2026-01-01 00:00:01.25 UTC",
            ],
        ),
        ("1969-12-31 23:59:59.999", vec![array(TimestampMillisecondArray::from(vec![-1]))], vec![]),
        (
            "08:30:00",
            vec![array(Time64MicrosecondArray::from(vec![30_600_000_000]))],
            vec!["08:30:00.000000000", "09:30:00+01"],
        ),
    ]
}

#[test]
fn a_value_has_one_key_in_every_type_and_spelling() {
    let others = format!("user = 'x'\n{KEY}[[cross]]\ncolumns = ['x', 'x']");
    for (canonical, typed, spellings) in equal_values() {
        let expected = encode(&others, &strings(&[canonical])).unwrap();
        assert_eq!(expected.features[0].keys, keys(&[canonical]));
        for x in typed.into_iter().chain(spellings.iter().map(|spelling| strings(&[spelling]))) {
            assert_eq!(encode(&others, &x).unwrap(), expected, "{x:?}");
            let missing = format!("missing = ['{canonical}']\n{KEY}");
            assert_eq!(bag(&missing, &x).offsets, [0, 0], "{x:?}");
            let label = format!("[[label]]\ncolumn = 'x'\npositive = ['{canonical}']");
            assert_eq!(encode(&label, &x).unwrap().labels, [1.0], "{x:?}");
        }
        let split = bag(&format!("{KEY}separator = '|'"), &strings(&[&spellings.join("|")]));
        assert_eq!(split.keys, keys(&vec![canonical; spellings.len()]));
    }
}

#[test]
fn a_value_is_one_number_in_every_type_and_spelling() {
    for (canonical, typed, spellings) in equal_values().into_iter().filter(|case| case.0.len() < 30)
    {
        // Subtracting a mean shows differences that 32 bits would hide.
        let number = format!("{NUMBER}mean = {}", if canonical.len() > 9 { 1767225600 } else { 0 });
        let expected = encode(&number, &strings(&[canonical])).unwrap().numbers;
        for x in typed.into_iter().chain(spellings.iter().map(|spelling| strings(&[spelling]))) {
            assert_eq!(encode(&number, &x).unwrap().numbers, expected, "{x:?}");
        }
    }
    let texts = strings(&["1970-01-02", "00:01:00.5", "True", "false"]);
    assert_eq!(encode(NUMBER, &texts).unwrap().numbers, [86_400.0, 60.5, 1.0, 0.0]);
}

#[test]
fn ids_that_resemble_other_values_keep_their_text() {
    let ids = "12e45678 1e5 12E3 007 007.0 1.10 1.5 +42.0 42. .0 1.0.0 -  1e-5 6.02e23 1.0e999 \
               Nan tRUE T 16:10 24:00:00.0 2026-02-30T00:00 2026-1-1 2026-01-01T 2026-01-01T08 \
               2026-01-01T08:00:00+1 9999-12-31T23:00:00-05 A9E26254E651465C89FF715D5733E97C";
    let ids = Vec::from_iter(ids.split_whitespace());
    assert_eq!(bag(KEY, &strings(&ids)).keys, keys(&ids));
}

#[test]
fn only_encoding_2_is_accepted() {
    let parse = |top: &str| downpour_features::Schema::parse(&format!("{top}\n{KEY}"));
    assert_eq!(parse("encoding = 2").unwrap(), parse("").unwrap());
    for encoding in [1, 3] {
        let error = parse(&format!("encoding = {encoding}")).unwrap_err().to_string();
        assert!(error.contains(&format!("encoding {encoding} is not supported")), "{error}");
    }
}

#[test]
fn floats_that_may_have_lost_digits_are_not_keys() {
    for x in [
        array(Float64Array::from(vec![9_007_199_254_740_992.0])),
        array(Float32Array::from(vec![-16_777_216.0])),
        half(2048.0),
        strings(&["9007199254740994.0"]),
        strings(&["1.2345678901234568e+18"]),
        strings(&["9.007199254740992E15"]),
    ] {
        let error = message(encode(KEY, &x));
        assert!(error.contains("may have lost digits"), "{error}");
    }
    assert!(message(encode(KEY, &decimal(15, 1))).contains("1.5 is not an integer"));
}

#[test]
fn short_floats_compare_as_their_text_does() {
    let inputs = "dim = 1\n[[bucket]]\ncolumn = 'x'\nsalt = 'x'\nboundaries = [0.1, 0.7]\n\
        [[label]]\ncolumn = 'x'\nthreshold = 0.1\n\
        [[label]]\ncolumn = 'x'\nname = 'word'\npositive = ['0.7']";
    for (x, bucket, label) in [(0.1, "1", 0.0), (0.7, "2", 1.0)] {
        let typed =
            [array(Float32Array::from(vec![x as f32])), half(x), decimal((x * 10.0) as i128, 1)];
        for x in typed.into_iter().chain([strings(&[&x.to_string()])]) {
            let batch = encode(inputs, &x).unwrap();
            assert_eq!(batch.features[0].keys, keys(&[bucket]), "{x:?}");
            assert_eq!(batch.labels, [label; 2], "{x:?}");
        }
    }
}

#[test]
fn words_match_booleans_and_numbers_of_any_type() {
    for x in [array(BooleanArray::from(vec![true, false])), strings(&["True", "false"])] {
        for rule in ["", "positive = ['true']", "positive = ['1']\nnegative = ['0']"] {
            let labels = encode(&format!("[[label]]\ncolumn = 'x'\n{rule}"), &x).unwrap().labels;
            assert_eq!(labels, [1.0, 0.0], "{rule}");
        }
        assert_eq!(bag(&format!("{KEY}raw = true"), &x).keys, [1, 0]);
    }
    let missing = "missing = ['-1', '-99.9']\n";
    for x in [
        array(Int32Array::from(vec![-1])),
        array(Float32Array::from(vec![-1.0, -99.9, f32::NAN])),
        decimal(-9990, 2),
        strings(&["-1", "-1.0", "-99.9", "NaN", "nan"]),
    ] {
        let batch = encode(&format!("{missing}{KEY}raw = true\n{NUMBER}"), &x).unwrap();
        assert_eq!((batch.features[0].keys.len(), batch.numbers), (0, vec![-9.0; x.len()]));
    }
}

/// Returns the Spark vector (0, 2, 0, 3) in its sparse and its dense form, and a null.
fn spark_vectors() -> ArrayRef {
    let indices = [Some(vec![Some(1), Some(2), Some(3)]), None, None];
    let values = [&[2.0, 0.0, 3.0][..], &[0.0, 2.0, 0.0, 3.0], &[]];
    let values = values.map(|row| Some(row.iter().copied().map(Some)));
    let (fields, columns, _) = StructArray::try_from(vec![
        ("type", array(Int8Array::from(vec![0, 1, 0]))),
        ("size", array(Int32Array::from(vec![Some(4), None, None]))),
        ("indices", array(ListArray::from_iter_primitive::<Int32Type, _, _>(indices))),
        ("values", array(ListArray::from_iter_primitive::<Float64Type, _, _>(values))),
    ])
    .unwrap()
    .into_parts();
    array(StructArray::new(fields, columns, Some(NullBuffer::from(vec![true, true, false]))))
}

fn maps(rows: &[&[(&str, Option<f64>)]]) -> ArrayRef {
    let mut maps = MapBuilder::new(None, StringBuilder::new(), Float64Builder::new());
    for row in rows {
        for (key, value) in *row {
            maps.keys().append_value(key);
            maps.values().append_option(*value);
        }
        maps.append(true).unwrap();
    }
    array(maps.finish())
}

#[test]
fn sparse_and_dense_vectors_are_the_same_bag_and_numbers() {
    let inputs = format!("missing = ['0', '1']\n{KEY}{NUMBER}length = 4");
    let batch = encode(&inputs, &spark_vectors()).unwrap();
    let offsets = vec![0, 2, 4, 4];
    let weights = vec![2.0, 3.0, 2.0, 3.0];
    assert_eq!(batch.features, [Keys { offsets, keys: keys(&["1", "3", "1", "3"]), weights }]);
    assert_eq!(batch.numbers, [[0.0, 2.0, 0.0, 3.0], [0.0, 2.0, 0.0, 3.0], [-9.0; 4]].concat());
    assert_eq!(bag(&format!("{KEY}raw = true"), &spark_vectors().slice(1, 2)).keys, [1, 3]);
    let error = message(encode(&format!("{NUMBER}length = 3"), &spark_vectors()));
    assert!(error.contains("expected a list of 3 numbers, found 4"), "{error}");
}

#[test]
fn lists_of_any_layout_are_numbers() {
    let rows = || [Some([Some(1.0), Some(2.0)]), None, Some([None, Some(4.0)])];
    for x in [
        array(ListArray::from_iter_primitive::<Float32Type, _, _>(rows())),
        array(LargeListArray::from_iter_primitive::<Float32Type, _, _>(rows())),
        array(FixedSizeListArray::from_iter_primitive::<Float32Type, _, _>(rows(), 2)),
    ] {
        let numbers = encode(&format!("{NUMBER}length = 2"), &x.slice(1, 2)).unwrap().numbers;
        assert_eq!(numbers, [-9.0, -9.0, -9.0, 4.0]);
    }
}

#[test]
fn list_has_the_keys_and_weights_of_its_joined_text() {
    let encoder = Encoder::new(schema(&format!("{KEY}separator = '|'\nweights = 'w'")));
    let encode = |keys: &ArrayRef, weights: &ArrayRef| {
        let batch = RecordBatch::try_from_iter([("x", keys.clone()), ("w", weights.clone())]);
        let chunk = Chunk::new(batch.unwrap(), 1);
        encoder.encode(&Split::whole("a").into(), &chunk).unwrap().features.remove(0)
    };
    let lists = |items: ArrayRef, lengths: [usize; 3]| {
        let field = Field::new_list_field(items.data_type().clone(), true);
        array(ListArray::new(field.into(), OffsetBuffer::from_lengths(lengths), items, None))
    };
    let numbers = array(Int32Array::from(vec![1, 2, 3]));
    let texts = strings(&["1", "2", "3"]);
    let several = vec![
        strings(&["1|2", "", "3"]),
        lists(texts.clone(), [2, 0, 1]),
        lists(numbers.clone(), [2, 0, 1]),
        lists(strings(&["1|2", "3"]), [1, 0, 1]),
    ];
    let single = vec![texts, numbers.clone(), lists(numbers, [1, 1, 1])];
    for forms in [several, single] {
        let expected = encode(&forms[0], &forms[0]);
        assert_eq!(expected.weights, [1.0, 2.0, 3.0]);
        for keys in &forms {
            for weights in &forms {
                assert_eq!(encode(keys, weights), expected);
            }
        }
    }
}

#[test]
fn last_keys_are_kept_in_order_with_their_weights() {
    let last = format!("{KEY}max_len = 2\nkeep = 'last'\n");
    let csv = "x,w\na|b||c|,1|2|3|4|5\nd,6\n";
    let split = text("a.csv", csv, &format!("{last}separator = '|'\nweights = 'w'")).unwrap();
    let offsets = vec![0, 2, 3];
    let weights = vec![2.0, 4.0, 6.0];
    let expected = Keys { offsets, keys: keys(&["b", "c", "d"]), weights };
    assert_eq!(split.features[0], expected);
    let first = [("a", Some(1.0)), ("b", Some(2.0)), ("c", Some(4.0)), ("z", None)];
    assert_eq!(bag(&last, &maps(&[&first, &[("d", Some(6.0))]])), expected);
    let list = [Some([Some(1), Some(2), Some(3), None])];
    let list = array(ListArray::from_iter_primitive::<Int64Type, _, _>(list));
    assert_eq!(bag(&last, &list).keys, keys(&["2", "3"]));
}

/// Files of one column each, named by their index.
struct Memory(Vec<ArrayRef>);

impl Dataset for Memory {
    fn splits(&self) -> Result<Vec<Split>> {
        Ok((0..self.0.len()).map(|at| Split::whole(at.to_string())).collect())
    }

    fn open(&self, split: &Split) -> Result<BatchReader> {
        Ok(Box::new([Ok(chunk(&self.0[split.file.parse::<usize>().unwrap()]))].into_iter()))
    }
}

#[test]
fn weights_stay_with_their_keys_if_only_some_files_have_any() {
    let map = maps(&[&[("m", Some(5.0))], &[], &[("m", Some(5.0))]]);
    let plain = strings(&["p"; 3]);
    let data = Arc::new(Memory(vec![plain.clone(), map.clone(), plain.clone(), map, plain]));
    for (batch_size, seed) in [(2, None), (15, None), (2, Some(1)), (4, Some(2)), (15, Some(4))] {
        let options = EpochOptions { batch_size, seed, epoch: 0, row_bytes: 0 };
        let splits = data.splits().unwrap();
        for batch in read_epoch(data.clone(), schema(KEY), splits, options).unwrap() {
            let Keys { keys: found, weights, .. } = batch.unwrap().features.remove(0);
            let weight = |key: &u64| if [*key] == *keys(&["m"]) { 5.0 } else { 1.0 };
            let expected = Vec::from_iter(found.iter().map(weight));
            assert!(weights == expected || (weights.is_empty() && !expected.contains(&5.0)));
        }
    }
}

#[test]
fn unsupported_types_are_named_with_a_fix() {
    let list_of = |items: ArrayRef| {
        let field = Arc::new(Field::new_list_field(items.data_type().clone(), true));
        array(ListArray::new(field, OffsetBuffer::from_lengths([1]), items, None))
    };
    let record = array(StructArray::try_from(vec![("k", strings(&["a"]))]).unwrap());
    for (inputs, x, expected) in [
        (KEY, record.clone(), "it is a struct; name one of its fields instead: \"x.k\""),
        (KEY, list_of(record), "it is a list of structs; name one of its fields instead: \"x.k\""),
        (KEY, list_of(list_of(strings(&["a"]))), "flatten it to one list"),
        (KEY, array(IntervalYearMonthArray::from(vec![1])), "convert it to a number"),
        (KEY, array(TimestampSecondArray::from(vec![i64::MAX])), "outside the years 1 to 9999"),
        (NUMBER, maps(&[&[]]), "a map can only be a [[key]]"),
        (&format!("{KEY}weights = 'x'"), spark_vectors(), "has its own keys and weights"),
    ] {
        let error = message(encode(inputs, &x));
        assert!(error.contains(expected), "{error}");
    }
}

proptest! {
    #[test]
    fn whole_floats_have_the_key_of_their_integer(n in -(1_i64 << 53) + 1..1 << 53, shift in 0..53_u32) {
        let n: i64 = n >> shift;
        let x = n as f64;
        let texts = [format!("{x:?}"), format!("{x:.18}"), format!("{x:.16E}")];
        let expected = keys(&[&n.to_string()]);
        for x in texts.iter().map(|text| strings(&[text])).chain([array(Float64Array::from(vec![x]))]) {
            prop_assert_eq!(&bag(KEY, &x).keys, &expected);
        }
    }

    /// Only `StringArray` takes the fast path.
    #[test]
    fn fast_and_general_paths_give_the_same_keys(
        id in "[-+.:0-9eEZT ]{0,12}|[Tt]rue|TRUE|False|NaN|nan|[0-9]{2}:00:00Z|\\PC{0,6}",
    ) {
        let general = encode(KEY, &array(LargeStringArray::from(vec![id.as_str()])));
        prop_assert_eq!(encode(KEY, &strings(&[&id])).ok(), general.ok());
    }

    #[test]
    fn fast_paths_give_the_exact_logarithm(text in "-?[0-9]{1,4}(\\.5)?|-?[0-9]{14,19}") {
        let x: f64 = text.parse().unwrap();
        let batch = encode(&format!("{NUMBER}transform = 'log'"), &strings(&[&text])).unwrap();
        prop_assert_eq!(batch.numbers[0].to_bits(), (x.abs().ln_1p().copysign(x) as f32).to_bits());
    }
}
