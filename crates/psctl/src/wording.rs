//! The flags that the libraries' messages name.

use downpour_core::setting::Setting;

pub(crate) fn flag(setting: Setting<'_>) -> Option<String> {
    let words = match setting {
        Setting::Named(name) => &format!("--{}", name.replace('_', "-")),
        Setting::ExportData => "--data",
        Setting::WeightsOnly => "--weights-only",
        Setting::MinCount => "--min-count",
        Setting::Labels => "--label",
        Setting::IdColumn => "--id-column",
        Setting::IdFile => "--ids",
        Setting::ImportKeys => "--keys",
        Setting::VectorColumns | Setting::FileColumns => "--columns",
        Setting::EntityIds => "--user-id or --item-id",
        Setting::KafkaProperties => "--kafka-property",
        Setting::SchemaRegistry => "--schema-registry",
        // An import waits for a warm start, which only a worker can finish.
        Setting::WarmStartFrom(source) => &format!("the warm start from {source}"),
        // The other settings are those of training.
        _ => return None,
    };
    Some(words.into())
}
