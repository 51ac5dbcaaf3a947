//! Builds a job, its variables and a model from the configuration.

use std::collections::BTreeMap;
use std::io::Write;

use anyhow::Context as _;
use downpour::engine::{VariableShape, variable_name};
use downpour::metrics::Scorer;
use downpour::models::{self, Inputs, Kind, Model, Objective};
use downpour::{
    BuiltIn, Cluster, EngineError, Error, Features, Init, Job, JobOptions, ModelSpec, Network,
    OptimizerSpec, Paths, Result, Schema, Table, TableHandle, Validation,
};
use downpour_core::model::spec::{DenseSpec, Shape, VariableSpec};
use tch::Device;
use tch::nn::VarStore;

use crate::config::{Config, Usage, required};
use crate::data::Data;
use crate::train::root_cause;

/// The state shared by training and evaluation.
pub(crate) struct Setup {
    pub(crate) job: Job,
    pub(crate) data: Data,
    pub(crate) kind: Kind,
    pub(crate) schema: Schema,
    pub(crate) tables: BTreeMap<String, TableHandle>,
    pub(crate) device: Device,
    pub(crate) model: Box<dyn Model>,
    /// The objective of the labels for which the schema names none.
    objective: Objective,
}

/// Training defines variables, while evaluation requires them to exist.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Train,
    Evaluate,
}

/// The part of the setup that does not need the cluster.
struct LocalSetup {
    kind: Kind,
    schema: Schema,
    device: Device,
    vars: VarStore,
    model: Box<dyn Model>,
    check: Option<downpour_model::graph::Check>,
}

impl LocalSetup {
    /// An open `job` supplies the schema if the configuration names none.
    fn new(config: &Config, job: Option<&Job>, data: &Data) -> anyhow::Result<Self> {
        let kind =
            Kind::named(required(&config.model.name, "--model", "model.name")?).map_err(Usage)?;
        let stored = job.map(Job::model).transpose()?.unwrap_or_default();
        let schema = match (&config.model.schema, stored.schema) {
            (None, Some(stored)) => stored,
            (path, _) => Schema::load(required(path, "--schema", "model.schema")?)?,
        };
        let schema = match config.model.objective {
            // This is the default already. Writing it out would change the stored schema.
            None | Some(Objective::Binary) => schema,
            Some(objective) => schema.with_default_objective(objective)?,
        };
        let schema = data.with_list_lengths(schema)?;
        let device = config.device()?.device()?;
        tch::set_num_threads(config.threads.map_or(1, |threads| threads.get().into()));
        let model_options = config.network_options();
        // This draws random numbers, so it comes before the seed. If the options do not suit the
        // model, the checks that follow explain why.
        let is_new = stored.network.is_none();
        let check = is_new.then(|| models::check(kind, &schema, &model_options).ok()).flatten();
        // Seeds the initial dense weights and dropout.
        tch::manual_seed(config.train.seed as i64);
        let vars = VarStore::new(device);
        let inputs = Inputs::new(kind, &schema).map_err(to_usage_error)?;
        let model = models::build(kind, &vars, &inputs, &model_options).map_err(to_usage_error)?;
        Ok(Self { kind, schema, device, vars, model, check })
    }

    fn spec(&self, config: &Config) -> ModelSpec {
        let options = config.stored_options(self.kind);
        let network = BuiltIn { kind: self.kind, options, check: self.check.clone() };
        ModelSpec::new(Some(Network::BuiltIn(network)), Some(self.schema.clone()))
    }

    /// Returns the model and the shapes of the variables that training will define.
    fn expected(
        &self,
        config: &Config,
    ) -> anyhow::Result<(ModelSpec, BTreeMap<String, VariableShape>)> {
        let mut shapes = BTreeMap::new();
        for (name, dim) in self.schema.tables()? {
            shapes.insert(name.into(), VariableShape::Table(self.kind.table_dim(dim)));
        }
        for (name, tensor) in self.vars.variables() {
            let shape = tensor.size().into_iter().map(|size| size as u64).collect();
            shapes.insert(variable_name(DENSE_PREFIX, &name)?, VariableShape::Dense(shape));
        }
        Ok((self.spec(config), shapes))
    }
}

impl Setup {
    /// Validates all local inputs before changing anything in the cluster, including that
    /// `validation` suits the model and the cluster.
    pub(crate) fn new(
        config: &Config,
        purpose: Purpose,
        data: &Data,
        validation: Option<&Validation>,
    ) -> anyhow::Result<Self> {
        let check_data = |local: &LocalSetup, config: &Config| -> anyhow::Result<_> {
            let checks = data.check(&local.schema, config)?;
            check_monitor(local, validation).map(|()| checks)
        };
        let check = |config: &Config, job: Option<&Job>| -> anyhow::Result<LocalSetup> {
            let local = LocalSetup::new(config, job, data)?;
            if purpose == Purpose::Train {
                check_definitions(&local, config)?;
            }
            Ok(local)
        };
        let name = match &config.checkpoint {
            Some(_) => config.name.as_deref().unwrap_or_default(),
            None => config.job_name()?,
        };
        // Only these commands can create or delete a job. The others need an existing one.
        let creates = purpose == Purpose::Train && (config.job.fresh || config.defines_a_model());
        let checked = creates.then(|| check(config, None)).transpose()?;
        // Labels that do not suit a new job may suit the objective of an existing one.
        let (checked, bad_labels) =
            match checked.as_ref().map(|checked| check_data(checked, config)) {
                Some(Err(error)) if config.job.fresh => return Err(error),
                Some(Err(error)) => (None, Some(error)),
                _ => (checked, None),
            };
        let coordinators =
            required(&config.connect.coordinators, "--coordinators", "connect.coordinators")?;
        if let Some(dir) = &config.connect.tls_dir {
            downpour_client::tls::install(Some(dir))?;
        }
        let timeout = config.connect_timeout()?;
        let cluster = Cluster::connect_timeout(coordinators, timeout).map_err(to_usage_error)?;
        // A job that starts over loses the checkpoint location that it had.
        if config.job.fresh
            && config.job.checkpoints.is_none()
            && validation.is_some_and(|validation| validation.keep_best)
        {
            cluster
                .default_best_location(config.train.log_dir.as_deref())
                .map_err(to_usage_error)?;
        }
        let job = open(&cluster, name, config, purpose, checked.as_ref())
            .map_err(|error| bad_labels.unwrap_or(error))?;
        let stored = job.model().map_err(|error| root_cause(&job, error.into()))?;
        let given = config;
        let config = &config.with_stored(&stored);
        let local = match checked {
            Some(local)
                if given.stored_options(local.kind) == config.stored_options(local.kind) =>
            {
                local
            }
            _ => check(config, Some(&job))?,
        };
        // A schema that is not the job's is the better explanation of data that does not suit it.
        let checks = check_data(&local, config);
        if checks.is_err() && purpose == Purpose::Evaluate {
            job.check_model(&local.spec(config))?;
        }
        for check in checks? {
            job.report_check(&check)?;
            if let Some(questions) = check.open_questions() {
                tracing::info!("{questions}; the check continues with the other rows");
            }
        }
        Self::on(&job, data, local, config, purpose).map_err(|error| root_cause(&job, error))
    }

    fn on(
        job: &Job,
        data: &Data,
        local: LocalSetup,
        config: &Config,
        purpose: Purpose,
    ) -> anyhow::Result<Self> {
        let spec = local.spec(config);
        let LocalSetup { kind, schema, device, vars, model, .. } = local;
        // Of two workers that start a job with different models, only one may define variables.
        if purpose == Purpose::Train && !job.has_variables() {
            job.store_model(&spec)?;
        }
        job.check_model(&spec)?;
        let stored = job.model()?;
        let tables = tables(job, &schema, kind, config, purpose)?;
        match purpose {
            Purpose::Train => {
                job.dense(DENSE_PREFIX, &vars, config.dense_optimizer()?)?;
                config.declare_overrides(job)?;
                if stored.network.is_none() {
                    job.store_model(&spec)?;
                }
            }
            Purpose::Evaluate => job.existing_dense(DENSE_PREFIX, &vars)?,
        }
        job.finish_warm_start()?;
        let objective = config.model.objective.unwrap_or_default();
        let job = job.clone();
        Ok(Self { job, data: data.clone(), kind, schema, tables, device, model, objective })
    }

    pub(crate) fn features(&self) -> Features {
        Features::from_schema(&self.schema, self.tables.clone())
    }

    /// Evaluates the model and returns the report as a JSON object.
    pub(crate) fn evaluate(
        &self,
        data: &Paths,
        sharing: Option<downpour::Sharing>,
    ) -> Result<serde_json::Value> {
        let evaluation = self.job.evaluation(data.clone(), self.features());
        let evaluation = evaluation.device(self.device).objective(self.objective).shared(sharing);
        let report = evaluation.run(|step| self.model.forward(step, false))?;
        serde_json::to_value(report).map_err(|error| Error::usage(error.to_string()))
    }

    /// Like [`Setup::evaluate`], with all warnings of this process in the report.
    pub(crate) fn final_report(&self, data: &Paths) -> Result<serde_json::Value> {
        let mut report = self.evaluate(data, None)?;
        let warnings = self.data.warnings(&self.schema, &self.job)?;
        if !warnings.is_empty() {
            report["warnings"] = warnings.into();
        }
        Ok(report)
    }

    /// Writes one line per row, in file order, with one prediction per label.
    pub(crate) fn scores(&self, data: &Paths, mut out: impl Write) -> anyhow::Result<()> {
        let mut written: std::io::Result<()> = Ok(());
        let rate = self.schema.negative_sampling_rate();
        let text = |score: f32| rate.map_or(score, |rate| rate.correct_logit(score)).to_string();
        // The whole schema has been compared with the job's already.
        let schema = self.data.schema_to_read(&self.schema)?;
        let features = Features::from_schema(&schema, self.tables.clone()).unchecked();
        self.job.evaluation(data.clone(), features).device(self.device).for_each(|step| {
            let scores = tch::no_grad(|| self.model.forward(step, false))?;
            let scores = scores.f_to_device(Device::Cpu)?.f_view([step.len() as i64, -1])?;
            for row in Vec::<Vec<f32>>::try_from(scores)? {
                let row: Vec<String> = row.into_iter().map(text).collect();
                if written.is_ok() {
                    written = writeln!(out, "{}", row.join(" "));
                }
            }
            Ok(())
        })?;
        written.and_then(|()| out.flush()).context("cannot write the scores")
    }
}

/// Converts an SDK argument error during setup into a usage error, since the argument came from an
/// option.
fn to_usage_error(error: Error) -> anyhow::Error {
    use downpour::EngineError::{Cluster, Usage as Argument};
    match error {
        Error::Engine(Argument(_) | Cluster(downpour_client::Error::Invalid { .. })) => {
            Usage(error.to_string()).into()
        }
        other => other.into(),
    }
}

/// The name prefix of dense variables (`net/…`).
const DENSE_PREFIX: &str = "net";

fn open(
    cluster: &Cluster,
    name: &str,
    config: &Config,
    purpose: Purpose,
    new: Option<&LocalSetup>,
) -> anyhow::Result<Job> {
    let creates = new.is_some();
    let mut builder = cluster.job(name);
    if purpose == Purpose::Evaluate {
        // The other options would change the job.
        let options = JobOptions { timeout: config.job.timeout, ..JobOptions::default() };
        let builder = builder.options(&options).map_err(to_usage_error)?.worker_name("evaluate");
        return Ok(match &config.checkpoint {
            Some(location) => builder.open_checkpoint(location)?,
            None => builder.existing().evaluator().open()?,
        });
    }
    builder = builder.options(&config.job).map_err(to_usage_error)?;
    if let Some(new) = new {
        let (model, shapes) = new.expected(config)?;
        builder = builder.expect(model, shapes);
    } else {
        builder = builder.existing();
    }
    builder.open().map_err(|error| match error {
        Error::Engine(EngineError::Cluster(downpour_client::Error::NotFound { .. }))
            if !creates =>
        {
            let message =
                format!("job {name:?} does not exist; a new job needs --model and --schema");
            Usage(message).into()
        }
        error => to_usage_error(error),
    })
}

/// Validates the table and dense variable definitions locally, as the coordinator would.
fn check_definitions(local: &LocalSetup, config: &Config) -> anyhow::Result<()> {
    if let Some(dir) = &config.train.log_dir {
        std::fs::create_dir_all(dir)
            .with_context(|| format!("cannot create `train.log_dir` {}", dir.display()))?;
    }
    let table = table(config)?;
    for (name, dim) in local.schema.tables()? {
        let definition = table(local.kind.table_dim(dim));
        let valid = definition.validate(name).map_err(|error| to_usage_error(error.into()));
        valid.with_context(|| format!("table {name:?}"))?;
    }
    if config.model.l2 != 0.0 && local.schema.tables()?.is_empty() {
        let message = "`model.l2` applies to embedding rows, but the schema has no keys; use \
                       `dense.decay` for the dense weights";
        return Err(Usage(message.into()).into());
    }
    let optimizer = config.dense_optimizer()?;
    if local.vars.variables().values().any(tch::Tensor::requires_grad) {
        let shape = Shape::Dense(DenseSpec { shape: Vec::new(), block_floats: 1, striped: false });
        let spec = VariableSpec { name: DENSE_PREFIX.into(), optimizer, shape };
        spec.validate().map_err(|wrong| Usage(format!("dense weights: {wrong}")))?;
    }
    let mut variables = BTreeMap::new();
    for (name, _) in local.schema.tables()? {
        variables.insert(name.to_owned(), config.sparse_optimizer()?);
    }
    for (name, tensor) in local.vars.variables() {
        let optimizer = OptimizerSpec { frozen: !tensor.requires_grad(), ..optimizer };
        variables.insert(downpour::engine::variable_name(DENSE_PREFIX, &name)?, optimizer);
    }
    config.check_overrides(variables)
}

/// Checks that the model's reports will have the monitored metric.
fn check_monitor(local: &LocalSetup, validation: Option<&Validation>) -> anyhow::Result<()> {
    let Some(monitor) = validation.and_then(|validation| validation.monitor.as_ref()) else {
        return Ok(());
    };
    let empty_report = serde_json::to_value(Scorer::new(&local.schema, None).report())?;
    monitor.check(&empty_report).map_err(|error| Usage(error.to_string()).into())
}

/// Returns a function that builds a table definition from its dimension.
fn table(config: &Config) -> anyhow::Result<impl Fn(u32) -> Table + use<>> {
    let init = Init::Normal { mean: 0.0, std: config.init_std() };
    let optimizer = config.sparse_optimizer()?;
    Ok(move |dim| Table::dim(dim).optimizer(optimizer).init(init))
}

fn tables(
    job: &Job,
    schema: &Schema,
    kind: Kind,
    config: &Config,
    purpose: Purpose,
) -> anyhow::Result<BTreeMap<String, TableHandle>> {
    if purpose == Purpose::Train {
        return models::tables(kind, job, schema, table(config)?).map_err(add_init_std_hint);
    }
    let found = schema.tables()?.into_iter().map(|(name, dim)| {
        let table = job.existing_table(name)?;
        let wanted = kind.table_dim(dim);
        if table.dim() != wanted {
            return Err(Error::usage(format!(
                "for table `{name}`, `dim` was {} and is {dim}; use the same model and schema as \
                 in training",
                (table.dim() + dim).saturating_sub(wanted)
            )));
        }
        Ok((name.to_owned(), table))
    });
    Ok(found.collect::<Result<_>>()?)
}

/// Adds a hint to an initializer mismatch. A job keeps its original initializer even if the default
/// has changed.
fn add_init_std_hint(error: Error) -> anyhow::Error {
    use downpour_client::Error::VariableMismatch;
    let is_init_mismatch = matches!(
        error,
        Error::Engine(EngineError::Cluster(VariableMismatch { field: "init", .. }))
    );
    let error = anyhow::Error::new(error);
    if is_init_mismatch {
        error.context("set the `model.init_std` that the job was created with")
    } else {
        error
    }
}
