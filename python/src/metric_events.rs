//! Queues the engine's [metric events](downpour_engine::events) for Python, which takes them
//! between steps. A subscriber that took the GIL could deadlock with the caller.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_engine::{self as engine, Connection, events};
use parking_lot::Mutex;
use pyo3::prelude::*;
use serde_json::{Map, Value};

/// Only loaders take the events, so those of other loops must not pile up.
const EVENTS_MAX: usize = 4096;
/// The shortest time between two counts of the tables' rows.
const COUNT_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The time between two counts is at least this multiple of the time that a count takes.
const COUNT_SPACING: u32 = 100;
/// It is also at least this fraction of the loop's time, so a long run has few counts.
const COUNT_AGE_DIVISOR: u32 = 20;
/// The longest time for a count that the caller waits for, and for one in the background.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);
const BACKGROUND_COUNT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a program that stops waits for its loop's last events, and how often it looks.
const END_TIMEOUT: Duration = Duration::from_secs(3);
const END_POLL_INTERVAL: Duration = Duration::from_millis(10);

#[pyclass(frozen, get_all, module = "downpour._native")]
pub(crate) struct MetricEvent {
    /// "train", "validation", "stream" or "tables".
    kind: &'static str,
    /// The number of steps that all workers have trained.
    step: u64,
    /// The metrics by name, as a JSON object.
    metrics: String,
}

/// The events of one job that Python has yet to take. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct MetricQueue(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    events: VecDeque<MetricEvent>,
    step: u64,
    /// The start of the current loop.
    started: Option<Instant>,
    /// `None` while a count is running.
    next_count: Option<Instant>,
    has_loop: bool,
}

impl State {
    fn observe(&mut self, event: &events::MetricEvent) {
        match event {
            events::MetricEvent::LoopStarted(_) => {
                let now = Some(Instant::now());
                *self = Self { started: now, next_count: now, has_loop: true, ..Self::default() };
            }
            events::MetricEvent::Stepped { job_steps, .. } => {
                self.step = self.step.max(*job_steps);
            }
            events::MetricEvent::Interval(interval) => {
                self.push("train", self.step, &defined(&interval.values()));
            }
            events::MetricEvent::StreamWindow(window) if self.step > 0 => {
                self.push("stream", self.step, &defined(&window.values()));
            }
            events::MetricEvent::ValidationRecorded { job_steps, result } => {
                self.push("validation", *job_steps, result);
            }
            _ => {}
        }
    }

    fn push(&mut self, kind: &'static str, step: u64, metrics: &Value) {
        if self.events.len() == EVENTS_MAX {
            self.events.pop_front();
        }
        self.events.push_back(MetricEvent { kind, step, metrics: metrics.to_string() });
    }
}

fn defined(values: &[(&str, Option<f64>)]) -> Value {
    let defined = values.iter().filter_map(|&(name, value)| Some((name.into(), value?.into())));
    Value::Object(defined.collect())
}

impl MetricQueue {
    pub(crate) fn subscribe(job: &engine::Job) -> Self {
        let queue = Self::default();
        let subscriber = queue.clone();
        job.events().subscribe(move |event| subscriber.0.lock().observe(event));
        queue
    }

    pub(crate) fn take(&self) -> Vec<MetricEvent> {
        self.0.lock().events.drain(..).collect()
    }

    /// Records that the training loop has emitted its last event.
    pub(crate) fn end_loop(&self) {
        self.0.lock().has_loop = false;
    }

    /// Waits a short time for [`MetricQueue::end_loop`]. A loop ends on another thread, and after a
    /// signal only once the interrupted call has returned.
    pub(crate) fn wait_for_end(&self) {
        let started = Instant::now();
        while self.0.lock().has_loop && started.elapsed() < END_TIMEOUT {
            std::thread::sleep(END_POLL_INTERVAL);
        }
    }

    /// Counts the rows of the tables. A failure only leaves a gap in their curves.
    pub(crate) fn count_rows(&self, connection: &Connection) {
        if let Some((step, rows)) = count_rows(connection, COUNT_TIMEOUT) {
            self.0.lock().push("tables", step, &rows);
        }
    }

    /// Like [`MetricQueue::count_rows`], but on another thread, and only if a count is due.
    pub(crate) fn count_rows_if_due(&self, connection: &Connection) {
        let now = Instant::now();
        let mut state = self.0.lock();
        let Some(started) = state.started else { return };
        if state.next_count.take_if(|due| *due <= now).is_none() {
            return;
        }
        let queue = self.clone();
        let connection = connection.clone();
        _ = std::thread::Builder::new().name("downpour-count".into()).spawn(move || {
            let counted = count_rows(&connection, BACKGROUND_COUNT_TIMEOUT);
            let pause = (now.elapsed() * COUNT_SPACING).max(started.elapsed() / COUNT_AGE_DIVISOR);
            let mut state = queue.0.lock();
            // The count of an earlier loop does not belong to the current one.
            if state.started == Some(started) {
                state.next_count = Some(Instant::now() + pause.max(COUNT_INTERVAL_MIN));
                if let Some((step, rows)) = counted {
                    state.push("tables", step, &rows);
                }
            }
        });
    }
}

/// Returns the job's steps, and the rows of each table.
fn count_rows(connection: &Connection, timeout: Duration) -> Option<(u64, Value)> {
    let sizes = connection.table_sizes(timeout)?;
    let rows = sizes.rows.into_iter().map(|(table, rows)| (format!("rows/{table}"), rows.into()));
    Some((sizes.job_steps, Map::from_iter(rows).into()))
}
