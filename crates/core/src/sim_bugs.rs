//! Planted bugs, which the simulation (docs/internals/simulation.md) enables to prove that it
//! detects them. In all other builds, [`planted`] is a constant `false` and costs nothing.

/// A planted bug that violates an invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A push is acknowledged before the backups have it.
    AckBeforeBackup,
    /// A duplicate push is acknowledged before the original is committed.
    RepeatBeforeCommit,
    /// A new primary serves without fencing the other replicas and catching them up.
    SkipFenceAndCatchUp,
    /// A server outside the in-sync set is promoted.
    PromoteOutsider,
    /// A server that restarts empty under its old name is mistaken for its previous incarnation.
    KeepIncarnation,
    /// A shard forgets that a session was closed.
    DropClosedMark,
    /// A Raft message is sent before the state that it depends on is persisted.
    SendBeforeDisk,
    /// Checkpoint files have the same name in every primary epoch, so a deposed primary can
    /// overwrite them.
    StaleCheckpoint,
    /// Snapshot rows carry optimizer slots from a later point in time.
    TornSnapshotSlots,
    /// A shard snapshot omits the dedup table.
    ForgetDedupTable,
    /// A server that the coordinators cannot reach keeps serving forever.
    ForgetIsolation,
    /// A push is acknowledged with fewer in-sync replicas than the job requires.
    IgnoreMinInSync,
    /// A shard ignores the closing of an older session after a newer one was closed.
    CloseOnlyNewest,
    /// Coordinators that start from a snapshot reuse the IDs of closed sessions.
    ReuseSessionNumbers,
    /// When a server does not serve several of a pull's shards, the client retries only the last
    /// one.
    RetryOnlyLastShard,
    /// A shard that may only be unreachable is rolled back while its primary can still acknowledge
    /// pushes.
    RollBackTooEarly,
    /// A primary does not log a change of hyper-parameters that keeps the optimizer state.
    SkipRateChange,
    /// An incremental snapshot omits the keys of the rows that were evicted.
    ForgetRemovals,
    /// A replica that is built from a snapshot starts with empty admission counters.
    ForgetAdmissionCounts,
    /// The offset of a task that was handed over still applies in the next epoch.
    KeepTaskOffset,
    /// Stochastic rounding depends on state that is not replicated.
    LocalRounding,
    /// A record lacks the summaries with which the primary has shortened its steps.
    DampOnlyOnPrimary,
    /// A snapshot lacks the leads of the latest weights over their average.
    ForgetLeads,
    /// A new primary starts the ramp from the beginning.
    ForgetRamp,
    /// A coordinator answers the servers of another cluster, which then drop their shards.
    AcceptOtherCluster,
    /// A job takes its location back from the cluster that has resumed from it.
    KeepWritingAfterTakeover,
    /// The checkpoint with the highest name is the current model, even after a restore.
    NewestNameWins,
    /// A shard applies a step of a task again.
    IgnoreMarks,
    /// A shard snapshot omits the marks.
    ForgetMarks,
    /// A task queue accepts tasks that do not start at its cursor.
    AcceptStaleCut,
    /// A checkpoint lacks the tasks that were cut after its start.
    ForgetLateTasks,
    /// A lost shard rolls back alone, although the job could train its tasks again.
    RollBackAlone,
    /// The part of a claim counts as done when its holder's session ends.
    FinishAbandonedPart,
    /// A stalled holder loses its part, but its session stays open.
    KeepStalledSession,
    /// A holder may write while a checkpoint from before its claim is in progress.
    WriteIntoCheckpoint,
    /// A job returns to a checkpoint before all of its workers have asked for that.
    ReplaceUnderWorker,
    /// A slow server keeps the primaries whose replicas cannot move.
    KeepSlowPrimary,
    /// A shard accepts pushes after it was saved for another number of shards.
    PushAfterSeal,
    /// A new shard is loaded from an incremental checkpoint without its base.
    ReshardWithoutBase,
    /// A round does not wait for a member that starts late or is between two loops.
    IgnoreRoster,
    /// A round applies the gradients of the other members after one has overflowed.
    ApplyOverflow,
    /// A worker that hands its tasks over counts as a failure of their rows.
    CountStops,
    /// A row from the disk is installed although it has changed since the read.
    InstallStaleRow,
    /// A snapshot loses a row that moves to the disk before the snapshot has reached it.
    SnapshotMissesSpilledRow,
    /// A row from the disk is used without comparing its checksum.
    IgnoreRowChecksum,
    /// A shard applies the gradients that were computed before a deletion to its keys.
    ReviveDeletedRows,
    /// A snapshot lacks the keys of the recent deletions.
    ForgetDeletions,
}

impl Bug {
    /// All bugs, with their command-line names.
    pub const ALL: [(&'static str, Bug); 47] = [
        ("ack-before-backup", Bug::AckBeforeBackup),
        ("repeat-before-commit", Bug::RepeatBeforeCommit),
        ("skip-fence-and-catch-up", Bug::SkipFenceAndCatchUp),
        ("promote-outsider", Bug::PromoteOutsider),
        ("keep-incarnation", Bug::KeepIncarnation),
        ("drop-closed-mark", Bug::DropClosedMark),
        ("send-before-disk", Bug::SendBeforeDisk),
        ("stale-checkpoint", Bug::StaleCheckpoint),
        ("torn-snapshot-slots", Bug::TornSnapshotSlots),
        ("forget-dedup-table", Bug::ForgetDedupTable),
        ("forget-isolation", Bug::ForgetIsolation),
        ("ignore-min-in-sync", Bug::IgnoreMinInSync),
        ("close-only-newest", Bug::CloseOnlyNewest),
        ("reuse-session-numbers", Bug::ReuseSessionNumbers),
        ("retry-only-last-shard", Bug::RetryOnlyLastShard),
        ("roll-back-too-early", Bug::RollBackTooEarly),
        ("skip-rate-change", Bug::SkipRateChange),
        ("forget-removals", Bug::ForgetRemovals),
        ("forget-admission-counts", Bug::ForgetAdmissionCounts),
        ("keep-task-offset", Bug::KeepTaskOffset),
        ("local-rounding", Bug::LocalRounding),
        ("damp-only-on-primary", Bug::DampOnlyOnPrimary),
        ("forget-leads", Bug::ForgetLeads),
        ("forget-ramp", Bug::ForgetRamp),
        ("accept-other-cluster", Bug::AcceptOtherCluster),
        ("keep-writing-after-takeover", Bug::KeepWritingAfterTakeover),
        ("newest-name-wins", Bug::NewestNameWins),
        ("ignore-marks", Bug::IgnoreMarks),
        ("forget-marks", Bug::ForgetMarks),
        ("accept-stale-cut", Bug::AcceptStaleCut),
        ("forget-late-tasks", Bug::ForgetLateTasks),
        ("roll-back-alone", Bug::RollBackAlone),
        ("finish-abandoned-part", Bug::FinishAbandonedPart),
        ("keep-stalled-session", Bug::KeepStalledSession),
        ("write-into-checkpoint", Bug::WriteIntoCheckpoint),
        ("replace-under-worker", Bug::ReplaceUnderWorker),
        ("keep-slow-primary", Bug::KeepSlowPrimary),
        ("push-after-seal", Bug::PushAfterSeal),
        ("reshard-without-base", Bug::ReshardWithoutBase),
        ("ignore-roster", Bug::IgnoreRoster),
        ("apply-overflow", Bug::ApplyOverflow),
        ("count-stops", Bug::CountStops),
        ("install-stale-row", Bug::InstallStaleRow),
        ("snapshot-misses-spilled-row", Bug::SnapshotMissesSpilledRow),
        ("ignore-row-checksum", Bug::IgnoreRowChecksum),
        ("revive-deleted-rows", Bug::ReviveDeletedRows),
        ("forget-deletions", Bug::ForgetDeletions),
    ];
}

/// Returns true if the bug is enabled, which it never is outside the simulation.
#[cfg(not(feature = "sim"))]
#[must_use]
#[inline(always)]
pub const fn planted(_: Bug) -> bool {
    false
}

#[cfg(feature = "sim")]
static PLANTED: std::sync::OnceLock<Bug> = std::sync::OnceLock::new();

/// Returns true if `bug` is enabled.
#[cfg(feature = "sim")]
#[must_use]
pub fn planted(bug: Bug) -> bool {
    PLANTED.get() == Some(&bug)
}

/// Enables `bug` for the rest of the process. Only the first call has an effect.
#[cfg(feature = "sim")]
pub fn plant(bug: Bug) {
    PLANTED.get_or_init(|| bug);
}
