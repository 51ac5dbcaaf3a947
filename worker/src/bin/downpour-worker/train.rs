//! The training loop for the built-in models.

use std::fs::File;
use std::io::Write as _;
use std::num::{NonZeroU32, NonZeroU64};
use std::time::Instant;

use anyhow::{Context as _, ensure};
use downpour::models::Loss as _;
use downpour::{
    EngineError, Error, Every, Job, Paths, Result, RolledBack, StartPosition, Step, Steps,
};
use tch::{Kind, Tensor};

use crate::options::{Options, Usage, parsed, required};
use crate::setup::{BuiltinModel, Purpose, Setup};

/// The pushes of this process that have been rolled back so far.
#[derive(Default)]
struct LostPushes {
    rolled_back: Vec<RolledBack>,
    /// True if the last attempt failed before logging them.
    unreported: bool,
}

/// Trains to completion, resuming from the latest checkpoint whenever the job is rolled back.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let mut options = options.clone();
    let mut lost = LostPushes::default();
    loop {
        match train(&options, &mut lost) {
            Err(error) if is_rollback(&error) => tracing::warn!("{error}; restarting from there"),
            ended => {
                if lost.unreported {
                    let worker = options.worker_index.unwrap_or(0);
                    let rolled_back = &lost.rolled_back;
                    tracing::info!(worker, rolled_back_pushes = pushes(rolled_back), "ended early");
                    rolled_back.iter().for_each(|one| tracing::warn!(worker, "{one}"));
                }
                return ended;
            }
        }
        options.fresh = false;
    }
}

fn is_rollback(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(Error::Engine(EngineError::JobRolledBack)))
}

fn train(options: &Options, lost: &mut LostPushes) -> anyhow::Result<()> {
    let train = required(&options.train, "--train")?;
    let log_every = parsed(&options.log_every, "--log-every", Every::Steps(100))?;
    if let Some(norm) = options.clip_norm {
        ensure!(
            norm > 0.0 && norm.is_finite(),
            Usage(format!("--clip-norm is {norm}, but must be positive"))
        );
    }
    let evaluator = PeriodicEvaluator::new(options)?;
    // Check the evaluation files now. Otherwise a missing file would only be noticed after
    // training.
    let test = options.test.as_deref().unwrap_or_default();
    let data = [train.as_slice(), test, evaluator.data.as_slice()].concat();
    let setup = Setup::new(options, Purpose::Train, &data)?;
    setup.job.inherit_rolled_back(std::mem::take(&mut lost.rolled_back));
    let trained = train_on(&setup, options, (train, log_every), evaluator);
    lost.unreported = trained.is_err();
    let ended = trained.and_then(|trained| finish_training(&setup, options, &trained));
    lost.rolled_back = setup.job.rolled_back();
    ended.map_err(|error| root_cause(&setup.job, error))
}

fn pushes(rolled_back: &[RolledBack]) -> u64 {
    rolled_back.iter().map(|lost| lost.last + 1 - lost.first).sum()
}

/// Replaces `error` with its root cause if the job was restored. A worker that is stopping does not
/// resume.
pub(crate) fn root_cause(job: &Job, error: anyhow::Error) -> anyhow::Error {
    match job.stopping() {
        true if is_rollback(&error) => Error::Engine(EngineError::Stopped).into(),
        false if job.was_recreated() => Error::Engine(EngineError::JobRolledBack).into(),
        _ => error,
    }
}

/// The result of a training loop that finished without error.
struct TrainOutcome {
    steps: Steps,
    /// True if early stopping ended the loop.
    stopped_early: bool,
}

fn train_on(
    setup: &Setup,
    options: &Options,
    (train, log_every): (&[String], Every),
    mut evaluator: PeriodicEvaluator,
) -> anyhow::Result<TrainOutcome> {
    let mut builder = setup
        .job
        .train(Paths::new(train), setup.features())
        .batch_size(options.batch_size.unwrap_or(1024))
        .epochs(options.epochs.map_or(1, NonZeroU64::get))
        .shuffle_rows(options.shuffle_rows.unwrap_or(1 << 16))
        .seed(options.seed())
        .pipeline_depth(options.pipeline_depth.unwrap_or(1))
        .in_order(options.in_order.unwrap_or(false))
        .device(setup.device)
        .log_every(log_every)
        .on_nonfinite(options.on_nonfinite.map(Into::into).unwrap_or_default());
    if let Some(out) = &options.out {
        builder = builder.out(out);
    }
    let l2 = options.l2.unwrap_or(0.0);
    let mut steps = builder.dynamic_sharding().start()?;
    let start = steps.start_position().clone();
    print_start_position(options, &start)?;
    let mut clock = start.clock;
    evaluator.open(options, clock)?;
    if clock > 0 {
        // Reseed so that a resumed run does not repeat earlier dropout masks.
        tch::manual_seed(options.seed().wrapping_add(clock) as i64);
    }
    let mut stopped_early = false;
    while let Some(step) = steps.next()? {
        let loss = loss(setup, &step, l2)?;
        let mut grads = step.backward(&loss)?;
        if let Some(norm) = options.clip_norm {
            grads.clip_norm(norm);
        }
        grads.push()?;
        clock += 1;
        stopped_early = evaluator.due(clock) && evaluator.evaluate(setup, clock)? == Verdict::Stop;
        if stopped_early {
            break;
        }
    }
    steps.finish()?;
    Ok(TrainOutcome { steps, stopped_early })
}

/// Logs a summary, saves a checkpoint and runs the final evaluation.
fn finish_training(setup: &Setup, options: &Options, trained: &TrainOutcome) -> anyhow::Result<()> {
    let TrainOutcome { steps, stopped_early } = trained;
    let worker = options.worker_index.unwrap_or(0);
    let rolled_back = setup.job.rolled_back();
    let (end, stale) = (steps.position(), steps.staleness());
    tracing::info!(
        worker,
        batches = end.batches,
        samples = end.samples,
        stale_records = format!("{:.2}", stale.records),
        stale_clocks = format!("{:.2}", stale.clocks),
        stale_clocks_max = stale.clocks_max,
        rolled_back_pushes = pushes(&rolled_back),
        "trained"
    );
    rolled_back.iter().for_each(|lost| tracing::warn!(worker, "{lost}"));
    // Save first, so that the checkpoint holds the model that is evaluated.
    if (steps.finished_the_job() || *stopped_early)
        && !setup.job.stopping()
        && let Some(name) = setup.job.save()?
    {
        tracing::info!(checkpoint = name, "saved");
    }
    if let (Some(test), false) = (&options.test, setup.job.stopping()) {
        let report = setup.evaluate(test)?;
        writeln!(std::io::stdout(), "{report}").context("cannot write to stdout")?;
    }
    let stopped = setup.job.stopping();
    setup.job.finish()?;
    if stopped { Err(Error::Engine(EngineError::Stopped).into()) } else { Ok(()) }
}

/// Prints where training starts, except for a new job without checkpoints.
fn print_start_position(options: &Options, start: &StartPosition) -> anyhow::Result<()> {
    let job = required(&options.job, "--job")?;
    let StartPosition { epoch, epochs, tasks_done, tasks, samples, checkpoint, done, .. } = start;
    let from = match checkpoint {
        Some((name, uri)) => format!("job {job:?} (restored from checkpoint {name} in {uri})"),
        None => format!("job {job:?}"),
    };
    let line = match (done, samples, &options.checkpoint_to) {
        (true, ..) => format!(
            "{from}: all {epochs} epochs over {tasks} tasks are already trained ({samples} \
             samples); increase --epochs to continue, or use --fresh to start over"
        ),
        (false, 0, None) if checkpoint.is_none() => return Ok(()),
        (false, 0, _) => format!("{from}: starting at the beginning of the data"),
        (false, ..) => format!(
            "resuming {from}: {tasks_done} of {tasks} tasks done in epoch {} of {epochs}, \
             {samples} samples in total",
            epoch + 1
        ),
    };
    writeln!(std::io::stderr(), "{line}").context("cannot write to stderr")
}

fn loss(setup: &Setup, step: &Step, l2: f64) -> Result<Tensor> {
    let (model, objective) = match &setup.builtin {
        BuiltinModel::Ranker(model) => return model.loss(step),
        BuiltinModel::Predictor { model, objective } => (model, objective),
    };
    let loss = objective.loss(&model.forward(step, true)?, step)?;
    if l2 == 0.0 {
        return Ok(loss);
    }
    // Penalize each key's row separately, since large rows can pool to a small sum.
    let squares = (0..step.features().count())
        .map(|feature| step.unpooled_embedding_at(feature).square().sum(Kind::Float));
    let squares: Vec<Tensor> = squares.collect();
    let penalty =
        Tensor::f_stack(&squares, 0)?.f_sum(Kind::Float)?.f_mul_scalar(l2 / step.len() as f64)?;
    Ok(loss.f_add(&penalty)?)
}

/// Periodic evaluation and early stopping during training.
struct PeriodicEvaluator {
    every: Option<Every>,
    data: Vec<String>,
    patience: Option<u32>,
    file: Option<File>,
    last: (u64, Instant),
    best: Option<f64>,
    evals_without_improvement: u32,
}

#[derive(PartialEq, Eq)]
enum Verdict {
    Continue,
    Stop,
}

impl PeriodicEvaluator {
    fn new(options: &Options) -> anyhow::Result<Self> {
        for (is_set, flag) in [
            (options.patience.is_some(), "--eval-every (for --patience)"),
            (options.eval_data.is_some(), "--eval-every (for --eval-data)"),
        ] {
            if is_set {
                required(&options.eval_every, flag)?;
            }
        }
        let is_chief = options.worker_index.unwrap_or(0) == 0;
        let every = match &options.eval_every {
            Some(text) if is_chief => {
                Some(text.parse().map_err(|error| Usage(format!("--eval-every: {error}")))?)
            }
            _ => None,
        };
        let data = match every {
            Some(_) => required(&options.eval_data, "--eval-data (for --eval-every)")?.clone(),
            None => Vec::new(),
        };
        Ok(Self {
            every,
            data,
            patience: options.patience.map(NonZeroU32::get),
            file: None,
            last: (0, Instant::now()),
            best: None,
            evals_without_improvement: 0,
        })
    }

    /// Opens `evaluations.jsonl` for a run that starts at `clock`. A resumed run appends, as with
    /// `metrics.jsonl`.
    fn open(&mut self, options: &Options, clock: u64) -> anyhow::Result<()> {
        self.last.0 = clock;
        let (Some(out), Some(_)) = (&options.out, self.every) else { return Ok(()) };
        let path = out.join("evaluations.jsonl");
        let mut file = File::options();
        file.create(true).write(true).append(clock > 0).truncate(clock == 0);
        self.file =
            Some(file.open(&path).with_context(|| format!("cannot open {}", path.display()))?);
        Ok(())
    }

    fn due(&self, clock: u64) -> bool {
        self.every.is_some_and(|every| every.due(clock - self.last.0, self.last.1.elapsed()))
    }

    fn evaluate(&mut self, setup: &Setup, clock: u64) -> anyhow::Result<Verdict> {
        let mut report = setup.evaluate(&self.data)?;
        let improved = match quality(&report) {
            Some(quality) if self.best.is_none_or(|best| quality > best) => {
                self.best = Some(quality);
                true
            }
            _ => false,
        };
        self.evals_without_improvement =
            if improved { 0 } else { self.evals_without_improvement + 1 };
        report["clock"] = clock.into();
        report["best"] = improved.into();
        tracing::info!(%report, "evaluated");
        if let Some(file) = &mut self.file {
            writeln!(file, "{report}").context("cannot write evaluations.jsonl")?;
        }
        self.last = (clock, Instant::now());
        if self.patience.is_some_and(|patience| self.evals_without_improvement >= patience) {
            tracing::info!(
                evaluations = self.evals_without_improvement,
                "stopping early: no improvement"
            );
            return Ok(Verdict::Stop);
        }
        Ok(Verdict::Continue)
    }
}

/// Returns a metric for which higher is better: AUC, NDCG@10 or negated RMSE.
fn quality(report: &serde_json::Value) -> Option<f64> {
    let value = |name: &str| report.get(name).and_then(serde_json::Value::as_f64);
    value("auc").or_else(|| value("ndcg@10")).or_else(|| value("rmse").map(|error| -error))
}
