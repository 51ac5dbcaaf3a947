//! The lag and the quality of a job that trains on a stream.

use std::fmt;
use std::time::SystemTime;

use serde::Serialize;

use crate::v1;

/// A job's progress through its stream.
#[derive(Clone, Debug, Serialize)]
pub struct Stream {
    /// The estimated number of untrained records, as of a worker's last look at the source.
    pub lag_records: u64,
    /// How far training is behind, which is at least the age of the oldest unfinished task.
    pub lag_seconds: Option<f64>,
    /// The number of records that could not be trained.
    pub malformed: u64,
    /// The number of records that workers have found in the skipped ranges.
    pub skipped: u64,
    /// The ranges of time that an operator has left out.
    pub skipped_ranges: Vec<v1::TimeRange>,
    /// The estimated number of records in the tasks that are cut and not done.
    pub unfinished_records: u64,
    /// The latest windows of progressive validation, oldest first.
    pub windows: Vec<v1::QualityWindow>,
    /// Why new checkpoints are withheld from model servers until an operator decides.
    pub breach: Option<String>,
    /// Why they are withheld until good windows follow.
    pub doubt: Option<String>,
    /// What the open window lacks to meet the quality limit.
    pub shortage: Option<String>,
    /// With a quality limit, the newest checkpoint that may be served.
    pub approved: Option<String>,
}

impl Stream {
    /// Returns `None` unless `queue` is that of a stream.
    #[must_use]
    pub fn new(queue: &v1::TaskQueueView) -> Option<Self> {
        let view = queue.stream.as_ref()?;
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Some(Self {
            lag_records: view.lag_records,
            lag_seconds: view.lag_seconds(now.as_millis() as u64),
            malformed: view.malformed,
            skipped: view.skipped,
            skipped_ranges: view.skipped_ranges.clone(),
            unfinished_records: view.lag_records.saturating_sub(view.backlog),
            windows: view.windows.clone(),
            breach: view.breach.clone(),
            doubt: view.doubt.clone(),
            shortage: view.shortage.clone(),
            approved: view.approved.clone(),
        })
    }

    /// Returns a warning if checkpoints are withheld.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        if let Some(doubt) = &self.doubt {
            return Some(format!(
                "checkpoints are withheld from model servers until good windows follow, because \
                 {doubt}, which may be chance"
            ));
        }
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
        self.shortage.iter().try_for_each(|shortage| write!(f, "\nundecided: {shortage}"))?;
        self.warning().iter().try_for_each(|warning| write!(f, "\n{warning}"))
    }
}
