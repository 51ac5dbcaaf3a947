//! The settings that errors and log messages name, in the words of the program that shows them.
//!
//! A library does not know whether its user passes `--fresh` or `fresh=True`. It formats a
//! [`Setting`] into its message, and the front end [supplies the words](set_wording) when it
//! starts. The wording belongs to the process, because background threads log messages too. Without
//! one, messages name the Rust API.
//!
//! ```
//! use downpour_core::setting::{Setting, set_wording};
//!
//! let fix = || format!("use {} to start over", Setting::Fresh);
//! assert_eq!(fix(), "use `JobOptions::fresh` to start over");
//! set_wording(|setting| (setting == Setting::Fresh).then(|| "--fresh".into()));
//! assert_eq!(fix(), "use --fresh to start over");
//! ```

use std::fmt;
use std::sync::{PoisonError, RwLock};

/// Something that a user can change to fix a problem. It is displayed as a noun phrase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting<'a> {
    /// The name of the job.
    Job,
    /// Discarding the existing job.
    Fresh,
    /// The index of the worker.
    WorkerIndex,
    /// The location of the job's checkpoints.
    Checkpoints,
    /// The schema, and the options of a built-in model.
    Model,
    /// The option of a model that has this name, in snake case.
    ModelOption(&'a str),
    /// The field of this name in one of the option structs that all front ends fill.
    Named(&'a str),
    /// The source of a warm start.
    WarmStart,
    /// A warm start from this source.
    WarmStartFrom(&'a str),
    /// The variables that a warm start takes.
    WarmStartVariables,
    /// This pattern among the variables that a warm start takes.
    WarmStartPattern(&'a str),
    /// Copying the common part of variables whose sizes differ.
    WarmStartOverlap,
    /// Freezing variables.
    Freeze,
    /// Where a new job begins to read a stream.
    StreamStart,
    /// The properties of the Kafka client.
    KafkaProperties,
    /// The URL of a schema registry.
    SchemaRegistry,
    /// Skipping the commits that rewrite rows of a Delta table.
    SkipRewrites,
    /// The learning rates.
    LearningRate,
    /// Restarting the learning rate schedule.
    RestartSchedule,
    /// A schedule that keeps the learning rate constant.
    ConstantSchedule,
    /// The metric that decides which model is best.
    Monitor,
    /// The number of validations without improvement that stop training.
    Patience,
    /// The lowest scale that plateaus give the learning rates.
    PlateauFloor,
    /// Training on data that a model cannot learn from.
    AllowUnlearnable,
    /// The share of a stream's records that may be malformed.
    MaxMalformed,
    /// The data that an export profiles and counts.
    ExportData,
    /// The number of occurrences that a row needs to be exported.
    MinCount,
    /// The request for an export without a network.
    WeightsOnly,
    /// The label columns of a suggested schema.
    Labels,
    /// The column of an import's IDs.
    IdColumn,
    /// The text file with an import's IDs.
    IdFile,
    /// Importing keys in place of IDs.
    ImportKeys,
    /// The columns of an import's vectors.
    VectorColumns,
    /// The ID columns of the users and items of a recommendation.
    EntityIds,
    /// The column names of a file without a header line.
    FileColumns,
}

/// Returns a front end's words for a setting, or `None` if its users have no such setting.
pub type Wording = fn(Setting<'_>) -> Option<String>;

static WORDING: RwLock<Wording> = RwLock::new(|setting| Some(setting.in_rust()));

/// Makes all later messages of this process use `wording`.
pub fn set_wording(wording: Wording) {
    *WORDING.write().unwrap_or_else(PoisonError::into_inner) = wording;
}

impl Setting<'_> {
    fn words(self) -> Option<String> {
        WORDING.read().unwrap_or_else(PoisonError::into_inner)(self)
    }

    fn in_rust(self) -> String {
        let words = match self {
            Self::Job => "the name in `Cluster::job`",
            Self::Fresh => "`JobOptions::fresh`",
            Self::WorkerIndex => "`JobOptions::worker`",
            Self::Checkpoints => "`JobOptions::checkpoints`",
            Self::Model => "the `ModelSpec`",
            Self::ModelOption(name) | Self::Named(name) => &format!("`{name}`"),
            Self::WarmStart => "`JobOptions::warm_start`",
            Self::WarmStartFrom(source) => &format!("{source:?} as `JobOptions::warm_start`"),
            Self::WarmStartVariables => "`JobOptions::warm_start_variables`",
            Self::WarmStartPattern(pattern) => {
                &format!("{pattern:?} in `JobOptions::warm_start_variables`")
            }
            Self::WarmStartOverlap => "`JobOptions::warm_start_overlap`",
            Self::Freeze => "`OptimizerSpec::frozen`",
            Self::StreamStart => "`StreamOptions::start`",
            Self::KafkaProperties => "`StreamOptions::properties`",
            Self::SchemaRegistry => "`StreamOptions::schema_registry`",
            Self::SkipRewrites => "`StreamOptions::skip_rewrites`",
            Self::LearningRate => "the optimizer's `lr`",
            Self::RestartSchedule => "`TrainOptions::restart_schedule`",
            Self::ConstantSchedule => "`LrDecay::Constant`",
            Self::Monitor => "`Validation::monitor`",
            Self::Patience => "`Validation::patience`",
            Self::PlateauFloor => "`Plateau::floor`",
            Self::AllowUnlearnable => "`TrainOptions::allow_unlearnable`",
            Self::MaxMalformed => "`Streaming::max_malformed`",
            Self::ExportData => "`Options::data`",
            Self::WeightsOnly => "`Options::weights_only`",
            Self::MinCount => "`Options::min_count`",
            Self::Labels => "`labels`",
            Self::IdColumn => "`VectorFiles::id_column`",
            Self::IdFile => "`VectorFiles::id_file`",
            Self::ImportKeys => "`ImportOptions::keys`",
            Self::VectorColumns => "`VectorFiles::columns`",
            Self::EntityIds => "`Side::id`",
            Self::FileColumns => "`FileSpec::columns`",
        };
        words.into()
    }
}

impl fmt::Display for Setting<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.words().unwrap_or_else(|| self.in_rust()))
    }
}
