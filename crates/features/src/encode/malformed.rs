//! Separates the records that the encoder rejects from the others, in files and streams alike.

use std::sync::Arc;

use crate::{Chunk, Encoded, Encoder, Error, Result, Split};

impl Encoder {
    /// Encodes `chunk` in consecutive parts. A part with an invalid value has only that row, and
    /// its error numbers the row as `chunk` does.
    pub fn encode_parts(
        &self,
        split: &Arc<Split>,
        chunk: Chunk,
    ) -> impl Iterator<Item = (Chunk, Result<Encoded>)> {
        let mut pending = vec![chunk];
        std::iter::from_fn(move || {
            loop {
                let part = pending.pop()?;
                let count = part.rows.len();
                let mut encoded = Encoded::empty(self.schema());
                match self.append(&mut encoded, split, &part) {
                    // The encoder reports only one value, so bisection finds many of them faster.
                    Err(Error::Value { .. }) if count > 1 => {
                        pending.push(part.slice(count / 2, count - count / 2));
                        pending.push(part.slice(0, count / 2));
                    }
                    result => return Some((part, result.map(|()| encoded))),
                }
            }
        })
    }
}

/// Returns the reason to log for a record that has failed with `error`.
///
/// # Errors
/// Returns `error` unless it concerns only this record.
pub fn reason_to_skip(record: &Chunk, mut error: Error) -> Result<String> {
    let Error::Value { column, reason, .. } = &mut error else { return Err(error) };
    let text = record.delimited_text(column);
    if text.into_iter().flatten().flatten().any(|text| text.contains(&b'\n')) {
        *reason += ". The value spans lines, which may be records between two stray quotes";
        return Err(error);
    }
    Ok(format!("column {column:?}: {reason}"))
}
