//! Tests of the data that a trained model scores.

use std::sync::Arc;

use arrow_array::types::Int8Type;
use arrow_array::{
    Array as _, ArrayRef, BooleanArray, Decimal128Array, DictionaryArray, Int32Array, Int64Array,
    LargeListArray, RecordBatch, StructArray, TimestampMillisecondArray, UInt64Array,
};
use arrow_buffer::OffsetBuffer;
use arrow_cast::display::array_value_to_string;
use arrow_schema::{DataType, Field};
use downpour_data::{Unlabeled, select_columns};
use downpour_features::Result;

use crate::{TestDir, message, parquet, schema};

const HEADERLESS: &str = "dim = 1\nmissing = ['?']\n[file]\nformat = 'tsv'\ncolumns = ['y', 'a', 'b']\n\
                          [[label]]\ncolumn = 'y'\n[[key]]\ncolumns = ['a', 'b']";

fn open(paths: &[&str], schema_text: &str, keep: &[&str]) -> Result<Unlabeled> {
    let schema = schema(schema_text).for_prediction();
    Unlabeled::open(paths, &schema, &schema.spec().file, &Vec::from_iter(schema.columns()), keep)
}

/// Returns the values of the first kept column.
fn values(data: &Unlabeled) -> Result<Vec<String>> {
    let mut values = Vec::new();
    for rows in data.rows()? {
        let column = &rows?.kept[0];
        assert_eq!(column.data_type(), data.kept()[0].data_type());
        values.extend((0..column.len()).map(|i| array_value_to_string(column, i).expect("text")));
    }
    Ok(values)
}

fn records() -> StructArray {
    let fields = ["id", "age"].map(|name| Field::new(name, DataType::Int64, true));
    let columns =
        [[1, 2], [30, 40]].map(|values| Arc::new(Int64Array::from(values.to_vec())) as ArrayRef);
    StructArray::new(fields.to_vec().into(), columns.into(), Some(vec![true, false].into()))
}

fn lists_of_records() -> ArrayRef {
    let item = Arc::new(Field::new("item", records().data_type().clone(), true));
    Arc::new(LargeListArray::new(
        item,
        OffsetBuffer::from_lengths([2, 0]),
        Arc::new(records()),
        None,
    ))
}

#[test]
fn text_may_differ_from_the_training_files() {
    let dir = TestDir::new();
    for (name, text, warnings) in [
        ("labeled.tsv", "1\t007\tx\n0\t?\tx\n1\t\tx\n", 0),
        ("unlabeled.tsv", "007\tx\n?\tx\n\tx\n", 1),
        ("header.tsv", "b\tid\ta\nx\t1\t007\nx\t2\t?\nx\t3\t\n", 0),
        ("header.csv", "a,b\n007,x\n?,x\n,x\n", 0),
    ] {
        let data = open(&[&dir.file(name, text)], HEADERLESS, &["a"]).expect(name);
        assert_eq!(values(&data).expect(name), ["007", "?", ""], "{name}");
        assert_eq!(data.summary().warnings.len(), warnings, "{name}");
    }
}

#[test]
fn libfm_lines_need_no_label() {
    let dir = TestDir::new();
    let file = dir.file("in.libfm", "1:7:1 1:8:1\n0 1:9:1\n");
    let data = open(&[&file], "dim = 1\n[[key]]\ncolumn = 'f1'", &["f1"]).expect("opened");
    assert_eq!(values(&data).expect("read"), ["[7, 8]", "[9]"]);
}

#[test]
fn rows_follow_the_order_of_the_paths() {
    let dir = TestDir::new();
    let [a, b, empty] = [("a.csv", "a,b\n1,x\n"), ("b.csv", "a,b\n2,x\n"), ("c.csv", "a,b\n")]
        .map(|(name, text)| dir.file(name, text));
    let read = |paths: &[&str]| values(&open(paths, HEADERLESS, &["a"])?);
    assert_eq!(read(&[&b, &empty, &a]).expect("read"), ["2", "1"]);
    assert_eq!(read(&[&empty]).expect("read"), [""; 0]);
    assert!(message(open(&[&empty], HEADERLESS, &["id"])).contains("no column \"id\""));
}

#[test]
fn kept_columns_have_their_declared_types() {
    let decimals = Decimal128Array::from(vec![Some(1250), None]).with_precision_and_scale(10, 2);
    let times = TimestampMillisecondArray::from(vec![0, 1]).with_timezone("Asia/Tokyo");
    let columns: Vec<(&str, ArrayRef)> = vec![
        ("id", Arc::new(UInt64Array::from(vec![u64::MAX, 1]))),
        ("price", Arc::new(decimals.expect("a scale"))),
        ("at", Arc::new(times)),
        ("site", Arc::new(DictionaryArray::<Int8Type>::from_iter([Some("b"), None]))),
        ("user", Arc::new(records())),
        ("events", lists_of_records()),
    ];
    let dir = TestDir::new();
    let file = parquet::write(&dir, columns.clone(), 100);
    let (names, arrays): (Vec<_>, Vec<_>) = columns.into_iter().unzip();
    let data = open(&[&file], "dim = 1\n[[key]]\ncolumn = 'user.age'", &names).expect("opened");
    let rows = data.rows().expect("splits").next().expect("a chunk").expect("read");
    assert_eq!(rows.kept, arrays);
}

#[test]
fn differing_types_are_widened_or_refused() {
    let read = |a: ArrayRef, b: ArrayRef| {
        let dirs = [TestDir::new(), TestDir::new()];
        let a = parquet::write(&dirs[0], vec![("id", a)], 100);
        values(&open(&[&a, &parquet::write(&dirs[1], vec![("id", b)], 100)], "", &["id"])?)
    };
    let negative: ArrayRef = Arc::new(Int32Array::from(vec![-1]));
    let both = read(negative.clone(), Arc::new(UInt64Array::from(vec![u64::MAX])));
    assert_eq!(both.expect("a decimal"), ["-1", "18446744073709551615"]);
    let error = message(read(negative, Arc::new(BooleanArray::from(vec![true]))));
    assert!(
        ["Boolean", "Int32", "no type holds both"].iter().all(|part| error.contains(part)),
        "{error}"
    );
}

#[test]
fn delta_partitions_have_the_type_of_the_table() {
    let table = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cases/tables/partitions");
    let data = open(&[table], "", &["day"]).expect("opened");
    assert_eq!(data.kept()[0].data_type(), &DataType::Date32);
    assert_eq!(values(&data).expect("read")[0], "2026-01-01");
}

#[test]
fn fields_are_selected_from_large_lists() {
    let batch = RecordBatch::try_from_iter([("events", lists_of_records())]).expect("a batch");
    let selected = select_columns("batch", &batch, ["events.age"]).expect("selected");
    assert_eq!(array_value_to_string(selected.column(0), 0).expect("text"), "[30, ]");
}
