//! A Kafka topic as a stream. A task is a few ranges of offsets, which are read one after another.

mod list_ends;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use downpour_core::setting::Setting;
use downpour_features::{Chunk, Encoder, Error, FileSpec, Result, Schema};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use self::list_ends::{ListEnds, Tail};
use super::blocks::{self, Records, SAMPLE_RECORDS};
use super::librdkafka::{Client, EARLIEST, Fetched, Fetcher, LATEST};
use super::{Blocks, Cut, CutLimits, Start, Stream, StreamOptions};
use super::{from_text, lost, to_text, unix_ms};
use crate::source::messages::{Message, MessageDecoder};
use crate::{CHUNK_BYTES_MAX, CHUNK_ROWS_MAX, Files};

/// The properties without which records would be lost, repeated or read though aborted.
const REQUIRED: [(&str, &str); 5] = [
    ("isolation.level", "read_committed"),
    ("auto.offset.reset", "error"),
    ("enable.auto.commit", "false"),
    ("enable.partition.eof", "true"),
    ("allow.auto.create.topics", "false"),
];
const DEFAULTS: [(&str, &str); 6] = [
    ("client.id", "downpour"),
    ("check.crcs", "true"),
    // A task's records exist already, and a waiting fetch delays the next task.
    ("fetch.wait.max.ms", "10"),
    // What is fetched beyond a range is wasted if another worker gets the next one.
    ("queued.min.messages", "1000"),
    ("fetch.queue.backoff.ms", "2"),
    ("reconnect.backoff.max.ms", "1000"),
];
/// The most ranges of a task. It bounds the size of the definition, and the fetch buffers.
const RANGES_MAX: usize = 32;
/// The most partitions whose offsets fit in a cursor.
const PARTITIONS_MAX: usize = 12_000;
/// After a range of this many offsets, its partition is probably continued by a later task.
const LONG_RANGE: i64 = 4096;

#[derive(Serialize, Deserialize)]
struct Cursor {
    topic_id: String,
    /// The next offset of each partition. A partition that was added later starts at 0.
    offsets: Vec<i64>,
    /// The partition that gives the next range.
    turn: usize,
    /// With a `group`, the partitions of which no row has been cut since the job began there.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    unread: BTreeSet<usize>,
}

/// A partition, its first offset, and the offset after its last.
type Range = (usize, i64, i64);
/// The ID of the topic, and ranges of different partitions.
type Task = (String, Vec<Range>);

pub(super) struct KafkaStream(Arc<Topic>);

struct Topic {
    path: String,
    name: String,
    /// Its properties include the brokers and the defaults.
    options: StreamOptions,
    /// Asks for metadata and offsets, which would otherwise queue behind fetches.
    client: Client,
    idle: Mutex<Option<Consumer>>,
    /// When the cleanup policy was last accepted.
    policy_checked: Mutex<Option<Instant>>,
    policy_warning: Once,
    /// Finds the ends of lists, if the schema has a `group`.
    list_encoder: Option<Encoder>,
    /// The end of each partition, as it was last examined for lists.
    tails: Mutex<BTreeMap<usize, Tail>>,
}

/// What one task passes on to the next.
struct Consumer {
    client: Arc<Client>,
    decoder: MessageDecoder,
    spec: FileSpec,
    /// By partition, each with the offset from which it has yet to deliver every record.
    fetchers: BTreeMap<usize, (Fetcher, i64)>,
}

impl KafkaStream {
    pub(super) fn open(path: &str, schema: &Schema, options: &StreamOptions) -> Result<Self> {
        let setting = Setting::KafkaProperties;
        if path.contains(['@', '?']) {
            let reason = format!("the path cannot have credentials or options; use {setting}");
            // tidy: not a location: a topic
            return Err(Error::file("kafka://", reason));
        }
        let (brokers, name) = path["kafka://".len()..].split_once('/').unwrap_or_default();
        let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if brokers.is_empty() || name.is_empty() || !name.bytes().all(is_legal) {
            return Err(Error::file(path, "write a topic as kafka://HOST:PORT[,HOST:PORT]/TOPIC"));
        }
        if options.skip_rewrites {
            let setting = Setting::SkipRewrites;
            let reason = format!("{setting} applies only to a Delta table or a folder; remove it");
            return Err(Error::file(path, reason));
        }
        for (key, value) in &options.properties {
            let key = key.trim_start_matches("topic.");
            let why = match key {
                "bootstrap.servers" | "metadata.broker.list" => "the path names the brokers",
                _ if key.starts_with("group.") => "the job keeps its position without a group",
                _ if REQUIRED.iter().any(|fixed| fixed.0 == key && fixed.1 != value) => {
                    "each committed record must be trained exactly once"
                }
                _ => continue,
            };
            let reason = format!("`{key}` cannot be set, because {why}; remove it from {setting}");
            return Err(Error::file(path, reason));
        }
        let mut options = options.clone();
        for &(key, value) in [&REQUIRED[..], &DEFAULTS].into_iter().flatten() {
            options.properties.entry(key.into()).or_insert_with(|| value.into());
        }
        options.properties.insert("bootstrap.servers".into(), brokers.into());
        let topic = Topic {
            path: path.into(),
            name: name.into(),
            client: Client::new(path, name, &options.properties)?,
            options,
            idle: Mutex::default(),
            policy_checked: Mutex::default(),
            policy_warning: Once::new(),
            list_encoder: Some(Encoder::for_stream(schema)).filter(Encoder::has_lists),
            tails: Mutex::default(),
        };
        *topic.idle.lock() = Some(topic.consumer(&schema.spec().file)?);
        Ok(Self(Arc::new(topic)))
    }
}

impl Topic {
    fn consumer(&self, spec: &FileSpec) -> Result<Consumer> {
        let registry = self.options.schema_registry.as_deref();
        Ok(Consumer {
            decoder: MessageDecoder::new(&self.path, spec, registry)?,
            client: Arc::new(Client::new(&self.path, &self.name, &self.options.properties)?),
            spec: spec.clone(),
            fetchers: BTreeMap::new(),
        })
    }

    /// Returns the topic's ID and its number of partitions.
    fn describe(&self) -> Result<(String, usize)> {
        let mut described = self.client.describe()?;
        if described.is_none() {
            // A broker learns of a new topic a moment after its creator does.
            std::thread::sleep(Duration::from_secs(1));
            described = self.client.describe()?;
        }
        let absent = "the topic does not exist; check its name, or create it";
        let (id, partitions) = described.ok_or_else(|| Error::file(&self.path, absent))?;
        if partitions > PARTITIONS_MAX {
            let reason = format!("use a topic with at most {PARTITIONS_MAX} partitions");
            return Err(Error::file(&self.path, reason));
        }
        Ok((id, partitions))
    }

    /// Fails for a compacted topic. A task that is read again skips its trained records by their
    /// count, so it would skip untrained ones if some had disappeared.
    fn check_policy(&self) -> Result<()> {
        const INTERVAL: Duration = Duration::from_secs(60);
        if self.policy_checked.lock().is_some_and(|checked| checked.elapsed() < INTERVAL) {
            return Ok(());
        }
        let mut policy = self.client.topic_setting("cleanup.policy");
        if policy.is_none() {
            // An outage must not pass for a missing permission.
            self.describe()?;
            policy = self.client.topic_setting("cleanup.policy");
        }
        match policy {
            Some(policy) if policy.contains("compact") => {
                let reason = "the topic is compacted, so its records cannot be trained exactly \
                     once; set its cleanup.policy to delete, or copy the records to such a topic";
                return Err(Error::file(&self.path, reason));
            }
            Some(_) => {}
            None => self.policy_warning.call_once(|| {
                tracing::warn!(
                    "cannot check that {} is not compacted; allow DescribeConfigs on the topic",
                    self.path
                );
            }),
        }
        *self.policy_checked.lock() = Some(Instant::now());
        Ok(())
    }

    fn cursor_at(&self, start: Start) -> Result<Cursor> {
        let (topic_id, partitions) = self.describe()?;
        let bound = if start == Start::Earliest { EARLIEST } else { LATEST };
        let mut offsets = self.client.offsets(partitions, bound)?;
        if let Start::Time(time) = start {
            // `Client::offsets` needs a time that cannot be an offset. Kafka is younger than this.
            const YEAR_2001_MS: u64 = 1_000_000_000_000;
            if unix_ms(time) < YEAR_2001_MS {
                return self.cursor_at(Start::Earliest);
            }
            let found = self.client.offsets(partitions, unix_ms(time) as i64)?;
            for (offset, found) in offsets.iter_mut().zip(found).filter(|(_, found)| *found >= 0) {
                *offset = found;
            }
        }
        let unread = (0..partitions).filter(|_| self.list_encoder.is_some()).collect();
        Ok(Cursor { topic_id, offsets, turn: 0, unread })
    }

    /// Returns the number of partitions. Fails if the topic is not the one that has `ranges`.
    fn check_id(&self, topic_id: &str, ranges: &[Range]) -> Result<usize> {
        let (id, partitions) = self.describe()?;
        if id != topic_id {
            let (partition, start, _) = ranges.first().copied().unwrap_or_default();
            let cause = format!(
                "the topic was deleted and created again, or is in another cluster (its ID is \
                 {id}, not {topic_id}), so all records after the job's position are missing, such \
                 as those from offset {start} of partition {partition}"
            );
            return Err(lost(&self.path, &cause));
        }
        // Another worker may have seen a new partition before this broker did.
        Ok(ranges.iter().fold(partitions, |count, range| count.max(range.0 + 1)))
    }

    /// Returns the last stable offsets. Fails if the topic no longer has all of `ranges`.
    fn check_ranges(&self, topic_id: &str, ranges: &[Range]) -> Result<Vec<i64>> {
        let partitions = self.check_id(topic_id, ranges)?;
        let ends = self.client.offsets(partitions, LATEST)?;
        if let Some(&(partition, _, end)) = ranges.iter().find(|range| ends[range.0] < range.2) {
            let cause = format!(
                "partition {partition} had reached offset {end}, but the brokers have lost its \
                 last {} offsets",
                end - ends[partition]
            );
            return Err(lost(&self.path, &cause));
        }
        if ranges.iter().all(|range| ends[range.0] == range.1) {
            return Ok(ends);
        }
        let firsts = self.client.offsets(partitions, EARLIEST)?;
        let missing = |range: &Range| (firsts[range.0] - range.1).max(0);
        if let Some(&(partition, start, _)) = ranges.iter().find(|range| missing(range) > 0) {
            let cause = format!(
                "{} offsets were deleted before they were trained, such as {start} to {} of \
                 partition {partition}; increase the topic's retention",
                ranges.iter().map(missing).sum::<i64>(),
                firsts[partition] - 1
            );
            return Err(lost(&self.path, &cause));
        }
        Ok(ends)
    }
}

/// Cuts the offsets before `ends` into tasks, and advances the cursor.
///
/// The partitions take turns, each with a range in proportion to its backlog, so that they reach
/// their ends together. The ranges are long, because each may waste a fetch. `extend` takes a
/// partition and the end of a range, and may return a later end.
fn plan(
    cursor: &mut Cursor,
    ends: &[i64],
    limits: CutLimits,
    mut extend: impl FnMut(usize, i64) -> Result<i64>,
) -> Result<Cut> {
    let target = limits.task_records.max(1);
    let backlogs = ends.iter().zip(&cursor.offsets).map(|(end, next)| (end - next).max(0) as u64);
    let backlogs = Vec::from_iter(backlogs);
    let rounds = backlogs.iter().max().unwrap_or(&0).div_ceil(target);
    let mut cut = Cut { backlog: backlogs.iter().sum(), ..Cut::default() };
    while cut.backlog > 0 && cut.tasks.len() < limits.tasks {
        let mut ranges: Vec<Range> = Vec::new();
        let mut records = 0;
        for _ in 0..ends.len() {
            let partition = cursor.turn % ends.len();
            let start = cursor.offsets[partition];
            let share = backlogs[partition].div_ceil(rounds);
            let count = share.min((ends[partition] - start).max(0) as u64);
            if records + count > target || ranges.len() == RANGES_MAX {
                break;
            }
            cursor.turn = partition + 1;
            if count > 0 {
                let end = extend(partition, start + count as i64)?;
                records += (end.min(ends[partition]) - start) as u64;
                cursor.offsets[partition] = end;
                ranges.push((partition, start, end));
            }
        }
        cut.records += records;
        cut.backlog -= records;
        cut.tasks.push(to_text(&(&cursor.topic_id, ranges)));
    }
    Ok(Cut { cursor: to_text(cursor), ..cut })
}

impl Stream for KafkaStream {
    fn name(&self) -> String {
        format!("kafka:{}", self.0.name)
    }

    fn first_cursor(&self) -> Result<String> {
        Ok(to_text(&self.0.cursor_at(self.0.options.start)?))
    }

    fn end_cursor(&self) -> Result<String> {
        Ok(to_text(&self.0.cursor_at(Start::Latest)?))
    }

    fn cut(&self, cursor: &str, end: Option<&str>, limits: CutLimits) -> Result<Cut> {
        let topic = &self.0;
        topic.check_policy()?;
        let mut cursor: Cursor = from_text(&topic.path, cursor)?;
        let positions = cursor.offsets.iter().enumerate();
        let positions = Vec::from_iter(positions.map(|(partition, &next)| (partition, next, next)));
        let mut ends = topic.check_ranges(&cursor.topic_id, &positions)?;
        cursor.offsets.resize(ends.len(), 0);
        let latest = ends.clone();
        if let Some(end) = end {
            ends = from_text::<Cursor>(&topic.path, end)?.offsets;
            cursor.offsets.resize(ends.len().max(cursor.offsets.len()), 0);
        }
        let cut = match &topic.list_encoder {
            None => plan(&mut cursor, &ends, limits, |_, end| Ok(end))?,
            Some(encoder) => {
                let lists = ListEnds::new(topic, cursor.topic_id.clone(), encoder, end.is_none());
                lists.cut(&mut cursor, &ends, &latest, limits)?
            }
        };
        if cut.tasks.is_empty()
            && let Some(consumer) = &mut *topic.idle.lock()
        {
            // At the end of a partition, a fetcher would poll its broker all the time.
            consumer.fetchers.clear();
        }
        Ok(cut)
    }

    fn read(&self, task: &str, schema: &Schema, block_rows: usize) -> Result<Blocks> {
        self.0.check_policy()?;
        let mut reader = TaskReader::new(&self.0, from_text(&self.0.path, task)?, schema)?;
        Ok(blocks::blocks(Box::new(move || reader.next()), schema, block_rows))
    }

    fn sample(&self, schema: &Schema) -> Result<Option<Files>> {
        let Cursor { topic_id, offsets: ends, .. } = self.0.cursor_at(Start::Latest)?;
        let firsts = self.0.client.offsets(ends.len(), EARLIEST)?;
        let filled = (0..ends.len()).filter(|&partition| firsts[partition] < ends[partition]);
        let filled = Vec::from_iter(filled.take(RANGES_MAX));
        let count = (SAMPLE_RECORDS / filled.len().max(1)) as i64;
        let mut sample = Vec::new();
        // The end of the topic may have only aborted or malformed records.
        for is_tail in [true, false] {
            let range = |&partition: &usize| {
                let middle = firsts[partition].max(ends[partition] - count);
                match is_tail {
                    true => (partition, middle, ends[partition]),
                    false => (partition, firsts[partition], middle.min(firsts[partition] + count)),
                }
            };
            let task: Task = (topic_id.clone(), filled.iter().map(range).collect());
            let mut reader = TaskReader::new(&self.0, task.clone(), schema)?;
            while let Some(records) = reader.next()? {
                sample.push(records);
            }
            if sample.iter().flat_map(|records| &records.chunks).any(|chunk| !chunk.rows.is_empty())
            {
                let fields = || TaskReader::new(&self.0, task, schema)?.fields();
                blocks::check_columns(&self.0.path, &sample, schema, fields)?;
                break;
            }
        }
        blocks::sample(&self.0.path, sample, schema)
    }
}

struct TaskReader {
    topic: Arc<Topic>,
    topic_id: String,
    /// The ranges that are not finished.
    ranges: VecDeque<Range>,
    /// `None` stands for all columns.
    schema: Option<Schema>,
    /// `None` after the last range. After an error, the next task makes new connections.
    consumer: Option<Consumer>,
}

impl TaskReader {
    fn new(topic: &Arc<Topic>, (topic_id, ranges): Task, schema: &Schema) -> Result<Self> {
        topic.check_id(&topic_id, &ranges)?;
        let spec = &schema.spec().file;
        let idle = topic.idle.lock().take().filter(|consumer| consumer.spec == *spec);
        let mut consumer = idle.map_or_else(|| topic.consumer(spec), Ok)?;
        for &(partition, start, _) in &ranges {
            let running = consumer.fetchers.remove(&partition).filter(|(_, next)| *next == start);
            let fetcher = match running {
                Some((fetcher, _)) => fetcher,
                None => Fetcher::start(consumer.client.clone(), partition, start)?,
            };
            consumer.fetchers.insert(partition, (fetcher, start));
        }
        Ok(Self {
            topic: topic.clone(),
            topic_id,
            ranges: ranges.into(),
            schema: (!schema.columns().is_empty()).then(|| schema.clone()),
            consumer: Some(consumer),
        })
    }

    /// Returns the names of all fields of the task's records.
    fn fields(mut self) -> Result<BTreeSet<String>> {
        self.schema = None;
        let mut names = BTreeSet::new();
        while let Some(records) = self.next()? {
            let fields = records.chunks.iter().flat_map(|chunk| chunk.batch.schema_ref().fields());
            names.extend(fields.map(|field| field.name().clone()));
        }
        Ok(names)
    }

    /// Decodes the next messages. Which ones they are does not depend on how they were fetched.
    fn next(&mut self) -> Result<Option<Records>> {
        /// How often a fetch may time out while the brokers answer other requests, as it does on
        /// the way through a large aborted transaction.
        const TIMEOUTS_MAX: usize = 8;
        let Some(consumer) = &mut self.consumer else { return Ok(None) };
        let Some(&(partition, start, end)) = self.ranges.front() else { return Ok(None) };
        let Some((fetcher, next)) = consumer.fetchers.get_mut(&partition) else {
            return Err(Error::file(&self.topic.path, "a task names a partition twice"));
        };
        let mut fetched = Vec::with_capacity(CHUNK_ROWS_MAX);
        let mut bytes = 0;
        let mut timeouts = 0;
        while *next < end && fetched.len() < CHUNK_ROWS_MAX && bytes < CHUNK_BYTES_MAX {
            match fetcher.next() {
                Ok(Fetched::End(offset)) => *next = offset.max(*next),
                Ok(Fetched::Record(record)) if record.offset() < *next => {}
                Ok(Fetched::Record(record)) => {
                    *next = record.offset() + 1;
                    if let Some(value) = record.value().filter(|_| *next <= end) {
                        bytes += value.len();
                        fetched.push(record);
                    }
                }
                Err(error) => {
                    self.topic.check_ranges(&self.topic_id, &[(partition, *next, end)])?;
                    timeouts += 1;
                    if timeouts == TIMEOUTS_MAX || !matches!(error, Error::Unavailable { .. }) {
                        return Err(error);
                    }
                }
            }
        }

        let source = format!("{}, partition {partition}", self.topic.path);
        let mut records = Records { source, are_messages: true, ..Records::default() };
        let mut messages = Vec::with_capacity(fetched.len());
        for record in &fetched {
            records.times.push((record.offset() as u64, record.timestamp_ms()));
            messages.push(Message {
                value: record.value().unwrap_or_default(),
                schema_header: record.header(c"__value_schema_id"),
            });
        }
        let decoded = consumer.decoder.decode(&messages, self.schema.as_ref())?;
        let offset = |index: usize| fetched[index].offset() as u64;
        for (batch, indices) in decoded.batches {
            records.chunks.push(Chunk { batch, rows: indices.into_iter().map(offset).collect() });
        }
        for (index, reason) in decoded.malformed {
            records.reject(offset(index), &reason);
        }
        drop(fetched);

        if *next >= end {
            self.ranges.pop_front();
            if *next > end || end - start < LONG_RANGE || consumer.fetchers.len() > RANGES_MAX {
                consumer.fetchers.remove(&partition);
            }
        }
        if self.ranges.is_empty() {
            *self.topic.idle.lock() = self.consumer.take();
        }
        Ok(Some(records))
    }
}
