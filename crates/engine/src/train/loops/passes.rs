//! Numbers the epochs of a program that runs several training loops in turn.

use std::collections::HashMap;
use std::time::Duration;

use downpour_client::{Error as ClientError, RejectionKind};
use downpour_core::cluster::attachment::AttachmentName;
use downpour_core::hash::salt;
use downpour_core::id::SessionId;
use downpour_core::protocol::task_queue::{Plan, RunKey, Visit, order_id};
use downpour_data::Files;
use downpour_features::Schema;
use downpour_model::properties::{INHERITED_RUNS, LOOP_RECORDS, TRAINING_DATA};
use downpour_model::training_data::InheritedRuns;
use downpour_proto::v1;
use serde::{Deserialize, Serialize};

use super::chief::{Place, Precedence, Transition};
use crate::job::Job;
use crate::records::{data_id, has_streamed};
use crate::spec::Paths;
use crate::tasks::has_steps;
use crate::train::{Steps, TrainBuilder, Validation};
use crate::{Error, Result};

const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The training loops that this process has run, each of which adds epochs to those before it.
///
/// Every worker runs the same sequence of loops, so all of them arrive at the same totals. A worker
/// that starts late or restarts skips the loops that the job has left behind.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Passes {
    #[serde(flatten)]
    last: Pass,
    /// The number of times that the program has switched to each plan.
    visits: HashMap<u64, u64>,
    /// A copy of the job's attachment, and its name.
    #[serde(skip)]
    inherited: (Option<AttachmentName>, InheritedRuns),
    /// The session in which the last loop started.
    #[serde(skip)]
    session: Option<SessionId>,
    /// The epochs that were done before the last complete loop.
    #[serde(skip)]
    earlier_epochs: u64,
    #[serde(skip)]
    precedence: Precedence,
    /// See [`Passes::await_chief`].
    #[serde(skip)]
    awaits_chief: bool,
    /// The samples in the job's task queue at the end of the last loop, if that was on a stream.
    #[serde(skip)]
    stream_samples: Option<u64>,
    /// The next loop, if the model has trained the data that its paths last stood for.
    #[serde(skip)]
    trained: Option<Pass>,
}

/// One training loop.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Pass {
    /// The [first key](RunKey::first) of its data and order.
    plan: u64,
    /// The number of times that the program has switched to that plan.
    visit: u64,
    /// The epochs that loops have completed since that switch.
    epochs_done: u64,
    /// The value of `epochs_done` once this loop completes.
    epochs: u64,
    /// Whether a loop has trained toward `epochs` and was then left.
    is_interrupted: bool,
    /// Whether the loop was skipped, because the source of the job's warm start has trained it.
    is_inherited: bool,
    /// Whether `epochs_done` is known not to exceed the job's count. A saved state may.
    #[serde(skip)]
    is_confirmed: bool,
}

/// Returns the [name](Visit::name) of a plan.
fn plan_name(paths: &[String], shuffle_seed: Option<u64>) -> u64 {
    salt(&format!("{} {shuffle_seed:?}", paths.join("\n")))
}

fn displaced_key(RunKey(run): RunKey) -> String {
    format!("displaced-{run:016x}")
}

/// Returns true if `path` has no data, as opposed to being unreachable.
fn is_gone(path: &str) -> bool {
    matches!(downpour_data::latest_versions(&[path]), Err(downpour_features::Error::NoData { .. }))
}

/// Returns the job's status, with the answer to `query`.
pub(crate) fn status_with(job: &Job, query: v1::RunQuery) -> Result<v1::JobStatus> {
    let name = job.connection().job_name();
    let cluster = job.connection().cluster();
    let status = cluster.coordinators().run_status(&name, query);
    Ok(cluster.block_on_interruptible(status)?.unwrap_or_default())
}

impl Pass {
    /// Identifies the plan and the visit among all workers.
    fn id(&self) -> RunKey {
        RunKey(self.plan).of_visit(self.visit)
    }

    /// Returns the job's status, which says what has become of this loop's run.
    fn status(&self, job: &Job) -> Result<v1::JobStatus> {
        status_with(job, v1::RunQuery { run: Some(self.id().0), ..Default::default() })
    }

    /// Like [`Pass::status`], but first waits for a checkpoint that another run would outpace.
    fn status_when_ready(&self, job: &Job) -> Result<v1::JobStatus> {
        let mut has_logged = false;
        loop {
            let status = self.status(job)?;
            let run = status.run.unwrap_or_default();
            if !run.awaits_checkpoint || run.is_left || run.is_current || job.stopping() {
                return Ok(status);
            }
            if !std::mem::replace(&mut has_logged, true) {
                tracing::info!("waiting for the job's checkpoint, which began many datasets ago");
            }
            std::thread::sleep(CHECKPOINT_POLL_INTERVAL);
        }
    }

    /// Goes on to the next visit while that of a [`Pass::status`] is [displaced](Passes::displace).
    fn pass_displaced(&mut self, job: &Job, mut status: v1::JobStatus) -> Result<v1::JobStatus> {
        let records = LOOP_RECORDS.get(&status.properties)?.unwrap_or_default();
        while is_left(&status) && records.contains_key(&displaced_key(self.id())) {
            self.visit += 1;
            self.epochs_done = 0;
            status = self.status_when_ready(job)?;
        }
        Ok(status)
    }

    fn complete(&mut self) {
        self.epochs_done = self.epochs;
        self.is_interrupted = false;
    }

    fn add_epochs(&mut self, epochs: u64, keeps_best: bool) -> Result<()> {
        self.is_interrupted &= !keeps_best;
        if keeps_best && epochs <= self.epochs_done {
            return Err(Error::usage(
                "epochs: the job has trained on this data and returned to its best model; to go \
                 on, pass another `seed`. With a loader, iterate over it once, with `epochs` set \
                 to the total",
            ));
        }
        self.epochs = if keeps_best { epochs } else { self.epochs_done + epochs };
        Ok(())
    }
}

/// Returns the job's epoch if it is in the run of a [`Pass::status`], and otherwise 0.
fn epoch_of(job: &v1::JobStatus) -> u64 {
    let is_current = job.run.is_some_and(|run| run.is_current);
    job.task_queue.as_ref().filter(|_| is_current).map_or(0, |queue| queue.epoch)
}

/// Returns true if the job has moved on from the run of a [`Pass::status`].
fn is_left(job: &v1::JobStatus) -> bool {
    job.run.is_some_and(|run| run.is_left)
}

impl Passes {
    /// Makes this process the job's chief, and sets whether the other workers let it begin each
    /// loop. They do so again after its next loop, and no longer once its session has ended.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn lead(&mut self, job: &Job, leads: bool) -> Result<()> {
        self.precedence.lead(job, leads)
    }

    /// Sets whether this worker lets the chief begin even a first or resumed loop, because the
    /// chief reports the metrics of the run.
    pub fn await_chief(&mut self, awaits: bool) {
        self.awaits_chief = awaits;
    }

    /// Goes on from the loops of a `saved` state.
    pub fn load(&mut self, saved: Passes) {
        *self = Passes { precedence: std::mem::take(&mut self.precedence), ..saved };
    }

    /// Skips a loop if the model has trained `paths` and is now in the middle of other data, or has
    /// gone on to a stream while they were deleted. Returns true if it did.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable, or if that would skip rewritten data.
    pub fn skip(
        &mut self,
        job: &Job,
        paths: &[String],
        schema: &Schema,
        shuffle_seed: Option<u64>,
    ) -> Result<bool> {
        let name = plan_name(paths, shuffle_seed);
        self.trained = None;
        // A restart asks this for each dataset of a long history, so one request should do.
        let guess = self.inherited.1.plan(name);
        let query =
            v1::RunQuery { run: guess.map(|plan| plan.0), name: Some(name), cursors: false };
        let status = status_with(job, query)?;
        let inherited = self.inherited(job, &status)?;
        // Between two runs, the paths may have new files, which the next one must train. So must a
        // daily program whose previous run has failed in a stream.
        let stream_ends =
            TRAINING_DATA.get(&status.properties)?.is_some_and(|data| data.stream_ends);
        let is_busy = status.task_queue.as_ref().map_or(inherited.is_on_stream, |queue| {
            let is_on_stream = queue.stream.is_some();
            let has_begun =
                if is_on_stream { !stream_ends || queue.leased > 0 } else { queue.tasks_done > 0 };
            !queue.is_finished() && has_begun
        });
        let is_on_files = status.task_queue.as_ref().is_some_and(|queue| queue.stream.is_none());
        let own = status.run.and_then(|run| run.plan).map(RunKey);
        let Some(plan) = own.or_else(|| inherited.plan(name)) else { return Ok(false) };
        let mut next = self.next(plan, None);
        let status = if own.or(guess) == Some(next.id()) { status } else { next.status(job)? };
        let status = next.pass_displaced(job, status)?;
        next.is_inherited = self.is_inherited(&next, job, &status)?;
        self.trained = (next.is_inherited || is_left(&status)).then_some(next);
        // Other data would take the place of a run that is within its first tasks, and end it.
        let is_busy = match status.task_queue.as_ref().filter(|queue| !queue.is_finished()) {
            Some(queue) if is_on_files && !is_busy && self.trained.is_some() => {
                has_steps(job.connection(), queue.run)?
            }
            _ => is_busy,
        };
        let skips = |_: &Pass| is_busy || (!is_on_files && paths.iter().all(|path| is_gone(path)));
        let Some(next) = self.trained.filter(skips) else { return Ok(false) };
        let paths = Paths::new(paths);
        // The job needs nothing more of this data, so it may be gone or out of reach.
        let opened = is_busy.then(|| job.data_record().open_paths(&paths, schema).ok()).flatten();
        if let Some(data) = opened.and_then(|()| data_id(&paths.opened()?).ok()) {
            let found = self.next(RunKey::first(&order_id(&data, shuffle_seed)), None);
            if found.plan == next.plan {
                job.data_record().require_trained_contents(&paths, plan)?;
            } else if found.status(job)?.run.is_some_and(|run| run.is_left || run.is_current) {
                // The program itself writes each of its datasets to these paths.
                self.trained = None;
                return Ok(false);
            } else {
                job.data_record().require_unreplaced(&paths, plan, !is_on_files)?;
            }
        }
        self.record(next);
        Ok(true)
    }

    /// Skips the loop that [`Passes::skip`] has just been asked about, if the opened `paths` still
    /// have the data that the model has trained. Returns true if it did.
    ///
    /// # Errors
    /// Fails if the files cannot be read, or differ from the trained ones only between their ends.
    pub fn skip_unchanged(
        &mut self,
        job: &Job,
        paths: &Paths,
        shuffle_seed: Option<u64>,
    ) -> Result<bool> {
        let Some((next, files)) = self.trained.take().zip(paths.opened()) else { return Ok(false) };
        let is_unchanged = RunKey::first(&order_id(&data_id(&files)?, shuffle_seed)).0 == next.plan;
        if is_unchanged {
            job.data_record().require_trained_contents(paths, RunKey(next.plan))?;
            self.record(next);
        }
        Ok(is_unchanged)
    }

    /// Starts a loop that adds its epochs to those before it. Returns `None` if the job has moved
    /// on from its data.
    ///
    /// `first_epoch` replaces the number of epochs that earlier loops have trained on this data.
    /// A job that has done fewer goes on from where it is.
    ///
    /// # Errors
    /// Fails as [`TrainBuilder::start`] does, or if a loop that keeps the best model is repeated.
    pub fn start(
        &mut self,
        mut builder: TrainBuilder,
        first_epoch: Option<u64>,
    ) -> Result<Option<Steps>> {
        let epochs = builder.read_options.epochs;
        let keeps_best = builder.options.validation.as_ref().is_some_and(Validation::keeps_best);
        // A loop that fails to start must not count, because the other workers may not run it.
        let mut next = self.next(RunKey::first(&builder.plan_id()?), first_epoch);
        let seed = builder.read_options.shuffle_seed();
        let name = builder.source.paths().map(|paths| plan_name(paths.texts(), seed));
        let job = builder.job.clone();
        let status = next.status_when_ready(&job)?;
        let status = next.pass_displaced(&job, status)?;
        if !std::mem::replace(&mut next.is_confirmed, true) {
            next.epochs_done = next.epochs_done.min(epoch_of(&status));
        }
        next.add_epochs(epochs, keeps_best)?;
        let stream = builder.stream();
        next.is_inherited = stream.is_none() && self.is_inherited(&next, &job, &status)?;
        // The coordinators would refuse a run of this job too, but only after the data's check.
        if stream.is_none() && (next.is_inherited || is_left(&status)) {
            if let Some(paths) = builder.source.paths() {
                job.data_record().require_trained_contents(&paths, RunKey(next.plan))?;
            }
            self.record(next);
            return Ok(None);
        }
        // The chief in turn waits for the batches that this worker holds.
        let is_held =
            status.task_queue.as_ref().is_some_and(|queue| !queue.unpushed_sessions.is_empty());
        if is_held && !self.precedence.is_chief() {
            builder.await_previous_data()?;
        }
        let follows_chief = self.let_chief_begin(&next, stream.is_some(), &job, &status)?;
        let keeps_end = follows_chief && stream.as_ref().is_some_and(|own| !own.options.follow);
        builder.visit = Some(Visit { number: next.visit, name, keeps_end });
        // Each loop on a stream goes on where the last one ended.
        if stream.is_none() {
            builder.read_options.epochs = next.epochs;
        }
        let is_new = status.run.is_none_or(|run| !run.is_current);
        if is_new && self.inherited.1.ends_with(next.id()) {
            tracing::warn!(
                "the source of the job's warm start has already trained on this data, which is \
                 now trained again; to train each row once, begin with the data after it"
            );
        }
        if is_new {
            self.displace(&job, &status)?;
        }
        let steps = match builder.start().map(Some) {
            Err(Error::Cluster(ClientError::Rejected {
                code: RejectionKind::Conflict, ..
            })) if is_left(&next.status(&job)?) => None,
            started => started?,
        };
        self.record(next);
        self.session = Some(job.session().id());
        if steps.is_some() {
            let place = self.place_of(&next);
            self.precedence.announce(&job, place)?;
        }
        Ok(steps)
    }

    /// Notes that the job is about to leave a run without a finished task, which this program has
    /// yet to reach. That happens if a worker fails early in a run, and restarts on earlier data
    /// that has changed. The run must not count as trained when the program comes to it.
    fn displace(&self, job: &Job, status: &v1::JobStatus) -> Result<()> {
        let queue = status.task_queue.as_ref().filter(|own| !own.is_finished());
        let plan = queue.filter(|own| own.tasks_done == 0).and_then(|own| own.plan.clone());
        let Some(plan) = plan.and_then(|plan| Plan::try_from(plan).ok()) else { return Ok(()) };
        if plan.is_stream() {
            return Ok(());
        }
        let RunKey(plan) = plan.run_key(1);
        let mut ahead = Pass { plan, ..Pass::default() };
        ahead.visit = self.visits.get(&plan).copied().unwrap_or(0);
        loop {
            ahead.visit += 1;
            match ahead.status(job)?.run.unwrap_or_default() {
                run if run.is_current => {
                    return job.set_loop_record(&displaced_key(ahead.id()), Some(""));
                }
                run if run.is_left => {}
                _ => return Ok(()),
            }
        }
    }

    /// Returns the place of `pass`, which is the last loop or the next one.
    fn place_of(&self, pass: &Pass) -> Place {
        let switches = self.visits.values().sum::<u64>() + u64::from(pass.plan != self.last.plan);
        Place { switches, epochs: pass.epochs, run: pass.id().0 }
    }

    /// Waits for the chief if `next` would give the job new work. Returns true if this worker
    /// follows the chief into that loop.
    fn let_chief_begin(
        &mut self,
        next: &Pass,
        is_stream: bool,
        job: &Job,
        status: &v1::JobStatus,
    ) -> Result<bool> {
        // Only workers that were launched together are known to share their first loop.
        let is_launched = job.session().round_options().membership.is_some() || self.awaits_chief;
        if self.precedence.is_chief() || job.stopping() || (self.visits.is_empty() && !is_launched)
        {
            return Ok(false);
        }
        let is_current = status.run.is_some_and(|run| run.is_current);
        let adds_work = match &status.task_queue {
            // An untrained model is not worth waiting for.
            None => job.warm_starter().is_warm_started()?,
            Some(queue) if is_current && !is_stream => {
                let is_stopped = queue.validation.as_ref().is_some_and(|state| state.stopped);
                let has_fewer = queue.plan.as_ref().is_some_and(|plan| plan.epochs < next.epochs);
                queue.is_finished() && has_fewer && !is_stopped
            }
            Some(queue) => queue.is_finished(),
        };
        let has_work = status.task_queue.as_ref().is_none_or(|queue| !queue.is_finished());
        let transition = Transition {
            last: self.place_of(&self.last),
            next: self.place_of(next),
            queue: status.task_queue.as_ref(),
            adds_work: adds_work || (self.awaits_chief && has_work),
            // After a start or a restore, the chief may still be joining the job.
            expects_chief: self.session.map_or(is_launched, |last| last != job.session().id()),
        };
        self.precedence.wait_for_chief(job, &transition)
    }

    /// Returns true if other workers have gone on from this program's last loop.
    pub(crate) fn is_overtaken(&self, job: &Job) -> Result<bool> {
        if self.visits.is_empty() {
            return Ok(false);
        }
        let status = self.last.status(job)?;
        Ok(is_left(&status) || self.has_read_on(&status))
    }

    /// Returns true if the job has read on in the stream of a [`Pass::status`] of the last loop.
    fn has_read_on(&self, status: &v1::JobStatus) -> bool {
        let is_current = status.run.is_some_and(|run| run.is_current);
        let samples = status.task_queue.as_ref().map_or(0, |queue| queue.samples);
        is_current && self.stream_samples.is_some_and(|known| samples > known)
    }

    /// Returns true if the job has begun any of `files` in a stream, and this program has not
    /// turned to that stream, or has not come as far in it.
    pub(crate) fn is_behind_in_stream(
        &self,
        job: &Job,
        files: &Files,
        schema: &Schema,
    ) -> Result<bool> {
        let streams = job.data_record().streams_with(files)?;
        if streams.is_empty() {
            return Ok(false);
        }
        let query = v1::RunQuery { run: Some(self.last.id().0), name: None, cursors: true };
        let status = status_with(job, query)?;
        for stream in streams {
            let RunKey(plan) = RunKey::first(&stream.id);
            let is_behind = !self.visits.contains_key(&plan)
                || (plan == self.last.plan && self.has_read_on(&status));
            if let Some(cursor) = status.cursors.get(&stream.id).filter(|_| is_behind)
                && !cursor.is_empty()
                && has_streamed(&stream, cursor, files, schema)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns true if the job has begun one of `plans`, and this program has turned to none.
    pub(crate) fn is_behind(&self, job: &Job, plans: &[RunKey]) -> Result<bool> {
        if plans.iter().any(|plan| self.visits.contains_key(&plan.0)) {
            return Ok(false);
        }
        for plan in plans {
            let status =
                status_with(job, v1::RunQuery { run: Some(plan.0), ..Default::default() })?;
            if status.run.is_some_and(|run| run.is_current || run.is_left) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Records that the last loop has reached its end. Otherwise the next one continues its epochs.
    pub fn complete(&mut self, steps: &Steps) {
        self.earlier_epochs = self.last.epochs_done;
        self.last.complete();
        self.stream_samples = steps.start_position().is_stream.then(|| steps.job_samples().0);
    }

    /// Undoes [`Passes::complete`], because the last step of the loop has failed after all.
    pub fn undo_complete(&mut self) {
        self.last.epochs_done = self.earlier_epochs;
    }

    /// Records that the last loop was left right after the last batch of the job.
    pub fn interrupt(&mut self) {
        self.last.is_interrupted = true;
    }

    /// Returns true if the last loop continues one that was left. If it finds nothing to train, the
    /// program had stopped just at the end of the data, and expects further epochs.
    #[must_use]
    pub fn is_continuation(&self) -> bool {
        self.last.is_interrupted
    }

    /// Records that the job has returned to a checkpoint, from which the next loop goes on.
    ///
    /// # Errors
    /// Fails if the coordinators are unreachable.
    pub fn rewind(&mut self, job: &Job) -> Result<()> {
        self.last.epochs_done = epoch_of(&self.last.status(job)?);
        self.last.is_interrupted = false;
        self.stream_samples = None;
        Ok(())
    }

    /// Returns the runs before the job's warm start. They are read only once.
    fn inherited(&mut self, job: &Job, status: &v1::JobStatus) -> Result<&InheritedRuns> {
        let name = INHERITED_RUNS.name(&status.properties);
        if name != self.inherited.0 {
            let runs = job.connection().properties().get_attached(&INHERITED_RUNS)?;
            self.inherited = (name, runs.unwrap_or_default());
        }
        Ok(&self.inherited.1)
    }

    /// Returns true if the job leaves `next` to the source of its warm start.
    fn is_inherited(&mut self, next: &Pass, job: &Job, status: &v1::JobStatus) -> Result<bool> {
        let in_history = self.last.is_inherited;
        let is_current = status.run.is_some_and(|run| run.is_current);
        Ok(!is_current && self.inherited(job, status)?.skips(next.id(), in_history))
    }

    fn next(&self, RunKey(plan): RunKey, first_epoch: Option<u64>) -> Pass {
        let mut next = self.last;
        next.is_interrupted &= plan == next.plan && first_epoch.is_none();
        if plan != next.plan {
            next.plan = plan;
            next.visit = self.visits.get(&plan).map_or(1, |visits| visits + 1);
            next.epochs_done = 0;
        }
        if let Some(epoch) = first_epoch {
            next.epochs_done = epoch;
            next.is_confirmed = false;
        }
        next
    }

    fn record(&mut self, pass: Pass) {
        self.visits.insert(pass.plan, pass.visit);
        self.last = pass;
        self.trained = None;
        self.stream_samples = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn started(passes: &Passes, plan: &str, epochs: u64, keeps_best: bool) -> Result<Passes> {
        let mut next = passes.next(RunKey::first(plan), None);
        next.add_epochs(epochs, keeps_best)?;
        let mut passes = passes.clone();
        passes.record(next);
        Ok(passes)
    }

    fn completed(passes: &Passes, plan: &str, epochs: u64) -> Passes {
        let mut next = started(passes, plan, epochs, false).unwrap();
        next.last.complete();
        next
    }

    #[test]
    fn only_completed_loops_add_to_the_epochs() {
        let passes = completed(&Passes::default(), "a", 2);
        let left_early = started(&passes, "a", 1, false).unwrap();
        assert_eq!(left_early.last.epochs, 3);
        assert_eq!(started(&left_early, "a", 1, false).unwrap().last.epochs, 3);
        assert_eq!(left_early.last.id(), passes.last.id());
    }

    #[test]
    fn a_return_to_earlier_data_is_a_new_visit() {
        let first = completed(&Passes::default(), "a", 2);
        let second = completed(&completed(&first, "b", 1), "a", 1);
        assert_eq!(second.last.epochs, 1);
        assert_ne!(second.last.id(), first.last.id());
    }

    #[test]
    fn a_place_is_the_same_before_and_after_its_loop() {
        let mut passes = Passes::default();
        for (plan, expected) in [("a", (1, 1)), ("a", (1, 2)), ("b", (2, 1)), ("a", (3, 1))] {
            let after = completed(&passes, plan, 1);
            let place = passes.place_of(&after.last);
            assert_eq!((place.switches, place.epochs), expected);
            assert_eq!(place, after.place_of(&after.last));
            passes = after;
        }
    }

    #[test]
    fn a_loop_that_keeps_the_best_model_takes_a_total() {
        let passes = completed(&Passes::default(), "a", 2);
        assert!(started(&passes, "a", 2, true).is_err());
        assert_eq!(started(&passes, "a", 3, true).unwrap().last.epochs, 3);
    }
}
