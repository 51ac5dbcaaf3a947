//! The tasks of folders and tables: a large file becomes several, and small files share one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_features::{Encoder, Error, Result, Schema, Split};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::blocks::{self, RecordReader, Records, SAMPLE_RECORDS};
use super::{Blocks, Cut, CutLimits, lost, to_text};
use crate::Files;
use crate::lists::ListReader;
use crate::source::discover::Found;
use crate::source::lines::Rejects;
use crate::source::storage::Storage;
use crate::{CHUNK_ROWS_MAX, Dataset as _};

const DEFINITION_BYTES_MAX: usize = 2048;
/// A cut that has a task examines no more files after this time.
const CUT_TIME: Duration = Duration::from_secs(2);
/// The most files that a sample reads.
pub(super) const SAMPLE_FILES: usize = 16;

/// Consecutive splits of a file. The definition of a task is a list of pieces.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Piece {
    /// The stream's name for the file, which is the same on every machine.
    pub(super) file: String,
    /// The fingerprint of the file and its splits.
    hash: u32,
    /// The number of rows for which the splits were made.
    rows: u64,
    start: usize,
    end: usize,
}

/// An examined file. `files` is `None` if its format is unknown.
struct Divided {
    files: Option<Files>,
    splits: Vec<Split>,
    rows: u64,
    hash: u32,
}

/// Divides and reads the files of one stream.
pub(super) struct FileReader {
    pub(super) storage: Storage,
    schema: Schema,
    /// The last file that had several tasks, because dividing it may take a scan.
    last: Mutex<Option<(String, Arc<Divided>)>>,
}

impl FileReader {
    pub(super) fn new(storage: Storage, schema: &Schema) -> Self {
        Self { storage, schema: schema.clone(), last: Mutex::default() }
    }

    fn divide(&self, found: &Found, schema: &Schema, split_rows: u64) -> Result<Arc<Divided>> {
        // An outage may have cut the examination short.
        let outage = self.storage.buckets.last_outage();
        let options = (split_rows, schema.columns(), &schema.spec().file, outage);
        let key = format!("{:?} {} {options:?}", found.object, found.deleted.len());
        if let Some((_, divided)) = self.last.lock().as_ref().filter(|last| last.0 == key) {
            return Ok(divided.clone());
        }
        let files = Files::of_found(&self.storage, std::slice::from_ref(found), schema, None)?;
        let mut divided = Divided { files, splits: Vec::new(), rows: 0, hash: 0 };
        if let Some(files) = &mut divided.files {
            divided.rows = files.summary().rows;
            let split_bytes = found.object.size.div_ceil(divided.rows.div_ceil(split_rows).max(1));
            *files = files.clone().split_size(split_rows, split_bytes);
            divided.splits = match files.splits() {
                Err(Error::NoData { .. }) => Vec::new(),
                splits => splits?,
            };
            divided.hash = files.fingerprint()? as u32 ^ divided.splits.len() as u32;
        }
        let divided = Arc::new(divided);
        if divided.rows > split_rows {
            *self.last.lock() = Some((key, divided.clone()));
        }
        Ok(divided)
    }

    /// Divides a file as it was divided for `piece`.
    fn divide_again(&self, found: &Found, schema: &Schema, piece: &Piece) -> Result<Arc<Divided>> {
        let divided = self.divide(found, schema, piece.rows.max(1))?;
        if divided.hash != piece.hash || divided.splits.get(piece.start..piece.end).is_none() {
            let cause = "the file changed while it was being trained; put its earlier content back";
            return Err(lost(&found.object.path, cause));
        }
        Ok(divided)
    }

    /// Reads pieces, each of which comes with its file and the time at which that was written.
    pub(super) fn read(
        &self,
        pieces: Vec<(Piece, Found, u64)>,
        schema: &Schema,
        block_rows: usize,
    ) -> Result<Blocks> {
        let mut splits = Vec::new();
        for (piece, found, written_ms) in pieces {
            let divided = self.divide_again(&found, schema, &piece)?;
            splits.extend((piece.start..piece.end).map(|at| (divided.clone(), at, written_ms)));
        }
        Ok(blocks::blocks(read_splits(splits, schema), schema, block_rows))
    }

    /// Returns the estimated number of rows of a file, and a reader of all of them.
    pub(super) fn scan(
        &self,
        found: &Found,
        limits: CutLimits,
        block_rows: usize,
    ) -> Result<(u64, Blocks)> {
        let divided = self.divide(found, &self.schema, limits.task_records.max(1))?;
        let splits = (0..divided.splits.len()).map(|at| (divided.clone(), at, 0));
        let records = read_splits(splits.collect(), &self.schema);
        Ok((divided.rows, blocks::blocks(records, &self.schema, block_rows)))
    }

    /// Returns valid rows from all over `files`.
    pub(super) fn sample(
        &self,
        path: &str,
        files: &[Found],
        schema: &Schema,
    ) -> Result<Option<Files>> {
        let mut sample = Vec::new();
        let mut fields = BTreeSet::new();
        for found in files {
            let divided = self.divide(found, schema, CHUNK_ROWS_MAX as u64)?;
            let chunks = (SAMPLE_RECORDS / CHUNK_ROWS_MAX).div_ceil(files.len());
            let splits = divided.splits.len();
            for at in (0..splits).step_by(splits.div_ceil(chunks).max(1)) {
                let mut read = divided.open(at, 0)?;
                for _ in 0..chunks.div_ceil(splits) {
                    sample.extend(read()?);
                }
            }
            if let Some(files) = &divided.files {
                fields.extend(files.present(&found.object.path)?);
            }
        }
        blocks::check_columns(path, &sample, schema, || Ok(fields))?;
        blocks::sample(path, sample, schema)
    }
}

/// Reads splits, each of which is given by its file, its index and the time of its writing.
fn read_splits(mut splits: Vec<(Arc<Divided>, usize, u64)>, schema: &Schema) -> RecordReader {
    let encoder = Arc::new(Encoder::for_stream(schema));
    splits.reverse();
    let mut open = None;
    Box::new(move || {
        while let Some((divided, at, written_ms)) = splits.last() {
            let mut read = match open.take() {
                Some(read) => read,
                None if encoder.has_lists() => divided.open_lists(*at, *written_ms, &encoder)?,
                None => divided.open(*at, *written_ms)?,
            };
            if let Some(records) = read()? {
                open = Some(read);
                return Ok(Some(records));
            }
            splits.pop();
        }
        Ok(None)
    })
}

impl Divided {
    /// Like [`Divided::open`], for whole lists. A list ends with its file at the latest.
    fn open_lists(
        &self,
        at: usize,
        written_ms: u64,
        encoder: &Arc<Encoder>,
    ) -> Result<RecordReader> {
        let Some(files) = &self.files else { return Ok(Box::new(|| Ok(None))) };
        let split = Arc::new(self.splits[at].clone());
        let mut reader = ListReader::open(Arc::new(files.clone()), encoder.clone(), split, true)?;
        Ok(Box::new(move || {
            let Some(run) = reader.read()? else { return Ok(None) };
            let source = run.split.scope_of_rows();
            let mut records = Records { source, written_ms, ..Records::default() };
            records.chunks.extend(run.chunk);
            run.unparsed.iter().for_each(|(row, reason)| records.reject(*row, reason));
            Ok(Some(records))
        }))
    }

    fn open(&self, at: usize, written_ms: u64) -> Result<RecordReader> {
        let Some(files) = &self.files else { return Ok(Box::new(|| Ok(None))) };
        let split = &self.splits[at];
        // Counting a row from the start of a text file would take a scan for each malformed row.
        let source = split.scope_of_rows();
        let rejects = Rejects::default();
        let mut chunks = files.read(split, Some(rejects.clone()))?;
        Ok(Box::new(move || {
            let mut records = Records { source: source.clone(), written_ms, ..Records::default() };
            records.chunks.extend(chunks.next().transpose()?);
            rejects.lock().drain(..).for_each(|(row, reason)| records.reject(row, &reason));
            let is_empty = records.chunks.is_empty() && records.malformed.is_empty();
            Ok((!is_empty).then_some(records))
        }))
    }
}

/// Fills the tasks of one cut with files.
pub(super) struct Packer<'a> {
    reader: &'a FileReader,
    pub(super) limits: CutLimits,
    started: Instant,
    tasks: Vec<Vec<Piece>>,
    /// The number of records in the last task.
    task_records: u64,
    cut: Cut,
    examined_rows: u64,
    examined_bytes: u64,
}

impl<'a> Packer<'a> {
    pub(super) fn new(reader: &'a FileReader, limits: CutLimits) -> Self {
        Self {
            reader,
            limits,
            started: Instant::now(),
            tasks: Vec::new(),
            task_records: 0,
            cut: Cut::default(),
            examined_rows: 0,
            examined_bytes: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Adds a file, or its `rest` if it was begun. Returns false if the cut is full before the
    /// file's end. `rest` is then what remains, or `None` if that is the whole file.
    pub(super) fn add(
        &mut self,
        name: &str,
        found: &Found,
        rest: &mut Option<Piece>,
    ) -> Result<bool> {
        let schema = &self.reader.schema;
        let target = self.limits.task_records.max(1);
        let (divided, rows, first) = match rest.take() {
            Some(rest) => (self.reader.divide_again(found, schema, &rest)?, rest.rows, rest.start),
            None => (self.reader.divide(found, schema, target)?, target, 0),
        };
        if divided.files.is_none() {
            tracing::warn!("not reading {}: its format is unknown", found.object.path);
        }
        self.examined_rows += divided.rows;
        self.examined_bytes += found.object.size;
        let count = divided.splits.len();
        let average = (divided.rows / count.max(1) as u64).max(1);
        let piece = |start, end| Piece { file: name.into(), hash: divided.hash, rows, start, end };
        let room = DEFINITION_BYTES_MAX.checked_sub(to_text(&vec![piece(count, count)]).len());
        let too_long = || Error::file(&found.object.path, "the path is too long; shorten it");
        let room = room.ok_or_else(too_long)?;
        let is_late = !self.is_empty() && self.started.elapsed() > CUT_TIME;
        for at in first..count {
            let records = divided.splits[at].rows.unwrap_or(average);
            let is_last_task = self.tasks.len() >= self.limits.tasks;
            let fits = self.task_records + records <= target && !is_late;
            match self.tasks.last_mut().filter(|_| fits) {
                Some(task) if at > first => {
                    task.last_mut().into_iter().for_each(|last| last.end += 1);
                }
                Some(task) if to_text(task).len() <= room => task.push(piece(at, at + 1)),
                _ if is_last_task || is_late => {
                    *rest = (at > 0).then(|| piece(at, count));
                    self.cut.backlog = average * (count - at) as u64;
                    return Ok(false);
                }
                _ => {
                    self.tasks.push(vec![piece(at, at + 1)]);
                    self.task_records = 0;
                }
            }
            self.task_records += records;
            self.cut.records += records;
        }
        Ok(true)
    }

    /// Returns the cut. `later_bytes` is the size of the waiting files that were not offered.
    pub(super) fn finish(self, cursor: String, later_bytes: u64) -> Cut {
        let density = self.examined_rows.max(1) as f64 / self.examined_bytes.max(1) as f64;
        let backlog = self.cut.backlog + (later_bytes as f64 * density).ceil() as u64;
        Cut { tasks: self.tasks.iter().map(to_text).collect(), cursor, backlog, ..self.cut }
    }
}
