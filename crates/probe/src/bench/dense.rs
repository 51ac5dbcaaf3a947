//! The dense benchmark (workload `D`): pulls and pushes of one large tensor.

use serde::Serialize;

use crate::bench::child::Child;
use crate::bench::protocol::{Command, DenseSteps, Response, Role};
use crate::bench::statistics::Spread;
use crate::bench::workload::{Dense, ERROR_MAX};
use crate::bench::{Cluster, progress};

/// A dense benchmark in progress: an initialized tensor and a worker that waits for commands.
#[derive(Debug)]
pub struct Run {
    workload: Dense,
    worker: Child,
    measured: DenseSteps,
    server_cpu_s: Option<f64>,
}

impl Run {
    /// Starts the worker, initializes the tensor and runs one warm-up step.
    ///
    /// # Errors
    /// Fails if the worker fails.
    pub fn start(workload: Dense, cluster: &mut dyn Cluster) -> anyhow::Result<Self> {
        let role = Role::Dense { job: cluster.job(), workload };
        let worker = Child::spawn_role("worker 0", &role, cluster)?;
        let measured = DenseSteps::default();
        let server_cpu_s = Some(0.0);
        let mut run = Self { workload, worker, measured, server_cpu_s };
        progress(NAME, format_args!("{} floats", workload.floats));
        run.request(Command::Fill, cluster)?;
        run.request(Command::Steps { count: WARM_UP }, cluster)?;
        Ok(run)
    }

    /// Runs and measures `count` steps.
    ///
    /// # Errors
    /// Fails if the worker fails.
    pub fn repeat(&mut self, count: usize, cluster: &mut dyn Cluster) -> anyhow::Result<()> {
        let before = cluster.cpu_s();
        let steps = match self.request(Command::Steps { count }, cluster)? {
            Response::Dense(steps) => steps,
            other => return Err(self.worker.unexpected(&other)),
        };
        let used = before.zip(cluster.cpu_s()).map(|(before, after)| after - before);
        self.server_cpu_s = self.server_cpu_s.zip(used).map(|(sum, used)| sum + used);
        let all = &mut self.measured;
        all.pull_s.extend(steps.pull_s);
        all.push_s.extend(steps.push_s);
        all.cpu_s += steps.cpu_s;
        let pull = self.rate(&self.measured.pull_s);
        let push = self.rate(&self.measured.push_s);
        let steps = self.measured.pull_s.len();
        progress(
            NAME,
            format_args!(
                "{steps} steps: pull {:.3} GB/s, push {:.3} GB/s",
                pull.median, push.median
            ),
        );
        Ok(())
    }

    /// Verifies all values, deletes the job and returns the report.
    ///
    /// # Errors
    /// Fails if the worker fails. Wrong values are not an error; see [`Report::is_correct`].
    pub fn finish(mut self, cluster: &mut dyn Cluster) -> anyhow::Result<Report> {
        let steps = self.measured.pull_s.len();
        let repeats = (WARM_UP + steps) as u32;
        let check_err = match self.request(Command::Check { repeats }, cluster)? {
            Response::Checked { error } => error,
            other => return Err(self.worker.unexpected(&other)),
        };
        self.request(Command::CleanUp, cluster)?;
        let pull = self.rate(&self.measured.pull_s);
        let push = self.rate(&self.measured.push_s);
        let gigabytes = 2.0 * self.gigabytes() * steps as f64;
        self.worker.finish()?;
        Ok(Report {
            workload: NAME.into(),
            pull_gb_s: pull.median,
            pull_gb_s_min: pull.min,
            pull_gb_s_max: pull.max,
            push_gb_s: push.median,
            push_gb_s_min: push.min,
            push_gb_s_max: push.max,
            cpu_server_s_per_gb: self.server_cpu_s.map(|seconds| seconds / gigabytes),
            cpu_worker_s_per_gb: self.measured.cpu_s / gigabytes,
            check_err,
            floats: self.workload.floats,
            steps,
        })
    }

    fn request(&mut self, command: Command, cluster: &mut dyn Cluster) -> anyhow::Result<Response> {
        self.worker.send(&command)?;
        self.worker.response(cluster)
    }

    /// Returns the size of the tensor in GB.
    fn gigabytes(&self) -> f64 {
        self.workload.floats as f64 * 4.0 / 1e9
    }

    fn rate(&self, seconds: &[f64]) -> Spread {
        Spread::of(seconds.iter().map(|seconds| self.gigabytes() / seconds)).unwrap_or(Spread {
            median: 0.0,
            min: 0.0,
            max: 0.0,
        })
    }
}

const NAME: &str = "D";
/// Number of unmeasured warm-up steps.
const WARM_UP: usize = 1;

/// Results of the dense benchmark. Throughputs are medians over the steps, in GB/s (10^9 bytes).
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Workload name, always `D`.
    pub workload: String,
    /// Pull throughput, timed until the values are in the worker's memory.
    pub pull_gb_s: f64,
    /// Throughput of the slowest pull.
    pub pull_gb_s_min: f64,
    /// Throughput of the fastest pull.
    pub pull_gb_s_max: f64,
    /// Push throughput, timed until the applied gradient is acknowledged.
    pub push_gb_s: f64,
    /// Throughput of the slowest push.
    pub push_gb_s_min: f64,
    /// Throughput of the fastest push.
    pub push_gb_s_max: f64,
    /// CPU seconds of all servers per GB pulled or pushed. `null` if unknown.
    pub cpu_server_s_per_gb: Option<f64>,
    /// CPU seconds of the worker per GB pulled or pushed.
    pub cpu_worker_s_per_gb: f64,
    /// Largest absolute difference between any value and its expected value.
    pub check_err: f64,
    /// Number of floats in the tensor.
    pub floats: usize,
    /// Number of measured steps.
    pub steps: usize,
}

impl Report {
    /// Returns true if all values are within tolerance of their expected values.
    #[must_use]
    pub fn is_correct(&self) -> bool {
        self.check_err < ERROR_MAX
    }
}
