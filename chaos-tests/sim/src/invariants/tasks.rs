//! A task resumes exactly where its last worker handed it over (docs/internals/protocol.md 7.10).
//!
//! One client plays a succession of workers. Each trains some rows, and then leaves or vanishes.

use std::rc::Rc;

use anyhow::{Context as _, Result, ensure};
use downpour_client::{Coordinators, Error, SessionKind};
use downpour_core::id::{JobId, SessionId};
use downpour_core::model::spec::JobSpec;
use downpour_core::protocol::task_queue::{EPOCHS_MAX, Plan};
use downpour_proto::v1;
use tokio::time::sleep;

use crate::cluster;
use crate::rng::Rng;
use crate::shared::{Phase, Shared, increment};

const INVARIANT: &str = "a hand-over neither skips nor repeats a row";
const TASKS: u32 = 2;
const TASK_ROWS: u64 = 10;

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

pub(crate) async fn run(shared: Rc<Shared>) -> turmoil::Result {
    let coordinators = cluster::coordinators();
    let mut rng = Rng::new(shared.seed, 800);
    let mut reported = Reported::default();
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
            work(&shared, &coordinators, worker, &mut rng, &mut reported).await
        };
        if let Err(error) = worked.await {
            tracing::info!("the reader client failed: {error:#}");
        }
        sleep(rng.millis(200, 1500)).await;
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
    let granted = coordinators.advance_task_queue(&request).await?;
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

    sleep(rng.millis(0, 300)).await;
    ensure!(rng.below(5) > 0, "the worker vanishes without a report");
    let rows = (offset + 1 + rng.below(TASK_ROWS)).min(TASK_ROWS);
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
    Ok(())
}
