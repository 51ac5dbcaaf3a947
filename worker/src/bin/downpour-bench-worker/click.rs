//! One worker of the `psctl bench train` workload: a click model on synthetic IDs, written against
//! the public SDK.
//!
//! It synchronizes with its parent process over stdin and stdout. After warm-up it prints
//! `{"ready":true}` and waits for a line. At the end of the epoch it prints the start and end of
//! the timed section. The chief then waits for another line and evaluates the model.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use clap::{Args, ValueEnum};
use downpour::{Adagrad, Cluster, Features, Init, Job, Pooling, Result, Step, Table, Transport};
use serde_json::json;
use tch::nn::VarStore;
use tch::{Device, Kind, Reduction, Tensor};

use crate::click_data::{Clicks, FIELDS, Ids, NUMBERS, floats};

/// Options of `bench-click`.
#[derive(Args, Debug)]
pub(crate) struct Options {
    /// Comma-separated coordinator addresses (host:port)
    #[arg(long, value_name = "LIST")]
    coordinators: String,
    /// Job name
    #[arg(long)]
    job: String,
    /// Directory that contains e_train_*, e_test_* and e_mlp_init.f32
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Index of this worker, from 0
    #[arg(long, value_name = "INDEX")]
    worker: usize,
    /// Total number of workers
    #[arg(long, value_name = "COUNT")]
    workers: usize,
    /// Table layout: one table with keys shared across fields (fused), one table with separate keys
    /// per field (fused-apart), or one table per field (26)
    #[arg(long, value_enum, default_value_t = Tables::Fused)]
    tables: Tables,
    /// Number of steps in flight
    #[arg(long, default_value_t = 2)]
    pipeline_depth: usize,
    /// Number of batches in the epoch, across all workers
    #[arg(long, default_value_t = 500)]
    batches: usize,
    /// Directory for metrics.jsonl, which includes staleness
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Transport for pulls and pushes
    #[arg(long, value_enum, default_value_t = Wire::Framed)]
    transport: Wire,
    /// Number of shards, if the job is created
    #[arg(long, default_value_t = 64)]
    shards: u32,
    /// Number of replicas per shard, if the job is created
    #[arg(long, default_value_t = 1)]
    replicas: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Tables {
    Fused,
    FusedApart,
    #[value(name = "26")]
    PerField,
    /// One table per field, each read as separate tensors that LibTorch stacks
    #[value(name = "26-one-by-one")]
    OneByOne,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Wire {
    Framed,
    Grpc,
}

const BATCH_SIZE: usize = 1024;
/// Number of batches that each worker runs before timing starts.
const WARM_UP: usize = 10;
const DIM: i64 = 16;
/// Time allowed for cleanup after stdin closes. Slightly shorter than the parent's timeout.
const EXIT_GRACE_PERIOD: Duration = Duration::from_secs(5);

pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    tch::set_num_threads(1);
    let parent = Parent::listen();
    let cluster = Cluster::connect(&options.coordinators)?;
    let transport = match options.transport {
        Wire::Framed => Transport::Framed,
        Wire::Grpc => Transport::Grpc,
    };
    let job = cluster.job(&options.job).transport(transport);
    let job = job.shards(options.shards).replicas(options.replicas).open()?;
    let vars = VarStore::new(Device::Cpu);
    let model = Model::new(&vars, &options.data)?;
    job.dense("net", &vars, Adagrad::lr(0.005))?;
    let features = features(&job, options.tables)?;
    let ids = match options.tables {
        Tables::Fused => Ids::List,
        Tables::FusedApart => Ids::ListPerFieldKeys,
        Tables::PerField | Tables::OneByOne => Ids::Columns,
    };
    let train = Clicks::open(&options.data, "train", ids, BATCH_SIZE, options.batches)?;
    let train: Arc<dyn downpour::Dataset> = Arc::new(train.share(options.worker, options.workers));
    let mut train = job
        .train(train, features.clone())
        .batch_size(BATCH_SIZE)
        .shuffle(false)
        .pipeline_depth(options.pipeline_depth);
    if let Some(out) = &options.out {
        train = train.out(out);
    }
    let mut steps = train.start()?;

    let mut samples = 0;
    let mut started = None;
    while let Some(step) = steps.next()? {
        parent.ensure_alive()?;
        if started.is_none() && samples == WARM_UP * BATCH_SIZE {
            print_json(&json!({"ready": true}))?;
            parent.wait_for_go()?;
            (samples, started) = (0, Some((unix_s()?, steps.waited())));
        }
        samples += step.len();
        let loss =
            model.forward(&step, options.tables)?.f_binary_cross_entropy_with_logits::<Tensor>(
                &step.labels(),
                None,
                None,
                Reduction::Mean,
            )?;
        step.backward(&loss)?.push()?;
    }
    let (start_s, waited) = started.context("not enough batches to finish the warm-up")?;
    let wait_s = (steps.waited() - waited).as_secs_f64();
    let end_s = unix_s()?;
    print_json(&json!({"start_s": start_s, "end_s": end_s, "samples": samples, "wait_s": wait_s}))?;
    if options.worker == 0 {
        parent.wait_for_go()?;
        let test = Clicks::open(&options.data, "test", ids, BATCH_SIZE, usize::MAX)?;
        let test: Arc<dyn downpour::Dataset> = Arc::new(test);
        let report =
            job.evaluation(test, features).run(|step| model.forward(step, options.tables))?;
        print_json(&json!({"auc": report.auc, "logloss": report.logloss}))?;
    }
    job.finish()?;
    Ok(())
}

/// Defines the tables and features, using IDs as raw keys.
///
/// The linear weight is the last float of a row. Like the rest of the row it is initialized from
/// N(0, 0.01²), because tables initialize rows from their key on first push and cannot load them
/// from files.
fn features(job: &Job, tables: Tables) -> Result<Features> {
    let table = |name: &str| {
        let init = Init::Normal { mean: 0.0, std: 0.01 };
        job.table(name, Table::dim(DIM as u32 + 1).optimizer(Adagrad::lr(0.02)).init(init))
    };
    let numbers: Vec<String> = (0..NUMBERS).map(|i| format!("x{i}")).collect();
    let features = match tables {
        Tables::Fused | Tables::FusedApart => {
            Features::new().bag("ids", &table("ids")?, Pooling::Padded).raw().max_len(FIELDS as u32)
        }
        Tables::PerField | Tables::OneByOne => {
            (0..FIELDS).try_fold(Features::new(), |features, field| {
                let name = format!("id{field}");
                Ok::<_, downpour::Error>(features.one(&name, &table(&name)?).raw())
            })?
        }
    };
    Ok(features.dense(numbers.iter().map(String::as_str)).label("y"))
}

/// A factorization machine combined with a 429-256-128-1 MLP.
struct Model {
    weights: Vec<Tensor>,
    biases: Vec<Tensor>,
}

impl Model {
    fn new(vars: &VarStore, data: &Path) -> anyhow::Result<Self> {
        let root = vars.root();
        let path = data.join("e_mlp_init.f32");
        let first = floats(&path)?;
        let mut rest = first.as_slice();
        let mut take = |name: &str, shape: &[i64]| -> anyhow::Result<Tensor> {
            let count = shape.iter().product::<i64>() as usize;
            ensure!(rest.len() >= count, "{} is truncated in {name}", path.display());
            let (values, others) = rest.split_at(count);
            rest = others;
            Ok(root.var_copy(name, &Tensor::f_from_slice(values)?.f_view(shape)?))
        };
        let layers = [(FIELDS as i64 * DIM + NUMBERS as i64, 256), (256, 128), (128, 1)];
        let mut weights = Vec::new();
        let mut biases = Vec::new();
        for (layer, (input, output)) in layers.into_iter().enumerate() {
            weights.push(take(&format!("w{layer}"), &[input, output])?);
            biases.push(take(&format!("b{layer}"), &[output])?);
        }
        biases.push(take("bias", &[1])?);
        ensure!(rest.is_empty(), "{} is longer than the model", path.display());
        Ok(Self { weights, biases })
    }

    /// Returns logits of shape `[batch]`.
    fn forward(&self, step: &Step, tables: Tables) -> Result<Tensor> {
        // Each part is `[batch, fields, width]`. The fields are either positions of one padded
        // feature or separate features.
        let widths = [DIM as usize, 1];
        let parts = match tables {
            Tables::Fused | Tables::FusedApart => step.split_embedding_at(0, &widths),
            Tables::PerField => step.stacked_embeddings(&widths),
            Tables::OneByOne => {
                let fields: Vec<_> =
                    (0..FIELDS).map(|field| step.split_embedding_at(field, &widths)).collect();
                let part = |at: usize| Vec::from_iter(fields.iter().map(|parts| &parts[at]));
                vec![Tensor::f_stack(&part(0), 1)?, Tensor::f_stack(&part(1), 1)?]
            }
        };
        let vectors = parts[0].f_flatten(1, 2)?;
        let linear = parts[1].f_flatten(1, 2)?;

        let sums = vectors.f_view([-1, FIELDS as i64, DIM])?;
        let sums = sums.f_sum_dim_intlist(1, false, Kind::Float)?;
        // The gradient of a norm takes one sweep over the vectors, while that of a sum of squares
        // takes three.
        let [sums, vector] = [&sums, &vectors].map(|x| x.f_norm_scalaropt_dim(2, [1], false));
        let pairs = sums?.f_square()?.f_sub(&vector?.f_square()?)?.f_mul_scalar(0.5)?;
        let mut hidden = Tensor::f_cat(&[&vectors, &step.dense()], 1)?;
        for (layer, (weights, bias)) in self.weights.iter().zip(&self.biases).enumerate() {
            hidden = bias.f_addmm(&hidden, weights)?;
            if layer + 1 < self.weights.len() {
                hidden = hidden.f_relu()?;
            }
        }
        let linear = linear.f_sum_dim_intlist(1, false, Kind::Float)?;
        let logits = hidden.f_squeeze_dim(1)?.f_add(&linear)?.f_add(&pairs)?;
        Ok(logits.f_add(&self.biases[self.weights.len()])?)
    }
}

fn print_json(value: &serde_json::Value) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{value}").and_then(|()| out.flush()).context("cannot write to stdout")
}

/// The connection to the parent process, which signals when to continue. This process exits when
/// the parent does.
struct Parent {
    lines: mpsc::Receiver<String>,
    exited: Arc<AtomicBool>,
}

impl Parent {
    fn listen() -> Self {
        let (send, lines) = mpsc::channel();
        let exited = Arc::new(AtomicBool::new(false));
        let exited_flag = exited.clone();
        std::thread::spawn(move || {
            for line in std::io::stdin().lines().map_while(std::result::Result::ok) {
                _ = send.send(line);
            }
            exited_flag.store(true, Ordering::Relaxed);
            drop(send);
            // A step may be blocked on a cluster that has also shut down.
            std::thread::sleep(EXIT_GRACE_PERIOD);
            std::process::exit(1);
        });
        Self { lines, exited }
    }

    fn wait_for_go(&self) -> anyhow::Result<()> {
        let line = self.lines.recv().context("stdin was closed")?;
        ensure!(line.trim() == "go", "expected a line \"go\" on stdin, not {line:?}");
        Ok(())
    }

    fn ensure_alive(&self) -> anyhow::Result<()> {
        ensure!(
            !self.exited.load(Ordering::Relaxed),
            "stdin was closed: the parent process has exited"
        );
        Ok(())
    }
}

fn unix_s() -> anyhow::Result<f64> {
    let since: Duration = SystemTime::now().duration_since(UNIX_EPOCH)?;
    Ok(since.as_secs_f64())
}
