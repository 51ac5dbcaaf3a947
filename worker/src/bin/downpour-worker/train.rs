//! The training loop for the built-in models.

use std::io::Write as _;

use anyhow::Context as _;
use downpour::{
    BestScore, EngineError, Error, Event, Job, LabelUse, Paths, Result, RolledBack, StartPosition,
    Step, Steps, Validation, ValidationSummary,
};
use tch::{Kind, Tensor};

use crate::config::{Config, required};
use crate::data::Data;
use crate::local::Local;
use crate::setup::{Purpose, Setup};

/// Only the first worker of `psctl local` reports its start position. One that starts a moment
/// later would seem to resume an earlier run.
const START_POSITION: &str = "start position";

/// The pushes of this process that have been rolled back so far.
#[derive(Default)]
struct LostPushes {
    rolled_back: Vec<RolledBack>,
    /// True if the last attempt failed before logging them.
    unreported: bool,
}

/// Trains to completion, resuming from the latest checkpoint whenever the job is rolled back.
pub(crate) fn run(config: &Config, local: Option<&Local>) -> anyhow::Result<()> {
    let mut config = config.clone();
    let mut lost = LostPushes::default();
    let data = Data::for_training(&config)?;
    loop {
        match train(&config, &data, &mut lost, local) {
            Err(error) if is_rollback(&error) => tracing::warn!("{error}; restarting from there"),
            Err(error)
                if matches!(error.downcast_ref(), Some(Error::Engine(EngineError::Stalled(_)))) => {
            }
            ended => {
                let is_refused = ended.as_ref().is_err_and(|error| {
                    matches!(error.downcast_ref(), Some(Error::Engine(EngineError::Usage(_))))
                });
                if lost.unreported && !(is_refused && lost.rolled_back.is_empty()) {
                    let worker = config.worker();
                    let rolled_back = &lost.rolled_back;
                    tracing::info!(
                        worker,
                        rolled_back_pushes = pushes(rolled_back),
                        "training did not finish"
                    );
                    rolled_back.iter().for_each(|one| tracing::warn!(worker, "{one}"));
                }
                return ended;
            }
        }
        config.job.fresh = false;
    }
}

fn is_rollback(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(Error::Engine(EngineError::JobRolledBack)))
}

fn train(
    config: &Config,
    data: &Data,
    lost: &mut LostPushes,
    local: Option<&Local>,
) -> anyhow::Result<()> {
    let train = required(&data.train, "--train", "data.train")?;
    let validation = config.validation()?;
    let setup = Setup::new(config, Purpose::Train, data, validation.as_ref())?;
    setup.job.inherit_rolled_back(std::mem::take(&mut lost.rolled_back));
    let trained = train_on(&setup, config, train, validation, local);
    lost.unreported = trained.is_err();
    let ended = trained.and_then(|trained| finish_training(&setup, config, &trained, local));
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

fn train_on(
    setup: &Setup,
    config: &Config,
    train: &Paths,
    validation: Option<Validation>,
    local: Option<&Local>,
) -> anyhow::Result<Steps> {
    let mut builder = setup
        .job
        .train(train.clone(), setup.features())
        .options(&config.train)?
        .require_trained_settings()?
        .label_use(LabelUse::SchemaLoss)
        .device(setup.device)
        .on_nonfinite(config.on_nonfinite);
    if let Some((validation, data)) = validation.zip(setup.data.validation.clone()) {
        let validation = validation.with_data(data, &setup.schema).map_err(Error::from)?;
        builder = builder.validation(Validation { assists: true, ..validation });
    }
    let mut steps = builder.start()?;
    if config.worker() == 0 {
        let if_set = |value: f64| (value != 0.0).then_some(value);
        let params = [
            ("dropout", if_set(config.model.dropout)),
            ("l2", if_set(config.model.l2)),
            ("clip_norm", config.clip_norm),
        ];
        let params =
            params.into_iter().filter_map(|(name, value)| Some((name, value?.to_string())));
        setup.job.log_params(&Vec::from_iter(params));
    }
    let start = steps.start_position().clone();
    print_start_position(config, &start, steps.validation_summary().stopped_early, local)?;
    let clock = start.clock;
    if clock > 0 {
        // Reseed so that a resumed run does not repeat earlier dropout masks.
        tch::manual_seed(config.train.seed.wrapping_add(clock) as i64);
    }
    let trained = run_steps(setup, config, &mut steps);
    if let Some(local) = local {
        // The samples of a worker that is evicted count too.
        local.add_loop(&steps);
    }
    trained.map(|()| steps)
}

fn run_steps(setup: &Setup, config: &Config, steps: &mut Steps) -> anyhow::Result<()> {
    while let Some(event) = steps.next_event()? {
        let Event::Step(step) = event else {
            let data = setup.data.validation.as_ref().context("there is no validation data")?;
            steps.validated(&setup.evaluate(data, steps.sharing())?)?;
            continue;
        };
        let loss = loss(setup, steps, &step, config.model.l2)?;
        let batch_share = step.len() as f64 / config.train.batch_size as f64;
        let mut grads = step.backward(&loss)?;
        // The loss is a mean, so a few leftover samples would otherwise count as a whole batch.
        if batch_share < 1.0 {
            grads.scale(batch_share);
        }
        if let Some(norm) = config.clip_norm {
            grads.clip_norm(norm)?;
        }
        grads.push()?;
    }
    steps.finish()?;
    Ok(())
}

/// Logs a summary, saves a checkpoint and runs the final evaluation.
fn finish_training(
    setup: &Setup,
    config: &Config,
    steps: &Steps,
    local: Option<&Local>,
) -> anyhow::Result<()> {
    let worker = config.worker();
    let rolled_back = setup.job.rolled_back();
    let end = steps.position();
    if end.batches > 0 {
        tracing::info!("{}", steps.report());
    }
    let stale = steps.staleness();
    tracing::info!(
        worker,
        batches = end.batches,
        samples = end.samples,
        stale_steps = format!("{:.2}", stale.steps),
        pipeline_depth = format!("{:.1}", stale.depth),
        stale_records = format!("{:.2}", stale.records),
        stale_clocks = format!("{:.2}", stale.clocks),
        stale_clocks_max = stale.clocks_max,
        rolled_back_pushes = pushes(&rolled_back),
        data_warnings = setup.data.warnings(&setup.schema, &setup.job)?.len(),
        "trained"
    );
    rolled_back.iter().for_each(|lost| tracing::warn!(worker, "{lost}"));
    let summary = steps.validation_summary();
    // The report of `psctl local` has the same summary.
    if !setup.job.stopping() && local.is_none() {
        print_summary(&summary)?;
    }
    let keeps_best = config.validation()?.is_some_and(|validation| validation.keep_best);
    // Save first, so that the checkpoint holds the model that is evaluated.
    if steps.finished_the_job()
        && (summary.checkpoint.is_none() || !keeps_best)
        && !setup.job.stopping()
        && let Some(name) = setup.job.save_automatically()?
    {
        tracing::info!(checkpoint = name, "saved");
    }
    if !setup.job.stopping() {
        match (local, &setup.data.test) {
            (Some(local), _) => report_to_psctl(setup, local)?,
            (None, Some(test)) => {
                let mut report = setup.final_report(test)?;
                if let Some(rejected) = steps.rejected_keys() {
                    report["rejected_keys"] = serde_json::json!(rejected);
                }
                writeln!(std::io::stdout(), "{report}").context("cannot write to stdout")?;
            }
            (None, None) => {}
        }
    }
    let stopped = setup.job.stopping();
    setup.job.finish()?;
    if stopped { Err(Error::Engine(EngineError::Stopped).into()) } else { Ok(()) }
}

/// Records that training has finished. One of the workers adds the evaluation of the model.
fn report_to_psctl(setup: &Setup, local: &Local) -> anyhow::Result<()> {
    let model = setup.kind.name();
    let mut evaluation = None;
    if let Some(test) = &setup.data.test
        && local.wait_to_evaluate(&setup.job)?
    {
        let mut result = setup.evaluate(test, None)?;
        result["model"] = model.into();
        evaluation = result.as_object().cloned();
    }
    let mut report = local.report.lock();
    report.finished = true;
    report.model = Some(model.into());
    report.evaluation = evaluation;
    Ok(())
}

/// Prints where training starts, except for a new job without checkpoints.
fn print_start_position(
    config: &Config,
    start: &StartPosition,
    stopped_early: bool,
    local: Option<&Local>,
) -> anyhow::Result<()> {
    let job = config.job_name()?;
    let StartPosition { epoch, epochs, tasks_done, tasks, samples, checkpoint, done, .. } = start;
    let from = match checkpoint {
        Some((name, uri)) => format!("job {job:?} (restored from checkpoint {name} in {uri})"),
        None => format!("job {job:?}"),
    };
    let line = match (done, samples, &config.job.checkpoints) {
        _ if start.is_stream => format!("{from}: reading the stream after {samples} samples"),
        (true, ..) if stopped_early => format!(
            "{from}: training on this data has already stopped early; train on new data, or use \
             --fresh to start over"
        ),
        (true, ..) => format!(
            "{from}: all {epochs} epochs over {tasks} tasks are already trained ({samples} \
             samples); increase --epochs to continue, or use --fresh to start over"
        ),
        (false, 0, None) if checkpoint.is_none() => {
            if let Some(local) = local {
                local.is_first(START_POSITION);
            }
            return Ok(());
        }
        (false, 0, _) => format!("{from}: starting at the beginning of the data"),
        (false, ..) => format!(
            "resuming {from}: {tasks_done} of {tasks} tasks done in epoch {} of {epochs}, \
             {samples} samples in total",
            epoch + 1
        ),
    };
    if let Some(local) = local {
        local.show_once(START_POSITION, &line);
        return Ok(());
    }
    writeln!(std::io::stderr(), "{line}").context("cannot write to stderr")
}

/// Prints the best score and where its model is.
fn print_summary(summary: &ValidationSummary) -> anyhow::Result<()> {
    let Some(BestScore { monitor, value, clock, .. }) = &summary.best else { return Ok(()) };
    let stopped = if summary.stopped_early { "stopped early; " } else { "" };
    let model = match &summary.checkpoint {
        Some((name, uri)) => format!("that model is checkpoint {name} in {uri}"),
        None => "the job holds the last model; `validation.keep_best` keeps the best one".into(),
    };
    let metric = &monitor.metric;
    writeln!(std::io::stderr(), "{stopped}best {metric} {value:.5} at step {clock}; {model}")
        .context("cannot write to stderr")
}

fn loss(setup: &Setup, steps: &Steps, step: &Step, l2: f64) -> Result<Tensor> {
    let outputs = setup.model.forward(step, true)?;
    steps.score(step, &outputs)?;
    let loss = downpour::models::loss(&outputs, step)?;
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
