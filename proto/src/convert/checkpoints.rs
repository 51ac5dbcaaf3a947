//! Queries about the checkpoints of a job.

use crate::v1;

impl v1::CheckpointSchedule {
    /// Returns true if the schedule starts checkpoints. An operator's schedule may disable them.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.every_ms > 0 || self.every_steps > 0 || self.every_epochs > 0
    }
}

impl v1::EndedCheckpoint {
    /// Returns the last time at which the job is known to have had no changes beyond this
    /// checkpoint, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn current_ms(&self) -> u64 {
        self.created_ms.max(self.unchanged_ms)
    }
}

impl v1::JobCheckpoints {
    /// Returns what the job knows of a location.
    #[must_use]
    pub fn location(&self, uri: &str) -> Option<&v1::CheckpointLocation> {
        self.locations.iter().find(|location| location.uri == uri)
    }

    /// Returns the last complete and failed checkpoints in the location of the schedule, or in any
    /// location if no checkpoints are scheduled.
    #[must_use]
    pub fn scheduled(&self) -> v1::CheckpointLocation {
        match self.schedule.as_ref().filter(|schedule| schedule.is_enabled()) {
            Some(schedule) => self.location(&schedule.uri).cloned().unwrap_or_default(),
            None => v1::CheckpointLocation {
                complete: self.complete.clone(),
                failed: self.failed.clone(),
                ..v1::CheckpointLocation::default()
            },
        }
    }

    /// Returns the last complete and the last failed checkpoint of each location.
    pub fn ended(&self) -> impl Iterator<Item = &v1::EndedCheckpoint> {
        self.locations.iter().flat_map(|location| location.complete.iter().chain(&location.failed))
    }

    /// Returns the stopped shards whose every push is in a complete checkpoint of this job, in
    /// ascending order.
    pub fn unchanged_shards(&self, checkpoint: &str) -> impl Iterator<Item = u32> {
        // The names of a job's checkpoints only increase.
        let stopped = self.stopped.iter().filter(move |entry| {
            !entry.unchanged_since.is_empty() && *entry.unchanged_since <= *checkpoint
        });
        stopped.map(|entry| entry.shard)
    }
}
