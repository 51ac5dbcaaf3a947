//! A task resumes exactly where its last worker handed it over (docs/internals/protocol.md 7.10).
//!
//! One client plays a succession of workers. Each trains some rows, and then leaves or vanishes.
//! From the second epoch on, one record kills or fails them until the queue has it skipped (7.20).

use std::rc::Rc;

use anyhow::{Context as _, Result, bail, ensure};
use downpour_client::{Coordinators, Error, SessionKind};
use downpour_core::id::{JobId, SessionId};
use downpour_core::model::spec::JobSpec;
use downpour_core::protocol::task_queue::{
    DIVIDED_FROM, EPOCHS_MAX, Plan, SKIPPED_FROM, Suspect, divide_batch, task_number,
};
use downpour_proto::v1;
use tokio::time::sleep;

use crate::cluster;
use crate::rng::Rng;
use crate::shared::{Phase, Shared, increment};

const INVARIANT: &str = "a hand-over neither skips nor repeats a row";
const ATTEMPTS: &str = "deaths count as attempts, and stops do not";
const TASKS: u32 = 2;
const TASK_ROWS: u64 = 10;
/// The record of an epoch's first task that kills its worker.
const DEADLY_ROW: u64 = 4;

/// What the workers have reported, in rows since the start of the first epoch. They run one after
/// another and train the tasks in order, so one number describes the whole queue.
#[derive(Default)]
struct Reported {
    generation: u64,
    /// The position in the latest report that was answered.
    confirmed: u64,
    /// The position in the latest report that was sent.
    sent: u64,
}

/// The bounds on the failures that the queue may have counted. A reported one is like a death.
#[derive(Default)]
struct Deaths {
    /// The workers that may have died since a task was last completed.
    possible: u32,
    /// An unfinished task, and the count that its deadly record must have.
    certain: (u64, u32),
}

impl Deaths {
    fn check(&self, shared: &Shared, task: u64, suspects: &[Suspect]) {
        let least = if self.certain.0 == task { self.certain.1 } else { 0 };
        for row in 0..TASK_ROWS {
            let failures = failures_of(suspects, row);
            let expected = match row {
                DEADLY_ROW => least..=self.possible,
                _ => 0..=self.possible.min(DIVIDED_FROM),
            };
            if !expected.contains(&failures) {
                let details = format!("row {row} has {failures} failures, not {expected:?}");
                return shared.report_violation(ATTEMPTS, details);
            }
        }
    }
}

fn failures_of(suspects: &[Suspect], row: u64) -> u32 {
    divide_batch(suspects, &[row], 1).first().map_or(0, |(_, failures)| *failures)
}

/// Returns the part of a batch that has the deadly record.
fn deadly_part(task: u64, suspects: &[Suspect], batch: &[u64]) -> Option<Suspect> {
    let parts = divide_batch(suspects, batch, 1).into_iter();
    let mut parts = parts.map(|(indices, failures)| Suspect {
        task,
        rows: batch[indices.start]..batch[indices.end - 1] + 1,
        failures,
        records: indices.len() as u64,
    });
    parts.find(|part| part.rows.contains(&DEADLY_ROW))
}

pub(crate) async fn run(shared: Rc<Shared>) -> turmoil::Result {
    let coordinators = cluster::coordinators();
    let mut rng = Rng::new(shared.seed, 800);
    let mut reported = Reported::default();
    let mut deaths = Deaths::default();
    let mut previous = None;
    let mut spec = cluster::job(&shared);
    // With an unfinished queue, the probe's job would be restored instead of rolled back.
    if shared.settings.rolls_back {
        spec = downpour_probe::job("reader", 1, shared.replicas);
    }
    shared.wait_for(Phase::Faults).await;
    while shared.phase.get() == Phase::Faults {
        let worked = async {
            let worker = replace_session(&coordinators, &spec, &mut previous).await?;
            work(&shared, &coordinators, worker, &mut rng, &mut reported, &mut deaths).await
        };
        if let Err(error) = worked.await {
            tracing::info!("the reader client failed: {error:#}");
        }
        // Quick restarts let most seeds get past the record.
        let is_failing = deaths.certain.1 > 0;
        sleep(if is_failing { rng.millis(20, 100) } else { rng.millis(200, 1500) }).await;
    }
    // A session that expired later would change the shards while they are compared.
    if let Some((job, session)) = previous {
        _ = coordinators.close_session(job, session).await;
    }
    increment(&shared.quiet);
    Ok(())
}

/// Closes the previous worker's session, so that its delayed requests fail, and opens another.
async fn replace_session(
    coordinators: &Coordinators,
    spec: &JobSpec,
    previous: &mut Option<(JobId, SessionId)>,
) -> Result<(JobId, SessionId)> {
    if let Some((job, session)) = *previous {
        coordinators.close_session(job, session).await?;
        *previous = None;
    }
    let job = match coordinators.job(&spec.name).await {
        Err(Error::NotFound { .. }) => coordinators.create_job(spec).await?.0.job,
        view => view?.job,
    };
    let opened = coordinators.open_session(job, "reader", SessionKind::Worker).await?;
    Ok(*previous.insert((job, SessionId(opened.session))))
}

async fn work(
    shared: &Shared,
    coordinators: &Coordinators,
    (job, session): (JobId, SessionId),
    rng: &mut Rng,
    reported: &mut Reported,
    deaths: &mut Deaths,
) -> Result<()> {
    let plan = Plan {
        data: "simulated".into(),
        tasks: TASKS,
        epochs: EPOCHS_MAX,
        seed: 0,
        shuffled: true,
        buffer_tasks: TASKS,
        shape: Default::default(),
        batch_size: 1,
    };
    let view = coordinators.define_task_queue(job, session, &plan, None, None, None).await?;
    let generation = view.generation;
    let mut request = v1::AdvanceTaskQueueRequest {
        job: job.0,
        session: session.0,
        generation,
        sequence: 1,
        epoch: view.epoch,
        started: 1,
        ..v1::AdvanceTaskQueueRequest::default()
    };
    let granted = coordinators.advance_task_queue(&request).await;
    let granted = granted.inspect_err(|_| deaths.possible += 1)?;
    let position = *granted.started.first().context("the queue has granted no task")?;
    let offset = granted.offsets.first().map_or(0, |offset| offset.rows);
    let task_start = (view.epoch * u64::from(TASKS) + u64::from(position)) * TASK_ROWS;
    let resumed = task_start + offset;
    let is_expected = if generation == reported.generation {
        resumed == reported.confirmed || resumed == reported.sent
    } else {
        reported.generation == 0
    };
    if !is_expected || view.samples != resumed {
        let Reported { confirmed, sent, .. } = reported;
        let samples = view.samples;
        shared.report_violation(
            INVARIANT,
            format!("resumed at row {resumed} with {samples} samples, not {confirmed} or {sent}"),
        );
    }
    *reported = Reported { generation, confirmed: resumed, sent: resumed };
    let task = task_number(TASKS, view.epoch, position);
    let suspects = granted.suspects.iter().copied().map(Suspect::try_from);
    let suspects = suspects.collect::<Result<Vec<_>, _>>()?;
    deaths.check(shared, task, &suspects);
    deaths.possible += 1;
    let skipped = task.saturating_sub(1) / u64::from(TASKS);
    if view.failed_records != skipped {
        let details = format!("{} records have failed, not {skipped}", view.failed_records);
        shared.report_violation(ATTEMPTS, details);
    }
    shared.skipped_records.set(skipped);

    sleep(rng.millis(0, 300)).await;
    ensure!(rng.below(5) > 0, "the worker vanishes without a report");
    let mut rows = (offset + 1 + rng.below(TASK_ROWS)).min(TASK_ROWS);
    let deadly = deadly_part(task, &suspects, &Vec::from_iter(offset..rows));
    let deadly = deadly.filter(|part| part.failures < SKIPPED_FROM);
    let mut reported_failures = None;
    if let Some(part) = deadly.filter(|_| view.epoch > 0 && position == 0) {
        let failed = part.after_failure();
        if part.failures > 0 {
            let trying = vec![(&failed).into()];
            request.sequence += 1;
            request.attempts = Some(Box::new(v1::AttemptReport { trying, ..Default::default() }));
            coordinators.advance_task_queue(&request).await?;
            request.attempts = None;
        }
        match rng.below(4) {
            // The worker is stopped just before the record.
            0 => {}
            // Its program raises an exception.
            1 => {
                reported_failures = Some(failed.failures);
                let failed = vec![(&failed).into()];
                let report = v1::AttemptReport { failed, ..Default::default() };
                request.attempts = Some(Box::new(report));
            }
            _ => {
                deaths.certain = (task, failed.failures);
                bail!("a record kills the worker");
            }
        }
        rows = offset;
    }
    let progress = v1::TaskProgress { position, clock: 0, rows };
    if rows == TASK_ROWS {
        request.done.push(progress);
    } else {
        request.unfinished = Some(progress);
    }
    request.sequence += 1;
    request.leave = true;
    reported.sent = task_start + rows;
    coordinators.advance_task_queue(&request).await?;
    reported.confirmed = reported.sent;
    match reported_failures {
        Some(failures) => deaths.certain = (task, failures),
        None if rows == TASK_ROWS => *deaths = Deaths::default(),
        None => deaths.possible -= 1,
    }
    Ok(())
}
