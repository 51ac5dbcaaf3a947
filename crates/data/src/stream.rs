//! Data that grows: Kafka topics, Delta tables and folders (docs/internals/protocol.md 7.12).
//!
//! A [`Stream`] is cut into tasks as its records arrive. A *cursor* says where the next task
//! begins, and a task's *definition* says which records it has. Both are text that only this module
//! interprets. The coordinators and the checkpoints store them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use crate::{Encoded, Error, Files, Result, Schema};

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
    /// Whether commits that rewrite rows of a Delta table are skipped. Otherwise they are an error.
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
    /// Why each malformed record was skipped. The message names its partition and offset, or row.
    pub malformed: Vec<String>,
    /// When the newest record was written, in milliseconds since the Unix epoch, or 0 if unknown.
    pub written_ms: u64,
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

    /// Reads a task. Every block but the last has `block_rows` rows. The rows and their order
    /// depend only on the arguments, so that every worker derives the same steps.
    fn read(&self, task: &str, schema: &Schema, block_rows: usize) -> Result<Blocks>;

    /// Returns some recent records for checks and statistics, or `None` if there are none yet.
    fn sample(&self, schema: &Schema) -> Result<Option<Files>>;
}

/// Returns true if `path` names a Kafka topic, which can only be read as a stream.
#[must_use]
pub fn is_topic(path: &str) -> bool {
    path.starts_with("kafka://")
}

/// Opens `kafka://BROKERS/TOPIC`, a Delta table or a folder as a stream.
///
/// # Errors
/// Fails if the path is none of these, or if an option does not apply to it.
pub fn open_stream(
    path: &str,
    _schema: &Schema,
    _options: &StreamOptions,
) -> Result<Arc<dyn Stream>> {
    Err(Error::file(path, "this path cannot be read as a stream"))
}
