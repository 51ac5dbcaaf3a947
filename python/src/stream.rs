//! Turns a `downpour.Stream` into paths.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use downpour_engine::{Start, StreamOptions, Streaming};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::data::Paths;
use crate::job::Job;
use crate::wait::Local;

/// The arguments of `downpour.Stream`.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct Options {
    starts_at_end: bool,
    start_ms: Option<u64>,
    follow: bool,
    properties: BTreeMap<String, String>,
    schema_registry: Option<String>,
    skip_rewrites: bool,
    max_delay: String,
    max_malformed: f64,
    window: String,
    max_log_loss: Option<f64>,
    min_auc: Option<f64>,
}

fn duration(name: &str, text: &str) -> PyResult<Duration> {
    let parsed = humantime::parse_duration(text).ok().filter(|duration| !duration.is_zero());
    parsed.ok_or_else(|| {
        PyValueError::new_err(format!(
            "{name} must be a time such as '500ms' or '5m', got {text:?}"
        ))
    })
}

#[pyfunction]
pub(crate) fn stream_paths(
    py: Python<'_>,
    job: &Job,
    path: &str,
    options: Options,
) -> PyResult<Paths> {
    let start = match options.start_ms {
        Some(start_ms) => Start::Time(UNIX_EPOCH + Duration::from_millis(start_ms)),
        None if options.starts_at_end => Start::Latest,
        None => Start::Earliest,
    };
    let Options { properties, schema_registry, skip_rewrites, .. } = options;
    let streaming = Streaming {
        source: StreamOptions { start, properties, schema_registry, skip_rewrites },
        follow: options.follow,
        max_delay: duration("max_delay", &options.max_delay)?,
        max_malformed: options.max_malformed,
        window: duration("window", &options.window)?,
        max_log_loss: options.max_log_loss,
        min_auc: options.min_auc,
    };
    let stop = job.0.get(py)?.job.stop_token();
    let paths = downpour_engine::Paths::stream(path, streaming, stop.clone());
    Ok(Paths(Local::new(paths), Some(stop)))
}
