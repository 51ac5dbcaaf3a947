//! A Delta table as a stream: the files of one version, and then those that each commit adds.
//!
//! The Delta kernel reads the first version and each new schema or protocol. Other commits are read
//! directly, because the kernel would list the log for each of them.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use arrow_array::cast::AsArray as _;
use arrow_schema::DataType;
use delta_kernel::actions::deletion_vector::DeletionVectorDescriptor;
use downpour_core::setting::Setting;
use downpour_features::{Error, Result, Schema};
use downpour_store::BucketPath;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::pieces::{FileReader, Packer, Piece, SAMPLE_FILES};
use super::{BUCKET_POLL, Blocks, Cut, CutLimits, Start, Stream, StreamOptions};
use super::{from_text, lost, name_below, to_text};
use crate::source::delta::{LiveFile, Table};
use crate::source::discover::Found;
use crate::source::lines::Lines;
use crate::source::selector::Selector;
use crate::source::storage::{Entry, Object, file_name, join};
use crate::{Dataset as _, Files};

/// To pass more commits than this, the kernel is faster than reading each of them.
const STEPS_MAX: u64 = 64;

#[derive(Serialize, Deserialize)]
struct Cursor {
    table_id: String,
    /// The version that has the next file.
    version: u64,
    /// True if all files of that version are read, and false if only those of its commit.
    snapshot: bool,
    /// The index of the next file.
    file: usize,
    /// What remains of that file, if it was begun.
    rest: Option<Piece>,
}

/// The selected files of a snapshot or a commit, in an order that is the same on every machine.
struct Addition {
    table: Arc<Table>,
    files: Vec<LiveFile>,
    /// The commit's operation, if its files may contain earlier rows.
    rewrite: Option<String>,
    /// Whether the files are of the change data feed, of which only the inserts are read.
    is_feed: bool,
}

/// What is known of the log.
struct Log {
    table_id: String,
    latest: u64,
    checked: Instant,
    /// A commit and its file. While that is unchanged, the table has not been replaced, and no
    /// later commit has been cleaned up.
    anchor: (u64, Option<Object>),
    /// A version without its files, and the last version that is known to have the same schema.
    header: (Arc<Table>, u64),
    /// The most recent additions, by version and `Cursor::snapshot`.
    additions: Vec<((u64, bool), Arc<Addition>)>,
}

pub(super) struct DeltaStream {
    /// The canonical folder, followed by any condition.
    path: String,
    root: String,
    /// The version after which a new job begins.
    after: Option<u64>,
    options: StreamOptions,
    reader: FileReader,
    log: Mutex<Option<Log>>,
}

impl DeltaStream {
    pub(super) fn new(
        path: String,
        root: String,
        after: Option<u64>,
        options: &StreamOptions,
        reader: FileReader,
    ) -> Self {
        Self { path, root, after, options: options.clone(), reader, log: Mutex::default() }
    }

    fn find_commit(&self, version: u64) -> Result<Option<Object>> {
        let path = join(&self.root, &format!("_delta_log/{version:020}.json"));
        Ok(match self.reader.storage.find(&path)? {
            Some(Entry::File(object)) => Some(object),
            _ => None,
        })
    }

    fn open(&self, version: Option<u64>, with_files: bool) -> Result<Table> {
        Table::load(&self.root, version, with_files).or_else(|_| {
            // The kernel's error does not tell whether the store was unreachable.
            self.find_commit(0)?;
            Table::load(&self.root, version, with_files)
        })
    }

    /// Looks for new commits, unless a bucket was just asked and had `needed` commits.
    fn refresh<'a>(&self, known: &'a mut Option<Log>, needed: u64) -> Result<&'a mut Log> {
        let is_bucket = BucketPath::split(&self.root).is_some();
        if let Some(mut log) = known.take() {
            if is_bucket && log.checked.elapsed() < BUCKET_POLL && needed <= log.latest + 1 {
                return Ok(known.insert(log));
            }
            let anchor = self.find_commit(log.anchor.0)?;
            let is_same = anchor.is_some() && anchor == log.anchor.1;
            for _ in (0..STEPS_MAX).take_while(|_| is_same) {
                if self.find_commit(log.latest + 1)?.is_none() {
                    return Ok(known.insert(Log { checked: Instant::now(), ..log }));
                }
                log.latest += 1;
            }
        }
        let table = self.open(None, false)?;
        let latest = table.version;
        Ok(known.insert(Log {
            table_id: table.id.clone(),
            latest,
            checked: Instant::now(),
            anchor: (latest, self.find_commit(latest)?),
            header: (Arc::new(table), latest),
            additions: Vec::new(),
        }))
    }

    fn replaced(&self, version: u64) -> Error {
        let cause = format!(
            "the Delta table was replaced, so the commits from version {version} of the table that \
             the job has followed are missing"
        );
        lost(&self.root, &cause)
    }

    fn actions(&self, version: u64) -> Result<Vec<Value>> {
        let object = self.find_commit(version)?.ok_or_else(|| {
            let cause = format!(
                "version {version} was cleaned out of the Delta table's log before it was trained; \
                 increase delta.logRetentionDuration"
            );
            lost(&self.root, &cause)
        })?;
        let handle = self.reader.storage.open(&object)?;
        let mut lines = Lines::open(&object.path, &handle, None, 0..u64::MAX)?;
        let mut actions = Vec::new();
        while let Some(line) = lines.next()? {
            if !line.trim_ascii().is_empty() {
                actions.push(serde_json::from_slice(line).map_err(|_| self.damaged(version))?);
            }
        }
        Ok(actions)
    }

    fn damaged(&self, version: u64) -> Error {
        let fix = "check that the table was copied completely";
        Error::file(&self.root, format!("version {version} of the Delta log is damaged; {fix}"))
    }

    /// Returns the table, without files, with the schema that it has at `version`.
    fn header(&self, log: &mut Log, version: u64) -> Result<Arc<Table>> {
        let (table, through) = &mut log.header;
        let is_plain =
            |action: &Value| action["metaData"].is_null() && action["protocol"].is_null();
        while (*through + 1..*through + STEPS_MAX).contains(&version)
            && self.actions(*through + 1).is_ok_and(|actions| actions.iter().all(is_plain))
        {
            *through += 1;
        }
        if !(table.version..=*through).contains(&version) {
            log.header = (Arc::new(self.open(Some(version), false)?), version);
        }
        Ok(log.header.0.clone())
    }

    fn read_commit(&self, log: &mut Log, version: u64, selector: &Selector) -> Result<Addition> {
        let actions = self.actions(version)?;
        let table = self.header(log, version)?;
        let operation =
            actions.iter().find_map(|action| action["commitInfo"]["operation"].as_str());
        // A restore can bring back deleted files without removing any.
        let mut rewrites = operation == Some("RESTORE");
        let mut files = Vec::new();
        let changes_data = |file: &&Value| file.is_object() && file["dataChange"] != false;
        for action in &actions {
            if let Some(add) = action.get("add").filter(changes_data) {
                files.push(parse_file(&table, add).ok_or_else(|| self.damaged(version))?);
            }
            if let Some(remove) = action.get("remove").filter(changes_data) {
                // The partition of a removed file is optional, and may be of an earlier schema.
                let file = parse_file(&table, remove);
                let partitions = file.map(|file| file.partitions).unwrap_or_default();
                rewrites |= partitions.iter().any(|(_, value)| value.is_none())
                    || selector.evaluate(&partitions)? != Some(false);
            }
        }
        let mut feed =
            actions.iter().map(|action| &action["cdc"]).filter(|file| file.is_object()).peekable();
        // The feed of an overwrite lists the rows that it writes again as inserts.
        if rewrites
            && feed.peek().is_some()
            && matches!(operation, Some("MERGE" | "UPDATE" | "DELETE"))
        {
            let written_ms = files.iter().map(|file| file.written_ms).max().unwrap_or(0);
            files.clear();
            // The feed of an update or a deletion has no inserts.
            for action in feed.filter(|_| operation == Some("MERGE")) {
                let mut file = parse_file(&table, action).ok_or_else(|| self.damaged(version))?;
                file.written_ms = written_ms;
                files.push(file);
            }
            return Ok(Addition { table, files, rewrite: None, is_feed: true });
        }
        let rewrite = rewrites.then(|| operation.unwrap_or("unknown operation").into());
        Ok(Addition { table, files, rewrite, is_feed: false })
    }

    fn addition(&self, log: &mut Log, version: u64, snapshot: bool) -> Result<Arc<Addition>> {
        let key = (version, snapshot);
        if let Some((_, addition)) = log.additions.iter().find(|(known, _)| *known == key) {
            return Ok(addition.clone());
        }
        let selector = Selector::parse(&self.path)?;
        let mut addition = if snapshot {
            let mut table = self.open(Some(version), true)?;
            let mut files = std::mem::take(&mut table.files);
            files.sort_by_key(|file| file.written_ms);
            Addition { table: Arc::new(table), files, rewrite: None, is_feed: false }
        } else {
            self.read_commit(log, version, &selector)?
        };
        for file in std::mem::take(&mut addition.files) {
            if selector.selects(&file.object.path, &file.partitions)? {
                addition.files.push(file);
            }
        }
        let addition = Arc::new(addition);
        log.additions.insert(0, (key, addition.clone()));
        log.additions.truncate(STEPS_MAX as usize);
        Ok(addition)
    }

    fn found(&self, addition: &Addition, file: &LiveFile) -> Result<Found> {
        let table = &addition.table;
        if self.reader.storage.find(&file.object.path)?.is_none() {
            let cause = "this file of the Delta table was deleted before it was trained; let \
                         VACUUM keep files for longer";
            return Err(lost(&file.object.path, cause));
        }
        let deleted = table.deleted_rows(file).or_else(|_| {
            // The kernel's error does not tell whether the store was unreachable.
            self.find_commit(0)?;
            table.deleted_rows(file)
        })?;
        Ok(Found {
            table: Some(table.schema.clone()),
            deleted: if addition.is_feed { self.other_changes(&file.object)? } else { deleted },
            ..Found::plain(file.object.clone(), file.partitions.clone())
        })
    }

    /// Returns the indices of the rows that are not inserts, in a file of the change data feed.
    fn other_changes(&self, object: &Object) -> Result<Vec<u64>> {
        let schema = Schema::parse("dim = 1\nkey = [{ column = '_change_type', table = 'type' }]")?;
        let found = [Found::plain(object.clone(), Vec::new())];
        let files = Files::of_found(&self.reader.storage, &found, &schema, None)?;
        let Some(files) = files.filter(|files| files.summary().rows > 0) else {
            return Ok(Vec::new());
        };
        let mut others = Vec::new();
        let mut row = 0;
        for split in files.splits()? {
            for chunk in files.open(&split)? {
                let kinds = arrow_cast::cast(chunk?.batch.column(0), &DataType::Utf8);
                let kinds = kinds.map_err(|error| Error::file(&object.path, error))?;
                for kind in kinds.as_string::<i32>() {
                    others.extend((kind != Some("insert")).then_some(row));
                    row += 1;
                }
            }
        }
        Ok(others)
    }

    fn cursor_at(&self, start: Start, after: Option<u64>) -> Result<String> {
        let mut log = self.log.lock();
        let Log { table_id, latest, .. } = &*self.refresh(&mut log, u64::MAX)?;
        let version = match (after, start) {
            (Some(after), _) if after > *latest => {
                let reason =
                    format!("the Delta table has no version {after}; its latest is {latest}");
                return Err(Error::file(&self.root, reason));
            }
            (Some(after), Start::Earliest) => after + 1,
            (_, Start::Earliest) => *latest,
            (_, Start::Latest) => latest + 1,
            (_, Start::Time(time)) => {
                let is_older = |entry: &&Entry| matches!(entry, Entry::File(file) if file.modified < Some(time));
                let version = |entry: &Entry| {
                    file_name(entry.path()).strip_suffix(".json")?.parse::<u64>().ok()
                };
                let entries = self.reader.storage.list(&join(&self.root, "_delta_log"))?;
                let last = entries.iter().filter(is_older).filter_map(version).max();
                if last.is_none() && self.find_commit(0)?.is_none() {
                    let reason = format!(
                        "the Delta table's log does not reach back to {}; use a later time",
                        Setting::StreamStart
                    );
                    return Err(Error::file(&self.root, reason));
                }
                last.max(after).map_or(0, |last| last + 1)
            }
        };
        let snapshot = after.is_none() && start == Start::Earliest;
        Ok(to_text(&Cursor { table_id: table_id.clone(), version, snapshot, file: 0, rest: None }))
    }
}

/// Parses an `add` or `remove` action.
fn parse_file(table: &Table, action: &Value) -> Option<LiveFile> {
    let mut values = HashMap::new();
    for (name, value) in action["partitionValues"].as_object()? {
        values.insert(name.clone(), value.as_str().unwrap_or_default().into());
    }
    let vector = Option::<DeletionVectorDescriptor>::deserialize(&action["deletionVector"]).ok()?;
    Some(table.file(
        action["path"].as_str()?,
        action["size"].as_u64()?,
        action["modificationTime"].as_i64().unwrap_or(0),
        &values,
        vector.map(Into::into).unwrap_or_default(),
    ))
}

impl Stream for DeltaStream {
    fn name(&self) -> String {
        self.path.clone()
    }

    fn first_cursor(&self) -> Result<String> {
        self.cursor_at(self.options.start, self.after)
    }

    fn end_cursor(&self) -> Result<String> {
        self.cursor_at(Start::Latest, None)
    }

    fn cut(&self, cursor: &str, end: Option<&str>, limits: CutLimits) -> Result<Cut> {
        let mut cursor: Cursor = from_text(&self.path, cursor)?;
        let end = end.map(|end| from_text::<Cursor>(&self.path, end)).transpose()?;
        let mut log = self.log.lock();
        let needed = cursor.version + u64::from(cursor.snapshot);
        let log = self.refresh(&mut log, needed)?;
        if log.table_id != cursor.table_id || needed > log.latest + 1 {
            return Err(self.replaced(cursor.version));
        }
        // The snapshot has the rows of an earlier end too.
        let end = end.map_or(log.latest + 1, |end| end.version).max(needed);
        let mut packer = Packer::new(&self.reader, limits);
        let mut later_bytes = 0;
        while cursor.version < end {
            let Cursor { version, snapshot, .. } = cursor;
            let addition = self.addition(log, version, snapshot)?;
            let mut files = &addition.files[..];
            if let Some(operation) = addition.rewrite.as_ref().filter(|_| !files.is_empty()) {
                let cause = format!("version {version} ({operation}) rewrites rows");
                if self.options.skip_rewrites {
                    tracing::warn!("{}: {cause}, and is skipped", self.root);
                    files = &[];
                } else if packer.is_empty() {
                    let reason = format!(
                        "{cause}, so new rows cannot be told from trained ones; use {} to skip \
                         such commits, including any rows that they insert. Later merges can be read \
                         if the table has delta.enableChangeDataFeed",
                        Setting::SkipRewrites
                    );
                    return Err(Error::file(&self.root, reason));
                } else {
                    // The earlier commits are trained first.
                    later_bytes = 1;
                    break;
                }
            }
            while let Some(file) = files.get(cursor.file) {
                let name = to_text(&(version, snapshot, cursor.file));
                if !packer.add(&name, &self.found(&addition, file)?, &mut cursor.rest)? {
                    break;
                }
                cursor.file += 1;
            }
            if let Some(later) = files.get(cursor.file + 1..) {
                let bytes =
                    |files: &[LiveFile]| files.iter().map(|file| file.object.size).sum::<u64>();
                let typical_commit = if snapshot { &files[files.len() - 1..] } else { files };
                later_bytes = bytes(later) + bytes(typical_commit) * (end - version - 1);
                break;
            }
            cursor = Cursor { version: version + 1, snapshot: false, file: 0, ..cursor };
        }
        Ok(packer.finish(to_text(&cursor), later_bytes))
    }

    fn passed(&self, cursor: &str, files: &Files) -> Result<Vec<bool>> {
        let Cursor { table_id, version, snapshot, file, rest } = from_text(&self.path, cursor)?;
        let mut log = self.log.lock();
        let log = self.refresh(&mut log, version + u64::from(snapshot))?;
        let earlier = version.checked_sub(1).filter(|_| !snapshot);
        let earlier = earlier.map(|version| (version, true, usize::MAX));
        let begun = (version, snapshot, file + usize::from(rest.is_some()));
        let mut names = HashSet::new();
        for (version, snapshot, count) in earlier.into_iter().chain([begun]) {
            // A replaced table has other files, and a cleaned log no longer lists them.
            if count > 0 && log.table_id == table_id && self.find_commit(version)?.is_some() {
                let addition = self.addition(log, version, snapshot)?;
                let passed = addition.files.iter().take(count);
                names.extend(passed.filter_map(|file| name_below(&self.root, &file.object.path)));
            }
        }
        let is_passed =
            |path| name_below(&self.root, path).is_some_and(|name| names.contains(&name));
        Ok(files.files().map(is_passed).collect())
    }

    fn read(&self, task: &str, schema: &Schema, block_rows: usize) -> Result<Blocks> {
        let mut pieces = Vec::new();
        for piece in from_text::<Vec<Piece>>(&self.path, task)? {
            let (version, snapshot, index): (u64, bool, usize) =
                from_text(&self.path, &piece.file)?;
            let mut log = self.log.lock();
            let log = self.refresh(&mut log, version + 1)?;
            if version > log.latest {
                return Err(self.replaced(version));
            }
            // The piece's fingerprint detects the file of another table.
            let addition = self.addition(log, version, snapshot)?;
            let file = addition.files.get(index).ok_or_else(|| self.replaced(version))?;
            pieces.push((piece, self.found(&addition, file)?, file.written_ms));
        }
        self.reader.read(pieces, schema, block_rows)
    }

    fn sample(&self, schema: &Schema) -> Result<Option<Files>> {
        let mut log = self.log.lock();
        let log = self.refresh(&mut log, 0)?;
        let addition = self.addition(log, log.latest, true)?;
        let mut newest = Vec::new();
        for file in addition.files.iter().rev().take(SAMPLE_FILES) {
            newest.push(self.found(&addition, file)?);
        }
        self.reader.sample(&self.path, &newest, schema)
    }
}
