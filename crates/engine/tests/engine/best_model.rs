//! Checks that the return to the best model undoes no deletion.

use downpour_engine::events::MetricEvent;
use downpour_engine::options::TrainOptions;
use downpour_engine::{Event, Every, Paths, Validation};
use serde_json::json;

use crate::support::{Counts, TestCluster, TestResult, push_ones, samples, unshuffled};

#[test]
fn deletion_outlasts_a_validator_that_has_missed_it() -> TestResult {
    let test = TestCluster::start();
    let data = test.file("samples.csv", &samples(0..2));
    let counts = Counts::open(&test.cluster, "late");
    let eraser = test.cluster.job("late").evaluator().open()?;
    // The validator emits this event between its look for deletions and its result.
    counts.job.events().subscribe(move |event| {
        if matches!(event, MetricEvent::Validated { is_best: false, .. }) {
            assert_eq!(eraser.delete_rows("count", &[0]).unwrap(), 1);
            eraser.finish().unwrap();
        }
    });
    let validation = Validation {
        monitor: Some("gain:max".parse()?),
        keep_best: true,
        ..Validation::every(Every::Epochs(1))
    };
    let options = TrainOptions { epochs: 2, log_dir: Some(test.path("out")), ..unshuffled(2) };
    let builder = counts.job.train(Paths::new([data]), counts.features());
    let mut steps = builder.options(&options)?.validation(validation).start()?;
    let mut gains = [2.0, 1.0].into_iter();
    while let Some(event) = steps.next_event()? {
        match event {
            Event::Step(step) => push_ones(step),
            Event::Validate => steps.validated(&json!({"gain": gains.next()}))?,
        }
    }
    assert!(!steps.ends_on_best_model());
    steps.finish()?;
    assert_eq!(counts.values([0, 1]), [0.0, -2.0]);
    counts.finish();
    Ok(())
}
