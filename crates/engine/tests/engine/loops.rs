//! Tests how a training loop starts and ends, and what it leaves on the servers.

use downpour_engine::options::TrainOptions;
use downpour_engine::{Features, Paths, Table};

use crate::support::{Counts, TestCluster, push_ones, samples, unshuffled, with_shards};

fn at_depth(depth: usize) -> TrainOptions {
    TrainOptions { pipeline_depth: Some(depth), ..unshuffled(1) }
}

#[test]
fn new_process_continues_from_the_job_clock() {
    let cluster = TestCluster::start();
    let data = cluster.file("keys.csv", &samples(1..=3));
    let clocks = |epochs| {
        // A newly opened job handle has no more state than a new process.
        let counts = Counts::open(&cluster.cluster, "clocks");
        let mut steps = counts.start(&data, &TrainOptions { epochs, ..at_depth(2) });
        let mut clocks = Vec::new();
        while let Some(step) = steps.next().unwrap() {
            clocks.push(step.clock());
            push_ones(step);
        }
        drop(steps);
        counts.finish();
        clocks
    };
    assert_eq!(clocks(1), [0, 1, 2]);
    assert!(clocks(1).is_empty(), "the job has trained that epoch");
    assert_eq!(clocks(2), [3, 4, 5]);
}

#[test]
fn loop_dropped_early_keeps_its_pushes() {
    let cluster = TestCluster::start();
    let data = cluster.file("keys.csv", &samples([1; 5]));
    let counts = Counts::open(&cluster.cluster, "early");
    let mut steps = counts.start(&data, &at_depth(3));
    for _ in 0..3 {
        push_ones(steps.next().unwrap().expect("a step"));
    }
    drop(steps);
    assert_eq!(counts.values([1]), [-3.0]);
    counts.finish();
}

#[test]
fn finish_flushes_pushes_and_completed_tasks() {
    let cluster = TestCluster::start();
    let data = cluster.tasks(4, 1);
    let counts = Counts::open(&cluster.cluster, "left");
    let mut steps = counts.start(&data, &at_depth(3));
    for _ in 0..3 {
        push_ones(steps.next().unwrap().expect("a step"));
    }
    counts.finish();
    let counts = Counts::open(&cluster.cluster, "left");
    let others = counts.start(&data, &at_depth(3));
    assert_eq!(counts.values(0..4), [-1.0, -1.0, -1.0, 0.0]);
    assert_eq!(others.start_position().tasks_done, 3);
    drop((others, steps));
    counts.finish();
}

#[test]
fn next_with_open_step_at_end_of_epoch_is_an_error() {
    let cluster = TestCluster::start();
    let data = cluster.file("keys.csv", &samples([1]));
    let counts = Counts::open(&cluster.cluster, "ahead");
    let mut steps = counts.start(&data, &at_depth(2));
    let step = steps.next().unwrap().expect("a step");
    let error = steps.next().map(drop).expect_err("there is no second batch").to_string();
    assert!(error.contains("the epoch cannot end without it"), "{error}");
    push_ones(step);
    assert!(steps.next().unwrap().is_none());
    assert_eq!(counts.values([1]), [-1.0]);
    counts.finish();
}

#[test]
fn only_a_push_creates_rows() {
    let cluster = TestCluster::start();
    let train = cluster.file("train.csv", "row,y\n1,0\n,1\n2,0\n1,1\n");
    let test = cluster.file("test.csv", "row,y\n1,0\n77,1\n78,0\n");
    let more = cluster.file("more.csv", &samples([3]));
    let counts = Counts::open(&cluster.cluster, "rows");
    counts.train(&train, &TrainOptions::default());
    assert_eq!(cluster.rows("rows", 2), 2, "the missing value has no row");
    let mut evaluation =
        counts.job.evaluation(Paths::new([test]), counts.features()).start().unwrap();
    assert_eq!(evaluation.next().unwrap().expect("a step").batch().rows(), 3);
    drop(evaluation);
    assert_eq!(counts.values([91, 92, 93]), [0.0; 3]);
    counts.train(&more, &TrainOptions::default());
    assert_eq!(cluster.rows("rows", 3), 3, "evaluation and reads must not create rows");
    counts.finish();
}

#[test]
fn loops_are_compared_with_the_first_training_loop() {
    let cluster = TestCluster::start();
    let file = cluster.file("day.csv", "user,price,age,click\nu,1,2,0\nv,3,4,1\n");
    let open = || cluster.cluster.job("sdk").options(&with_shards(2)).unwrap().open().unwrap();
    let job = open();
    let users = job.table("user", Table::dim(2)).unwrap();
    let features =
        |numbers: [&str; 2]| Features::new().one("user", &users).dense(numbers).label("click");
    let data = || Paths::new([&file]);
    drop(job.train(data(), features(["price", "age"])).start().unwrap());
    let job = open();
    let swapped = features(["age", "price"]);
    let trained = job.train(data(), swapped.clone()).start().map(drop);
    let evaluate = |features| job.evaluation(data(), features).start().map(drop);
    for result in [trained, evaluate(swapped.clone())] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains("the order of the numbers"), "{error}");
    }
    evaluate(swapped.unchecked()).unwrap();
    evaluate(features(["price", "age"])).unwrap();
}
