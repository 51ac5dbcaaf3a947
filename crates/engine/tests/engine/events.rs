//! Checks which metric events a worker emits.

use std::sync::mpsc;

use downpour_engine::events::MetricEvent;
use downpour_engine::{CancellationToken, Cluster, Every, Features, Job, Paths, Table};

use crate::support::{TestResult, start_cluster};

/// Returns a short description of each later event of `job`.
fn subscribe(job: &Job) -> mpsc::Receiver<String> {
    let (sender, events) = mpsc::channel();
    job.events().subscribe(move |event| {
        _ = sender.send(match event {
            MetricEvent::LoopStarted(start) => {
                let batch_size = start.settings.as_ref().map(|settings| settings.batch_size);
                format!("start {} {batch_size:?}", start.clock)
            }
            MetricEvent::Stepped { clock } => format!("step {clock}"),
            MetricEvent::Interval(interval) => format!("interval {}", interval.clock),
            MetricEvent::Evaluated { report } => format!("evaluated {report}"),
            other => format!("{other:?}"),
        });
    });
    events
}

#[test]
fn subscriber_follows_a_worker_from_start_to_end() -> TestResult {
    let processes = start_cluster()?;
    let file = tempfile::NamedTempFile::with_suffix(".csv")?;
    std::fs::write(&file, "user,click\n1,0\n2,1\n3,0\n4,1\n5,0\n6,1\n")?;
    let cluster = Cluster::connect(&processes.coordinator_addresses(), CancellationToken::new())?;
    let job = cluster.job("events").shards(1).open()?;
    let events = subscribe(&job);
    let users = job.table("user", Table::dim(1))?;
    let features = Features::new().one("user", &users).label("click");
    let data = Paths::new([file.path().display().to_string()]);
    let mut steps = job.train(data, features).batch_size(2).log_every(Every::Steps(2)).start()?;
    while let Some(step) = steps.next()? {
        step.push(0.5, Vec::new(), Vec::new())?;
    }
    drop(steps);
    job.log_evaluation(&serde_json::json!({"auc": 1}));
    job.finish()?;
    drop(job);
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

    let events = subscribe(&cluster.job("events").open()?);
    assert_eq!(Vec::from_iter(events.try_iter()), ["Leaving { is_hurried: true }", "Left(Failed)"]);
    Ok(())
}
