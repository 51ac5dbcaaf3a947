//! One worker of the `workers` scenario of `cargo xtask chaos`: a factorization machine on the
//! output of `downpour-gen clicks --row-numbers`.
//!
//! Each sample also has an embedding row that counts how often it was trained. The row starts at
//! zero and uses SGD with learning rate 1 and a constant gradient of 1.

mod common;

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::{Parser, ValueEnum};
use downpour::{
    Adagrad, Adam, Cluster, Features, Init, JobOptions, Paths, Result, Schema, Sgd, Step, Table,
    TrainOptions,
};
use tch::nn::{self, Module as _, VarStore};
use tch::{Device, Kind, Reduction, Tensor};

/// Runs a worker for a fault-injection test
#[derive(Debug, Parser)]
#[command(name = "downpour-chaos-worker", version)]
struct Options {
    /// Whether to train or evaluate
    #[arg(value_enum)]
    mode: Mode,
    /// Worker name shown in listings
    #[arg(long)]
    name: String,
    /// Comma-separated coordinator addresses (host:port)
    #[arg(long, value_name = "LIST")]
    coordinators: String,
    /// Job name
    #[arg(long)]
    job: String,
    /// Output directory of downpour-gen
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Batch size, in samples
    #[arg(long)]
    batch_size: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// Train for one epoch, sharing the data with the other workers
    Train,
    /// Evaluate the model and print the report
    Evaluate,
}

const DIM: usize = 8;
const SHARDS: u32 = 16;

fn main() -> ExitCode {
    common::init();
    common::exit(run(&Options::parse()), ExitCode::SUCCESS, ExitCode::FAILURE)
}

fn run(options: &Options) -> anyhow::Result<()> {
    tch::set_num_threads(1);
    tch::manual_seed(1);
    let schema = Schema::load(options.data.join("schema.toml"))?;
    let cluster = Cluster::connect(&options.coordinators)?;
    let evaluates = options.mode == Mode::Evaluate;
    let job_options = JobOptions { shards: Some(SHARDS), ..JobOptions::default() };
    let builder = cluster.job(&options.job).options(&job_options)?.worker_name(&options.name);
    let job = if evaluates { builder.existing().evaluator() } else { builder };
    let job = job.open()?;
    let vars = VarStore::new(Device::Cpu);
    let count = schema.numbers().len() as i64;
    let numbers = nn::linear(vars.root() / "numbers", count, 1, nn::LinearConfig::default());
    if evaluates {
        job.existing_dense("net", &vars)?;
    } else {
        job.dense("net", &vars, Adam::lr(0.005))?;
    }
    let tables = schema.tables()?.into_keys().map(|name| {
        let init = Init::Normal { mean: 0.0, std: 0.01 };
        // The last float is the linear weight.
        let table = Table::dim(DIM as u32 + 1).optimizer(Adagrad::lr(0.05)).init(init);
        let table = if evaluates { job.existing_table(name) } else { job.table(name, table) };
        Ok((name.to_owned(), table?))
    });
    let features = Features::from_schema(&schema, tables.collect::<Result<_>>()?);
    let samples = Table::dim(1).optimizer(Sgd::lr(1.0)).init(Init::Zeros);
    let samples =
        if evaluates { job.existing_table("samples") } else { job.table("samples", samples) };
    let features = features.one("row", &samples?).raw();
    let forward = |step: &Step| forward(step, &numbers);
    let files = |pattern: &str| Paths::new([options.data.join(pattern).display().to_string()]);
    if evaluates {
        let report = job.evaluation(files("test.parquet"), features).run(forward)?;
        let report = serde_json::to_string(&report)?;
        writeln!(std::io::stdout(), "{report}").context("cannot write to stdout")?;
        return Ok(job.finish()?);
    }
    let train_options = TrainOptions {
        batch_size: options.batch_size,
        pipeline_depth: Some(2),
        ..TrainOptions::default()
    };
    let mut steps =
        job.train(files("train-*.parquet"), features).options(&train_options)?.start()?;
    while let Some(step) = steps.next()? {
        let loss = forward(&step)?.f_binary_cross_entropy_with_logits::<Tensor>(
            &step.labels(),
            None,
            None,
            Reduction::Mean,
        )?;
        let counted = step.embedding("row").f_sum(Kind::Float)?;
        step.backward(&loss.f_add(&counted)?)?.push()?;
    }
    steps.finish()?;
    drop(steps);
    Ok(job.finish()?)
}

/// Returns logits of shape `[batch]`.
fn forward(step: &Step, numbers: &nn::Linear) -> Result<Tensor> {
    let fields = step.features().filter(|name| *name != "row");
    let rows: Vec<Tensor> = fields.map(|field| step.embedding(field)).collect();
    let rows = Tensor::f_stack(&rows, 1)?;
    let vectors = rows.f_narrow(2, 0, DIM as i64)?;
    let sum = |x: &Tensor, dim: i64| x.f_sum_dim_intlist(dim, false, Kind::Float);
    let pairs = sum(&vectors, 1)?.f_square()?.f_sub(&sum(&vectors.f_square()?, 1)?)?;
    let linear = sum(&rows.f_narrow(2, DIM as i64, 1)?, 1)?.f_squeeze_dim(1)?;
    let numbers = numbers.forward(&step.dense()).f_squeeze_dim(1)?;
    Ok(sum(&pairs, 1)?.f_mul_scalar(0.5)?.f_add(&linear)?.f_add(&numbers)?)
}
