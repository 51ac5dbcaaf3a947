use std::ops::Range;

use downpour_core::model::spec::check_range;
use downpour_core::protocol::quality::{
    BINS, Candidate, DOUBT_WINDOWS, Doubt, Finite, Limits, Quality, Scores, Times, WINDOWS_MAX,
    Window,
};
use downpour_core::protocol::task_queue::{
    CURSOR_BYTES_MAX, DEFINITIONS_BYTES_MAX, OFFSETS_MAX, Proposal, SKIPPED_RANGES_MAX,
    StreamChange, StreamPosition, StreamRequest, StreamState, StreamTask, TaskOrigin, TaskReport,
};

use crate::{Invalid, v1};

/// Maximum number of tasks in a proposal.
const PROPOSED_TASKS_MAX: u64 = 16;
/// Maximum length of a task's definition, in bytes.
const DEFINITION_BYTES_MAX: u64 = 4096;

impl TryFrom<v1::StreamRequest> for StreamRequest {
    type Error = Invalid;

    fn try_from(request: v1::StreamRequest) -> Result<Self, Invalid> {
        let report = |report| {
            let v1::TaskReport { position, written_ms, malformed, skipped, scores } = report;
            let scores = scores.unwrap_or_default().try_into()?;
            Ok((position, TaskReport { written_ms, malformed, skipped, scores }))
        };
        check_range("breach", request.breach.as_ref().map_or(0, String::len) as u64, 0, 1024)?;
        Ok(Self {
            breach: request.breach,
            revision: request.revision,
            clock_ms: request.clock_ms,
            proposal: request.proposal.map(Proposal::try_from).transpose()?,
            reports: request.reports.into_iter().map(report).collect::<Result<_, Invalid>>()?,
        })
    }
}

impl TryFrom<v1::Proposal> for Proposal {
    type Error = Invalid;

    fn try_from(proposal: v1::Proposal) -> Result<Self, Invalid> {
        let v1::Proposal { tasks, cursor, records, backlog, is_last } = proposal;
        check_range("proposal.tasks", tasks.len() as u64, 0, PROPOSED_TASKS_MAX)?;
        for task in &tasks {
            check_range("proposal.tasks", task.len() as u64, 1, DEFINITION_BYTES_MAX)?;
        }
        if cursor.is_some() || !tasks.is_empty() {
            let bytes = cursor.as_ref().map_or(0, String::len);
            check_range("proposal.cursor", bytes as u64, 1, CURSOR_BYTES_MAX as u64)?;
        }
        Ok(Self { tasks, cursor, records, backlog, is_last })
    }
}

impl From<(&u32, &StreamTask)> for v1::StreamTask {
    fn from((&position, task): (&u32, &StreamTask)) -> Self {
        let definition = task.definition.to_string();
        let StreamTask { records, is_replay, cut_ms, origin, .. } = *task;
        let origin =
            origin.map(|TaskOrigin { run, task, seed }| v1::TaskOrigin { run, task, seed });
        Self { position, definition, records, is_replay, cut_ms, origin }
    }
}

impl From<v1::StreamTask> for StreamTask {
    fn from(task: v1::StreamTask) -> Self {
        let v1::StreamTask { definition, records, is_replay, cut_ms, origin, .. } = task;
        let origin =
            origin.map(|v1::TaskOrigin { run, task, seed }| TaskOrigin { run, task, seed });
        Self { definition: definition.into(), records, is_replay, cut_ms, origin }
    }
}

impl From<&Range<u64>> for v1::TimeRange {
    fn from(range: &Range<u64>) -> Self {
        Self { from_ms: range.start, until_ms: range.end }
    }
}

fn ranges(ranges: &[v1::TimeRange]) -> Result<Vec<Range<u64>>, Invalid> {
    check_range("skipped_ranges", ranges.len() as u64, 0, SKIPPED_RANGES_MAX as u64)?;
    Ok(ranges.iter().map(|range| range.from_ms..range.until_ms).collect())
}

impl From<String> for v1::StreamPosition {
    fn from(cursor: String) -> Self {
        Self { cursor, ..Self::default() }
    }
}

impl From<(String, StreamPosition)> for v1::StreamPosition {
    fn from((data, position): (String, StreamPosition)) -> Self {
        Self {
            data,
            cursor: position.cursor.to_string(),
            skip_until_ms: position.skip_until_ms,
            skipped_ranges: position.skipped_ranges.iter().map(Into::into).collect(),
            tasks: position.tasks.iter().map(|(task, _)| (&0, task).into()).collect(),
            offsets: position.tasks.iter().map(|(_, offset)| *offset).collect(),
        }
    }
}

impl TryFrom<v1::StreamPosition> for StreamPosition {
    type Error = Invalid;

    fn try_from(position: v1::StreamPosition) -> Result<Self, Invalid> {
        let v1::StreamPosition { cursor, skip_until_ms, skipped_ranges, tasks, offsets, .. } =
            position;
        let count = tasks.len() as u64;
        let bytes = tasks.iter().map(|task| task.definition.len() as u64).sum();
        let bytes_max = DEFINITIONS_BYTES_MAX as u64 + PROPOSED_TASKS_MAX * DEFINITION_BYTES_MAX;
        check_range("position.cursor", cursor.len() as u64, 0, CURSOR_BYTES_MAX as u64)?;
        check_range("position.tasks", count, 0, OFFSETS_MAX as u64)?;
        check_range("position.tasks.definition", bytes, 0, bytes_max)?;
        check_range("position.offsets", offsets.len() as u64, count, count)?;
        Ok(Self {
            cursor: cursor.into(),
            skip_until_ms,
            skipped_ranges: ranges(&skipped_ranges)?,
            tasks: tasks.into_iter().map(Into::into).zip(offsets).collect(),
        })
    }
}

impl TryFrom<v1::ChangeStreamRequest> for StreamChange {
    type Error = Invalid;

    fn try_from(request: v1::ChangeStreamRequest) -> Result<Self, Invalid> {
        use v1::change_stream_request::Change;
        Ok(match request.change.ok_or_else(|| Invalid::new("change", "is required"))? {
            Change::Skip(range) => Self::Skip(range.from_ms..range.until_ms),
            Change::SeekMs(time_ms) => Self::Seek(time_ms),
            Change::RewindMs(time_ms) => Self::Rewind(time_ms),
            Change::Leave(_) => Self::Leave,
        })
    }
}

impl From<&StreamState> for v1::StreamView {
    fn from(stream: &StreamState) -> Self {
        let quality = &stream.quality;
        Self {
            revision: stream.revision,
            skip_until_ms: stream.skip_until_ms,
            is_ending: stream.is_ending,
            backlog: stream.backlog,
            lag_records: stream.lag_records(),
            trained_ms: stream.trained_ms(),
            malformed: stream.malformed,
            skipped_ranges: stream.skipped_ranges.iter().map(Into::into).collect(),
            skipped: stream.skipped,
            may_leave: stream.may_leave,
            windows: quality.windows.iter().map(Into::into).collect(),
            breach: quality.breach.clone(),
            doubt: quality.doubt.as_ref().map(|doubt| doubt.reason.clone()),
            shortage: quality.shortage(),
            approved: quality.approved.as_ref().map(|approved| approved.checkpoint.clone()),
        }
    }
}

impl v1::StreamView {
    /// Returns how far training is behind the stream at the time `now_ms`, if that is known.
    #[must_use]
    pub fn lag_seconds(&self, now_ms: u64) -> Option<f64> {
        (self.trained_ms > 0).then(|| now_ms.saturating_sub(self.trained_ms) as f64 / 1000.0)
    }
}

impl From<StreamState> for v1::StreamRecord {
    fn from(stream: StreamState) -> Self {
        Self {
            cursor: stream.cursor.to_string(),
            revision: stream.revision,
            skip_until_ms: stream.skip_until_ms,
            tasks: stream.tasks,
            definitions: stream.definitions.iter().map(Into::into).collect(),
            is_ending: stream.is_ending,
            backlog: stream.backlog,
            written_ms: stream.written_ms,
            caught_up_ms: stream.caught_up_ms,
            malformed: stream.malformed,
            skipped_ranges: stream.skipped_ranges.iter().map(Into::into).collect(),
            skipped: stream.skipped,
            may_leave: stream.may_leave,
            quality: Some(stream.quality.into()),
        }
    }
}

impl TryFrom<v1::StreamRecord> for StreamState {
    type Error = Invalid;

    fn try_from(record: v1::StreamRecord) -> Result<Self, Invalid> {
        check_range("stream.revision", record.revision, 0, u64::MAX / 2)?;
        let task = |task: v1::StreamTask| (task.position, task.into());
        Ok(Self {
            cursor: record.cursor.into(),
            revision: record.revision,
            skip_until_ms: record.skip_until_ms,
            tasks: record.tasks,
            definitions: record.definitions.into_iter().map(task).collect(),
            is_ending: record.is_ending,
            backlog: record.backlog,
            written_ms: record.written_ms,
            caught_up_ms: record.caught_up_ms,
            malformed: record.malformed,
            skipped_ranges: ranges(&record.skipped_ranges)?,
            skipped: record.skipped,
            may_leave: record.may_leave,
            quality: record.quality.unwrap_or_default().try_into()?,
        })
    }
}

impl From<Quality> for v1::QualityRecord {
    fn from(quality: Quality) -> Self {
        let candidate = |Candidate { checkpoint, tasks }| v1::Candidate { checkpoint, tasks };
        Self {
            limits: Some(v1::QualityLimits {
                window_ms: quality.limits.window_ms,
                log_loss_max: quality.limits.log_loss_max.map(Finite::get),
                auc_min: quality.limits.auc_min.map(Finite::get),
            }),
            scores: Some(quality.scores.into()),
            opened_clock_ms: quality.opened.clock_ms,
            opened_written_ms: quality.opened.written_ms,
            tasks_before: quality.tasks_before,
            windows: quality.windows.iter().map(Into::into).collect(),
            breach: quality.breach,
            good_windows: quality.doubt.as_ref().map_or(0, |doubt| doubt.good_windows),
            doubt: quality.doubt.map(|doubt| doubt.reason),
            tasks_approved: quality.tasks_approved,
            approved: quality.approved.map(candidate),
            candidates: quality.candidates.into_iter().map(candidate).collect(),
        }
    }
}

impl TryFrom<v1::QualityRecord> for Quality {
    type Error = Invalid;

    fn try_from(record: v1::QualityRecord) -> Result<Self, Invalid> {
        check_range("quality.windows", record.windows.len() as u64, 0, WINDOWS_MAX as u64)?;
        let good_windows = record.good_windows;
        check_range("quality.good_windows", good_windows.into(), 0, DOUBT_WINDOWS.into())?;
        let candidate = |v1::Candidate { checkpoint, tasks }| Candidate { checkpoint, tasks };
        let window = |window: v1::QualityWindow| Window {
            ended: Times { clock_ms: window.clock_ms, written_ms: window.written_ms },
            samples: window.samples,
            negatives: window.negatives,
            positives: window.positives,
            log_loss: window.log_loss.and_then(Finite::new),
            auc: window.auc.and_then(Finite::new),
            calibration: window.calibration.and_then(Finite::new),
        };
        Ok(Self {
            limits: record.limits.unwrap_or_default().try_into()?,
            scores: record.scores.unwrap_or_default().try_into()?,
            opened: Times {
                clock_ms: record.opened_clock_ms,
                written_ms: record.opened_written_ms,
            },
            tasks_before: record.tasks_before,
            windows: record.windows.into_iter().map(window).collect(),
            breach: record.breach,
            doubt: record.doubt.map(|reason| Doubt { reason, good_windows }),
            tasks_approved: record.tasks_approved,
            approved: record.approved.map(candidate),
            candidates: record.candidates.into_iter().map(candidate).collect(),
        })
    }
}

impl TryFrom<v1::QualityLimits> for Limits {
    type Error = Invalid;

    fn try_from(limits: v1::QualityLimits) -> Result<Self, Invalid> {
        let finite =
            |value| Finite::new(value).ok_or_else(|| Invalid::new("limits", "must be finite"));
        Ok(Self {
            window_ms: limits.window_ms,
            log_loss_max: limits.log_loss_max.map(finite).transpose()?,
            auc_min: limits.auc_min.map(finite).transpose()?,
        })
    }
}

impl From<&Window> for v1::QualityWindow {
    fn from(window: &Window) -> Self {
        Self {
            clock_ms: window.ended.clock_ms,
            written_ms: window.ended.written_ms,
            samples: window.samples,
            negatives: window.negatives,
            positives: window.positives,
            log_loss: window.log_loss.map(Finite::get),
            auc: window.auc.map(Finite::get),
            calibration: window.calibration.map(Finite::get),
        }
    }
}

impl From<Scores> for v1::Scores {
    fn from(scores: Scores) -> Self {
        Self {
            samples: scores.samples,
            loss: scores.loss,
            predicted: scores.predicted,
            bins: scores.bins.into_flattened(),
            class_squares: scores.class_squares.map(Finite::get).into(),
            loss_moments: scores.loss_moments.map(Finite::get).into(),
        }
    }
}

impl TryFrom<v1::Scores> for Scores {
    type Error = Invalid;

    fn try_from(scores: v1::Scores) -> Result<Self, Invalid> {
        let v1::Scores { samples, loss, predicted, bins, class_squares, loss_moments } = scores;
        if ![0, 2 * BINS].contains(&bins.len()) {
            return Err(Invalid::new("scores.bins", format!("must have {} entries", 2 * BINS)));
        }
        Ok(Self {
            samples,
            loss,
            predicted,
            bins: bins.as_chunks().0.to_vec(),
            class_squares: finite_sums("scores.class_squares", &class_squares)?,
            loss_moments: finite_sums("scores.loss_moments", &loss_moments)?,
        })
    }
}

/// Converts `N` sums. An empty list stands for zeros.
fn finite_sums<const N: usize>(field: &'static str, sums: &[f64]) -> Result<[Finite; N], Invalid> {
    if sums.is_empty() {
        return Ok([Finite::default(); N]);
    }
    let finite: Option<Vec<Finite>> = sums.iter().copied().map(Finite::new).collect();
    let array = finite.and_then(|finite| <[Finite; N]>::try_from(finite).ok());
    array.ok_or_else(|| Invalid::new(field, format!("must have {N} finite entries")))
}
