//! The training and evaluation loops.
//!
//! `loops` decides when a step may run and brings it its batch, `step` is what the caller then
//! holds, `validation` judges the model between steps, and `reports` tells how training goes.
//! [`Steps::next`] hands each batch to the caller. [`ManualLoop`] is for callers that read their
//! own data.

mod loops;
mod reports;
mod step;
mod validation;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use downpour_client::DenseCache;
use downpour_core::protocol::progress::JobProgress;
use downpour_core::protocol::task_queue::Visit;
use downpour_data::{CheckOptions, DataCheck};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::batch::pull_batch;
use crate::connection::with_session_error;
use crate::events::LoopSettings;
use crate::job::Job;
use crate::lifecycle::BestModel;
use crate::options::TrainOptions;
use crate::spec::{Every, Features, Layout, Paths, Source};
use crate::tasks::{KnownMarks, ReadOptions, StartPosition, Tasks, TrainProgress};
use crate::variables::RunStart;
use crate::{Error, NonFinite, Result};
use loops::epoch_progress::EpochProgress;
pub use loops::evaluate::{EvaluateBuilder, Evaluation};
pub use loops::feed::Feed;
pub use loops::group::Group;
pub use loops::manual::ManualLoop;
pub use loops::overlap::Timing;
use loops::overlap::{Overlap, STEPS_MAX};
pub use loops::passes::Passes;
use loops::pipeline::{Blocker, Command, LoadedBatch, PushStats, TrainPipeline};
pub use loops::progress::Position;
use loops::progress::Progress;
use loops::reader::{Assignment, KnownInputs, ReaderEvent};
use loops::wakeup::Wakeup;
use reports::loss_check::LossCheck;
use reports::metrics_log::MetricsLogger;
pub use reports::metrics_log::{GradientStats, Staleness};
pub use reports::rejected_keys::RejectedKeys;
pub use reports::report::LoopReport;
use reports::report::Reporter;
use step::Context;
pub use step::parameters::{BatchRows, Parameters};
pub use step::state::{Computation, DenseValues, Found, Lookup, Received, StepState};
pub use step::{DeferredPush, DenseWeights, Step};
use validation::Validator;
pub use validation::early_stopping::{BestScore, Monitor, Plateau, Validation};
pub use validation::progressive::StreamScores;
pub use validation::sharing::Sharing;
pub use validation::{Event, ValidationSummary};

/// A builder for a training loop, returned by [`Job::train`].
#[must_use = "call `start`"]
pub struct TrainBuilder {
    job: Job,
    opened: Result<(Arc<Layout>, Arc<dyn downpour_data::Dataset>)>,
    source: Box<dyn Source>,
    checks: CheckOptions,
    read_options: ReadOptions,
    batch_size_min: Option<usize>,
    options: LoopOptions,
    log_every: Every,
    restart_schedule: bool,
    /// How often the program has turned to this data, if [`Passes`] counts that.
    visit: Option<Visit>,
}

/// The options of a loop that do not depend on where its batches come from.
#[derive(Default)]
struct LoopOptions {
    /// `None` if the loop chooses its depth.
    depth: Option<usize>,
    on_nonfinite: OnNonFinite,
    out: Option<PathBuf>,
    validation: Option<Validation>,
}

/// The batches of a loop.
struct Input {
    prepared: mpsc::Receiver<Result<ReaderEvent>>,
    /// `None` if the caller reads the data.
    data: Option<(Arc<DataCheck>, LossCheck)>,
    tasks: Option<Arc<Tasks>>,
}

/// The action to take when a loss or gradient is NaN or infinite. In both cases, the first 10 such
/// batches are saved in [`TrainOptions::log_dir`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OnNonFinite {
    /// `backward` or `push` fails with [`Error::NonFinite`].
    #[default]
    Stop,
    /// The step pushes nothing and training continues. After 100 consecutive skipped steps,
    /// training fails with [`Error::NonFinite`].
    Skip,
}

impl Job {
    /// Returns a builder for a training loop over `source`.
    ///
    /// The loop shares the data with the job's other workers, and resumes from the job's position
    /// in it, which [`Steps::start_position`] returns. It has no steps if the job has already
    /// trained its [epochs](TrainOptions::epochs) on this data.
    ///
    /// The coordinators lease each epoch's tasks to workers, record the completed ones, and
    /// reassign the tasks of a worker that exits or fails. Workers can join and leave at any time.
    /// A worker that leaves hands over its position, so rows are repeated only if their worker was
    /// lost. Checkpoints include the completed tasks, so a restored job resumes from there.
    ///
    /// All workers must use the same files and seed. Starting fails if the job is partway through
    /// different data. Until the job's run is complete, it keeps the files and the Delta versions
    /// with which it started.
    pub fn train(&self, source: impl Source, features: Features) -> TrainBuilder {
        let mut builder = self.loop_over(source, features);
        if let Err(error) = builder.pin_data() {
            builder.opened = Err(error);
        }
        builder
    }

    /// Opens `source` as it is now, for training or for an evaluation.
    fn loop_over(&self, source: impl Source, features: Features) -> TrainBuilder {
        let opened = features.layout().and_then(|layout| {
            self.model_record().check_layout(&layout)?;
            source
                .paths()
                .iter()
                .try_for_each(|paths| self.data_record().open_paths(paths, &layout.schema))?;
            let dataset = source.open(&layout.schema)?;
            Ok((Arc::new(layout), dataset))
        });
        TrainBuilder {
            job: self.clone(),
            opened,
            source: Box::new(source),
            checks: CheckOptions::TRAINING,
            read_options: TrainBuilder::READ_DEFAULT,
            batch_size_min: None,
            options: LoopOptions::default(),
            log_every: TrainBuilder::LOG_EVERY_DEFAULT,
            restart_schedule: false,
            visit: None,
        }
    }
}

impl TrainBuilder {
    pub(crate) const READ_DEFAULT: ReadOptions = ReadOptions {
        batch_size: 1024,
        epochs: 1,
        shuffle: true,
        seed: 0,
        row_bytes: 0,
        smallest_batch: 1,
    };
    pub(crate) const LOG_EVERY_DEFAULT: Every = Every::Steps(100);

    /// Sets how the loop trains. Default: [`TrainOptions::default`].
    ///
    /// # Errors
    /// Fails as [`TrainOptions::check`] does.
    pub fn options(mut self, options: &TrainOptions) -> Result<Self> {
        options.check()?;
        let TrainOptions { batch_size, epochs, shuffle, seed, .. } = *options;
        self.read_options = ReadOptions { batch_size, epochs, shuffle, seed, ..self.read_options };
        self.options.depth = options.pipeline_depth;
        self.options.out.clone_from(&options.log_dir);
        self.log_every = options.log_every()?;
        self.restart_schedule = options.restart_schedule;
        self.checks.allow_unlearnable = options.allow_unlearnable;
        self.checks.max_malformed = options.max_malformed;
        Ok(self)
    }

    /// Sets the action for a non-finite loss or gradient. Default: [`OnNonFinite::Stop`].
    pub fn on_nonfinite(mut self, on_nonfinite: OnNonFinite) -> Self {
        self.options.on_nonfinite = on_nonfinite;
        self
    }

    /// Sets the size of the pieces in which a batch is tried after it has
    /// [failed](Job::report_failure) twice. Default: 1. A model with BatchNorm needs 2.
    pub fn smallest_batch(mut self, records: usize) -> Self {
        self.read_options.smallest_batch = records.max(1);
        self
    }

    /// Starts the reader and the pipeline, and returns the steps.
    ///
    /// # Errors
    /// Fails if the features or options are invalid, if the data cannot be opened or fails its
    /// [checks](TrainBuilder::label_use), if the data differs from that of the job's other workers,
    /// or if every variable is frozen or has a learning rate of 0. The job is then unchanged.
    pub fn start(mut self) -> Result<Steps> {
        // The order of the steps, and why:
        //
        // 1. Check the options and the data. Nothing has changed if they are refused.
        // 2. Join the task queue. It is the first change, and decides atomically which data and
        //    versions the run has. Only then can its files and its checkpoints be recorded.
        // 3. Apply the optimizers, whose schedules start at the queue's position.
        // 4. Store the model and its inputs. The warm start matches its source against them.
        // 5. Finish the warm start and wait for imports, so that no step trains half a model.
        // 6. Record the data, and settle the run. A stream may take its position from the warm
        //    start, and its first checkpoint must have the whole model.
        // 7. Announce the loop with the model and the optimizers as they are now, and start it.
        let first_save = self.prepare_stream()?;
        // The files of a stream are only a sample.
        let finished_paths = self.source.paths().filter(|paths| paths.stream.is_none());
        let validation = self.validation_plan()?;
        let (layout, mut data) = self.check_data()?;
        let largest = self.read_options.batch_size;
        self.read_options.batch_size = self.batch_size_for(&data, largest)?;
        let best_location =
            match self.options.validation.as_ref().is_some_and(Validation::keeps_best) {
                true => BestModel::default_location(
                    self.job.checkpointer(),
                    self.options.out.as_deref(),
                )?,
                false => None,
            };
        let optimizers = self.job.optimizers().clone();
        let restart_schedule = self.restart_schedule;
        self.await_previous_data()?;
        self.check_contents()?;
        let (tasks, start_position) = match self.join(validation, first_save) {
            // Another worker has just started the run, with another version of a table.
            Err(_) if self.pin_data().unwrap_or(false) => {
                (_, data) = self.check_data()?;
                self.read_options.batch_size = self.batch_size_for(&data, largest)?;
                self.join(validation, first_save)?
            }
            joined => joined?,
        };
        self.check_returned_lists(&layout)?;
        if !start_position.done && !self.job.stopping() {
            let files = finished_paths.as_ref().and_then(Paths::opened);
            self.job.data_record().record_run(files.as_ref())?;
            let seed = self.read_options.shuffle_seed().filter(|_| !start_position.is_stream);
            if let Some(seed) = seed.filter(|&seed| seed != Self::READ_DEFAULT.seed) {
                self.job.data_record().record_seed(data.dataset().as_ref(), seed)?;
            }
        }
        self.job.checkpointer().schedule_checkpoints()?;
        if let (Some(to), false) = (best_location, start_position.done) {
            self.job.best_model(&tasks).set_location(to)?;
        }
        let clock = start_position.clock;
        let run = RunStart { restart_schedule, shared_epochs: Some(start_position.epochs) };
        // Changed settings also apply if no data is left to train.
        for table in &layout.tables {
            optimizers.declare_storage(table.id(), layout.schema.storage(table.name()));
        }
        optimizers.start_run(run)?;
        // After a stop signal, the loop has no steps and nothing to wait for.
        if !self.job.stopping() {
            self.job.model_record().store_layout(&layout)?;
            KnownInputs::store_forms(&self.job, &data, &layout, start_position.is_stream)?;
            self.job.model_record().store_objectives(&data)?;
            self.job.finish_warm_start()?;
            self.job.connection().require_whole_model()?;
            if layout.checked && !start_position.done {
                self.job.data_record().record_paths(finished_paths);
            }
            if !start_position.done {
                self.renew_marks(&tasks)?;
            }
            self.settle_run(&tasks, &layout, first_save)?;
        }
        // An existing metrics file is from another run and is overwritten, unless this loop
        // continues that run or trains nothing.
        let appends = clock > 0 || start_position.done;
        let ReadOptions { batch_size, epochs, shuffle, seed, .. } = self.read_options;
        let paths = self.source.paths().map(|paths| paths.texts().to_vec());
        let pipeline_depth = self.options.depth;
        let settings = LoopSettings { paths, batch_size, epochs, shuffle, seed, pipeline_depth };
        self.job.log_loop_start(clock, Some(settings));
        self.job.session().set_may_stop_early(self.may_stop_early());
        self.watch_memorizing(&data, &tasks)?;
        let metrics = MetricsLogger::new(
            (self.options.out.as_deref(), appends),
            self.log_every,
            &self.job,
            (clock, start_position.samples),
            self.planned_samples(&data, &start_position)?,
        )?;
        let known = KnownInputs::read(&self.job, &layout, &data, start_position.is_stream)?;
        let marks = KnownMarks::new(self.job.connection());
        let assignment = match self.stream() {
            None => Assignment::Shared(tasks, marks, known),
            Some(stream) => Assignment::Stream(tasks, marks, stream, known),
        };
        let options = (self.read_options, self.options);
        Steps::start(self.job, options, (layout, data), Some(metrics), start_position, assignment)
    }

    /// Checks the data and logs the warnings, or returns the error of opening it.
    fn check_data(&mut self) -> Result<(Arc<Layout>, Arc<DataCheck>)> {
        let (layout, dataset) = std::mem::replace(&mut self.opened, Err(Error::Stopped))?;
        self.opened = Ok((layout.clone(), dataset));
        let data = self.source.check(&layout.schema, self.checks)?;
        self.job.report_check(&data)?;
        KnownInputs::check_times(&self.job, &data)?;
        self.read_options.row_bytes = data.row_bytes();
        Ok((layout, data))
    }
}

/// Number of consecutive non-finite steps after which training fails even with
/// [`OnNonFinite::Skip`], because the weights have diverged.
const CONSECUTIVE_SKIPS_MAX: u64 = 100;

impl OnNonFinite {
    /// Saves the batch, then fails or skips the step.
    fn decide(self, fault: NonFinite, metrics: &Mutex<MetricsLogger>) -> Result<()> {
        let saved = metrics.lock().save(&fault)?;
        let saved = saved.map(|path| path.display().to_string());
        match self {
            OnNonFinite::Stop => {
                tracing::error!(saved, "non-finite loss or gradient");
                Err(Error::NonFinite(Box::new(fault)))
            }
            OnNonFinite::Skip => {
                tracing::warn!(saved, "skipped: {fault}");
                let in_a_row = metrics.lock().skipped(&fault);
                if in_a_row < CONSECUTIVE_SKIPS_MAX {
                    return Ok(());
                }
                tracing::error!(in_a_row, "too many consecutive non-finite steps; stopping");
                Err(Error::NonFinite(Box::new(fault)))
            }
        }
    }
}

/// A running training loop. Call [`Steps::next`] to get each step.
pub struct Steps {
    job: Job,
    /// `None` if the caller reads the data.
    data: Option<Arc<DataCheck>>,
    ready: mpsc::Receiver<LoadedBatch>,
    /// `None` once the pipeline is shutting down.
    commands: Option<mpsc::Sender<Command>>,
    /// Returns dense caches to the pipeline for reuse.
    caches: mpsc::UnboundedSender<DenseCache>,
    pipeline: Option<JoinHandle<Result<Vec<PushStats>>>>,
    /// The pipeline's progress.
    position_rx: watch::Receiver<Position>,
    /// The job's tasks and their lease loop, if the loop reads training data.
    tasks: Option<(Arc<Tasks>, JoinHandle<Result<()>>)>,
    finished_by_us: bool,
    rejected_keys: Option<RejectedKeys>,
    /// Set if the loop reads training data.
    validator: Option<Validator>,
    start_position: StartPosition,
    blocker: watch::Receiver<Blocker>,
    context: Arc<Context>,
    /// The most steps that the caller may have.
    open_max: usize,
    /// Set if the loop chooses its depth.
    overlap: Option<Overlap>,
    depth: watch::Sender<usize>,
    /// The time at which the caller got its last step, and what it had waited for.
    last_step: Option<(Instant, Timing)>,
    reporter: Reporter,
    clock: u64,
    waited: Duration,
    wakeup: Wakeup,
}

impl Steps {
    /// Starts the reader and the pipeline. A loop without `metrics` is an evaluation.
    fn start(
        job: Job,
        (read_options, options): (ReadOptions, LoopOptions),
        (layout, data): (Arc<Layout>, Arc<DataCheck>),
        metrics: Option<MetricsLogger>,
        start_position: StartPosition,
        assignment: Assignment,
    ) -> Result<Self> {
        let tasks = match &assignment {
            Assignment::Splits(_) => None,
            Assignment::Shared(tasks, ..) | Assignment::Stream(tasks, ..) => Some(tasks.clone()),
        };
        if read_options.batch_size == 0 {
            return Err(Error::usage("the batch size must be positive"));
        }
        let progress = EpochProgress::new(
            metrics.is_some().then(|| job.session().clone()),
            data.selected_share(),
        );
        let checked = (data.clone(), job.warning_log().clone());
        let losses = LossCheck::new(layout.schema.labels(), data.options().labels)
            .with_normalized_numbers(&layout.normalized_numbers);
        let ahead = options.depth.unwrap_or(1) + 1;
        // Rank 0 of a process group reads for all ranks, and each pulls the rows of its own part.
        let prefetches = tasks.is_none() || !job.session().is_in_group();
        let prepared = loops::reader::start(
            checked,
            layout,
            read_options,
            assignment,
            ahead,
            progress,
            prefetches,
        )?;
        let input = Input { prepared, data: Some((data, losses)), tasks: tasks.clone() };
        let started = Self::run(job, options, input, metrics, start_position);
        // The reader would wait for a task forever.
        started.inspect_err(|_| tasks.iter().for_each(|tasks| tasks.close()))
    }

    /// Starts the pipeline.
    fn run(
        job: Job,
        options: LoopOptions,
        Input { prepared, data, tasks }: Input,
        metrics: Option<MetricsLogger>,
        start_position: StartPosition,
    ) -> Result<Self> {
        let LoopOptions { depth, on_nonfinite, out, validation } = options;
        if depth == Some(0) {
            return Err(Error::usage("the pipeline depth must be positive"));
        }
        let replays = metrics.is_some();
        if replays {
            // A restore may have taken the job back. The first pull brings its progress.
            job.loops().known_progress().lock().set(JobProgress::default());
        }
        let overlap = (replays && depth.is_none()).then(Overlap::default);
        let open_max = depth.unwrap_or(1);
        let depth_max = depth.unwrap_or(STEPS_MAX);
        let (data, losses) = data.unzip();
        let context = Arc::new(Context {
            replayer: replays.then(Mutex::default),
            losses: Mutex::new(losses.unwrap_or_default()),
            trials: tasks.as_deref().map(Tasks::trials).unwrap_or_default(),
            ..Context::new(&job, metrics, on_nonfinite)
        });
        let log = (out.as_deref(), start_position.clock > 0);
        let validator = tasks.clone().map(|tasks| Validator::new(&job, validation, tasks, log));
        let validator = validator.transpose()?;
        let (ready_send, ready) = mpsc::channel(depth_max);
        // Capacity for the end of every open step, plus one lookup. Lookups block, so there is at
        // most one.
        let (commands, commands_receive) = mpsc::channel(depth_max + 1);
        let (caches, caches_receive) = mpsc::unbounded_channel();
        let (position_tx, position_rx) = watch::channel(Position::default());
        let (blocker_tx, blocker) = watch::channel(Blocker::default());
        let (depth, depth_rx) = watch::channel(open_max);
        let reporter =
            Reporter::new(job.session().traffic(), job.network().is_remote(), context.compresses);
        let replayer = context.replayer.as_ref();
        let pipeline = TrainPipeline {
            session: job.session().clone(),
            dense: context.dense.iter().map(|variable| variable.id).collect(),
            dense_once: !context.trains,
            takes_slots: context.trains && job.asynchrony().lock().takes_slots(),
            depth: depth_rx,
            own_pushes: replays.then(|| job.in_flight().clone()),
            keys_in_flight: replayer.map(|replayer| replayer.lock().keys_in_flight()),
            asynchrony: job.asynchrony().clone(),
            known_progress: context.known_progress.clone(),
            is_duplex: overlap.is_some() && job.network().is_remote(),
            compresses: context.compresses,
            prepared,
            ready: Some(ready_send),
            commands: commands_receive,
            caches: caches_receive,
            clock: start_position.clock,
            progress: Progress::new(start_position.clock, position_tx, tasks.clone()),
            blocker: blocker_tx,
        };
        let pipeline = job.cluster().runtime().spawn(pipeline.run());
        let tasks = tasks.map(|tasks| {
            let coordinators = job.cluster().coordinators().clone();
            let lease_loop = tasks.clone().run(coordinators, job.session().clone());
            let active = job.loops().register(&tasks);
            let lease_loop = async move {
                let ended = lease_loop.await;
                drop(active);
                ended
            };
            (tasks, job.cluster().runtime().spawn(lease_loop))
        });
        Ok(Self {
            job,
            data,
            ready,
            commands: Some(commands),
            caches,
            pipeline: Some(pipeline),
            position_rx,
            tasks,
            finished_by_us: false,
            rejected_keys: None,
            validator,
            blocker,
            context,
            open_max,
            overlap,
            depth,
            reporter,
            last_step: None,
            clock: start_position.clock,
            start_position,
            waited: Duration::ZERO,
            wakeup: Wakeup::Off,
        })
    }

    /// Waits for the next step. Returns [`Event::Validate`] for any change of the job's validation
    /// state, and for a [`Wakeup`].
    fn wait_for_event(&mut self) -> Result<Option<Event>> {
        if self.open() >= self.open_max {
            return Err(Error::usage(format!(
                "{} steps are open and the pipeline depth is {}; push or drop a step before \
                 requesting the next",
                self.open(),
                self.open_max
            )));
        }
        if self.commands.is_none() {
            // Finish the shutdown, which fails the first time if steps were still open.
            self.end()?;
            return Ok(None);
        }
        if self.open() > 0 && self.is_in_rounds() {
            return Err(open_step_error(Blocker::Round));
        }
        self.report_skipped();
        if self.context.trains {
            self.job.checkpointer().check_periodic()?;
        }
        if self
            .tasks
            .as_ref()
            .is_some_and(|(tasks, lease_loop)| !tasks.end_step_watch() || lease_loop.is_finished())
        {
            self.finish_tasks()?;
        }
        if let Some((tasks, _)) = &self.tasks {
            self.context.metrics.lock().set_job_samples(tasks.samples());
        }
        self.context.metrics.lock().write_due(self.job.session(), false)?;
        self.check_training_loss(false);
        self.observe_last_step();
        let open = self.open() > 0;
        let ready = &mut self.ready;
        let stop = self.job.cluster().stop();
        let blocker = &mut self.blocker;
        let wait_start = Instant::now();
        let validator = self.validator.as_ref();
        let mut change = None;
        let may_wake = self.wakeup != Wakeup::Off;
        let mut is_woken = false;
        let loaded = self.job.cluster().block_on(async {
            tokio::select! {
                biased;
                () = stop.cancelled() => Ok(None),
                loaded = ready.recv() => Ok(loaded),
                shared = validation::changed(&self.job, validator) => {
                    change = Some(shared);
                    Ok(None)
                }
                () = loops::wakeup::check_requested(self.job.session()), if may_wake => {
                    is_woken = true;
                    Ok(None)
                }
                // The next step depends on an open one, so waiting would deadlock.
                Ok(blocker) = blocker.wait_for(|blocker| *blocker != Blocker::None), if open => Err(open_step_error(*blocker)),
            }
        })??;
        if let Some((validator, shared)) = self.validator.as_mut().zip(change) {
            validator.assist(shared);
            self.waited += wait_start.elapsed();
            return Ok(Some(Event::Validate));
        }
        if is_woken {
            self.wakeup = Wakeup::Woken;
            self.waited += wait_start.elapsed();
            return Ok(Some(Event::Validate));
        }
        let ended = if loaded.is_none() { self.end() } else { Ok(()) };
        self.waited += wait_start.elapsed();
        ended?;
        let (Some(mut loaded), Some(commands)) = (loaded, self.commands.clone()) else {
            return self.check_unseen_data().map(|()| None);
        };
        if loaded.clock != self.clock {
            // The first pull showed that the job is further along.
            self.clock = loaded.clock;
            self.context.metrics.lock().set_start_clock(loaded.clock);
        }
        self.context.metrics.lock().acknowledged(&loaded.finished);
        self.job.warn_of_staleness();
        if let Some(overlap) = &mut self.overlap {
            for push in &loaded.finished {
                let own = push.replayed.unwrap_or(0.0) + push.unreplayed;
                overlap.observe_staleness(push.staleness - own);
            }
        }
        self.context.metrics.lock().start_step(self.job.session(), loaded.prepared.epoch)?;
        if self.context.trains {
            let now = self.context.observe_progress(&loaded);
            self.context.metrics.lock().warn_if_idle(self.job.session(), now);
        }
        self.context.metrics.lock().started(self.depth());
        let mut wait = wait_start.elapsed();
        let replayed = self.context.replay(&mut loaded);
        if replayed.is_none() {
            match self.pull_again(&mut loaded) {
                Err(Error::Stopped) => {
                    drop(commands);
                    return self.shut_down().map(|()| None);
                }
                pulled => pulled?,
            }
            wait = wait_start.elapsed();
        }
        let handed_out = self
            .tasks
            .iter()
            .try_for_each(|(tasks, _)| tasks.hand_out(loaded.number, &loaded.prepared));
        if let Err(error) = handed_out {
            drop(commands);
            return self.shut_down().and(Err(error));
        }
        self.clock += 1;
        self.tasks.iter().for_each(|(tasks, _)| tasks.watch_step());
        let reading = loaded.read_delay.min(wait);
        self.last_step = Some((
            wait_start + wait,
            Timing { reading, waiting: wait - reading, ..Timing::default() },
        ));
        let dense = replayed.unwrap_or_default();
        Ok(Some(Event::Step(Step::new(
            loaded,
            dense,
            &self.caches,
            commands,
            self.context.clone(),
        ))))
    }

    /// Replaces the values of a step once the pushes that could not be replayed are applied.
    fn pull_again(&mut self, loaded: &mut LoadedBatch) -> Result<()> {
        self.overlap.iter_mut().for_each(Overlap::pause);
        let session = self.job.session();
        self.job.cluster().block_on_interruptible(async {
            self.job.in_flight().wait_idle().await;
            let options = self.context.pull_options(loaded.traceparent.clone());
            let LoadedBatch { prepared, rows, dense, .. } = loaded;
            let pulled = pull_batch(session, prepared, rows, dense.as_mut(), options).await;
            with_session_error(session, pulled).await
        })?;
        Ok(())
    }

    /// Records the times of the step that the caller has finished, and revises the depth.
    fn observe_last_step(&mut self) {
        let traffic = self.job.session().traffic();
        let Some((since, mut step)) = self.last_step.take() else {
            // The caller may have validated.
            return self.reporter.skip(traffic);
        };
        let lookups = std::mem::take(&mut *self.context.lookup_time.lock());
        step.computing = since.elapsed();
        if let Some(overlap) = &mut self.overlap {
            let session = self.job.session();
            // Overlap would exceed a bound on the staleness.
            let has_clocks = session.state().view.consistency.has_clocks();
            // A wait for a slot looks like latency, but more steps would only join its queue.
            let is_queued = overlap.depth() == 1 && session.is_limited_by_ramp();
            overlap.observe(step, if has_clocks || is_queued { 1 } else { STEPS_MAX });
            let depth = overlap.depth();
            self.depth.send_if_modified(|current| std::mem::replace(current, depth) != depth);
        }
        step.computing = step.computing.saturating_sub(lookups);
        step.waiting += lookups;
        if let Some(recent) = self.reporter.add(step, traffic).filter(|_| self.context.trains) {
            self.job.session().set_network_bound(recent.is_network_bound());
            self.overlap.iter_mut().for_each(|overlap| overlap.observe_link(recent.is_link_full()));
        }
    }

    /// Returns the current pipeline depth.
    #[must_use]
    pub fn depth(&self) -> usize {
        if self.is_in_rounds() { 1 } else { *self.depth.borrow() }
    }

    /// Returns true if a device may begin a step before the last one's gradients have reached the
    /// host. A job's only worker would lose the result of a single process, so it needs a depth
    /// that the program has chosen.
    #[must_use]
    pub fn may_defer(&self) -> bool {
        self.depth() > 1 && (self.overlap.is_none() || !self.context.asynchrony.lock().is_alone())
    }

    /// Returns the time and the bytes of the steps so far.
    #[must_use]
    pub fn report(&self) -> LoopReport {
        self.reporter.total()
    }

    /// Returns the number of steps that are neither pushed nor dropped.
    fn open(&self) -> usize {
        self.context.open.load(Ordering::Relaxed)
    }

    /// Returns true if the next step must wait for the current step's round to end.
    fn is_in_rounds(&self) -> bool {
        let state = self.job.session().state();
        let configured = state.view.consistency.backup_workers().is_some();
        // After a mode change, the previous mode applies until all workers reach the clock of the
        // change.
        self.context.trains && (configured || *self.blocker.borrow() == Blocker::Round)
    }

    /// Returns the job's position in its data when this loop started.
    #[must_use]
    pub fn start_position(&self) -> &StartPosition {
        &self.start_position
    }

    /// Returns this loop's progress: the consecutive batches from its start whose pushes are
    /// acknowledged.
    #[must_use]
    pub fn position(&self) -> Position {
        *self.position_rx.borrow()
    }

    /// Returns a lower bound of the samples that all workers have trained, and the total at the end
    /// of training if the files have row counts and the loop cannot stop early.
    #[must_use]
    pub fn job_samples(&self) -> (u64, Option<u64>) {
        self.context.metrics.lock().job_samples()
    }

    /// Returns true if all tasks of the job are done and this worker completed the last one. Use it
    /// to pick one worker for final work, such as saving the model.
    #[must_use]
    pub fn finished_the_job(&self) -> bool {
        self.finished_by_us
    }

    /// Returns the total time that [`Steps::next`] has waited for batches and, at the end, for
    /// acknowledgments. A deeper pipeline or a faster cluster could save up to this much.
    #[must_use]
    pub fn waited(&self) -> Duration {
        self.waited
    }

    /// Returns the staleness of the steps whose pushes have been acknowledged.
    #[must_use]
    pub fn staleness(&self) -> Staleness {
        self.context.metrics.lock().staleness()
    }

    /// Ends the loop, even if data remains, and returns the final position. Waits until all pushes
    /// are acknowledged, and releases unfinished tasks to other workers.
    ///
    /// # Errors
    /// Fails if a step is still open or a push failed.
    pub fn finish(&mut self) -> Result<Position> {
        self.report_skipped();
        self.context.metrics.lock().report_idle();
        self.shut_down()?;
        Ok(self.position())
    }

    /// Reports dropped steps as skipped. Since the caller is continuing, it dropped them on
    /// purpose.
    fn report_skipped(&self) {
        let Some(commands) = &self.commands else { return };
        for clock in self.context.skipped.lock().drain(..) {
            // This cannot fill the channel; see `StepGuard::push`.
            _ = commands.try_send(Command::Skip(clock));
        }
    }

    /// Reports the completed tasks and releases the rest.
    fn finish_tasks(&mut self) -> Result<()> {
        let Some((tasks, lease_loop)) = self.tasks.take() else { return Ok(()) };
        tasks.close();
        let result = self.job.cluster().block_on(lease_loop)?;
        self.finished_by_us = tasks.finished_by() == self.job.session().id();
        self.context.metrics.lock().set_job_samples(tasks.samples());
        result.unwrap_or_else(|error| {
            Err(Error::usage(format!("the task lease loop failed: {error}")))
        })
    }

    /// Waits until all pushes are acknowledged, or at most [`STOP_GRACE`] after a stop signal.
    fn shut_down(&mut self) -> Result<()> {
        self.ready.close();
        self.commands = None;
        let Some(mut pipeline) = self.pipeline.take() else { return Ok(()) };
        self.check_training_loss(true);
        if self.context.trains {
            let samples = self.context.metrics.lock().total_samples();
            self.job.loops().set_progress(TrainProgress { clock: self.clock, samples });
        }
        let open = self.open();
        if open > 0 && !pipeline.is_finished() {
            // Keep the handle, so that this can be retried once the steps are pushed.
            self.pipeline = Some(pipeline);
            return Err(Error::usage(format!(
                "the loop has ended but {open} steps are open; push or drop each step before \
                 requesting the next"
            )));
        }
        let timeout = if self.job.stopping() { STOP_GRACE } else { Duration::MAX };
        let ended = self
            .job
            .cluster()
            .block_on(async { tokio::time::timeout(timeout, &mut pipeline).await })?;
        let ended = match ended {
            Ok(Ok(finished)) => finished.map(|finished| {
                self.context.metrics.lock().acknowledged(&finished);
            }),
            Ok(Err(error)) => Err(Error::usage(format!("the training pipeline failed: {error}"))),
            Err(_) => {
                pipeline.abort();
                Ok(())
            }
        };
        // Release the tasks even after an error, but report the original error first.
        let reported = self.finish_tasks();
        ended?;
        reported?;
        self.context.metrics.lock().write_due(self.job.session(), true)
    }
}

fn open_step_error(blocker: Blocker) -> Error {
    let reason = match blocker {
        Blocker::Epoch => "the epoch cannot end without it",
        Blocker::Round | Blocker::None => "the job trains in rounds",
    };
    Error::usage(format!("a step is open and {reason}; push or drop it before requesting the next"))
}

/// How long a loop waits for in-flight pushes after a stop signal.
const STOP_GRACE: Duration = Duration::from_secs(10);

impl Drop for Steps {
    /// If the loop was left early, waits for its pushes to be acknowledged before the job can be
    /// closed.
    fn drop(&mut self) {
        if !std::thread::panicking()
            && let Err(error) = self.shut_down()
        {
            tracing::warn!("error while shutting down a loop that was left early: {error}");
        }
        // If shutdown did not complete, release the unfinished tasks to other workers.
        if let Some((tasks, _)) = &self.tasks {
            tasks.close();
        }
    }
}
