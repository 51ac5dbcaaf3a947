use std::collections::{BTreeMap, BTreeSet};

use downpour_core::id::SessionId;
use downpour_core::model::spec::check_range;
use downpour_core::protocol::task_queue::{
    Advance, AttemptReport, Attempts, EPOCHS_MAX, FailedRecords, LEASED_MAX, OUTSTANDING_MAX, Plan,
    REPORTED_SUSPECTS_MAX, SKIPPED_FROM, SUSPECTS_MAX, ShuffleShape, Suspect, TaskProgress,
    TaskQueue, TaskQueueParts, Totals, UNPUSHED_MAX, UnpushedTask, WorkerLeases, task_number,
};

use super::{required, validation};
use crate::{Invalid, v1};

/// Maximum long-poll time that a worker may request, in milliseconds.
const WAIT_MS_MAX: u64 = 1000;
/// The number of quality windows that a worker gets with each response.
const RESPONSE_WINDOWS: usize = 4;

impl From<&Plan> for v1::TaskQueuePlan {
    fn from(plan: &Plan) -> Self {
        let Plan { data, tasks, epochs, seed, shuffled, buffer_tasks, batch_size, shape } =
            plan.clone();
        let ShuffleShape { split_rows, block_rows, stripe_buffers } = shape;
        let shape = Some(v1::ShuffleShape { split_rows, block_rows, stripe_buffers });
        let shape = shape.filter(|shape| !super::is_default(shape));
        v1::TaskQueuePlan { data, tasks, epochs, seed, shuffled, buffer_tasks, batch_size, shape }
    }
}

impl TryFrom<v1::TaskQueuePlan> for Plan {
    type Error = Invalid;

    fn try_from(plan: v1::TaskQueuePlan) -> Result<Self, Invalid> {
        let v1::TaskQueuePlan {
            data,
            tasks,
            epochs,
            seed,
            shuffled,
            buffer_tasks,
            batch_size,
            shape,
        } = plan;
        let v1::ShuffleShape { split_rows, block_rows, stripe_buffers } = shape.unwrap_or_default();
        let shape = ShuffleShape { split_rows, block_rows, stripe_buffers };
        let plan = Plan { data, tasks, epochs, seed, shuffled, buffer_tasks, batch_size, shape };
        plan.validate()?;
        Ok(plan)
    }
}

impl TryFrom<v1::AdvanceTaskQueueRequest> for Advance {
    type Error = Invalid;

    fn try_from(request: v1::AdvanceTaskQueueRequest) -> Result<Self, Invalid> {
        check_range("sequence", request.sequence, 1, u64::MAX)?;
        check_range("done", request.done.len() as u64, 0, LEASED_MAX.into())?;
        check_range("returned", request.returned.len() as u64, 0, LEASED_MAX.into())?;
        check_range("wait_ms", request.wait_ms, 0, WAIT_MS_MAX)?;
        check_range("epochs", request.epochs, 0, EPOCHS_MAX)?;
        let progress = |task: v1::TaskProgress| {
            let v1::TaskProgress { position, clock, rows } = task;
            TaskProgress { position, clock, rows }
        };
        Ok(Advance {
            turn: request.sequence,
            epoch: request.epoch,
            done: request.done.into_iter().map(progress).collect(),
            returned: request.returned,
            started: request.started,
            ahead: request.ahead,
            step_us: request.step_us,
            epochs: request.epochs,
            waiting: request.waiting,
            leave: request.leave,
            unfinished: request.unfinished.map(progress),
            unpushed: unpushed_tasks(request.unpushed)?,
            keeps_unpushed: request.keeps_unpushed,
            validation: request.validation.unwrap_or_default().try_into()?,
            stream: request.stream.map(|stream| *stream).unwrap_or_default().try_into()?,
            attempts: request.attempts.map(|report| *report).unwrap_or_default().try_into()?,
        })
    }
}

impl From<&Suspect> for v1::Suspect {
    fn from(suspect: &Suspect) -> Self {
        let Suspect { task, ref rows, failures, records } = *suspect;
        Self { task, start: rows.start, end: rows.end, failures, records }
    }
}

impl TryFrom<v1::Suspect> for Suspect {
    type Error = Invalid;

    fn try_from(suspect: v1::Suspect) -> Result<Self, Invalid> {
        let v1::Suspect { task, start, end, failures, records } = suspect;
        check_range("suspects.end", end, start, u64::MAX)?;
        check_range("suspects.failures", failures.into(), 1, SKIPPED_FROM.into())?;
        Ok(Self { task, rows: start..end, failures, records })
    }
}

fn checked_suspects(suspects: Vec<v1::Suspect>, most: usize) -> Result<Vec<Suspect>, Invalid> {
    check_range("suspects", suspects.len() as u64, 0, most as u64)?;
    suspects.into_iter().map(Suspect::try_from).collect()
}

impl TryFrom<v1::AttemptReport> for AttemptReport {
    type Error = Invalid;

    fn try_from(report: v1::AttemptReport) -> Result<Self, Invalid> {
        let trying = checked_suspects(report.trying, REPORTED_SUSPECTS_MAX)?;
        let failed = checked_suspects(report.failed, REPORTED_SUSPECTS_MAX)?;
        Ok(Self { trying, failed, acquitted: report.acquitted })
    }
}

impl From<FailedRecords> for v1::FailedRecords {
    fn from(FailedRecords { total, recent, recent_rows }: FailedRecords) -> Self {
        Self { total, recent, recent_rows }
    }
}

impl From<v1::FailedRecords> for FailedRecords {
    fn from(v1::FailedRecords { total, recent, recent_rows }: v1::FailedRecords) -> Self {
        Self { total, recent, recent_rows }
    }
}

fn unpushed_tasks(tasks: Vec<v1::UnpushedTask>) -> Result<Vec<UnpushedTask>, Invalid> {
    check_range("unpushed", tasks.len() as u64, 0, UNPUSHED_MAX as u64)?;
    let convert = |task| {
        let v1::UnpushedTask { epoch, position, offset, rows } = task;
        UnpushedTask { epoch, position, offset, rows }
    };
    Ok(tasks.into_iter().map(convert).collect())
}

impl From<UnpushedTask> for v1::UnpushedTask {
    fn from(UnpushedTask { epoch, position, offset, rows }: UnpushedTask) -> Self {
        Self { position, offset, rows, epoch }
    }
}

impl From<&TaskQueue> for v1::TaskQueueView {
    fn from(task_queue: &TaskQueue) -> Self {
        let (leased, pending) = task_queue.leased_and_pending();
        let Totals { tasks, samples, clock } = task_queue.totals();
        v1::TaskQueueView {
            generation: task_queue.generation(),
            plan: Some(task_queue.plan().into()),
            epoch: task_queue.epoch(),
            done: task_queue.done(),
            leased,
            pending,
            tasks_done: tasks,
            samples,
            clock,
            finished_by: task_queue.finished_by().map_or(0, |session| session.0),
            validation: validation::to_wire(task_queue.validation()),
            run: task_queue.run(),
            floor: task_queue.floor(),
            workers: task_queue.worker_count() as u32,
            failed_records: task_queue.attempts().failed.total,
            unpushed_sessions: task_queue.unpushed_sessions().iter().map(|id| id.0).collect(),
            unfinished_runs: task_queue.unfinished_runs().into_iter().collect(),
            stream: task_queue.stream().map(|stream| Box::new(stream.into())),
        }
    }
}

impl v1::AdvanceTaskQueueResponse {
    /// Describes the queue and the tasks that `session` leases. The worker has the stream's cursor
    /// of `revision`. The caller adds the version of the job's view.
    #[must_use]
    pub fn new(task_queue: &TaskQueue, session: SessionId, revision: Option<u64>) -> Self {
        let no_leases = WorkerLeases::default();
        let WorkerLeases { started, ahead, .. } = task_queue.leases(session).unwrap_or(&no_leases);
        let mut view = v1::TaskQueueView::from(task_queue);
        // Workers do not use this list, which may name all of them.
        view.validation.iter_mut().for_each(|validation| validation.awaited.clear());
        let offset = |&position| v1::TaskOffset { position, rows: task_queue.offset(position) };
        if let Some(stream) = &mut view.stream {
            stream.windows.drain(..stream.windows.len().saturating_sub(RESPONSE_WINDOWS));
        }
        let stream = task_queue.stream();
        let definition = |position| stream?.definitions.get_key_value(position).map(Into::into);
        let moved = stream.filter(|stream| view.pending == 0 && Some(stream.revision) != revision);
        let Attempts { suspects, failed } = task_queue.attempts();
        let number = |position| task_number(task_queue.plan().tasks, task_queue.epoch(), position);
        let is_started =
            |suspect: &&Suspect| started.iter().any(|&position| number(position) == suspect.task);
        Self {
            suspects: suspects.iter().filter(is_started).map(Into::into).collect(),
            failed_records: (failed.total > 0).then(|| (*failed).into()),
            definitions: started.iter().filter_map(definition).collect(),
            cursor: moved.map(|stream| stream.cursor.to_string()),
            started: started.iter().copied().collect(),
            ahead: ahead.iter().copied().collect(),
            offsets: started.iter().map(offset).filter(|offset| offset.rows > 0).collect(),
            slow: task_queue.is_straggler(session),
            task_queue: Some(view),
            abandoned: task_queue.abandoned(),
            view_version: 0,
        }
    }
}

impl From<&TaskQueue> for v1::TaskQueueRecord {
    fn from(task_queue: &TaskQueue) -> Self {
        let TaskQueueParts {
            plan,
            generation,
            epoch,
            next,
            returned,
            offsets,
            workers,
            totals,
            finished_by,
            validation,
            run,
            floor,
            abandoned,
            stream,
            earlier_positions,
            runs,
            attempts,
        } = task_queue.to_parts();
        let holder = |(session, holder): (SessionId, WorkerLeases)| v1::TaskQueueHolder {
            session: session.0,
            sequence: holder.turn,
            step_us: holder.step_us,
            epochs: holder.epochs,
            started: ranges(&holder.started),
            ahead: ranges(&holder.ahead),
            done: holder.done,
            validates: holder.validates.map(Into::into),
            unpushed: holder.unpushed.into_iter().map(Into::into).collect(),
            trying: holder.trying.iter().map(Into::into).collect(),
        };
        v1::TaskQueueRecord {
            plan: Some((&plan).into()),
            generation,
            epoch,
            next,
            returned: ranges(&returned),
            offsets: offsets
                .into_iter()
                .map(|(position, rows)| v1::TaskOffset { position, rows })
                .collect(),
            holders: workers.into_iter().map(holder).collect(),
            tasks_done: totals.tasks,
            samples: totals.samples,
            clock: totals.clock,
            finished_by: finished_by.map_or(0, |session| session.0),
            validation: validation::to_wire(&validation),
            run,
            floor,
            abandoned,
            suspects: attempts.suspects.iter().map(Into::into).collect(),
            failed_records: (attempts.failed.total > 0).then(|| Box::new(attempts.failed.into())),
            stream: stream.map(|stream| Box::new(stream.into())),
            earlier_cursors: earlier_positions.into_iter().map(Into::into).collect(),
            runs: Some(v1::Runs::from(&runs)).filter(|runs| !super::is_default(runs)),
        }
    }
}

impl TryFrom<v1::TaskQueueRecord> for TaskQueue {
    type Error = Invalid;

    fn try_from(record: v1::TaskQueueRecord) -> Result<Self, Invalid> {
        check_range("tasks_done", record.tasks_done, 0, u64::MAX / 2)?;
        let mut holders = BTreeMap::new();
        let mut count = 0;
        let mut positions = |field, ranges| positions(field, ranges, &mut count);
        for holder in record.holders {
            let v1::TaskQueueHolder {
                session,
                sequence: turn,
                step_us,
                started,
                ahead,
                done,
                validates,
                unpushed,
                trying,
                epochs,
            } = holder;
            check_range("holders.done", done, 0, u64::MAX / 2)?;
            let started = positions("started", started)?;
            let ahead = positions("ahead", ahead)?;
            let validates = validates.map(Into::into);
            let unpushed = unpushed_tasks(unpushed)?;
            let trying = checked_suspects(trying, REPORTED_SUSPECTS_MAX)?;
            let holder = WorkerLeases {
                turn,
                step_us,
                started,
                ahead,
                done,
                validates,
                unpushed,
                trying,
                epochs,
            };
            if holders.insert(SessionId(session), holder).is_some() {
                return Err(Invalid::new("holders", format!("lists session {session} twice")));
            }
        }
        let totals =
            Totals { tasks: record.tasks_done, samples: record.samples, clock: record.clock };
        Ok(TaskQueue::from_parts(TaskQueueParts {
            plan: required("plan", record.plan)?.try_into()?,
            generation: record.generation,
            epoch: record.epoch,
            next: record.next,
            returned: positions("returned", record.returned)?,
            offsets: record.offsets.iter().map(|offset| (offset.position, offset.rows)).collect(),
            workers: holders,
            totals,
            finished_by: Some(record.finished_by).filter(|&session| session > 0).map(SessionId),
            validation: record.validation.unwrap_or_default().try_into()?,
            run: record.run,
            floor: record.floor,
            abandoned: record.abandoned,
            attempts: Attempts {
                suspects: checked_suspects(record.suspects, SUSPECTS_MAX)?,
                failed: record.failed_records.map(|failed| *failed).unwrap_or_default().into(),
            },
            runs: record.runs.unwrap_or_default().try_into()?,
            stream: record.stream.map(|stream| (*stream).try_into()).transpose()?,
            earlier_positions: (record.earlier_cursors.into_iter())
                .map(|earlier| Ok((earlier.data.clone(), earlier.try_into()?)))
                .collect::<Result<_, Invalid>>()?,
        })?)
    }
}

fn ranges(positions: &BTreeSet<u32>) -> Vec<v1::PositionRange> {
    let mut ranges: Vec<v1::PositionRange> = Vec::new();
    for &position in positions {
        match ranges.last_mut() {
            Some(range) if range.last + 1 == position => range.last = position,
            _ => ranges.push(v1::PositionRange { first: position, last: position }),
        }
    }
    ranges
}

/// Expands ranges into positions, and adds their number to `count`, the total of the record. The
/// total is checked before anything is allocated.
fn positions(
    field: &'static str,
    ranges: Vec<v1::PositionRange>,
    count: &mut u64,
) -> Result<BTreeSet<u32>, Invalid> {
    let mut end = 0;
    for range in &ranges {
        if range.first < end || range.last < range.first || range.last == u32::MAX {
            return Err(Invalid::new(
                field,
                "must be valid, non-overlapping ranges in ascending order",
            ));
        }
        end = range.last + 1;
        *count += u64::from(end - range.first);
    }
    check_range(field, *count, 0, OUTSTANDING_MAX as u64)?;
    Ok(ranges.into_iter().flat_map(|range| range.first..=range.last).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task_queue() -> TaskQueue {
        let plan = Plan {
            data: "d".into(),
            tasks: 99,
            epochs: 2,
            seed: 3,
            shuffled: true,
            buffer_tasks: 1,
            shape: Default::default(),
            batch_size: 1,
        };
        let mut task_queue = TaskQueue::new(plan, 4);
        for session in [5, 6, 7] {
            let request = Advance { turn: 1, started: 3, ahead: 2, ..Advance::default() };
            task_queue.advance(SessionId(session), &request);
        }
        let done = vec![TaskProgress { position: 6, clock: 8, rows: 100 }];
        task_queue
            .advance(SessionId(6), &Advance { turn: 2, done, step_us: 9, ..Advance::default() });
        task_queue.release(SessionId(5));
        task_queue
    }

    #[test]
    fn task_queue_round_trips() {
        let task_queue = task_queue();
        let record = v1::TaskQueueRecord::from(&task_queue);
        assert_eq!(record.returned.len(), 1, "adjacent positions form one range");
        assert_eq!(TaskQueue::try_from(record), Ok(task_queue.clone()));
        let view = v1::TaskQueueView::from(&task_queue);
        assert_eq!((view.done, view.leased, view.pending), (1, 9, 89));
        assert_eq!((view.tasks_done, view.samples, view.clock), (1, 100, 9));
    }

    #[test]
    fn invalid_record_or_request_error_names_the_field() {
        let rejected = |change: fn(&mut v1::TaskQueueRecord)| {
            let mut record = v1::TaskQueueRecord::from(&task_queue());
            change(&mut record);
            TaskQueue::try_from(record).unwrap_err().field
        };
        assert_eq!(rejected(|record| record.plan = None), "plan");
        let range = |first, last| vec![v1::PositionRange { first, last }];
        let huge = range(0, u32::MAX);
        let many = range(0, OUTSTANDING_MAX as u32);
        assert_eq!(rejected(|record| record.returned[0].last = u32::MAX), "returned");
        assert_eq!(positions("ahead", huge, &mut 0).unwrap_err().field, "ahead");
        assert_eq!(positions("ahead", many, &mut 0).unwrap_err().field, "ahead");
        assert_eq!(positions("ahead", range(3, 2), &mut 0).unwrap_err().field, "ahead");
        let twice =
            |record: &mut v1::TaskQueueRecord| record.holders.push(record.holders[0].clone());
        assert_eq!(rejected(twice), "holders");
        // The limit applies to all holders together, before their ranges are expanded.
        let each_at_the_limit = |record: &mut v1::TaskQueueRecord| {
            let all = v1::PositionRange { first: 0, last: OUTSTANDING_MAX as u32 - 1 };
            for holder in &mut record.holders {
                (holder.started, holder.ahead) = (vec![all], Vec::new());
            }
        };
        assert_eq!(rejected(each_at_the_limit), "started");
        assert_eq!(rejected(|record| record.tasks_done = u64::MAX), "tasks_done");
        assert_eq!(rejected(|record| record.holders[0].done = u64::MAX), "holders.done");

        let request = v1::AdvanceTaskQueueRequest { sequence: 1, ..Default::default() };
        assert!(Advance::try_from(request.clone()).is_ok());
        let rejected = |change: fn(&mut v1::AdvanceTaskQueueRequest)| {
            let mut request = request.clone();
            change(&mut request);
            Advance::try_from(request).unwrap_err().field
        };
        assert_eq!(rejected(|request| request.sequence = 0), "sequence");
        assert_eq!(rejected(|request| request.wait_ms = 1001), "wait_ms");
        assert_eq!(rejected(|request| request.returned = vec![0; 5000]), "returned");
        assert_eq!(rejected(|request| request.done = vec![Default::default(); 5000]), "done");
    }
}
