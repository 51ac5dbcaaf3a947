//! Compiles the `.proto` files without an installed `protoc`.

/// Messages that checkpoints store as JSON: variable definitions and snapshot metadata.
const IN_CHECKPOINTS: &[&str] = &[
    "JobSpec",
    "Variable",
    "VariableSpec",
    "TableSpec",
    "Storage",
    "DenseSpec",
    "Init",
    "UniformInit",
    "NormalInit",
    "Optimizer",
    "OptimizerHistory",
    "Projection",
    "Schedule",
    "StepSchedule",
    "CosineSchedule",
    "Sgd",
    "Adagrad",
    "Adam",
    "AdamW",
    "Momentum",
    "RmsProp",
    "Ftrl",
    "Average",
    "Merge",
    "Count",
    "Latest",
    "ClosedSessions",
    "SnapshotMetadata",
    "SnapshotVariable",
    "TableState",
    "AgeMark",
    "CounterGeneration",
    "SnapshotEpoch",
    "SnapshotSession",
    "SnapshotRejection",
    "Rejection",
    "TaskQueueRecord",
    "TaskQueuePlan",
    "ShuffleShape",
    "TaskQueueHolder",
    "PositionRange",
    "TaskOffset",
    "UnpushedTask",
    "Suspect",
    "FailedRecords",
    "RunMarks",
    "JobProgress",
    "RowUpdates",
    "StreamRecord",
    "StreamTask",
    "TaskOrigin",
    "StreamPosition",
    "TimeRange",
    "Runs",
    "ClaimRecord",
    "Claimant",
    "QualityRecord",
    "QualityLimits",
    "QualityWindow",
    "Scores",
    "Candidate",
    "Validation",
    "ValidationSchedule",
    "BestCheckpoint",
    "ClockTable",
    "ClockUpdate",
    "ParticipantLeft",
    "Membership",
    "Seat",
    "Stage",
    "Round",
    "ModeChange",
    "Consistency",
    "VariableMode",
    "ConsistencyMode",
];

/// Fields that most jobs leave unset. Checkpoints store them only if they are set.
const OMITTED_IF_UNSET: &[&str] = &[
    "DenseSpec.striped",
    "ClockTable.workers",
    "ClockTable.seats",
    "ClockUpdate.effect",
    "ClockUpdate.membership",
    "ParticipantLeft.membership",
    "ParticipantLeft.presence",
    "Round.effect",
    "Round.measured_bits",
    "TaskQueuePlan.shape",
    "TableSpec.row_format",
    "SnapshotMetadata.marks",
    "SnapshotMetadata.progress",
    "SnapshotMetadata.row_updates",
    "RunMarks.asynchronous_tasks",
    "RunMarks.asynchronous_rows",
    "TaskQueueRecord.stream",
    "TaskQueueRecord.earlier_cursors",
    "TaskQueueRecord.validation",
    "TaskQueueRecord.suspects",
    "TaskQueueRecord.failed_records",
    "StreamRecord.skipped_ranges",
    "StreamRecord.skipped",
    "StreamRecord.may_leave",
    "QualityRecord.doubt",
    "QualityRecord.good_windows",
    "StreamTask.cut_ms",
    "StreamTask.origin",
    "TaskQueueRecord.runs",
    "Runs.names",
    "Runs.plans",
    "ClaimRecord.claimants",
    "ClaimRecord.completions",
    "Variable.history",
    "Optimizer.frozen",
    "Optimizer.projection",
    "Schedule.warm_up_epochs",
    "Schedule.decay_epochs",
    "Schedule.warm_up_samples",
    "Schedule.decay_samples",
    "OptimizerHistory.start_samples",
    "OptimizerHistory.start_estimated",
    "TableSpec.storage",
    "OptimizerHistory.declared_storage",
    "OptimizerHistory.finished_runs",
    "SnapshotVariable.table",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "types",
        "consistency",
        "coordinator",
        "operator",
        "raft",
        "shard",
        "clock",
        "replica",
        "checkpoint",
        "task_queue",
        "claim",
        "replacement",
        "stream",
    ]
    .map(|name| format!("downpour/v1/{name}.proto"));
    for file in &files {
        println!("cargo:rerun-if-changed={file}");
    }
    let descriptors = protox::compile(&files, ["."])?;
    // Generate `Bytes` for `bytes` fields, so that decoding slices the receive buffer without
    // copying.
    let mut builder = tonic_prost_build::configure().bytes(".");
    // These messages are handwritten so that their values can be sent without copying.
    for name in ["DenseBlocks", "PulledDense", "RowGradients"] {
        builder = builder.extern_path(
            format!(".downpour.v1.{name}"),
            format!("crate::frame::scattered::{name}"),
        );
    }
    // Most jobs read no stream, and their commands and statuses should stay small.
    for message in ["TaskQueueRecord", "TaskQueueView", "AdvanceTaskQueueRequest"] {
        builder = builder.boxed(format!(".downpour.v1.{message}.stream"));
    }
    // Most jobs have no failures either.
    builder = builder.boxed(".downpour.v1.AdvanceTaskQueueRequest.attempts");
    builder = builder.boxed(".downpour.v1.TaskQueueRecord.failed_records");
    for name in IN_CHECKPOINTS {
        let path = format!(".downpour.v1.{name}");
        builder = builder
            .type_attribute(&path, "#[derive(serde::Serialize, serde::Deserialize)]")
            .message_attribute(&path, "#[serde(default, deny_unknown_fields)]")
            .enum_attribute(&path, "#[serde(rename_all = \"snake_case\")]");
    }
    for field in OMITTED_IF_UNSET {
        let omit = "#[serde(skip_serializing_if = \"crate::convert::is_default\")]";
        builder = builder.field_attribute(format!(".downpour.v1.{field}"), omit);
    }
    builder.compile_fds(descriptors)?;
    Ok(())
}
