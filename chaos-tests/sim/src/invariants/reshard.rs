//! A job that gets other shards keeps every acknowledged push, and applies none twice
//! (docs/internals/protocol.md 8.16).
//!
//! A worker and an operator push while their job is resharded twice, and another worker deletes
//! rows. Only the workers stop at the barrier. A fault may end a round early, but one must complete
//! after the faults.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use downpour_client::{
    Coordinators, DenseCache, DenseTensor, Job, PushBatch, RowGradients, Session, SessionKind,
    SessionOptions, TableRows,
};
use downpour_core::id::{JobId, VariableId};
use downpour_core::model::spec::{DenseSpec, JobSpec, Shape, VariableSpec};
use tokio::time::{sleep, timeout};
use tokio::try_join;

use super::deletions::Deleter;
use super::operator::reshard;
use crate::clients::RETRY_DELAY;
use crate::cluster;
use crate::rng::Rng;
use crate::shared::{Phase, Shared};

const INVARIANT: &str = "a reshard applies every push once";
const TABLE: VariableId = VariableId(1);
const DENSE: VariableId = VariableId(2);
const DENSE_FLOATS: usize = 40;
/// Each push adds 1 to these rows.
const WORKER_KEYS: Range<u64> = 0..16;
const OPERATOR_KEYS: Range<u64> = 16..32;
/// Step `n` of the worker also adds 1 to this row plus `n`, which no later increment then has.
const FIRST_STEP_KEY: u64 = 1000;
const ROUND_TIMEOUT: Duration = Duration::from_secs(45);

pub(crate) async fn run(shared: Rc<Shared>) -> turmoil::Result {
    // The other seeds save the time, and the replicas would reach the failpoints of a planned move.
    if shared.seed % 8 < 6 || shared.crash.is_some() {
        return Ok(());
    }
    shared.wait_for(Phase::Faults).await;
    let coordinators = cluster::coordinators();
    for number in 0.. {
        let round = Round {
            shared: &shared,
            coordinators: &coordinators,
            number,
            job: format!("resharded-{number}"),
            is_over: Cell::new(false),
        };
        let outcome = timeout(ROUND_TIMEOUT, Box::pin(round.run())).await;
        tracing::info!(?outcome, "the round of job {} has ended", round.job);
        if let Ok(view) = coordinators.job(&round.job).await {
            _ = coordinators.delete_job(view.job).await;
        }
        if matches!(outcome, Ok(Ok(()))) && shared.phase.get() > Phase::Faults {
            break;
        }
        sleep(RETRY_DELAY).await;
    }
    Ok(())
}

struct Round<'a> {
    shared: &'a Shared,
    coordinators: &'a Coordinators,
    number: u64,
    job: String,
    is_over: Cell<bool>,
}

/// The pushes of the operator.
#[derive(Default)]
struct Tally {
    acknowledged: u64,
    unknown: u64,
}

impl Round<'_> {
    async fn run(&self) -> Result<()> {
        let min_in_sync = self.shared.settings.min_in_sync;
        let spec = JobSpec { min_in_sync, ..downpour_probe::job(&self.job, 2, 2) };
        let options = SessionOptions::worker("worker");
        let worker = Session::open(self.coordinators, &Job::Create(spec), options).await?;
        let table = downpour_probe::counting_table("rows");
        let blocks = DenseSpec { shape: vec![DENSE_FLOATS as u64], block_floats: 8, striped: true };
        let dense = VariableSpec { name: "dense".into(), shape: Shape::Dense(blocks), ..table };
        worker.define_with_values(&[table, dense], &[&[], &[0.0; DENSE_FLOATS]]).await?;
        // A reshard forgets rollbacks, but only after the worker has seen its barrier.
        let mut states = worker.watch();
        let rolled_back = states.wait_for(|state| !state.view.requests.rollbacks.is_empty());
        tokio::select! {
            biased;
            _ = rolled_back => bail!("a shard was rolled back"),
            outcome = Box::pin(self.push_and_reshard(&worker)) => outcome,
        }
    }

    async fn push_and_reshard(&self, worker: &Session) -> Result<()> {
        let mut deleter = Deleter::join(&Job::Existing(self.job.clone()), self.rng(3)).await?;
        let deleting = deleter.repeat(self.shared, || self.is_over.get());
        let (steps, tally, (), ()) = try_join!(
            self.train(worker),
            self.operate(),
            deleting,
            self.reshard_twice(worker.job())
        )?;
        let Tally { acknowledged, unknown } = tally;
        let counts = read(worker, OPERATOR_KEYS, None).await?;
        self.check("the operator's rows", &counts, acknowledged, unknown).await?;
        let counts = read(worker, FIRST_STEP_KEY..FIRST_STEP_KEY + steps, None).await?;
        self.check("the rows of single steps", &counts, 1, 0).await
    }

    fn rng(&self, stream: u64) -> Rng {
        Rng::new(self.shared.seed, 200_000 + 4 * self.number + stream)
    }

    async fn reshard_twice(&self, job: JobId) -> Result<()> {
        let mut rng = self.rng(0);
        let mut completed = 0;
        while completed < 2 {
            sleep(rng.millis(200, 1000)).await;
            // After a failure, the clients go on and are checked all the same.
            completed += u32::from(reshard(self.coordinators, &self.job, job, &mut rng).await?);
        }
        self.is_over.set(true);
        Ok(())
    }

    /// Checks before each step that it reads all earlier ones. Returns the number of steps.
    async fn train(&self, session: &Session) -> Result<u64> {
        let mut rng = self.rng(1);
        let mut cache = session.dense_cache(&[DENSE])?;
        let mut steps = 0;
        loop {
            let work = session.start_work().await?;
            let is_last = self.is_over.get();
            let mut counts = read(session, WORKER_KEYS, Some(&mut cache)).await?;
            counts.extend(cache.values(DENSE).unwrap_or_default());
            self.check("the worker's rows and blocks", &counts, steps, 0).await?;
            if is_last {
                return Ok(steps);
            }
            let keys = Vec::from_iter(WORKER_KEYS.chain([FIRST_STEP_KEY + steps]));
            increment(session, &keys, true).await?;
            drop(work);
            steps += 1;
            sleep(rng.millis(50, 400)).await;
        }
    }

    async fn operate(&self) -> Result<Tally> {
        let mut rng = self.rng(2);
        let keys = Vec::from_iter(OPERATOR_KEYS);
        let job = Job::Existing(self.job.clone());
        let mut tally = Tally::default();
        while !self.is_over.get() {
            let kind = SessionKind::Operator;
            let options = SessionOptions { kind, ..SessionOptions::worker("operator") };
            let session = Session::open(self.coordinators, &job, options).await?;
            while !self.is_over.get() {
                if increment(&session, &keys, false).await.is_err() {
                    tally.unknown += 1;
                    break;
                }
                tally.acknowledged += 1;
                sleep(rng.millis(20, 200)).await;
            }
        }
        Ok(tally)
    }

    async fn check(&self, what: &str, counts: &[f32], known: u64, unknown: u64) -> Result<()> {
        let expected = known as f32..=(known + unknown) as f32;
        if counts.iter().all(|count| expected.contains(count)) {
            return Ok(());
        }
        let view = self.coordinators.job(&self.job).await?;
        ensure!(view.requests.rollbacks.is_empty(), "a shard was rolled back");
        self.shared.report_violation(INVARIANT, format!("{what} are {counts:?}, not {expected:?}"));
        bail!("{what} are wrong")
    }
}

async fn read(
    session: &Session,
    keys: Range<u64>,
    dense: Option<&mut DenseCache>,
) -> Result<Vec<f32>> {
    let keys = &Vec::from_iter(keys);
    let mut values = vec![0.0; keys.len()];
    session.pull(&mut [TableRows { variable: TABLE, keys, values: &mut values }], dense).await?;
    Ok(values)
}

/// Adds 1 to the rows of `keys`, and to the dense variable if `has_dense`.
async fn increment(session: &Session, keys: &[u64], has_dense: bool) -> Result<()> {
    let gradients = vec![-1.0; keys.len()];
    let rows = vec![RowGradients { variable: TABLE, keys, gradients: (&gradients).into() }];
    let floats = vec![-1.0; DENSE_FLOATS];
    let dense = has_dense.then(|| DenseTensor { variable: DENSE, floats: (&floats).into() });
    let batch = PushBatch { rows, dense: Vec::from_iter(dense), ..PushBatch::default() };
    session.push(&batch).await?.await?.applied()?;
    Ok(())
}
