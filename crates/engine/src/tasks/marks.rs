//! Finds out how far the shards have applied a task (docs/internals/protocol.md 7.13).
//!
//! A shard applies or drops a push as a whole, so no batch may have rows on both sides of a mark.
//! The worker that left the mark may have had another batch size, or selected other records.

use std::collections::{BTreeMap, BTreeSet};

use downpour_client::{Error as ClientError, Session};
use downpour_core::protocol::task_queue::{Plan, task_number};
use downpour_proto::v1;
use tokio::time::sleep;

use super::{NextTask, REPORT_INTERVAL, State, Tasks};
use crate::connection::{Cluster, Connection, with_session_error};
use crate::{Error, Result};

/// The marks that a reader has last read.
pub(crate) struct KnownMarks {
    cluster: Cluster,
    session: Session,
    run: Option<u64>,
    by_task: BTreeMap<u64, BTreeSet<u64>>,
}

impl KnownMarks {
    pub(crate) fn new(connection: &Connection) -> Self {
        let cluster = connection.cluster().clone();
        Self { cluster, session: connection.session().clone(), run: None, by_task: BTreeMap::new() }
    }

    /// Returns the rows of `task` at which a batch must end. The shards are asked once per run,
    /// because they may be from a checkpoint, and again if another worker may have begun the task.
    pub(crate) fn of(
        &mut self,
        tasks: &Tasks,
        task: NextTask,
        origin: Option<v1::TaskOrigin>,
    ) -> Result<BTreeSet<u64>> {
        let State { run, view_version, .. } = *tasks.state();
        let number = task_number(task.layout.tasks(), task.epoch, task.position);
        let (run, number) = origin.map_or((run, number), |origin| (origin.run, origin.task));
        // Once per value of `abandoned` would not do: a second fault need not raise it.
        if tasks.may_be_abandoned(task) || self.run != Some(run) {
            self.by_task = self.cluster.block_on(async {
                tokio::select! {
                    marks = read(&self.session, run, view_version) => marks,
                    () = closed(tasks) => Err(Error::Stopped),
                }
            })??;
            self.run = Some(run);
        }
        Ok(self.by_task.get(&number).cloned().unwrap_or_default())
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
    let has_begun = marks.range(task_number(existing.tasks, known.epoch, 0)..).next().is_some();
    Ok(if has_begun { Plan { epochs: plan.epochs, ..existing } } else { plan })
}

async fn read(
    session: &Session,
    run: u64,
    view_version: u64,
) -> Result<BTreeMap<u64, BTreeSet<u64>>> {
    let marks = session.read_marks(run, view_version).await;
    with_session_error(session, marks.map_err(Error::from)).await
}

async fn closed(tasks: &Tasks) {
    while !tasks.is_closed() {
        sleep(REPORT_INTERVAL).await;
    }
}
