//! The keys and flags that the libraries' messages name.

use downpour_core::setting::Setting;

pub(crate) fn key(setting: Setting<'_>) -> Option<String> {
    let words = match setting {
        Setting::Job => "--job",
        Setting::Fresh => "--fresh",
        Setting::Checkpoints => "--checkpoints",
        Setting::Model => "--schema and the options in [model]",
        Setting::ModelOption("model") => "`model.name`",
        Setting::ModelOption(name) => &format!("`model.{name}`"),
        Setting::Named(name) => &qualified(name),
        Setting::WorkerIndex => "`job.worker`",
        Setting::WarmStart => "`job.warm_start`",
        Setting::WarmStartFrom(source) => &format!("`job.warm_start={source}`"),
        Setting::WarmStartVariables => "`job.warm_start_variables`",
        Setting::WarmStartPattern(pattern) => &format!("{pattern:?} in `job.warm_start_variables`"),
        Setting::WarmStartOverlap => "`job.warm_start_overlap=true`",
        Setting::Freeze => "`variables.freeze`",
        Setting::StreamStart => "`stream.start`",
        Setting::KafkaProperties => "`stream.properties`",
        Setting::SchemaRegistry => "`stream.schema_registry`",
        Setting::SkipRewrites => "`stream.skip_rewrites=true`",
        Setting::MaxMalformed => "`stream.max_malformed`",
        Setting::LearningRate => "`sparse.lr`, `dense.lr`",
        Setting::RestartSchedule => "`train.restart_schedule=true`",
        Setting::ConstantSchedule => "`lr_schedule=constant`",
        Setting::Monitor => "`validation.monitor`",
        Setting::Patience => "`validation.patience`",
        Setting::PlateauFloor => "`validation.plateau_floor`",
        Setting::AllowUnlearnable => "`train.allow_unlearnable=true`",
        Setting::ExportData
        | Setting::MinCount
        | Setting::WeightsOnly
        | Setting::Labels
        | Setting::IdColumn
        | Setting::IdFile
        | Setting::ImportKeys
        | Setting::VectorColumns
        | Setting::EntityIds
        | Setting::FileColumns => return None,
    };
    Some(words.into())
}

/// Returns an option of the engine with its table. Those of an optimizer are in two tables.
fn qualified(name: &str) -> String {
    let defaults = downpour::engine::options::defaults();
    let mut tables = ["job", "train", "validation", "stream"].into_iter();
    match tables.find(|table| defaults[*table].get(name).is_some()) {
        Some(table) => format!("`{table}.{name}`"),
        None => format!("`{name}`"),
    }
}
