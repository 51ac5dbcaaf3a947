//! A worker that adds 1 to the key of each record of its tasks, until it fails.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;

use anyhow::{Context as _, Result, bail, ensure};
use downpour_client::{
    Coordinators, Job, MarkedShards, PushBatch, PushTicket, RowGradients, Session, SessionOptions,
    TableRows,
};
use downpour_core::id::{ShardId, VariableId};
use downpour_core::protocol::marks::TaskStep;
use downpour_core::protocol::task_queue::{EPOCHS_MAX, Plan, Visit, task_number};
use downpour_core::routing::shard_of;
use downpour_proto::v1;
use tokio::time::sleep;

use crate::rng::Rng;

pub(super) const JOB: &str = "records";
pub(super) const SHARDS: u32 = 2;
const BATCH_SIZE: u32 = 3;
/// The number of records in a task of files, and the most in a task of a stream.
const TASK_RECORDS: u64 = 11;
const EPOCH_TASKS: u32 = 4;
const EPOCH_RECORDS: u64 = EPOCH_TASKS as u64 * TASK_RECORDS;
/// A worker fails in one of this many tasks.
const TASKS_PER_FAILURE: u64 = 5;
/// One in this many requests asks for two tasks, to accumulate them.
const REQUESTS_PER_GROUP: u64 = 4;

/// The records, which are numbered from 0. There are more of them until [`Data::end`] is called.
pub(super) struct Data {
    plan: Plan,
    /// Whether workers ask to start near the end of the stream, which only the first may do.
    starts_at_end: bool,
    /// The end of the furthest proposal or epoch that any worker has reached.
    records: Cell<u64>,
    has_ended: Cell<bool>,
    /// The records that any worker has begun to train.
    begun: RefCell<BTreeSet<u64>>,
}

impl Data {
    pub(super) fn new(is_stream: bool, starts_at_end: bool) -> Self {
        let mut plan = Plan::stream("simulated".into(), BATCH_SIZE);
        if !is_stream {
            plan = Plan { tasks: EPOCH_TASKS, epochs: EPOCHS_MAX, buffer_tasks: 2, ..plan };
        }
        Self {
            plan,
            starts_at_end,
            records: Cell::new(EPOCH_RECORDS),
            has_ended: Cell::new(false),
            begun: RefCell::default(),
        }
    }

    /// Returns a cursor that is 0 at first, and moves as the stream grows.
    fn first_cursor(&self) -> Option<String> {
        self.starts_at_end.then(|| (self.records.get() - EPOCH_RECORDS).to_string())
    }

    pub(super) fn end(&self) {
        self.has_ended.set(true);
    }

    /// Returns how many of the first `wanted` records exist.
    fn reach(&self, wanted: u64) -> u64 {
        if !self.has_ended.get() {
            self.records.set(self.records.get().max(wanted));
        }
        self.records.get().min(wanted)
    }

    fn is_trained(&self, view: &v1::TaskQueueView) -> bool {
        if self.plan.is_stream() {
            return view.is_finished();
        }
        let epoch_end = (view.epoch + 1) * EPOCH_RECORDS;
        self.reach(epoch_end) < epoch_end
    }

    /// Cuts tasks of random lengths, so that two cuts at the same cursor differ.
    fn cut(&self, cursor: &str, rng: &mut Rng) -> Result<v1::Proposal> {
        let mut start = if cursor.is_empty() { 0 } else { cursor.parse()? };
        let mut proposal = v1::Proposal::default();
        for _ in 0..=rng.below(2) {
            let end = self.reach(start + 1 + rng.below(TASK_RECORDS));
            if end > start {
                proposal.tasks.push(format!("{start}..{end}"));
                proposal.cursor = Some(end.to_string());
                proposal.records += end - start;
                start = end;
            }
        }
        Ok(v1::Proposal { is_last: proposal.tasks.is_empty(), ..proposal })
    }
}

/// How a worker ends in the middle of a task.
#[derive(Clone, Copy, Debug)]
enum Failure {
    /// Its last push reaches only one shard.
    HalfPush,
    /// It stops without waiting for its pushes.
    Crash,
    /// It loses its task and trains on, as it can while the servers have not heard of its end.
    Zombie,
    /// It leaves, and reports how far it has got.
    HandOver,
}

const FAILURES: [Failure; 4] =
    [Failure::HalfPush, Failure::Crash, Failure::Zombie, Failure::HandOver];

/// The records of a task that remain to be trained.
struct Task {
    position: u32,
    /// The range of the task's records before these.
    start: TaskStep,
    keys: Vec<u64>,
}

pub(super) struct Worker<'a> {
    coordinators: &'a Coordinators,
    data: &'a Data,
    session: Session,
    variable: VariableId,
    salt: u64,
    view: v1::TaskQueueView,
    sequence: u64,
}

impl<'a> Worker<'a> {
    pub(super) async fn join(coordinators: &'a Coordinators, data: &'a Data) -> Result<Self> {
        let job = Job::Existing(JOB.into());
        let session = Session::open(coordinators, &job, SessionOptions::worker(JOB)).await?;
        let table = downpour_probe::counting_table("updates");
        let salt = table.routing_salt();
        let variable = match session.state().view.variables.first() {
            Some(variable) => variable.id,
            None => session.define(&[table]).await?[0].variable.id,
        };
        let view = coordinators
            .define_task_queue(
                session.job(),
                session.id(),
                &data.plan,
                Some(Visit { number: 1, name: None, keeps_end: false }),
                None,
                data.first_cursor().map(Into::into),
            )
            .await?;
        Ok(Self { coordinators, data, session, variable, salt, view, sequence: 0 })
    }

    pub(super) async fn close(self) {
        // A session that cannot be closed expires.
        _ = self.session.close().await;
    }

    /// Returns the number of updates of each record.
    pub(super) async fn updates(&self) -> Result<Vec<f32>> {
        let keys = Vec::from_iter(0..self.data.records.get());
        let mut values = vec![0.0; keys.len()];
        let rows = TableRows { variable: self.variable, keys: &keys, values: &mut values };
        self.session.pull(&mut [rows], None).await?;
        Ok(values)
    }

    /// Trains until the job has completed all tasks.
    pub(super) async fn train(&mut self, rng: &mut Rng) -> Result<()> {
        let mut request = v1::AdvanceTaskQueueRequest::default();
        loop {
            request.started = 1 + u32::from(rng.below(REQUESTS_PER_GROUP) == 0);
            request.ahead = rng.below(2) as u32;
            let response = self.advance(std::mem::take(&mut request)).await?;
            if self.data.is_trained(&self.view) {
                return Ok(());
            }
            // The other worker may move the cursor before this proposal is sent.
            if let Some(cursor) = &response.cursor {
                request.stream = Some(Box::new(v1::StreamRequest {
                    revision: self.view.stream.as_ref().map(|stream| stream.revision),
                    proposal: Some(self.data.cut(cursor, rng)?),
                    ..v1::StreamRequest::default()
                }));
            }
            let mut tasks = Vec::new();
            for &position in &response.started {
                tasks.push(self.task(position, &response)?);
            }
            // A gradient cannot be divided, so a group would repeat what a shard already has.
            let is_new = |key: &u64| !self.data.begun.borrow().contains(key);
            if tasks.len() > 1 && tasks.iter().flat_map(|task| &task.keys).all(is_new) {
                request.done = self.train_group(&tasks, rng).await?;
            } else if let Some(task) = tasks.into_iter().next() {
                request.done.push(self.train_task(task, rng).await?);
            } else {
                self.pause(rng).await;
            }
        }
    }

    fn task(&self, position: u32, response: &v1::AdvanceTaskQueueResponse) -> Result<Task> {
        let task = task_number(self.data.plan.tasks, self.view.epoch, position);
        let records = match response.definitions.iter().find(|own| own.position == position) {
            Some(defined) => parse_range(&defined.definition)?,
            None => task * TASK_RECORDS..(task + 1) * TASK_RECORDS,
        };
        let offset = response.offsets.iter().find(|own| own.position == position);
        let rows = offset.map_or(0, |offset| offset.rows);
        let start = TaskStep { run: self.view.run, task, rows, floor: self.view.floor };
        Ok(Task { position, start, keys: Vec::from_iter(records.start + rows..records.end) })
    }

    /// Accumulates whole tasks, and trains them with one push that names a range of each.
    async fn train_group(&self, tasks: &[Task], rng: &mut Rng) -> Result<Vec<v1::TaskProgress>> {
        let keys = BTreeSet::from_iter(tasks.iter().flat_map(|task| task.keys.iter().copied()));
        let mut keys = Vec::from_iter(keys);
        self.data.begun.borrow_mut().extend(&keys);
        let end =
            |task: &Task| TaskStep { rows: task.start.rows + task.keys.len() as u64, ..task.start };
        let steps = Vec::from_iter(tasks.iter().map(end));
        self.pause(rng).await;
        let fails = !self.data.has_ended.get() && rng.below(2) == 0;
        let reached = [ShardId(rng.below(SHARDS.into()) as u32)];
        let mut marked_shards = MarkedShards::All;
        if fails {
            keys.retain(|&key| shard_of(key, self.salt, SHARDS) == reached[0]);
            marked_shards = MarkedShards::Listed(&reached);
        }
        self.push_ranges(&keys, &steps, marked_shards).await?.await?;
        ensure!(!fails, "the worker crashes during the push of a group");
        let done = |task: &Task| v1::TaskProgress {
            position: task.position,
            clock: 0,
            rows: end(task).rows,
        };
        Ok(tasks.iter().map(done).collect())
    }

    async fn train_task(&mut self, task: Task, rng: &mut Rng) -> Result<v1::TaskProgress> {
        let Task { position, start: mut step, keys } = task;
        self.data.begun.borrow_mut().extend(&keys);
        let batches = keys.chunks(BATCH_SIZE as usize);
        let fails = !self.data.has_ended.get() && rng.below(TASKS_PER_FAILURE) == 0;
        let failure = fails.then(|| rng.choose(&FAILURES));
        let failing_step = rng.below(batches.len() as u64);
        let mut tickets = Vec::new();
        for (index, batch) in (0..).zip(batches) {
            self.pause(rng).await;
            let failure = failure.filter(|_| index == failing_step);
            let mut batch = batch.to_vec();
            step.rows += batch.len() as u64;
            match failure {
                Some(Failure::HalfPush) => {
                    let reached = ShardId(rng.below(SHARDS.into()) as u32);
                    batch.retain(|&key| shard_of(key, self.salt, SHARDS) == reached);
                    self.push(&batch, step).await?.await?;
                    bail!("the worker crashes during a push");
                }
                Some(Failure::Crash) => {
                    drop(self.push(&batch, step).await?);
                    sleep(rng.millis(0, 10)).await;
                    bail!("the worker crashes");
                }
                Some(Failure::HandOver) => {
                    acknowledged(tickets).await?;
                    let rows = step.rows - batch.len() as u64;
                    self.leave(Some(v1::TaskProgress { position, clock: 0, rows })).await?;
                    bail!("the worker hands its task over");
                }
                Some(Failure::Zombie) => {
                    self.leave(None).await?;
                    sleep(rng.millis(0, 1500)).await;
                }
                None => {}
            }
            tickets.push(self.push(&batch, step).await?);
        }
        acknowledged(tickets).await?;
        ensure!(failure.is_none(), "the worker was a zombie");
        Ok(v1::TaskProgress { position, clock: 0, rows: step.rows })
    }

    /// Keeps the job slow, and thus cheap to simulate, until it has to finish.
    async fn pause(&self, rng: &mut Rng) {
        sleep(rng.millis(0, if self.data.has_ended.get() { 20 } else { 400 })).await;
    }

    async fn push(&self, keys: &[u64], step: TaskStep) -> Result<PushTicket> {
        self.push_ranges(keys, &[step], MarkedShards::None).await
    }

    async fn push_ranges(
        &self,
        keys: &[u64],
        steps: &[TaskStep],
        marked_shards: MarkedShards<'_>,
    ) -> Result<PushTicket> {
        let gradients = vec![-1.0; keys.len()];
        let rows = RowGradients { variable: self.variable, keys, gradients: (&gradients).into() };
        let batch = PushBatch { rows: vec![rows], steps, marked_shards, ..PushBatch::default() };
        Ok(self.session.push(&batch).await?)
    }

    async fn leave(&mut self, unfinished: Option<v1::TaskProgress>) -> Result<()> {
        let request = v1::AdvanceTaskQueueRequest { leave: true, unfinished, ..Default::default() };
        self.advance(request).await.map(drop)
    }

    async fn advance(
        &mut self,
        request: v1::AdvanceTaskQueueRequest,
    ) -> Result<v1::AdvanceTaskQueueResponse> {
        self.sequence += 1;
        let request = v1::AdvanceTaskQueueRequest {
            job: self.session.job().0,
            session: self.session.id().0,
            generation: self.view.generation,
            sequence: self.sequence,
            epoch: self.view.epoch,
            ..request
        };
        let mut response = self.coordinators.advance_task_queue(&request).await?;
        let view = response.task_queue.take_if(|view| view.generation == request.generation);
        self.view = view.context("the task queue was replaced")?;
        Ok(response)
    }
}

async fn acknowledged(tickets: Vec<PushTicket>) -> Result<()> {
    for ticket in tickets {
        ticket.await?;
    }
    Ok(())
}

fn parse_range(definition: &str) -> Result<Range<u64>> {
    let (start, end) = definition.split_once("..").context("a definition is not a range")?;
    Ok(start.parse()?..end.parse()?)
}
