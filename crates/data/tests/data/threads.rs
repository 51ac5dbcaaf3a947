//! Tests that the number of threads changes neither the batches nor the first error.

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow_array::types::Int64Type;
use arrow_array::{ArrayRef, Int64Array, ListArray};
use downpour_data::{Batches, Dataset, Files, open};
use downpour_features::{Encoded, Encoder, Schema};
use downpour_threads::Pool;

use crate::parquet::write;
use crate::{TestDir, schema};

static POOLS: [Pool; 3] = [Pool::new("one", || 1), Pool::new("two", || 2), Pool::new("many", || 7)];

type Outcome = Result<Encoded, String>;

/// Reads the files with each pool, and returns the batches, which must be the same.
fn read(files: Files, schema: &Schema, batch_size: usize) -> Vec<Outcome> {
    let splits = files.splits().expect("splits");
    assert!(splits.len() > 7, "{} splits", splits.len());
    let files: Arc<dyn Dataset> = Arc::new(files);
    let [one, two, many] = POOLS.each_ref().map(|pool| {
        let encoder = Encoder::new(schema.clone());
        let batches = Batches::new(files.clone(), encoder, splits.clone(), batch_size);
        let batches = batches.in_pool(pool);
        Vec::from_iter(batches.map(|batch| batch.map_err(|error| error.to_string())))
    });
    assert!(one == two, "two threads read other batches of {batch_size}");
    assert!(one == many, "seven threads read other batches of {batch_size}");
    one
}

fn text_files(dir: &TestDir, schema: &Schema, is_bad: impl Fn(usize) -> bool) -> Files {
    let line = |row: usize| if is_bad(row) { "bad,1\n".into() } else { format!("{row},{row}\n") };
    let lines: String = (0..20_000).map(line).collect();
    let file = dir.file("in.csv", format!("a,b\n{lines}"));
    open(&[&file], schema).expect("files").split_size(1, 20_000)
}

const TEXT_SCHEMA: &str = "dim = 2\n[[number]]\ncolumn = 'a'\n[[key]]\ncolumn = 'b'";

#[test]
fn parquet_batches_are_the_same_for_any_threads() {
    let dir = TestDir::new();
    let lists = (0..12_000).map(|row: i64| Some((row..row + row % 3).map(Some)));
    let columns: Vec<(&str, ArrayRef)> = vec![
        ("id", Arc::new(Int64Array::from_iter_values(0..12_000))),
        ("list", Arc::new(ListArray::from_iter_primitive::<Int64Type, _, _>(lists))),
    ];
    let file = write(&dir, columns, 2500);
    let schema = schema("dim = 2\n[[key]]\ncolumn = 'id'\n[[key]]\ncolumn = 'list'");
    for batch_size in [100, 1250, 1 << 20] {
        let files = open(&[&file], &schema).expect("files").split_size(1300, 1);
        let batches = read(files, &schema, batch_size);
        assert_eq!(batches.iter().flatten().map(Encoded::rows).sum::<usize>(), 12_000);
    }
}

#[test]
fn skipped_records_keep_their_slots_with_any_threads() {
    let dir = TestDir::new();
    let schema = schema(TEXT_SCHEMA).for_training(BTreeSet::new(), 0.01);
    let batches = read(text_files(&dir, &schema, |row| row % 1000 == 500), &schema, 777);
    assert_eq!(batches.iter().flatten().map(|batch| batch.gaps.len()).sum::<usize>(), 20);
}

#[test]
fn first_error_is_the_same_for_any_threads() {
    let dir = TestDir::new();
    let schema = schema(TEXT_SCHEMA);
    let files = text_files(&dir, &schema, |row| row == 7000 || row == 9000);
    let batches = read(files, &schema, 5000);
    assert!(matches!(&batches[..], [Ok(_), Err(error)] if error.contains("7002")));
}
