//! Numbers rows within their file, for error messages.
//!
//! The reader of a byte range counts from the range's first line. Only a scan of the file tells how
//! many lines come before it.

use std::sync::Arc;

use downpour_features::{Chunk, Encoded, Encoder, Error, Part, Result, Split};

use super::lines::count_before;

/// Converts a row number of `split` to a row number in its file.
///
/// For a byte range, this scans the file to count the preceding lines, so use it only for error
/// reports.
#[must_use]
pub fn row_in_file(split: &Split, row: u64) -> u64 {
    match split.part {
        Part::Bytes { start, .. } if start > 0 => {
            row + count_before(&split.file, start).unwrap_or(0)
        }
        _ => row,
    }
}

/// Applies [`row_in_file`] to an error about a value.
pub(crate) fn locate(split: &Split, mut error: Error) -> Error {
    if let Error::Value { row, .. } = &mut error {
        *row = row_in_file(split, *row);
    }
    error
}

/// Like [`Encoder::encode`], but an error numbers its row within the file.
pub fn encode_from_file(encoder: &Encoder, split: &Arc<Split>, chunk: &Chunk) -> Result<Encoded> {
    let mut encoded = Encoded::empty(encoder.schema());
    encoder.append(&mut encoded, split, chunk).map_err(|error| locate(split, error))?;
    Ok(encoded)
}

/// Describes where rows came from, such as `train.tsv rows 1025 to 2048; more.tsv row 3`.
///
/// This may scan a text file to count its lines, so use it for error reports rather than for
/// every batch.
#[must_use]
pub fn describe_rows(batch: &Encoded) -> String {
    const SPANS_MAX: usize = 20;
    let mut spans: Vec<(&Arc<Split>, u64, u64)> = Vec::new();
    for origin in &batch.origins {
        match spans.last_mut() {
            Some((split, _, last)) if *split == &origin.split && *last + 1 == origin.row => {
                *last = origin.row;
            }
            _ => spans.push((&origin.split, origin.row, origin.row)),
        }
    }
    let mut words: Vec<String> = spans
        .iter()
        .take(SPANS_MAX)
        .map(|(split, first, last)| {
            let start = row_in_file(split, *first);
            if first == last {
                format!("{} row {start}", split.file)
            } else {
                format!("{} rows {start} to {}", split.file, start + (last - first))
            }
        })
        .collect();
    if spans.len() > SPANS_MAX {
        words.push(format!("and {} more ranges", spans.len() - SPANS_MAX));
    }
    words.join("; ")
}
