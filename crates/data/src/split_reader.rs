//! Reads and encodes one split. For training, it skips a few malformed records.
//!
//! The decision depends only on the split and the schema, so all workers get the same rows.

use std::sync::Arc;

use crate::{BatchReader, Chunk, Dataset, Encoded, Encoder, Error, Rejects, Result, Split};

/// One of this many records of a split may be malformed.
const RECORDS_PER_MALFORMED: u64 = 100;
/// Fewer records cannot tell a bad record from a wrong schema.
const RECORDS_MIN: u64 = 1000;

pub(crate) struct SplitReader {
    pub(crate) split: Arc<Split>,
    /// The number of records that have been read.
    pub(crate) records: u64,
    dataset: Arc<dyn Dataset>,
    encoder: Arc<Encoder>,
    chunks: BatchReader,
    /// `None` if a malformed record is an error.
    rejects: Option<Rejects>,
    malformed: u64,
}

impl SplitReader {
    pub(crate) fn open(
        dataset: &Arc<dyn Dataset>,
        encoder: &Arc<Encoder>,
        split: Split,
    ) -> Result<Self> {
        let skips =
            encoder.schema().skips_malformed && dataset.estimated_rows() >= Some(RECORDS_MIN);
        let rejects = skips.then(Rejects::default);
        let chunks = match &rejects {
            Some(rejects) => dataset.open_with_rejects(&split, rejects.clone())?,
            None => dataset.open(&split)?,
        };
        let dataset = dataset.clone();
        let encoder = encoder.clone();
        Ok(Self {
            split: split.into(),
            records: 0,
            dataset,
            encoder,
            chunks,
            rejects,
            malformed: 0,
        })
    }

    /// Returns the next chunk, and notes the lines that cannot be parsed in `out`.
    pub(crate) fn read(&mut self, out: &mut Encoded) -> Result<Option<Chunk>> {
        let chunk = self.chunks.next().transpose()?;
        let rejects = self.rejects.as_ref().map(|rejects| std::mem::take(&mut *rejects.lock()));
        self.records += chunk.as_ref().map_or(0, |chunk| chunk.rows.len() as u64);
        for (row, reason) in rejects.unwrap_or_default() {
            self.records += 1;
            self.skip(out, row, &reason)?;
        }
        if chunk.is_none() && self.is_suspect() {
            return Err(self.first_error());
        }
        Ok(chunk)
    }

    /// Returns true if the split would have too many malformed records if it ended here.
    pub(crate) fn is_suspect(&self) -> bool {
        self.malformed > self.records.saturating_sub(1).div_ceil(RECORDS_PER_MALFORMED)
    }

    /// Encodes rows of the latest chunk, and appends them to `out`.
    pub(crate) fn append(&mut self, out: &mut Encoded, chunk: &Chunk) -> Result<()> {
        let count = chunk.rows.len();
        match self.encoder.append(out, &self.split, chunk) {
            Err(Error::Value { row, column, reason, .. }) if self.rejects.is_some() => {
                out.discard_unfinished(self.encoder.schema());
                if count > 1 {
                    self.append(out, &chunk.slice(0, count / 2))?;
                    return self.append(out, &chunk.slice(count / 2, count - count / 2));
                }
                out.gaps.push(out.slots());
                self.skip(out, row, &format!("column {column:?}: {reason}"))
            }
            result => result.map_err(|error| self.split.locate(error)),
        }
    }

    fn skip(&mut self, out: &mut Encoded, row: u64, reason: &str) -> Result<()> {
        self.malformed += 1;
        if self.malformed > self.records.max(RECORDS_MIN).div_ceil(RECORDS_PER_MALFORMED) {
            return Err(self.first_error());
        }
        out.malformed.push(format!("{}, row {row}: {reason}", self.split.scope_of_rows()));
        Ok(())
    }

    /// Reads the split again without skipping, which gives the row's number in the file.
    fn first_error(&self) -> Error {
        let encode = |chunk: Result<Chunk>| self.encoder.encode(&self.split, &chunk?).map(drop);
        let read =
            self.dataset.open(&self.split).and_then(|mut chunks| chunks.try_for_each(encode));
        read.err().unwrap_or_else(|| Error::file(&self.split.file, "the file has changed"))
    }
}
