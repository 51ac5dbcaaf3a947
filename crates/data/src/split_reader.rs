//! Reads and encodes one split. For training, it skips a few malformed records.
//!
//! The decision depends only on the split and the schema, so all workers get the same rows.

use std::sync::Arc;

use downpour_features::encode::malformed::reason_to_skip;
use downpour_features::{Chunk, Encoded, Encoder, Error, Result, Split};

use crate::source::row_numbers::locate;
use crate::{BatchReader, Dataset, Rejects, encode_from_file};

/// One of this many records of a split may be malformed.
const RECORDS_PER_MALFORMED: u64 = 100;
/// Fewer records cannot tell a bad record from a wrong schema.
const RECORDS_MIN: u64 = 1000;
/// The longest burst of malformed records that waits for the rest of its split to be judged.
const BURST_MAX: u64 = 1000;

/// The rows of a split. With a [schema for training](downpour_features::Schema::for_training), it
/// fails only if more than 1% of them are malformed.
pub struct SplitReader {
    pub(crate) split: Arc<Split>,
    /// The number of records that have been read.
    pub(crate) records: u64,
    /// Those of them that do not meet the schema's condition.
    excluded: u64,
    dataset: Arc<dyn Dataset>,
    encoder: Arc<Encoder>,
    chunks: BatchReader,
    /// `None` if a malformed record is an error.
    rejects: Option<Rejects>,
    /// The place and the problem of each record that has been skipped.
    pub(crate) malformed: Vec<String>,
}

impl SplitReader {
    pub fn open(dataset: Arc<dyn Dataset>, encoder: &Arc<Encoder>, split: Split) -> Result<Self> {
        let skips =
            encoder.schema().skips_malformed && dataset.estimated_rows() >= Some(RECORDS_MIN);
        let rejects = skips.then(Rejects::default);
        let chunks = match &rejects {
            Some(rejects) => dataset.open_with_rejects(&split, rejects.clone())?,
            None => dataset.open(&split)?,
        };
        let encoder = encoder.clone();
        Ok(Self {
            split: split.into(),
            records: 0,
            excluded: 0,
            dataset,
            encoder,
            chunks,
            rejects,
            malformed: Vec::new(),
        })
    }

    /// Returns the next chunk, or `None` after the last.
    pub fn read(&mut self) -> Result<Option<Chunk>> {
        let chunk = self.chunks.next().transpose()?;
        let rejects = self.rejects.as_ref().map(|rejects| std::mem::take(&mut *rejects.lock()));
        self.records += chunk.as_ref().map_or(0, |chunk| chunk.rows.len() as u64);
        for (row, reason) in rejects.unwrap_or_default() {
            self.records += 1;
            self.skip(row, &reason)?;
        }
        if chunk.is_none() && self.is_suspect() {
            return Err(self.first_error());
        }
        Ok(chunk)
    }

    /// Returns true if the split would have too many malformed records if it ended here.
    pub(crate) fn is_suspect(&self) -> bool {
        let allowed = (self.records - self.excluded) / RECORDS_PER_MALFORMED;
        // A split of long lines has few records.
        let allowed = allowed.max((2 * self.records >= RECORDS_PER_MALFORMED).into());
        self.malformed.len() as u64 > allowed
    }

    /// Encodes rows of the latest chunk.
    pub fn encode(&mut self, chunk: &Chunk) -> Result<Encoded> {
        let mut encoded = Encoded::empty(self.encoder.schema());
        self.append(&mut encoded, chunk).map(|()| encoded)
    }

    pub(crate) fn append(&mut self, out: &mut Encoded, chunk: &Chunk) -> Result<()> {
        let slots_before = out.slots();
        match self.encoder.append(out, &self.split, chunk) {
            Err(Error::Value { .. }) if self.rejects.is_some() => {
                out.discard_unfinished(self.encoder.schema());
                self.append_valid(out, chunk)?;
            }
            result => result.map_err(|error| locate(&self.split, error))?,
        }
        self.excluded += (slots_before + chunk.rows.len() - out.slots()) as u64;
        Ok(())
    }

    /// Appends the valid rows of `chunk`, and leaves a gap for each of the others.
    fn append_valid(&mut self, out: &mut Encoded, chunk: &Chunk) -> Result<()> {
        let encoder = self.encoder.clone();
        let split = self.split.clone();
        for (part, encoded) in encoder.encode_parts(&split, chunk.clone()) {
            match encoded {
                Ok(encoded) => out.extend(&encoded, 0..encoded.rows()),
                Err(error) => {
                    let reason =
                        reason_to_skip(&part, error).map_err(|error| locate(&split, error))?;
                    out.gaps.push(out.slots());
                    part.rows.iter().try_for_each(|&row| self.skip(row, &reason))?;
                }
            }
        }
        Ok(())
    }

    fn skip(&mut self, row: u64, reason: &str) -> Result<()> {
        self.malformed.push(format!("{}, row {row}: {reason}", self.split.scope_of_rows()));
        if self.malformed.len() as u64 > BURST_MAX && self.is_suspect() {
            return Err(self.first_error());
        }
        Ok(())
    }

    /// Reads the split again without skipping, which gives the row's number in the file.
    fn first_error(&self) -> Error {
        let encode =
            |chunk: Result<Chunk>| encode_from_file(&self.encoder, &self.split, &chunk?).map(drop);
        let read =
            self.dataset.open(&self.split).and_then(|mut chunks| chunks.try_for_each(encode));
        let mut error =
            read.err().unwrap_or_else(|| Error::file(&self.split.file, "the file has changed"));
        if let Error::Row { reason, .. } | Error::Value { reason, .. } = &mut error {
            *reason += ". Over 1% of the nearby records are malformed, which is too many to skip";
        }
        error
    }
}
