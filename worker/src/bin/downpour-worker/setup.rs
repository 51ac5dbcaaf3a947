//! From options to a job with its variables and a model on them.

use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use downpour::models::{self, Catalogue, Inputs, Kind, MatrixFactorisation, Model, Objective};
use downpour::{
    Cluster, Features, Init, Job, Paths, Result, RowFormat, Schema, Source, Table, TableHandle,
    device,
};
use downpour_core::spec::{DenseSpec, Shape, VariableSpec};
use tch::Device;
use tch::nn::VarStore;

use crate::options::{Options, Usage, needed, parsed};
use crate::train::explained;

/// What training and evaluation have in common.
pub(crate) struct Setup {
    pub(crate) job: Job,
    pub(crate) schema: Schema,
    pub(crate) tables: BTreeMap<String, TableHandle>,
    pub(crate) device: Device,
    pub(crate) learner: Learner,
}

/// The two kinds of models: those that predict labels and those that rank items.
pub(crate) enum Learner {
    Predicts { model: Box<dyn Model>, objective: Objective },
    Ranks(Box<MatrixFactorisation>),
}

/// Whether variables are defined, or must be there.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Train,
    Evaluate,
}

/// What is known without the cluster.
struct Local {
    kind: Kind,
    schema: Schema,
    device: Device,
    vars: VarStore,
    predictor: Option<Box<dyn Model>>,
}

impl Local {
    fn new(options: &Options, data: &[String]) -> anyhow::Result<Self> {
        let kind = match (&options.model, &options.model_file) {
            (None, Some(_)) => Kind::Script,
            _ => Kind::named(needed(&options.model, "--model")?).map_err(of_an_option)?,
        };
        ensure!(
            options.model_file.is_none() || kind == Kind::Script,
            Usage(format!(
                "--model-file is for the model `script`, and --model is {}",
                kind.name()
            ))
        );
        let schema = Schema::load(needed(&options.schema, "--schema")?)?;
        needed(&options.job, "--job")?;
        needed(&options.coordinators, "--coordinators")?;
        Paths::new(data).open(&schema).map_err(downpour::Error::from)?;
        let device = parsed(&options.device, "--device", device::Choice::Cpu)?.device()?;
        tch::set_num_threads(options.threads.unwrap_or(1).max(1));
        // The first weights, and what dropout leaves out.
        tch::manual_seed(options.seed() as i64);
        let vars = VarStore::new(device);
        let predictor = match kind {
            Kind::MatrixFactorisation => None,
            _ => Some(predictor(kind, &vars, &schema, options).map_err(of_an_option)?),
        };
        Ok(Self { kind, schema, device, vars, predictor })
    }
}

impl Setup {
    /// Looks at everything that is local before it changes anything in the cluster; `data` are the files that will be read.
    pub(crate) fn new(
        options: &Options,
        purpose: Purpose,
        data: &[String],
    ) -> anyhow::Result<Self> {
        let local = Local::new(options, data)?;
        if purpose == Purpose::Train {
            check_definitions(&local, options)?;
        }
        let coordinators = needed(&options.coordinators, "--coordinators")?;
        let within = Duration::from_secs(options.wait_s.unwrap_or(10));
        let cluster = Cluster::connect_within(coordinators, within).map_err(of_an_option)?;
        let job = open(&cluster, needed(&options.job, "--job")?, options, purpose)?;
        Self::on(&job, local, options, purpose).map_err(|error| explained(&job, error))
    }

    fn on(job: &Job, local: Local, options: &Options, purpose: Purpose) -> anyhow::Result<Self> {
        let Local { kind, schema, device, vars, predictor } = local;
        let tables = tables(job, &schema, kind, options, purpose)?;
        let learner = match predictor {
            Some(model) => {
                Learner::Predicts { model, objective: objective(job, options, purpose)? }
            }
            None => Learner::Ranks(Box::new(factorisation(&schema, &tables, options)?)),
        };
        match purpose {
            Purpose::Train => {
                job.dense(DENSE, &vars, options.dense_optimizer()?)?;
                if options.worker_index.unwrap_or(0) == 0 {
                    job.describe(kind.name(), &schema)?;
                    if let Learner::Predicts { objective, .. } = &learner {
                        job.set_objective(*objective)?;
                    }
                }
            }
            Purpose::Evaluate => job.existing_dense(DENSE, &vars)?,
        }
        Ok(Self { job: job.clone(), schema, tables, device, learner })
    }

    pub(crate) fn features(&self) -> Features {
        Features::from_schema(&self.schema, self.tables.clone())
    }

    /// Measures the model: a JSON object.
    pub(crate) fn evaluate(&self, data: &[String]) -> Result<serde_json::Value> {
        let report = match &self.learner {
            Learner::Predicts { model, objective } => {
                let evaluation = self.evaluation(data).objective(*objective);
                serde_json::to_value(evaluation.run(|step| model.forward(step, false))?)
            }
            Learner::Ranks(model) => {
                let test = Catalogue::read(Paths::new(data), &self.schema)?;
                serde_json::to_value(model.rank(&self.job, &test, &RANKED)?)
            }
        };
        report.map_err(|error| downpour::Error::Usage(error.to_string()))
    }

    fn evaluation(&self, data: &[String]) -> downpour::EvaluateBuilder {
        self.job.evaluation(Paths::new(data), self.features()).device(self.device)
    }

    /// What the model gives for each row, in the order of the files: a line of numbers each, as many as there are labels.
    pub(crate) fn scores(&self, data: &[String], mut out: impl Write) -> anyhow::Result<()> {
        let mut written: std::io::Result<()> = Ok(());
        self.evaluation(data).for_each(|step| {
            let scores = tch::no_grad(|| match &self.learner {
                Learner::Predicts { model, .. } => model.forward(step, false),
                Learner::Ranks(_) => Ok((step.rows_at(0) * step.rows_at(1)).sum_dim_intlist(
                    1,
                    false,
                    tch::Kind::Float,
                )),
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
        written.and_then(|()| out.flush()).context("write the scores")
    }
}

/// What is wrong with an argument of the SDK, before anything is trained, is wrong with the option that it came from.
fn of_an_option(error: downpour::Error) -> anyhow::Error {
    use downpour::Error::{Cluster, Usage as Argument};
    match error {
        Argument(_) | Cluster(downpour_client::Error::Invalid { .. }) => {
            Usage(error.to_string()).into()
        }
        other => other.into(),
    }
}

/// Dense variables are called `net/…`.
const DENSE: &str = "net";
/// Lengths of the lists that a ranking is judged by.
const RANKED: [usize; 3] = [5, 10, 20];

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

/// An evaluation that is told nothing goes by what the training was told.
fn objective(job: &Job, options: &Options, purpose: Purpose) -> Result<Objective> {
    match (options.objective, purpose) {
        (Some(told), _) => Ok(told.into()),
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
    // In a job that is trained, another seed may order what comes next.
    builder.seed_if_new(options.seed()).open().map_err(of_an_option)
}

/// Refuses what the coordinator would refuse of the tables, and of the dense weights if there are any.
fn check_definitions(local: &Local, options: &Options) -> anyhow::Result<()> {
    let table = table(local.kind, options)?;
    for (name, dim) in local.schema.tables()? {
        let definition = table(local.kind.table_dim(dim));
        let valid = definition.validate(name).map_err(|error| of_an_option(error.into()));
        valid.with_context(|| format!("table {name:?}"))?;
    }
    if options.l2.is_some_and(|l2| l2 != 0.0) && local.schema.tables()?.is_empty() {
        let what = "--l2 is on the rows of tables, and the schema has no keys: --decay-dense is on the other weights";
        return Err(Usage(what.into()).into());
    }
    let optimizer = options.dense_optimizer()?;
    if local.vars.variables().values().any(tch::Tensor::requires_grad) {
        let shape = Shape::Dense(DenseSpec { shape: Vec::new(), block_floats: 1 });
        let spec = VariableSpec { name: DENSE.into(), optimizer, shape };
        spec.validate().map_err(|wrong| Usage(format!("the dense weights: {wrong}")))?;
    }
    Ok(())
}

/// Defines a table by the floats of its rows.
fn table(kind: Kind, options: &Options) -> anyhow::Result<impl Fn(u32) -> Table + use<>> {
    // Products of rows alone have no gradient where all are 0: other models would learn nothing from there.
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
        return kind.tables(job, schema, table(kind, options)?).map_err(explained_first_values);
    }
    let found = schema.tables()?.into_iter().map(|(name, dim)| {
        let table = job.existing_table(name)?;
        let wanted = kind.table_dim(dim);
        if table.dim() != wanted {
            return Err(downpour::Error::Usage(format!(
                "table {name:?} of the job has rows of {} floats, and this model and schema need {wanted}: give the \
                 model and schema of the training",
                table.dim()
            )));
        }
        Ok((name.to_owned(), table))
    });
    Ok(found.collect::<Result<_>>()?)
}

/// A job keeps the first values that it began with, also where the default is another one now.
fn explained_first_values(error: downpour::Error) -> anyhow::Error {
    use downpour_client::Error::VariableDiffers;
    let differ = matches!(error, downpour::Error::Cluster(VariableDiffers { field: "init", .. }));
    let error = anyhow::Error::new(error);
    if differ { error.context("give the --init-std that the job began with") } else { error }
}

fn factorisation(
    schema: &Schema,
    tables: &BTreeMap<String, TableHandle>,
    options: &Options,
) -> anyhow::Result<MatrixFactorisation> {
    let train = needed(&options.train, "--train")?;
    let seen = Catalogue::read(Paths::new(train), schema)?;
    let table = |feature: usize| tables[&schema.features()[feature].table].clone();
    let worker = options.worker_index.unwrap_or(0) as u64;
    let seed = options.seed().wrapping_add(worker << 32);
    Ok(MatrixFactorisation::new(table(0), table(1), seen, options.l2.unwrap_or(0.0), seed)?)
}
