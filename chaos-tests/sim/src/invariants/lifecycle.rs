//! Claimed work is done before training and never after it, and a job is replaced once, when all of
//! its workers have asked (docs/internals/protocol.md 7.15 and 8.15).
//!
//! Two workers take a third job through its whole life, again and again. A fault may end a round
//! early, but one must complete after the faults.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use downpour_client::{
    Assignment, Content, Coordinators, Error, Job, PushBatch, RowGradients, Session,
    SessionOptions, TableRows,
};
use downpour_core::id::{JobId, ShardId, VariableId};
use downpour_core::model::spec::JobSpec;
use downpour_core::protocol::claims::Work;
use downpour_core::protocol::task_queue::Plan;
use downpour_proto::v1::{self, replace_job_request::Goal};
use downpour_ps::host::inspect;
use tokio::time::{sleep, timeout};
use tokio::try_join;

use crate::clients::RETRY_DELAY;
use crate::cluster::{self, CHECKPOINTS};
use crate::invariants::operator::take_checkpoint;
use crate::rng::Rng;
use crate::shared::{Phase, Shared};

const JOB: &str = "lifecycle";
const TABLE_NAME: &str = "rows";
const TABLE: VariableId = VariableId(1);
const PARTS: u32 = 4;
const PART_ROWS: u64 = 4;
/// The value of each row after the warm start, and after one step of each worker.
const COPIED: f32 = 10.0;
const TRAINED: f32 = 12.0;
const IMPORTED: f32 = 20.0;
const PATIENCE: Duration = Duration::from_millis(800);
const SAVE_DELAY: Duration = Duration::from_millis(400);
/// A job that loses a shard before its first checkpoint never recovers.
const ROUND_TIMEOUT: Duration = Duration::from_secs(45);

pub(crate) async fn run(shared: Rc<Shared>) -> turmoil::Result {
    // The replicas of another job would reach the failpoints of the planned move.
    if shared.crash.is_some() {
        return Ok(());
    }
    inspect::delay_saves(JOB, ShardId(0), SAVE_DELAY);
    shared.wait_for(Phase::Faults).await;
    let coordinators = cluster::coordinators();
    for number in 0.. {
        let round = Round { shared: &shared, coordinators: &coordinators, number };
        match timeout(ROUND_TIMEOUT, Box::pin(round.run())).await {
            Ok(Ok(())) if shared.phase.get() > Phase::Faults => break,
            outcome => tracing::info!(number, ?outcome, "a round of job {JOB} has ended"),
        }
        sleep(RETRY_DELAY).await;
    }
    Ok(())
}

struct Round<'a> {
    shared: &'a Shared,
    coordinators: &'a Coordinators,
    number: u64,
}

impl Round<'_> {
    async fn run(&self) -> Result<()> {
        let chief = self.start_fresh().await?;
        chief.claim(Work::WarmStart, PATIENCE).declare(PARTS, String::new()).await?;
        chief.define(&[downpour_probe::counting_table(TABLE_NAME)]).await?;
        let other = self.replace(1, None, Goal::ChiefsFresh(true)).await?;
        let (chief, other) = try_join!(self.warm_start(0, chief), self.warm_start(1, other))?;
        self.check_rows("a claim is done before training, and not after", &chief, TRAINED).await?;

        let goal = if self.rng(2).below(3) == 0 {
            self.end_with_worse_model(&chief).await?
        } else {
            self.import_while_saving(&chief).await?
        };
        let early = self.replace(0, Some(&chief), goal.clone());
        let (chief, other) = try_join!(early, self.replace_late(&other, goal))?;
        self.check_same_job(&chief, &other);
        self.check_rows("a checkpoint has no later import or step", &other, TRAINED).await?;

        self.coordinators.delete_job(chief.job()).await?;
        // A resume rightly replaces a job that a fault has just destroyed.
        let is_calm = self.shared.phase.get() > Phase::Faults;
        let goal = || Goal::Resume(v1::ResumeGoal { replicas: 0, trains: true });
        let (chief, other) =
            try_join!(self.replace(0, None, goal()), self.replace(1, None, goal()))?;
        if is_calm {
            self.check_same_job(&chief, &other);
        }
        if other.claim(Work::WarmStart, PATIENCE).take().await?.is_some() {
            self.shared.report_violation("a finished claim stays finished", "it was granted again");
        }
        self.check_rows("a resume gets the restored model", &other, TRAINED).await
    }

    fn rng(&self, stream: u64) -> Rng {
        Rng::new(self.shared.seed, 100_000 + 4 * self.number + stream)
    }

    async fn join(&self, worker: u64) -> Result<Session> {
        let options = SessionOptions::worker(worker.to_string());
        Ok(Session::open(self.coordinators, &Job::Existing(JOB.into()), options).await?)
    }

    async fn current_job(&self) -> Result<JobId> {
        let status = self.coordinators.brief_status(JOB, false).await?;
        Ok(JobId(status.and_then(|status| status.view).map_or(0, |view| view.job)))
    }

    async fn start_fresh(&self) -> Result<Session> {
        let min_in_sync = self.shared.settings.min_in_sync;
        let spec = JobSpec { min_in_sync, ..downpour_probe::job(JOB, 2, 2) };
        let chief = self.replace(0, None, Goal::Fresh((&spec).into())).await?;
        if !chief.state().view.variables.is_empty() {
            self.shared.report_violation("a fresh job is empty", "it has variables");
        }
        Ok(chief)
    }

    /// Leaves the job, asks for `goal`, and joins the successor.
    async fn replace(&self, worker: u64, session: Option<&Session>, goal: Goal) -> Result<Session> {
        let job = match session {
            Some(session) => session.close().await.map(|()| session.job())?,
            None => self.current_job().await?,
        };
        let request = v1::ReplaceJobRequest {
            name: JOB.into(),
            job: job.0,
            worker: worker.to_string(),
            session: session.map_or(0, |session| session.id().0),
            waited_ms: 0,
            location: CHECKPOINTS.into(),
            goal: Some(goal),
        };
        self.coordinators.replace_job(request).await??;
        self.join(worker).await
    }

    async fn replace_late(&self, session: &Session, goal: Goal) -> Result<Session> {
        let sleeping = async {
            sleep(self.rng(3).millis(0, 2000)).await;
            self.current_job().await
        };
        // A session that has been cut off for longer may have expired, or be passed over.
        if timeout(Duration::from_secs(5), sleeping).await?? != session.job()
            && matches!(session.ended(), None | Some(Error::JobDeleted))
        {
            self.shared.report_violation("a restore waits for all workers", "one was left out");
        }
        self.replace(1, Some(session), goal).await
    }

    /// Helps to copy the rows, in as many sessions as it takes, and then trains one step.
    async fn warm_start(&self, worker: u64, mut session: Session) -> Result<Session> {
        let mut rng = self.rng(worker);
        while let Err(error) = copy(&session, &mut rng).await {
            tracing::info!("a worker of job {JOB} starts again: {error:#}");
            session.close().await?;
            session = self.join(worker).await?;
        }
        train(&session).await?;
        Ok(session)
    }

    /// Returns a checkpoint that had started before the import.
    async fn import_while_saving(&self, session: &Session) -> Result<Goal> {
        let job = session.job();
        let name = self.coordinators.create_checkpoint(job, CHECKPOINTS, false).await?.checkpoint;
        let claim = session.claim(Work::Import(TABLE_NAME.into()), PATIENCE);
        claim.take().await?;
        assign(session, &keys(), IMPORTED).await?;
        ensure!(claim.finish().await?, "a shard was rolled back");
        self.check_rows("an import writes all rows", session, IMPORTED).await?;
        let ended =
            self.coordinators.wait_for_checkpoint(job, &name, ROUND_TIMEOUT, |_| ()).await?;
        ensure!(ended.error.is_empty(), "a checkpoint failed: {}", ended.error);
        Ok(Goal::Checkpoint(v1::CheckpointGoal {
            uri: CHECKPOINTS.into(),
            job: JOB.into(),
            checkpoint: name,
            is_starting: false,
        }))
    }

    /// Validates twice with a step in between, and stops early.
    async fn end_with_worse_model(&self, session: &Session) -> Result<Goal> {
        let checkpoint = take_checkpoint(self.coordinators, JOB, false, ROUND_TIMEOUT).await?;
        let best = v1::BestCheckpoint { uri: CHECKPOINTS.into(), job: JOB.into(), checkpoint };
        train(session).await?;
        let plan = Plan { tasks: 1, buffer_tasks: 1, ..Plan::stream("files".into(), 1) };
        let job = session.job();
        let defined =
            self.coordinators.define_task_queue(job, session.id(), &plan, None, None, None);
        let generation = defined.await?.generation;
        let result = |best: Option<v1::BestCheckpoint>| {
            let stop = best.is_none();
            Some(v1::ValidationResult { state: "{}".into(), best, stop, keep_best: true })
        };
        for (phase, result) in (0..).zip([None, result(Some(best)), None, result(None)]) {
            let schedule = Some(v1::ValidationSchedule::default());
            let parked_at = Some(1);
            let request = v1::AdvanceTaskQueueRequest {
                job: job.0,
                session: session.id().0,
                generation,
                sequence: phase + 1,
                validation: Some(v1::ValidationRequest {
                    schedule,
                    phase,
                    parked_at,
                    result,
                    wants_stop: phase == 2,
                }),
                ..v1::AdvanceTaskQueueRequest::default()
            };
            self.coordinators.advance_task_queue(&request).await?;
        }
        Ok(Goal::Best(true))
    }

    fn check_same_job(&self, chief: &Session, other: &Session) {
        if chief.job() != other.job() {
            let details = format!("the workers are in jobs {} and {}", chief.job(), other.job());
            self.shared.report_violation("a job is replaced once", details);
        }
    }

    async fn check_rows(&self, invariant: &str, session: &Session, expected: f32) -> Result<()> {
        let keys = &keys();
        let mut values = vec![0.0; keys.len()];
        session.pull(&mut [TableRows { variable: TABLE, keys, values: &mut values }], None).await?;
        let view = self.coordinators.job(JOB).await?;
        ensure!(view.requests.rollbacks.is_empty(), "a shard was rolled back");
        if values.iter().any(|&value| value != expected) {
            self.shared.report_violation(invariant, format!("{values:?}, not {expected}"));
        }
        Ok(())
    }
}

/// Copies parts until none is left. In the middle of one, the worker may crash, hang or give up.
async fn copy(session: &Session, rng: &mut Rng) -> Result<()> {
    let mut claim = session.claim(Work::WarmStart, PATIENCE);
    while let Some(part) = claim.take().await? {
        let first = u64::from(part) * PART_ROWS;
        assign(session, &[first], COPIED).await?;
        claim.report_progress().await?;
        match rng.below(8) {
            0 => bail!("the worker crashes"),
            1 => sleep(3 * PATIENCE).await,
            2 => {
                claim.release().await?;
                continue;
            }
            _ => {}
        }
        assign(session, &Vec::from_iter(first + 1..first + PART_ROWS), COPIED).await?;
        claim.finish().await?;
    }
    Ok(())
}

fn keys() -> Vec<u64> {
    (0..u64::from(PARTS) * PART_ROWS).collect()
}

async fn assign(session: &Session, keys: &[u64], value: f32) -> Result<()> {
    let values = &vec![value; keys.len()];
    let content = Content::Weights;
    Ok(session
        .assign(Assignment { variable: TABLE, keys, values, content, imported: false })
        .await?)
}

/// Adds 1 to each row.
async fn train(session: &Session) -> Result<()> {
    let keys = keys();
    let gradients = vec![-1.0; keys.len()];
    let rows = RowGradients { variable: TABLE, keys: &keys, gradients: (&gradients).into() };
    let batch = PushBatch { rows: vec![rows], ..PushBatch::default() };
    session.push(&batch).await?.await?.applied()?;
    Ok(())
}
