//! Tests resuming after a rollback and from a damaged checkpoint. Each sample has a key of its own
//! and adds 1 to that key's row, so the table counts how often each sample was trained.

use std::fs;
use std::path::PathBuf;

use downpour_engine::batch::TableGradient;
use downpour_engine::options::{JobOptions, TrainOptions};
use downpour_engine::{
    CancellationToken, Cluster, Error, Features, Init, Job, Paths, Sgd, Steps, Table, TableHandle,
};
use downpour_local::{LocalCluster, Process};

use crate::support::{TestResult, start_cluster, unshuffled, with_shards};

const JOB: &str = "counts";
/// Each file is one task.
const FILES: usize = 8;
const ROWS_PER_FILE: usize = 5;
const ROWS: usize = FILES * ROWS_PER_FILE;

/// The data and the checkpoints, which outlive a cluster.
struct Workspace(tempfile::TempDir);

impl Workspace {
    fn new() -> TestResult<Self> {
        let workspace = Self(tempfile::tempdir()?);
        fs::create_dir(workspace.path("train"))?;
        for file in 0..FILES {
            let rows = file * ROWS_PER_FILE..(file + 1) * ROWS_PER_FILE;
            let lines = String::from_iter(rows.map(|row| format!("{row},{}\n", row % 2)));
            fs::write(workspace.path(&format!("train/{file}.csv")), format!("row,click\n{lines}"))?;
        }
        Ok(workspace)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Opens the job, which restores it if necessary.
    fn open(&self, processes: &LocalCluster) -> TestResult<Counter> {
        let options = JobOptions {
            checkpoints: Some(format!("file://{}", self.path("checkpoints").display())),
            // Only the test takes checkpoints.
            checkpoint_every: "1h".into(),
            keep_checkpoints: Some(0),
            ..with_shards(2)
        };
        let cluster =
            Cluster::connect(&processes.coordinator_addresses(), CancellationToken::new())?;
        let job = cluster.job(JOB).options(&options)?.open()?;
        let table = Table::dim(1).init(Init::Constant(0.0)).optimizer(Sgd::lr(1.0));
        let table = job.table("row", table)?;
        Ok(Counter { job, table, data: Paths::new([self.path("train").display().to_string()]) })
    }

    /// Flips a bit in a shard file of a checkpoint.
    fn damage(&self, checkpoint: &str) -> TestResult {
        let files = fs::read_dir(self.path("checkpoints").join(JOB).join(checkpoint))?;
        let mut paths = files.flatten().map(|file| file.path());
        let is_shard = |path: &PathBuf| path.extension().is_some_and(|end| end == "safetensors");
        let path = paths.find(is_shard).ok_or("the checkpoint has no shard file")?;
        let mut bytes = fs::read(&path)?;
        *bytes.last_mut().ok_or("the shard file is empty")? ^= 1;
        Ok(fs::write(path, bytes)?)
    }
}

struct Counter {
    job: Job,
    table: TableHandle,
    data: Paths,
}

impl Counter {
    fn features(&self) -> Features {
        Features::new().one("row", &self.table).label("click")
    }

    fn start(&self, epochs: u64) -> TestResult<Steps> {
        let builder = self.job.train(self.data.clone(), self.features());
        Ok(builder.options(&TrainOptions { epochs, ..unshuffled(1) })?.start()?)
    }

    /// Trains until the job has done `epochs` epochs, and returns the name of a checkpoint of that.
    fn train_and_save(&self, epochs: u64) -> TestResult<String> {
        let mut steps = self.start(epochs)?;
        train(&mut steps, usize::MAX)?;
        steps.finish()?;
        Ok(self.job.checkpointer().save()?.ok_or("checkpoints are not configured")?)
    }

    /// Returns how often each sample was trained.
    fn counts(&self) -> TestResult<Vec<f32>> {
        let mut evaluation = self.job.evaluation(self.data.clone(), self.features()).start()?;
        let mut counts = Vec::new();
        while let Some(step) = evaluation.next()? {
            counts.extend(step.rows[0].values.iter());
        }
        Ok(counts)
    }
}

/// Trains at most `limit` steps.
fn train(steps: &mut Steps, limit: usize) -> Result<(), Error> {
    for _ in 0..limit {
        let Some(mut step) = steps.next()? else { break };
        let rows = step.rows.remove(0);
        let gradient = vec![-1.0; rows.values.len()];
        step.push(
            0.0,
            vec![TableGradient { table: rows.table, keys: rows.keys, gradient: gradient.into() }],
            vec![],
        )?;
    }
    Ok(())
}

#[test]
fn rollback_retrains_what_the_checkpoint_lacks() -> TestResult {
    let workspace = Workspace::new()?;
    let mut processes = start_cluster()?;
    let counter = workspace.open(&processes)?;
    counter.train_and_save(1)?;
    let mut steps = counter.start(3)?;
    train(&mut steps, ROWS / 2)?;
    counter.job.wait_for_pushes()?;

    // Both replicas of every shard lose their rows.
    processes.servers.iter_mut().try_for_each(Process::kill)?;
    processes.servers.iter_mut().try_for_each(Process::start)?;
    let interrupted = train(&mut steps, usize::MAX);
    // A restore replaces the job, so whichever request meets the old job first fails.
    assert!(matches!(interrupted, Err(Error::Cluster(_))), "{interrupted:?}");
    drop(steps);
    assert!(counter.job.connection().was_recreated(), "the whole job is restored");
    drop(counter);

    let counter = workspace.open(&processes)?;
    let mut steps = counter.start(3)?;
    assert_eq!(steps.start_position().samples, ROWS as u64);
    train(&mut steps, usize::MAX)?;
    steps.finish()?;
    assert_eq!(counter.counts()?, [3.0; ROWS]);
    Ok(counter.job.finish()?)
}

#[test]
fn damaged_checkpoint_falls_back_to_the_previous_one() -> TestResult {
    let workspace = Workspace::new()?;
    let first_cluster = start_cluster()?;
    let counter = workspace.open(&first_cluster)?;
    let intact = counter.train_and_save(1)?;
    workspace.damage(&counter.train_and_save(2)?)?;
    counter.job.finish()?;
    drop(first_cluster);

    let processes = start_cluster()?;
    let counter = workspace.open(&processes)?;
    assert_eq!(counter.counts()?, [1.0; ROWS]);
    let mut steps = counter.start(2)?;
    assert_eq!(steps.start_position().checkpoint.as_ref().map(|(name, _)| name), Some(&intact));
    train(&mut steps, usize::MAX)?;
    steps.finish()?;
    assert_eq!(counter.counts()?, [2.0; ROWS]);
    Ok(counter.job.finish()?)
}

#[test]
fn clean_stops_and_restores_repeat_no_row() -> TestResult {
    let workspace = Workspace::new()?;
    // Loops stop inside a task, and the last one has another batch size.
    for loops in [[(2, 2), (2, 2)], [(2, 4), (3, usize::MAX)]] {
        let processes = start_cluster()?;
        let counter = workspace.open(&processes)?;
        for (batch_size, limit) in loops {
            let builder = counter.job.train(counter.data.clone(), counter.features());
            let pipeline_depth = Some(2);
            let options =
                TrainOptions { batch_size, pipeline_depth, epochs: 2, ..TrainOptions::default() };
            train(&mut builder.options(&options)?.start()?, limit)?;
            if limit == usize::MAX {
                assert_eq!(counter.counts()?, [2.0; ROWS]);
            }
        }
        counter.job.checkpointer().save()?;
        counter.job.finish()?;
    }
    Ok(())
}
