//! Tests that workers synchronize according to the job's consistency mode and never deadlock
//! (docs/concepts/consistency.md).
//!
//! Each worker is a thread with its own session. All gradients are 1 and the optimizer is SGD with
//! learning rate 1, so a value shows how often it was trained and over how many workers it was
//! averaged.

use std::sync::Barrier;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::ScopedJoinHandle;

use downpour_core::id::JobId;
use downpour_core::protocol::consistency::{Consistency, Mode};
use downpour_engine::batch::TableGradient;
use downpour_engine::options::{JobOptions, TrainOptions};
use downpour_engine::{OnNonFinite, Sgd};
use downpour_local::testing::wait_until;

use crate::support::{Counts, TestCluster, connect, ones, push_ones, unshuffled, wait};

const JOB: &str = "clocks";
const SYNC: Mode = Mode::Sync { backup_workers: 0 };
const SSP: Mode = Mode::Ssp { bound: 1 };

impl TestCluster {
    fn job_id(&self) -> JobId {
        JobId(self.status().view.unwrap().job)
    }

    /// Creates a job with the given consistency, and opens a session that does not train.
    fn job_in(&self, consistency: &Consistency) -> Counts {
        let counts = Counts::open(&self.cluster, JOB);
        wait(self.coordinators().set_consistency(self.job_id(), consistency)).unwrap();
        counts
    }

    /// Joins the job over a new connection.
    fn worker(&self) -> Counts {
        Counts::open(&connect(&self.processes), JOB)
    }
}

/// Trains on tasks from the task queue until none remain.
fn train_shared(cluster: &TestCluster, data: &str, depth: usize, epochs: u64) {
    let worker = cluster.worker();
    worker.train(data, &TrainOptions { epochs, pipeline_depth: Some(depth), ..unshuffled(8) });
    worker.finish();
}

/// Checks that a fast worker reaches its maximum lead over a slow one and never exceeds it.
fn check_bounded_lead(depth: usize) {
    const STEPS: u64 = 8;
    // The lead that is always reached. The pipeline adds nothing if a step ends before the next one
    // requests its grant.
    const LEAST: u64 = 2;
    let cluster = TestCluster::start();
    let counts = cluster.job_in(&Consistency::all(SSP));
    let most = 1 + depth as u64;
    let fast = AtomicU64::new(0);
    let slow = AtomicU64::new(0);
    let joined = Barrier::new(2);
    let steps = |worker: &Counts| worker.start_on((0..STEPS).map(|key| vec![key]), depth);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let counts = cluster.worker();
            let mut steps = steps(&counts);
            let mut step = steps.next().unwrap();
            joined.wait();
            while let Some(one) = step {
                let done = slow.load(Ordering::SeqCst);
                wait_until("the fast worker reaches its allowed lead", || {
                    fast.load(Ordering::SeqCst) >= STEPS.min(done + LEAST)
                });
                slow.fetch_add(1, Ordering::SeqCst);
                push_ones(one);
                step = steps.next().unwrap();
            }
            drop(steps);
            counts.finish();
        });
        joined.wait();
        let mut steps = steps(&counts);
        while let Some(step) = steps.next().unwrap() {
            let at = fast.fetch_add(1, Ordering::SeqCst) + 1;
            let done = slow.load(Ordering::SeqCst);
            assert!(
                at <= done + most,
                "step {at} started when the other worker had finished {done}"
            );
            push_ones(step);
        }
    });
    assert_eq!(counts.values(0..STEPS), [-2.0; STEPS as usize]);
    counts.finish();
}

#[test]
fn ssp_bound_limits_the_lead_of_a_fast_worker() {
    check_bounded_lead(1);
}

#[test]
fn deeper_pipeline_adds_to_the_ssp_bound() {
    check_bounded_lead(2);
}

/// Trains two workers in lockstep, each on a private row and a shared one. Returns the values of
/// the first worker's row, the shared row and the dense weight.
fn train_in_lockstep(consistency: &Consistency, steps: u64) -> [f32; 3] {
    let cluster = TestCluster::start();
    let counts = cluster.job_in(consistency);
    let joined = Barrier::new(2);
    let shapes = [("weight".to_owned(), vec![1])];
    let trained = |own: u64| {
        let worker = cluster.worker();
        let weight = worker.job.dense(&shapes, &[&[0.0]], Sgd::lr(1.0)).unwrap()[0].0;
        let mut own_steps = worker.start_on((0..steps).map(|_| vec![own, 9]), 2);
        let mut step = own_steps.next().unwrap();
        // Both workers must join before the first round ends.
        joined.wait();
        while let Some(mut one) = step {
            let gradients = ones(&mut one);
            one.push(None, gradients, vec![(weight, vec![1.0])]).unwrap();
            step = own_steps.next().unwrap();
        }
        drop(own_steps);
        worker.finish();
    };
    std::thread::scope(|scope| {
        scope.spawn(|| trained(1));
        trained(2);
    });
    let rows = counts.values([1, 2, 9]);
    assert_eq!(rows[0].to_bits(), rows[1].to_bits());
    let weight = counts.job.existing_dense(&shapes).unwrap()[0].1[0];
    counts.finish();
    [rows[0], rows[2], weight]
}

#[test]
fn sync_mode_applies_the_mean_gradient() {
    assert_eq!(train_in_lockstep(&Consistency::all(SYNC), 6), [-3.0, -6.0, -6.0]);
}

#[test]
fn hybrid_mode_averages_dense_but_not_sparse_gradients() {
    assert_eq!(train_in_lockstep(&Consistency::hybrid(0), 6), [-6.0, -12.0, -6.0]);
}

#[test]
fn members_measure_their_mean_and_skip_an_overflow() {
    let cluster = TestCluster::start();
    let counts = cluster.job_in(&Consistency::all(SYNC));
    let train = |index: usize| {
        let options = JobOptions { worker: Some(index), workers: Some(2), ..JobOptions::default() };
        let job = connect(&cluster.processes).job(JOB).options(&options).unwrap().open().unwrap();
        let table = job.existing_table("count").unwrap();
        let (feed, mut steps) = job.fed_loop(&[table], None, OnNonFinite::Skip).unwrap();
        (0..3).for_each(|_| feed.send(vec![vec![index as u64, 9]]));
        drop(feed);
        while let Some(mut step) = steps.next().unwrap() {
            let mut gradients = ones(&mut step);
            let TableGradient { table, keys, gradient } = &gradients[0];
            let copy = TableGradient {
                table: table.clone(),
                keys: keys.clone(),
                gradient: gradient.clone(),
            };
            let norm = step.averaged_norm(vec![copy], Vec::new());
            // Each private row has a mean of 0.5, and the shared row one of 1.
            assert_eq!(norm.unwrap(), 1.5_f64.sqrt());
            if index == 1 && steps.position().batches == 1 {
                let mut values = gradients[0].gradient.to_vec();
                values[0] = f32::INFINITY;
                gradients[0].gradient = values.into();
            }
            step.push(None, gradients, Vec::new()).unwrap();
        }
        drop(steps);
        job.finish().unwrap();
    };
    std::thread::scope(|scope| {
        scope.spawn(|| train(1));
        train(0);
    });
    assert_eq!(counts.values([0, 1, 9]), [-1.0, -1.0, -2.0]);
    counts.finish();
}

/// Runs three workers on a number of tasks that does not divide evenly, so some are idle at the end
/// of an epoch.
fn check_epochs_end(consistency: &Consistency, depth: usize) {
    let cluster = TestCluster::start();
    let counts = cluster.job_in(consistency);
    let files = 10;
    let epochs = 2;
    let data = cluster.tasks(files, 20);
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| train_shared(&cluster, &data, depth, epochs));
        }
    });
    assert_eq!(cluster.tasks_done(), files * epochs);
    // Each row is trained once per epoch, either alone or as part of a mean.
    for (key, value) in counts.values(0..files * 20).into_iter().enumerate() {
        let once = -2.001..-2.0 / 3.001;
        assert!(once.contains(&value), "row {key} is {value}");
    }
    counts.finish();
}

#[test]
fn ssp_epoch_ends_when_a_worker_has_no_task() {
    check_epochs_end(&Consistency::all(Mode::Ssp { bound: 0 }), 2);
}

#[test]
fn sync_epoch_ends_when_a_worker_has_no_task() {
    check_epochs_end(&Consistency::all(SYNC), 2);
}

#[test]
fn dropped_contribution_is_retrained_before_task_is_done() {
    check_epochs_end(&Consistency::all(Mode::Sync { backup_workers: 1 }), 1);
}

#[test]
fn modes_change_while_workers_train() {
    let cluster = TestCluster::start();
    let counts = cluster.job_in(&Consistency::default());
    let files = 60;
    let data = cluster.tasks(files, 16);
    std::thread::scope(|scope| {
        let workers = [1, 2].map(|depth| {
            let cluster = &cluster;
            let data = &data;
            scope.spawn(move || train_shared(cluster, data, depth, 2))
        });
        let changes = [SSP, SYNC, Mode::Async, SYNC, SSP, Mode::Sync { backup_workers: 1 }];
        for (change, mode) in changes.into_iter().enumerate() {
            let done = (change as u64 + 1) * 15;
            wait_until("the tasks are done", || {
                cluster.tasks_done() >= done || workers.iter().any(ScopedJoinHandle::is_finished)
            });
            let all = Consistency::all(mode);
            wait(cluster.coordinators().set_consistency(cluster.job_id(), &all)).unwrap();
        }
    });
    assert_eq!(cluster.tasks_done(), files * 2);
    let values = counts.values(0..files * 16);
    assert!(values.iter().all(|value| (-2.0..=-1.0).contains(value)), "{values:?}");
    counts.finish();
}

#[test]
fn abandoned_loop_does_not_block_others_and_pause_resumes() {
    let cluster = TestCluster::start();
    let counts = cluster.job_in(&Consistency::all(SYNC));
    let data = cluster.tasks(40, 1);
    // This worker abandons its loop but keeps its session open.
    let mut left = counts.start_on((0..40).map(|key| vec![key]), 2);
    let step = left.next().unwrap().expect("a step");
    std::thread::scope(|scope| {
        let other = scope.spawn(|| train_shared(&cluster, &data, 1, 1));
        drop(step);
        drop(left);
        wait_until("the other worker makes progress", || cluster.tasks_done() >= 2);
        wait(cluster.coordinators().pause_job(cluster.job_id(), true)).unwrap();
        wait(cluster.coordinators().pause_job(cluster.job_id(), false)).unwrap();
        wait_until("the other worker finishes", || other.is_finished());
    });
    counts.finish();
}
