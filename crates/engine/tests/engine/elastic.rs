//! Tests workers that join and leave during an epoch. Every sample is trained exactly once, even if
//! a worker was lost before finishing its task (docs/internals/protocol.md 7.7 and 7.13).
//!
//! Each sample has a row that counts how often it was trained. The row starts at zero and uses SGD
//! with learning rate 1 and a constant gradient of 1.

use std::io::Read as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use downpour_checkpoint::manifest::Manifest;
use downpour_checkpoint::repository::Repository;
use downpour_checkpoint::store::{Access, Store};
use downpour_core::hash::mix64;
use downpour_core::id::JobId;
use downpour_data::{BatchReader, Dataset};
use downpour_engine::options::TrainOptions;
use downpour_engine::{CancellationToken, Cluster};
use downpour_features::{Part, Split};
use downpour_local::testing::{wait_for, wait_until};

use crate::support::{Counts, TestCluster, push_ones, unshuffled, wait};

const DEADLINE: Duration = Duration::from_secs(120);
const BATCH: usize = 8;
const JOB: &str = "counts";
/// The environment variable with a worker's arguments. A worker is this test binary running only
/// [`worker_process`].
const WORKER: &str = "DOWNPOUR_TEST_WORKER";

/// The shape of the test data. Without shuffling, each of at most 512 files is one task.
#[derive(Clone, Copy)]
struct Data {
    files: u32,
    rows_per_file: u32,
}

impl Data {
    fn rows(self) -> u64 {
        u64::from(self.files * self.rows_per_file)
    }

    fn write(self, cluster: &TestCluster) -> String {
        cluster.tasks(self.files.into(), self.rows_per_file.into())
    }

    /// Returns how often each sample was trained, grouped by task index.
    fn counts(self, job: &Counts) -> Vec<Vec<u32>> {
        let rows = job.values(0..self.rows());
        let counts: Vec<u32> = rows.iter().map(|value| (-value) as u32).collect();
        counts.chunks(self.rows_per_file as usize).map(<[u32]>::to_vec).collect()
    }
}

/// The entry point of worker subprocesses. Does nothing when run as an ordinary test.
#[test]
fn worker_process() {
    let Ok(arguments) = std::env::var(WORKER) else { return };
    let [coordinators, job, data, epochs] = arguments.split(' ').collect::<Vec<_>>()[..] else {
        panic!("{arguments}");
    };
    let stop = CancellationToken::new();
    let cluster = Cluster::connect(coordinators, stop.clone()).unwrap();
    // The engine handles no signals, so the end of the input stands for SIGTERM.
    std::thread::spawn(move || {
        _ = std::io::stdin().read(&mut [0]);
        stop.cancel();
    });
    let job = Counts::open(&cluster, job);
    let epochs = epochs.parse().unwrap();
    job.train(data, &TrainOptions { epochs, pipeline_depth: Some(2), ..unshuffled(BATCH) });
    job.finish();
}

struct Worker(Child);

impl Worker {
    fn start(cluster: &TestCluster, job: &str, data: &str, epochs: u64) -> Self {
        let coordinators = cluster.processes.coordinator_addresses();
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["elastic::worker_process", "--exact", "--nocapture"]);
        command.env(WORKER, format!("{coordinators} {job} {data} {epochs}"));
        Self(command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap())
    }

    fn kill(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }

    fn ask_to_stop(&mut self) {
        self.0.stdin = None;
    }

    fn wait_success(&mut self) {
        let status = wait_for("the worker exits", || self.0.try_wait().unwrap());
        assert!(status.success(), "{status}");
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // This fails harmlessly if the process has already exited.
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

impl TestCluster {
    fn wait_for_tasks(&self, done: u64) {
        wait_until(&format!("{done} tasks are done"), || self.tasks_done() >= done);
    }
}

fn cluster() -> TestCluster {
    TestCluster::start_with_coordinator(&["--session-timeout-ms", "3000"])
}

/// Starts six workers, kills three at times chosen by `seed`, and adds two more.
fn killed_and_joined(data: Data, epochs: u64, seed: u64) {
    let cluster = cluster();
    let dir = data.write(&cluster);
    let start = || Worker::start(&cluster, JOB, &dir, epochs);
    let mut workers: Vec<Worker> = (0..6).map(|_| start()).collect();
    let draw = |i: u64, below: u64| mix64(seed * 100 + i) % below;
    let all = u64::from(data.files) * epochs;
    for death in 0..3 {
        cluster.wait_for_tasks(all * (death + 1) / 5 + draw(death, all / 10));
        workers.remove(draw(death + 3, workers.len() as u64) as usize).kill();
        assert!(cluster.tasks_done() < all, "killed too late");
        if death < 2 {
            workers.push(start());
        }
    }
    workers.iter_mut().for_each(Worker::wait_success);
    assert_eq!(cluster.tasks_done(), all, "every task of every epoch is completed exactly once");
    let job = Counts::open(&cluster.cluster, JOB);
    for (task, counts) in data.counts(&job).iter().enumerate() {
        assert!(counts.iter().all(|&count| u64::from(count) == epochs), "task {task}: {counts:?}");
    }
    job.finish();
}

#[test]
#[ignore = "slow"]
fn every_sample_is_trained_despite_worker_churn() {
    killed_and_joined(Data { files: 300, rows_per_file: 40 }, 2, 7);
}

#[test]
#[ignore = "slow"]
fn every_sample_is_trained_despite_churn_in_long_epochs() {
    for seed in 0..10 {
        killed_and_joined(Data { files: 500, rows_per_file: 24 }, 3, seed);
    }
}

#[test]
fn samples_train_once_and_stopped_worker_releases_tasks() {
    let data = Data { files: 60, rows_per_file: 40 };
    let cluster = cluster();
    let dir = data.write(&cluster);
    let mut first: Vec<Worker> = (0..2).map(|_| Worker::start(&cluster, JOB, &dir, 2)).collect();
    cluster.wait_for_tasks(10);
    let mut joins = Worker::start(&cluster, JOB, &dir, 2);
    first.iter_mut().for_each(Worker::wait_success);
    joins.wait_success();
    let job = Counts::open(&cluster.cluster, JOB);
    assert!(data.counts(&job).iter().flatten().all(|count| *count == 2));

    // Run two more epochs. A stopped worker releases its tasks, and another one continues.
    let mut leaves = Worker::start(&cluster, JOB, &dir, 4);
    cluster.wait_for_tasks(130);
    leaves.ask_to_stop();
    leaves.wait_success();
    let task_queue = cluster.status().task_queue.unwrap();
    assert_eq!(task_queue.leased, 0, "{task_queue:?}");
    Worker::start(&cluster, JOB, &dir, 4).wait_success();
    assert!(data.counts(&job).iter().flatten().all(|count| *count == 4));
    assert_eq!(cluster.tasks_done(), 240);
    job.finish();
}

#[test]
fn checkpoint_under_load_retrains_only_in_flight_tasks() {
    let data = Data { files: 120, rows_per_file: 40 };
    let cluster = cluster();
    let dir = data.write(&cluster);
    let mut workers: Vec<Worker> = (0..3).map(|_| Worker::start(&cluster, JOB, &dir, 1)).collect();
    cluster.wait_for_tasks(30);
    let uri = format!("file://{}", cluster.path("checkpoints").display());
    // Request it in-process. Starting psctl would take long enough for training to move on.
    let coordinators = cluster.coordinators();
    let id = JobId(cluster.status().view.unwrap().job);
    let ended = wait(coordinators.take_checkpoint(id, &uri, false, DEADLINE)).unwrap();
    assert_eq!(ended.error, "");
    workers.iter_mut().for_each(Worker::wait_success);
    let manifest = manifest(&cluster.path("checkpoints"));
    let task_queue = manifest.task_queue.expect("the job has tasks");
    assert!(
        (1..data.files).contains(&task_queue.done()),
        "expected a mid-epoch checkpoint: {} tasks done",
        task_queue.done()
    );

    let restored = cluster.psctl(&format!("checkpoint restore {uri} {JOB} --as again"));
    let job = Counts::open(&cluster.cluster, "again");
    let parts = task_queue.to_parts();
    let counts = data.counts(&job);
    for position in 0..parts.next {
        let done = !parts.returned.contains(&position);
        let task = &counts[position as usize];
        assert!(!done || task.iter().all(|count| *count == 1), "{position}: {task:?}, {restored}");
    }
    Worker::start(&cluster, "again", &dir, 1).wait_success();
    let counts = data.counts(&job);
    // The shards' files may have later steps than the queue, which their marks then drop.
    assert!(counts.iter().flatten().all(|count| *count == 1), "{counts:?}");
    job.finish();
}

#[test]
#[ignore = "slow"]
fn repeated_cluster_loss_applies_each_sample_once() {
    let data = Data { files: 300, rows_per_file: 40 };
    let mut cluster = cluster();
    let files = data.write(&cluster);
    let checkpoints = cluster.path("checkpoints");
    let uri = format!("file://{}", checkpoints.display());
    // Keep the directories of killed clusters. The first one holds the data and checkpoints.
    let mut dirs = Vec::new();
    let start = |cluster: &TestCluster| [0, 1].map(|_| Worker::start(cluster, JOB, &files, 1));
    for death in 0..3 {
        let before = cluster.tasks_done();
        let mut workers = start(&cluster);
        cluster.wait_for_tasks(before + 20 + mix64(death) % 30);
        let coordinators = cluster.coordinators();
        let id = JobId(cluster.status().view.unwrap().job);
        let ended = wait(coordinators.take_checkpoint(id, &uri, false, DEADLINE)).unwrap();
        assert_eq!(ended.error, "");
        cluster.wait_for_tasks(cluster.tasks_done() + mix64(death + 3) % 20);
        assert!(cluster.tasks_done() < u64::from(data.files), "killed too late");
        workers.iter_mut().for_each(Worker::kill);
        cluster.processes.processes().for_each(|process| process.kill().unwrap());
        dirs.push(std::mem::replace(&mut cluster, self::cluster()).dir);
        let restored = cluster.psctl(&format!("checkpoint restore {uri} {JOB}"));
        assert!(restored.is_object(), "{restored}");
    }
    start(&cluster).iter_mut().for_each(Worker::wait_success);
    assert_eq!(cluster.tasks_done(), u64::from(data.files));
    let job = Counts::open(&cluster.cluster, JOB);
    let counts = data.counts(&job);
    assert!(counts.iter().flatten().all(|&count| count == 1), "{counts:?}");
    job.finish();
}

#[test]
#[ignore = "slow"]
fn barrier_checkpoint_contains_exactly_the_done_tasks() {
    for mode in ["async", "sync"] {
        let data = Data { files: 120, rows_per_file: 40 };
        let cluster = cluster();
        let dir = data.write(&cluster);
        let job = Counts::open(&cluster.cluster, JOB);
        let set = cluster.psctl(&format!("job set-consistency {JOB} {mode}"));
        assert!(set.is_object(), "{set}");
        job.finish();
        let mut workers: Vec<Worker> =
            (0..3).map(|_| Worker::start(&cluster, JOB, &dir, 1)).collect();
        cluster.wait_for_tasks(30);
        let uri = format!("file://{}", cluster.path("checkpoints").display());
        let taken = cluster.psctl(&format!("checkpoint create {JOB} --to {uri} --barrier"));
        assert!(taken["bytes"].as_u64() > Some(0), "{mode}: {taken}");
        workers.iter_mut().for_each(Worker::wait_success);
        let task_queue =
            manifest(&cluster.path("checkpoints")).task_queue.expect("the job has tasks");
        assert!(
            (1..data.files).contains(&task_queue.done()),
            "expected a mid-epoch checkpoint: {} tasks done",
            task_queue.done()
        );

        cluster.psctl(&format!("checkpoint restore {uri} {JOB} --as again"));
        let job = Counts::open(&cluster.cluster, "again");
        let parts = task_queue.to_parts();
        // In rounds a sample contributes a fraction, because its gradient is divided by the number
        // of participants.
        let trained = || job.values(0..data.rows());
        let once = |count: &f32| (-1.0..0.0).contains(count);
        let rows = data.rows_per_file as usize;
        let saved = trained();
        let mut begun_tasks = 0;
        for (position, task) in (0..).zip(saved.chunks(rows)) {
            let done = position < parts.next && !parts.returned.contains(&position);
            let prefix = task.iter().take_while(|count| once(count)).count();
            let is_whole = if done { prefix == rows } else { prefix % BATCH == 0 };
            let exact = is_whole && task[prefix..].iter().all(|count| *count == 0.0);
            assert!(exact, "{mode}, {position} of {parts:?}: {task:?}");
            begun_tasks += usize::from(!done && prefix > 0);
        }
        // The members of a round stop between two steps of their tasks (8.8).
        let begun_max = if mode == "sync" { workers.len() } else { 0 };
        assert!(begun_tasks <= begun_max, "{mode}: {begun_tasks} tasks are partly trained");

        Worker::start(&cluster, "again", &dir, 1).wait_success();
        let expected = saved.iter().map(|&count| if count == 0.0 { -1.0 } else { count });
        assert_eq!(trained(), Vec::from_iter(expected), "{mode}");
        job.finish();
    }
}

fn manifest(dir: &Path) -> Manifest {
    let repository =
        Repository::new(Store::open(&format!("file://{}", dir.display()), Access::Read).unwrap());
    wait(repository.latest(JOB)).unwrap().manifest
}

#[test]
fn server_started_for_a_job_exits_with_it() {
    let wait = ["--for-job", JOB, "--for-job-wait-ms", "300"];
    let mut cluster = TestCluster::start_with(1, &wait);
    let other = Counts::open(&cluster.cluster, "other");
    let job = Counts::open(&cluster.cluster, JOB);
    job.finish();
    other.finish();
    for (name, over) in [(JOB, false), ("other", true)] {
        cluster.psctl(&format!("job delete {name} --yes"));
        let gone = cluster.psctl("job list");
        assert!(gone.as_array().is_some_and(|jobs| jobs.iter().all(|job| job["name"] != name)));
        if over {
            let ended = cluster.processes.servers[0].wait_success(DEADLINE);
            assert!(ended.is_ok(), "{ended:?}");
            let nodes = cluster.psctl("node list");
            assert_eq!(nodes[0]["admission"], "cordoned", "no shards may be placed on it any more");
        }
    }
}

#[test]
fn failed_loop_leaves_tasks_undone_and_can_restart() {
    let cluster = TestCluster::start();
    let data = Data { files: 6, rows_per_file: BATCH as u32 };
    let files = data.write(&cluster);
    let job = Counts::open(&cluster.cluster, JOB);
    let start = || job.start(&files, &unshuffled(BATCH));
    // Simulate an error between `next` and `push`, in the only step of a task.
    let mut steps = start();
    let step = steps.next().unwrap();
    assert!(step.is_some());
    drop(step);
    drop(steps);
    assert_eq!(cluster.tasks_done(), 0, "nothing was trained");

    // A new loop continues from the old one, including its request sequence numbers.
    let mut steps = start();
    while let Some(step) = steps.next().unwrap() {
        push_ones(step);
    }
    steps.finish().unwrap();
    for (task, counts) in data.counts(&job).into_iter().enumerate() {
        assert!(counts.iter().all(|&count| count == 1), "task {task}: {counts:?}");
    }
    job.finish();
}

#[test]
fn fully_trained_task_is_done_even_if_loop_is_dropped() {
    let cluster = TestCluster::start();
    let data = Data { files: 4, rows_per_file: BATCH as u32 };
    let files = data.write(&cluster);
    let job = Counts::open(&cluster.cluster, JOB);
    // Each loop trains one single-step task and is dropped without waiting for the push.
    for done in 1..=u64::from(data.files) {
        let mut steps = job.start(&files, &unshuffled(BATCH));
        let step = steps.next().unwrap().expect("a task is left");
        push_ones(step);
        drop(steps);
        assert_eq!(cluster.tasks_done(), done);
    }
    for (task, counts) in data.counts(&job).into_iter().enumerate() {
        assert!(counts.iter().all(|&count| count == 1), "task {task}: {counts:?}");
    }
    job.finish();
}

/// A dataset whose splits panic when the reader opens them.
struct PanickingDataset(Vec<Split>);

impl Dataset for PanickingDataset {
    fn splits(&self) -> downpour_features::Result<Vec<Split>> {
        Ok(self.0.clone())
    }

    fn open(&self, split: &Split) -> downpour_features::Result<BatchReader> {
        // The caller's thread reads a sample before the reader starts.
        assert_ne!(std::thread::current().name(), Some("downpour-reader"), "{split:?} is broken");
        Ok(Box::new(std::iter::empty()))
    }
}

#[test]
fn dataset_panic_is_not_mistaken_for_end_of_data() {
    let cluster = TestCluster::start();
    let job = Counts::open(&cluster.cluster, JOB);
    let start = |names: [&str; 2]| {
        let split = |file: &str| Split { file: file.into(), part: Part::Whole, rows: None };
        let dataset: Arc<dyn Dataset> = Arc::new(PanickingDataset(names.map(split).into()));
        job.job.train(dataset, job.features()).start()
    };
    let error = start(["a", "a"]).err().expect("duplicate splits must be rejected").to_string();
    assert!(error.contains("twice"), "{error}");
    let mut steps = start(["a", "b"]).unwrap();
    let error = steps.next().map(drop).expect_err("the reader has failed").to_string();
    assert!(error.contains("panicked"), "{error}");
    drop(steps);
    assert_eq!(cluster.tasks_done(), 0);
    job.finish();
}
