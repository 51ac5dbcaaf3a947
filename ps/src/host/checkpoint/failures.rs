//! Failures to load or save checkpoint files, which heartbeats report to the coordinators.

use std::sync::Arc;

use dashmap::DashMap;
use downpour_checkpoint::Error;
use downpour_core::cluster::view::JobView;
use downpour_core::id::{JobId, PrimaryEpoch};
use downpour_proto::v1;

use crate::host::hosted::ShardKey;

/// Maximum number of file failures per heartbeat.
const FILE_FAILURES_MAX: usize = 100;

/// Whether retrying a failed load or save can help.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Severity {
    Temporary,
    /// A file is missing, or the store refuses this server.
    Permanent,
    /// A file is corrupt.
    Damaged,
}

impl Severity {
    /// Returns `Permanent` if `is_permanent` holds for the store error that caused `error`.
    pub(crate) fn of(error: &anyhow::Error, is_permanent: impl Fn(&Error) -> bool) -> Self {
        let permanent = error.chain().filter_map(|cause| cause.downcast_ref()).any(is_permanent);
        if permanent { Self::Permanent } else { Self::Temporary }
    }
}

/// The most recent error for each shard and checkpoint.
#[derive(Debug, Default)]
pub(crate) struct FileFailures(DashMap<(ShardKey, String), v1::FileFailure>);

impl FileFailures {
    /// Records a failure to load or save a shard. Heartbeats report it until the operation succeeds
    /// or is no longer needed.
    pub(crate) fn record(
        &self,
        (key, epoch): (ShardKey, PrimaryEpoch),
        checkpoint: &str,
        (server, problem): (&str, &anyhow::Error),
        severity: Severity,
    ) {
        let failure = v1::FileFailure {
            job: key.job.0,
            shard: key.shard.0,
            epoch: epoch.0,
            problem: format!("on server {server}: {problem:#}"),
            checkpoint: checkpoint.into(),
            damaged: severity == Severity::Damaged,
            permanent: severity != Severity::Temporary,
        };
        self.0.insert((key, checkpoint.to_owned()), failure);
    }

    /// Clears the recorded failure after a successful load or save.
    pub(crate) fn clear(&self, key: ShardKey, checkpoint: &str) {
        self.0.remove(&(key, checkpoint.to_owned()));
    }

    /// Returns the current file failures, at most `FILE_FAILURES_MAX` to keep heartbeats small.
    pub(crate) fn current(
        &self,
        view: impl Fn(JobId) -> Option<Arc<JobView>>,
    ) -> Vec<v1::FileFailure> {
        self.0.retain(|(key, checkpoint), _| {
            let Some(view) = view(key.job) else { return false };
            let saved = view.requests.checkpoint.as_ref().map(|spec| &spec.checkpoint);
            let loaded = view.requests.restore_of(key.shard).map(|spec| spec.checkpoint);
            saved == Some(checkpoint) || loaded.as_ref() == Some(checkpoint)
        });
        let failures = self.0.iter().map(|entry| entry.value().clone());
        failures.take(FILE_FAILURES_MAX).collect()
    }
}
