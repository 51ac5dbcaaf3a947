//! Passes a checkpoint's positions in its streams to a new job (docs/internals/protocol.md 7.12).

use std::collections::BTreeMap;

use downpour_core::hash::{mix64, salt};
use downpour_core::id::ShardId;
use downpour_core::protocol::marks::TaskStep;
use downpour_core::protocol::task_queue::{StreamPosition, TaskQueue};
use downpour_model::properties::{
    FILE_CONTENTS, INHERITED_POSITIONS, INHERITED_RUNS, STREAM_LISTS,
};
use downpour_proto::v1;

use crate::connection::Connection;
use crate::lifecycle::saved::SavedModel;
use crate::records::DataRecord;
use crate::{Cluster, Error, Result};

/// How far a checkpoint had read its streams.
#[derive(Default)]
pub(super) struct Positions {
    streams: Vec<v1::StreamPosition>,
    /// How far the weights of each new shard include the unfinished tasks. Shards are saved at
    /// different times, and a worker that is killed reports no offset.
    marks: Vec<(TaskStep, Vec<ShardId>)>,
}

impl Positions {
    /// Reads the positions for a job of `shards` shards. Fails if that job would repeat a step.
    pub(super) fn read(cluster: &Cluster, source: &SavedModel, shards: u32) -> Result<Self> {
        let Some((repository, manifest)) = source.checkpoint() else { return Ok(Self::default()) };
        let own = manifest.task_queue.iter().flat_map(TaskQueue::positions);
        let begun = own.filter(|(_, position)| *position != StreamPosition::default());
        let mut streams: Vec<v1::StreamPosition> = begun.map(Into::into).collect();
        let content = INHERITED_POSITIONS.saved_content(repository, manifest);
        if let Some(content) = cluster.block_on_interruptible(content)? {
            let mut earlier = INHERITED_POSITIONS.decode(&content)?;
            earlier.retain(|earlier| streams.iter().all(|own| own.data != earlier.data));
            streams.extend(earlier);
        }
        let mut positions = Self { streams, marks: Vec::new() };
        if positions.streams.iter().any(|position| !position.tasks.is_empty()) {
            positions.read_marks(source, shards)?;
        }
        Ok(positions)
    }

    fn read_marks(&mut self, source: &SavedModel, shards: u32) -> Result<()> {
        let saved = source.marks()?;
        let mut repeats_rows = false;
        let streams = self.streams.iter_mut();
        let tasks = streams.flat_map(|position| position.tasks.iter_mut().zip(&position.offsets));
        for (task, &offset) in tasks {
            let Some(origin) = &mut task.origin else { continue };
            let mut shards_by_rows = BTreeMap::<u64, Vec<ShardId>>::new();
            for (shard, marks) in (0..).zip(&saved) {
                let rows = marks.applied_rows(origin.run, origin.task).unwrap_or(0).max(offset);
                shards_by_rows.entry(rows).or_default().push(ShardId(shard));
                repeats_rows |= marks.asynchronous_rows(origin.run, origin.task) > Some(rows);
            }
            if saved.len() != shards as usize {
                // Each new shard has keys from several old ones, but only one mark.
                if shards_by_rows.len() > 1 {
                    return Err(Error::usage(format!(
                        "cannot warm-start from {}: it was saved while workers trained on a \
                         stream, so a job with {shards} shards would apply some batches twice; \
                         keep its {} shards, or resume it, stop its workers and save it again",
                        source.name(),
                        saved.len()
                    )));
                }
                for marked in shards_by_rows.values_mut() {
                    *marked = (0..shards).map(ShardId).collect();
                }
            }
            // The new job's own tasks may have the same run and the same numbers.
            origin.run = mix64(origin.run ^ salt("warm start"));
            for (rows, marked) in shards_by_rows.into_iter().filter(|&(rows, _)| rows > offset) {
                let step = TaskStep { run: origin.run, task: origin.task, rows, floor: 0 };
                self.marks.push((step, marked));
            }
        }
        if repeats_rows {
            return Err(Error::usage(format!(
                "cannot warm-start from {}: it was saved during a round in hybrid mode, so its \
                 tables would get the batches of that round twice; resume it, stop its workers and \
                 save it again",
                source.name()
            )));
        }
        Ok(())
    }
}

/// Stores how far a checkpoint had read its streams, and what it had trained before them.
pub(super) fn inherit(connection: &Connection, source: &SavedModel) -> Result<()> {
    let Some((repository, manifest)) = source.checkpoint() else { return Ok(()) };
    let session = connection.session();
    let shards = session.state().view.spec.shards;
    let Positions { streams, marks } = Positions::read(connection.cluster(), source, shards)?;
    for (step, marked) in marks {
        connection.cluster().block_on_interruptible(session.mark(step, &marked))?;
    }
    if let Some(lists) = STREAM_LISTS.get(&manifest.properties)? {
        connection.properties().set(STREAM_LISTS, Some(&lists))?;
    }
    let content = FILE_CONTENTS.saved_content(repository, manifest);
    if let Some(content) = connection.cluster().block_on_interruptible(content)? {
        connection
            .properties()
            .set_attached(&FILE_CONTENTS, Some(&FILE_CONTENTS.decode(&content)?))?;
    }
    let content = INHERITED_RUNS.saved_content(repository, manifest);
    let content = connection.cluster().block_on_interruptible(content)?;
    let earlier = content.map(|content| INHERITED_RUNS.decode(&content)).transpose()?;
    let mut runs = earlier.unwrap_or_default();
    if let Some(queue) = &manifest.task_queue {
        runs.extend(queue);
        if runs.has_history() && !runs.is_on_stream && !queue.is_finished() {
            tracing::warn!(
                "{} was saved in the middle of a dataset, which the new job trains from its start; \
                 to train each row once, let the source finish that dataset first",
                source.name()
            );
        }
    }
    DataRecord::new(connection.clone()).inherit(streams, &runs)
}
