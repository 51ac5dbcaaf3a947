//! The flags that the libraries' messages name.

use downpour_core::setting::Setting;

pub(crate) fn flag(setting: Setting<'_>) -> Option<String> {
    let words = match setting {
        Setting::Job => "--job",
        Setting::Fresh => "--fresh",
        Setting::WorkerIndex | Setting::Named("worker") => "--worker-index",
        Setting::Checkpoints | Setting::Named("checkpoints") => "--checkpoint-to",
        Setting::Model => "--schema and the model flags",
        Setting::ModelOption(name) => &format!("`--{}`", name.replace('_', "-")),
        Setting::Named("timeout") => "--deadline-s",
        Setting::Named("keep_checkpoints") => "--checkpoint-keep",
        Setting::Named("log_dir") => "--out",
        Setting::Named("every") => "--eval-every",
        Setting::Named(name) => &format!("--{}", name.replace('_', "-")),
        Setting::WarmStart => "--warm-start",
        Setting::WarmStartFrom(source) => &format!("`--warm-start {source}`"),
        Setting::WarmStartVariables => "--warm-start-variables",
        Setting::WarmStartPattern(pattern) => &format!("--warm-start-variables '{pattern}'"),
        Setting::WarmStartOverlap => "--warm-start-overlap",
        Setting::Freeze => "--freeze",
        Setting::StreamStart => "--start",
        Setting::KafkaProperties => "--kafka-property",
        Setting::SchemaRegistry => "--schema-registry",
        Setting::SkipRewrites => "--skip-rewrites",
        Setting::LearningRate => "--lr-table, --lr-dense",
        Setting::RestartSchedule => "--restart-schedule",
        Setting::ConstantSchedule => "--lr-schedule constant",
        Setting::Monitor => "--monitor",
        Setting::MaxMalformed => "--max-malformed",
        Setting::Patience => "--patience",
        Setting::PlateauFloor => "--plateau-floor",
        Setting::AllowUnlearnable => "--allow-unlearnable",
        Setting::ExportData
        | Setting::MinCount
        | Setting::WeightsOnly
        | Setting::Labels
        | Setting::IdColumn
        | Setting::IdFile
        | Setting::ImportKeys
        | Setting::ImportFeature
        | Setting::VectorColumns
        | Setting::EntityIds
        | Setting::FileColumns => return None,
    };
    Some(words.into())
}
