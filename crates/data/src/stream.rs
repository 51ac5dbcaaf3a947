//! Data that grows: Kafka topics, Delta tables and folders (docs/internals/protocol.md 7.12).
//!
//! A [`Stream`] is cut into tasks as its records arrive. A *cursor* says where the next task
//! begins, and a task's *definition* says which records it has. Both are text that only this module
//! interprets. The coordinators and the checkpoints store them.

mod blocks;
mod delta;
mod folder;
mod kafka;
mod librdkafka;
mod lists;
mod outage;
mod pieces;
mod sketch;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use downpour_core::setting::Setting;
use downpour_features::encode::lists::ListId;
use downpour_features::{Encoded, Error, Result, Schema};
use downpour_store::BucketPath;
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::delta::DeltaStream;
use self::folder::FolderStream;
use self::kafka::KafkaStream;
use self::outage::OutageGuard;
use self::pieces::FileReader;
use crate::Files;
use crate::source::bucket::Buckets;
use crate::source::selector::Selector;
pub use crate::source::selector::is_topic;
use crate::source::storage::{Entry, Storage, canonical, file_name, join, parent};

/// The shortest time between two searches for new files in a bucket, whose requests cost money.
const BUCKET_POLL: Duration = Duration::from_secs(2);

/// Where a job begins to read a stream. A job that resumes continues at its own position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Start {
    /// With everything that the source holds.
    #[default]
    Earliest,
    /// With the next record that arrives.
    Latest,
    /// With the first record, commit or file that is not older than this.
    Time(SystemTime),
}

/// Options for [`open_stream`].
#[derive(Clone, Default, PartialEq)]
pub struct StreamOptions {
    pub start: Start,
    /// librdkafka's properties, such as `security.protocol`. They may contain secrets.
    pub properties: BTreeMap<String, String>,
    /// The URL of a Confluent schema registry. It may contain a user name and a password.
    pub schema_registry: Option<String>,
    /// Whether Delta commits and files that rewrite rows are skipped. Otherwise they are an error.
    pub skip_rewrites: bool,
}

/// Bounds the result of [`Stream::cut`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CutLimits {
    /// The most tasks to cut.
    pub tasks: usize,
    /// The number of records that a task should have. A file that cannot be divided may have more.
    pub task_records: u64,
}

/// The next tasks of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cut {
    /// The definitions of the tasks, oldest first. It is empty only if no record is waiting.
    pub tasks: Vec<String>,
    /// The cursor after these tasks. It may advance without a task, as it does past a compaction.
    pub cursor: String,
    /// The estimated number of records in these tasks.
    pub records: u64,
    /// The estimated number of records after `cursor`. It is 0 only if there are none.
    pub backlog: u64,
}

/// Consecutive records of a task.
#[derive(Clone, Debug, Default)]
pub struct Block {
    pub rows: Encoded,
    /// All records in the order of their arrival, which does not depend on the schema.
    pub records: Vec<Record>,
}

/// One message or row of a stream.
#[derive(Clone, Debug)]
pub struct Record {
    /// The index of its file, split or partition in the task, and its number there.
    place: (u32, u64),
    list: ListId,
    /// When it was written, in milliseconds since the Unix epoch, or 0 if unknown.
    pub written_ms: u64,
    pub content: Content,
}

/// What the schema has made of a [`Record`].
#[derive(Clone, Debug)]
pub enum Content {
    /// The row of its block with this index.
    Row(usize),
    /// The record is invalid. The message names its partition and offset, or its row.
    Malformed(String),
    /// The record does not meet the schema's condition, or its list has a malformed record.
    Excluded,
}

/// The blocks of a task. The iterator ends after the first error.
pub type Blocks = Box<dyn Iterator<Item = Result<Block>> + Send>;

/// A source of records that grows.
///
/// No call blocks for more than a few seconds. It fails with [`Error::Unavailable`] instead, and
/// can then be repeated. One thread may cut while another reads.
pub trait Stream: Send + Sync {
    /// Returns a name for the data that is the same on every machine, such as that of the topic.
    fn name(&self) -> String;

    /// Returns the cursor of a job that has not read this stream before.
    fn first_cursor(&self) -> Result<String>;

    /// Returns the cursor after everything that the source holds now.
    fn end_cursor(&self) -> Result<String>;

    /// Cuts the records after `cursor` into tasks, without waiting for more. With `end`, it leaves
    /// out what arrived after that cursor.
    fn cut(&self, cursor: &str, end: Option<&str>, limits: CutLimits) -> Result<Cut>;

    /// Returns the cursor for going on at `target` when the records after `cursor` cannot be cut.
    fn jump(&self, _cursor: &str, target: &str) -> Result<String> {
        Ok(target.into())
    }

    /// Returns for each of `files` whether it is one of the stream's, and begins before `cursor`.
    fn passed(&self, _cursor: &str, files: &Files) -> Result<Vec<bool>> {
        Ok(vec![false; files.files().len()])
    }

    /// Reads a task. Every block but the last has `block_rows` records, or as many whole lists as
    /// fit. They and their order depend only on the task, so every worker derives the same steps.
    fn read(&self, task: &str, schema: &Schema, block_rows: usize) -> Result<Blocks>;

    /// Returns some recent records for checks and statistics, or `None` if there are none yet.
    /// Malformed records are left out. A schema without columns selects all columns.
    fn sample(&self, schema: &Schema) -> Result<Option<Files>>;
}

/// Opens `kafka://BROKERS/TOPIC`, a Delta table or a folder as a stream. With `TABLE@v12`, a new
/// job begins after version 12. See `docs/reference/streams.md`.
///
/// # Errors
/// Fails if the path is none of these, or if an option does not apply to it.
pub fn open_stream(
    path: &str,
    schema: &Schema,
    options: &StreamOptions,
) -> Result<Arc<dyn Stream>> {
    let refuse = |is_set: bool, setting: Setting, source: &str| match is_set {
        true => Err(Error::file(path, format!("{setting} applies only to {source}; remove it"))),
        false => Ok(()),
    };
    if is_topic(path) {
        return Ok(Arc::new(KafkaStream::open(path, schema, options)?));
    }
    refuse(!options.properties.is_empty(), Setting::KafkaProperties, "a Kafka topic")?;
    refuse(options.schema_registry.is_some(), Setting::SchemaRegistry, "a Kafka topic")?;

    let selector = Selector::parse(path)?;
    let (root, pattern) = root_and_pattern(selector.path);
    let buckets = Arc::new(Buckets::followed());
    let storage = Storage { buckets: buckets.clone() };
    match storage.find(&root)? {
        Some(Entry::Folder(_)) => {}
        // A bucket has no empty folders.
        None if BucketPath::split(&root).is_some() => tracing::warn!("{root} has no files yet"),
        None => return Err(selector.error("no such folder; check its name, or create it")),
        Some(_) => return Err(selector.error("a file cannot be a stream; name its folder")),
    }
    let is_table = pattern.is_empty() && storage.find(&join(&root, "_delta_log/"))?.is_some();
    let name = join(&root, pattern).trim_end_matches('/').to_owned() + selector.condition;
    let reader = FileReader::new(storage, schema);
    if is_table {
        let stream = DeltaStream::new(name, root, selector.version, options, reader);
        return Ok(Arc::new(OutageGuard { stream, buckets }));
    }
    if selector.version.is_some() {
        return Err(selector.error("only a Delta table has versions; remove the @v suffix"));
    }
    let stream = FolderStream::new(name, &root, options, reader);
    Ok(Arc::new(OutageGuard { stream, buckets }))
}

/// Divides a path into its canonical folder and the pattern below that.
fn root_and_pattern(path: &str) -> (String, &str) {
    let wildcard = path.find(['*', '?', '[']).filter(|_| !Path::new(path).exists());
    let name_start = |at| path[..at].rfind('/').map_or(0, |slash| slash + 1);
    let (folder, pattern) = path.split_at(wildcard.map_or(path.len(), name_start));
    (canonical(folder), pattern)
}

/// Returns the path of a file below the canonical folder `root`. The file may itself be a link.
fn name_below(root: &str, path: &str) -> Option<String> {
    let root = join(root, "");
    let resolved = || join(&canonical(parent(path).unwrap_or_default()), file_name(path));
    path.strip_prefix(&root)
        .map(Into::into)
        .or_else(|| resolved().strip_prefix(&root).map(Into::into))
}

/// Returns true if any of `files` is in the folder of the stream with this [name](Stream::name).
#[must_use]
pub fn holds_any(name: &str, files: &Files) -> bool {
    Selector::parse(name).is_ok_and(|selector| {
        let (root, _) = root_and_pattern(selector.path);
        files.files().any(|path| name_below(&root, path).is_some())
    })
}

/// Formats a cursor or a definition.
fn to_text(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("cursors and definitions have no maps")
}

fn from_text<T: DeserializeOwned>(path: &str, text: &str) -> Result<T> {
    serde_json::from_str(text)
        .map_err(|_| lost(path, "the job's position belongs to another kind of stream"))
}

/// Returns the error for a job that cannot continue at its position.
fn lost(path: &str, cause: &str) -> Error {
    let command = "`psctl stream seek JOB TIME`";
    Error::file(path, format!("{cause}. To continue without these records, run {command}"))
}

fn unix_ms(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}
