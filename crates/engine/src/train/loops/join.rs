//! Joins a loop to the job's task queue.

use std::collections::BTreeSet;
use std::sync::Arc;

use downpour_core::id::ShardId;
use downpour_core::protocol::marks::TaskStep;
use downpour_core::protocol::progress::JobProgress;
use downpour_core::protocol::task_queue::{Plan, RunKey, order_id};
use downpour_core::setting::Setting;
use downpour_data::DataCheck;
use downpour_data::stream::Start;
use downpour_proto::v1;

use crate::records::data_id;
use crate::spec::{Layout, StreamSource};
use crate::tasks::{StartPosition, TaskSource, Tasks, ValidationPlan};
use crate::train::{TrainBuilder, Validation};
use crate::{Error, Result};

/// Why a job is saved once a loop has joined its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FirstSave {
    /// After a restore to a checkpoint without the cursor, the stream's end would be a later one.
    Cursor,
    /// A trained model gets a limit. Its first window may fail, and the operator then needs this
    /// model to return to. The limit applies after the save, and so approves it.
    Approved,
}

impl TrainBuilder {
    /// Returns the stream that the loop reads, if its data is one.
    pub(crate) fn stream(&self) -> Option<Arc<StreamSource>> {
        self.source.paths()?.stream
    }

    /// Adapts the options to a stream, and refuses those that need data with an end.
    pub(crate) fn prepare_stream(&mut self) -> Result<Option<FirstSave>> {
        let Some(stream) = self.stream() else { return Ok(None) };
        self.job.optimizers().require_schedules_in_steps("a stream")?;
        let problem = if self.read_options.epochs != 1 {
            "each record of a stream is trained once; leave the number of epochs at 1"
        } else if self.options.validation.as_ref().is_some_and(Validation::keeps_best) {
            "a stream cannot stop early or return to its best model; set a quality limit instead"
        } else if self.checks.max_malformed > 0.0 {
            &format!(
                "a stream has its own limit of malformed records; use {}",
                Setting::MaxMalformed
            )
        } else {
            return self.begin_stream(&stream);
        };
        Err(Error::usage(format!("{}: {problem}", stream.path)))
    }

    /// Warns of a start that the user may not expect, and decides whether the job must be saved.
    fn begin_stream(&self, stream: &StreamSource) -> Result<Option<FirstSave>> {
        let (Ok((layout, _)), false) = (&self.opened, self.job.stopping()) else {
            return Ok(None);
        };
        let opened = stream.open(&layout.schema)?;
        let status = self.job.status()?;
        let queue = status.task_queue.unwrap_or_default();
        // A seek has dropped the tasks that were cut before it.
        let is_behind =
            |view: &v1::StreamView| view.lag_records > 0 && view.skip_until_ms.is_none();
        let has_untrained = !queue.is_finished() && queue.stream.as_deref().is_some_and(is_behind);
        let is_gated = queue.stream.is_some_and(|view| view.approved.or(view.breach).is_some());
        let is_current = queue.plan.is_some_and(|plan| plan.data == opened.id());
        if is_current && has_untrained {
            self.require_same_lists(stream, layout)?;
        }
        let restore = status.view.and_then(|view| view.restore);
        if let Some(restore) = restore.filter(|_| opened.latest.is_some() && !is_current) {
            tracing::warn!(
                "the job was restored from checkpoint {}; if that has never read {}, training \
                 starts at its present end. To include earlier records, give {} a time",
                restore.checkpoint,
                stream.path,
                Setting::StreamStart
            );
        }
        // A warm start does not count, because it may leave a part of the model random.
        let is_trained = queue.clock.max(self.job.loops().progress().clock) > 0;
        if stream.options.has_limit() && !is_gated && is_trained {
            return Ok(Some(FirstSave::Approved));
        }
        // The worker that set the cursor may have died before it saved, or had no location.
        Ok(opened.latest.is_some().then_some(FirstSave::Cursor))
    }

    /// Checks the lists of a stream that the job has returned to. The queue shows the unfinished
    /// tasks of such a stream only once a loop has joined it.
    pub(crate) fn check_returned_lists(&self, layout: &Layout) -> Result<()> {
        let Some(stream) = self.stream().filter(|_| !self.job.stopping()) else { return Ok(()) };
        let view = self.job.status()?.task_queue.and_then(|queue| queue.stream);
        if view.is_some_and(|view| view.lag_records > view.backlog) {
            self.require_same_lists(&stream, layout)?;
        }
        Ok(())
    }

    /// Fails if the job's tasks were cut for other lists. The ends of a task and the order of its
    /// records depend on them, so some records would be trained twice and others never.
    fn require_same_lists(&self, stream: &StreamSource, layout: &Layout) -> Result<()> {
        // This is read after the queue, because a worker records its lists before it cuts a task.
        let id = stream.open(&layout.schema)?.id();
        if !self.job.data_record().has_other_lists(&id, &layout.schema)? {
            return Ok(());
        }
        Err(Error::usage(format!(
            "{}: the schema's `group`, or the `where` of its lists, has changed while the job has \
             untrained records; first train them with the previous schema and without following \
             the stream, drop them with `psctl stream seek`, or use {} to start over",
            stream.path,
            Setting::Fresh
        )))
    }

    /// Stores what the job must know of the run before its first step. A warm start is finished.
    pub(crate) fn settle_run(
        &self,
        tasks: &Tasks,
        layout: &Layout,
        first_save: Option<FirstSave>,
    ) -> Result<()> {
        let Some(stream) = self.stream() else { return Ok(()) };
        let opened = stream.open(&layout.schema)?;
        let record = self.job.data_record();
        let mut start = None;
        let is_warm_started = self.job.warm_starter().is_warm_started()?;
        if is_warm_started {
            let all = record.inherited_positions()?;
            let queue = self.job.status()?.task_queue.unwrap_or_default();
            if all.is_none() && queue.clock == 0 && stream.options.source.start == Start::Earliest {
                tracing::warn!(
                    "only a warm start from a checkpoint copies a position, so all of {} is \
                     trained; use {} to leave out the records that the model has seen",
                    stream.path,
                    Setting::StreamStart
                );
            }
            let inherited = all.into_iter().flatten().find(|position| position.data == opened.id());
            let takes_tasks = queue.stream.is_none_or(|view| view.revision == 0)
                && inherited.as_ref().is_some_and(|position| !position.tasks.is_empty());
            if takes_tasks && record.has_other_lists(&opened.id(), &layout.schema)? {
                return Err(Error::usage(format!(
                    "{}: the source of the warm start was in the middle of this stream with another \
                     `group`, or another `where` of its lists, so records would be lost or \
                     repeated; first train the source to the end without following the stream, or \
                     warm-start from its export, which has no position",
                    stream.path
                )));
            }
            start = inherited.or_else(|| opened.latest.clone().map(Into::into));
        }
        // A worker that joins later must not find the inherited tasks beside the source's lists.
        record.record_lists(&opened.id(), &layout.schema)?;
        record.record_stream(&stream, &opened)?;
        record.record_following(stream.options.follow)?;
        if is_warm_started {
            tasks.settle(self.job.connection(), None, start)?;
        }
        let Some(reason) = first_save else { return Ok(()) };
        let approves = reason == FirstSave::Approved;
        self.job.checkpointer().save_run(approves)?;
        if approves {
            tasks.settle(self.job.connection(), Some(stream.options.limits()), None)?;
        }
        Ok(())
    }

    /// Keeps the shards from forgetting how far they have applied the unfinished tasks of other
    /// streams. The job may return to those after any number of runs.
    pub(crate) fn renew_marks(&self, tasks: &Tasks) -> Result<()> {
        let queue = self.job.status()?.task_queue.unwrap_or_default();
        let inherited = self.job.data_record().inherited_positions()?.unwrap_or_default();
        let others = inherited.iter().filter(|position| position.data != tasks.plan().data);
        let origins = others.flat_map(|position| &position.tasks).filter_map(|task| task.origin);
        let runs =
            BTreeSet::from_iter(origins.map(|origin| origin.run).chain(queue.unfinished_runs));
        let session = self.job.session();
        for run in runs {
            let shards = Vec::from_iter((0..session.state().view.spec.shards).map(ShardId));
            let renewal = Box::pin(session.mark(TaskStep::renewal(run), &shards));
            self.job.cluster().block_on_interruptible(renewal)?;
        }
        Ok(())
    }

    /// Opens the files and the Delta versions of the job's current run. Returns true if that
    /// changed the dataset.
    pub(crate) fn pin_data(&mut self) -> Result<bool> {
        let (Ok((layout, dataset)), Some(paths)) = (&mut self.opened, self.source.paths()) else {
            return Ok(false);
        };
        // After a stop signal, the loop has no steps.
        if self.job.stopping()
            || paths.stream.is_some()
            || !self.job.data_record().pin_to_run(&paths)?
        {
            return Ok(false);
        }
        *dataset = Arc::new(paths.files(&layout.schema)?);
        Ok(true)
    }

    /// Estimates the total number of samples at the end of training, if the files have row counts
    /// and the loop cannot stop early. This covers all workers.
    pub(crate) fn planned_samples(
        &self,
        data: &DataCheck,
        start_position: &StartPosition,
    ) -> Result<Option<u64>> {
        let rows: Option<u64> = data.dataset().splits()?.iter().map(|split| split.rows).sum();
        Ok(rows.filter(|_| !start_position.is_stream && !self.may_stop_early()).map(|rows| {
            let rows = (rows as f64 * data.selected_share()) as u64;
            rows.saturating_mul(self.read_options.epochs.max(start_position.epoch))
        }))
    }

    /// Lets the other workers finish the job's previous data, if this loop has other data.
    pub(crate) fn await_previous_data(&self) -> Result<()> {
        let own = RunKey::first(&self.plan_id()?);
        match self.opened.is_ok() && !self.job.stopping() {
            true => self.job.loops().await_held_batches(|plan| plan.run_key(1) != own),
            false => Ok(()),
        }
    }

    /// Fails if the job's position in the files was reached with other contents of them.
    pub(crate) fn check_contents(&self) -> Result<()> {
        let Some(paths) = self.source.paths().filter(|_| !self.job.stopping()) else {
            return Ok(());
        };
        let own = RunKey::first(&self.plan_id()?);
        let starts_anew = || {
            let queue = self.job.status()?.task_queue.unwrap_or_default();
            let plan = queue.plan.clone().and_then(|plan| Plan::try_from(plan).ok());
            let is_untouched = queue.samples == 0 && queue.leased == 0;
            let adds_epochs = queue.is_finished() && self.read_options.epochs > queue.epoch;
            Ok(plan.is_none_or(|plan| plan.run_key(1) != own) || is_untouched || adds_epochs)
        };
        self.job.data_record().record_contents(&paths, own, starts_anew)
    }

    /// For a program's only loop: refuses data that the job has finished with other optimizers,
    /// because the old model would pass for one of the new settings. Call it after
    /// [`TrainBuilder::options`].
    ///
    /// # Errors
    /// Fails in that case, or if the coordinators are unreachable. The job is then unchanged.
    pub fn require_trained_settings(self) -> Result<Self> {
        let change = self.job.optimizers().changed_definition();
        let Some(change) = change.filter(|_| self.stream().is_none() && !self.job.stopping())
        else {
            return Ok(self);
        };
        let own = RunKey::first(&self.plan_id()?);
        let queue = self.job.status()?.task_queue.unwrap_or_default();
        let plan = queue.plan.and_then(|plan| Plan::try_from(plan).ok());
        let is_stopped = queue.validation.is_some_and(|validation| validation.stopped);
        let is_done = is_stopped || queue.epoch >= self.read_options.epochs;
        if !is_done || plan.is_none_or(|plan| plan.run_key(1) != own) {
            return Ok(self);
        }
        Err(Error::usage(format!(
            "job {:?} has already finished this data, so nothing would be trained with the new \
             settings: {change}. To start over with them, use {}; to train further, ask for more \
             epochs or use other data; to keep the model, use the earlier settings",
            self.job.connection().job_name(),
            Setting::Fresh
        )))
    }

    /// Joins the job's task queue.
    pub(crate) fn join(
        &self,
        validation: Option<ValidationPlan>,
        first_save: Option<FirstSave>,
    ) -> Result<(Arc<Tasks>, StartPosition)> {
        let Ok((layout, dataset)) = &self.opened else {
            return Err(Error::usage("a loop cannot join its job before its data is open"));
        };
        let cluster = self.job.cluster();
        let optimizers = self.job.optimizers();
        let stream = self.stream();
        let source = match &stream {
            Some(stream) => TaskSource::Stream {
                opened: stream.open(&layout.schema)?,
                options: &stream.options,
                defers_limits: first_save == Some(FirstSave::Approved),
                defers_start: self.job.warm_starter().is_warm_started()?,
            },
            None => TaskSource::Dataset(dataset.as_ref()),
        };
        let progress = match optimizers.has_schedules() && !self.job.stopping() {
            true => self.job.loops().job_progress()?,
            false => JobProgress::default(),
        };
        let joined = Tasks::join(
            self.job.loops(),
            &self.read_options,
            source,
            self.visit,
            validation,
            |status, plan| {
                let view = self.job.session().state().view.clone();
                optimizers.check_join(view, status, plan, progress, self.restart_schedule)
            },
        );
        cluster.block_on(joined)?
    }

    /// Identifies the data and its order. A loop continues the job's epochs if it has the ID of the
    /// previous loop, and otherwise starts at epoch 0. The ID is empty if the data cannot be
    /// opened.
    pub(crate) fn plan_id(&self) -> Result<String> {
        let Ok((layout, dataset)) = &self.opened else { return Ok(String::new()) };
        if let Some(stream) = self.stream() {
            return Ok(stream.open(&layout.schema)?.id());
        }
        Ok(order_id(&data_id(dataset.as_ref())?, self.read_options.shuffle_seed()))
    }
}
