//! Builds a job, its variables and a model from the options.

use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use downpour::models::{self, Catalog, Inputs, Kind, MatrixFactorization, Model, Objective};
use downpour::{
    Cluster, EngineError, Error, Features, Init, Job, Paths, Result, RowFormat, Schema, Source,
    Table, TableHandle, device,
};
use downpour_core::model::spec::{DenseSpec, Shape, VariableSpec};
use tch::Device;
use tch::nn::VarStore;

use crate::options::{Options, Usage, parsed, required};
use crate::train::root_cause;

/// The state shared by training and evaluation.
pub(crate) struct Setup {
    pub(crate) job: Job,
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
}

impl LocalSetup {
    fn new(options: &Options, data: &[String]) -> anyhow::Result<Self> {
        let kind = match (&options.model, &options.model_file) {
            (None, Some(_)) => Kind::Script,
            _ => Kind::named(required(&options.model, "--model")?).map_err(to_usage_error)?,
        };
        ensure!(
            options.model_file.is_none() || kind == Kind::Script,
            Usage(format!("--model-file requires --model script, but --model is {}", kind.name()))
        );
        let schema = Schema::load(required(&options.schema, "--schema")?)?;
        required(&options.job, "--job")?;
        required(&options.coordinators, "--coordinators")?;
        Paths::new(data).open(&schema).map_err(Error::from)?;
        let device = parsed(&options.device, "--device", device::Choice::Cpu)?.device()?;
        tch::set_num_threads(options.threads.unwrap_or(1).max(1));
        // Seeds the initial dense weights and dropout.
        tch::manual_seed(options.seed() as i64);
        let vars = VarStore::new(device);
        let predictor = match kind {
            Kind::MatrixFactorization => None,
            _ => Some(predictor(kind, &vars, &schema, options).map_err(to_usage_error)?),
        };
        Ok(Self { kind, schema, device, vars, predictor })
    }
}

impl Setup {
    /// Validates all local inputs before changing anything in the cluster. `data` lists the files
    /// that will be read.
    pub(crate) fn new(
        options: &Options,
        purpose: Purpose,
        data: &[String],
    ) -> anyhow::Result<Self> {
        let local = LocalSetup::new(options, data)?;
        if purpose == Purpose::Train {
            check_definitions(&local, options)?;
        }
        let coordinators = required(&options.coordinators, "--coordinators")?;
        let timeout = Duration::from_secs(options.wait_s.unwrap_or(10));
        let cluster = Cluster::connect_timeout(coordinators, timeout).map_err(to_usage_error)?;
        let job = open(&cluster, required(&options.job, "--job")?, options, purpose)?;
        Self::on(&job, local, options, purpose).map_err(|error| root_cause(&job, error))
    }

    fn on(
        job: &Job,
        local: LocalSetup,
        options: &Options,
        purpose: Purpose,
    ) -> anyhow::Result<Self> {
        let LocalSetup { kind, schema, device, vars, predictor } = local;
        job.check_schema(&schema)?;
        let tables = tables(job, &schema, kind, options, purpose)?;
        let builtin = match predictor {
            Some(model) => {
                BuiltinModel::Predictor { model, objective: objective(job, options, purpose)? }
            }
            None => BuiltinModel::Ranker(Box::new(factorization(&schema, &tables, options)?)),
        };
        match purpose {
            Purpose::Train => {
                job.dense(DENSE_PREFIX, &vars, options.dense_optimizer()?)?;
                if options.worker_index.unwrap_or(0) == 0 {
                    job.describe(kind.name(), &schema)?;
                    if let BuiltinModel::Predictor { objective, .. } = &builtin {
                        job.set_objective(*objective)?;
                    }
                }
            }
            Purpose::Evaluate => job.existing_dense(DENSE_PREFIX, &vars)?,
        }
        Ok(Self { job: job.clone(), schema, tables, device, builtin })
    }

    pub(crate) fn features(&self) -> Features {
        Features::from_schema(&self.schema, self.tables.clone())
    }

    /// Evaluates the model and returns the report as a JSON object.
    pub(crate) fn evaluate(&self, data: &[String]) -> Result<serde_json::Value> {
        let report = match &self.builtin {
            BuiltinModel::Predictor { model, objective } => {
                let evaluation = self.evaluation(data).objective(*objective);
                serde_json::to_value(evaluation.run(|step| model.forward(step, false))?)
            }
            BuiltinModel::Ranker(model) => {
                let test = Catalog::read(Paths::new(data), &self.schema)?;
                serde_json::to_value(model.rank(&self.job, &test, &RANKING_CUTOFFS)?)
            }
        };
        report.map_err(|error| Error::usage(error.to_string()))
    }

    fn evaluation(&self, data: &[String]) -> downpour::EvaluateBuilder {
        self.job.evaluation(Paths::new(data), self.features()).device(self.device)
    }

    /// Writes one line per row, in file order, with one prediction per label.
    pub(crate) fn scores(&self, data: &[String], mut out: impl Write) -> anyhow::Result<()> {
        let mut written: std::io::Result<()> = Ok(());
        self.evaluation(data).for_each(|step| {
            let scores = tch::no_grad(|| match &self.builtin {
                BuiltinModel::Predictor { model, .. } => model.forward(step, false),
                BuiltinModel::Ranker(_) => Ok((step.embedding_at(0) * step.embedding_at(1))
                    .sum_dim_intlist(1, false, tch::Kind::Float)),
            })?;
            let scores = scores.f_to_device(Device::Cpu)?.f_view([step.len() as i64, -1])?;
            for row in Vec::<Vec<f32>>::try_from(scores)? {
                let row: Vec<String> = row.iter().map(ToString::to_string).collect();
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

fn predictor(
    kind: Kind,
    vars: &VarStore,
    schema: &Schema,
    options: &Options,
) -> Result<Box<dyn Model>> {
    let model_options = models::Options {
        hidden: options.hidden.clone().unwrap_or_else(|| vec![256, 128]),
        dropout: options.dropout.unwrap_or(0.0),
        model_file: options.model_file.clone(),
    };
    models::build(kind, vars, &Inputs::new(kind, schema)?, &model_options)
}

/// Returns the objective. An evaluation without `--objective` uses the one recorded by training.
fn objective(job: &Job, options: &Options, purpose: Purpose) -> Result<Objective> {
    match (options.objective, purpose) {
        (Some(explicit), _) => Ok(explicit.into()),
        (None, Purpose::Train) => Ok(Objective::default()),
        (None, Purpose::Evaluate) => Ok(job.objective()?.unwrap_or_default()),
    }
}

fn open(cluster: &Cluster, name: &str, options: &Options, purpose: Purpose) -> anyhow::Result<Job> {
    let mut builder =
        cluster.job(name).deadline(Duration::from_secs(options.deadline_s.unwrap_or(60)));
    if purpose == Purpose::Evaluate {
        return Ok(builder.existing().evaluator().worker_name("evaluate").open()?);
    }
    let worker = options.worker_index.unwrap_or(0);
    builder = builder.worker(worker);
    if let Some(checkpoints) = options.checkpoints()? {
        builder = builder.checkpoints(checkpoints);
    }
    if options.fresh {
        builder = builder.start_over();
    }
    if let Some(shards) = options.shards {
        builder = builder.shards(shards);
    }
    if let Some(replicas) = options.replicas {
        builder = builder.replicas(replicas);
    }
    if let Some(min_in_sync) = options.min_in_sync {
        builder = builder.min_in_sync(min_in_sync);
    }
    // An existing job keeps its seed. A different `--seed` may still reorder the remaining data.
    builder.seed_if_new(options.seed()).open().map_err(to_usage_error)
}

/// Validates the table and dense variable definitions locally, as the coordinator would.
fn check_definitions(local: &LocalSetup, options: &Options) -> anyhow::Result<()> {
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
        let shape = Shape::Dense(DenseSpec { shape: Vec::new(), block_floats: 1 });
        let spec = VariableSpec { name: DENSE_PREFIX.into(), optimizer, shape };
        spec.validate().map_err(|wrong| Usage(format!("dense weights: {wrong}")))?;
    }
    Ok(())
}

/// Returns a function that builds a table definition from its dimension.
fn table(kind: Kind, options: &Options) -> anyhow::Result<impl Fn(u32) -> Table + use<>> {
    // The other models only use products of embeddings, whose gradient is zero at zero, so they
    // would never learn.
    let learns_from_zeros = matches!(kind, Kind::Logistic | Kind::WideDeep | Kind::DeepFm);
    let std = if options.has_sparse_tables() && learns_from_zeros { 0.0 } else { 0.01 };
    let init = Init::Normal { mean: 0.0, std: options.init_std.unwrap_or(std) };
    let row_format = options.row_format.map_or(RowFormat::F32, Into::into);
    let optimizer = options.table_optimizer()?;
    Ok(move |dim| Table::dim(dim).optimizer(optimizer).init(init).row_format(row_format))
}

fn tables(
    job: &Job,
    schema: &Schema,
    kind: Kind,
    options: &Options,
    purpose: Purpose,
) -> anyhow::Result<BTreeMap<String, TableHandle>> {
    if purpose == Purpose::Train {
        return kind.tables(job, schema, table(kind, options)?).map_err(add_init_std_hint);
    }
    let found = schema.tables()?.into_iter().map(|(name, dim)| {
        let table = job.existing_table(name)?;
        let wanted = kind.table_dim(dim);
        if table.dim() != wanted {
            return Err(Error::usage(format!(
                "table {name:?} has dimension {}, but this model and schema need {wanted}; use \
                 the same model and schema as in training",
                table.dim()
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
    tables: &BTreeMap<String, TableHandle>,
    options: &Options,
) -> anyhow::Result<MatrixFactorization> {
    let train = required(&options.train, "--train")?;
    let seen = Catalog::read(Paths::new(train), schema)?;
    let table = |feature: usize| tables[&schema.features()[feature].table].clone();
    let worker = options.worker_index.unwrap_or(0) as u64;
    let seed = options.seed().wrapping_add(worker << 32);
    Ok(MatrixFactorization::new(table(0), table(1), seen, options.l2.unwrap_or(0.0), seed)?)
}
