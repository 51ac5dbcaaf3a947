//! Lists at the ends of splits and blocks. `test_lists.py` has tasks, streams and losses.

use std::sync::Arc;

use arrow_array::{ArrayRef, Int64Array};
use downpour_data::stream::{CutLimits, StreamOptions, open_stream};
use downpour_data::{EpochOptions, open};
use downpour_features::{Encoded, Schema};

use crate::{TestDir, batches, options, schema};

const ROWS: u64 = 3000;

fn requests() -> Schema {
    schema("dim = 2\ngroup = 'request'\nkey = [{column = 'id', raw = true}]")
}

/// The lists have 1 to 9 rows.
fn request_of(id: u64) -> u64 {
    id / 25 * 5 + (id % 25).isqrt()
}

/// Returns the IDs of each list, without the lists that fail `keep`.
fn expected(keep: impl Fn(u64) -> bool) -> Vec<Vec<u64>> {
    let ids = Vec::from_iter((0..ROWS).filter(|&id| keep(request_of(id))));
    ids.chunk_by(|&id, &next| request_of(id) == request_of(next)).map(<[u64]>::to_vec).collect()
}

fn sorted_lists(batches: &[Encoded]) -> Vec<Vec<u64>> {
    let mut lists = Vec::new();
    for batch in batches {
        let mut ids = batch.features[0].keys.iter().copied();
        for list in batch.groups.chunk_by(|group, next| group == next) {
            lists.push(Vec::from_iter(ids.by_ref().take(list.len())));
        }
    }
    lists.sort();
    lists
}

fn text(line: impl Fn(u64) -> String) -> String {
    (0..ROWS).map(line).fold("request,id\n".into(), |text: String, line| text + &line + "\n")
}

#[test]
fn wide_rows_keep_their_lists_in_divided_splits() {
    let dir = TestDir::new();
    let column = |value: fn(u64) -> u64| -> ArrayRef {
        Arc::new(Int64Array::from_iter_values((0..ROWS).map(|id| value(id) as i64)))
    };
    let columns = vec![("request", column(request_of)), ("id", column(|id| id))];
    let path = crate::parquet::write(&dir, columns, 1111);
    let options = EpochOptions { seed: Some(1), row_bytes: 2 << 20, ..options(20) };
    let read = batches(open(&[path], &requests()).unwrap(), requests(), options).unwrap();
    assert!(read.iter().all(|batch| batch.rows() <= 20));
    assert_eq!(sorted_lists(&read), expected(|_| true));
}

#[test]
fn splits_of_any_size_skip_the_same_lists() {
    let dir = TestDir::new();
    let content = text(|id| match id {
        1004 | 2012 => "unparsable".into(),
        _ => format!("{},{id}", request_of(id)),
    });
    let path = dir.file("in.csv", content);
    let schema = requests().for_training([].into(), 0.01);
    let skipped = [1003, 1005, 2012].map(request_of);
    for bytes in [997, 1009, 1511, 1 << 20] {
        let files = open(&[&path], &schema).unwrap().split_size(1, bytes);
        let read = batches(files, schema.clone(), options(10)).unwrap();
        assert_eq!(sorted_lists(&read), expected(|request| !skipped.contains(&request)));
    }
}

#[test]
fn a_split_may_have_no_line_of_its_own() {
    let dir = TestDir::new();
    let path = dir.file("in.csv", "request,id\n1,1\n1,2\n1,3\n2,4\n3,5\n3,6\n");
    for bytes in 1..12 {
        let files = open(&[&path], &requests()).unwrap().split_size(1, bytes);
        let read = batches(files, requests(), options(3)).unwrap();
        assert_eq!(sorted_lists(&read), [vec![1, 2, 3], vec![4], vec![5, 6]]);
    }
}

#[test]
fn tasks_and_blocks_of_a_stream_end_between_lists() {
    let dir = TestDir::new();
    dir.file("events/in.csv", text(|id| format!("{},{id}", request_of(id))));
    let stream = open_stream(&dir.name("events"), &requests(), &StreamOptions::default()).unwrap();
    let limits = CutLimits { tasks: 100, task_records: 333 };
    let end = stream.end_cursor().unwrap();
    let cut = stream.cut(&stream.first_cursor().unwrap(), Some(&end), limits).unwrap();
    assert!(cut.tasks.len() > 5);
    let blocks = cut.tasks.iter().flat_map(|task| stream.read(task, &requests(), 47).unwrap());
    let read = Vec::from_iter(blocks.map(|block| block.unwrap().rows));
    assert_eq!(sorted_lists(&read), expected(|_| true));
}
