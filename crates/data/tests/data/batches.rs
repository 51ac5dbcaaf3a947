//! Tests for batching and shuffling a stream of splits.

use std::collections::HashMap;

use downpour_data::{Batches, Dataset, EpochOptions, describe_rows, open};
use downpour_features::Encoded;

use crate::{TestDir, batches, options, schema};

const SCHEMA: &str = "[[number]]\ncolumn = \"a\"";

/// Creates files of 10, 0, 1, 2,500 and 489 rows, with the 3,000 rows numbered consecutively.
fn dir() -> TestDir {
    let dir = TestDir::new();
    let mut next = 0;
    for (file, rows) in [10, 0, 1, 2500, 489].into_iter().enumerate() {
        let lines: String = (next..next + rows).map(|i| format!("{i}\n")).collect();
        dir.file(&format!("{file}.csv"), format!("a\n{lines}"));
        next += rows;
    }
    dir
}

fn read_batches(dir: &TestDir, options: EpochOptions) -> Vec<Encoded> {
    let schema = schema(SCHEMA);
    let files = open(&[dir.name("")], &schema).expect("files").split_size(1, 4000);
    batches(files, schema, options).expect("batches")
}

fn values(batches: &[Encoded]) -> Vec<f32> {
    batches.iter().flat_map(|batch| batch.numbers.clone()).collect()
}

#[test]
fn batches_span_splits_without_losing_rows() {
    let dir = dir();
    let expected: Vec<f32> = (0..3000_u16).map(f32::from).collect();
    for rows in [1, 7, 500, 1000, 1024, 3000, 5000] {
        let batches = read_batches(&dir, options(rows));
        assert_eq!(values(&batches), expected);
        let (last, full) = batches.split_last().expect("batches");
        assert!(full.iter().all(|batch| batch.rows() == rows));
        assert!((1..=rows).contains(&last.rows()), "{rows}: {}", last.rows());
    }
}

#[test]
fn split_is_finished_once_after_its_last_row() {
    let dir = dir();
    for seed in [None, Some(3)] {
        for rows in [1, 10, 1000, 3000] {
            let batches =
                read_batches(&dir, EpochOptions { batch_size: rows, seed, epoch: 0, row_bytes: 0 });
            let mut finished = Vec::new();
            let mut rows_of = HashMap::new();
            for batch in &batches {
                for origin in &batch.origins {
                    assert!(!finished.contains(&origin.split), "a row of a finished split");
                    *rows_of.entry(origin.split.clone()).or_insert(0) += 1;
                }
                for one in &batch.finished {
                    assert_eq!(one.rows, rows_of.get(&one.split).copied().unwrap_or(0));
                    finished.push(one.split.clone());
                }
            }
            let splits = open(&[dir.name("")], &schema(SCHEMA)).expect("files");
            let splits = splits.split_size(1, 4000).splits().expect("splits");
            finished.sort();
            assert!(finished.iter().map(AsRef::as_ref).eq(&splits), "{seed:?} {rows}");
        }
    }
}

#[test]
fn shuffle_keeps_all_rows_and_is_deterministic() {
    let dir = dir();
    let draw = |seed| values(&read_batches(&dir, EpochOptions { seed: Some(seed), ..options(64) }));
    let mut rows = draw(5);
    assert_eq!(rows, draw(5));
    assert_ne!(rows, draw(6));
    rows.sort_by(f32::total_cmp);
    assert!(rows.iter().copied().eq((0..3000_u16).map(f32::from)));
}

#[test]
#[ignore = "slow"]
fn default_split_size_gives_many_but_not_tiny_splits() {
    let dir = TestDir::new();
    for (lines, splits) in [(2, 1), (200_000, 7), (6_000_000, 128)] {
        let file = dir.file("x.csv", "1\n".repeat(lines));
        let files = open(&[&file], &schema("[[number]]\ncolumn = \"1\"")).expect("files");
        let found = files.splits().expect("splits").len();
        assert!((splits..=splits + splits / 2).contains(&found), "{lines} lines: {found} splits");
    }
}

#[test]
fn describe_rows_lists_source_ranges() {
    let dir = dir();
    let batches = read_batches(&dir, options(20));
    let text = describe_rows(&batches[0]);
    let file = |name| dir.name(name);
    assert_eq!(
        text,
        format!(
            "{} rows 2 to 11; {} row 2; {} rows 2 to 10",
            file("0.csv"),
            file("2.csv"),
            file("3.csv")
        )
    );
}

#[test]
fn batches_is_send() {
    fn is_send<T: Send>() {}
    is_send::<Batches>();
}
