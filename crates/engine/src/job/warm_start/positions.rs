//! Passes a checkpoint's positions in its streams to a new job (docs/internals/protocol.md 7.12).

use std::collections::BTreeMap;

use downpour_core::hash::{mix64, salt};
use downpour_core::id::ShardId;
use downpour_core::protocol::marks::TaskStep;
use downpour_core::protocol::task_queue::{StreamPosition, TaskQueue};
use downpour_model::labels::{INHERITED_POSITIONS, PHASES};
use downpour_proto::v1;

use crate::Result;
use crate::job::Job;
use crate::job::saved::SavedModel;

/// Stores how far a checkpoint had read its streams, and what it had trained before them.
pub(super) fn inherit(job: &Job, source: &SavedModel) -> Result<()> {
    let Some((catalog, manifest)) = source.checkpoint() else { return Ok(()) };
    let own = manifest.task_queue.iter().flat_map(TaskQueue::positions);
    let begun = own.filter(|(_, position)| *position != StreamPosition::default());
    let mut positions: Vec<v1::StreamPosition> = begun.map(Into::into).collect();
    let content = INHERITED_POSITIONS.saved_content(catalog, manifest);
    if let Some(content) = job.cluster().block_on_interruptible(content)? {
        let mut earlier = INHERITED_POSITIONS.decode(&content)?;
        earlier.retain(|earlier| positions.iter().all(|own| own.data != earlier.data));
        positions.extend(earlier);
    }
    if positions.iter().any(|position| !position.tasks.is_empty()) {
        copy_marks(job, source, &mut positions)?;
    }
    let labels = job.labels();
    if let Some(mut phases) = PHASES.get(&manifest.labels)?.filter(|_| !positions.is_empty()) {
        phases.iter_mut().for_each(|phase| phase.is_inherited = true);
        labels.set(PHASES, Some(&phases))?;
    }
    labels.set_attached(&INHERITED_POSITIONS, Some(&positions))
}

/// Tells each shard how far its weights include the unfinished tasks. Shards are saved at different
/// times, and a worker that is killed reports no offset.
fn copy_marks(job: &Job, source: &SavedModel, positions: &mut [v1::StreamPosition]) -> Result<()> {
    let marks = source.marks()?;
    let session = job.session();
    let shards = session.state().view.spec.shards as usize;
    let mut uneven_tasks = 0;
    for position in positions {
        for (task, &offset) in position.tasks.iter_mut().zip(&position.offsets) {
            let Some(origin) = &mut task.origin else { continue };
            let applied = marks.iter().map(|marks| marks.applied_rows(origin.run, origin.task));
            let mut applied = Vec::from_iter(applied.map(|rows| rows.unwrap_or(0).max(offset)));
            if applied.len() != shards {
                // Each new shard has keys from several old ones, and none may lose a step.
                let least = applied.iter().copied().min().unwrap_or(0);
                uneven_tasks += usize::from(applied.iter().any(|&rows| rows > least));
                applied = vec![least; shards];
            }
            // The new job's own tasks may have the same run and the same numbers.
            origin.run = mix64(origin.run ^ salt("warm start"));
            let mut shards_by_rows = BTreeMap::<u64, Vec<ShardId>>::new();
            for (shard, rows) in (0..).zip(applied).filter(|&(_, rows)| rows > offset) {
                shards_by_rows.entry(rows).or_default().push(ShardId(shard));
            }
            for (rows, shards) in shards_by_rows {
                let step = TaskStep { run: origin.run, task: origin.task, rows, floor: 0 };
                job.cluster().block_on_interruptible(session.mark(step, &shards))?;
            }
        }
    }
    if uneven_tasks > 0 {
        tracing::warn!(
            "{} was saved in the middle of {uneven_tasks} tasks of its stream, so with {shards} \
             shards, some of their batches are applied twice; to avoid that, keep its {} shards, or \
             stop its workers before the checkpoint",
            source.name(),
            marks.len()
        );
    }
    Ok(())
}
