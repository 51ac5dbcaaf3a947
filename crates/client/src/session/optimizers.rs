//! Changes the optimizers of existing variables (docs/internals/protocol.md 2.9).

use std::time::Duration;

use downpour_core::cluster::view::JobView;
use downpour_core::id::ShardId;
use downpour_core::model::item_set;
use downpour_core::model::optimizer::ScheduleTime;
use downpour_core::model::row_format::RowFormat;
use downpour_core::model::spec::Variable;
use downpour_core::model::storage::Storage;
use downpour_proto::v1;
use tokio::time::timeout;

use crate::session::Session;
use crate::{Error, RejectionKind};

/// Maximum number of attempts while others change the same variables.
const ATTEMPTS_MAX: u32 = 10;
/// Time allowed for reading the job's progress from the servers.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);
/// Stands for the current time until a change turns out to need it.
const UNKNOWN_TIME: ScheduleTime = ScheduleTime { steps: u64::MAX, samples: 0, epoch: 0.0 };

impl Session {
    /// Changes the optimizers or storage of any number of variables atomically, and returns each
    /// changed variable as it was and as it is now. The change applies to all later pushes of this
    /// session, and to other sessions as soon as the servers learn of it.
    ///
    /// `change` is called with each variable and the job's current time, and edits it with methods
    /// such as [`Variable::set_optimizer`]. It may be called more than once.
    ///
    /// # Errors
    /// Fails without changing anything if `change` fails, a resulting definition is invalid, or
    /// more optimizer state might exceed the memory limit of a server.
    pub async fn change_optimizers<E: From<Error>>(
        &self,
        change: impl Fn(&mut Variable, ScheduleTime) -> Result<(), E>,
    ) -> Result<Vec<(Variable, Variable)>, E> {
        let mut attempts = 0;
        loop {
            let changes = self.preview_optimizers(&change).await?;
            if changes.is_empty() {
                return Ok(changes);
            }
            attempts += 1;
            let variables = changes.iter().map(|(_, new)| new.into()).collect();
            match self.0.coordinators.set_optimizers(self.job(), variables).await {
                Err(Error::Rejected { code: RejectionKind::Conflict, .. })
                    if attempts < ATTEMPTS_MAX => {}
                version => {
                    self.wait_for_version(version?).await?;
                    return Ok(changes);
                }
            }
        }
    }

    /// Returns what [`Session::change_optimizers`] would change.
    ///
    /// # Errors
    /// Fails as [`Session::change_optimizers`] does.
    pub async fn preview_optimizers<E: From<Error>>(
        &self,
        change: impl Fn(&mut Variable, ScheduleTime) -> Result<(), E>,
    ) -> Result<Vec<(Variable, Variable)>, E> {
        // Every worker checks its optimizers when it starts, and usually changes nothing.
        let name = self.state().view.spec.name.clone();
        let brief = self.0.coordinators.brief_status(&name, false).await?.and_then(|job| job.view);
        let brief = brief.filter(|view| view.job == self.job().0).ok_or(Error::JobDeleted)?;
        self.wait_for_version(brief.version).await?;
        if changes_at(&self.state().view, UNKNOWN_TIME, &change)?.is_empty() {
            return Ok(Vec::new());
        }
        let (view, status, loads) = self.committed().await?;
        self.wait_for_version(view.version).await?;
        let mut changes = changes_at(&view, UNKNOWN_TIME, &change)?;
        if changes.iter().any(|(_, new)| new.history.schedule_start.steps == UNKNOWN_TIME.steps) {
            let now = self.now(status.task_queue.clone().unwrap_or_default()).await;
            changes = changes_at(&view, now, &change)?;
        }
        check_memory(&changes, (&view, &status.reports), &loads)?;
        Ok(changes)
    }

    /// Reads the job's view, its status and the servers' loads from the leader.
    async fn committed(&self) -> Result<(JobView, v1::JobStatus, Vec<v1::NodeStatus>), Error> {
        let v1::GetClusterResponse { jobs, loads, .. } = self.0.coordinators.cluster().await?;
        let is_ours =
            |job: &v1::JobStatus| job.view.as_ref().is_some_and(|view| view.job == self.job().0);
        let mut status = jobs.into_iter().find(is_ours).ok_or(Error::JobDeleted)?;
        Ok((JobView::try_from(status.view.take().unwrap_or_default())?, status, loads))
    }

    /// Returns the job's current time. While shard 0 is unavailable, the completed tasks stand in
    /// for its progress.
    async fn now(&self, task_queue: v1::TaskQueueView) -> ScheduleTime {
        let (steps, samples) = match timeout(PROGRESS_TIMEOUT, self.job_progress()).await {
            Ok(Ok(progress)) => (progress.steps, progress.samples),
            _ => (task_queue.clock, task_queue.samples),
        };
        let in_epoch = match task_queue.plan {
            Some(plan) if task_queue.epoch < plan.epochs => {
                f64::from(task_queue.done) / f64::from(plan.tasks.max(1))
            }
            _ => 0.0,
        };
        ScheduleTime { steps, samples, epoch: task_queue.epoch as f64 + in_epoch }
    }
}

/// Returns the variables that `change` changes, before and after.
fn changes_at<E: From<Error>>(
    view: &JobView,
    now: ScheduleTime,
    change: impl Fn(&mut Variable, ScheduleTime) -> Result<(), E>,
) -> Result<Vec<(Variable, Variable)>, E> {
    let mut changes = Vec::new();
    for old in &view.variables {
        let mut new = old.clone();
        let owner = item_set::owner(&old.spec.name)
            .and_then(|name| view.variables.iter().find(|variable| variable.spec.name == name));
        if let Some(mut owner) = owner.cloned() {
            change(&mut owner, now)?;
            new.declare_storage(item_set_storage(&owner));
        } else {
            change(&mut new, now)?;
        }
        if new != *old {
            let invalid = |invalid| {
                Error::invalid("optimizer", format!("variable {:?}: {invalid}", old.spec.name))
            };
            new.spec.validate().map_err(invalid)?;
            changes.push((old.clone(), new));
        }
    }
    Ok(changes)
}

/// Returns the settings of an item set, which has none of its own. It cannot leave expiry to its
/// embedding table, because negatives keep an embedding in use while its item is in the set.
fn item_set_storage(owner: &Variable) -> Storage {
    let storage = owner.spec.storage();
    // A frozen table keeps its rows, and the servers limit its set to those.
    let max_rows = owner.spec.row_budget().filter(|_| !owner.spec.optimizer.frozen);
    let expire_after = storage.expire_after.filter(|_| !owner.spec.optimizer.frozen);
    Storage { precision: RowFormat::F32, expire_after, max_rows, max_bytes: None, ..storage }
}

/// Fails if larger rows might exceed the limits of a server, which cannot refuse the change.
/// Servers report only the size of entire shards, so all rows are assumed to grow alike.
fn check_memory(
    changes: &[(Variable, Variable)],
    (view, reports): (&JobView, &[v1::ShardReport]),
    loads: &[v1::NodeStatus],
) -> Result<(), Error> {
    let row_bytes = |variable: &Variable| {
        variable.spec.row_layout().map_or(1.0, |layout| layout.row_bytes() as f64)
    };
    let growth =
        changes.iter().map(|(old, new)| row_bytes(new) / row_bytes(old) - 1.0).fold(0.0, f64::max);
    let can_spill = |(old, new): &(Variable, Variable)| {
        row_bytes(new) <= row_bytes(old).max(v1::DiskLoad::ROW_BYTES_MAX as f64)
    };
    for v1::NodeStatus { server, load } in loads {
        let (Some(server), Some(load)) = (server, load) else { continue };
        let disk = load.disk.filter(|_| changes.iter().all(can_spill));
        let is_hosted = |report: &&v1::ShardReport| {
            let route = view.route(ShardId(report.shard));
            route.is_some_and(|route| route.in_sync.iter().any(|one| one.node.0 == server.node))
        };
        let hosted: u64 = reports.iter().filter(is_hosted).map(|report| report.bytes).sum();
        let more = (hosted as f64 * growth) as u64;
        let free_memory = load.memory_limit.saturating_sub(load.memory_bytes);
        let free_disk = disk.map_or(0, |disk| disk.free_bytes);
        if load.memory_limit > 0 && more > free_memory.saturating_add(free_disk) {
            let limit = if disk.is_some() { "disk" } else { "memory" };
            let problem = format!(
                "the larger rows need up to {} MiB more on node {}, which would exceed its {limit} \
                 limit; add servers, or choose an optimizer with less state or a lower precision",
                more.div_ceil(1 << 20),
                server.node
            );
            return Err(Error::invalid("change", problem));
        }
    }
    Ok(())
}
