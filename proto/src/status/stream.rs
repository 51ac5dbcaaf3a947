//! The lag and the quality of a job that trains on a stream.

use std::fmt;
use std::time::SystemTime;

use serde::Serialize;

use crate::v1;

/// A job's progress through its stream.
#[derive(Debug, Serialize)]
pub struct Stream {
    /// The estimated number of untrained records, as of a worker's last look at the source.
    pub lag_records: u64,
    /// The time since the newest trained record was written, or the job last had nothing to do.
    pub lag_seconds: Option<f64>,
    /// The number of records that were skipped.
    pub malformed: u64,
    /// The latest windows of progressive validation, oldest first.
    pub windows: Vec<v1::QualityWindow>,
    /// Why new checkpoints are withheld from model servers.
    pub breach: Option<String>,
    /// With a quality limit, the newest checkpoint that may be served.
    pub approved: Option<String>,
}

impl Stream {
    pub(super) fn new(queue: &v1::TaskQueueView) -> Option<Self> {
        let view = queue.stream.as_ref()?;
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Some(Self {
            lag_records: view.lag_records,
            lag_seconds: view.lag_seconds(now.as_millis() as u64),
            malformed: view.malformed,
            windows: view.windows.clone(),
            breach: view.breach.clone(),
            approved: view.approved.clone(),
        })
    }

    /// Returns a warning if checkpoints are withheld.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let breach = self.breach.as_ref()?;
        Some(format!(
            "checkpoints are withheld from model servers, because {breach}; see `psctl \
             checkpoint accept --help`"
        ))
    }
}

impl fmt::Display for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let number = |value: Option<f64>, digits: usize| {
            value.map_or_else(|| "unknown".into(), |value| format!("{value:.digits$}"))
        };
        let Self { lag_records, malformed, .. } = self;
        let seconds = number(self.lag_seconds, 1);
        write!(f, "lag: {lag_records} records, {seconds} seconds\nmalformed: {malformed} records")?;
        if let Some(window) = self.windows.last() {
            let [loss, auc, calibration] =
                [window.log_loss, window.auc, window.calibration].map(|value| number(value, 4));
            write!(f, "\nlast window: log loss {loss}, AUC {auc}, calibration {calibration}")?;
        }
        self.approved.iter().try_for_each(|name| write!(f, "\napproved checkpoint: {name}"))?;
        self.warning().iter().try_for_each(|warning| write!(f, "\n{warning}"))
    }
}
