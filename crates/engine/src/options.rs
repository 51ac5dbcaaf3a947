//! The options that users set, with their defaults and checks.
//!
//! An option has one name. The builders take these structs whole, the worker reads them from its
//! TOML file, and the Python package has a keyword for each field, which
//! `python/tests/test_options.py` compares with [`defaults`].

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use downpour_client::RoundOptions;
use downpour_core::protocol::consistency::Consistency;
use downpour_core::protocol::dedup::TRACKED_SESSIONS_MAX;
use downpour_core::protocol::roster::Membership;
use downpour_core::setting::Setting;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::lifecycle::{Checkpoints, WarmStart};
use crate::{
    Cluster, Error, Every, JobBuilder, Plateau, Result, Start, StreamOptions, Streaming,
    TrainBuilder, Validation,
};

/// How a worker joins a job. See [`JobBuilder::options`].
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct JobOptions {
    /// The index of this worker, which is then listed as `worker-<index>`. Worker 0 is the chief.
    /// Default: 0.
    pub worker: Option<usize>,
    /// The number of workers. Rounds without backup workers then wait for each of them, also before
    /// its first step and between two loops. Default: only for those that are in a loop.
    pub workers: Option<usize>,
    /// The number of shards of a new job. An existing or resumed job keeps its own, which only
    /// `psctl job reshard` changes. Default: 64.
    pub shards: Option<u32>,
    /// The number of replicas per shard, including the primary. This field and the next two cannot
    /// change, and `None` accepts the value of an existing job. Default for a new job: 2, or 1 if
    /// only one server accepts replicas.
    pub replicas: Option<u32>,
    /// The number of in-sync replicas that a push needs. Default for a new job: 1.
    pub min_in_sync: Option<u32>,
    /// The seed of the rows' initial values. Default for a new job: 0.
    pub seed: Option<u64>,
    /// The consistency mode, such as `async` or `ssp(2)`. Default: unchanged.
    pub consistency: Option<String>,
    /// Whether training steps pull and push with fewer bits (docs/guides/tuning.md): `on`, `off`,
    /// or by default `auto`, which compresses unless the cluster is on this machine.
    pub compression: String,
    /// Whether the rules for many workers apply: the ramp, corrected rates and averaged weights
    /// (docs/guides/tuning.md). Default: true.
    pub staleness_correction: bool,
    /// The seconds that a pull or the acknowledgment of a push may take. Default: 60.
    pub timeout: f64,
    /// The seconds that a round without backup workers waits for a member. Default: 1800.
    pub round_timeout: f64,
    /// Whether to delete an existing job and start from scratch. Checkpoints are kept but not
    /// loaded. The chief resets the job once the previous workers have exited, and the others then
    /// join it. Default: false.
    pub fresh: bool,
    /// The location of the checkpoints: a directory or `s3://bucket/prefix`. If the cluster does
    /// not have the job or has lost all its shards, [`JobBuilder::open`] restores it from the
    /// latest complete checkpoint there. Default: none.
    pub checkpoints: Option<String>,
    /// The [interval](Every) between the starts of two checkpoints. Default: `10m`.
    pub checkpoint_every: String,
    /// The number of most recent checkpoints to keep. 0 keeps all. Default: 3, and all that the
    /// program or an operator has asked for.
    pub keep_checkpoints: Option<u32>,
    /// A [job, checkpoint or export](Cluster::saved_model) from which a new job takes its
    /// variables and its seed. [`Job::finish_warm_start`](crate::Job::finish_warm_start) copies
    /// them once per job. A job that has other weights needs `fresh`. Default: none.
    pub warm_start: Option<String>,
    /// The variables to take: names in which `*` matches any text. A pattern that starts with `!`
    /// excludes variables. Default: every variable whose name, shape and meaning match.
    pub warm_start_variables: Vec<String>,
    /// Whether to take the common part of variables whose sizes differ. Default: false.
    pub warm_start_overlap: bool,
}

impl Default for JobOptions {
    fn default() -> Self {
        Self {
            worker: None,
            workers: None,
            shards: None,
            replicas: None,
            min_in_sync: None,
            seed: None,
            consistency: None,
            compression: "auto".into(),
            staleness_correction: true,
            timeout: JobBuilder::DEADLINE_DEFAULT.as_secs_f64(),
            round_timeout: RoundOptions::default().timeout.as_secs_f64(),
            fresh: false,
            checkpoints: None,
            checkpoint_every: "10m".into(),
            keep_checkpoints: None,
            warm_start: None,
            warm_start_variables: Vec::new(),
            warm_start_overlap: false,
        }
    }
}

impl JobOptions {
    /// Checks the options without a cluster.
    ///
    /// # Errors
    /// Fails with [`Error::Usage`], which names an invalid option.
    pub fn check(&self) -> Result<()> {
        self.checkpoints()?;
        self.warm_start()?;
        self.consistency()?;
        self.compression()?;
        self.rounds()?;
        self.timeout().map(drop)
    }

    pub(crate) fn rounds(&self) -> Result<RoundOptions> {
        let timeout = Duration::try_from_secs_f64(self.round_timeout)
            .map_err(|error| invalid("round_timeout", error))?;
        let worker = self.worker.unwrap_or(0);
        let membership = match self.workers {
            None | Some(1) => None,
            Some(workers) if worker < workers && workers <= TRACKED_SESSIONS_MAX => {
                let worker = worker as u32;
                Some(Membership { worker, workers: workers as u32, ..Membership::default() })
            }
            Some(workers) => {
                let problem = format!(
                    "{workers} is out of range; it must be above the worker's index, {worker}, and \
                     at most {TRACKED_SESSIONS_MAX}"
                );
                return Err(invalid("workers", problem));
            }
        };
        Ok(RoundOptions { membership, timeout })
    }

    pub(crate) fn checkpoints(&self) -> Result<Option<Checkpoints>> {
        let every = parse("checkpoint_every", &self.checkpoint_every)?;
        let keep = self.keep_checkpoints;
        Ok(self.checkpoints.clone().map(|to| Checkpoints { to, every, keep }))
    }

    pub(crate) fn warm_start(&self) -> Result<Option<WarmStart>> {
        let variables = self.warm_start_variables.clone();
        let overlap = self.warm_start_overlap;
        match self.warm_start.clone() {
            Some(source) => Ok(Some(WarmStart { source, variables, overlap, expected: None })),
            None if overlap => Err(missing("warm_start", "warm_start_overlap")),
            None if !variables.is_empty() => Err(missing("warm_start", "warm_start_variables")),
            None => Ok(None),
        }
    }

    pub(crate) fn consistency(&self) -> Result<Option<Consistency>> {
        self.consistency.as_deref().map(|mode| parse("consistency", mode)).transpose()
    }

    /// Returns `None` for `auto`.
    pub(crate) fn compression(&self) -> Result<Option<bool>> {
        match self.compression.as_str() {
            "auto" => Ok(None),
            "on" => Ok(Some(true)),
            "off" => Ok(Some(false)),
            other => {
                Err(invalid("compression", format!("{other:?} is unknown; use auto, on or off")))
            }
        }
    }

    pub(crate) fn timeout(&self) -> Result<Duration> {
        Duration::try_from_secs_f64(self.timeout).map_err(|error| invalid("timeout", error))
    }
}

/// How a loop trains. See [`TrainBuilder::options`].
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct TrainOptions {
    /// The number of samples per batch. Default: 1024.
    pub batch_size: usize,
    /// The number of passes over the data by all workers together, including the passes that the
    /// job has already made. Default: 1.
    pub epochs: u64,
    /// Whether each epoch shuffles the rows, or keeps the file order. Default: true.
    pub shuffle: bool,
    /// The seed of the shuffle. Default: 0.
    pub seed: u64,
    /// The number of steps in flight, from their pull until their push is acknowledged.
    ///
    /// By default, a loop in an asynchronous job chooses the depth that hides its round trips, as
    /// long as all workers together have at most 12 steps in flight. The caller may then have one
    /// open step. Jobs that train in rounds (`sync` and `hybrid`) allow only one at any depth.
    ///
    /// Each step sees all earlier pushes of this worker, because the loop applies those that a pull
    /// has missed to its values. A higher depth misses more updates of other workers.
    pub pipeline_depth: Option<usize>,
    /// Whether the learning rate schedules start again. That happens once for the same data and
    /// number of epochs, however many workers join or restart. Default: false, so a schedule in
    /// steps continues from the previous run.
    pub restart_schedule: bool,
    /// Whether data that a model cannot learn from gives a warning instead of an error.
    /// Default: false.
    pub allow_unlearnable: bool,
    /// The share of nearby records in files that may be malformed and skipped, from 0 to 1. A
    /// stream has [its own](Streaming::max_malformed). Default: 0, so the first one is an error.
    pub max_malformed: f64,
    /// The directory of `metrics.jsonl`, `evaluations.jsonl` and the dumps of non-finite batches.
    /// By default, nothing is written.
    pub log_dir: Option<PathBuf>,
    /// The [interval](Every) between the lines of `metrics.jsonl`. Default: `100steps`.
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
            allow_unlearnable: false,
            max_malformed: 0.0,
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
        let are_zero = [
            ("batch_size", self.batch_size == 0),
            ("epochs", self.epochs == 0),
            ("pipeline_depth", self.pipeline_depth == Some(0)),
        ];
        if let Some((name, _)) = are_zero.iter().find(|(_, is_zero)| *is_zero) {
            return Err(Error::usage(format!("{} must be positive", Setting::Named(name))));
        }
        if !(0.0..=1.0).contains(&self.max_malformed) {
            return Err(invalid("max_malformed", "use a number from 0 to 1"));
        }
        self.log_every().map(drop)
    }

    pub(crate) fn log_every(&self) -> Result<Every> {
        parse("log_every", &self.log_every)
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
    /// The number of validations without a gain that stop training.
    pub patience: Option<u32>,
    /// The number of steps without a gain that a stop also needs.
    pub patience_steps: u64,
    /// The smallest improvement that is a gain, as a share of the gains so far.
    pub min_gain: f64,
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
            patience_steps: 0,
            min_gain: 0.0,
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
            patience_steps: self.patience_steps,
            min_gain: self.min_gain,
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

/// How a loop reads a stream. [`Streaming`] has the details. It is not `Debug`, because it may
/// contain passwords.
#[derive(Clone, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct StreamingOptions {
    /// Where a job begins that has not read the stream: `earliest`, `latest` or a UTC time.
    pub start: String,
    /// Whether to wait for new records.
    pub follow: bool,
    /// The properties of librdkafka.
    pub properties: Option<BTreeMap<String, String>>,
    /// The URL of a Confluent schema registry.
    pub schema_registry: Option<String>,
    /// Whether to skip the Delta commits and the files that rewrite earlier rows.
    pub skip_rewrites: bool,
    /// How long new records collect before they are trained.
    pub max_delay: String,
    /// The share of recent records that may be malformed.
    pub max_malformed: f64,
    /// The length of a window of progressive validation.
    pub window: String,
    /// The log loss above which a window withholds checkpoints from model servers.
    pub max_log_loss: Option<f64>,
    /// The AUC below which a window does the same.
    pub min_auc: Option<f64>,
}

impl Default for StreamingOptions {
    fn default() -> Self {
        let default = Streaming::default();
        Self {
            start: "earliest".into(),
            follow: default.follow,
            properties: None,
            schema_registry: None,
            skip_rewrites: false,
            max_delay: humantime::format_duration(default.max_delay).to_string(),
            max_malformed: default.max_malformed,
            window: humantime::format_duration(default.window).to_string(),
            max_log_loss: None,
            min_auc: None,
        }
    }
}

impl StreamingOptions {
    /// Returns the settings that these options describe.
    ///
    /// # Errors
    /// Fails with [`Error::Usage`], which names an invalid option.
    pub fn streaming(&self) -> Result<Streaming> {
        let start = match self.start.as_str() {
            "earliest" => Start::Earliest,
            "latest" => Start::Latest,
            time => Start::Time(humantime::parse_rfc3339_weak(time).map_err(|_| {
                invalid("start", "use earliest, latest or a time such as 2026-12-01T00:00:00Z")
            })?),
        };
        let shares = [
            (Setting::MaxMalformed, Some(self.max_malformed)),
            (Setting::Named("min_auc"), self.min_auc),
        ];
        for (setting, share) in shares {
            if share.is_some_and(|share| !(0.0..=1.0).contains(&share)) {
                return Err(Error::usage(format!("{setting}: use a number from 0 to 1")));
            }
        }
        Ok(Streaming {
            source: StreamOptions {
                start,
                properties: self.properties.clone().unwrap_or_default(),
                schema_registry: self.schema_registry.clone(),
                skip_rewrites: self.skip_rewrites,
            },
            follow: self.follow,
            max_delay: duration("max_delay", &self.max_delay)?,
            max_malformed: self.max_malformed,
            window: duration("window", &self.window)?,
            max_log_loss: self.max_log_loss,
            min_auc: self.min_auc,
        })
    }
}

/// Returns the default of every option by its group and name.
#[must_use]
pub fn defaults() -> Value {
    json!({
        "connect": { "timeout": Cluster::TIMEOUT_DEFAULT.as_secs_f64() },
        "job": JobOptions::default(),
        "train": TrainOptions::default(),
        "validation": ValidationOptions::default(),
        "stream": StreamingOptions::default(),
    })
}

fn duration(name: &str, text: &str) -> Result<Duration> {
    let parsed = humantime::parse_duration(text).ok().filter(|duration| !duration.is_zero());
    let name = Setting::Named(name);
    parsed.ok_or_else(|| {
        Error::usage(format!("{name} must be a time such as 500ms or 5m, got {text:?}"))
    })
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
