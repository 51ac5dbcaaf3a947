//! Detects jobs whose checkpoints are failing or overdue.

use std::time::{Duration, SystemTime};

use humantime::format_duration;

use crate::v1;

/// Grace period on top of three intervals, because checkpoints of a large job can take this long.
const GRACE_PERIOD: Duration = Duration::from_secs(30 * 60);

/// Returns a warning if the job's checkpoints are failing or overdue.
pub(super) fn unsaved_warning(job: &v1::JobStatus) -> Option<String> {
    let checkpoints = job.checkpoints.as_ref()?;
    if let Some(open) = checkpoints.open.as_ref().and_then(|open| open.spec.as_ref())
        && let Some(failure) =
            job.file_failures.iter().find(|failure| failure.checkpoint == open.checkpoint)
    {
        return Some(format!("checkpoint {} is failing {}", open.checkpoint, failure.problem));
    }
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    warning_at(checkpoints, now)
}

/// Returns the warning about ended checkpoints as of `now`, given as time since the Unix epoch.
fn warning_at(checkpoints: &v1::JobCheckpoints, now: Duration) -> Option<String> {
    let location = checkpoints.scheduled();
    if location.taken_over {
        return Some(format!(
            "it is no longer saved, because another cluster has taken over {}",
            location.uri
        ));
    }
    let failed = last_failure(location.complete.as_ref(), location.failed.as_ref())
        .or_else(|| last_failure(checkpoints.complete.as_ref(), checkpoints.failed.as_ref()));
    let saved_at = location.complete.as_ref().map(v1::EndedCheckpoint::current_ms);
    let age = saved_at.map(|unix_ms| now.saturating_sub(Duration::from_millis(unix_ms)));
    let every_ms = checkpoints.schedule.as_ref().map_or(0, |schedule| schedule.every_ms);
    let age_max = Duration::from_millis(every_ms.saturating_mul(3)) + GRACE_PERIOD;
    let is_late = every_ms > 0 && age.is_some_and(|age| age > age_max);
    let since = match age.map(|age| Duration::from_secs(age.as_secs())) {
        Some(age) => format!("last checkpoint was {} ago", format_duration(age)),
        None => "no checkpoint has completed".into(),
    };
    match failed {
        Some(failed) => Some(format!("{since}: {}", failed.error)),
        None => is_late.then_some(since),
    }
}

/// Returns `failed` if no checkpoint has completed since.
fn last_failure<'a>(
    complete: Option<&v1::EndedCheckpoint>,
    failed: Option<&'a v1::EndedCheckpoint>,
) -> Option<&'a v1::EndedCheckpoint> {
    let complete_ms = complete.map(|complete| complete.created_ms);
    failed.filter(|failed| !failed.canceled && Some(failed.created_ms) > complete_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_about_overdue_checkpoints_but_not_slow_ones() {
        let ended = |minutes: u64, error: &str| v1::EndedCheckpoint {
            created_ms: minutes * 60_000,
            error: error.into(),
            ..Default::default()
        };
        let saved = ended(100, "");
        let own = v1::CheckpointLocation { complete: Some(saved.clone()), ..Default::default() };
        let mut checkpoints = v1::JobCheckpoints {
            // A checkpoint in another location does not count.
            complete: Some(ended(105, "")),
            locations: vec![own],
            schedule: Some(v1::CheckpointSchedule { every_ms: 600_000, ..Default::default() }),
            ..Default::default()
        };
        let at = |checkpoints: &_, minutes: u64| {
            warning_at(checkpoints, Duration::from_secs(minutes * 60))
        };
        assert_eq!(at(&checkpoints, 160), None);
        assert_eq!(at(&checkpoints, 161).as_deref(), Some("last checkpoint was 1h 1m ago"));
        let mut idle = checkpoints.clone();
        let unchanged_ms = 158 * 60_000;
        idle.locations[0].complete = Some(v1::EndedCheckpoint { unchanged_ms, ..saved });
        assert_eq!(at(&idle, 161), None, "the job has not changed");
        checkpoints.locations[0].failed = Some(ended(90, "old"));
        assert_eq!(at(&checkpoints, 131), None, "a later checkpoint completed");
        checkpoints.locations[0].failed = Some(ended(110, "no credentials"));
        let expected = "last checkpoint was 11m ago: no credentials";
        assert_eq!(at(&checkpoints, 111).as_deref(), Some(expected));
        checkpoints.locations[0].complete = None;
        let expected = "no checkpoint has completed: no credentials";
        assert_eq!(at(&checkpoints, 111).as_deref(), Some(expected));
        checkpoints.schedule =
            Some(v1::CheckpointSchedule { by_operator: true, ..Default::default() });
        assert_eq!(at(&checkpoints, 999), None, "the schedule is off");
    }
}
