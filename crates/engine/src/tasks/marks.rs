//! Finds out how far the shards have applied a task (docs/internals/protocol.md 7.13).
//!
//! A shard applies or drops a push as a whole, so no batch may have rows on both sides of a mark.
//! The worker that left the mark may have had another batch size, or selected other records.

use std::collections::BTreeSet;

use downpour_client::{Error as ClientError, Session};
use downpour_core::protocol::marks::{Marks, RunMarks, TaskStep};
use downpour_core::protocol::task_queue::{Plan, task_number};
use downpour_proto::v1;
use tokio::time::sleep;

use super::{NextTask, REPORT_INTERVAL, State, Tasks};
use crate::batch::BatchPlace;
use crate::connection::{Cluster, Connection, with_session_error};
use crate::{Error, Result};

/// The marks that a reader has last read.
pub(crate) struct KnownMarks {
    cluster: Cluster,
    session: Session,
    run: Option<u64>,
    by_shard: Vec<Marks>,
}

/// How far the shards have applied one task.
pub(crate) struct TaskMarks {
    /// The rows at which a batch must end.
    pub(crate) ends: BTreeSet<u64>,
    /// The rows that each shard has applied to all variables.
    whole: Vec<Option<u64>>,
    /// The rows that each shard has applied to any variable.
    by_shard: Vec<Option<u64>>,
}

impl TaskMarks {
    pub(crate) fn place_of(&self, step: TaskStep) -> BatchPlace {
        let shards_with = |marks: &[Option<u64>]| {
            Vec::from_iter((0..marks.len()).filter(|&at| marks[at] >= Some(step.rows)))
        };
        let (applied_on, complete_on) = (shards_with(&self.by_shard), shards_with(&self.whole));
        let is_applied = !complete_on.is_empty() && complete_on.len() == self.whole.len();
        BatchPlace { step, applied_on, complete_on, is_applied }
    }
}

impl KnownMarks {
    pub(crate) fn new(connection: &Connection) -> Self {
        let cluster = connection.cluster().clone();
        Self { cluster, session: connection.session().clone(), run: None, by_shard: Vec::new() }
    }

    /// Returns the marks of `task`. The shards are asked once per run, because they may be from a
    /// checkpoint, and again if another worker may have begun the task.
    pub(crate) fn of(
        &mut self,
        tasks: &Tasks,
        task: NextTask,
        origin: Option<v1::TaskOrigin>,
    ) -> Result<TaskMarks> {
        let State { run, view_version, .. } = *tasks.state();
        let number = task_number(task.layout.tasks(), task.epoch, task.position);
        let (run, number) = origin.map_or((run, number), |origin| (origin.run, origin.task));
        // Once per value of `abandoned` would not do: a second fault need not raise it.
        if tasks.may_be_abandoned(task) || self.run != Some(run) {
            self.by_shard = self.cluster.block_on(async {
                tokio::select! {
                    marks = read(&self.session, run, view_version) => marks,
                    () = closed(tasks) => Err(Error::Stopped),
                }
            })??;
            self.run = Some(run);
        }
        let whole = self.by_shard.iter().map(|marks| marks.applied_rows(run, number));
        let whole = Vec::from_iter(whole);
        let by_shard = self.by_shard.iter().map(|marks| marks.asynchronous_rows(run, number));
        let by_shard = Vec::from_iter(by_shard);
        let ends = whole.iter().chain(&by_shard).copied().flatten();
        let ends = ends.filter(|&rows| rows < u64::MAX).collect();
        Ok(TaskMarks { ends, whole, by_shard })
    }
}

impl Tasks {
    /// Returns false if no worker of this queue has begun `task` and given it up.
    fn may_be_abandoned(&self, task: NextTask) -> bool {
        task_number(task.layout.tasks(), task.epoch, task.position) < self.state().abandoned
    }
}

/// Keeps the job's task sizes if only the shards know that the current epoch has begun. The queue
/// would cut the epoch anew for another batch size, which makes their marks void.
pub(super) async fn with_begun_tasks(
    plan: Plan,
    known: Option<&v1::TaskQueueView>,
    session: &Session,
) -> Result<Plan> {
    let Some(known) = known else { return Ok(plan) };
    let existing = known.plan.clone().unwrap_or_default();
    let existing = Plan::try_from(existing).map_err(ClientError::from)?;
    if existing.batch_size == plan.batch_size || !existing.differences(&plan).is_empty() {
        return Ok(plan);
    }
    let marks = read(session, known.run, session.state().view.version).await?;
    let first_task = task_number(existing.tasks, known.epoch, 0);
    let runs = marks.iter().filter_map(|marks| marks.of_run(known.run));
    let has_begun = runs.flat_map(RunMarks::tasks).any(|task| task >= first_task);
    Ok(if has_begun { Plan { epochs: plan.epochs, ..existing } } else { plan })
}

/// Returns true if a shard has applied a step of `run`. The queue knows only of whole tasks.
pub(crate) fn has_steps(connection: &Connection, run: u64) -> Result<bool> {
    let session = connection.session();
    let marks = Box::pin(read(session, run, session.state().view.version));
    let marks = connection.cluster().block_on_interruptible(marks)?;
    Ok(marks.iter().any(|marks| marks.of_run(run).is_some()))
}

async fn read(session: &Session, run: u64, view_version: u64) -> Result<Vec<Marks>> {
    let marks = session.read_marks(run, view_version).await;
    with_session_error(session, marks.map_err(Error::from)).await
}

async fn closed(tasks: &Tasks) {
    while !tasks.is_closed() {
        sleep(REPORT_INTERVAL).await;
    }
}
