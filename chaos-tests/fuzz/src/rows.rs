//! Reads files into encoded rows, and checks those.

use std::sync::Arc;

use downpour_data::{Batches, Dataset, Files};
use downpour_features::{Encoded, Encoder, Result, Schema};

/// Returns true for the magic numbers of gzip, zstd and Parquet, which other libraries decode.
pub fn is_for_another_library(content: &[u8]) -> bool {
    [&b"\x1f\x8b"[..], b"\x28\xb5", b"PAR1"].iter().any(|magic| content.starts_with(magic))
}

/// Reads all splits into one batch.
pub fn read(files: Files, schema: &Schema) -> Result<Encoded> {
    let splits = files.splits()?;
    let encoder = Encoder::new(schema.clone());
    let batch_size = 1 << 20;
    let batch = Batches::new(Arc::new(files), encoder, splits, batch_size).next();
    batch.unwrap_or_else(|| Ok(Encoded::empty(schema))).inspect(|rows| check(schema, rows))
}

/// Checks that two readings of a file have the same keys and labels.
pub fn assert_same(first: &Encoded, second: &Encoded) {
    let labels = |rows: &Encoded| Vec::from_iter(rows.labels.iter().map(|label| label.to_bits()));
    assert_eq!((&first.features, labels(first)), (&second.features, labels(second)));
}

/// Checks the shapes and values that training relies on.
pub fn check(schema: &Schema, encoded: &Encoded) {
    let rows = encoded.rows();
    for (keys, feature) in encoded.features.iter().zip(schema.features()) {
        assert_eq!((keys.offsets.len(), keys.offsets[rows] as usize), (rows + 1, keys.keys.len()));
        let length_max = feature.max_len.unwrap_or(u32::MAX);
        assert!(keys.offsets.windows(2).all(|row| row[1] - row[0] <= length_max));
        assert!(keys.weights.is_empty() || keys.weights.len() == keys.keys.len());
        assert!(keys.weights.iter().all(|weight| weight.is_finite()));
    }
    assert_eq!(encoded.numbers.len(), rows * schema.numbers().len());
    assert_eq!(encoded.labels.len(), rows * schema.labels().len());
    assert!(encoded.numbers.iter().chain(&encoded.weights).all(|value| value.is_finite()));
}
