//! Worker options, from flags or a TOML file. Flags take precedence.

use std::num::{NonZeroU32, NonZeroU64};
use std::path::PathBuf;
use std::str::FromStr;

use clap::{Arg, Args, ValueEnum};
use downpour::engine::options::{JobOptions, TrainOptions};
use downpour::{EngineError, Length};
use serde::{Deserialize, Serialize};

use crate::optimizers::{LrSchedule, Optimizer};
use crate::stream::StreamMode;

/// A missing, invalid or conflicting option. The process exits with status 2.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Usage(pub(crate) String);

impl From<EngineError> for Usage {
    fn from(error: EngineError) -> Self {
        Self(error.to_string())
    }
}

/// Options of `train` and `evaluate`. Unset options use the default shown in their help.
#[derive(Args, Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Options {
    /// TOML file with any of these options, spelled with underscores: `lr_dense = 0.001`
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub(crate) config: Option<PathBuf>,
    /// The `--checkpoint` of `evaluate`.
    #[arg(skip)]
    #[serde(skip)]
    pub(crate) checkpoint: Option<String>,

    /// Comma-separated coordinator addresses (host:port)
    #[arg(long, value_name = "LIST", help_heading = "Cluster")]
    pub(crate) coordinators: Option<String>,
    /// Directory with ca.crt, tls.crt and tls.key for mutual TLS [default: DOWNPOUR_TLS_DIR, or no
    /// TLS]
    #[arg(long, value_name = "DIR", help_heading = "Cluster")]
    pub(crate) tls_dir: Option<PathBuf>,
    /// Job name
    #[arg(long, help_heading = "Cluster")]
    pub(crate) job: Option<String>,
    /// Number of shards, if the job is created [default: 64]
    #[arg(long, help_heading = "Cluster")]
    pub(crate) shards: Option<u32>,
    /// Number of replicas per shard, if the job is created [default: 1]
    #[arg(long, help_heading = "Cluster")]
    pub(crate) replicas: Option<u32>,
    /// Minimum number of in-sync replicas required to accept a push, if the job is created
    /// [default: 1]
    #[arg(long, help_heading = "Cluster")]
    pub(crate) min_in_sync: Option<u32>,
    /// Consistency mode of all workers, such as async or sync [default: unchanged]
    #[arg(long, value_name = "MODE", help_heading = "Cluster")]
    pub(crate) consistency: Option<String>,
    /// Whether training sends weights and gradients with fewer bits: on, off, or auto, which
    /// compresses unless the cluster is on this machine [default: auto]
    #[arg(long, value_name = "WHEN", help_heading = "Cluster")]
    pub(crate) compression: Option<String>,
    /// Apply the rules for many workers: the ramp, corrected rates and averaged weights
    /// [default: true]
    #[arg(long, value_name = "BOOL", help_heading = "Cluster")]
    pub(crate) staleness_correction: Option<bool>,
    /// Seconds to wait for a starting cluster: for its coordinators, and for one server per replica
    /// [default: 30]
    #[arg(long, value_name = "SECONDS", help_heading = "Cluster")]
    pub(crate) wait_s: Option<u64>,
    /// Timeout of a pull or push in seconds, including failovers [default: 60]
    #[arg(long, value_name = "SECONDS", help_heading = "Cluster")]
    pub(crate) deadline_s: Option<u64>,

    /// Checkpoint location (a directory or s3://bucket/prefix), accessible to coordinators and
    /// servers. If the cluster no longer has the job, training resumes from the latest checkpoint
    /// there [default: none]
    #[arg(long, value_name = "LOCATION", help_heading = "Checkpoints")]
    pub(crate) checkpoint_to: Option<String>,
    /// Interval between the starts of consecutive checkpoints, such as 10m, 5000steps or 1epoch
    /// [default: 10m]
    #[arg(long, value_name = "INTERVAL", help_heading = "Checkpoints")]
    pub(crate) checkpoint_every: Option<String>,
    /// Number of most recent checkpoints to keep, along with their base checkpoints; 0 keeps all
    /// [default: 3]
    #[arg(long, value_name = "COUNT", help_heading = "Checkpoints")]
    pub(crate) checkpoint_keep: Option<u32>,
    /// Delete the job from the cluster and train from scratch. Existing checkpoints are kept but
    /// not loaded
    #[arg(long, help_heading = "Checkpoints")]
    #[serde(skip)]
    pub(crate) fresh: bool,

    /// Start a new job from the variables of another model: job:NAME, a checkpoint
    /// (LOCATION/JOB or LOCATION/JOB/CHECKPOINT) or the directory of an export. Applied once per
    /// job [default: none]
    #[arg(long, value_name = "SOURCE", help_heading = "Warm start")]
    pub(crate) warm_start: Option<String>,
    /// Variables to take, such as `item` or 'net/*'. A leading ! excludes [default: all whose name
    /// and shape match]
    #[arg(long, value_name = "PATTERN", num_args = 1.., value_delimiter = ',', help_heading = "Warm start")]
    pub(crate) warm_start_variables: Option<Vec<String>>,
    /// Also take tables and layers of another size, by copying the part that both have [default:
    /// false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", help_heading = "Warm start")]
    pub(crate) warm_start_overlap: Option<bool>,

    /// Model to use; see `downpour-worker models` [default: the job's model]
    #[arg(long, value_name = "NAME", help_heading = "Model")]
    pub(crate) model: Option<String>,
    /// Schema file (TOML) that maps columns to features and labels [default: the job's schema]
    #[arg(long, value_name = "FILE", help_heading = "Model")]
    pub(crate) schema: Option<PathBuf>,
    /// Comma-separated sizes of the hidden layers [default: the job's, or 256,128]
    #[arg(long, value_name = "LIST", value_delimiter = ',', help_heading = "Model")]
    pub(crate) hidden: Option<Vec<i64>>,
    /// Dropout probability of the hidden layers [default: 0]
    #[arg(long, value_name = "PROB", help_heading = "Model")]
    pub(crate) dropout: Option<f64>,
    /// Normalization of the hidden layers, before the activation [default: the job's, or none]
    #[arg(long, help_heading = "Model")]
    pub(crate) norm: Option<Norm>,
    /// Objective of labels that name none in the schema [default: the job's, or binary]
    #[arg(long, help_heading = "Model")]
    pub(crate) objective: Option<Objective>,
    /// L2 penalty on the embedding rows used in each step [default: 0]
    #[arg(long, value_name = "FACTOR", help_heading = "Model")]
    pub(crate) l2: Option<f64>,
    /// Standard deviation of the initial embedding values [default: 0.01; 0 for lr, wide-deep and
    /// deepfm if --ftrl-l1 is positive]
    #[arg(long, value_name = "STD", help_heading = "Model")]
    pub(crate) init_std: Option<f32>,

    /// Optimizer for the embedding tables [default: adagrad]
    #[arg(long, value_name = "NAME", help_heading = "Optimizers")]
    pub(crate) optimizer_table: Option<Optimizer>,
    /// Learning rate for the embedding tables [default: 0.05]
    #[arg(long, value_name = "RATE", help_heading = "Optimizers")]
    pub(crate) lr_table: Option<f32>,
    /// Optimizer for the dense weights [default: adam]
    #[arg(long, value_name = "NAME", help_heading = "Optimizers")]
    pub(crate) optimizer_dense: Option<Optimizer>,
    /// Learning rate for the dense weights [default: 0.001]
    #[arg(long, value_name = "RATE", help_heading = "Optimizers")]
    pub(crate) lr_dense: Option<f32>,
    /// Learning rates of single tables or dense variables, such as item=0.01 or 'net/*bias=0.1'
    #[arg(long, value_name = "NAME=RATE", num_args = 1.., help_heading = "Optimizers")]
    pub(crate) lr: Option<Vec<String>>,
    /// Tables or dense variables to leave unchanged, by name or by a pattern such as 'net/*'
    #[arg(long, value_name = "NAME", num_args = 1.., help_heading = "Optimizers")]
    pub(crate) freeze: Option<Vec<String>>,
    /// Initial value of Adagrad's sum of squared gradients [default: 0]
    #[arg(long, value_name = "SUM", help_heading = "Optimizers")]
    pub(crate) initial_accumulator: Option<f32>,
    /// Momentum factor [default: 0.9 for momentum and nesterov, 0 for rms-prop]
    #[arg(long, value_name = "FACTOR", help_heading = "Optimizers")]
    pub(crate) momentum: Option<f32>,
    /// Weight decay for the embedding rows updated in a step: decoupled for adam-w, λ2 for ftrl,
    /// otherwise added to the gradient [default: 0.01 for adam-w, otherwise 0]
    #[arg(long, value_name = "DECAY", help_heading = "Optimizers")]
    pub(crate) decay_table: Option<f32>,
    /// Weight decay for the dense weights; see --decay-table [default: 0.01 for adam-w, otherwise
    /// 0]
    #[arg(long, value_name = "DECAY", help_heading = "Optimizers")]
    pub(crate) decay_dense: Option<f32>,
    /// The β parameter of ftrl [default: 1]
    #[arg(long, value_name = "BETA", help_heading = "Optimizers")]
    pub(crate) ftrl_beta: Option<f32>,
    /// L1 strength (λ1) of ftrl. Weights that start at 0 (see --init-std) stay there until their
    /// accumulated gradient exceeds it [default: 0]
    #[arg(long, value_name = "L1", help_heading = "Optimizers")]
    pub(crate) ftrl_l1: Option<f32>,
    /// Length of the learning rate warm-up, in steps (1000) or epochs (0.5epochs) [default: 0]
    #[arg(long, value_name = "LENGTH", help_heading = "Optimizers")]
    pub(crate) warm_up: Option<Length>,
    /// Learning rate schedule after warm-up [default: constant]
    #[arg(long, value_name = "NAME", help_heading = "Optimizers")]
    pub(crate) lr_schedule: Option<LrSchedule>,
    /// Time between decays (step), or until the minimum rate is reached (cosine), in steps (1000)
    /// or epochs (5epochs)
    #[arg(long, value_name = "LENGTH", help_heading = "Optimizers")]
    pub(crate) lr_steps: Option<Length>,
    /// Start the schedule again for this run, once for all its workers. Otherwise a schedule in
    /// steps continues from the previous run [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", help_heading = "Optimizers")]
    pub(crate) restart_schedule: Option<bool>,
    /// Decay factor of the `step` schedule [default: 0.1]
    #[arg(long, value_name = "FACTOR", help_heading = "Optimizers")]
    pub(crate) lr_factor: Option<f64>,
    /// Final rate of the `cosine` schedule, as a fraction of the base rate [default: 0]
    #[arg(long, value_name = "FRACTION", help_heading = "Optimizers")]
    pub(crate) lr_floor: Option<f64>,
    /// Clip the gradient of each embedding row to this norm, on the servers [default: none]
    #[arg(long, value_name = "NORM", help_heading = "Optimizers")]
    pub(crate) clip_row_norm: Option<f32>,
    /// Clip the global gradient norm of each step to this value [default: none]
    #[arg(long, value_name = "NORM", help_heading = "Optimizers")]
    pub(crate) clip_norm: Option<f64>,

    /// Data to train on: files, directories, patterns or Delta tables, local or at s3://, gs:// or
    /// az://. 'PATH where day >= 2026-12-01' selects partitions, and PATH@v3 a version of a table
    #[arg(long, value_name = "PATH", num_args = 1.., help_heading = "Data")]
    pub(crate) train: Option<Vec<String>>,
    /// Data to evaluate on after training, given like --train. The report is printed to stdout
    #[arg(long, value_name = "PATH", num_args = 1.., help_heading = "Data")]
    pub(crate) test: Option<Vec<String>>,
    /// Only warn if a model cannot learn from the training data, for example because no row is
    /// positive [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", help_heading = "Data")]
    pub(crate) allow_unlearnable: Option<bool>,
    /// Batch size, in samples [default: 1024]
    #[arg(long, value_name = "ROWS", help_heading = "Data")]
    pub(crate) batch_size: Option<usize>,
    /// Number of training epochs [default: 1]
    #[arg(long, help_heading = "Data")]
    pub(crate) epochs: Option<NonZeroU64>,
    /// Shuffle the rows in each epoch; false keeps the file order [default: true]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", help_heading = "Data")]
    pub(crate) shuffle: Option<bool>,
    /// Seed for initialization, shuffling and negative sampling [default: 0]
    #[arg(long, help_heading = "Data")]
    pub(crate) seed: Option<u64>,

    /// Train on a Kafka topic, Delta table or folder as it grows [default: follow for
    /// kafka://BROKERS/TOPIC]
    #[arg(long, value_name = "MODE", help_heading = "Streams")]
    pub(crate) stream: Option<StreamMode>,
    /// Where a job begins that has not read the stream before: earliest, latest, or a UTC time such
    /// as 2026-12-01T00:00:00Z [default: earliest]
    #[arg(long, value_name = "WHEN", help_heading = "Streams")]
    pub(crate) start: Option<String>,
    /// A property of librdkafka, such as security.protocol=SSL. Put passwords in the --config file
    #[arg(long, value_name = "NAME=VALUE", help_heading = "Streams")]
    pub(crate) kafka_property: Option<Vec<String>>,
    /// The Confluent schema registry that describes the topic's values
    #[arg(long, value_name = "URL", help_heading = "Streams")]
    pub(crate) schema_registry: Option<String>,
    /// Skip the Delta commits and the files that rewrite earlier rows [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", help_heading = "Streams")]
    pub(crate) skip_rewrites: Option<bool>,
    /// How long new records collect before they are trained [default: 500ms]
    #[arg(long, value_name = "TIME", help_heading = "Streams")]
    pub(crate) max_delay: Option<String>,
    /// The share of recent records that may be malformed and skipped [default: 0.01]
    #[arg(long, value_name = "SHARE", help_heading = "Streams")]
    pub(crate) max_malformed: Option<f64>,
    /// The length of a window of progressive validation [default: 5m]
    #[arg(long, value_name = "TIME", help_heading = "Streams")]
    pub(crate) window: Option<String>,
    /// Withhold checkpoints from model servers after a window with a higher log loss
    #[arg(long, value_name = "LOSS", help_heading = "Streams")]
    pub(crate) max_log_loss: Option<f64>,
    /// Withhold checkpoints from model servers after a window with a lower AUC
    #[arg(long, value_name = "AUC", help_heading = "Streams")]
    pub(crate) min_auc: Option<f64>,

    /// Unique index of this worker, from 0. Worker 0 is the chief: it resets the job if --fresh is
    /// set. Data is shared dynamically among any number of workers [default: the launcher's rank,
    /// or 0]
    #[arg(long, value_name = "INDEX", help_heading = "Run")]
    pub(crate) worker_index: Option<usize>,
    /// Number of steps in flight. Above 1, communication overlaps computation [default: as many as
    /// hide the round trips, and at most 12 for all workers together]
    #[arg(long, help_heading = "Run")]
    pub(crate) pipeline_depth: Option<usize>,
    /// Serialize pulls and pushes. Each step then misses exactly the last depth - 1 updates, which
    /// shows what staleness does to a model [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", help_heading = "Run")]
    pub(crate) in_order: Option<bool>,
    /// Device: cpu, cuda, cuda:N or auto [default: cpu]
    #[arg(long, help_heading = "Run")]
    pub(crate) device: Option<String>,
    /// Number of LibTorch threads [default: 1]
    #[arg(long, help_heading = "Run")]
    pub(crate) threads: Option<i32>,
    /// Output directory for metrics.jsonl, evaluations.jsonl and dumps of non-finite batches
    /// [default: none]
    #[arg(long, value_name = "DIR", help_heading = "Run")]
    pub(crate) out: Option<PathBuf>,
    /// Interval between entries of metrics.jsonl, such as 100steps, 10s or 1epoch [default:
    /// 100steps]
    #[arg(long, value_name = "INTERVAL", help_heading = "Run")]
    pub(crate) log_every: Option<String>,
    /// Action to take on a non-finite loss or gradient [default: stop]
    #[arg(long, help_heading = "Run")]
    pub(crate) on_nonfinite: Option<OnNonFinite>,

    /// Exit status after SIGTERM or Ctrl-C stops training. Use a nonzero value to make a Kubernetes
    /// Job restart the worker [default: 0]
    #[arg(long, value_name = "STATUS", help_heading = "Run")]
    pub(crate) stopped_status: Option<u8>,

    /// Validate the model at this interval, such as 1epoch, 2000steps or 60s. One worker validates
    /// while the others wait
    #[arg(long, value_name = "INTERVAL", help_heading = "Evaluation")]
    pub(crate) eval_every: Option<String>,
    /// Validation data for --eval-every, given like --train
    #[arg(long, value_name = "PATH", num_args = 1.., help_heading = "Evaluation")]
    pub(crate) eval_data: Option<Vec<String>>,
    /// Stop the job after this many consecutive validations without improvement; implies
    /// --keep-best [default: never]
    #[arg(long, value_name = "COUNT", help_heading = "Evaluation")]
    pub(crate) patience: Option<NonZeroU32>,
    /// Metric that decides which model is best: auc, user_auc, accuracy, logloss, rmse,
    /// normalized_entropy, ndcg@K, hr@K or recall@K. With several labels, use LABEL.METRIC or
    /// mean.METRIC [default: auc, ndcg@10 or rmse; with several labels, the mean]
    #[allow(rustdoc::broken_intra_doc_links, reason = "the brackets are help text")]
    #[arg(long, value_name = "METRIC", help_heading = "Evaluation")]
    pub(crate) monitor: Option<String>,
    /// A score is an improvement only if it beats the best one by more than this [default: 0]
    #[arg(long, value_name = "DELTA", help_heading = "Evaluation")]
    pub(crate) min_delta: Option<f64>,
    /// Save the model after each improvement, and restore the best one when training ends. Without
    /// --checkpoint-to, a local cluster saves it under --out or ~/.local/state/downpour [default:
    /// false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", help_heading = "Evaluation")]
    pub(crate) keep_best: Option<bool>,
    /// Lower all learning rates after more than this many validations without improvement [default:
    /// never; 10 with --plateau-factor]
    #[arg(long, value_name = "COUNT", help_heading = "Evaluation")]
    pub(crate) plateau_patience: Option<u32>,
    /// Factor by which a plateau lowers the learning rates [default: 0.1]
    #[arg(long, value_name = "FACTOR", help_heading = "Evaluation")]
    pub(crate) plateau_factor: Option<f64>,
    /// Lowest rate that plateaus lead to, as a fraction of the configured rate [default: 0]
    #[arg(long, value_name = "FRACTION", help_heading = "Evaluation")]
    pub(crate) plateau_floor: Option<f64>,
}

/// The training options that `evaluate` uses.
const EVALUATE_OPTIONS: [&str; 13] = [
    "coordinators",
    "tls-dir",
    "wait-s",
    "job",
    "deadline-s",
    "model",
    "schema",
    "hidden",
    "norm",
    "objective",
    "train",
    "device",
    "threads",
];

/// Hides the options that `evaluate` ignores from its help. They are still accepted, so that both
/// commands can share a config file or command line.
pub(crate) fn hide_unused_by_evaluate(option: Arg) -> Arg {
    let is_used = |name: &str| EVALUATE_OPTIONS.contains(&name);
    // The options specific to `evaluate` have no heading.
    let listed = option.get_help_heading().is_none() || option.get_long().is_some_and(is_used);
    option.hide(!listed)
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Objective {
    Binary,
    Regression,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Norm {
    None,
    Batch,
    Layer,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum OnNonFinite {
    Stop,
    Skip,
}

impl Options {
    /// Fills the options that no flag has set from the `--config` file.
    pub(crate) fn with_file(self) -> anyhow::Result<Self> {
        let Some(path) = &self.config else { return Ok(self) };
        let config_error = |error: String| Usage(format!("--config {}: {error}", path.display()));
        let text =
            std::fs::read_to_string(path).map_err(|error| config_error(error.to_string()))?;
        let mut file: Options =
            toml::from_str(&text).map_err(|error| config_error(error.to_string()))?;
        // If a flag selects a different schedule, drop the file's options for the one it replaces.
        if let (Some(flag), Some(other)) = (self.lr_schedule, file.lr_schedule)
            && flag != other
        {
            (file.lr_steps, file.lr_factor, file.lr_floor) = (None, None, None);
        }
        let mut merged = serde_json::to_value(file)?;
        let flags = serde_json::to_value(&self)?;
        for (name, value) in flags.as_object().into_iter().flatten() {
            if !value.is_null() {
                merged[name] = value.clone();
            }
        }
        Ok(Self { fresh: self.fresh, config: self.config, ..serde_json::from_value(merged)? })
    }

    pub(crate) fn seed(&self) -> u64 {
        self.seed.unwrap_or(0)
    }
}

/// Returns the value of a required option, or a usage error that names `flag`.
pub(crate) fn required<'a, T>(value: &'a Option<T>, flag: &str) -> anyhow::Result<&'a T> {
    let missing = || {
        Usage(format!("{flag} is required: pass the flag or set the option in the --config file"))
    };
    Ok(value.as_ref().ok_or_else(missing)?)
}

/// Parses an optional flag value, or returns `default` if it is unset.
pub(crate) fn parsed<T: FromStr<Err = String>>(
    value: &Option<String>,
    flag: &str,
    default: T,
) -> anyhow::Result<T> {
    match value {
        Some(text) => text.parse().map_err(|error| Usage(format!("{flag}: {error}")).into()),
        None => Ok(default),
    }
}

impl Options {
    /// Returns the options with which a training worker joins its job.
    pub(crate) fn job_options(&self) -> Result<JobOptions, Usage> {
        let default = JobOptions::default();
        let options = JobOptions {
            worker: Some(self.worker_index.unwrap_or(0)),
            shards: self.shards,
            replicas: self.replicas,
            min_in_sync: self.min_in_sync,
            // `--seed` also shuffles, so it may differ from the seed of an existing job.
            seed: None,
            consistency: self.consistency.clone(),
            compression: self.compression.clone().unwrap_or(default.compression),
            staleness_correction: self.staleness_correction.unwrap_or(default.staleness_correction),
            timeout: self.deadline_s.map_or(default.timeout, |seconds| seconds as f64),
            fresh: self.fresh,
            checkpoints: self.checkpoint_to.clone(),
            checkpoint_every: self.checkpoint_every.clone().unwrap_or(default.checkpoint_every),
            keep_checkpoints: self.checkpoint_keep.unwrap_or(default.keep_checkpoints),
            warm_start: self.warm_start.clone(),
            warm_start_variables: self.warm_start_variables.clone().unwrap_or_default(),
            warm_start_overlap: self.warm_start_overlap.unwrap_or(default.warm_start_overlap),
        };
        let has_schedule = self.checkpoint_every.is_some() || self.checkpoint_keep.is_some();
        if options.checkpoints()?.is_none() && has_schedule {
            let problem =
                "--checkpoint-to is required with --checkpoint-every or --checkpoint-keep";
            return Err(Usage(problem.into()));
        }
        Ok(options)
    }

    pub(crate) fn train_options(&self) -> Result<TrainOptions, Usage> {
        let default = TrainOptions::default();
        let options = TrainOptions {
            batch_size: self.batch_size.unwrap_or(default.batch_size),
            epochs: self.epochs.map_or(default.epochs, NonZeroU64::get),
            shuffle: self.shuffle.unwrap_or(default.shuffle),
            seed: self.seed(),
            pipeline_depth: self.pipeline_depth,
            restart_schedule: self.restart_schedule.unwrap_or(default.restart_schedule),
            log_dir: self.out.clone(),
            log_every: self.log_every.clone().unwrap_or(default.log_every),
        };
        options.check()?;
        Ok(options)
    }
}

impl From<Objective> for downpour::models::Objective {
    fn from(objective: Objective) -> Self {
        match objective {
            Objective::Binary => Self::Binary,
            Objective::Regression => Self::Regression,
        }
    }
}

impl From<Norm> for downpour::models::Norm {
    fn from(norm: Norm) -> Self {
        match norm {
            Norm::None => Self::None,
            Norm::Batch => Self::Batch,
            Norm::Layer => Self::Layer,
        }
    }
}

impl From<OnNonFinite> for downpour::OnNonFinite {
    fn from(on_nonfinite: OnNonFinite) -> Self {
        match on_nonfinite {
            OnNonFinite::Stop => Self::Stop,
            OnNonFinite::Skip => Self::Skip,
        }
    }
}

#[cfg(test)]
mod tests {
    use downpour_core::setting::Setting;
    use serde_json::Value;

    use super::*;

    fn merged(file: &str, flags: Options) -> anyhow::Result<Options> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run.toml");
        std::fs::write(&path, file).unwrap();
        Options { config: Some(path), ..flags }.with_file()
    }

    #[test]
    fn help_states_the_defaults_of_the_engine() {
        let command = Options::augment_args(clap::Command::new("train"));
        let defaults = downpour::engine::options::defaults();
        for group in ["job", "train", "validation"] {
            for (name, default) in defaults[group].as_object().unwrap() {
                let flag = crate::wording::flag(Setting::Named(name)).unwrap();
                let mut arguments = command.get_arguments();
                let argument = arguments.find(|argument| argument.get_long() == Some(&flag[2..]));
                let help = argument.expect(&flag).get_help().unwrap().to_string();
                let default = match default {
                    Value::Bool(value) => value.to_string(),
                    Value::Number(value) => value.as_f64().unwrap().to_string(),
                    Value::String(value) => value.clone(),
                    _ => continue,
                };
                if let Some((_, stated)) = help.split_once("[default: ") {
                    assert_eq!(stated, format!("{default}]"), "{flag}");
                }
            }
        }
    }

    #[test]
    fn config_file_refuses_abbreviated_keys() {
        let error = merged("batch = 64\n", Options::default()).unwrap_err();
        assert!(format!("{error:#}").contains("unknown field `batch`"), "{error:#}");
    }

    #[test]
    fn flag_overrides_config_file() {
        let flags = Options { batch_size: Some(32), ..Options::default() };
        let merged = merged("batch_size = 64\nlr_table = 0.5\nhidden = [8, 4]\n", flags).unwrap();
        assert_eq!((merged.batch_size, merged.lr_table), (Some(32), Some(0.5)));
        assert_eq!(merged.hidden, Some(vec![8, 4]));
    }

    #[test]
    fn unknown_config_option_is_reported() {
        let error = merged("batches = 64\n", Options::default()).unwrap_err();
        assert!(format!("{error:#}").contains("batches"), "{error:#}");
    }

    #[test]
    fn schedule_flag_drops_schedule_options_from_file() {
        let with = |schedule| {
            let flags = Options { lr_schedule: Some(schedule), ..Options::default() };
            merged("lr_schedule = \"cosine\"\nlr_steps = 100\nlr_floor = 0.5\n", flags).unwrap()
        };
        let constant = with(LrSchedule::Constant);
        assert!(constant.dense_optimizer().is_ok());
        assert_eq!((constant.lr_steps, constant.lr_floor), (None, None));
        assert_eq!(
            with(LrSchedule::Cosine).lr_steps,
            Some(100.into()),
            "the same schedule keeps its options"
        );
    }
}
