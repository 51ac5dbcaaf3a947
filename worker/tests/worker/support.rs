//! Test helpers: a cluster of the real server binaries and small datasets.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use downpour::{Cluster, Job, JobOptions, Pooling, TableHandle, TrainOptions};
use downpour_client::Coordinators;
use downpour_local::testing::run;
use downpour_local::{LocalCluster, Options};
use downpour_proto::v1;
use serde_json::Value;
use tch::Tensor;

/// A local cluster, by default with one coordinator and two servers, and a connection to it.
pub(crate) struct TestCluster {
    pub(crate) processes: LocalCluster,
    pub(crate) cluster: Cluster,
    pub(crate) dir: tempfile::TempDir,
}

impl TestCluster {
    pub(crate) fn start() -> Self {
        Self::start_with_coordinator(&[])
    }

    /// Starts a cluster with extra coordinator arguments.
    pub(crate) fn start_with_coordinator(coordinator_args: &[&str]) -> Self {
        let coordinator_args = coordinator_args.iter().map(|&argument| argument.into()).collect();
        let binaries = Path::new(env!("CARGO_BIN_EXE_downpour-worker")).parent().unwrap();
        let bin_dir = Some(binaries.to_owned());
        let options = Options { coordinators: 1, bin_dir, coordinator_args, ..Options::default() };
        let processes = LocalCluster::start(options)
            .expect("start a cluster (`cargo build --bins` makes the binaries it needs)");
        let cluster = Cluster::connect(&processes.coordinator_addresses()).unwrap();
        Self { processes, cluster, dir: tempfile::tempdir().unwrap() }
    }

    /// Writes a file of test data.
    pub(crate) fn file(&self, name: &str, text: &str) -> String {
        let path = self.path(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    }

    /// Creates or joins a job with four shards.
    pub(crate) fn job(&self, name: &str) -> Job {
        self.job_with(name, JobOptions::default())
    }

    pub(crate) fn job_with(&self, name: &str, options: JobOptions) -> Job {
        let options = JobOptions { shards: Some(4), ..options };
        self.cluster.job(name).options(&options).unwrap().open().unwrap()
    }

    /// Runs psctl on this cluster. Returns its JSON output, or null if it has printed none.
    pub(crate) fn psctl(&self, line: &str) -> Value {
        let output = run(&mut self.processes.psctl(&format!("-o json {line}")));
        serde_json::from_str(&output.stdout).unwrap_or_default()
    }

    pub(crate) fn coordinators(&self) -> Coordinators {
        Coordinators::parse(&self.processes.coordinator_addresses()).unwrap()
    }

    /// Returns the status of the oldest job.
    pub(crate) fn status(&self) -> v1::JobStatus {
        wait(self.coordinators().cluster()).unwrap().jobs.into_iter().next().unwrap_or_default()
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

/// Returns the options of a loop that reads batches of this size in the order of the files.
pub(crate) fn unshuffled(batch_size: usize) -> TrainOptions {
    TrainOptions { batch_size, shuffle: false, ..TrainOptions::default() }
}

/// The schema of the data from [`clicks`].
pub(crate) const SCHEMA: &str = r#"
dim = 4
[[key]]
column = "user"
[[key]]
column = "items"
separator = "|"
pool = "mean"
[[number]]
column = "x"
[[label]]
column = "click"
"#;

/// Generates CSV with the columns `user,items,x,click`. `items` is a list of up to three IDs and
/// may be empty. A row is a click if the user or the first item is odd.
pub(crate) fn clicks(rows: u64) -> String {
    let mut text = String::from("user,items,x,click\n");
    for i in 0..rows {
        let user = i.wrapping_mul(2_654_435_761) % 97;
        let items: Vec<String> = (0..i % 4).map(|n| ((i * 31 + n * 17) % 53).to_string()).collect();
        let click = (user % 2) | u64::from(!items.is_empty()) & (i * 31 % 53 % 2);
        writeln!(text, "{user},{},{},{click}", items.join("|"), (i % 10) as f64 / 10.0).unwrap();
    }
    text
}

/// Writes the output of [`clicks`] as `parts` files in a directory. Each file is one task.
pub(crate) fn write_parts(dir: &Path, rows: u64, parts: u64) {
    std::fs::create_dir_all(dir).unwrap();
    let text = clicks(rows);
    let (header, rest) = text.split_once('\n').unwrap();
    let lines: Vec<&str> = rest.lines().collect();
    for (part, lines) in lines.chunks(lines.len().div_ceil(parts as usize)).enumerate() {
        let text = format!("{header}\n{}\n", lines.join("\n"));
        std::fs::write(dir.join(format!("{part:03}.csv")), text).unwrap();
    }
}

/// Returns the features for the data from [`clicks`].
pub(crate) fn click_features(users: &TableHandle, items: &TableHandle) -> downpour::Features {
    downpour::Features::new()
        .one("user", users)
        .bag("items", items, Pooling::Mean)
        .separated_by("|")
        .dense(["x"])
        .label("click")
}

pub(crate) fn floats(tensor: &Tensor) -> Vec<f32> {
    Vec::<f32>::try_from(tensor.contiguous().view(-1)).unwrap()
}

pub(crate) fn wait<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}
