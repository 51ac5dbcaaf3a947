//! Reads and encodes one split. For training, it may skip some malformed records.
//!
//! The decision depends only on the split and the schema, so all workers get the same rows.

use std::collections::VecDeque;
use std::sync::Arc;

use arrow_array::RecordBatch;
use downpour_core::setting::Setting;
use downpour_features::encode::malformed::reason_to_skip;
use downpour_features::{Chunk, Encoded, Encoder, Error, Result, Split};

use crate::lists::{self, ListReader, Run};
use crate::source::row_numbers::locate;
use crate::{BatchReader, Dataset, LIST_SKIPPED, Rejects, encode_from_file};

/// In fewer records, a wrong schema is more likely than a bad record.
const RECORDS_MIN: u64 = 1000;
/// The longest burst of malformed records that waits for the rest of its split to be judged.
const BURST_MAX: u64 = 1000;

/// The records of a split, before they are encoded.
enum Records {
    /// The rejects are `None` if a record that cannot be parsed is an error.
    Rows(Arc<Split>, BatchReader, Option<Rejects>),
    Lists(ListReader),
}

impl Records {
    fn open(
        dataset: &Arc<dyn Dataset>,
        encoder: &Arc<Encoder>,
        split: Arc<Split>,
        skips: bool,
    ) -> Result<Self> {
        if encoder.has_lists() {
            return ListReader::open(dataset.clone(), encoder.clone(), split, skips)
                .map(Self::Lists);
        }
        let rejects = skips.then(Rejects::default);
        let chunks = lists::open(&**dataset, &split, rejects.as_ref())?;
        Ok(Self::Rows(split, chunks, rejects))
    }

    fn read(&mut self) -> Result<Option<Run>> {
        match self {
            Self::Lists(reader) => reader.read(),
            Self::Rows(split, chunks, rejects) => {
                let chunk = chunks.next().transpose()?;
                let unparsed = rejects.as_ref().map(|rejects| std::mem::take(&mut *rejects.lock()));
                Ok(Some(Run {
                    split: split.clone(),
                    chunk,
                    unparsed: unparsed.unwrap_or_default(),
                }))
            }
        }
    }
}

/// The rows of a split. With a [schema for training](downpour_features::Schema::for_training), it
/// fails only if more of them are malformed than that allows. With a `group`, it has whole lists,
/// so its last rows may be from the next split.
pub struct SplitReader {
    pub(crate) split: Arc<Split>,
    /// The number of records that have been read.
    pub(crate) records: u64,
    /// Those of them that do not meet the schema's condition.
    excluded: u64,
    dataset: Arc<dyn Dataset>,
    encoder: Arc<Encoder>,
    source: Records,
    /// The split of the latest chunk.
    current: Arc<Split>,
    /// The share of the records that may be malformed.
    max_malformed: f64,
    /// False if a malformed record is an error that does not mention skipping.
    skips: bool,
    /// With a `group`, the records up to the end of the latest chunk that could not be parsed and
    /// have no gap yet.
    unparsed: VecDeque<u64>,
    /// The place and the problem of each record that has been skipped.
    pub(crate) malformed: Vec<String>,
}

impl SplitReader {
    pub fn open(dataset: Arc<dyn Dataset>, encoder: &Arc<Encoder>, split: Split) -> Result<Self> {
        let limit = encoder.schema().max_malformed;
        let skips =
            limit.is_some_and(|share| share > 0.0 || dataset.estimated_rows() >= Some(RECORDS_MIN));
        let split = Arc::new(split);
        let source = Records::open(&dataset, encoder, split.clone(), limit > Some(0.0))?;
        let encoder = encoder.clone();
        Ok(Self {
            current: split.clone(),
            split,
            records: 0,
            excluded: 0,
            dataset,
            encoder,
            source,
            max_malformed: limit.unwrap_or(0.0),
            skips,
            unparsed: VecDeque::new(),
            malformed: Vec::new(),
        })
    }

    /// Returns the next chunk, or `None` after the last.
    pub fn read(&mut self) -> Result<Option<Chunk>> {
        let mut chunk = None;
        self.unparsed.clear();
        let run = self.source.read();
        if let Some(run) = run.map_err(|error| self.with_advice(error))? {
            self.current = run.split;
            chunk = run.chunk;
            self.records += chunk.as_ref().map_or(0, |chunk| chunk.rows.len() as u64);
            for (row, reason) in run.unparsed {
                self.records += 1;
                self.skip(row, &reason)?;
                self.unparsed.extend(self.encoder.has_lists().then_some(row));
            }
        }
        if chunk.is_none() && !self.unparsed.is_empty() {
            // Only `append` can leave their gaps.
            let batch = RecordBatch::new_empty(Arc::new(arrow_schema::Schema::empty()));
            chunk = Some(Chunk::new(batch, 0));
        }
        if chunk.is_none() && self.is_suspect() {
            return Err(self.first_error());
        }
        Ok(chunk)
    }

    /// Returns true if the split would have too many malformed records if it ended here.
    pub(crate) fn is_suspect(&self) -> bool {
        let allowed = ((self.records - self.excluded) as f64 * self.max_malformed) as u64;
        // A split of long lines has few records.
        let allowed = allowed.max((self.records as f64 * self.max_malformed >= 0.5).into());
        self.malformed.len() as u64 > allowed
    }

    /// Encodes rows of the latest chunk.
    pub fn encode(&mut self, chunk: &Chunk) -> Result<Encoded> {
        let mut encoded = Encoded::empty(self.encoder.schema());
        self.append(&mut encoded, chunk).map(|()| encoded)
    }

    pub(crate) fn append(&mut self, out: &mut Encoded, chunk: &Chunk) -> Result<()> {
        if self.unparsed.is_empty() {
            return self.append_rows(out, chunk);
        }
        let last = chunk.rows.last().copied().unwrap_or(u64::MAX);
        let mut start = 0;
        while let Some(unparsed) = self.unparsed.front().copied().filter(|&row| row < last) {
            let end = chunk.rows.partition_point(|&row| row < unparsed);
            if start < end {
                self.append_rows(out, &chunk.slice(start, end - start))?;
            }
            out.push_list_gap(None);
            self.unparsed.pop_front();
            start = end;
        }
        if start < chunk.rows.len() {
            self.append_rows(out, &chunk.slice(start, chunk.rows.len() - start))?;
        }
        Ok(())
    }

    fn append_rows(&mut self, out: &mut Encoded, chunk: &Chunk) -> Result<()> {
        let slots_before = out.slots();
        match self.encoder.append(out, &self.current, chunk) {
            Err(Error::Value { .. }) if self.skips => {
                out.discard_unfinished(self.encoder.schema());
                self.append_valid(out, chunk)?;
            }
            result => result.map_err(|error| locate(&self.current, error))?,
        }
        self.excluded += (slots_before + chunk.rows.len() - out.slots()) as u64;
        Ok(())
    }

    /// Appends the valid rows of `chunk`, and leaves a gap for each of the others.
    fn append_valid(&mut self, out: &mut Encoded, chunk: &Chunk) -> Result<()> {
        let encoder = self.encoder.clone();
        let split = self.current.clone();
        for (part, encoded) in encoder.encode_parts(&split, chunk.clone()) {
            match encoded {
                Ok(encoded) => out.extend(&encoded, 0..encoded.rows()),
                Err(error) => {
                    let reason =
                        reason_to_skip(&part, error).map_err(|error| locate(&split, error))?;
                    if encoder.has_lists() {
                        let ids = encoder.list_ids(&split, &part);
                        out.push_list_gap(ids.first().and_then(|(_, id)| *id));
                    } else {
                        out.gaps.push(out.slots());
                    }
                    part.rows.iter().try_for_each(|&row| self.skip(row, &reason))?;
                }
            }
        }
        Ok(())
    }

    fn skip(&mut self, row: u64, reason: &str) -> Result<()> {
        let scope = self.current.scope_of_rows();
        let list = if self.encoder.has_lists() { LIST_SKIPPED } else { "" };
        self.malformed.push(format!("{scope}, row {row}: {reason}{list}"));
        let is_burst_over = self.max_malformed == 0.0 || self.malformed.len() as u64 > BURST_MAX;
        if is_burst_over && self.is_suspect() {
            return Err(self.first_error());
        }
        Ok(())
    }

    /// Reads the split again without skipping, which gives the row's number in the file.
    fn first_error(&self) -> Error {
        let read = || -> Result<()> {
            let mut records =
                Records::open(&self.dataset, &self.encoder, self.split.clone(), false)?;
            while let Some(Run { split, chunk: Some(chunk), .. }) = records.read()? {
                encode_from_file(&self.encoder, &split, &chunk)?;
            }
            Ok(())
        };
        // Empty rows are malformed only for a reader that skips records.
        let Err(mut error) = read() else {
            let first = self.malformed.first().map_or("", String::as_str);
            return Error::file(
                &self.split.file,
                format!("too many records are malformed: {first}"),
            );
        };
        if let Error::Row { reason, .. } | Error::Value { reason, .. } = &mut error
            && self.max_malformed > 0.0
        {
            *reason += &format!(
                ". Over {}% of the nearby records are malformed, which is too many to skip",
                (100.0 * self.max_malformed) as f32
            );
        }
        self.with_advice(error)
    }

    /// Says that a malformed record could be skipped, if none may be so far.
    fn with_advice(&self, mut error: Error) -> Error {
        if let Error::Row { reason, .. } | Error::Value { reason, .. } = &mut error
            && self.skips
            && self.max_malformed == 0.0
        {
            *reason += &format!(
                ". Correct the data, or set {} to the share of such records that may be skipped",
                Setting::Named("max_malformed")
            );
        }
        error
    }
}
