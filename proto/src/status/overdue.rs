//! Detects jobs whose scheduled checkpoints are overdue.

use std::time::{Duration, SystemTime};

use humantime::format_duration;

use crate::v1;

/// Grace period on top of three intervals, because checkpoints of a large job can take this long.
const GRACE_PERIOD: Duration = Duration::from_secs(30 * 60);

/// Returns a warning if the job's scheduled checkpoints are overdue or failing.
pub(super) fn overdue_warning(checkpoints: &v1::JobCheckpoints) -> Option<String> {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    overdue_warning_at(checkpoints, now)
}

/// Returns the warning as of `now`, given as time since the Unix epoch.
fn overdue_warning_at(checkpoints: &v1::JobCheckpoints, now: Duration) -> Option<String> {
    let schedule = checkpoints.schedule.as_ref().filter(|schedule| schedule.is_enabled())?;
    let started_at = |one: &v1::EndedCheckpoint| Duration::from_millis(one.created_ms);
    let last_complete = checkpoints.complete.as_ref().map(started_at);
    let failed =
        checkpoints.failed.as_ref().filter(|failed| Some(started_at(failed)) > last_complete);
    let every = Duration::from_millis(schedule.every_ms);
    // Skip the grace period if the latest attempt failed.
    let slack = if failed.is_some() { Duration::ZERO } else { GRACE_PERIOD };
    let due = last_complete.map(|last_complete| {
        last_complete.saturating_add(every.saturating_mul(3)).saturating_add(slack)
    });
    let late = match due {
        Some(due) => now > due && (schedule.every_ms > 0 || failed.is_some()),
        None => failed.is_some(),
    };
    let since = last_complete.map_or_else(
        || "no checkpoint has completed".to_owned(),
        |last_complete| {
            let seconds = now.saturating_sub(last_complete).as_secs();
            format!("last checkpoint was {} ago", format_duration(Duration::from_secs(seconds)))
        },
    );
    let cause = failed.map_or_else(String::new, |failed| format!(": {}", failed.error));
    late.then(|| format!("{since}{cause}"))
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
        let mut checkpoints = v1::JobCheckpoints {
            complete: Some(ended(100, "")),
            schedule: Some(v1::CheckpointSchedule { every_ms: 600_000, ..Default::default() }),
            ..Default::default()
        };
        let at = |checkpoints: &_, minutes: u64| {
            overdue_warning_at(checkpoints, Duration::from_secs(minutes * 60))
        };
        assert_eq!(at(&checkpoints, 160), None);
        assert_eq!(at(&checkpoints, 161).as_deref(), Some("last checkpoint was 1h 1m ago"));
        checkpoints.failed = Some(ended(90, "old"));
        assert_eq!(at(&checkpoints, 131), None, "a later checkpoint completed");
        checkpoints.failed = Some(ended(110, "no credentials"));
        assert_eq!(at(&checkpoints, 130), None);
        let expected = "last checkpoint was 31m ago: no credentials";
        assert_eq!(at(&checkpoints, 131).as_deref(), Some(expected));
        checkpoints.complete = None;
        let expected = "no checkpoint has completed: no credentials";
        assert_eq!(at(&checkpoints, 111).as_deref(), Some(expected));
        checkpoints.schedule =
            Some(v1::CheckpointSchedule { by_operator: true, ..Default::default() });
        assert_eq!(at(&checkpoints, 999), None, "the schedule is off");
    }
}
