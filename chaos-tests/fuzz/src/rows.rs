//! Checks of encoded rows.

use downpour_data::{Encoded, Schema};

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
