//! Forwards `tracing` events to Python's `logging`.
//!
//! Background threads only queue their events. A thread that took the GIL could deadlock with the
//! caller, or crash while the interpreter exits.

use std::collections::BTreeSet;
use std::fmt::{Debug, Write as _};
use std::sync::OnceLock;
use std::sync::mpsc::{self, Receiver, SyncSender};

use parking_lot::Mutex;
use pyo3::prelude::*;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt as _};

/// Events beyond this many are dropped until Python calls into the module again.
const QUEUE_MAX: usize = 4096;

/// Levels of Python's `logging`.
const DEBUG: u8 = 10;
const INFO: u8 = 20;
const WARNING: u8 = 30;
const ERROR: u8 = 40;

struct Record {
    level: u8,
    message: String,
}

static QUEUE: OnceLock<Mutex<Receiver<Record>>> = OnceLock::new();

/// The sender, and the warnings about data so far. Every evaluation or epoch that opens the same
/// files would repeat those.
struct Queue(SyncSender<Record>, Mutex<BTreeSet<String>>);

impl<S: Subscriber> Layer<S> for Queue {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut message = String::new();
        let mut fields = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| match field.name() {
            "message" => _ = write!(message, "{value:?}"),
            name => _ = write!(fields, " {name}={value:?}"),
        });
        let level = match *event.metadata().level() {
            Level::ERROR => ERROR,
            Level::WARN => WARNING,
            Level::INFO => INFO,
            _ => DEBUG,
        };
        message += &fields;
        let target = event.metadata().target();
        let is_about_data = level == WARNING && target.starts_with("downpour_data");
        // After a fork, the lock may belong to a thread that no longer exists.
        if !is_about_data || self.1.try_lock().is_none_or(|mut seen| seen.insert(message.clone())) {
            _ = self.0.try_send(Record { level, message });
        }
    }
}

/// Logs the queued events. The first call starts collecting them; the module's programs never make
/// it, because they install their own subscriber.
pub(crate) fn flush(py: Python<'_>) -> PyResult<()> {
    let queue = QUEUE.get_or_init(|| {
        let (sender, receiver) = mpsc::sync_channel(QUEUE_MAX);
        let own = Targets::new().with_target("downpour", Level::DEBUG);
        _ = tracing::subscriber::set_global_default(
            tracing_subscriber::registry().with(Queue(sender, Mutex::default())).with(own),
        );
        Mutex::new(receiver)
    });
    let records = queue.try_lock().map(|queue| Vec::from_iter(queue.try_iter()));
    for Record { level, message } in records.unwrap_or_default() {
        let logger = py.import("logging")?.call_method1("getLogger", ("downpour",))?;
        logger.call_method1("log", (level, &message))?;
    }
    Ok(())
}
