//! Turns decoded records into blocks and samples, without those that the encoder rejects.

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow_array::RecordBatch;
use arrow_schema::DataType;
use downpour_features::encode::lists::ListId;
use downpour_features::encode::malformed::reason_to_skip;
use downpour_features::encode::notation::Notation;
use downpour_features::{Chunk, Encoded, Encoder, Error, Result, Schema, Split, did_you_mean};
use foldhash::HashMap;
use parquet::arrow::ArrowWriter;

use super::{Block, Blocks, Content, Record};
use crate::source::discover::Found;
use crate::source::nested;
use crate::source::storage::{Object, Storage};
use crate::{CHUNK_ROWS_MAX, Files};

/// The number of records that a sample should have.
pub(super) const SAMPLE_RECORDS: usize = 16 << 10;

/// Decoded records of one file or partition.
#[derive(Default)]
pub(super) struct Records {
    /// The name of the file or partition.
    pub(super) source: String,
    /// True if the numbers of the rows are offsets in a partition.
    pub(super) are_messages: bool,
    pub(super) chunks: Vec<Chunk>,
    /// The number of each rejected row, and the reason.
    pub(super) malformed: Vec<(u64, String)>,
    pub(super) written_ms: u64,
    /// The number and the time of each row in ascending order, unless all have `written_ms`.
    pub(super) times: Vec<(u64, u64)>,
}

/// Returns the next records of a task, or `None` after the last.
pub(super) type RecordReader = Box<dyn FnMut() -> Result<Option<Records>> + Send>;

impl Records {
    pub(super) fn reject(&mut self, row: u64, reason: &str) {
        let unit = if self.are_messages { "offset" } else { "row" };
        self.malformed.push((row, format!("{}, {unit} {row}: {reason}", self.source)));
    }

    fn time_of(&self, row: u64) -> u64 {
        let found = self.times.binary_search_by_key(&row, |(number, _)| *number);
        found.map_or(self.written_ms, |at| self.times[at].1)
    }

    /// Passes each run of valid rows to `accept`, and rejects the other rows.
    fn encode(&mut self, encoder: &Encoder, accept: &mut dyn FnMut(Chunk, Encoded)) -> Result<()> {
        let split = Arc::new(Split::whole(&self.source));
        let chunks = std::mem::take(&mut self.chunks).into_iter();
        for (chunk, encoded) in chunks.flat_map(|chunk| encoder.encode_parts(&split, chunk)) {
            let skipped = match encoded {
                Ok(encoded) => {
                    accept(chunk, encoded);
                    continue;
                }
                Err(error) => reason_to_skip(&chunk, error),
            };
            let reason = match skipped {
                // Any producer can write a message with other columns or types.
                Err(error) if self.are_messages => {
                    error.to_string().replacen(&format!("{}: ", self.source), "", 1)
                }
                reason => reason?,
            };
            chunk.rows.iter().for_each(|&row| self.reject(row, &reason));
        }
        Ok(())
    }
}

impl Block {
    /// Encodes and appends records of the task's `source`.
    fn append(&mut self, encoder: &Encoder, source: u32, mut records: Records) -> Result<()> {
        let split = Split::whole(&records.source);
        let lists = records.chunks.iter().flat_map(|chunk| encoder.list_ids(&split, chunk));
        let lists: HashMap<u64, ListId> = lists.collect();
        let mut contents = Vec::new();
        records.encode(encoder, &mut |chunk, rows| {
            let mut index = self.rows.rows();
            for (&row, is_kept) in chunk.rows.iter().zip(chunk.kept_in(&rows)) {
                contents.push((row, if is_kept { Content::Row(index) } else { Content::Excluded }));
                index += usize::from(is_kept);
            }
            self.rows.extend(&rows, 0..rows.rows());
        })?;
        let malformed = records.malformed.drain(..);
        contents.extend(malformed.map(|(row, problem)| (row, Content::Malformed(problem))));
        self.records.extend(contents.into_iter().map(|(row, content)| Record {
            place: (source, row),
            list: lists.get(&row).copied().flatten(),
            written_ms: records.time_of(row),
            content,
        }));
        Ok(())
    }

    /// Removes the first `count` records, or the whole lists among them, and returns them.
    fn take_first(&mut self, schema: &Schema, mut count: usize) -> Self {
        self.records.sort_by_key(|record| record.place);
        if schema.spec().group.is_some() {
            let ends = self.lists().into_iter().map(|list| list.end);
            count = ends.take_while(|&end| end <= count).last().unwrap_or(count);
        }
        let rest = self.records.split_off(count.min(self.records.len()));
        let rest = Self::gather(schema, &self.rows, rest);
        let all = std::mem::replace(self, rest);
        if self.records.is_empty() { all } else { Self::gather(schema, &all.rows, all.records) }
    }

    /// Returns a block of `records`, with only the rows of `source` that they name.
    #[must_use]
    pub fn gather(schema: &Schema, source: &Encoded, mut records: Vec<Record>) -> Self {
        let mut rows = Vec::new();
        for record in &mut records {
            if let Content::Row(row) = &mut record.content {
                rows.push(std::mem::replace(row, rows.len()));
            }
        }
        Self { rows: source.select(schema, &rows), records }
    }
}

/// Encodes the records of a task into blocks of `block_rows` records.
pub(super) fn blocks(reader: RecordReader, schema: &Schema, block_rows: usize) -> Blocks {
    let block_rows = block_rows.max(1);
    let encoder = Encoder::for_stream(schema);
    let mut reader = Some(reader);
    let mut pending = Block { rows: Encoded::empty(schema), records: Vec::new() };
    let mut source = 0;
    let mut source_name = String::new();
    let mut next = move || {
        // A reader may report a malformed row up to a chunk before the rows that precede it.
        while pending.records.len() < block_rows.saturating_add(CHUNK_ROWS_MAX)
            && let Some(mut read) = reader.take()
            && let Some(records) = read()?
        {
            source += u32::from(source_name != records.source);
            source_name.clone_from(&records.source);
            pending.append(&encoder, source, records)?;
            reader = Some(read);
        }
        let block = pending.take_first(encoder.schema(), block_rows);
        Ok(Some(block).filter(|block| !block.records.is_empty()))
    };
    let mut failed = false;
    Box::new(std::iter::from_fn(move || {
        let block = if failed { Ok(None) } else { next() };
        failed |= block.is_err();
        block.transpose()
    }))
}

/// Fails if no record of `sample` has one of the schema's columns, and another field has a similar
/// name. `fields` returns the names of all fields of those records.
pub(super) fn check_columns(
    path: &str,
    sample: &[Records],
    schema: &Schema,
    fields: impl FnOnce() -> Result<BTreeSet<String>>,
) -> Result<()> {
    let chunks = sample.iter().flat_map(|records| &records.chunks);
    let used = schema.columns();
    let mut absent = used.clone();
    absent.retain(|&name| {
        let mut columns = chunks.clone().filter_map(|chunk| chunk.batch.column_by_name(name));
        columns.all(|column| column.data_type().is_null())
            && schema.checks(&[name])
            && schema.text_columns().iter().all(|listed| listed != name)
    });
    let records: usize = chunks.map(|chunk| chunk.rows.len()).sum();
    if absent.is_empty() || records == 0 {
        return Ok(());
    }
    let is_within = |inner: &str, outer: &str| {
        inner.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    };
    let mut unused = Vec::from_iter(fields()?);
    absent.retain(|name| !unused.iter().any(|field| is_within(name, field)));
    unused
        .retain(|field| !used.iter().any(|name| is_within(field, name) || is_within(name, field)));
    for name in absent {
        // Any number of records may lack an optional field, as those of a night do.
        let Some(similar) = did_you_mean(name, &unused) else { continue };
        let reason = format!(
            "none of {records} recent records has this field; did you mean {similar:?}? If it was \
             renamed, give its [[column]] `aliases` in the schema. If it is only rare, list it in \
             `columns` under [file]"
        );
        return Err(Error::Column { file: path.into(), column: name.into(), reason });
    }
    Ok(())
}

/// Returns the valid records as Parquet files in memory, one for each set of columns and types.
pub(super) fn sample(path: &str, records: Vec<Records>, schema: &Schema) -> Result<Option<Files>> {
    /// Limit on malformed records without a valid one, which indicate a wrong schema.
    const MALFORMED_MAX: usize = 100;
    let encoder = Encoder::new(schema.clone());
    let mut groups: Vec<Vec<RecordBatch>> = Vec::new();
    let mut malformed = Vec::new();
    for mut records in records {
        records.encode(&encoder, &mut |Chunk { batch, .. }, _| {
            let batch = without_unions(batch);
            match groups.iter_mut().find(|group| group[0].schema() == batch.schema()) {
                Some(group) => group.push(batch),
                None if batch.num_rows() > 0 && batch.num_columns() > 0 => groups.push(vec![batch]),
                None => {}
            }
        })?;
        malformed.append(&mut records.malformed);
    }
    let warning = malformed.first().map(|(_, first)| {
        format!("{} of the latest records are malformed, such as {first}", malformed.len())
    });
    // A schema without columns is for inspection, which cannot wait for valid records.
    let is_hopeless = malformed.len() >= MALFORMED_MAX || schema.columns().is_empty();
    if let Some(warning) = warning.as_ref().filter(|_| groups.is_empty() && is_hopeless) {
        return Err(Error::file(path, format!("all {warning}")));
    }
    let mut found = Vec::new();
    let mut notations = std::collections::HashMap::new();
    for group in groups {
        let write = || {
            let mut writer = ArrowWriter::try_new(Vec::new(), group[0].schema(), None)?;
            group.iter().try_for_each(|batch| writer.write(batch))?;
            writer.into_inner()
        };
        let bytes = write().map_err(|error| Error::file(path, error))?;
        let name = format!("{path} (sample {})", found.len() + 1);
        let notation = group[0].schema_ref().fields().first().and_then(|field| Notation::of(field));
        notations.extend(notation.map(|notation| (name.clone(), notation)));
        found.push(Found::plain(Object::of_frame(&name, bytes.into()), Vec::new()));
    }
    let files = Files::of_found(&Storage::default(), &found, schema, warning)?;
    Ok(files.map(|files| files.with_notations(notations)))
}

/// Removes the columns with Avro unions of several types, which neither Parquet nor a schema takes.
fn without_unions(mut batch: RecordBatch) -> RecordBatch {
    for (index, field) in batch.schema().fields().iter().enumerate().rev() {
        let mut has_union = false;
        nested::map_leaves(field, &mut |leaf| {
            has_union |= matches!(leaf.data_type(), DataType::Union(..));
            leaf
        });
        if has_union {
            batch.remove_column(index);
        }
    }
    batch
}
