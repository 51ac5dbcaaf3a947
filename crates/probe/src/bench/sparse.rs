//! The sparse benchmark (workload `S`): pulls and pushes of embedding rows.

use serde::Serialize;

use crate::bench::child::Child;
use crate::bench::protocol::{Command, Response, Role, SparseSteps};
use crate::bench::statistics::{Spread, quantile};
use crate::bench::workload::{ERROR_MAX, Optimizer, Sparse};
use crate::bench::{Cluster, progress};

/// A sparse benchmark in progress: a filled table and workers that wait for commands.
#[derive(Debug)]
pub struct Run {
    workload: Sparse,
    /// Prefix for progress messages.
    label: String,
    workers: Vec<Child>,
    repeats: Vec<Repeat>,
}

/// One repetition: every worker runs all its steps once.
#[derive(Debug)]
struct Repeat {
    workers: Vec<SparseSteps>,
    server_cpu_s: Option<f64>,
}

impl Repeat {
    /// Returns the seconds from the earliest worker start to the latest worker end.
    fn seconds(&self) -> f64 {
        let start = self.workers.iter().map(|steps| steps.start_s).fold(f64::INFINITY, f64::min);
        let end = self.workers.iter().map(|steps| steps.end_s).fold(0.0, f64::max);
        end - start
    }

    fn rows(&self) -> usize {
        self.workers.iter().map(|steps| steps.rows).sum()
    }

    fn rows_s(&self) -> f64 {
        self.rows() as f64 / self.seconds()
    }

    fn steps_s(&self) -> f64 {
        self.workers.iter().map(|steps| steps.step_s.len()).sum::<usize>() as f64 / self.seconds()
    }

    /// Returns the push throughput in rows per second, summed over workers. Each worker's rate
    /// counts only the time it spent in pushes.
    fn push_rows_s(&self) -> f64 {
        self.workers.iter().map(|steps| steps.rows as f64 / steps.push_s.iter().sum::<f64>()).sum()
    }

    /// Returns the 99th percentile of push latency, in milliseconds.
    fn push_p99_ms(&self) -> f64 {
        let mut all: Vec<f64> =
            self.workers.iter().flat_map(|steps| &steps.push_s).copied().collect();
        quantile(&mut all, 0.99).unwrap_or(0.0) * 1e3
    }
}

impl Run {
    /// Starts the workers, creates all rows and runs the warm-up steps.
    ///
    /// # Errors
    /// Fails if a worker fails.
    pub fn start(workload: Sparse, cluster: &mut dyn Cluster) -> anyhow::Result<Self> {
        let label = workload.name();
        let mut workers = Vec::new();
        for worker in 0..workload.workers {
            let job = cluster.job();
            let workload = workload.clone();
            let role = Role::Sparse { job, workload, worker };
            workers.push(Child::spawn_role(&format!("worker {worker}"), &role, cluster)?);
        }
        let mut run = Self { workload, label, workers, repeats: Vec::new() };
        progress(&run.label, format_args!("creating {} rows", run.workload.rows));
        run.request_first_worker(Command::Fill, cluster)?;
        progress(&run.label, format_args!("running {} warm-up steps", run.workload.warm_up));
        run.steps(run.workload.warm_up, cluster)?;
        Ok(run)
    }

    /// Runs and measures one repetition.
    ///
    /// # Errors
    /// Fails if a worker fails.
    pub fn repeat(&mut self, cluster: &mut dyn Cluster) -> anyhow::Result<()> {
        let before = cluster.cpu_s();
        let workers = self.steps(self.workload.steps, cluster)?;
        let used = before.zip(cluster.cpu_s()).map(|(before, after)| after - before);
        let repeat = Repeat { workers, server_cpu_s: used };
        let mrows_s = repeat.rows_s() / 1e6;
        let push_ms = repeat.push_p99_ms();
        self.repeats.push(repeat);
        let number = self.repeats.len();
        let message =
            format_args!("repeat {number}: {mrows_s:.3} M rows/s, push p99 {push_ms:.2} ms");
        progress(&self.label, message);
        Ok(())
    }

    /// Verifies all rows, deletes the job and returns the report.
    ///
    /// # Errors
    /// Fails if a worker fails. Wrong values are not an error; see [`Report::is_correct`].
    pub fn finish(mut self, cluster: &mut dyn Cluster) -> anyhow::Result<Report> {
        progress(&self.label, "verifying all rows");
        let repeats = self.repeats.len() as u32;
        let error = match self.request_first_worker(Command::Check { repeats }, cluster)? {
            Response::Checked { error } => error,
            other => return Err(self.workers[0].unexpected(&other)),
        };
        self.request_first_worker(Command::CleanUp, cluster)?;
        let report = Report::new(&self.workload, &self.repeats, error);
        self.workers.into_iter().try_for_each(Child::finish)?;
        Ok(report)
    }

    fn request_first_worker(
        &mut self,
        command: Command,
        cluster: &mut dyn Cluster,
    ) -> anyhow::Result<Response> {
        let first = &mut self.workers[0];
        first.send(&command)?;
        first.response(cluster)
    }

    /// Runs `count` steps on every worker. The command is sent to all workers before any response
    /// is read, so they start together.
    fn steps(
        &mut self,
        count: usize,
        cluster: &mut dyn Cluster,
    ) -> anyhow::Result<Vec<SparseSteps>> {
        self.workers.iter_mut().try_for_each(|worker| worker.send(&Command::Steps { count }))?;
        let responses = self.workers.iter_mut().map(|worker| match worker.response(cluster)? {
            Response::Sparse(steps) => Ok(steps),
            other => Err(worker.unexpected(&other)),
        });
        responses.collect()
    }
}

/// Results of the sparse benchmark. Throughputs are medians over the repetitions.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Workload name, such as `S-16`.
    pub workload: String,
    /// Steps per second, summed over all workers.
    pub steps_s: f64,
    /// Steps per second in the slowest repetition.
    pub steps_s_min: f64,
    /// Steps per second in the fastest repetition.
    pub steps_s_max: f64,
    /// Unique rows per second. Each row is pulled and pushed.
    pub rows_s: f64,
    /// Rows per second in the slowest repetition.
    pub rows_s_min: f64,
    /// Rows per second in the fastest repetition.
    pub rows_s_max: f64,
    /// Rows pushed per second, counting only the time that workers spend in pushes.
    pub push_rows_s: f64,
    /// 99th percentile of push latency, in milliseconds. Median over the repetitions.
    pub push_p99_ms: f64,
    /// Row data pulled and pushed, in MB/s, excluding keys and framing.
    pub payload_mb_s: f64,
    /// Median step latency, in milliseconds.
    pub p50_ms: f64,
    /// 99th percentile of step latency, in milliseconds.
    pub p99_ms: f64,
    /// 99.9th percentile of step latency, in milliseconds.
    pub p999_ms: f64,
    /// Mean time per step spent deduplicating keys, in milliseconds.
    pub dedup_ms: f64,
    /// CPU seconds of all servers per million unique rows. `null` if unknown.
    pub cpu_server_s_per_mrow: Option<f64>,
    /// CPU seconds of all workers per million unique rows.
    pub cpu_worker_s_per_mrow: f64,
    /// Mean number of cores that servers and workers kept busy. `null` if unknown.
    pub cores_busy: Option<f64>,
    /// Largest absolute difference between any value and its expected value.
    pub check_err: f64,
    /// Number of table rows.
    pub rows: u32,
    /// Floats per row.
    pub dim: u32,
    /// Number of worker processes.
    pub workers: usize,
    /// The table's optimizer.
    pub optimizer: Optimizer,
    /// Steps per worker and repetition.
    pub steps: usize,
    /// Number of repetitions.
    pub repeats: usize,
}

impl Report {
    /// Summarizes `repeats`, which must not be empty.
    fn new(workload: &Sparse, repeats: &[Repeat], check_err: f64) -> Self {
        let spread =
            |of: &dyn Fn(&Repeat) -> f64| Spread::of(repeats.iter().map(of)).unwrap_or_default();
        let steps = spread(&Repeat::steps_s);
        let rows = spread(&Repeat::rows_s);
        let all = || repeats.iter().flat_map(|repeat| &repeat.workers);
        let mut step_s: Vec<f64> = all().flat_map(|worker| &worker.step_s).copied().collect();
        let mut quantile_ms = |share| quantile(&mut step_s, share).unwrap_or(0.0) * 1e3;
        let mrows = repeats.iter().map(Repeat::rows).sum::<usize>() as f64 / 1e6;
        let server_cpu_s: Option<f64> = repeats.iter().map(|repeat| repeat.server_cpu_s).sum();
        let worker_cpu_s: f64 = all().map(|worker| worker.cpu_s).sum();
        let seconds: f64 = repeats.iter().map(Repeat::seconds).sum();
        let p50_ms = quantile_ms(0.5);
        let p99_ms = quantile_ms(0.99);
        let p999_ms = quantile_ms(0.999);
        Self {
            workload: workload.name(),
            steps_s: steps.median,
            steps_s_min: steps.min,
            steps_s_max: steps.max,
            rows_s: rows.median,
            rows_s_min: rows.min,
            rows_s_max: rows.max,
            push_rows_s: spread(&Repeat::push_rows_s).median,
            push_p99_ms: spread(&Repeat::push_p99_ms).median,
            payload_mb_s: rows.median * f64::from(workload.dim) * 4.0 * 2.0 / 1e6,
            p50_ms,
            p99_ms,
            p999_ms,
            dedup_ms: all().map(|worker| worker.dedup_s).sum::<f64>() / step_s.len() as f64 * 1e3,
            cpu_server_s_per_mrow: server_cpu_s.map(|seconds| seconds / mrows),
            cpu_worker_s_per_mrow: worker_cpu_s / mrows,
            cores_busy: server_cpu_s.map(|servers| (servers + worker_cpu_s) / seconds),
            check_err,
            rows: workload.rows,
            dim: workload.dim,
            workers: workload.workers,
            optimizer: workload.optimizer,
            steps: workload.steps,
            repeats: repeats.len(),
        }
    }

    /// Returns true if all rows are within tolerance of their expected values.
    #[must_use]
    pub fn is_correct(&self) -> bool {
        self.check_err < ERROR_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeat_spans_first_start_to_last_end() {
        let steps = |start_s, end_s, rows| SparseSteps {
            start_s,
            end_s,
            rows,
            step_s: vec![0.5, 0.25],
            dedup_s: 0.1,
            push_s: vec![0.05, 0.2],
            cpu_s: 0.5,
        };
        let workers = vec![steps(10.0, 11.0, 500_000), steps(10.5, 12.0, 1_500_000)];
        let repeat = Repeat { workers, server_cpu_s: Some(1.0) };
        let report = Report::new(&Sparse::standard(16, 2), &[repeat], 0.0);
        assert_eq!(report.workload, "S2-16");
        assert_eq!((report.steps_s, report.rows_s, report.push_rows_s), (2.0, 1e6, 8e6));
        assert_eq!(report.push_p99_ms, 200.0);
        assert_eq!(report.payload_mb_s, 128.0);
        assert_eq!((report.p50_ms, report.p999_ms), (250.0, 500.0));
        assert_eq!(report.cpu_server_s_per_mrow, Some(0.5));
        assert_eq!(report.cpu_worker_s_per_mrow, 0.5);
        assert!(report.is_correct());
    }
}
