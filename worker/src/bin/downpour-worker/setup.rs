//! Builds a job, its variables and a model from the options.

use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use downpour::engine::{VariableShape, variable_name};
use downpour::metrics::Scorer;
use downpour::models::{self, Catalog, Inputs, Kind, MatrixFactorization, Model, Objective};
use downpour::{
    BuiltIn, Cluster, EngineError, Error, Features, Init, Job, ModelSpec, Network, OptimizerSpec,
    Paths, Result, Schema, Source as _, Table, TableHandle, Validation, device,
};
use downpour_core::model::spec::{DenseSpec, Shape, VariableSpec};
use tch::Device;
use tch::nn::VarStore;

use crate::data::Data;
use crate::options::{Options, Usage, parsed, required};
use crate::train::root_cause;

/// The state shared by training and evaluation.
pub(crate) struct Setup {
    pub(crate) job: Job,
    pub(crate) data: Data,
    pub(crate) kind: Kind,
    pub(crate) schema: Schema,
    pub(crate) tables: BTreeMap<String, TableHandle>,
    pub(crate) device: Device,
    pub(crate) builtin: BuiltinModel,
}

/// A built-in model, which either predicts labels or ranks items.
pub(crate) enum BuiltinModel {
    Predictor { model: Box<dyn Model>, objective: Objective },
    Ranker(Box<MatrixFactorization>),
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
    predictor: Option<Box<dyn Model>>,
    check: Option<downpour_model::graph::Check>,
}

impl LocalSetup {
    /// An open `job` supplies the schema if the options name none.
    fn new(options: &Options, job: Option<&Job>, data: &Data) -> anyhow::Result<Self> {
        let kind = Kind::named(required(&options.model, "--model")?).map_err(Usage)?;
        let stored = job.map(Job::model).transpose()?.unwrap_or_default();
        let schema = match (&options.schema, stored.schema) {
            (None, Some(stored)) => stored,
            (path, _) => Schema::load(required(path, "--schema")?)?,
        };
        let schema = match options.objective.map(Objective::from) {
            // This is the default already. Writing it out would change the stored schema.
            None | Some(Objective::Binary) => schema,
            Some(objective) => schema.with_default_objective(objective)?,
        };
        let schema = data.with_list_lengths(schema)?;
        let device = parsed(&options.device, "--device", device::Choice::Cpu)?.device()?;
        tch::set_num_threads(options.threads.unwrap_or(1).max(1));
        let model_options = models::Options {
            hidden: options.hidden(),
            dropout: options.dropout.unwrap_or(0.0),
            norm: options.norm.map(Into::into).unwrap_or_default(),
        };
        // This draws random numbers, so it comes before the seed. If the options do not suit the
        // model, the checks that follow explain why.
        let is_new = stored.network.is_none();
        let check = is_new.then(|| models::check(kind, &schema, &model_options).ok()).flatten();
        // Seeds the initial dense weights and dropout.
        tch::manual_seed(options.seed() as i64);
        let vars = VarStore::new(device);
        let predictor = match kind {
            Kind::MatrixFactorization => None,
            _ => {
                let inputs = Inputs::new(kind, &schema).map_err(to_usage_error)?;
                Some(models::build(kind, &vars, &inputs, &model_options).map_err(to_usage_error)?)
            }
        };
        Ok(Self { kind, schema, device, vars, predictor, check })
    }

    fn model(&self, options: &Options) -> ModelSpec {
        let options = options.model_options(self.kind);
        let network = BuiltIn { kind: self.kind, options, check: self.check.clone() };
        ModelSpec::new(Some(Network::BuiltIn(network)), Some(self.schema.clone()))
    }

    /// Returns the model and the shapes of the variables that training will define.
    fn expected(
        &self,
        options: &Options,
    ) -> anyhow::Result<(ModelSpec, BTreeMap<String, VariableShape>)> {
        let mut shapes = BTreeMap::new();
        for (name, dim) in self.schema.tables()? {
            shapes.insert(name.into(), VariableShape::Table(self.kind.table_dim(dim)));
        }
        for (name, tensor) in self.vars.variables() {
            let shape = tensor.size().into_iter().map(|size| size as u64).collect();
            shapes.insert(variable_name(DENSE_PREFIX, &name)?, VariableShape::Dense(shape));
        }
        Ok((self.model(options), shapes))
    }
}

impl Setup {
    /// Validates all local inputs before changing anything in the cluster, including that
    /// `validation` suits the model and the cluster.
    pub(crate) fn new(
        options: &Options,
        purpose: Purpose,
        data: &Data,
        validation: Option<&Validation>,
    ) -> anyhow::Result<Self> {
        let check_data = |local: &LocalSetup, options: &Options| -> anyhow::Result<_> {
            let checks = data.check(local.kind, &local.schema, options)?;
            check_monitor(local, validation).map(|()| checks)
        };
        let check = |options: &Options, job: Option<&Job>| -> anyhow::Result<LocalSetup> {
            let local = LocalSetup::new(options, job, data)?;
            if purpose == Purpose::Train {
                check_definitions(&local, options)?;
            }
            Ok(local)
        };
        let name = match &options.checkpoint {
            Some(_) => options.job.as_deref().unwrap_or_default(),
            None => required(&options.job, "--job")?,
        };
        // Only these commands can create or delete a job. The others need an existing one.
        let creates = purpose == Purpose::Train && (options.fresh || options.define_a_model());
        let checked = creates.then(|| check(options, None)).transpose()?;
        // Labels that do not suit a new job may suit the objective of an existing one.
        let (checked, bad_labels) =
            match checked.as_ref().map(|checked| check_data(checked, options)) {
                Some(Err(error)) if options.fresh => return Err(error),
                Some(Err(error)) => (None, Some(error)),
                _ => (checked, None),
            };
        let coordinators = required(&options.coordinators, "--coordinators")?;
        if let Some(dir) = &options.tls_dir {
            downpour_client::tls::install(Some(dir))?;
        }
        let timeout =
            options.wait_s.map_or(downpour::engine::Cluster::TIMEOUT_DEFAULT, Duration::from_secs);
        let cluster = Cluster::connect_timeout(coordinators, timeout).map_err(to_usage_error)?;
        // A job that starts over loses the checkpoint location that it had.
        if options.fresh
            && options.checkpoint_to.is_none()
            && validation.is_some_and(|validation| validation.keep_best)
        {
            cluster.default_best_location(options.out.as_deref()).map_err(to_usage_error)?;
        }
        let job = open(&cluster, name, options, purpose, checked.as_ref())
            .map_err(|error| bad_labels.unwrap_or(error))?;
        let stored = job.model().map_err(|error| root_cause(&job, error.into()))?;
        let given = options;
        let options = &options.with_stored(&stored);
        let local = match checked {
            Some(local) if given.model_options(local.kind) == options.model_options(local.kind) => {
                local
            }
            _ => check(options, Some(&job))?,
        };
        // A schema that is not the job's is the better explanation of data that does not suit it.
        let checks = check_data(&local, options);
        if checks.is_err() && purpose == Purpose::Evaluate {
            job.check_model(&local.model(options))?;
        }
        for check in checks? {
            job.report_check(&check)?;
            if let Some(questions) = check.open_questions() {
                tracing::info!("{questions}; the check continues with the other rows");
            }
        }
        Self::on(&job, data, local, options, purpose).map_err(|error| root_cause(&job, error))
    }

    fn on(
        job: &Job,
        data: &Data,
        local: LocalSetup,
        options: &Options,
        purpose: Purpose,
    ) -> anyhow::Result<Self> {
        let model = local.model(options);
        let LocalSetup { kind, schema, device, vars, predictor, .. } = local;
        // Of two workers that start a job with different models, only one may define variables.
        if purpose == Purpose::Train && !job.has_variables() {
            job.store_model(&model)?;
        }
        job.check_model(&model)?;
        let stored = job.model()?;
        let tables = tables(job, &schema, kind, options, purpose)?;
        let builtin = match predictor {
            Some(model) => BuiltinModel::Predictor {
                model,
                objective: options.objective.map(Into::into).unwrap_or_default(),
            },
            None => BuiltinModel::Ranker(Box::new(factorization(&schema, data, &tables, options)?)),
        };
        match purpose {
            Purpose::Train => {
                job.dense(DENSE_PREFIX, &vars, options.dense_optimizer()?)?;
                options.declare_overrides(job)?;
                if stored.network.is_none() {
                    job.store_model(&model)?;
                }
            }
            Purpose::Evaluate => job.existing_dense(DENSE_PREFIX, &vars)?,
        }
        job.finish_warm_start()?;
        Ok(Self { job: job.clone(), data: data.clone(), kind, schema, tables, device, builtin })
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
        let report = match &self.builtin {
            BuiltinModel::Predictor { model, objective } => {
                let evaluation = self.job.evaluation(data.clone(), self.features());
                let evaluation =
                    evaluation.device(self.device).objective(*objective).shared(sharing);
                serde_json::to_value(evaluation.run(|step| model.forward(step, false))?)
            }
            BuiltinModel::Ranker(model) => {
                let check = data.check(&self.schema, self.data.evaluation_checks(self.kind))?;
                let test = Catalog::read(check.dataset().clone(), &self.schema)?;
                let report = model.rank(&self.job, &test, &RANKING_CUTOFFS)?;
                self.job.log_evaluation(&report);
                serde_json::to_value(report)
            }
        };
        report.map_err(|error| Error::usage(error.to_string()))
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
        let has_logits = matches!(self.builtin, BuiltinModel::Predictor { .. });
        let rate = self.schema.negative_sampling_rate().filter(|_| has_logits);
        let text = |score: f32| rate.map_or(score, |rate| rate.correct_logit(score)).to_string();
        // The whole schema has been compared with the job's already.
        let schema = self.data.schema_to_read(&self.schema)?;
        let features = Features::from_schema(&schema, self.tables.clone()).unchecked();
        self.job.evaluation(data.clone(), features).device(self.device).for_each(|step| {
            let scores = tch::no_grad(|| match &self.builtin {
                BuiltinModel::Predictor { model, .. } => model.forward(step, false),
                BuiltinModel::Ranker(_) => {
                    MatrixFactorization::score(&step.embedding_at(0), &step.embedding_at(1))
                }
            })?;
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
/// The cutoffs `k` of the ranking metrics.
const RANKING_CUTOFFS: [usize; 3] = [5, 10, 20];

fn open(
    cluster: &Cluster,
    name: &str,
    options: &Options,
    purpose: Purpose,
    new: Option<&LocalSetup>,
) -> anyhow::Result<Job> {
    let creates = new.is_some();
    let mut builder = cluster.job(name);
    if purpose == Purpose::Evaluate {
        if let Some(seconds) = options.deadline_s {
            builder = builder.deadline(Duration::from_secs(seconds));
        }
        let builder = builder.worker_name("evaluate");
        return Ok(match &options.checkpoint {
            Some(location) => builder.open_checkpoint(location)?,
            None => builder.existing().evaluator().open()?,
        });
    }
    let job_options = options.job_options()?;
    builder = builder.options(&job_options).map_err(to_usage_error)?;
    if let Some((warm_start, new)) = job_options.warm_start()?.zip(new) {
        let expected = Some(new.expected(options)?);
        builder = builder.warm_start(downpour::WarmStart { expected, ..warm_start });
    }
    if !creates {
        builder = builder.existing();
    }
    // An existing job keeps its seed. A different `--seed` may still reorder the remaining data.
    builder.seed_if_new(options.seed()).open().map_err(|error| match error {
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
fn check_definitions(local: &LocalSetup, options: &Options) -> anyhow::Result<()> {
    options.train_options()?;
    ensure!(
        local.kind != Kind::MatrixFactorization
            || matches!(local.schema.features(), [user, item, ..] if user.dim == item.dim),
        Usage("mf-bpr needs two key features with the same `dim`: the user, then the item".into())
    );
    if let Some(out) = &options.out {
        std::fs::create_dir_all(out)
            .with_context(|| format!("cannot create --out {}", out.display()))?;
    }
    let table = table(local.kind, options)?;
    for (name, dim) in local.schema.tables()? {
        let definition = table(local.kind.table_dim(dim));
        let valid = definition.validate(name).map_err(|error| to_usage_error(error.into()));
        valid.with_context(|| format!("table {name:?}"))?;
    }
    if options.l2.is_some_and(|l2| l2 != 0.0) && local.schema.tables()?.is_empty() {
        let message = "--l2 applies to embedding rows, but the schema has no keys; use --decay-dense for \
             the dense weights";
        return Err(Usage(message.into()).into());
    }
    let optimizer = options.dense_optimizer()?;
    if local.vars.variables().values().any(tch::Tensor::requires_grad) {
        let shape = Shape::Dense(DenseSpec { shape: Vec::new(), block_floats: 1, striped: false });
        let spec = VariableSpec { name: DENSE_PREFIX.into(), optimizer, shape };
        spec.validate().map_err(|wrong| Usage(format!("dense weights: {wrong}")))?;
    }
    let mut variables = BTreeMap::new();
    for (name, _) in local.schema.tables()? {
        variables.insert(name.to_owned(), options.table_optimizer()?);
    }
    for (name, tensor) in local.vars.variables() {
        let optimizer = OptimizerSpec { frozen: !tensor.requires_grad(), ..optimizer };
        variables.insert(downpour::engine::variable_name(DENSE_PREFIX, &name)?, optimizer);
    }
    options.check_overrides(variables)
}

/// Checks that the model's reports will have the monitored metric.
fn check_monitor(local: &LocalSetup, validation: Option<&Validation>) -> anyhow::Result<()> {
    let Some(monitor) = validation.and_then(|validation| validation.monitor.as_ref()) else {
        return Ok(());
    };
    let empty_report = if local.predictor.is_some() {
        serde_json::to_value(Scorer::new(&local.schema, None).report())?
    } else {
        let names =
            RANKING_CUTOFFS.map(|k| ["hr", "ndcg", "recall"].map(|metric| format!("{metric}@{k}")));
        names.into_iter().flatten().map(|name| (name, serde_json::Value::Null)).collect()
    };
    monitor.check(&empty_report).map_err(|error| Usage(error.to_string()).into())
}

/// Returns a function that builds a table definition from its dimension.
fn table(kind: Kind, options: &Options) -> anyhow::Result<impl Fn(u32) -> Table + use<>> {
    let init = Init::Normal { mean: 0.0, std: options.init_std(kind) };
    let optimizer = options.table_optimizer()?;
    Ok(move |dim| Table::dim(dim).optimizer(optimizer).init(init))
}

fn tables(
    job: &Job,
    schema: &Schema,
    kind: Kind,
    options: &Options,
    purpose: Purpose,
) -> anyhow::Result<BTreeMap<String, TableHandle>> {
    if purpose == Purpose::Train {
        return models::tables(kind, job, schema, table(kind, options)?).map_err(add_init_std_hint);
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
        error.context("pass the --init-std that the job was created with")
    } else {
        error
    }
}

fn factorization(
    schema: &Schema,
    data: &Data,
    tables: &BTreeMap<String, TableHandle>,
    options: &Options,
) -> anyhow::Result<MatrixFactorization> {
    // `evaluate` reads the training data only here.
    let train = data.train.clone().or_else(|| options.train.as_ref().map(Paths::new));
    if train.as_ref().is_some_and(Paths::is_stream) {
        let problem = "this model draws its negatives from all of the data, so it needs files";
        anyhow::bail!(Usage(format!("--train is a stream, but {problem}")));
    }
    let seen = Catalog::read(required(&train, "--train")?.clone(), schema)?;
    let table = |feature: usize| tables[&schema.features()[feature].table].clone();
    let worker = options.worker_index.unwrap_or(0) as u64;
    let seed = options.seed().wrapping_add(worker << 32);
    Ok(MatrixFactorization::new(table(0), table(1), seen, options.l2.unwrap_or(0.0), seed)?)
}
