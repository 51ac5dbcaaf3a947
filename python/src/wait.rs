//! Runs blocking calls so that they release the GIL, can be interrupted, and never unwind into
//! Python.
//!
//! Python handles signals only between bytecodes, so a call runs on a helper thread while the
//! caller checks for them. An interrupted call is abandoned, not canceled: it finishes in the
//! background, which keeps the engine's state consistent.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;

use downpour_engine::{Error, Result};
use pyo3::prelude::*;

use crate::error::{exception, raise};
use crate::logging;

/// Interval between checks for signals and log records.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

type Call = Box<dyn FnOnce() + Send>;

thread_local! {
    /// This thread's helper, unless it is busy with an abandoned call.
    static HELPER: Cell<Option<Local<Sender<Call>>>> = const { Cell::new(None) };
}

fn start_helper() -> Result<Local<Sender<Call>>> {
    let (sender, calls) = mpsc::channel::<Call>();
    let thread = std::thread::Builder::new().name("downpour-call".into());
    thread.spawn(|| calls.into_iter().for_each(|call| call())).map_err(Error::Runtime)?;
    Ok(Local::new(sender))
}

/// Runs `call` and returns its result, or the exception of a signal handler.
pub(crate) fn wait<T: Send + 'static>(
    py: Python<'_>,
    call: impl FnOnce() -> Result<T> + Send + 'static,
) -> PyResult<T> {
    wait_polling(py, call, || Ok(()))
}

/// Like [`wait`], but also runs `poll` on this thread while the call lasts. An exception from
/// `poll` abandons the call.
pub(crate) fn wait_polling<T: Send + 'static>(
    py: Python<'_>,
    call: impl FnOnce() -> Result<T> + Send + 'static,
    poll: impl Fn() -> PyResult<()>,
) -> PyResult<T> {
    logging::flush(py)?;
    let helper = raise(py, HELPER.take().filter(Local::is_own).map_or_else(start_helper, Ok))?;
    let (sender, mut receiver) = mpsc::sync_channel(1);
    // If the helper is gone, the call is dropped and the receiver reports that.
    _ = helper
        .get(py)?
        .send(Box::new(move || _ = sender.send(catch_unwind(AssertUnwindSafe(call)))));
    let outcome = loop {
        let receiver = &mut receiver;
        match py.detach(move || receiver.recv_timeout(POLL_INTERVAL)) {
            Ok(outcome) => break outcome,
            Err(RecvTimeoutError::Disconnected) => break Err(Box::new("a thread has exited")),
            Err(RecvTimeoutError::Timeout) => {
                py.check_signals().and_then(|()| logging::flush(py))?;
                poll()?;
            }
        }
    };
    HELPER.set(Some(helper));
    logging::flush(py)?;
    let result = outcome.map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or_default();
        exception(py, "DownpourError", format!("internal error, please report it: {text}"))
    });
    raise(py, result?)
}

/// A value that only the process that created it may use or drop. After a fork, the child has
/// neither the threads behind the value nor the right to close its connections.
pub(crate) struct Local<T: Send + Sync + 'static> {
    value: Option<Arc<T>>,
    process: u32,
}

impl<T: Send + Sync + 'static> Local<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { value: Some(Arc::new(value)), process: std::process::id() }
    }

    fn is_own(&self) -> bool {
        self.process == std::process::id()
    }

    /// Returns the value, or raises `ForkError` in a child process.
    pub(crate) fn get(&self, py: Python<'_>) -> PyResult<&Arc<T>> {
        self.value.as_ref().filter(|_| self.is_own()).ok_or_else(|| {
            let message = format!(
                "this Downpour object belongs to process {} and cannot be used after a fork; use \
                 it only in that process, or call downpour.connect() again in this one",
                self.process
            );
            exception(py, "ForkError", message)
        })
    }

    /// Runs `call` on the value with [`wait`].
    pub(crate) fn wait<R: Send + 'static>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(&T) -> Result<R> + Send + 'static,
    ) -> PyResult<R> {
        let value = self.get(py)?.clone();
        wait(py, move || call(&value))
    }
}

impl<T: Send + Sync + 'static> Drop for Local<T> {
    fn drop(&mut self) {
        if !self.is_own() {
            std::mem::forget(self.value.take());
        }
    }
}
