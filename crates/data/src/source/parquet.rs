//! Streaming Parquet reader. Reads row groups of any size in small chunks, and only the columns in
//! use.

mod pages;

use std::collections::VecDeque;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use arrow_array::{ArrayRef, BooleanArray, NullArray, RecordBatch};
use arrow_schema::{ArrowError, DataType, Field, Fields, Schema as ArrowSchema, TimeUnit};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use downpour_features::encode::column::{INT128, UINT128};
use downpour_features::{Chunk, Error, Part, Result, Split};
use parking_lot::Mutex;
use parquet::arrow::arrow_reader::{
    ArrowReaderMetadata, ArrowReaderOptions, ParquetRecordBatchReader, RowSelection,
};
use parquet::arrow::{
    ARROW_SCHEMA_META_KEY, ProjectionMask, parquet_to_arrow_field_levels, parquet_to_arrow_schema,
};
use parquet::basic::{Compression, LogicalType, Type as PhysicalType};
use parquet::file::metadata::{PageIndexPolicy, ParquetMetaDataReader};

use self::pages::{Dictionaries, Groups, Headers, Source};
use crate::source::bucket::CACHE_BYTES;
use crate::source::discover::Found;
use crate::source::files::column_index;
use crate::source::nested::{self, Flat};
use crate::source::split::{self, batch};
use crate::source::storage::Handle;
use crate::{BatchReader, CHUNK_ROWS_MAX};

/// The metadata at the end of a file.
pub(crate) struct Footer {
    metadata: ArrowReaderMetadata,
    /// Whether its schema is a [refined](refined_schema) one.
    is_refined: bool,
    pub(crate) columns: Vec<Flat>,
    /// Number of rows in each row group.
    pub(crate) groups: Vec<u64>,
    headers: Headers,
}

impl Footer {
    /// Reads the footer. The embedded Arrow schema is mostly ignored: plain types are sufficient,
    /// and pandas categoricals are then read as strings.
    pub(crate) fn read(file: &str, handle: &Handle) -> Result<Self> {
        let source = Source { handle: handle.clone(), headers: Headers::default() };
        let load = || {
            // The offset index lets a split jump to its first page.
            let reader =
                ParquetMetaDataReader::new().with_offset_index_policy(PageIndexPolicy::Optional);
            let parsed = reader.parse_and_finish(&source);
            let stored = Arc::new(
                parsed.or_else(|_| ParquetMetaDataReader::new().parse_and_finish(&source))?,
            );
            let options = ArrowReaderOptions::new().with_skip_arrow_metadata(true);
            let plain = ArrowReaderMetadata::try_new(stored.clone(), options.clone())?;
            match refined_schema(&plain) {
                Some(schema) => {
                    let options = options.with_schema(schema.into());
                    ArrowReaderMetadata::try_new(stored, options).map(|refined| (refined, true))
                }
                None => Ok((plain, false)),
            }
        };
        let (metadata, is_refined) = load().map_err(|error| unreadable(file, error))?;
        let groups =
            metadata.metadata().row_groups().iter().map(|group| u64::try_from(group.num_rows()));
        let groups = groups.collect::<std::result::Result<_, _>>();
        let groups = groups.map_err(|_| unreadable(file, "a negative number of rows"))?;
        Ok(Self {
            columns: nested::flatten(metadata.schema().fields()),
            metadata,
            is_refined,
            groups,
            headers: source.headers,
        })
    }

    /// Returns the columns with the types of the embedded Arrow schema, such as time zones and
    /// dictionaries, or with the plain types if it is absent or has 128-bit integers.
    pub(crate) fn declared_fields(&self) -> Fields {
        let is_known =
            |declared: &Option<Declared>| !matches!(declared, Some(Declared::Integer128 { .. }));
        let types = declared_types(&self.metadata).filter(|types| types.iter().all(is_known));
        let pairs = self.metadata.metadata().file_metadata().key_value_metadata();
        let plain = self.metadata.schema().fields();
        let hinted = || parquet_to_arrow_schema(self.metadata.parquet_schema(), pairs).ok();
        let Some((types, hinted)) = types.and_then(|types| Some((types, hinted()?))) else {
            return plain.clone();
        };
        let mut stored = Vec::new();
        for field in plain {
            nested::map_leaves(field, &mut |leaf| {
                stored.push(leaf.data_type().clone());
                leaf
            });
        }
        let mut leaves = stored.into_iter().zip(types);
        let mut restore = |field: Field| match (leaves.next(), field.data_type().clone()) {
            (Some((stored, declared)), hinted) => {
                field.with_data_type(restored(stored, hinted, declared))
            }
            _ => field,
        };
        hinted.fields().iter().map(|field| nested::map_leaves(field, &mut restore)).collect()
    }
}

/// Returns the type of a column as pyarrow reads it, given the one that Arrow's reader proposes.
fn restored(stored: DataType, hinted: DataType, declared: Option<Declared>) -> DataType {
    use DataType::{Binary, Date32, Dictionary, Timestamp, Utf8};
    match (&stored, hinted, declared) {
        // Parquet has no timestamps in seconds, and its dates are in days.
        (Timestamp(unit, _), Timestamp(hint, zone), declared) => {
            let zone = if let Some(Declared::Zone(zone)) = declared { Some(zone) } else { zone };
            Timestamp(if hint == TimeUnit::Second { *unit } else { hint }, zone)
        }
        (Date32, ..) => stored,
        (Utf8 | Binary, hinted, _) => hinted,
        (_, Dictionary(_, values), declared) => restored(stored, *values, declared),
        (_, hinted, _) => hinted,
    }
}

/// Returns a schema with the types that the plain one gets wrong, if the file has any.
fn refined_schema(plain: &ArrowReaderMetadata) -> Option<ArrowSchema> {
    let mut leaves = plain.parquet_schema().columns().iter();
    let declared = declared_types(plain).filter(|types| types.len() == leaves.len());
    let mut declared = declared.unwrap_or_default().into_iter();
    let named = |field: Field, extension: &str| {
        let mut metadata = field.metadata().clone();
        metadata.insert("ARROW:extension:name".to_owned(), extension.to_owned());
        field.with_metadata(metadata)
    };
    let mut refine = |field: Field| match (leaves.next(), declared.next().flatten()) {
        // Nanoseconds, the default, overflow outside the years 1677 to 2262.
        (Some(leaf), _) if leaf.physical_type() == PhysicalType::INT96 => {
            field.with_data_type(DataType::Timestamp(TimeUnit::Microsecond, None))
        }
        (Some(leaf), _) if leaf.logical_type_ref() == Some(&LogicalType::Uuid) => {
            named(field, "arrow.uuid")
        }
        (_, Some(Declared::Integer128 { signed })) => {
            named(field, if signed { INT128 } else { UINT128 })
        }
        (_, Some(Declared::Duration(unit))) if field.data_type() == &DataType::Int64 => {
            field.with_data_type(DataType::Duration(unit))
        }
        _ => field,
    };
    let fields = plain.schema().fields().iter().map(|field| nested::map_leaves(field, &mut refine));
    Some(ArrowSchema::new(Vec::from_iter(fields)))
        .filter(|schema| schema.fields() != plain.schema().fields())
}

/// A type that Parquet lacks, so that only the embedded Arrow schema states it.
enum Declared {
    /// Polars writes these as 16 bytes, least significant first.
    Integer128 {
        signed: bool,
    },
    Duration(TimeUnit),
    /// The time zone of a timestamp.
    Zone(Arc<str>),
}

/// Returns the declared type of each Parquet column. Arrow's own parser rejects 128-bit integers.
fn declared_types(file: &ArrowReaderMetadata) -> Option<Vec<Option<Declared>>> {
    fn visit(field: arrow_ipc::Field, types: &mut Vec<Option<Declared>>) {
        if let Some(children) = field.children().filter(|children| !children.is_empty()) {
            return children.iter().for_each(|child| visit(child, types));
        }
        let integer = field.type_as_int().filter(|integer| integer.bitWidth() == 128);
        let duration = field.type_as_duration().map(|duration| match duration.unit() {
            arrow_ipc::TimeUnit::SECOND => TimeUnit::Second,
            arrow_ipc::TimeUnit::MILLISECOND => TimeUnit::Millisecond,
            arrow_ipc::TimeUnit::MICROSECOND => TimeUnit::Microsecond,
            _ => TimeUnit::Nanosecond,
        });
        let integer = integer.map(|integer| Declared::Integer128 { signed: integer.is_signed() });
        let zone = field
            .type_as_timestamp()
            .and_then(|timestamp| timestamp.timezone())
            .filter(|zone| !zone.is_empty());
        let zone = zone.map(|zone| Declared::Zone(zone.into()));
        types.push(integer.or(zone).or_else(|| duration.map(Declared::Duration)));
    }
    let mut pairs = file.metadata().file_metadata().key_value_metadata()?.iter();
    let text = pairs.find(|pair| pair.key == ARROW_SCHEMA_META_KEY)?.value.as_ref()?;
    let bytes = BASE64_STANDARD.decode(text).ok()?;
    // A continuation marker and a length usually precede the message.
    let message = if bytes.starts_with(&[0xff; 4]) { bytes.get(8..)? } else { &bytes };
    let fields = arrow_ipc::root_as_message(message).ok()?.header_as_schema()?.fields()?;
    let mut types = Vec::new();
    fields.iter().for_each(|field| visit(field, &mut types));
    Some(types)
}

/// Returns one split per row group, splitting groups that have more than `rows_max` rows.
pub(crate) fn splits(file: &Found, groups: &[u64], rows_max: u64) -> Vec<Split> {
    let mut splits = Vec::new();
    let mut first = 0;
    for (group, &rows) in (0..).zip(groups) {
        splits.extend(divide(file, (group, first), 0..rows, rows_max));
        first += rows;
    }
    splits
}

/// Divides some `rows` of a group that starts at row `first` of its file.
pub(crate) fn divide(
    file: &Found,
    (group, first): (u32, u64),
    rows: Range<u64>,
    rows_max: u64,
) -> impl Iterator<Item = Split> {
    split::divide(rows.end - rows.start, rows_max).filter_map(move |piece| {
        let start = rows.start + piece.start;
        let end = rows.start + piece.end;
        let live = end - start - within(&file.deleted, first + start..first + end).len() as u64;
        let part = Part::Rows { group, start, end };
        (live > 0).then(|| Split { file: file.object.path.clone(), part, rows: Some(live) })
    })
}

/// Returns the part of `sorted` that is in `range`.
fn within(sorted: &[u64], range: Range<u64>) -> &[u64] {
    let [start, end] =
        [range.start, range.end].map(|bound| sorted.partition_point(|value| *value < bound));
    &sorted[start..end]
}

/// The columns and rows that a split reads from a file.
pub(crate) struct Scan {
    footer: Arc<Footer>,
    /// Each column's name, and its source unless a Delta table added it after writing the file.
    columns: Vec<(String, Option<Flat>)>,
    /// The row group and the rows of it to read. `None` for the whole file.
    part: Option<(usize, Range<u64>)>,
    /// The rows to read, counted from the start of the file.
    rows: Range<u64>,
}

impl Scan {
    pub(crate) fn new(
        split: &Split,
        file: &Found,
        footer: Arc<Footer>,
        wanted: &[&str],
    ) -> Result<Self> {
        let names = Vec::from_iter(footer.columns.iter().map(|column| column.name.as_str()));
        let whole = |name: &str| nested::find(footer.metadata.schema().fields(), name);
        let source = |name: &str| match &file.table {
            Some(table) if table.columns.iter().all(|column| column.name != name) => {
                Ok(whole(name))
            }
            Some(table) => Ok(table.find(name, &footer.columns).cloned()),
            None => match column_index(name, &names, &split.file) {
                Ok(index) => Ok(Some(footer.columns[index].clone())),
                Err(error) => whole(name).filter(|_| !names.contains(&name)).map(Some).ok_or(error),
            },
        };
        let columns = wanted.iter().map(|&name| Ok((name.into(), source(name)?)));
        let columns = columns.collect::<Result<_>>()?;
        let (part, rows) = match split.part {
            Part::Whole => (None, 0..footer.groups.iter().sum()),
            Part::Rows { group, start, end }
                if footer
                    .groups
                    .get(group as usize)
                    .is_some_and(|&limit| start <= end && end <= limit) =>
            {
                let first: u64 = footer.groups[..group as usize].iter().sum();
                (Some((group as usize, start..end)), first + start..first + end)
            }
            _ => return Err(split::nonexistent(split)),
        };
        Ok(Self { footer, columns, part, rows })
    }

    fn leaves(&self) -> impl Iterator<Item = usize> {
        self.columns
            .iter()
            .filter_map(|column| column.1.as_ref())
            .flat_map(|source| source.leaves.clone())
    }

    /// Returns the bytes that the wanted columns have in the split's whole row group.
    pub(crate) fn group_bytes(&self) -> Vec<Range<u64>> {
        let group = self.part.as_ref().map_or(0, |(group, _)| *group);
        coalesce(self.pages(group, 0..u64::MAX))
    }

    /// Returns the bytes that a reader of some rows of a group visits.
    fn pages(&self, group: usize, rows: Range<u64>) -> Vec<Range<u64>> {
        let metadata = self.footer.metadata.metadata();
        let Some(chunks) = metadata.row_groups().get(group) else { return Vec::new() };
        let index = metadata.page_index_for_row_group(group);
        let mut ranges = Vec::new();
        for (leaf, chunk) in
            self.leaves().filter_map(|leaf| Some((leaf, chunks.columns().get(leaf)?)))
        {
            let start = chunk.dictionary_page_offset().unwrap_or_else(|| chunk.data_page_offset());
            let end = start.saturating_add(chunk.compressed_size());
            // Without an index, the reader visits every page before the split's.
            let pages = index.page_locations(leaf).map_or(&[][..], Vec::as_slice);
            let after = |row| pages.partition_point(|page| page.first_row_index as u64 <= row);
            let offset = |page: usize| pages.get(page).map_or(end, |page| page.offset);
            ranges.push(start..offset(0));
            ranges.push(offset(after(rows.start).saturating_sub(1))..offset(after(rows.end)));
        }
        let ranges = ranges.into_iter().map(|range| range.start as u64..range.end as u64);
        ranges.filter(|range| !range.is_empty()).collect()
    }

    /// Starts to download the pages that the split needs.
    pub(crate) fn prefetch(&self, handle: &Handle) {
        let (group, rows) = self.part.clone().unwrap_or((0, 0..u64::MAX));
        let mut ranges = self.pages(group, rows);
        let total = ranges.iter().map(|range| range.end - range.start).fold(0, u64::saturating_add);
        // More would evict the blocks of the split that is being read.
        if total > CACHE_BYTES / 2 {
            let limit = CACHE_BYTES / 2 / self.leaves().count().max(1) as u64;
            for range in &mut ranges {
                range.end = range.end.min(range.start.saturating_add(limit));
            }
        }
        coalesce(ranges).into_iter().for_each(|range| handle.prefetch(range));
    }

    pub(crate) fn open(
        self,
        file: &Found,
        handle: Handle,
        order: Arc<ReadOrder>,
    ) -> Result<BatchReader> {
        if matches!(handle, Handle::Remote(_)) {
            self.prefetch(&handle);
        }
        let path = file.object.path.clone();
        let mut rows = self.rows.clone();
        let leaves = Vec::from_iter(self.leaves());
        let mut decoder = Some(self.continue_or_start(&path, handle.clone(), &order)?);
        let deleted = within(&file.deleted, rows.clone()).to_vec();
        Ok(split::reader(move || {
            while let Some(decoder) = decoder.as_mut().filter(|_| !rows.is_empty()) {
                let corrupt = |error: ArrowError| corrupt(&path, rows.start + 1, &error);
                let stored = match decoder.next(rows.end - rows.start) {
                    // The fault may be in a later split, whose own rows the error must name.
                    Err(_) if !decoder.unread.is_empty() => {
                        *decoder =
                            self.decoder(&path, handle.clone(), [rows.clone()].into(), None)?;
                        decoder.unread.clear();
                        continue;
                    }
                    stored => stored.map_err(corrupt)?,
                };
                let (fields, arrays) = self.select(&stored).map_err(corrupt)?;
                let read = rows.start..rows.start + stored.num_rows() as u64;
                let all = batch(&path, ArrowSchema::new(fields).into(), arrays, stored.num_rows())?;
                let chunk =
                    without(Chunk::new(all, read.start + 1), within(&deleted, read.clone()));
                let chunk = chunk.map_err(corrupt)?;
                rows.start = read.end;
                if !chunk.rows.is_empty() {
                    return Ok(Some(chunk));
                }
            }
            let file = path.clone();
            let leaves = leaves.clone();
            let decoder = decoder.take().filter(|decoder| !decoder.unread.is_empty());
            *order.last.lock() = Some(SplitEnd { file, row: rows.end, leaves, decoder });
            Ok(None)
        }))
    }

    /// Returns the previous split's decoder if its next rows are this split's. Otherwise creates
    /// one that also covers the rows of the group that will probably be read next.
    fn continue_or_start(&self, path: &str, handle: Handle, order: &ReadOrder) -> Result<Decoder> {
        let is_same = |last: &mut SplitEnd| {
            last.file == path && self.leaves().eq(last.leaves.iter().copied())
        };
        let last = order.last.lock().take_if(is_same);
        let is_consecutive = last.as_ref().is_some_and(|last| last.row == self.rows.start);
        let continues = |decoder: &Decoder| {
            decoder
                .unread
                .front()
                .is_some_and(|next| next.start == self.rows.start && next.end >= self.rows.end)
        };
        let mut decoder = match last.and_then(|last| last.decoder).filter(continues) {
            Some(decoder) => decoder,
            None => {
                let unread = self.expected_rows(path, order, is_consecutive);
                self.decoder(path, handle, unread, order.dictionaries.clone())?
            }
        };
        let rest = decoder.unread.pop_front().map(|range| self.rows.end..range.end);
        if let Some(rest) = rest.filter(|rest| !rest.is_empty()) {
            decoder.unread.push_front(rest);
        }
        Ok(decoder)
    }

    /// Returns the split's rows and those that follow in `order`, as rows of the file.
    fn expected_rows(
        &self,
        path: &str,
        order: &ReadOrder,
        is_consecutive: bool,
    ) -> VecDeque<Range<u64>> {
        let mut ranges = VecDeque::from([self.rows.clone()]);
        let Some((own_group, own_rows)) = &self.part else { return ranges };
        let first = self.rows.start - own_rows.start;
        let group_rows = self.footer.groups[*own_group];
        if order.plan.is_empty() && is_consecutive {
            ranges[0].end = first + group_rows;
        }
        let mut read = own_rows.end;
        for split in order.plan.iter().filter(|split| split.file == path) {
            if let Part::Rows { group, start, end } = split.part
                && group as usize == *own_group
                && [read, start, end, group_rows].is_sorted()
            {
                ranges.push_back(first + start..first + end);
                read = end;
            }
        }
        ranges
    }

    /// Creates a decoder for some rows of the split's row group, given as rows of the file.
    fn decoder(
        &self,
        path: &str,
        handle: Handle,
        unread: VecDeque<Range<u64>>,
        dictionaries: Option<Arc<Dictionaries>>,
    ) -> Result<Decoder> {
        let metadata = &self.footer.metadata;
        let chunks =
            metadata.metadata().row_groups().first().map_or(&[][..], |group| group.columns());
        let mut used = self.leaves().filter_map(|leaf| chunks.get(leaf));
        if used.any(|chunk| chunk.compression() == Compression::LZO) {
            let reason = "the LZO codec cannot be read; write the file with another";
            return Err(Error::file(path, reason));
        }
        let groups = Groups {
            path: path.into(),
            source: Source { handle, headers: self.footer.headers.clone() }.into(),
            metadata: metadata.metadata().clone(),
            numbers: self.part.as_ref().map_or(0..self.footer.groups.len(), |&(at, _)| at..at + 1),
            dictionaries,
        };
        let selection = self.part.as_ref().map(|(group, rows)| {
            let in_group = |row| (row - self.rows.start + rows.start) as usize;
            let ranges = unread.iter().map(|range| in_group(range.start)..in_group(range.end));
            RowSelection::from_consecutive_ranges(ranges, self.footer.groups[*group] as usize)
        });
        let build = || {
            let columns = ProjectionMask::leaves(metadata.parquet_schema(), self.leaves());
            let types = self.footer.is_refined.then(|| metadata.schema().fields());
            let levels = parquet_to_arrow_field_levels(metadata.parquet_schema(), columns, types)?;
            let rows = CHUNK_ROWS_MAX;
            ParquetRecordBatchReader::try_new_with_row_groups(&levels, &groups, rows, selection)
        };
        let batches = build().map_err(|error| unreadable(path, error))?;
        Ok(Decoder { batches, rest: None, unread })
    }

    /// Returns the wanted columns of a batch that has the file's own names and nesting.
    fn select(
        &self,
        stored: &RecordBatch,
    ) -> std::result::Result<(Vec<Field>, Vec<ArrayRef>), ArrowError> {
        let column = |(name, source): &(String, Option<Flat>)| {
            let Some((top, path)) = source.as_ref().and_then(|source| source.path.split_first())
            else {
                let nulls: ArrayRef = Arc::new(NullArray::new(stored.num_rows()));
                return Ok((Field::new(name, DataType::Null, true), nulls));
            };
            let index = stored.schema_ref().index_of(top.name())?;
            let (field, array) =
                nested::extract(stored.schema_ref().field(index), stored.column(index), path)?;
            Ok((field.with_name(name), array))
        };
        self.columns.iter().map(column).collect()
    }
}

fn coalesce(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.sort_by_key(|range| range.start);
    ranges.dedup_by(|next, last| {
        (next.start <= last.end).then(|| last.end = last.end.max(next.end)).is_some()
    });
    ranges
}

/// What is known of the order of reading. With it, a split continues the decoder of an earlier one
/// in its row group, instead of decoding the same dictionaries again.
#[derive(Default)]
pub(crate) struct ReadOrder {
    /// The splits that will be read. Without any, two consecutive splits announce the others.
    plan: Vec<Split>,
    last: Mutex<Option<SplitEnd>>,
    dictionaries: Option<Arc<Dictionaries>>,
}

impl ReadOrder {
    /// Returns the order of `splits`, which are a part of this one's plan if it has any.
    pub(crate) fn planned(&self, splits: &[Split]) -> Self {
        let dictionaries = self.dictionaries.clone().or_else(|| Dictionaries::for_plan(splits));
        Self { plan: splits.into(), last: Mutex::default(), dictionaries }
    }
}

struct SplitEnd {
    file: String,
    row: u64,
    leaves: Vec<usize>,
    /// `None` if the decoder ended with the split.
    decoder: Option<Decoder>,
}

struct Decoder {
    batches: ParquetRecordBatchReader,
    /// Decoded rows that belong to the next split.
    rest: Option<RecordBatch>,
    /// The rows that no split has claimed yet, counted from the start of the file.
    unread: VecDeque<Range<u64>>,
}

impl Decoder {
    fn next(&mut self, rows_max: u64) -> std::result::Result<RecordBatch, ArrowError> {
        let fail = |problem: &str| Err(ArrowError::ParseError(problem.into()));
        // parquet 60 panics on some damaged pages, such as one with an overlong varint.
        let decode = || {
            let decoded = catch_unwind(AssertUnwindSafe(|| self.batches.next()));
            decoded.unwrap_or_else(|_| Some(fail("a page cannot be decoded")))
        };
        let batch = self.rest.take().map(Ok).or_else(decode);
        let batch = batch.unwrap_or_else(|| fail("the file has fewer rows than it states"))?;
        let count = batch.num_rows().min(rows_max as usize);
        if count == batch.num_rows() {
            return Ok(batch);
        }
        self.rest = Some(batch.slice(count, batch.num_rows() - count));
        Ok(batch.slice(0, count))
    }
}

/// Removes the rows with the given indices in the file, counted from 0.
fn without(chunk: Chunk, deleted: &[u64]) -> std::result::Result<Chunk, ArrowError> {
    if deleted.is_empty() {
        return Ok(chunk);
    }
    let is_live = |row: &u64| deleted.binary_search(&(row - 1)).is_err();
    let mask = BooleanArray::from(Vec::from_iter(chunk.rows.iter().map(is_live)));
    let batch = arrow_select::filter::filter_record_batch(&chunk.batch, &mask)?;
    Ok(Chunk { batch, rows: chunk.rows.iter().copied().filter(is_live).collect() })
}

fn unreadable(file: &str, error: impl std::fmt::Display) -> Error {
    let fix = "check that it was written and copied completely";
    Error::file(file, format!("not a valid Parquet file ({error}); {fix}"))
}

fn corrupt(file: &str, row: u64, error: &ArrowError) -> Error {
    // DuckDB 2.0.1 does not wrap the deltas of 32-bit integers, which parquet 60 then refuses.
    let fix = match error.to_string() {
        cause if cause.contains("min_delta") || cause.contains("delta bit width") => {
            "if DuckDB wrote the file with `parquet_version v2`, write it again without that option"
        }
        _ => "check that the file was written and copied completely",
    };
    Error::file(file, format!("corrupt data near row {row} ({error}); {fix}"))
}
