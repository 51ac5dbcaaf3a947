//! Tests workers whose job gets another number of shards while they train
//! (docs/internals/protocol.md 8.16).

use std::sync::atomic::{AtomicBool, Ordering};

use downpour_core::id::JobId;
use downpour_core::protocol::consistency::Consistency;
use downpour_engine::Sgd;
use downpour_engine::options::TrainOptions;
use downpour_local::testing::wait_until;

use crate::support::{Counts, TestCluster, connect, ones, unshuffled, wait};

const JOB: &str = "resharded";
const FILES: u64 = 8;
const ROWS_PER_FILE: u64 = 16;
const BATCH_SIZE: usize = 8;

fn shapes() -> [(String, Vec<u64>); 1] {
    [("weight".to_owned(), vec![1])]
}

/// Trains until `is_over`, with gradients of 1. Returns the keys of all its steps.
fn work(cluster: &TestCluster, data: &str, is_over: &AtomicBool) -> Vec<u64> {
    let worker = Counts::open(&connect(&cluster.processes), JOB);
    let weight = worker.job.dense(&shapes(), &[&[0.0]], Sgd::lr(1.0)).unwrap()[0].0;
    let mut steps = worker.start(data, &TrainOptions { epochs: 2000, ..unshuffled(BATCH_SIZE) });
    let mut trained = Vec::new();
    while !is_over.load(Ordering::SeqCst) {
        let mut step = steps.next().unwrap().expect("the data outlasts the test");
        let gradients = ones(&mut step);
        trained.extend_from_slice(&gradients[0].keys);
        step.push(None, gradients, vec![(weight, vec![1.0])]).unwrap();
    }
    drop(steps);
    worker.finish();
    trained
}

/// Checks that the rows of two workers are exact after a change to more and to fewer shards.
/// Returns the number of steps, and the dense weight.
fn train_through_reshards(consistency: &Consistency) -> (f32, f32) {
    let cluster = TestCluster::start();
    let counts = Counts::open(&cluster.cluster, JOB);
    let job = JobId(cluster.status().view.unwrap().job);
    wait(cluster.coordinators().set_consistency(job, consistency)).unwrap();
    let data = cluster.tasks(FILES, ROWS_PER_FILE);
    let location = cluster.path("checkpoints");
    let is_over = AtomicBool::new(false);
    let wait_for_an_epoch = || {
        let before = cluster.tasks_done();
        wait_until("an epoch is trained", || cluster.tasks_done() >= before + FILES);
    };
    let trained = std::thread::scope(|scope| {
        let workers = [(); 2].map(|()| scope.spawn(|| work(&cluster, &data, &is_over)));
        let operator = scope.spawn(|| {
            for shards in [7, 3] {
                wait_for_an_epoch();
                let line = format!("job reshard {JOB} {shards} --to {}", location.display());
                assert_eq!(cluster.psctl(&line)["becomes"], shards);
            }
            wait_for_an_epoch();
        });
        let outcome = operator.join();
        is_over.store(true, Ordering::SeqCst);
        outcome.unwrap();
        workers.map(|worker| worker.join().unwrap()).concat()
    });
    let mut expected = vec![0.0_f32; (FILES * ROWS_PER_FILE) as usize];
    for &key in &trained {
        expected[key as usize] -= 1.0;
    }
    assert_eq!(counts.values(0..FILES * ROWS_PER_FILE), expected);
    let weight = counts.job.existing_dense(&shapes()).unwrap()[0].1[0];
    counts.finish();
    ((trained.len() / BATCH_SIZE) as f32, weight)
}

#[test]
#[ignore = "slow"]
fn asynchronous_workers_go_on_through_reshards() {
    let (steps, weight) = train_through_reshards(&Consistency::default());
    assert_eq!([weight], [-steps]);
}

#[test]
fn hybrid_workers_go_on_through_reshards() {
    let (steps, weight) = train_through_reshards(&Consistency::hybrid(0));
    assert!((-steps..=-steps / 2.0).contains(&weight), "{weight} after {steps} steps");
}
