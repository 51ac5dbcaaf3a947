//! Trains a logistic model with hand-written gradients through the buffer API, on a real cluster.

mod traces;

use std::collections::BTreeMap;

use downpour_engine::batch::{Spacing, TableGradient};
use downpour_engine::options::TrainOptions;
use downpour_engine::{
    CancellationToken, Cluster, Error, Event, Every, Features, OptimizerSpec, Paths, Plateau, Sgd,
    Step, Table, Validation,
};

use crate::support::{TestResult, start_cluster, unshuffled, with_shards};

fn logits(step: &Step, bias: f32) -> Vec<f32> {
    let mut weights = vec![0.0; step.batch().rows()];
    step.gathers()[0].gather_into(
        &step.rows[0].values,
        1,
        &(0..1),
        &mut weights,
        Spacing::PerBag(1),
    );
    weights.iter().map(|weight| weight + bias).collect()
}

#[test]
fn logistic_model_trains_evaluates_and_stops() -> TestResult {
    let processes = start_cluster()?;
    let file = tempfile::NamedTempFile::with_suffix(".csv")?;
    let lines: String = (0..400).map(|i| format!("{},{}\n", i % 20, u8::from(i % 4 > 0))).collect();
    std::fs::write(&file, format!("user,click\n{lines}"))?;
    let data = || Paths::new([file.path().display().to_string()]);

    let stop = CancellationToken::new();
    let cluster = Cluster::connect(&processes.coordinator_addresses(), stop.clone())?;
    let job = cluster.job("logistic").options(&with_shards(4))?.open()?;
    let users = job.table("user", Table::dim(1).optimizer(Sgd::lr(1.0)))?;
    let bias = job.dense(&[("bias".into(), vec![1])], &[&[0.0]], Sgd::lr(0.01))?[0].0;
    let bias_of = |step: &Step| Some(step.weights.as_ref()?.values(bias)?[0]);
    let features = || Features::new().one("user", &users).label("click");

    let options = TrainOptions {
        batch_size: 20,
        epochs: 2,
        pipeline_depth: Some(2),
        ..TrainOptions::default()
    };
    let mut steps = job.train(data(), features()).options(&options)?.start()?;
    while let Some(mut step) = steps.next()? {
        let logits = logits(&step, bias_of(&step).unwrap());
        let error = |(logit, label): (&f32, &f32)| 1.0 / (1.0 + (-logit).exp()) - label;
        let errors: Vec<f32> = logits.iter().zip(&step.batch().labels).map(error).collect();
        let rows = step.rows.remove(0);
        let mut gradient = vec![0.0; rows.values.len()];
        step.gathers()[0].scatter(1, &(0..1), &errors, Spacing::PerBag(1), &mut gradient);
        let tables =
            vec![TableGradient { table: rows.table, keys: rows.keys, gradient: gradient.into() }];
        let dense = vec![(bias, vec![errors.iter().sum()])];
        // A step may be finished on another thread.
        std::thread::spawn(move || step.push(0.0, tables, dense)).join().unwrap()?;
    }
    assert_eq!((steps.finish()?.samples, steps.finished_the_job()), (800, true));

    let mut evaluation = job.evaluation(data(), features()).batch_size(64).start()?;
    let mut learned_bias = 0.0;
    while let Some(step) = evaluation.next()? {
        learned_bias = bias_of(&step).unwrap_or(learned_bias);
        evaluation.scorer.add(step.batch(), &logits(&step, learned_bias))?;
    }
    let report = evaluation.scorer.report();
    assert_eq!((report.samples, report.auc), (400, Some(1.0)));
    assert!(report.logloss.unwrap() < 0.1 && learned_bias > 0.0, "{report:?}, {learned_bias}");

    stop.cancel();
    assert!(job.train(data(), features()).start()?.next()?.is_none());
    assert!(matches!(job.evaluation(data(), features()).start()?.next(), Err(Error::Stopped)));
    Ok(job.finish()?)
}

#[test]
fn scales_and_optimizer_changes_apply_from_the_next_push() -> TestResult {
    let processes = start_cluster()?;
    let file = tempfile::NamedTempFile::with_suffix(".csv")?;
    std::fs::write(&file, format!("user,click\n{}", "1,0\n".repeat(6)))?;
    let cluster = Cluster::connect(&processes.coordinator_addresses(), CancellationToken::new())?;
    let job = cluster.job("rates").options(&with_shards(2))?.open()?;
    let features = Features::new().one("user", &job.table("user", Table::dim(1))?).label("click");
    let sum = job.dense(&[("sum".into(), vec![1])], &[&[0.0]], Sgd::lr(1.0))?[0].0;
    assert!(
        job.optimizers().set_lr_scale("sum", -1.0).is_err()
            && job.optimizers().set_lr_scale("other", 1.0).is_err()
    );

    let data = Paths::new([file.path().display().to_string()]);
    let mut steps = job.train(data, features).options(&unshuffled(1))?.start()?;
    let mut sums = Vec::new();
    while let Some(step) = steps.next()? {
        sums.push(step.weights.as_ref().and_then(|weights| weights.values(sum)).unwrap()[0]);
        match step.clock() {
            1 => job.optimizers().set_lr_scale("s*", 0.5)?,
            2 => job.optimizers().set_optimizer("sum", |old| old.with_base_rate(8.0))?,
            3 | 4 => {
                job.optimizers()
                    .set_optimizer("sum", |old| OptimizerSpec { frozen: !old.frozen, ..old })?;
            }
            _ => {}
        }
        step.push(0.0, Vec::new(), vec![(sum, vec![-1.0])])?;
    }
    assert_eq!(sums, [0.0, 1.0, 1.5, 5.5, 5.5, 9.5]);
    assert_eq!(job.optimizers().optimizer("sum")?, Sgd::lr(8.0).into());
    Ok(job.finish()?)
}

#[test]
fn custom_metric_lowers_the_rate_and_restores_the_best() -> TestResult {
    let processes = start_cluster()?;
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("train.csv");
    std::fs::write(&file, "user,click\n1,1\n")?;
    let cluster = Cluster::connect(&processes.coordinator_addresses(), CancellationToken::new())?;
    let job = cluster.job("custom").options(&with_shards(2))?.open()?;
    let users = job.table("user", Table::dim(1))?;
    let shapes = [("sum".into(), vec![1])];
    let sum = job.dense(&shapes, &[&[0.0]], Sgd::lr(1.0))?[0].0;
    let current = || job.existing_dense(&shapes).map(|values| values[0].1[0]);
    job.optimizers().set_lr_scale("sum", 0.5)?;

    let validation = Validation {
        monitor: Some("gain:max".parse()?),
        patience: Some(2),
        plateau: Some(Plateau { factor: 0.5, patience: 0, floor: 0.0 }),
        ..Validation::every(Every::Epochs(1))
    };
    let features = Features::new().one("user", &users).label("click");
    let builder = job.train(Paths::new([file.display().to_string()]), features);
    let options =
        TrainOptions { epochs: 9, log_dir: Some(dir.path().into()), ..TrainOptions::default() };
    let mut steps = builder.options(&options)?.validation(validation).start()?;
    let gains = [1.0, 2.0, f64::NAN, 0.0, 0.0];
    let mut validated = Vec::new();
    while let Some(event) = steps.next_event()? {
        match event {
            Event::Step(step) => step.push(0.0, Vec::new(), vec![(sum, vec![-1.0])])?,
            Event::Validate => {
                let gain = gains[validated.len()];
                validated.push(current()?);
                if validated.len() == 3 {
                    // The latest checkpoint was taken before its own score was recorded.
                    let best = format!("file://{}/best-model/custom/best", dir.path().display());
                    let best = cluster.job("custom").open_checkpoint(&best)?;
                    assert_eq!(best.existing_dense(&shapes)?[0].1, [1.0]);
                    best.finish()?;
                } else if validated.len() == 5 {
                    job.optimizers().set_optimizer("sum", |old| old.with_base_rate(4.0))?;
                }
                steps.validated(&BTreeMap::from([("gain", gain)]))?;
            }
        }
    }
    assert_eq!(validated, [0.5, 1.0, 1.5, 2.0, 2.25]);
    assert_eq!((current()?, steps.validation_summary().stopped_early), (1.0, true));
    assert_eq!(
        job.optimizers().optimizer("sum")?,
        Sgd::lr(4.0).into(),
        "the restore keeps the change"
    );
    Ok(job.finish()?)
}
