//! The Python arguments that the libraries' messages name.

use downpour_core::setting::Setting;

pub(crate) fn argument(setting: Setting<'_>) -> Option<String> {
    let words = match setting {
        Setting::Job => "`name`",
        Setting::Fresh => "fresh=True",
        Setting::WorkerIndex => "`worker`",
        Setting::Checkpoints => "`checkpoints` of cluster.job()",
        Setting::Model => "`schema`",
        Setting::WarmStart => "`warm_start`",
        Setting::WarmStartFrom(source) => &format!("warm_start={source:?}"),
        Setting::WarmStartVariables => "`warm_start_variables`",
        Setting::WarmStartPattern(pattern) => &format!("warm_start_variables=[{pattern:?}]"),
        Setting::Freeze => "requires_grad=False",
        Setting::StreamStart => "`start`",
        Setting::KafkaProperties => "`properties`",
        Setting::SchemaRegistry => "`schema_registry`",
        Setting::SkipRewrites => "skip_rewrites=True",
        Setting::LearningRate => "`lr`",
        Setting::Monitor => "`monitor`",
        Setting::MaxMalformed => "`max_malformed` of downpour.Stream",
        Setting::Patience => "`patience`",
        Setting::AllowUnlearnable => "allow_unlearnable=True",
        Setting::ExportData => "`data`",
        Setting::Labels => "`label`",
        Setting::WeightsOnly => "weights_only=True",
        Setting::MinCount => "min_count",
        Setting::Named(name) => name,
        Setting::WarmStartOverlap => "warm_start_overlap=True",
        Setting::RestartSchedule => "restart_schedule=True",
        Setting::ConstantSchedule => "lr_schedule=\"constant\"",
        Setting::PlateauFloor => "`plateau_floor`",
        Setting::ModelOption(_)
        | Setting::IdColumn
        | Setting::IdFile
        | Setting::ImportKeys
        | Setting::VectorColumns
        | Setting::EntityIds
        | Setting::FileColumns => return None,
    };
    Some(words.into())
}
