//! Starts clusters of real processes, and trains tables whose rows count their samples.

use std::path::PathBuf;
use std::process::Command;

use downpour_client::Coordinators;
use downpour_engine::batch::TableGradient;
use downpour_engine::options::{JobOptions, TrainOptions};
use downpour_engine::{
    CancellationToken, Cluster, Features, Init, Job, OnNonFinite, Paths, Sgd, Step, Steps, Table,
    TableHandle,
};
use downpour_local::testing::{run, wait_for};
use downpour_local::{LocalCluster, Options, binary};
use downpour_proto::v1;
use serde_json::Value;

pub(crate) type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Starts one coordinator and two servers.
pub(crate) fn start_cluster() -> TestResult<LocalCluster> {
    start_cluster_with(Options { coordinators: 1, ..Options::default() })
}

pub(crate) fn start_cluster_with(options: Options) -> TestResult<LocalCluster> {
    build_if_missing("downpour-coordinator")?;
    build_if_missing("downpour-ps")?;
    Ok(LocalCluster::start(options)?)
}

/// Cargo does not build the binaries of other packages for `cargo test -p downpour-engine`.
fn build_if_missing(name: &str) -> TestResult {
    if binary(name, None).is_err() {
        let mut cargo = Command::new(env!("CARGO"));
        assert!(cargo.args(["build", "--bin", name]).current_dir("../..").status()?.success());
    }
    Ok(())
}

/// A local cluster with one coordinator, a connection to it, and a directory for test data.
pub(crate) struct TestCluster {
    pub(crate) processes: LocalCluster,
    pub(crate) cluster: Cluster,
    pub(crate) dir: tempfile::TempDir,
}

impl TestCluster {
    pub(crate) fn start() -> Self {
        Self::start_with(2, &[])
    }

    /// Starts a cluster with `servers` servers and extra server arguments.
    pub(crate) fn start_with(servers: usize, server_args: &[&str]) -> Self {
        let server_args = server_args.iter().map(|&argument| argument.into()).collect();
        Self::start_as(Options { servers, server_args, ..Options::default() })
    }

    /// Starts a cluster with extra coordinator arguments.
    pub(crate) fn start_with_coordinator(coordinator_args: &[&str]) -> Self {
        let coordinator_args = coordinator_args.iter().map(|&argument| argument.into()).collect();
        Self::start_as(Options { coordinator_args, ..Options::default() })
    }

    fn start_as(options: Options) -> Self {
        let processes = start_cluster_with(Options { coordinators: 1, ..options }).unwrap();
        let cluster = connect(&processes);
        Self { processes, cluster, dir: tempfile::tempdir().unwrap() }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes a file of test data, and returns its path.
    pub(crate) fn file(&self, name: &str, text: &str) -> String {
        let path = self.path(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    }

    /// Writes a folder of files with `rows` samples each, whose keys count up from 0. Without
    /// shuffling, each of at most 512 files is one task.
    pub(crate) fn tasks(&self, files: u64, rows: u64) -> String {
        std::fs::create_dir_all(self.path("samples")).unwrap();
        for file in 0..files {
            self.file(&format!("samples/{file:05}.csv"), &samples(file * rows..(file + 1) * rows));
        }
        self.path("samples").display().to_string()
    }

    /// Runs psctl on this cluster. Returns its JSON output, or null if it has printed none.
    pub(crate) fn psctl(&self, line: &str) -> Value {
        build_if_missing("psctl").unwrap();
        let output = run(&mut self.processes.psctl(&format!("-o json {line}")));
        serde_json::from_str(&output.stdout).unwrap_or_default()
    }

    /// Waits until the servers report at least `least` rows for the job, and returns the count. It
    /// includes everything that happened before the last of these rows was created.
    pub(crate) fn rows(&self, job: &str, least: u64) -> u64 {
        wait_for(&format!("the job has {least} rows"), || {
            let shards = self.psctl(&format!("shard list --job {job}"));
            let shards = shards.as_array().into_iter().flatten();
            let rows = shards.map(|shard| shard["rows"].as_u64().unwrap_or(0)).sum();
            (rows >= least).then_some(rows)
        })
    }

    pub(crate) fn coordinators(&self) -> Coordinators {
        Coordinators::parse(&self.processes.coordinator_addresses()).unwrap()
    }

    /// Returns the status of the oldest job.
    pub(crate) fn status(&self) -> v1::JobStatus {
        wait(self.coordinators().cluster()).unwrap().jobs.into_iter().next().unwrap_or_default()
    }

    /// Returns the number of completed tasks across all epochs.
    pub(crate) fn tasks_done(&self) -> u64 {
        self.status().task_queue.map_or(0, |task_queue| task_queue.tasks_done)
    }
}

pub(crate) fn connect(processes: &LocalCluster) -> Cluster {
    Cluster::connect(&processes.coordinator_addresses(), CancellationToken::new()).unwrap()
}

pub(crate) fn wait<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

/// Returns the options of a job with few shards, which starts quickly.
pub(crate) fn with_shards(shards: u32) -> JobOptions {
    JobOptions { shards: Some(shards), ..JobOptions::default() }
}

/// Returns the options of a loop that reads batches of this size in the order of the files.
pub(crate) fn unshuffled(batch_size: usize) -> TrainOptions {
    TrainOptions { batch_size, shuffle: false, ..TrainOptions::default() }
}

/// Returns CSV with one sample for each key, for [`Counts::features`].
pub(crate) fn samples(keys: impl IntoIterator<Item = u64>) -> String {
    format!("row,y\n{}", String::from_iter(keys.into_iter().map(|key| format!("{key},0\n"))))
}

/// A worker's session in a job with one table. Its rows start at zero and use SGD with learning
/// rate 1, so with [`push_ones`] a row is minus the number of times that its key was trained.
pub(crate) struct Counts {
    pub(crate) job: Job,
    pub(crate) table: TableHandle,
}

impl Counts {
    /// Creates or joins the job.
    pub(crate) fn open(cluster: &Cluster, name: &str) -> Self {
        let job = cluster.job(name).options(&with_shards(4)).unwrap().open().unwrap();
        let table = Table::dim(1).optimizer(Sgd::lr(1.0)).init(Init::Zeros);
        let table = job.table("count", table).unwrap();
        Self { job, table }
    }

    pub(crate) fn features(&self) -> Features {
        Features::new().one("row", &self.table).raw().label("y")
    }

    pub(crate) fn start(&self, data: &str, options: &TrainOptions) -> Steps {
        let builder = self.job.train(Paths::new([data]), self.features());
        builder.options(options).unwrap().start().unwrap()
    }

    /// Starts a loop on batches with these keys, so that the test decides what a worker trains.
    pub(crate) fn start_on(&self, batches: impl Iterator<Item = Vec<u64>>, depth: usize) -> Steps {
        let tables = std::slice::from_ref(&self.table);
        let (feed, steps) = self.job.fed_loop(tables, Some(depth), OnNonFinite::Stop).unwrap();
        batches.for_each(|keys| feed.send(vec![keys]));
        steps
    }

    /// Trains until the loop ends.
    pub(crate) fn train(&self, data: &str, options: &TrainOptions) {
        let mut steps = self.start(data, options);
        while let Some(step) = steps.next().unwrap() {
            push_ones(step);
        }
        steps.finish().unwrap();
    }

    pub(crate) fn values(&self, keys: impl IntoIterator<Item = u64>) -> Vec<f32> {
        self.job.pull(&[(&self.table, &Vec::from_iter(keys))]).unwrap().remove(0)
    }

    pub(crate) fn finish(&self) {
        self.job.finish().unwrap();
    }
}

/// Takes the rows of a step, and returns a gradient of 1 for each.
pub(crate) fn ones(step: &mut Step) -> Vec<TableGradient> {
    let rows = step.rows.remove(0);
    let gradient = vec![1.0; rows.values.len()];
    vec![TableGradient { table: rows.table, keys: rows.keys, gradient: gradient.into() }]
}

pub(crate) fn push_ones(mut step: Step) {
    let gradients = ones(&mut step);
    step.push(None, gradients, Vec::new()).unwrap();
}
