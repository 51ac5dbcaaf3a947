//! Data that grows, and how a loop trains on it.

use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use downpour_core::hash::salt;
use downpour_data::Files;
use downpour_data::stream::{CutLimits, Start, Stream, StreamOptions, open_stream};
use downpour_features::{Error as DataError, Schema};
use downpour_proto::v1;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::{Error, Result};

/// The time between two attempts to reach a source.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The time between two warnings about a source that is still not there.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// How a loop trains on a [stream](crate::Paths::stream). See `docs/guides/online-learning.md`.
#[derive(Clone, PartialEq)]
pub struct Streaming {
    /// Where to start, and how to reach the source.
    pub source: StreamOptions,
    /// Whether to wait for new records. Otherwise the loop ends after those that the source has
    /// now, and the job's next loop goes on from there. Default: true.
    pub follow: bool,
    /// How long records collect before they become a task. Default: 0.5 s.
    pub max_delay: Duration,
    /// The share of recent records that may be malformed, from 0 to 1. Default: 0.01.
    pub max_malformed: f64,
    /// The length of a window of progressive validation. Default: 5 minutes.
    pub window: Duration,
    /// If set, a window with a higher log loss withholds checkpoints from model servers.
    pub max_log_loss: Option<f64>,
    /// If set, a window with a lower AUC does the same.
    pub min_auc: Option<f64>,
}

impl Default for Streaming {
    fn default() -> Self {
        Self {
            source: StreamOptions::default(),
            follow: true,
            max_delay: Duration::from_millis(500),
            max_malformed: 0.01,
            window: Duration::from_secs(300),
            max_log_loss: None,
            min_auc: None,
        }
    }
}

impl Streaming {
    pub(crate) fn limits(&self) -> v1::QualityLimits {
        let window_ms = self.window.as_millis() as u64;
        v1::QualityLimits { window_ms, log_loss_max: self.max_log_loss, auc_min: self.min_auc }
    }

    pub(crate) fn has_limit(&self) -> bool {
        self.max_log_loss.or(self.min_auc).is_some()
    }
}

/// A stream that is opened once its schema is known.
pub(crate) struct StreamSource {
    pub(crate) path: String,
    pub(crate) options: Streaming,
    stop: CancellationToken,
    opened: Mutex<Option<Opened>>,
    /// The latest sample, which has only the columns of its schema.
    sample: Mutex<Option<(Schema, Files)>>,
}

/// A stream, and where a new job would start in it.
#[derive(Clone)]
pub(crate) struct Opened {
    pub(crate) stream: Arc<dyn Stream>,
    /// The cursor for [`Start::Latest`], which must not pass over the records that arrive during
    /// start-up.
    pub(crate) latest: Option<String>,
}

impl Opened {
    /// Returns the [data ID](downpour_core::protocol::task_queue::Plan::data).
    pub(crate) fn id(&self) -> String {
        format!("stream-{:016x}", salt(&self.stream.name()))
    }
}

impl StreamSource {
    pub(crate) fn new(path: String, options: Streaming, stop: CancellationToken) -> Self {
        Self { path, options, stop, opened: Mutex::default(), sample: Mutex::default() }
    }

    pub(crate) fn open(&self, schema: &Schema) -> Result<Opened> {
        let mut opened = self.opened.lock();
        if let Some(opened) = &*opened {
            return Ok(opened.clone());
        }
        let options = &self.options.source;
        let open = || {
            let stream = open_stream(&self.path, schema, options)?;
            let latest = match options.start {
                Start::Latest => Some(stream.first_cursor()?),
                _ => None,
            };
            Ok(Opened { stream, latest })
        };
        Ok(opened.insert(wait_for_source(open, || self.stop.is_cancelled())?).clone())
    }

    /// Returns some records, which stand for the data in checks. Waits for the first ones.
    pub(crate) fn sample(&self, schema: &Schema) -> Result<Files> {
        let mut latest = self.sample.lock();
        if let Some((_, files)) = latest.as_ref().filter(|(known, _)| known == schema) {
            return Ok(files.clone());
        }
        let stream = self.open(schema)?.stream;
        let empty = || {
            let path = self.path.clone();
            let reason = "it has no records yet".into();
            match self.options.follow {
                true => DataError::Unavailable { path, reason },
                false => DataError::NoData { path, reason },
            }
        };
        let sample = || stream.sample(schema)?.ok_or_else(empty);
        let files = wait_for_source(sample, || self.stop.is_cancelled())?;
        *latest = Some((schema.clone(), files.clone()));
        Ok(files)
    }

    /// Returns where the next task begins. The job's `cursor` is empty at first, and an operator
    /// may have sent it to a later time.
    pub(crate) fn next_cursor(
        &self,
        opened: &Opened,
        schema: &Schema,
        cursor: &str,
        skip_until_ms: Option<u64>,
    ) -> downpour_features::Result<String> {
        let cursor_at = |unix_ms| {
            let start = Start::Time(UNIX_EPOCH + Duration::from_millis(unix_ms));
            let options = StreamOptions { start, ..self.options.source.clone() };
            open_stream(&self.path, schema, &options)?.first_cursor()
        };
        match (cursor, skip_until_ms) {
            ("", None) => opened.stream.first_cursor(),
            ("", Some(until_ms)) => cursor_at(until_ms),
            (_, None) => Ok(cursor.into()),
            (_, Some(until_ms)) => self.skip(&*opened.stream, cursor.into(), cursor_at(until_ms)?),
        }
    }

    /// Moves `cursor` forward to `target`, but never back over records that may be trained.
    fn skip(
        &self,
        stream: &dyn Stream,
        mut cursor: String,
        target: String,
    ) -> downpour_features::Result<String> {
        let limits = CutLimits { tasks: 64, task_records: 1 << 24 };
        loop {
            match stream.cut(&cursor, Some(&target), limits) {
                Ok(cut) if cut.cursor == cursor => break,
                Ok(cut) => cursor = cut.cursor,
                Err(error @ DataError::Unavailable { .. }) => return Err(error),
                // Records that are gone or unreadable are a reason to skip.
                Err(error) => {
                    tracing::warn!(
                        "training goes on at the skipped time, because {error}. Any later records \
                         that the checkpoint had already begun may be trained again"
                    );
                    return stream.jump(&cursor, &target);
                }
            }
        }
        if stream.cut(&target, Some(&cursor), limits).is_ok_and(|cut| !cut.tasks.is_empty()) {
            tracing::warn!(
                "the checkpoint had already begun records of {} from after the skipped time, \
                 so training goes on behind them",
                self.path
            );
        }
        Ok(cursor)
    }
}

/// Repeats `call` while its source is unavailable. Fails with [`Error::Stopped`] once `is_stopped`.
pub(crate) fn wait_for_source<T>(
    mut call: impl FnMut() -> downpour_features::Result<T>,
    is_stopped: impl Fn() -> bool,
) -> Result<T> {
    let mut warned: Option<Instant> = None;
    while !is_stopped() {
        match call() {
            Err(error @ DataError::Unavailable { .. }) => {
                if warned.is_none_or(|warned| warned.elapsed() > WARNING_INTERVAL) {
                    tracing::warn!("waiting for {error}");
                    warned = Some(Instant::now());
                }
                std::thread::sleep(RETRY_INTERVAL);
            }
            result => return Ok(result?),
        }
    }
    Err(Error::Stopped)
}
