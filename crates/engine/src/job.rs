//! [`Job`], a thin face over the parts that own a job's state in this process.

mod hold;
mod ids;
mod import;
mod program;
mod progress;
mod rows;

use std::sync::Arc;
use std::time::Duration;

use downpour_client::{Clock, Error as ClientError, PullOptions, Session};
use downpour_core::id::VariableId;
use downpour_core::model::optimizer::OptimizerSpec;
use downpour_core::protocol::roster::Presence;
use downpour_data::DataCheck;
use downpour_proto::v1;
use parking_lot::Mutex;
use serde::Serialize;

use crate::asynchrony::{Asynchrony, warn_of_staleness};
use crate::batch::{Gather, Rows};
use crate::connection::{Cluster, Connection, InFlight, Network};
use crate::events::{Events, LoopSettings, LoopStart, MetricEvent, Outcome};
use crate::lifecycle::{
    BestModel, CheckpointId, Checkpointer, JobBuilder, Joined, TemporaryJob, WarmStarter,
};
use crate::records::{DataRecord, ModelRecord};
use crate::spec::{Table, TableHandle};
use crate::tasks::{Failure, Loops, Stop, Tasks, TrainProgress};
use crate::variables::{Optimizers, Variables};
use crate::warnings::Warnings;
use crate::{Error, Result};
pub use hold::ModelHold;
pub use ids::{Integers, KeyRule};
pub use import::{Import, ImportOptions};
pub use rows::{ProfiledKeys, RowInfo};

/// Time allowed for the last pushes after a stop signal. Keeps the whole shutdown within the
/// Kubernetes grace period.
const STOP_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that [`Job::finish`] waits for the in-flight work of loops that still exist. A synchronous
/// round may be waiting for other workers.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The same after a stop signal. A loop that takes longer does not hand over its position.
const STOP_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Time allowed for telling synchronous rounds that this worker is done.
const DONE_TIMEOUT: Duration = Duration::from_secs(3);

/// A handle to a job that this process has joined. It is cheap to clone, and all clones share one
/// session.
///
/// Its own methods define and read variables, start loops and leave the job. The rest belongs to
/// its parts, such as [`Job::optimizers`], [`Job::model_record`] and [`Job::checkpointer`].
#[derive(Clone)]
pub struct Job {
    inner: Arc<Inner>,
}

struct Inner {
    connection: Connection,
    network: Network,
    variables: Variables,
    model_record: ModelRecord,
    data_record: DataRecord,
    checkpointer: Checkpointer,
    warm_starter: WarmStarter,
    /// Set if the job exists only to evaluate a checkpoint.
    temporary: Option<TemporaryJob>,
    loops: Loops,
    asynchrony: Arc<Mutex<Asynchrony>>,
    warnings: Warnings,
    events: Events,
}

impl Drop for Inner {
    /// Closes the session if [`Job::finish`] was not called, usually after an error, so that its
    /// tasks can be reassigned immediately.
    fn drop(&mut self) {
        if !self.connection.stopping() {
            self.events.mark_failed();
        }
        if self.connection.session().ended().is_none() {
            self.events.emit(&MetricEvent::Leaving { is_hurried: true });
            self.connection.abandon();
        }
        self.events.end();
    }
}

impl JobBuilder {
    /// Creates or joins the job.
    ///
    /// # Errors
    /// Fails if an option that was set conflicts with the existing job, if the cluster cannot write
    /// to the checkpoint location, if a restore fails, or if the cluster is unreachable.
    pub fn open(self) -> Result<Job> {
        self.join().map(Job::new)
    }

    /// Loads a checkpoint of this job into a temporary job and joins that as an evaluator. The job
    /// itself is not touched and need not exist. The temporary job has one replica, and is deleted
    /// when the last handle to it is dropped, or by the coordinators if this process is killed.
    ///
    /// `location` is a checkpoint location (a directory or `s3://bucket/prefix`), optionally
    /// followed by `/<job>`, `/<checkpoint>` or both. The default is the latest approved
    /// checkpoint, and `best` is the one with the best validation score. The builder's job name may
    /// be empty if the location identifies one job.
    ///
    /// # Errors
    /// Fails if there is no such checkpoint, if it is damaged, or if the cluster is unreachable.
    pub fn open_checkpoint(self, location: &str) -> Result<Job> {
        self.join_checkpoint(location).map(Job::new)
    }
}

impl Job {
    fn new(joined: Joined) -> Self {
        let connection = joined.connection;
        let asynchrony = Arc::new(Mutex::new(Asynchrony::new(joined.staleness_correction)));
        let events = Events::new(connection.cluster().stop().clone());
        let checkpoint = joined.temporary.as_ref().map(|temporary| temporary.checkpoint.as_str());
        let loops = Loops::new(connection.clone(), events.clone(), joined.checkpointer.location());
        if joined.has_started_over {
            loops.forget_failures();
        }
        let inner = Inner {
            network: Network::new(connection.clone(), joined.compression),
            variables: Variables::new(connection.clone(), asynchrony.clone()),
            model_record: ModelRecord::new(connection.clone(), checkpoint),
            data_record: DataRecord::new(connection.clone()),
            checkpointer: joined.checkpointer,
            warm_starter: joined.warm_starter,
            temporary: joined.temporary,
            loops,
            warnings: Warnings::default(),
            connection,
            asynchrony,
            events,
        };
        Self { inner: Arc::new(inner) }
    }

    /// Returns the session in the job, with its consistency mode and its other workers.
    #[must_use]
    pub fn connection(&self) -> &Connection {
        &self.inner.connection
    }

    /// Returns the job's variables, to list them and to write their values outside of steps.
    #[must_use]
    pub fn variables(&self) -> &Variables {
        &self.inner.variables
    }

    /// Returns the optimizers of the job's variables.
    #[must_use]
    pub fn optimizers(&self) -> &Optimizers {
        self.variables().optimizers()
    }

    /// Returns what the job stores about its model.
    #[must_use]
    pub fn model_record(&self) -> &ModelRecord {
        &self.inner.model_record
    }

    /// Returns what the job stores about its data.
    #[must_use]
    pub fn data_record(&self) -> &DataRecord {
        &self.inner.data_record
    }

    /// Returns the part that takes the job's checkpoints.
    #[must_use]
    pub fn checkpointer(&self) -> &Checkpointer {
        &self.inner.checkpointer
    }

    /// Ends the latest training loop, and counts a failure for the batches that the program has got
    /// and not pushed. Call it when the model has failed, after dropping the loop.
    ///
    /// A batch that has failed twice is tried in pieces, and a piece that fails twice is skipped.
    /// [`Error::NonFinite`] and the death of the process count without this call.
    ///
    /// # Errors
    /// Fails inside an async runtime.
    pub fn report_failure(&self) -> Result<Failure> {
        self.loops().report_failure()
    }

    /// Declares whether the program starts its loop again after each [`Failure::Record`]. Its loops
    /// then try a batch that fails in halves, which takes far fewer steps. Default: false.
    pub fn set_retries(&self, retries: bool) {
        self.loops().set_retries(retries);
    }

    /// Ends the run of this process's training loop on all workers, as a validation's `patience`
    /// does. It returns at once: go on with the loop, which ends after the batches that it has
    /// fetched. It has no effect on a loop that has ended or has no task queue.
    pub fn stop_training(&self, stop: Stop) {
        self.loops().stop_training(stop);
    }

    /// Returns true if the latest training loop has ended with [`Error::TooManyFailures`].
    #[must_use]
    pub fn has_too_many_failures(&self) -> bool {
        self.loops().has_too_many_failures()
    }

    /// Returns the source of this process's metric events.
    #[must_use]
    pub fn events(&self) -> &Events {
        &self.inner.events
    }

    /// Defines an embedding table, or returns the existing table of this name.
    ///
    /// If the table was last defined with another optimizer or storage, the settings that differ
    /// take effect when a training loop starts. The same holds for dense variables.
    ///
    /// # Errors
    /// Fails if the definition is invalid or the existing table has another shape or
    /// initializer.
    pub fn table(&self, name: &str, table: Table) -> Result<TableHandle> {
        let defined = self.tables(vec![(name, table)])?.pop();
        defined.ok_or_else(|| Error::usage("the cluster did not return the table"))
    }

    /// Like [`Job::table`], but defines several tables in one atomic request.
    ///
    /// # Errors
    /// Fails as [`Job::table`] does, in which case no table is defined.
    pub fn tables(&self, tables: Vec<(&str, Table)>) -> Result<Vec<TableHandle>> {
        self.variables().tables(tables)
    }

    /// Defines dense variables, or binds to the existing variables of these names.
    ///
    /// `shapes` has the name and shape of each variable, and `initial` its row-major initial
    /// values. Only the first worker's initial values are used. Returns the ID and current values
    /// of each variable, in order. Later values arrive in [`Step::weights`](crate::Step::weights).
    ///
    /// For running statistics, pass [`Average`](crate::Average) as the optimizer, and push the
    /// result of [`Average::observed`](crate::Average::observed) in place of a gradient. For other
    /// buffers, use [`Merge`](crate::Merge) and [`Merge::change`](crate::Merge::change).
    ///
    /// # Errors
    /// Fails if a definition is invalid, or the existing variable has another shape or merge rule.
    pub fn dense(
        &self,
        shapes: &[(String, Vec<u64>)],
        initial: &[&[f32]],
        optimizer: impl Into<OptimizerSpec>,
    ) -> Result<Vec<(VariableId, Vec<f32>)>> {
        self.variables().dense(shapes, initial, optimizer)
    }

    /// Returns an existing table of the job, regardless of its optimizer.
    ///
    /// # Errors
    /// Fails if the job has no table of this name.
    pub fn existing_table(&self, name: &str) -> Result<TableHandle> {
        self.variables().existing_table(name)
    }

    /// Like [`Job::dense`], but binds to existing variables regardless of their optimizer. Intended
    /// for evaluation.
    ///
    /// # Errors
    /// Fails if a variable does not exist or has a different shape.
    pub fn existing_dense(
        &self,
        shapes: &[(String, Vec<u64>)],
    ) -> Result<Vec<(VariableId, Vec<f32>)>> {
        self.variables().existing_dense(shapes)
    }

    /// Pulls the current rows of `keys` outside of any step. Each key is pulled once, and the
    /// returned [`Gather`] arranges the rows in the order of `keys`.
    ///
    /// # Errors
    /// Fails if the pull does not complete within the job's `timeout`.
    pub fn rows(&self, table: &TableHandle, keys: &[u64]) -> Result<(Rows, Gather)> {
        self.variables().rows(table, keys)
    }

    /// Pulls the current rows of several tables in one round trip, outside of any step. Returns a
    /// row-major `[keys, dim]` matrix for each. A table may appear once, and its keys are unique.
    ///
    /// # Errors
    /// Fails if the pull does not complete within the job's `timeout`.
    pub fn pull(&self, tables: &[(&TableHandle, &[u64])]) -> Result<Vec<Vec<f32>>> {
        self.variables().pull_with(tables, PullOptions::default())
    }

    /// Waits for this process's pushes, then pulls the row-major values of dense variables.
    ///
    /// # Errors
    /// Fails as [`Job::pull`] does.
    pub fn dense_values(&self, ids: &[VariableId]) -> Result<Vec<(VariableId, Vec<f32>)>> {
        self.variables().dense_values(ids)
    }

    /// Waits until all queued pushes have taken effect, or a stop signal arrives.
    ///
    /// # Errors
    /// Fails only if called inside an async runtime.
    pub fn wait_for_pushes(&self) -> Result<()> {
        self.connection().wait_for_pushes()
    }

    /// Copies the variables of the warm start together with the other workers. Returns at once if
    /// the job has no unfinished warm start.
    ///
    /// Call it after defining all variables and storing the model. Training loops call it when they
    /// start.
    ///
    /// # Errors
    /// Fails if the source cannot be read or does not fit the job, if a server is at its memory
    /// limit, or if the warm start is unfinished and no worker has a source.
    pub fn finish_warm_start(&self) -> Result<()> {
        self.warm_starter().finish(self.variables(), self.model_record())
    }

    /// Validates pre-trained vectors for a table, and changes nothing. IDs become keys as in
    /// training, by the job's stored schema. `progress` receives the number of rows checked so far.
    ///
    /// # Errors
    /// Fails if the job has no such table or does not say how its IDs are hashed, if the rows
    /// exceed the table's budget or the servers' memory, and as
    /// [`VectorFiles::check`](crate::VectorFiles::check) does.
    pub fn import(
        &self,
        table: &str,
        options: ImportOptions,
        progress: impl FnMut(u64),
    ) -> Result<Import> {
        Import::new(self, table, options, progress)
    }

    /// Replaces the job's weights, optimizer state and position in the data by a checkpoint's.
    ///
    /// All workers must call this, outside of any loop. Afterward, each defines its variables
    /// again, because their handles have expired.
    ///
    /// # Errors
    /// Fails without changing the job if the checkpoint is missing, if this process finds it to be
    /// damaged, or if another worker goes on training.
    pub fn restore(&self, checkpoint: &CheckpointId) -> Result<()> {
        let replaced = self.session().job();
        let outcome = self.checkpointer().restore(checkpoint, self.loops().progress().clock == 0);
        if self.session().job() != replaced {
            self.variables().clear();
            self.model_record().clear_cache();
            self.loops().set_progress(TrainProgress::default());
        }
        outcome
    }

    /// Waits until all pushes are acknowledged, then leaves the job. The job and its model remain
    /// in the cluster.
    ///
    /// After a stop signal, waits at most 5 seconds and logs a warning if the outcome of any push
    /// is unknown.
    ///
    /// # Errors
    /// Fails if an earlier push failed or the session cannot be closed.
    pub fn finish(&self) -> Result<()> {
        let left = self.leave();
        if left.is_err() && !self.stopping() {
            self.events().mark_failed();
        }
        self.events().end();
        left
    }

    fn leave(&self) -> Result<()> {
        let drained = async {
            // A loop that the caller broke out of may not have been dropped yet.
            self.in_flight().wait_idle().await;
            self.loops().close().await;
        };
        let stopped = async {
            self.cluster().stop().cancelled().await;
            tokio::time::sleep(STOP_DRAIN_TIMEOUT).await;
        };
        self.cluster().block_on(async {
            tokio::select! {
                _ = tokio::time::timeout(DRAIN_TIMEOUT, drained) => {}
                () = stopped => {}
            }
            let timeout = if self.stopping() { STOP_FLUSH_TIMEOUT } else { Duration::MAX };
            match tokio::time::timeout(timeout, self.session().flush()).await {
                Ok(flushed) => flushed?,
                Err(_) => tracing::warn!(
                    ?timeout,
                    "left the job before the last pushes were acknowledged"
                ),
            }
            if matches!(self.events().outcome(), Outcome::Finished) {
                // If this fails, the worker counts as one that may be restarted.
                let mut clocks = Clock::new(self.session());
                let done = Box::pin(clocks.leave_as(Presence::Done));
                _ = tokio::time::timeout(DONE_TIMEOUT, done).await;
            }
            Ok::<_, ClientError>(())
        })??;
        self.events().emit(&MetricEvent::Leaving { is_hurried: self.stopping() });
        Ok(self.cluster().block_on(self.session().close())??)
    }

    /// Returns true once the token passed to [`Cluster::connect`] has been canceled.
    #[must_use]
    pub fn stopping(&self) -> bool {
        self.connection().stopping()
    }

    /// Returns the name of the checkpoint, if the job came from [`JobBuilder::open_checkpoint`].
    #[must_use]
    pub fn checkpoint(&self) -> Option<&str> {
        self.inner.temporary.as_ref().map(|temporary| temporary.checkpoint.as_str())
    }

    /// Returns the mean number of steps, of all workers together, whose updates this worker's
    /// gradients have missed. Returns 0 before the first step.
    #[must_use]
    pub fn staleness(&self) -> f64 {
        self.asynchrony().lock().staleness()
    }

    /// Returns the number of steps that this worker's next gradient is expected to miss, or 0 if it
    /// needs no correction for them.
    #[must_use]
    pub fn missed_steps(&self) -> u32 {
        self.asynchrony().lock().missed_steps()
    }

    /// Returns true if this worker's training steps may have had other weights than the job's
    /// model: rounded ones, or the latest ones instead of their average.
    #[must_use]
    pub fn steps_differ_from_model(&self) -> bool {
        self.network().compresses() || self.asynchrony().lock().has_corrected()
    }

    /// Declares that the workers wait for each other in every step, as in an all-reduce. Loops that
    /// start afterward then ignore the limit on the job's steps in flight. Default: false.
    pub fn set_lockstep(&self, is_lockstep: bool) {
        self.asynchrony().lock().is_lockstep = is_lockstep;
    }

    /// Logs the warnings of a [check](crate::Source::check) that have not been logged, and adds
    /// them to [`Job::warnings`]. Loops do this for their own data.
    ///
    /// # Errors
    /// Fails if the check has shown that a model cannot learn from its training data.
    pub fn report_check(&self, check: &DataCheck) -> Result<()> {
        self.warning_log().report(check)
    }

    /// Logs a warning about the loss and adds it to [`Job::warnings`], unless that has it already.
    pub fn warn(&self, message: &str) {
        self.warning_log().warn(message, message);
    }

    /// Returns the warnings about the data and the loss that this handle's loops have logged.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.warning_log().messages()
    }

    /// Emits `report` as [`MetricEvent::Evaluated`]. Evaluation loops do this themselves. A report
    /// is ignored during a validation, and for a job that was opened from a checkpoint.
    pub fn log_evaluation(&self, report: &impl Serialize) {
        if !self.loops().is_validator() && self.checkpoint().is_none() {
            let report = serde_json::to_value(report).unwrap_or_default();
            self.events().emit(&MetricEvent::Evaluated { report });
        }
    }

    pub(crate) fn log_loop_start(&self, clock: u64, settings: Option<LoopSettings>) {
        self.events().emit(&MetricEvent::LoopStarted(Box::new(LoopStart {
            clock,
            job: self.session().state().view.clone(),
            model: self.model_record().model_in_use(),
            warm_start: self.warm_starter().source().map(String::from),
            settings,
        })));
    }

    pub(crate) fn warn_of_staleness(&self) {
        warn_of_staleness(self.asynchrony(), self.connection(), self.warning_log());
    }

    pub(crate) fn best_model(&self, tasks: &Arc<Tasks>) -> BestModel {
        BestModel::new(self.checkpointer(), self.model_record(), tasks)
    }

    pub(crate) fn network(&self) -> &Network {
        &self.inner.network
    }

    pub(crate) fn warm_starter(&self) -> &WarmStarter {
        &self.inner.warm_starter
    }

    pub(crate) fn loops(&self) -> &Loops {
        &self.inner.loops
    }

    pub(crate) fn asynchrony(&self) -> &Arc<Mutex<Asynchrony>> {
        &self.inner.asynchrony
    }

    pub(crate) fn warning_log(&self) -> &Warnings {
        &self.inner.warnings
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        self.connection().cluster()
    }

    pub(crate) fn session(&self) -> &Session {
        self.connection().session()
    }

    pub(crate) fn in_flight(&self) -> &InFlight {
        self.connection().in_flight()
    }

    pub(crate) fn status(&self) -> Result<v1::JobStatus> {
        self.connection().status()
    }
}
