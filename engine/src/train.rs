//! The training and evaluation loops.
//!
//! `reader` turns rows into batches on its own thread, `pipeline` pulls their parameters and pushes
//! gradients on the network thread, and [`Steps::next`] hands each batch to the caller.

mod evaluate;
mod every;
mod metrics_log;
mod pipeline;
mod progress;
mod reader;
mod step;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use downpour_client::DenseCache;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::job::{Job, Reading, Start, Tasks, Trained};
use crate::spec::{Features, Layout, Source};
use crate::{Error, NonFinite, Result};
pub use evaluate::{EvaluateBuilder, Evaluation};
pub use every::Every;
use metrics_log::Recorder;
pub use metrics_log::{GradientStats, Staleness};
use pipeline::{Awaits, Command, Finished, Loaded, Traffic};
pub use progress::Position;
use progress::Progress;
use step::Context;
pub use step::{DenseWeights, Step};

/// A training loop before it starts.
#[must_use = "call `start`"]
pub struct TrainBuilder {
    job: Job,
    opened: Result<(Arc<Layout>, Arc<dyn downpour_data::Dataset>)>,
    reading: Reading,
    depth: usize,
    in_order: bool,
    on_nonfinite: OnNonFinite,
    out: Option<PathBuf>,
    log_every: Every,
    shared: bool,
}

/// What follows a loss or a gradient that is not a finite number. The batch is saved in [`TrainBuilder::out`] either way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnNonFinite {
    /// `backward` or `push` fails with [`Error::NonFinite`].
    #[default]
    Stop,
    /// The step pushes nothing and training goes on.
    Skip,
}

impl Job {
    /// A training loop over a dataset, to be configured and started.
    pub fn train(&self, source: impl Source, features: Features) -> TrainBuilder {
        let opened = features.layout().and_then(|layout| {
            let dataset = source.open(&layout.schema)?;
            Ok((Arc::new(layout), dataset))
        });
        let reading = Reading { batch: 1024, epochs: 1, shuffle_rows: 1 << 16, seed: 0 };
        TrainBuilder {
            job: self.clone(),
            opened,
            reading,
            depth: 1,
            in_order: false,
            on_nonfinite: OnNonFinite::Stop,
            out: None,
            log_every: Every::Steps(100),
            shared: false,
        }
    }
}

impl TrainBuilder {
    /// Rows of a step; 1024 otherwise.
    pub fn batch(mut self, rows: usize) -> Self {
        self.reading.batch = rows;
        self
    }

    /// Passes over the data; 1 otherwise.
    pub fn epochs(mut self, epochs: u64) -> Self {
        self.reading.epochs = epochs;
        self
    }

    /// How many steps are in the pipeline; 1 otherwise. A step sees at least this worker's pushes up to `depth` steps before it: with 1 it
    /// reads its own writes, with 2 the network works while the caller computes. In rounds (`sync` and `hybrid` jobs) steps are one after the other all the same: only one may be open.
    pub fn depth(mut self, depth: usize) -> Self {
        self.depth = depth;
        self
    }

    /// Pulls and pushes one after the other: a step sees exactly this worker's pushes up to `depth` steps before it, and one worker with a
    /// seed is repeatable at any depth; at depth 1 it is anyway. The traffic of a step then costs two round trips that overlap with no other.
    pub fn in_order(mut self, in_order: bool) -> Self {
        self.in_order = in_order;
        self
    }

    /// Seed of the order of rows; 0 otherwise.
    pub fn seed(mut self, seed: u64) -> Self {
        self.reading.seed = seed;
        self
    }

    /// Rows that wait in memory to be drawn at random; 65,536 otherwise. 0 keeps the order of the files.
    pub fn shuffle_rows(mut self, rows: usize) -> Self {
        self.reading.shuffle_rows = rows;
        self
    }

    /// What follows a number that is not finite; [`OnNonFinite::Stop`] otherwise.
    pub fn on_nonfinite(mut self, on_nonfinite: OnNonFinite) -> Self {
        self.on_nonfinite = on_nonfinite;
        self
    }

    /// The folder for `metrics.jsonl` and for batches that led to numbers that are not finite; none otherwise.
    pub fn out(mut self, folder: impl Into<PathBuf>) -> Self {
        self.out = Some(folder.into());
        self
    }

    /// How often a line is added to `metrics.jsonl`; every 100 steps otherwise.
    pub fn log_every(mut self, every: Every) -> Self {
        self.log_every = every;
        self
    }

    /// Shares the data with every other worker of the job that says so too, and goes on where the job is in it: the coordinators lease the tasks of a pass to workers, note
    /// what is trained, and give what a worker held to others when it ends or dies. Workers come and go at any time; a pass ends when all of it is trained, each task once, and again only
    /// where who trained it was gone before it was done. Checkpoints hold what is done, so a job that began from one goes on from there.
    ///
    /// All must have the same files and seed. It is an error when the job is in the midst of other data. [`Steps::began`] says where it is.
    /// Without this a loop trains all of the data by itself.
    pub fn shared(mut self) -> Self {
        self.shared = true;
        self
    }

    /// Starts reading and pulling.
    pub fn start(self) -> Result<Steps> {
        let shared = match &self.opened {
            Ok((_, dataset)) if self.shared => {
                let (cluster, session) = (self.job.cluster(), self.job.session());
                let (coordinators, turns) = (cluster.coordinators(), self.job.turns());
                let begun =
                    Tasks::begin(coordinators, session, &self.reading, dataset.as_ref(), turns);
                let begun = cluster.block_on(begun)??;
                self.job.schedule_checkpoints()?;
                Some(begun)
            }
            _ => None,
        };
        let (tasks, began) = match shared {
            Some((tasks, start)) => (Some(tasks), start),
            None => {
                // Learning rates that follow a schedule go on where the last loop was.
                let Trained { clock, samples, .. } = self.job.trained();
                (None, Start { clock, samples, ..Start::default() })
            }
        };
        // What others wrote there before this process is of another run, unless it goes on with that.
        let appends =
            if self.shared { began.clock > 0 } else { self.job.trained().out == self.out };
        let recorder = Recorder::new(
            (self.out.as_deref(), appends),
            self.log_every,
            self.job.optimizers(),
            (began.clock, began.samples),
            self.planned_samples(&began)?,
        )?;
        Steps::start(self, Some(recorder), began, tasks)
    }

    /// How many rows will have been trained in the end, nearly, where the files tell: by all workers where they share them.
    fn planned_samples(&self, began: &Start) -> Result<Option<u64>> {
        let Ok((_, dataset)) = &self.opened else { return Ok(None) };
        let rows: Option<u64> = dataset.tasks()?.iter().map(|task| task.rows).sum();
        let before = if self.shared { 0 } else { began.samples };
        Ok(rows.map(|rows| {
            rows.saturating_mul(self.reading.epochs.max(began.passes)).saturating_add(before)
        }))
    }
}

/// So many steps without a good one between them end a run also where they may be skipped: its weights are spoilt.
const SKIPPED_IN_A_ROW_MAX: u64 = 100;

impl OnNonFinite {
    /// Saves the batch, and stops or goes on.
    fn decide(self, fault: NonFinite, recorder: &Mutex<Recorder>) -> Result<()> {
        let saved = recorder.lock().save(&fault)?;
        let saved = saved.map_or_else(String::new, |path| path.display().to_string());
        match self {
            OnNonFinite::Stop => {
                tracing::error!(%saved, "a number is not finite");
                Err(Error::NonFinite(Box::new(fault)))
            }
            OnNonFinite::Skip => {
                tracing::warn!(%saved, "skipped: {fault}");
                let in_a_row = recorder.lock().skipped(&fault);
                if in_a_row < SKIPPED_IN_A_ROW_MAX {
                    return Ok(());
                }
                tracing::error!(in_a_row, "nothing is learnt any more");
                Err(Error::NonFinite(Box::new(fault)))
            }
        }
    }
}

/// The steps of a training loop.
pub struct Steps {
    job: Job,
    ready: mpsc::Receiver<Loaded>,
    /// `None` once the pipeline has been told to end.
    commands: Option<mpsc::Sender<Command>>,
    /// Gives dense values back to the pipeline for the next pull.
    caches: mpsc::UnboundedSender<DenseCache>,
    traffic: Option<JoinHandle<Result<Vec<Finished>>>>,
    /// How far the pipeline is.
    told: watch::Receiver<Position>,
    /// Of the job, and who keeps them, where they are shared.
    tasks: Option<(Arc<Tasks>, JoinHandle<Result<()>>)>,
    finished_by_us: bool,
    began: Start,
    awaits: watch::Receiver<Awaits>,
    context: Arc<Context>,
    depth: usize,
    clock: u64,
    out: Option<PathBuf>,
    waited: Duration,
}

impl Steps {
    /// Starts the reader and the pipeline. A loop without a `recorder` is an evaluation.
    fn start(
        builder: TrainBuilder,
        recorder: Option<Recorder>,
        began: Start,
        shared: Option<Arc<Tasks>>,
    ) -> Result<Self> {
        let TrainBuilder { job, opened, reading, depth, in_order, on_nonfinite, out, .. } = builder;
        let (layout, dataset) = opened?;
        if reading.batch == 0 || depth == 0 {
            let batch = reading.batch;
            let problem = format!("batch ({batch}) and depth ({depth}) must be above 0");
            return Err(Error::usage(problem));
        }
        let open = if recorder.is_some() { job.open_steps().clone() } else { Arc::default() };
        let context = Arc::new(Context {
            trains: recorder.is_some(),
            on_nonfinite,
            recorder: Mutex::new(recorder.unwrap_or_else(Recorder::silent)),
            dense: job.dense_variables(),
            open,
            skipped: Mutex::default(),
            underway: job.underway().clone(),
        });
        let prepared = reader::start(dataset, layout, reading, shared.clone(), depth + 1)?;
        let (ready_send, ready) = mpsc::channel(depth);
        // An end for each open step and one lookup, for whose reply its step waits.
        let (commands, commands_receive) = mpsc::channel(depth + 1);
        let (caches, caches_receive) = mpsc::unbounded_channel();
        let (tell, told) = watch::channel(Position::default());
        let (tell_awaits, awaits) = watch::channel(Awaits::default());
        let traffic = Traffic {
            session: job.session().clone(),
            dense: context.dense.iter().map(|variable| variable.id).collect(),
            dense_once: !context.trains,
            depth,
            in_order,
            prepared,
            ready: Some(ready_send),
            commands: commands_receive,
            caches: caches_receive,
            clock: began.clock,
            progress: Progress::new(began.clock, tell, shared.clone()),
            awaits: tell_awaits,
        };
        let traffic = job.cluster().runtime().spawn(traffic.run());
        let tasks = shared.map(|tasks| {
            let coordinators = job.cluster().coordinators().clone();
            let keep = tasks.clone().keep(coordinators, job.session().clone());
            let kept = job.keeps(&tasks);
            let keep = async move {
                let ended = keep.await;
                drop(kept);
                ended
            };
            (tasks, job.cluster().runtime().spawn(keep))
        });
        Ok(Self {
            job,
            ready,
            commands: Some(commands),
            caches,
            traffic: Some(traffic),
            told,
            tasks,
            finished_by_us: false,
            awaits,
            context,
            depth,
            clock: began.clock,
            began,
            out,
            waited: Duration::ZERO,
        })
    }

    /// Waits for the next batch and its parameters. Returns `None` at the end of the data, or once
    /// the token passed to [`Cluster::connect`](crate::Cluster::connect) has been canceled.
    ///
    /// # Errors
    ///
    /// Reports the failure of an earlier pull or push. Returns [`Error::Usage`] if the pipeline
    /// cannot continue until an open step is pushed or dropped.
    #[allow(clippy::should_implement_trait, reason = "a fallible iterator, as the loop wants it")]
    pub fn next(&mut self) -> Result<Option<Step>> {
        if self.open() >= self.depth {
            return Err(Error::usage(format!(
                "{} steps are open and depth is {}: push or drop a step before asking for the next",
                self.open(),
                self.depth
            )));
        }
        if self.commands.is_none() {
            // Steps may have been open when the data ended.
            self.end()?;
            return Ok(None);
        }
        if self.open() > 0 && self.is_in_rounds() {
            return Err(overlaps(Awaits::Round));
        }
        self.skip();
        if self.tasks.as_ref().is_some_and(|(_, keep)| keep.is_finished()) {
            self.tasks_end()?;
        }
        if let Some((tasks, _)) = &self.tasks {
            self.context.recorder.lock().job_trained(tasks.samples());
        }
        self.context.recorder.lock().write_due(self.job.session(), false)?;
        let open = self.open() > 0;
        let (ready, stop, awaits) = (&mut self.ready, self.job.cluster().stop(), &mut self.awaits);
        let asked = Instant::now();
        let loaded = self.job.cluster().block_on(async {
            tokio::select! {
                biased;
                () = stop.cancelled() => Ok(None),
                loaded = ready.recv() => Ok(loaded),
                // It would never come.
                Ok(awaits) = awaits.wait_for(|awaits| *awaits != Awaits::Nothing), if open => Err(overlaps(*awaits)),
            }
        })??;
        let ended = if loaded.is_none() { self.end() } else { Ok(()) };
        self.waited += asked.elapsed();
        ended?;
        let (Some(loaded), Some(commands)) = (loaded, self.commands.clone()) else {
            return Ok(None);
        };
        if loaded.clock != self.clock {
            // The first pull told that the job is further.
            self.clock = loaded.clock;
            self.context.recorder.lock().begins_at(loaded.clock);
        }
        self.context.recorder.lock().finished(&loaded.finished);
        self.clock += 1;
        Ok(Some(Step::new(loaded, &self.caches, commands, self.context.clone())))
    }

    /// Returns the number of steps that are neither pushed nor dropped.
    fn open(&self) -> usize {
        self.context.open.load(Ordering::Relaxed)
    }

    /// The next step comes when the round of this one is over.
    fn is_in_rounds(&self) -> bool {
        let state = self.job.session().state();
        let wanted = state.view.consistency.backup_workers().is_some();
        // What was wanted before holds until everybody has come to the clock of the change.
        self.context.trains && (wanted || *self.awaits.borrow() == Awaits::Round)
    }

    /// Where the job was in its data when this loop began, where it is [shared](TrainBuilder::shared).
    #[must_use]
    pub fn began(&self) -> &Start {
        &self.began
    }

    /// How far it is: batches that this loop has trained, one after the other from where it began, their pushes acknowledged.
    #[must_use]
    pub fn position(&self) -> Position {
        *self.told.borrow()
    }

    /// Whether every task of the job is done, and this worker did the last one: who has something to do when all is trained.
    #[must_use]
    pub fn finished_the_job(&self) -> bool {
        self.finished_by_us
    }

    /// How long [`Steps::next`] has waited for rows, and in the end for acknowledgements: what a higher depth, or a faster cluster, would save.
    #[must_use]
    pub fn waited(&self) -> Duration {
        self.waited
    }

    /// How stale the steps were whose pushes are acknowledged.
    #[must_use]
    pub fn staleness(&self) -> Staleness {
        self.context.recorder.lock().staleness()
    }

    /// Ends the loop, also before its data does: what was pushed is acknowledged when this returns, and tasks that are not done are for other workers.
    pub fn finish(&mut self) -> Result<Position> {
        self.skip();
        self.end()?;
        Ok(self.position())
    }

    /// Whoever goes on meant to drop the steps that it dropped.
    fn skip(&self) {
        let Some(commands) = &self.commands else { return };
        for clock in self.context.skipped.lock().drain(..) {
            // As in `Ticket::push`.
            _ = commands.try_send(Command::Skip(clock));
        }
    }

    /// What is done is told, and the rest given back.
    fn tasks_end(&mut self) -> Result<()> {
        let Some((tasks, keep)) = self.tasks.take() else { return Ok(()) };
        tasks.close();
        let kept = self.job.cluster().block_on(keep)?;
        self.finished_by_us = tasks.finished_by() == self.job.session().id();
        self.context.recorder.lock().job_trained(tasks.samples());
        kept.unwrap_or_else(|lost| Err(Error::usage(format!("the task of tasks broke: {lost}"))))
    }

    /// Waits until every push is acknowledged, or, after a signal, for a while.
    fn end(&mut self) -> Result<()> {
        self.ready.close();
        self.commands = None;
        let Some(mut traffic) = self.traffic.take() else { return Ok(()) };
        if self.context.trains {
            let samples = self.context.recorder.lock().total_samples();
            self.job.set_trained(Trained { clock: self.clock, samples, out: self.out.clone() });
        }
        let open = self.open();
        if open > 0 && !traffic.is_finished() {
            // Once the steps are pushed, this is asked again.
            self.traffic = Some(traffic);
            return Err(Error::usage(format!(
                "the loop is over and {open} steps are open: push or drop each step before you ask for the next"
            )));
        }
        let patience = if self.job.stopping() { STOP_GRACE } else { Duration::MAX };
        let ended = self
            .job
            .cluster()
            .block_on(async { tokio::time::timeout(patience, &mut traffic).await })?;
        let ended = match ended {
            Ok(Ok(finished)) => finished.map(|finished| {
                self.context.recorder.lock().finished(&finished);
            }),
            Ok(Err(lost)) => Err(Error::usage(format!("the pipeline broke: {lost}"))),
            Err(_) => {
                traffic.abort();
                Ok(())
            }
        };
        // Also after an error others may have the tasks; the first error tells more.
        let told = self.tasks_end();
        ended?;
        told?;
        self.context.recorder.lock().write_due(self.job.session(), true)
    }
}

fn overlaps(awaits: Awaits) -> Error {
    let why = match awaits {
        Awaits::Pass => "the pass ends with it",
        Awaits::Round | Awaits::Nothing => "the job trains in rounds",
    };
    Error::usage(format!("a step is open and {why}: push or drop it before asking for the next"))
}

/// How long a stopped loop waits for what is under way.
const STOP_GRACE: Duration = Duration::from_secs(10);

impl Drop for Steps {
    /// Left early: what was pushed is acknowledged before the job can be closed.
    fn drop(&mut self) {
        if !std::thread::panicking()
            && let Err(error) = self.end()
        {
            tracing::warn!("at the end of a loop that was left early: {error}");
        }
        // Where it has not ended: others get what is not done.
        if let Some((tasks, _)) = &self.tasks {
            tasks.close();
        }
    }
}
