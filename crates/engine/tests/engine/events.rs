//! Checks which metric events a worker emits.

use std::sync::mpsc;

use downpour_engine::Job;
use downpour_engine::events::MetricEvent;
use downpour_engine::options::TrainOptions;

use crate::support::{Counts, TestCluster, TestResult, samples, unshuffled};

/// Returns a short description of each later event of `job`.
fn subscribe(job: &Job) -> mpsc::Receiver<String> {
    let (sender, events) = mpsc::channel();
    job.events().subscribe(move |event| {
        _ = sender.send(match event {
            MetricEvent::LoopStarted(start) => {
                let batch_size = start.settings.as_ref().map(|settings| settings.batch_size);
                format!("start {} {batch_size:?}", start.clock)
            }
            MetricEvent::Stepped { clock, .. } => format!("step {clock}"),
            MetricEvent::Interval(interval) => format!("interval {}", interval.clock),
            MetricEvent::Evaluated { report } => format!("evaluated {report}"),
            other => format!("{other:?}"),
        });
    });
    events
}

#[test]
fn subscriber_follows_a_worker_from_start_to_end() -> TestResult {
    let test = TestCluster::start();
    let data = test.file("samples.csv", &samples(0..6));
    let counts = Counts::open(&test.cluster, "events");
    let events = subscribe(&counts.job);
    counts.train(&data, &TrainOptions { log_every: "2steps".into(), ..unshuffled(2) });
    counts.job.log_evaluation(&serde_json::json!({"auc": 1}));
    counts.finish();
    drop(counts);
    let expected = [
        "start 0 Some(2)",
        "step 1",
        "step 2",
        "interval 2",
        "step 3",
        "interval 3",
        r#"evaluated {"auc":1}"#,
        "Leaving { is_hurried: false }",
        "Left(Finished)",
    ];
    assert_eq!(Vec::from_iter(events.try_iter()), expected);

    let events = subscribe(&test.cluster.job("events").open()?);
    assert_eq!(Vec::from_iter(events.try_iter()), ["Leaving { is_hurried: true }", "Left(Failed)"]);
    Ok(())
}
