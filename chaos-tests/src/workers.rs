//! The `workers` scenario: kills and adds workers in the middle of an epoch, and checks sample
//! coverage and model quality (docs/internals/protocol.md 7.7).
//!
//! `downpour-gen` generates click data with numbered rows. Six `downpour-chaos-worker`
//! processes train a factorization machine on it, and count in a separate table how often each
//! sample is trained. The first run has no faults. In each later run, three workers chosen by the
//! seed are killed and two new ones join. A victim is paused before it is killed, to record its
//! started tasks, which are the only ones that may be trained twice.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use downpour_client::{Job, Session, SessionOptions, TableRows};
use downpour_core::cluster::view::JobView;
use downpour_core::hash::mix64;
use downpour_core::protocol::task_queue::Plan;
use downpour_data::{Dataset as _, TaskLayout, TaskReader};
use downpour_features::{Encoded, Schema};
use downpour_local::{Interrupt, Process};
use downpour_proto::v1;
use rustix::process::Signal;
use serde::Serialize;

use crate::cluster::{DEADLINE, Setup, TestCluster};
use crate::faults::Scenario;

const SERVERS: usize = 2;
/// Maximum AUC difference between a run with faults and the baseline.
const AUC_TOLERANCE: f64 = 0.003;
/// Maximum gap between the baseline AUC and the best possible AUC.
const AUC_GAP_MAX: f64 = 0.05;
/// A short session timeout, so that the sessions of killed workers expire quickly.
const SESSION_TIMEOUT: [&str; 2] = ["--session-timeout-ms", "3000"];
/// Timeout for one training run.
const TRAINING_TIMEOUT: Duration = Duration::from_secs(1800);
const POLL: Duration = Duration::from_millis(5);

/// The size of the dataset and the number of workers.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// Number of samples per epoch.
    pub rows: u64,
    /// Number of samples per row group. A task has at most as many, rounded up to whole batches.
    pub task_rows: u64,
    /// Number of held-out samples for evaluation.
    pub test_rows: u64,
    /// Batch size, in samples.
    pub batch: u64,
    /// Initial number of workers.
    pub workers: usize,
    /// Number of workers to kill, at most 4.
    pub killed: u64,
    /// Number of workers to add, each after a kill.
    pub joined: u64,
}

impl Default for Sizes {
    fn default() -> Self {
        Sizes {
            rows: 400_000,
            task_rows: 1_000,
            test_rows: 100_000,
            batch: 128,
            workers: 6,
            killed: 3,
            joined: 2,
        }
    }
}

/// Results of the `workers` scenario.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Always `workers`.
    pub scenario: Scenario,
    /// Seed of the first run with faults. Later runs use consecutive seeds.
    pub seed: u64,
    /// Number of samples per epoch.
    pub samples: u64,
    /// Number of tasks per epoch.
    pub tasks: u64,
    /// AUC of the true model on the held-out samples.
    pub auc_best: f64,
    /// The baseline run, without faults.
    pub undisturbed: TrainingRun,
    /// The runs in which workers are killed and added.
    pub disturbed: Vec<TrainingRun>,
    /// Largest AUC difference between the baseline and a run with faults.
    pub auc_difference: f64,
}

/// Results of one training run.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct TrainingRun {
    /// The seed that determined the kills.
    pub seed: u64,
    /// AUC on the held-out samples.
    pub auc: f64,
    /// Number of samples that were never trained.
    pub never: u64,
    /// Number of samples that were trained exactly once.
    pub once: u64,
    /// Number of samples that were trained more than once.
    pub more: u64,
    /// Number of tasks in the epoch.
    pub tasks: u64,
    /// Number of tasks with a sample that was trained more than once.
    pub tasks_again: u64,
    /// Number of tasks that the killed workers had started. Tasks that were only leased have not
    /// been trained.
    pub tasks_in_flight: u64,
    /// Number of workers that were killed.
    pub kills: u64,
    /// Number of workers that joined during the run.
    pub joins: u64,
    /// Seconds from the start of the first worker to the exit of the last.
    pub seconds: f64,
}

impl std::fmt::Display for TrainingRun {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { auc, never, more, kills, joins, seconds, .. } = self;
        write!(f, "AUC {auc:.4} after {seconds:.1} s, {kills} kills and {joins} joins; ")?;
        write!(f, "{never} samples were never trained, and {more} more than once")
    }
}

impl TrainingRun {
    /// Returns true if every sample was trained, and no more tasks were retrained than the killed
    /// workers had in flight.
    #[must_use]
    pub fn trained_all(&self) -> bool {
        self.never == 0 && self.tasks_again <= self.tasks_in_flight
    }
}

impl Report {
    /// Returns the failed checks.
    #[must_use]
    pub fn violations(&self) -> Vec<String> {
        let mut violations = Vec::new();
        if !self.trained_all() {
            violations.push(
                "a sample was never trained, or more tasks were retrained than were in \
                     flight"
                    .into(),
            );
        }
        let gap = self.auc_best - self.undisturbed.auc;
        if gap > AUC_GAP_MAX {
            violations.push(format!(
                "the baseline AUC is {gap:.4} below the best possible, expected at most \
                 {AUC_GAP_MAX}; try more --rows"
            ));
        }
        if self.auc_difference > AUC_TOLERANCE {
            violations.push(format!(
                "AUC differs from the baseline by {:.4}, expected at most {AUC_TOLERANCE}; with \
                 few --rows this can be noise",
                self.auc_difference
            ));
        }
        violations
    }

    /// Returns true if all checks passed.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.violations().is_empty()
    }

    /// Returns true if every run trained every sample and retrained only in-flight tasks.
    #[must_use]
    pub fn trained_all(&self) -> bool {
        self.undisturbed.trained_all() && self.disturbed.iter().all(TrainingRun::trained_all)
    }
}

/// Trains once without faults, and then `runs` times while workers are killed and added.
///
/// # Errors
/// Fails if a binary is missing, a training run times out, or the run is interrupted.
pub fn run(sizes: Sizes, seed: u64, runs: u64, interrupt: &Interrupt) -> Result<Report> {
    let cluster = TestCluster::launch(&Setup {
        servers: SERVERS,
        coordinator_args: SESSION_TIMEOUT.map(String::from).into(),
        interrupt: interrupt.clone(),
        ..Setup::default()
    })?;
    let report = trainings(&cluster, sizes, (seed, runs), interrupt)?;
    // The logs do not help to debug model quality, so keep them only for coverage failures.
    if report.trained_all() {
        cluster.stop()?;
    }
    Ok(report)
}

fn trainings(
    cluster: &TestCluster,
    sizes: Sizes,
    (seed, runs): (u64, u64),
    interrupt: &Interrupt,
) -> Result<Report> {
    let mut runner = Runner { cluster, sizes, interrupt, data: PathBuf::new(), started: 0 };
    eprintln!("writing {} samples", sizes.rows);
    let auc_best = runner.write_data()?;
    let undisturbed = runner.training("peace", None)?;
    eprintln!("baseline: {undisturbed}");
    let mut disturbed = Vec::new();
    for seed in (0..runs).map(|number| seed.wrapping_add(number)) {
        let training = runner.training(&format!("seed-{seed}"), Some(seed))?;
        eprintln!("with faults: {training}");
        disturbed.push(training);
    }
    let differences = disturbed.iter().map(|one| (one.auc - undisturbed.auc).abs());
    Ok(Report {
        scenario: Scenario::Workers,
        seed,
        samples: sizes.rows,
        tasks: undisturbed.tasks,
        auc_best,
        undisturbed,
        auc_difference: differences.fold(0.0, f64::max),
        disturbed,
    })
}

/// Starts and supervises the worker processes.
struct Runner<'a> {
    cluster: &'a TestCluster,
    sizes: Sizes,
    interrupt: &'a Interrupt,
    data: PathBuf,
    /// Number of processes started so far, used to give each a unique name.
    started: u64,
}

impl Runner<'_> {
    /// Generates the dataset and returns the best possible AUC.
    fn write_data(&mut self) -> Result<f64> {
        self.data = self.cluster.processes.subdir("clicks")?;
        let Sizes { rows, task_rows, test_rows, .. } = self.sizes;
        let args = format!(
            "clicks --row-numbers --rows {rows} --test-rows {test_rows} --fields 8 --dense 4 --ids-per-field 1000 \
             --row-group-rows {task_rows} -o json --out"
        );
        let mut args: Vec<String> = args.split_whitespace().map(Into::into).collect();
        args.push(self.data.display().to_string());
        let mut program = self.cluster.processes.run("gen", "downpour-gen", args)?;
        program.wait_success(TRAINING_TIMEOUT)?;
        let best = last_json_line(&program)?["ceiling"]["auc"].as_f64();
        best.context("the output of downpour-gen has no ceiling.auc")
    }

    fn start(&mut self, job: &str, mode: &str) -> Result<Process> {
        let name = format!("{mode}-{}", self.started);
        self.started += 1;
        let coordinators = self.cluster.processes.coordinator_addresses();
        let data = self.data.display().to_string();
        let batch = self.sizes.batch.to_string();
        let args = [mode, "--name", &name, "--coordinators", &coordinators];
        let more = ["--job", job, "--data", &data, "--batch-size", &batch];
        let args = args.into_iter().chain(more).map(String::from).collect();
        Ok(self.cluster.processes.run(&name, "downpour-chaos-worker", args)?)
    }

    fn training(&mut self, job: &str, seed: Option<u64>) -> Result<TrainingRun> {
        let began = Instant::now();
        let mut training = TrainingRun { seed: seed.unwrap_or(0), ..TrainingRun::default() };
        let workers = (0..self.sizes.workers).map(|_| self.start(job, "train"));
        let mut workers: Vec<Process> = workers.collect::<Result<_>>()?;
        if let Some(seed) = seed {
            self.kill_and_add_workers(job, seed, &mut workers, &mut training)?;
        }
        for worker in &mut workers {
            worker.wait_success(TRAINING_TIMEOUT)?;
        }
        training.seconds = began.elapsed().as_secs_f64();
        let status = self.status(job)?.context("the job no longer exists")?;
        let done = tasks_done(&status);
        let plan = status.task_queue.and_then(|queue| queue.plan);
        let plan = Plan::try_from(plan.context("the job has no task queue")?)?;
        let tasks = u64::from(plan.tasks);
        training.tasks = tasks;
        ensure!(done == tasks, "all workers exited, but only {done} of {tasks} tasks are done");
        let mut evaluation = self.start(job, "evaluate")?;
        evaluation.wait_success(TRAINING_TIMEOUT)?;
        training.auc = last_json_line(&evaluation)?["auc"]
            .as_f64()
            .context("the evaluation output has no AUC")?;
        self.count(job, &plan, &mut training)?;
        let view = self.cluster.runtime.block_on(self.cluster.coordinators.job(job))?;
        self.cluster.runtime.block_on(self.cluster.coordinators.delete_job(view.job))?;
        Ok(training)
    }

    fn kill_and_add_workers(
        &mut self,
        job: &str,
        seed: u64,
        workers: &mut Vec<Process>,
        training: &mut TrainingRun,
    ) -> Result<()> {
        let Sizes { rows, task_rows, killed: deaths, joined, .. } = self.sizes;
        let all = rows.div_ceil(task_rows);
        let draw = |number: u64, below: u64| mix64(mix64(seed).wrapping_add(number)) % below.max(1);
        let mut killed = KilledWorkers::default();
        for death in 0..deaths {
            // Space the kills apart, and schedule them while tasks remain.
            let when = all * (death + 1) / 5 + draw(death, all / 10);
            self.wait_for(job, |status| {
                killed.observe(status);
                tasks_done(status) >= when
            })?;
            let mut victim = workers.remove(draw(deaths + death, workers.len() as u64) as usize);
            victim.check()?;
            victim.signal(Signal::STOP)?;
            killed.0.push((victim.name().to_owned(), 0));
            killed.observe(&self.status(job)?.context("the job no longer exists")?);
            victim.kill()?;
            training.kills += 1;
            if training.joins < joined {
                workers.push(self.start(job, "train")?);
                training.joins += 1;
            }
        }
        self.wait_for(job, |status| killed.observe(status) == 0)?;
        training.tasks_in_flight = killed.0.iter().map(|(_, tasks)| tasks).sum();
        Ok(())
    }

    fn wait_for(&self, job: &str, mut condition: impl FnMut(&v1::JobStatus) -> bool) -> Result<()> {
        let end = Instant::now() + TRAINING_TIMEOUT;
        loop {
            ensure!(!self.interrupt.is_set(), "interrupted");
            if self.status(job)?.is_some_and(|status| condition(&status)) {
                return Ok(());
            }
            ensure!(Instant::now() < end, "job {job} timed out");
            std::thread::sleep(POLL);
        }
    }

    fn status(&self, name: &str) -> Result<Option<v1::JobStatus>> {
        let cluster = self.cluster.runtime.block_on(self.cluster.coordinators.cluster())?;
        let has_name = |job: &v1::JobStatus| {
            let spec = job.view.as_ref().and_then(|view| view.spec.as_ref());
            spec.is_some_and(|spec| spec.name == name)
        };
        Ok(cluster.jobs.into_iter().find(has_name))
    }

    /// Reads how often each sample was trained and records the counts in `training`.
    fn count(&self, job: &str, plan: &Plan, training: &mut TrainingRun) -> Result<()> {
        let counts = self.cluster.runtime.block_on(async {
            let coordinators = &self.cluster.coordinators;
            let view: JobView = coordinators.job(job).await?;
            let counted = view.variables.iter().find(|one| one.spec.name == "samples");
            let variable = counted.context("the job has no `samples` table")?.id;
            let options = SessionOptions { deadline: DEADLINE, ..SessionOptions::worker("count") };
            let session = Session::open(coordinators, &Job::Existing(job.into()), options).await?;
            let mut counts: Vec<f32> = Vec::new();
            let keys: Vec<u64> = (0..self.sizes.rows).collect();
            for keys in keys.chunks(65_536) {
                let mut values = vec![0.0; keys.len()];
                let rows = TableRows { variable, keys, values: &mut values };
                session.pull(&mut [rows], None).await.context("read the counters")?;
                // Training a sample subtracts 1 from its row.
                counts.extend(values.iter().map(|value| -value));
            }
            session.close().await?;
            anyhow::Ok(counts)
        })?;
        summarize(&counts, &self.rows_of_tasks(plan)?, training);
        Ok(())
    }

    /// Returns the numbers of the samples in each task.
    fn rows_of_tasks(&self, plan: &Plan) -> Result<Vec<Vec<u64>>> {
        let schema = Schema::parse("[[key]]\ncolumn = \"row\"\ndim = 1\nraw = true\n")?;
        let files = self.data.join("train-*.parquet").display().to_string();
        let dataset = Arc::new(downpour_data::open(&[files], &schema)?);
        let splits = dataset.splits()?;
        let mut reader =
            TaskReader::new(dataset, schema.clone(), splits, TaskLayout::from(plan), 0);
        let read = |position| {
            let mut task = Encoded::empty(&schema);
            reader.seek(position, 0)?;
            reader.fill(&mut task, usize::MAX, |_| ())?;
            Ok(task.features.remove(0).keys)
        };
        (0..plan.tasks).map(read).collect()
    }
}

/// The name of each killed worker and the highest number of started tasks reported for it. The
/// number can still rise after the worker stops, because a request may be in flight.
#[derive(Default)]
struct KilledWorkers(Vec<(String, u64)>);

impl KilledWorkers {
    /// Updates the peaks from `status`, and returns how many of the killed workers still have an
    /// open session.
    fn observe(&mut self, status: &v1::JobStatus) -> usize {
        let mut open = 0;
        for (name, peak) in &mut self.0 {
            for session in status.sessions.iter().filter(|session| session.name == *name) {
                *peak = (*peak).max(session.tasks_started.into());
                open += 1;
            }
        }
        open
    }
}

/// Summarizes the per-sample `counts` in `training`. `tasks` lists the samples of each task.
fn summarize(counts: &[f32], tasks: &[Vec<u64>], training: &mut TrainingRun) {
    let with = |wanted: fn(&f32) -> bool| counts.iter().filter(|count| wanted(count)).count();
    training.never = with(|count| *count < 1.0) as u64;
    training.more = with(|count| *count > 1.0) as u64;
    training.once = counts.len() as u64 - training.never - training.more;
    let again = tasks.iter().filter(|rows| rows.iter().any(|&row| counts[row as usize] > 1.0));
    training.tasks_again = again.count() as u64;
}

fn tasks_done(status: &v1::JobStatus) -> u64 {
    status.task_queue.as_ref().map_or(0, |queue| queue.tasks_done)
}

/// Parses the last JSON line in the log of `program`.
fn last_json_line(program: &Process) -> Result<serde_json::Value> {
    let log = program.log();
    let text = fs::read_to_string(log).with_context(|| format!("read {}", log.display()))?;
    let Some(line) = text.lines().rev().find(|line| line.starts_with('{')) else {
        bail!("{} printed no JSON:\n{text}", program.name())
    };
    serde_json::from_str(line).with_context(|| format!("{}: {line}", program.name()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn killed_worker_counts_its_peak_of_started_tasks() {
        let has = |name: &str, tasks_started| v1::SessionView {
            name: name.into(),
            tasks_started,
            // Includes leased tasks, which may be reassigned before they start.
            tasks_leased: tasks_started + 4,
            ..Default::default()
        };
        let status = |sessions| v1::JobStatus { sessions, ..Default::default() };
        let mut killed = KilledWorkers(vec![("a".into(), 0), ("b".into(), 0)]);
        assert_eq!(killed.observe(&status(vec![has("a", 2), has("b", 1), has("c", 9)])), 2);
        assert_eq!(killed.observe(&status(vec![has("a", 3)])), 1);
        assert_eq!(killed.observe(&status(Vec::new())), 0);
        assert_eq!(killed.0, [("a".into(), 3), ("b".into(), 1)]);
    }

    #[test]
    fn counts_missed_and_retrained_samples_and_tasks() {
        let mut training = TrainingRun { tasks_in_flight: 1, ..TrainingRun::default() };
        let tasks = [vec![0, 1], vec![2, 3], vec![4, 5, 6]];
        summarize(&[1.0, 1.0, 2.0, 3.0, 1.0, 1.0, 1.0], &tasks, &mut training);
        let TrainingRun { never, once, more, tasks_again, .. } = training;
        assert_eq!((never, once, more, tasks_again), (0, 5, 2, 1));
        assert!(training.trained_all());
        summarize(&[1.0, 2.0, 2.0, 1.0], &tasks[..2], &mut training);
        assert!(!training.trained_all(), "only one task was in flight");
        summarize(&[1.0, 0.0], &tasks[..1], &mut training);
        assert!(training.never == 1 && !training.trained_all());
    }
}
