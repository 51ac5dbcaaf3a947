//! Training metrics: one JSON line per interval, and progress reports for the coordinators.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use downpour_client::{Progress, Session};
use downpour_core::model::optimizer::{PushRate, ScheduleTime};
use downpour_core::simd::instruction_set::InstructionSet;
use parking_lot::Mutex;
use serde::Serialize;

use crate::asynchrony::Asynchrony;
use crate::events::{Events, Interval, MetricEvent};
use crate::job::Job;
use crate::metrics::Mean;
use crate::spec::Every;
use crate::train::loops::pipeline::PushStats;
use crate::variables::{LrScales, Optimizers};
use crate::{Error, NonFinite, Result};

/// Statistics of the pushed gradients of either tables or dense variables.
#[derive(Clone, Copy, Debug, Default)]
pub struct GradientStats {
    squares: f64,
    zeros: u64,
    not_finite: u64,
    count: u64,
}

impl GradientStats {
    /// Accumulates `gradient` and returns its number of non-finite values.
    pub fn add(&mut self, gradient: &[f32]) -> u64 {
        InstructionSet::best().run(
            #[inline(always)]
            || self.add_blocks(gradient),
        )
    }

    #[inline(always)]
    fn add_blocks(&mut self, gradient: &[f32]) -> u64 {
        let mut not_finite = 0;
        // Each block stays in cache for both loops.
        for block in gradient.chunks(4096) {
            // Independent accumulators avoid a serial dependency between additions.
            let (parts, rest) = block.as_chunks::<16>();
            let mut sums = [0f64; 16];
            for part in parts {
                for (sum, &g) in sums.iter_mut().zip(part) {
                    *sum += f64::from(g) * f64::from(g);
                }
            }
            let rest = rest.iter().map(|&g| f64::from(g) * f64::from(g));
            let squares = sums.into_iter().chain(rest).sum::<f64>();
            self.squares += squares;
            self.zeros += u64::from(block.iter().map(|&g| u32::from(g == 0.0)).sum::<u32>());
            // Squares of finite `f32` values cannot overflow an `f64`.
            if !squares.is_finite() {
                not_finite += block.iter().filter(|g| !g.is_finite()).count() as u64;
            }
        }
        self.not_finite += not_finite;
        self.count += gradient.len() as u64;
        not_finite
    }

    /// Accumulates the values that `other` has seen, and returns how many were not finite.
    pub(crate) fn merge(&mut self, other: &Self) -> u64 {
        self.squares += other.squares;
        self.zeros += other.zeros;
        self.not_finite += other.not_finite;
        self.count += other.count;
        other.not_finite
    }

    /// Returns the sum of squares of all values added so far.
    #[must_use]
    pub fn squares(&self) -> f64 {
        self.squares
    }
}

/// The metrics of one step.
#[derive(Debug)]
pub(crate) struct StepRecord {
    pub(crate) clock: u64,
    /// The steps of all workers before this one.
    pub(crate) job_steps: u64,
    /// Number of samples, or 0 if the step is not pushed.
    pub(crate) samples: u64,
    pub(crate) loss: Option<f64>,
    pub(crate) tables: GradientStats,
    pub(crate) dense: GradientStats,
}

/// One line of `metrics.jsonl`. In a reproducible run, all fields except `wall_s` and
/// `samples_per_s` are deterministic.
#[derive(Debug, Serialize)]
struct MetricsLine {
    clock: u64,
    samples: u64,
    total_samples: u64,
    /// Samples trained in this run, excluding those from before it resumed.
    run_samples: u64,
    planned_samples: Option<u64>,
    loss: Option<f64>,
    lr_table: f32,
    lr_dense: f32,
    gradient_norm_tables: Option<f64>,
    gradient_norm_dense: Option<f64>,
    zero_share: f64,
    not_finite_share: f64,
    skipped_steps: u64,
    partly_rejected_pushes: u64,
    staleness: Option<f64>,
    stale_clocks: Option<f64>,
    stale_clocks_max: Option<u64>,
    ahead: Option<f64>,
    run_stale_steps: f64,
    run_pipeline_depth: f64,
    samples_per_s: f64,
    wall_s: f64,
}

/// Aggregates step metrics and writes one line per interval.
#[derive(Debug)]
pub(crate) struct MetricsLogger {
    file: Option<(PathBuf, File)>,
    every: Every,
    /// The epoch of the latest step, counted from 0.
    epoch: u64,
    /// `None` if the logger is disabled.
    optimizers: Option<Optimizers>,
    events: Events,
    /// The job's progress and the learning rate multipliers of the last step.
    rate_inputs: (PushRate, LrScales),
    /// The number of steps so far, and how many of them did not change the model.
    idle_steps: (u64, u64),
    warned_of_idle_steps: bool,
    started: Instant,
    window: Window,
    clock: u64,
    total_samples: u64,
    /// Samples trained before this run.
    start_samples: u64,
    /// Samples trained by all workers, according to the coordinators.
    job_samples: u64,
    planned_samples: Option<u64>,
    /// Number of non-finite batches dumped to disk.
    saved: u64,
    /// Number of steps skipped since the last good one.
    skipped_in_a_row: u64,
    /// Staleness over all steps.
    staleness: StalenessMeans,
    /// The number of this worker's pushes that were added to each step's parameters locally.
    replayed: Mean,
    /// The pipeline depth in effect at each step.
    depth: Mean,
    asynchrony: Arc<Mutex<Asynchrony>>,
}

/// Maximum number of non-finite batches to dump. The first few suffice for debugging, and more
/// could fill the disk.
const DUMPS_MAX: u64 = 10;
/// If no line has been written for this long, progress is reported to the session after every step.
const PROGRESS_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Gradient staleness: how far the model advanced between the pull and the push of a step.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Staleness {
    /// Mean number of steps, of all workers together, whose updates were missing from the
    /// parameters that a gradient was computed from. Synchronous rounds count as 0.
    pub steps: f64,
    /// Mean number of this worker's updates that a pull missed and that were replayed locally.
    /// They count toward `records` and `clocks`, but not toward `steps`.
    pub replayed: f64,
    /// Mean pipeline depth in effect.
    pub depth: f64,
    /// Mean number of records that a shard applied in between.
    pub records: f64,
    /// Mean number of steps that the fastest worker advanced in between.
    pub clocks: f64,
    /// Maximum number of steps that the fastest worker advanced in between.
    pub clocks_max: u64,
}

/// Running staleness statistics.
#[derive(Clone, Copy, Debug, Default)]
struct StalenessMeans {
    /// Like `records`, but 0 in rounds, where the records in between are not applied yet.
    updates: Mean,
    records: Mean,
    clocks: Mean,
    clocks_max: Option<u64>,
    ahead: Mean,
}

impl StalenessMeans {
    fn add(&mut self, step: &PushStats) {
        self.records.add(step.staleness, 1.0);
        self.updates.add(if step.in_round { 0.0 } else { step.staleness }, 1.0);
        self.ahead.add(step.ahead as f64, 1.0);
        if let Some(clocks) = step.stale_clocks {
            self.clocks.add(clocks as f64, 1.0);
            self.clocks_max = self.clocks_max.max(Some(clocks));
        }
    }
}

#[derive(Debug)]
struct Window {
    started: Instant,
    first_clock: u64,
    samples: u64,
    loss: Mean,
    norms: [Mean; 2],
    gradients: GradientStats,
    staleness: StalenessMeans,
    skipped: u64,
    partly_rejected: u64,
}

impl Window {
    fn new(first_clock: u64) -> Self {
        Self {
            started: Instant::now(),
            first_clock,
            samples: 0,
            loss: Mean::default(),
            norms: <[Mean; 2]>::default(),
            gradients: GradientStats::default(),
            staleness: StalenessMeans::default(),
            skipped: 0,
            partly_rejected: 0,
        }
    }
}

impl MetricsLogger {
    /// Creates a logger that writes to `metrics.jsonl` in `dir`, if given. The file is truncated
    /// unless `appends` is set. Training resumes at `clock` after `samples` samples.
    pub(crate) fn new(
        (dir, appends): (Option<&Path>, bool),
        every: Every,
        job: &Job,
        (clock, samples): (u64, u64),
        planned_samples: Option<u64>,
    ) -> Result<Self> {
        let file = dir.map(|dir| {
            let path = dir.join("metrics.jsonl");
            std::fs::create_dir_all(dir)
                .and_then(|()| {
                    let mut file = File::options();
                    file.create(true).append(appends).write(true).truncate(!appends).open(&path)
                })
                .map_err(|error| Error::write(&path, error))
                .map(|file| (path, file))
        });
        Ok(Self {
            file: file.transpose()?,
            every,
            optimizers: Some(job.optimizers().clone()),
            events: job.events().clone(),
            asynchrony: job.asynchrony().clone(),
            planned_samples,
            window: Window::new(clock),
            clock,
            total_samples: samples,
            start_samples: samples,
            job_samples: samples,
            ..Self::disabled()
        })
    }

    /// Creates a logger that writes nothing.
    pub(crate) fn disabled() -> Self {
        Self {
            file: None,
            every: Every::Steps(u64::MAX),
            epoch: 0,
            optimizers: None,
            events: Events::default(),
            rate_inputs: Default::default(),
            idle_steps: (0, 0),
            warned_of_idle_steps: false,
            started: Instant::now(),
            window: Window::new(0),
            clock: 0,
            total_samples: 0,
            start_samples: 0,
            job_samples: 0,
            planned_samples: None,
            saved: 0,
            skipped_in_a_row: 0,
            replayed: Mean::default(),
            depth: Mean::default(),
            asynchrony: Arc::default(),
            staleness: StalenessMeans::default(),
        }
    }

    /// Corrects the starting clock if the first step's clock differs from the expected one.
    pub(crate) fn set_start_clock(&mut self, clock: u64) {
        (self.clock, self.window.first_clock) = (clock, clock);
    }

    /// Sets the number of samples trained by all workers of the job.
    pub(crate) fn set_job_samples(&mut self, samples: u64) {
        self.job_samples = samples;
    }

    /// Records the start of a step at this pipeline depth.
    pub(crate) fn started(&mut self, depth: usize) {
        self.depth.add(depth as f64, 1.0);
    }

    /// Records a step whose gradients have been computed.
    pub(crate) fn step(&mut self, step: &StepRecord) {
        self.clock = step.clock + 1;
        let job_steps = step.job_steps + u64::from(step.samples > 0);
        self.events.emit(&MetricEvent::Stepped { clock: self.clock, job_steps });
        if step.samples > 0 {
            self.skipped_in_a_row = 0;
        }
        self.total_samples += step.samples;
        let window = &mut self.window;
        window.samples += step.samples;
        if let Some(loss) = step.loss {
            window.loss.add(loss, step.samples as f64);
        }
        for (mean, kind) in window.norms.iter_mut().zip([&step.tables, &step.dense]) {
            if kind.count > 0 {
                mean.add(kind.squares.sqrt(), 1.0);
            }
            window.gradients.zeros += kind.zeros;
            window.gradients.not_finite += kind.not_finite;
            window.gradients.count += kind.count;
        }
    }

    /// Records what the learning rates of the last step depend on.
    pub(crate) fn set_rate_inputs(&mut self, rate: PushRate, scales: &LrScales) {
        self.rate_inputs = (rate, scales.clone());
    }

    /// Warns once if the learning rates are 0 for a step that is about to be trained. The last 1%
    /// of a run is exempt, because a schedule that fits the run ends there.
    pub(crate) fn warn_if_idle(&mut self, session: &Session, now: ScheduleTime) {
        let (steps, idle) = &mut self.idle_steps;
        *steps += 1;
        let Some(optimizers) = &self.optimizers else { return };
        let Some(problem) = optimizers.why_idle(&session.state().view, now) else { return };
        *idle += 1;
        if *idle * 100 > *steps && !std::mem::replace(&mut self.warned_of_idle_steps, true) {
            tracing::warn!("data remains, but {problem}");
        }
    }

    /// Warns at the end of a loop if more than 1% of its steps did not change the model.
    pub(crate) fn report_idle(&mut self) {
        let (steps, idle) = std::mem::take(&mut self.idle_steps);
        if idle * 100 > steps {
            tracing::warn!(
                "{}% of the steps ({idle} of {steps}) did not change the model, because every \
                 variable was frozen or had a learning rate of 0",
                idle * 100 / steps
            );
        }
    }

    /// Returns the number of trained samples, including those before this run.
    pub(crate) fn total_samples(&self) -> u64 {
        self.total_samples
    }

    /// Returns the samples that all workers are known to have trained, and the planned total.
    pub(crate) fn job_samples(&self) -> (u64, Option<u64>) {
        (self.job_samples.max(self.total_samples), self.planned_samples)
    }

    /// Records acknowledged pushes.
    pub(crate) fn acknowledged(&mut self, pushes: &[PushStats]) {
        for push in pushes {
            self.window.staleness.add(push);
            self.staleness.add(push);
            self.observe_staleness(push);
            let Some(rejection) = push.rejected else { continue };
            // Warn once per interval rather than on every step.
            if self.window.partly_rejected == 0 {
                tracing::warn!(clock = self.clock, variable = %rejection.variable, "{}", rejection.reason);
            }
            self.window.partly_rejected += 1;
        }
    }

    fn observe_staleness(&mut self, push: &PushStats) {
        let replayed = push.replayed;
        self.replayed.add(replayed.unwrap_or(0.0), 1.0);
        // Without a replay, the pipeline is always full of this worker's own steps.
        let own = replayed.unwrap_or_else(|| self.depth.value().unwrap_or(1.0) - 1.0);
        // Hybrid mode has rounds too, and its tables still need the correction.
        let of_others = push.staleness - own - push.unreplayed;
        let steps = if push.in_round { 0.0 } else { push.staleness - replayed.unwrap_or(0.0) };
        self.asynchrony.lock().observe(steps, of_others, push.unreplayed);
    }

    /// Returns the staleness over all steps so far.
    pub(crate) fn staleness(&self) -> Staleness {
        let StalenessMeans { updates, records, clocks, clocks_max, .. } = self.staleness;
        let mean = |mean: Mean| mean.value().unwrap_or_default();
        let clocks_max = clocks_max.unwrap_or_default();
        let replayed = mean(self.replayed);
        let depth = mean(self.depth);
        let steps = (mean(updates) - replayed).max(0.0);
        let records = mean(records);
        let clocks = mean(clocks);
        Staleness { steps, replayed, depth, records, clocks, clocks_max }
    }

    /// Records a step skipped for a non-finite value. Returns the number of consecutive skipped
    /// steps.
    pub(crate) fn skipped(&mut self, fault: &NonFinite) -> u64 {
        self.clock = fault.clock + 1;
        self.window.skipped += 1;
        self.skipped_in_a_row += 1;
        self.skipped_in_a_row
    }

    /// Writes a line if the next step, which belongs to `epoch`, starts a new interval of epochs.
    pub(crate) fn start_step(&mut self, session: &Session, epoch: u64) -> Result<()> {
        let before = std::mem::replace(&mut self.epoch, epoch);
        match self.every {
            Every::Epochs(every) if epoch.checked_div(every) > before.checked_div(every) => {
                self.write_due(session, true)
            }
            _ => Ok(()),
        }
    }

    /// Writes a line if one is due, or if `last` is set and steps are pending. Also reports
    /// progress to the session, both then and when lines are infrequent. Called between steps.
    pub(crate) fn write_due(&mut self, session: &Session, last: bool) -> Result<()> {
        let window = &self.window;
        let elapsed = window.started.elapsed();
        let steps = self.clock - window.first_clock;
        let due = last || self.every.due(steps, elapsed);
        if steps == 0 || !(due || elapsed > PROGRESS_REPORT_INTERVAL) {
            return Ok(());
        }
        let samples_per_s = window.samples as f64 / elapsed.as_secs_f64().max(1e-9);
        session.set_progress(Progress {
            clock: self.clock,
            samples: self.total_samples - self.start_samples,
            samples_per_s,
            loss: window.loss.value().unwrap_or(f64::NAN),
        });
        if !due {
            return Ok(());
        }
        let share = |count: u64| count as f64 / window.gradients.count.max(1) as f64;
        let (rate, scales) = &self.rate_inputs;
        let [lr_table, lr_dense] = self.optimizers.as_ref().map_or([0.0; 2], |optimizers| {
            optimizers.learning_rates(&session.state().view, *rate, scales)
        });
        let line = MetricsLine {
            clock: self.clock,
            samples: window.samples,
            total_samples: self.total_samples.max(self.job_samples),
            run_samples: self.total_samples - self.start_samples,
            planned_samples: self.planned_samples,
            loss: window.loss.value(),
            lr_table,
            lr_dense,
            gradient_norm_tables: window.norms[0].value(),
            gradient_norm_dense: window.norms[1].value(),
            zero_share: share(window.gradients.zeros),
            not_finite_share: share(window.gradients.not_finite),
            skipped_steps: window.skipped,
            partly_rejected_pushes: window.partly_rejected,
            staleness: window.staleness.records.value(),
            stale_clocks: window.staleness.clocks.value(),
            stale_clocks_max: window.staleness.clocks_max,
            ahead: window.staleness.ahead.value(),
            run_stale_steps: self.staleness().steps,
            run_pipeline_depth: self.staleness().depth,
            samples_per_s,
            wall_s: self.started.elapsed().as_secs_f64(),
        };
        self.events.emit(&MetricEvent::Interval(Interval {
            clock: self.clock,
            epoch: (rate.epoch > 0.0).then_some(f64::from(rate.epoch)),
            loss: line.loss,
            lr_table,
            lr_dense,
            gradient_norm_tables: line.gradient_norm_tables,
            gradient_norm_dense: line.gradient_norm_dense,
            staleness: line.staleness,
            samples_per_s,
        }));
        if let Some((path, file)) = &mut self.file {
            let mut text = serde_json::to_string(&line).unwrap_or_default();
            text.push('\n');
            file.write_all(text.as_bytes()).map_err(|error| Error::write(path, error))?;
        }
        self.window = Window::new(self.clock);
        Ok(())
    }

    /// Dumps the batch of a non-finite step and returns the path. Returns `None` without an output
    /// directory or after [`DUMPS_MAX`] dumps.
    pub(crate) fn save(&mut self, fault: &NonFinite) -> Result<Option<PathBuf>> {
        let Some(dir) = self.file.as_ref().and_then(|(path, _)| path.parent()) else {
            return Ok(None);
        };
        if self.saved == DUMPS_MAX {
            return Ok(None);
        }
        let path = dir.join(format!("nonfinite-{}.json", fault.clock));
        let batch = &fault.batch;
        let features: Vec<_> = batch
            .features
            .iter()
            .map(
                |f| serde_json::json!({"offsets": f.offsets, "keys": f.keys, "weights": f.weights}),
            )
            .collect();
        let rows = downpour_data::describe_rows(batch);
        let saved = serde_json::json!({
            "what": fault.name, "loss": fault.loss.to_string(), "clock": fault.clock,
            "rows": rows, "features": features, "numbers": batch.numbers,
            "labels": batch.labels, "weights": batch.weights,
        });
        std::fs::write(&path, saved.to_string()).map_err(|error| Error::write(&path, error))?;
        self.saved += 1;
        Ok(Some(path))
    }
}
