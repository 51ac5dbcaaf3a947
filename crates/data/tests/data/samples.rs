//! Tests on the real datasets in this repository and on a generated Criteo sample.

use downpour_data::{Dataset, generate, open};
use downpour_features::Schema;

use crate::{TestDir, batches, features::CRITEO, options, rows, schema};

fn positives(set: &str, split: &str) -> (usize, usize) {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/../../data/datasets");
    let schema = Schema::load(format!("{dir}/{set}.toml")).expect("a schema");
    let files = open(&[format!("{dir}/{set}/{split}.parquet")], &schema).expect("files");
    let count = rows(&files.splits().expect("splits")).expect("known") as usize;
    let batches = batches(files, schema, options(4096)).expect("batches");
    assert_eq!(batches.iter().map(downpour_features::Encoded::rows).sum::<usize>(), count);
    assert!(batches.iter().all(|batch| batch.numbers.iter().all(|x| x.abs() < 20.0)));
    (count, batches.iter().flat_map(|batch| &batch.labels).filter(|label| **label == 1.0).count())
}

#[test]
#[ignore = "slow"]
fn datasets_match_published_counts() {
    assert_eq!(positives("adult", "train"), (39_073, 9_311));
    assert_eq!(positives("adult", "test"), (9_769, 2_376));
    assert_eq!(positives("census-income", "test"), (99_762, 6_186));
}

#[test]
fn criteo_file_needs_only_a_schema() {
    let dir = TestDir::new();
    let file = dir.path("day_0");
    generate::write_criteo(500, 1, &file).expect("written");
    let schema = schema(CRITEO);
    let files = open(&[dir.name("day_0")], &schema).expect("files");
    let batch = batches(files, schema, options(500)).expect("batches").remove(0);
    assert_eq!((batch.rows(), batch.numbers.len(), batch.features.len()), (500, 500 * 13, 26));
    let keys: usize = batch.features.iter().map(|keys| keys.keys.len()).sum();
    assert!(
        (8_000..13_000).contains(&keys),
        "{keys} of 13,000 keys; some values should be missing"
    );
}
