//! Each round without backup workers has exactly the members that have a batch for it, and does
//! what they have voted for (docs/internals/protocol.md 7.18 and 7.19).
//!
//! Three workers make passes of different lengths. They start late, pause between steps and passes,
//! measure their gradients and overflow, and one may be killed in the middle of a round. Meanwhile,
//! the job is resharded. Each step has rows of its own, whose value shows who was in its round.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use downpour_client::{
    Clock, Coordinators, Error, Job, PushBatch, PushOutcome, RoundEnd, RoundOptions, RowGradients,
    Session, SessionOptions, StepRound, TableRows,
};
use downpour_core::id::{JobId, VariableId};
use downpour_core::model::spec::JobSpec;
use downpour_core::protocol::clocks::RoundEffect;
use downpour_core::protocol::consistency::{Consistency, Mode};
use downpour_core::protocol::roster::{Membership, Presence};
use tokio::time::{sleep, timeout};
use tokio::try_join;

use super::operator::reshard;
use crate::clients::RETRY_DELAY;
use crate::cluster;
use crate::rng::Rng;
use crate::shared::{Phase, Shared, increment};

const INVARIANT: &str = "a round has all of its members";
const TABLE: VariableId = VariableId(1);
/// What each worker adds to the rows of a step. Every subset has another, exact mean.
const SHARES: [f32; 3] = [6.0, 60.0, 600.0];
const PASSES: u64 = 3;
/// The steps of worker 0 in each pass. It is never killed, so it ends each round on all shards.
const PASS_STEPS: u64 = 4;
const STEP_KEYS: u64 = 6;
const RUN_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn run(shared: Rc<Shared>) -> turmoil::Result {
    // The other seeds save the time, and the replicas would reach the failpoints of a planned move.
    if shared.seed.is_multiple_of(2) || shared.crash.is_some() {
        return Ok(());
    }
    shared.wait_for(Phase::Faults).await;
    let coordinators = cluster::coordinators();
    for number in 0.. {
        let phase = shared.phase.get();
        let run = Run::new(&shared, &coordinators, number);
        let outcome = timeout(RUN_TIMEOUT, Box::pin(run.train())).await;
        tracing::info!(?outcome, "the run of job {} has ended", run.job);
        if let Ok(view) = coordinators.job(&run.job).await {
            _ = coordinators.delete_job(view.job).await;
        }
        let has_succeeded = matches!(outcome, Ok(Ok(())));
        if !has_succeeded && phase == Phase::Verification {
            shared.report_violation("rounds end without faults", format!("{outcome:?}"));
        }
        if has_succeeded && shared.phase.get() > Phase::Faults {
            break;
        }
        sleep(RETRY_DELAY).await;
    }
    Ok(())
}

/// What happens in one step of all workers.
#[derive(Clone, Copy)]
struct Step {
    has_batch: [bool; 3],
    measures: bool,
    /// The worker whose gradient is not finite.
    overflows: Option<usize>,
    /// The worker that is killed while it contributes.
    dies: Option<usize>,
}

impl Step {
    /// Returns the mean share of the workers with a batch, other than `missing`.
    fn mean(&self, missing: Option<usize>) -> f32 {
        let members = (0..SHARES.len()).filter(|at| self.has_batch[*at] && Some(*at) != missing);
        let shares = Vec::from_iter(members.map(|at| SHARES[at]));
        shares.iter().sum::<f32>() / shares.len() as f32
    }

    /// Returns true if the step's rows may end with `value`.
    fn allows(&self, value: f32) -> bool {
        match self.overflows {
            Some(_) => value == 0.0,
            None => value == self.mean(None) || value == self.mean(self.dies),
        }
    }
}

struct Run<'a> {
    shared: &'a Shared,
    coordinators: &'a Coordinators,
    number: u64,
    job: String,
    steps: Vec<Step>,
    /// The number of workers that have ended.
    ended: Cell<u32>,
}

impl<'a> Run<'a> {
    fn new(shared: &'a Shared, coordinators: &'a Coordinators, number: u64) -> Self {
        let job = format!("rounds-{number}");
        let ended = Cell::new(0);
        let mut run = Self { shared, coordinators, number, job, steps: Vec::new(), ended };
        let mut rng = run.rng(0);
        let mut dead = None;
        for _ in 0..PASSES {
            let lengths = [PASS_STEPS, 1 + rng.below(PASS_STEPS), 1 + rng.below(PASS_STEPS)];
            for index in 0..PASS_STEPS {
                let has_batch = [0, 1, 2].map(|at| index < lengths[at] && dead != Some(at));
                let chosen = Some(rng.below(3) as usize).filter(|at| has_batch[*at]);
                let event = rng.below(5);
                let overflows = chosen.filter(|_| event == 0);
                // Rounds would wait for a worker that dies before any other has come.
                let may_die = dead.is_none() && !run.steps.is_empty();
                let dies = chosen.filter(|at| event == 1 && *at > 0 && may_die);
                dead = dead.or(dies);
                run.steps.push(Step { has_batch, measures: rng.below(3) == 0, overflows, dies });
            }
        }
        run
    }

    fn rng(&self, stream: u64) -> Rng {
        Rng::new(self.shared.seed, 300_000 + 8 * self.number + stream)
    }

    async fn train(&self) -> Result<()> {
        let min_in_sync = self.shared.settings.min_in_sync;
        let spec = JobSpec { min_in_sync, ..downpour_probe::job(&self.job, 3, 2) };
        let options = SessionOptions::worker("observer");
        let observer = Session::open(self.coordinators, &Job::Create(spec), options).await?;
        observer.define(&[downpour_probe::counting_table("rows")]).await?;
        let sync = Consistency::all(Mode::Sync { backup_workers: 0 });
        self.coordinators.set_consistency(observer.job(), &sync).await?;
        let mut states = observer.watch();
        let rolled_back = states.wait_for(|state| !state.view.requests.rollbacks.is_empty());
        let work = |worker| Box::pin(self.work(worker));
        let all = async { try_join!(work(0), work(1), work(2), self.reshard(observer.job())) };
        tokio::select! {
            biased;
            _ = rolled_back => bail!("a shard was rolled back"),
            outcome = Box::pin(all) => outcome.map(drop),
        }
    }

    /// Reshards the job until the workers have ended. Without faults, no round may prevent that.
    async fn reshard(&self, job: JobId) -> Result<()> {
        let mut rng = self.rng(1);
        loop {
            sleep(rng.millis(300, 4000)).await;
            if self.ended.get() as usize == SHARES.len() {
                return Ok(());
            }
            let is_calm = self.shared.phase.get() == Phase::Verification;
            let is_resharded = reshard(self.coordinators, &self.job, job, &mut rng).await?;
            // The contribution of a killed worker keeps its round open.
            let has_kill = self.steps.iter().any(|step| step.dies.is_some());
            ensure!(is_resharded || has_kill || !is_calm, "a reshard has failed");
        }
    }

    async fn work(&self, worker: usize) -> Result<()> {
        let mut rng = self.rng(2 + worker as u64);
        sleep(rng.millis(0, 2000)).await;
        let workers = SHARES.len() as u32;
        let membership = Some(Membership { worker: worker as u32, workers, ..Default::default() });
        let options = SessionOptions {
            rounds: RoundOptions { membership, ..RoundOptions::default() },
            ..SessionOptions::worker(format!("worker-{worker}"))
        };
        let job = Job::Existing(self.job.clone());
        let session = Session::open(self.coordinators, &job, options).await?;
        Box::pin(self.make_passes(&session, worker, &mut rng)).await?;
        // This stands for the expiry of a killed worker's session.
        sleep(rng.millis(0, 1000)).await;
        session.close().await?;
        increment(&self.ended);
        Ok(())
    }

    /// Returns after the last pass, or when the worker is killed.
    async fn make_passes(&self, session: &Session, worker: usize, rng: &mut Rng) -> Result<()> {
        for first in (0..PASSES).map(|pass| pass * PASS_STEPS) {
            let mut clock = Clock::new(session);
            for index in first..first + PASS_STEPS {
                let step = self.steps[index as usize];
                if !step.has_batch[worker] {
                    break;
                }
                clock.start_step().await?;
                let longest = rng.choose(&[50, 50, 50, 800]);
                sleep(rng.millis(0, longest)).await;
                let share = Share { session, worker, index };
                let overflows = step.overflows == Some(worker);
                let vote = |vote| if overflows { RoundEffect::Overflow } else { vote };
                if step.measures {
                    let end = share.end_round(&mut clock, vote(RoundEffect::Measure)).await?;
                    self.check_end(index, &end, RoundEffect::Measure).await?;
                }
                let ending = share.end_round(&mut clock, vote(RoundEffect::Update));
                if step.dies == Some(worker) {
                    _ = timeout(rng.millis(0, 120), ending).await;
                    return Ok(());
                }
                self.check_end(index, &ending.await?, RoundEffect::Update).await?;
                self.check_rows(session, index).await?;
            }
            clock.leave_as(Presence::Finished).await?;
            sleep(rng.millis(0, 800)).await;
        }
        Ok(Clock::new(session).leave_as(Presence::Done).await?)
    }

    async fn check_end(&self, index: u64, end: &RoundEnd, vote: RoundEffect) -> Result<()> {
        let step = self.steps[index as usize];
        let effect = if step.overflows.is_some() { RoundEffect::Overflow } else { vote };
        let squared_norm = STEP_KEYS as f64 * f64::from(step.mean(None)).powi(2);
        let has_norm = effect != RoundEffect::Measure || end.measured == squared_norm;
        if end.effect == effect && has_norm {
            return Ok(());
        }
        let found = (end.effect, end.measured);
        self.fail(format!("step {index} ends with {found:?}, not {:?}", (effect, squared_norm)))
            .await
    }

    /// Checks the rows of all steps up to `last`.
    async fn check_rows(&self, session: &Session, last: u64) -> Result<()> {
        let keys = &Vec::from_iter(0..(last + 1) * STEP_KEYS);
        let mut values = vec![0.0; keys.len()];
        session.pull(&mut [TableRows { variable: TABLE, keys, values: &mut values }], None).await?;
        for (index, rows) in values.chunks(STEP_KEYS as usize).enumerate() {
            let step = self.steps[index];
            if !step.allows(rows[0]) || rows.iter().any(|row| *row != rows[0]) {
                let expected = if step.overflows.is_some() { 0.0 } else { step.mean(None) };
                return self.fail(format!("step {index} has added {rows:?}, not {expected}")).await;
            }
        }
        Ok(())
    }

    async fn fail(&self, details: String) -> Result<()> {
        let view = self.coordinators.job(&self.job).await?;
        ensure!(view.requests.rollbacks.is_empty(), "a shard was rolled back");
        self.shared.report_violation(INVARIANT, format!("in job {}, {details}", self.job));
        bail!("{details}")
    }
}

/// A worker's gradient in one step.
struct Share<'a> {
    session: &'a Session,
    worker: usize,
    index: u64,
}

impl Share<'_> {
    async fn end_round(&self, clock: &mut Clock, vote: RoundEffect) -> Result<RoundEnd, Error> {
        Box::pin(clock.end_round(vote, |round, _| self.push(round))).await
    }

    async fn push(&self, round: Option<StepRound>) -> Result<PushOutcome, Error> {
        let keys = &Vec::from_iter(self.index * STEP_KEYS..(self.index + 1) * STEP_KEYS);
        let gradients = vec![-SHARES[self.worker]; keys.len()];
        let rows = vec![RowGradients { variable: TABLE, keys, gradients: (&gradients).into() }];
        let batch = PushBatch { rows, round, ..PushBatch::default() };
        self.session.push(&batch).await?.await?.applied_to_known_keys()
    }
}
