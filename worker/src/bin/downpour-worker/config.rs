//! The configuration of a run. Its tables are the engine's option structs, and those below for
//! what only this program has: the data, the built-in model and the process.

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{bail, ensure};
use downpour::engine::Cluster;
use downpour::models::{Kind, Norm, Objective};
use downpour::{
    EngineError, JobOptions, ModelSpec, OnNonFinite, Paths, StreamingOptions, TrainOptions,
    Validation, ValidationOptions, device,
};
use downpour_core::model::optimizer::OptimizerOptions;
use downpour_data::stream::is_topic;
use serde::{Deserialize, Deserializer};

/// A missing, invalid or conflicting option. The process exits with status 2.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Usage(pub(crate) String);

impl From<EngineError> for Usage {
    fn from(error: EngineError) -> Self {
        Self(error.to_string())
    }
}

/// The contents of the `--config` file, with the flags applied. `keys.txt` describes the fields.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Config {
    /// The name of the job.
    pub(crate) name: Option<String>,
    pub(crate) device: Option<String>,
    pub(crate) threads: Option<NonZeroU16>,
    pub(crate) clip_norm: Option<f64>,
    pub(crate) on_nonfinite: OnNonFinite,
    pub(crate) stopped_status: u8,
    pub(crate) connect: ConnectOptions,
    pub(crate) data: DataOptions,
    pub(crate) model: ModelOptions,
    pub(crate) job: JobOptions,
    pub(crate) train: TrainOptions,
    pub(crate) validation: Option<ValidationOptions>,
    pub(crate) stream: Option<StreamingOptions>,
    pub(crate) sparse: OptimizerOptions,
    pub(crate) dense: OptimizerOptions,
    pub(crate) variables: VariableOptions,
    /// The `--checkpoint` of `evaluate`.
    #[serde(skip)]
    pub(crate) checkpoint: Option<String>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ConnectOptions {
    pub(crate) coordinators: Option<String>,
    timeout: Option<f64>,
    pub(crate) tls_dir: Option<PathBuf>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct DataOptions {
    #[serde(deserialize_with = "one_or_more")]
    pub(crate) train: Option<Vec<String>>,
    #[serde(deserialize_with = "one_or_more")]
    pub(crate) validation: Option<Vec<String>>,
    #[serde(deserialize_with = "one_or_more")]
    pub(crate) test: Option<Vec<String>>,
}

/// The job stores the fields that are optional here, so later commands can omit them.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ModelOptions {
    pub(crate) name: Option<String>,
    pub(crate) schema: Option<PathBuf>,
    hidden: Option<Vec<i64>>,
    norm: Option<Norm>,
    pub(crate) objective: Option<Objective>,
    init_std: Option<f32>,
    pub(crate) dropout: f64,
    pub(crate) l2: f64,
}

/// Exceptions to `[sparse]` and `[dense]`, for the variables that match a pattern.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct VariableOptions {
    pub(crate) lr: BTreeMap<String, f32>,
    #[serde(deserialize_with = "one_or_more")]
    pub(crate) freeze: Option<Vec<String>>,
}

fn one_or_more<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<String>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a string or a list of strings")]
    enum Written {
        One(String),
        More(Vec<String>),
    }
    Ok(Some(match Written::deserialize(from)? {
        Written::One(text) => vec![text],
        Written::More(texts) => texts,
    }))
}

/// Returns the value of a required option, or a usage error that names its flag and its key.
pub(crate) fn required<'a, T>(value: &'a Option<T>, flag: &str, key: &str) -> Result<&'a T, Usage> {
    let missing = || Usage(format!("`{key}` is required: pass {flag}, or set it in --config"));
    value.as_ref().ok_or_else(missing)
}

impl Config {
    /// Finds the invalid options of training that need neither a cluster nor the data.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        self.job.check().map_err(Usage::from)?;
        self.train.check().map_err(Usage::from)?;
        let default = JobOptions::default();
        let has_schedule = self.job.checkpoint_every != default.checkpoint_every
            || self.job.keep_checkpoints != default.keep_checkpoints;
        let problem =
            "`job.checkpoints` is required with `job.checkpoint_every` or `job.keep_checkpoints`";
        ensure!(self.job.checkpoints.is_some() || !has_schedule, Usage(problem.into()));
        if let Some(norm) = self.clip_norm {
            let problem = format!("`clip_norm` is {norm}, but must be positive");
            ensure!(norm > 0.0 && norm.is_finite(), Usage(problem));
        }
        self.validation()?;
        self.stream_paths()?;
        self.sparse_optimizer()?;
        self.dense_optimizer().map(drop)
    }

    pub(crate) fn job_name(&self) -> Result<&str, Usage> {
        required(&self.name, "--job", "name").map(String::as_str)
    }

    pub(crate) fn worker(&self) -> usize {
        self.job.worker.unwrap_or(0)
    }

    pub(crate) fn device(&self) -> Result<device::Choice, Usage> {
        let choice = self.device.as_deref().map_or(Ok(device::Choice::Cpu), str::parse);
        choice.map_err(|error| Usage(format!("`device`: {error}")))
    }

    pub(crate) fn connect_timeout(&self) -> Result<Duration, Usage> {
        let seconds = self.connect.timeout.unwrap_or(Cluster::TIMEOUT_DEFAULT.as_secs_f64());
        let timeout = Duration::try_from_secs_f64(seconds);
        timeout.map_err(|error| Usage(format!("`connect.timeout`: {error}")))
    }

    /// Returns how the model is validated, if there is validation data.
    pub(crate) fn validation(&self) -> Result<Option<Validation>, Usage> {
        let validation = self.validation.clone().unwrap_or_default().validation()?;
        match (&self.data.validation, &self.validation) {
            (Some(_), _) => Ok(Some(validation)),
            (None, Some(_)) => Err(Usage("`data.validation` is required with [validation]".into())),
            (None, None) => Ok(None),
        }
    }

    /// Returns the training data if it is a stream: a Kafka topic, or any path with `[stream]`.
    pub(crate) fn stream_paths(&self) -> anyhow::Result<Option<Paths>> {
        let paths = self.data.train.as_deref().unwrap_or_default();
        if self.stream.is_none() && !paths.iter().any(|path| is_topic(path)) {
            return Ok(None);
        }
        let streaming = self.stream.clone().unwrap_or_default().streaming().map_err(Usage::from)?;
        let [path] = paths else {
            bail!(Usage("a stream needs exactly one path in `data.train`".into()))
        };
        Ok(Some(downpour::stream(path, streaming)))
    }

    /// Returns true if the configuration names both a model and a schema.
    pub(crate) fn defines_a_model(&self) -> bool {
        self.model.schema.is_some() && self.model.name.is_some()
    }

    /// Returns the options from which the network is built.
    pub(crate) fn network_options(&self) -> downpour::models::Options {
        downpour::models::Options {
            hidden: self.model.hidden.clone().unwrap_or_else(|| vec![256, 128]),
            dropout: self.model.dropout,
            norm: self.model.norm.unwrap_or_default(),
        }
    }

    /// Returns the options that the job stores for a model of this kind, with defaults applied.
    pub(crate) fn stored_options(&self, kind: Kind) -> downpour_model::Options {
        let network = self.network_options();
        let has_layers = kind == Kind::DeepFm;
        downpour_model::Options {
            hidden: has_layers.then_some(network.hidden),
            norm: has_layers.then_some(network.norm),
            objective: Some(self.model.objective.unwrap_or_default()),
            // Widening an `f32` would show 0.01 as 0.00999999977.
            init_std: self.init_std().to_string().parse().unwrap_or_default(),
        }
    }

    /// Fills the model options that are not set from the job's model.
    pub(crate) fn with_stored(&self, stored: &ModelSpec) -> Self {
        let mut model = self.model.clone();
        model.name = model.name.or_else(|| stored.name().map(Into::into));
        if let Some(stored) = stored.built_in().map(|network| &network.options) {
            model.hidden = model.hidden.or_else(|| stored.hidden.clone());
            model.norm = model.norm.or(stored.norm);
            model.objective = model.objective.or(stored.objective);
            model.init_std = model.init_std.or(Some(stored.init_std as f32));
        }
        Self { model, ..self.clone() }
    }

    pub(crate) fn init_std(&self) -> f32 {
        let default = if self.keeps_rows_at_zero() { 0.0 } else { 0.01 };
        self.model.init_std.unwrap_or(default)
    }
}
