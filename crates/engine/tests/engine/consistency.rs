//! Checks how far each consistency mode lets workers run ahead of a slow one.

use std::sync::Barrier;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use downpour_engine::options::JobOptions;
use downpour_engine::{CancellationToken, Cluster, Job, OnNonFinite, Sgd};

use crate::support::{TestResult, start_cluster, with_shards};

const WORKERS: usize = 3;
/// The index of the slow worker.
const SLOW: usize = WORKERS - 1;
const STEPS: u64 = 5;
const TIMEOUT: Duration = Duration::from_secs(60);

/// What the workers of one job know about each other.
struct Race {
    /// The number of steps by which the mode lets a worker lead the slow one.
    lead: u64,
    start: Barrier,
    /// The number of pushes that each worker has begun.
    pushes: [AtomicU64; WORKERS],
}

impl Race {
    /// Trains as worker `index`. Returns true if its first gradient was applied.
    fn train(&self, job: &Job, index: usize) -> bool {
        let shapes = [("weights".into(), vec![WORKERS as u64])];
        let weights = job.dense(&shapes, &[&[0.0; WORKERS]], Sgd::lr(1.0)).unwrap()[0].0;
        let mut steps = job.manual_loop(OnNonFinite::default()).unwrap();
        // The first pull makes this worker one that the others wait for.
        steps.pull(&[]).unwrap();
        self.start.wait();
        let mut gradient = vec![0.0; WORKERS];
        gradient[index] = -1.0;
        let mut applied = Vec::new();
        for step in 1..=STEPS {
            if index == SLOW {
                self.let_others_begin((step + self.lead).min(STEPS));
            }
            self.pushes[index].store(step, Ordering::SeqCst);
            // A push returns once the next step may start.
            steps.push(1, None, Vec::new(), vec![(weights, gradient.clone())]).unwrap();
            let lead = step.saturating_sub(self.pushes[SLOW].load(Ordering::SeqCst));
            assert!(lead <= self.lead, "worker {index} leads by {lead} steps");
            applied.push(steps.weights(weights).unwrap()[index] > 0.0);
        }
        steps.finish().unwrap();
        applied[0]
    }

    /// Waits until the fast workers have begun `pushes` pushes, and gives them time to go too far.
    fn let_others_begin(&self, pushes: u64) {
        let started = Instant::now();
        while self.pushes[..SLOW].iter().any(|begun| begun.load(Ordering::SeqCst) < pushes) {
            assert!(started.elapsed() < TIMEOUT, "the fast workers wait before push {pushes}");
            thread::sleep(Duration::from_millis(5));
        }
        thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn workers_stay_within_the_bounds_of_each_mode() -> TestResult {
    let processes = start_cluster()?;
    let cluster = Cluster::connect(&processes.coordinator_addresses(), CancellationToken::new())?;
    let modes = [("async", STEPS), ("ssp(1)", 1), ("sync", 0), ("sync(1)", STEPS), ("hybrid", 0)];
    for (number, (mode, lead)) in modes.into_iter().enumerate() {
        let open = |index| {
            let options = JobOptions { replicas: Some(2), worker: Some(index), ..with_shards(4) };
            cluster.job(&format!("job-{number}")).options(&options)?.open()
        };
        let mut jobs = vec![open(0)?];
        jobs[0].connection().set_consistency(&mode.parse()?)?;
        for index in 1..WORKERS {
            jobs.push(open(index)?);
        }
        let race = &Race { lead, start: Barrier::new(WORKERS), pushes: Default::default() };
        let applied: Vec<bool> = thread::scope(|scope| {
            let spawn = |(index, job)| scope.spawn(move || race.train(job, index));
            let workers: Vec<_> = jobs.iter().enumerate().map(spawn).collect();
            workers.into_iter().map(|worker| worker.join().expect(mode)).collect()
        });
        // Only a round with a backup worker closes without the slow one.
        assert_eq!(applied, [true, true, mode != "sync(1)"], "{mode}");
    }
    Ok(())
}
