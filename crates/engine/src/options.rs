//! The options that users set, with their defaults and checks. The worker's flags and the keywords
//! of the Python package only fill these structs.
//!
//! A new field must reach both. The worker names every field, so it does not compile without it,
//! and `python/tests/test_options.py` compares the keywords with [`defaults`].

use std::fmt::Display;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use downpour_core::setting::Setting;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    Checkpoints, Cluster, Error, Every, JobBuilder, Plateau, Result, Start, StreamOptions,
    Streaming, TrainBuilder, Validation, WarmStart,
};

/// How a worker joins a job. The methods of [`JobBuilder`] have the details.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct JobOptions {
    /// The index of this worker.
    pub worker: Option<usize>,
    /// The number of shards. `None` accepts that of an existing job, as for the next three fields.
    pub shards: Option<u32>,
    /// The number of replicas per shard.
    pub replicas: Option<u32>,
    /// The number of in-sync replicas that a push needs.
    pub min_in_sync: Option<u32>,
    /// The seed of the rows' initial values.
    pub seed: Option<u64>,
    /// The consistency mode. `None` leaves it unchanged.
    pub consistency: Option<String>,
    /// `on`, `off`, or `auto`, which compresses unless the cluster is on this machine.
    pub compression: String,
    /// Whether the rules for many workers apply.
    pub staleness_correction: bool,
    /// The seconds that a pull or a push may take.
    pub timeout: f64,
    /// Whether to discard an existing job.
    pub fresh: bool,
    /// The location of the checkpoints.
    pub checkpoints: Option<String>,
    /// The interval between checkpoints.
    pub checkpoint_every: String,
    /// The number of checkpoints to keep. 0 keeps all.
    pub keep_checkpoints: u32,
    /// The source of a warm start.
    pub warm_start: Option<String>,
    /// The patterns of the variables to take from it.
    pub warm_start_variables: Vec<String>,
    /// Whether to take the common part of variables whose sizes differ.
    pub warm_start_overlap: bool,
}

impl Default for JobOptions {
    fn default() -> Self {
        Self {
            worker: None,
            shards: None,
            replicas: None,
            min_in_sync: None,
            seed: None,
            consistency: None,
            compression: "auto".into(),
            staleness_correction: true,
            timeout: JobBuilder::DEADLINE_DEFAULT.as_secs_f64(),
            fresh: false,
            checkpoints: None,
            checkpoint_every: "10m".into(),
            keep_checkpoints: 3,
            warm_start: None,
            warm_start_variables: Vec::new(),
            warm_start_overlap: false,
        }
    }
}

impl JobOptions {
    /// Returns the schedule of checkpoints, if there is a location.
    ///
    /// # Errors
    /// Fails with [`Error::Usage`] if the interval is invalid.
    pub fn checkpoints(&self) -> Result<Option<Checkpoints>> {
        let every = parse("checkpoint_every", &self.checkpoint_every)?;
        let keep = self.keep_checkpoints;
        Ok(self.checkpoints.clone().map(|to| Checkpoints { to, every, keep }))
    }

    /// Returns the warm start, if there is a source.
    ///
    /// # Errors
    /// Fails with [`Error::Usage`] if its other options are set without a source.
    pub fn warm_start(&self) -> Result<Option<WarmStart>> {
        let variables = self.warm_start_variables.clone();
        let overlap = self.warm_start_overlap;
        match self.warm_start.clone() {
            Some(source) => Ok(Some(WarmStart { source, variables, overlap, expected: None })),
            None if overlap => Err(missing("warm_start", "warm_start_overlap")),
            None if !variables.is_empty() => Err(missing("warm_start", "warm_start_variables")),
            None => Ok(None),
        }
    }
}

impl JobBuilder {
    /// Applies all options at once.
    ///
    /// # Errors
    /// Fails with [`Error::Usage`], which names an invalid option.
    pub fn options(mut self, options: &JobOptions) -> Result<Self> {
        let deadline = Duration::try_from_secs_f64(options.timeout);
        self = self.deadline(deadline.map_err(|error| invalid("timeout", error))?);
        self = self.staleness_correction(options.staleness_correction);
        self = set(self, Self::worker, options.worker);
        self = set(self, Self::shards, options.shards);
        self = set(self, Self::replicas, options.replicas);
        self = set(self, Self::min_in_sync, options.min_in_sync);
        self = set(self, Self::seed, options.seed);
        self = set(self, Self::checkpoints, options.checkpoints()?);
        self = set(self, Self::warm_start, options.warm_start()?);
        if let Some(mode) = &options.consistency {
            self = self.consistency(parse("consistency", mode)?);
        }
        self = match options.compression.as_str() {
            "auto" => self,
            "on" => self.compression(true),
            "off" => self.compression(false),
            other => {
                let problem = format!("{other:?} is unknown; use auto, on or off");
                return Err(invalid("compression", problem));
            }
        };
        Ok(if options.fresh { self.start_over() } else { self })
    }
}

/// How a loop trains. The methods of [`TrainBuilder`] have the details.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct TrainOptions {
    /// The number of samples per batch.
    pub batch_size: usize,
    /// The number of passes over the data.
    pub epochs: u64,
    /// Whether each epoch shuffles the rows.
    pub shuffle: bool,
    /// The seed of the shuffle.
    pub seed: u64,
    /// The number of steps in flight. With `None`, the loop chooses it.
    pub pipeline_depth: Option<usize>,
    /// Whether the learning rate schedules start again.
    pub restart_schedule: bool,
    /// The directory of `metrics.jsonl`.
    pub log_dir: Option<PathBuf>,
    /// The interval between its lines.
    pub log_every: String,
}

impl Default for TrainOptions {
    fn default() -> Self {
        let read = TrainBuilder::READ_DEFAULT;
        Self {
            batch_size: read.batch_size,
            epochs: read.epochs,
            shuffle: read.shuffle,
            seed: read.seed,
            pipeline_depth: None,
            restart_schedule: false,
            log_dir: None,
            log_every: TrainBuilder::LOG_EVERY_DEFAULT.to_string(),
        }
    }
}

impl TrainOptions {
    /// Checks the options without a cluster.
    ///
    /// # Errors
    /// Fails with [`Error::Usage`], which names an invalid option.
    pub fn check(&self) -> Result<()> {
        let counts =
            [("batch_size", Some(self.batch_size)), ("pipeline_depth", self.pipeline_depth)];
        if let Some((name, _)) = counts.iter().find(|(_, count)| *count == Some(0)) {
            return Err(Error::usage(format!("{} must be positive", Setting::Named(name))));
        }
        self.log_every().map(drop)
    }

    fn log_every(&self) -> Result<Every> {
        parse("log_every", &self.log_every)
    }
}

impl TrainBuilder {
    /// Applies all options at once.
    ///
    /// # Errors
    /// Fails as [`TrainOptions::check`] does.
    pub fn options(mut self, options: &TrainOptions) -> Result<Self> {
        options.check()?;
        self = set(self, Self::pipeline_depth, options.pipeline_depth);
        self = set(self, Self::out, options.log_dir.clone());
        Ok(self
            .batch_size(options.batch_size)
            .epochs(options.epochs)
            .shuffle(options.shuffle)
            .seed(options.seed)
            .restart_schedule(options.restart_schedule)
            .log_every(options.log_every()?))
    }
}

/// How a loop validates. [`Validation`] and [`Plateau`] have the details.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct ValidationOptions {
    /// The interval between validations.
    pub every: String,
    /// The metric that decides which model is best.
    pub monitor: Option<String>,
    /// The margin by which a score must beat the best one.
    pub min_delta: f64,
    /// The number of validations without improvement that stop training.
    pub patience: Option<u32>,
    /// Whether training ends with the best model.
    pub keep_best: bool,
    /// The factor by which a plateau lowers the rates. This field or the next enables that.
    pub plateau_factor: Option<f64>,
    /// The number of validations without improvement that are not yet a plateau.
    pub plateau_patience: Option<u32>,
    /// The lowest rate that plateaus lead to, as a fraction of the configured rate.
    pub plateau_floor: Option<f64>,
}

impl Default for ValidationOptions {
    fn default() -> Self {
        Self {
            every: "1epoch".into(),
            monitor: None,
            min_delta: 0.0,
            patience: None,
            keep_best: false,
            plateau_factor: None,
            plateau_patience: None,
            plateau_floor: None,
        }
    }
}

impl ValidationOptions {
    /// Returns the validation that these options describe.
    ///
    /// # Errors
    /// Fails with [`Error::Usage`], which names an invalid option.
    pub fn validation(&self) -> Result<Validation> {
        let reduces = self.plateau_factor.is_some() || self.plateau_patience.is_some();
        if self.plateau_floor.is_some() && !reduces {
            let [floor, patience, factor] =
                ["plateau_floor", "plateau_patience", "plateau_factor"].map(Setting::Named);
            return Err(Error::usage(format!("{floor} requires {patience} or {factor}")));
        }
        let default = Plateau::default();
        let validation = Validation {
            monitor: self.monitor.as_deref().map(|text| parse("monitor", text)).transpose()?,
            min_delta: self.min_delta,
            patience: self.patience,
            keep_best: self.keep_best || self.patience.is_some(),
            plateau: reduces.then(|| Plateau {
                factor: self.plateau_factor.unwrap_or(default.factor),
                patience: self.plateau_patience.unwrap_or(default.patience),
                floor: self.plateau_floor.unwrap_or(default.floor),
            }),
            ..Validation::every(parse("every", &self.every)?)
        };
        validation.check()?;
        Ok(validation)
    }
}

/// Returns the default of every option by its group and name, for the tests of the front ends.
#[must_use]
pub fn defaults() -> Value {
    let Streaming { source, follow, max_delay, max_malformed, window, max_log_loss, min_auc } =
        Streaming::default();
    let StreamOptions { start, properties, schema_registry, skip_rewrites } = source;
    json!({
        "connect": { "timeout": Cluster::TIMEOUT_DEFAULT.as_secs_f64() },
        "job": JobOptions::default(),
        "train": TrainOptions::default(),
        "validation": ValidationOptions::default(),
        "stream": {
            "start": if start == Start::Earliest { "earliest" } else { "latest" },
            "properties": (!properties.is_empty()).then_some(properties),
            "schema_registry": schema_registry,
            "skip_rewrites": skip_rewrites,
            "follow": follow,
            "max_delay": humantime::format_duration(max_delay).to_string(),
            "max_malformed": max_malformed,
            "window": humantime::format_duration(window).to_string(),
            "max_log_loss": max_log_loss,
            "min_auc": min_auc,
        },
    })
}

/// Calls a builder's `setter` if there is a value.
fn set<B, T>(builder: B, setter: fn(B, T) -> B, value: Option<T>) -> B {
    match value {
        Some(value) => setter(builder, value),
        None => builder,
    }
}

fn parse<T: FromStr<Err: Display>>(name: &str, text: &str) -> Result<T> {
    text.parse().map_err(|error| invalid(name, error))
}

fn invalid(name: &str, problem: impl Display) -> Error {
    Error::usage(format!("{}: {problem}", Setting::Named(name)))
}

fn missing(name: &str, needed_by: &str) -> Error {
    Error::usage(format!("{} is required with {}", Setting::Named(name), Setting::Named(needed_by)))
}
