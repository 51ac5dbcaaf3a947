//! Streaming reader of the files that have no schema: JSON Lines and TFRecord.

use std::collections::VecDeque;

use downpour_features::{Chunk, Error, Format, Result, Split};

use crate::source::lines::Lines;
use crate::source::record::{Decoded, Outline, Projection, Record, Value};
use crate::source::{json, split, text, tfrecord};
use crate::{BatchReader, CHUNK_BYTES_MAX, CHUNK_ROWS_MAX, row_in_file};

pub(crate) struct RecordFile {
    pub(crate) split: Split,
    pub(crate) format: Format,
    pub(crate) lines: Lines,
}

impl RecordFile {
    /// Returns the number and the fields of the records that start in the first `bytes`.
    pub(crate) fn sample(&mut self, bytes: u64) -> Result<(u64, Outline)> {
        let mut rows = 0;
        let mut outline = Outline::default();
        while self.lines.position < bytes
            && let Some((row, stored)) = self.next()?
        {
            if let Some(record) = self.parse(row, &stored)? {
                outline.add(&record);
                rows += 1;
            }
        }
        Ok((rows, outline))
    }

    /// Reads the remaining records. `lists` names the columns that are known to hold lists.
    pub(crate) fn read(mut self, projection: Projection, lists: &[String]) -> BatchReader {
        let mut lists = lists.iter().map(|name| name.as_bytes().to_vec()).collect();
        let mut batches = VecDeque::new();
        split::reader(move || {
            while batches.is_empty()
                && let Some(decoded) = self.decode(&projection, &mut lists)?
            {
                batches = decoded.batches.into();
            }
            let Some((batch, rows)) = batches.pop_front() else { return Ok(None) };
            Ok(Some(Chunk { batch, rows: rows.into_iter().map(|row| row as u64).collect() }))
        })
    }

    fn decode(
        &mut self,
        projection: &Projection,
        lists: &mut foldhash::HashSet<Vec<u8>>,
    ) -> Result<Option<Decoded>> {
        let end = self.lines.position + CHUNK_BYTES_MAX as u64;
        let mut stored = Vec::new();
        while stored.len() < CHUNK_ROWS_MAX
            && self.lines.position < end
            && let Some(record) = self.next()?
        {
            stored.push(record);
        }
        let mut records = Vec::new();
        for (row, bytes) in &stored {
            let Some(mut record) = self.parse(*row, bytes)? else { continue };
            if self.format == Format::Tfrecord {
                restore_lists(&mut record, lists);
            }
            records.push((*row, record));
        }
        let mut decoded = Decoded::default();
        projection.convert(&self.split.file, records, &mut decoded)?;
        for (row, reason) in decoded.malformed.drain(..) {
            self.reject(row, reason)?;
        }
        Ok((!stored.is_empty()).then_some(decoded))
    }

    /// Returns the row number and the bytes of the next record.
    fn next(&mut self) -> Result<Option<(usize, Vec<u8>)>> {
        loop {
            let row = self.lines.number as usize + 1;
            let record = match self.format {
                Format::Tfrecord => tfrecord::next(&mut self.lines)?,
                _ => match self.lines.next()? {
                    Some(line) if line.trim_ascii().is_empty() => continue,
                    line => line,
                },
            };
            return Ok(record.map(|bytes| (row, bytes.into())));
        }
    }

    fn parse<'a>(&self, row: usize, bytes: &'a [u8]) -> Result<Option<Record<'a>>> {
        let record = match self.format {
            Format::Tfrecord => tfrecord::parse(bytes),
            _ => json::parse(bytes).map_err(|reason| match std::str::from_utf8(bytes) {
                Ok(_) if !bytes.contains(&0) => reason + "; write one object per line",
                _ => text::not_utf8("the line"),
            }),
        };
        record.map(Some).or_else(|reason| self.reject(row, reason).map(|()| None))
    }

    /// Records a malformed row if it may be skipped. Otherwise fails.
    fn reject(&self, row: usize, reason: String) -> Result<()> {
        let Some(rejects) = &self.lines.rejects else {
            let row = row_in_file(&self.split, row as u64);
            return Err(Error::Row { file: self.split.file.clone(), row, reason });
        };
        rejects.lock().push((row as u64, reason));
        Ok(())
    }
}

/// Turns the single values of `lists` into lists, which an example stores in the same way. The keys
/// are the same either way, but each change between the two would start a new batch.
fn restore_lists(record: &mut Record, lists: &mut foldhash::HashSet<Vec<u8>>) {
    for (name, value) in record {
        match (&value, lists.contains(&**name)) {
            (Value::List(_), false) => _ = lists.insert(name.to_vec()),
            (Value::List(_) | Value::Null, _) | (_, false) => {}
            _ => *value = Value::List(vec![value.clone()]),
        }
    }
}
