//! The simulated clients: the probe of `psctl verify`, and a trainer whose rows have optimizer
//! slots.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use downpour_client::{
    Defined, DenseTensor, Error, Job, PushBatch, RowGradients, Session, SessionOptions,
};
use downpour_core::id::VariableId;
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::{Adagrad, OptimizerSpec, Sgd};
use downpour_core::model::spec::{DenseSpec, Shape, TableSpec, VariableSpec};
use downpour_core::model::storage::Storage;
use downpour_core::routing::shard_of;
use downpour_probe::Probe;
use tokio::time::sleep;

use crate::cluster;
use crate::convergence;
use crate::invariants::reads;
use crate::rng::Rng;
use crate::shared::{DenseReadback, Phase, Shared, increment};

/// Delay between attempts to join the job.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of pushes in one burst.
const BURST_MAX: u64 = 16;
/// Number of rows the trainer updates. It is small so that pushes hit rows that a snapshot is
/// reading.
const TRAINED_ROWS: u64 = 64;
pub(crate) const TRAINED: &str = "sim/trained";
pub(crate) const EVICTED: &str = "sim/evicted";
const EVICTED_DIM: usize = 3;
const COUNTED: &str = "sim/counted";
pub(crate) const ADAGRAD: Adagrad =
    Adagrad { learning_rate: 0.5, epsilon: 0.0, initial_accumulator: 1.0 };

/// Runs a probe client, which pushes in bursts during the fault phase and verifies its rows at the
/// end.
pub(crate) async fn probe(shared: Rc<Shared>, index: u64) -> turmoil::Result {
    let coordinators = cluster::coordinators();
    let mut probe = loop {
        match Probe::join(&coordinators, &cluster::job(&shared), index).await {
            Ok(probe) => break probe,
            Err(error) => {
                tracing::info!("the probe cannot join yet: {error:#}");
                sleep(RETRY_DELAY).await;
            }
        }
    };
    increment(&shared.joined);
    shared.wait_for(Phase::Faults).await;
    let mut rng = Rng::new(shared.seed, 100 + index);
    let acknowledged = Cell::new(0);
    while shared.phase.get() == Phase::Faults {
        let before = acknowledged.get();
        let burst = 1 + rng.below(BURST_MAX);
        let pushed = probe.push_until(|tally| {
            acknowledged.set(tally.acknowledged);
            tally.acknowledged >= before + burst
        });
        pushed.await?;
        if acknowledged.get() < before + burst {
            shared.report_violation(
                "sessions stay open",
                format!("the session of client {index} ended"),
            );
        }
        shared.acknowledged.set(shared.acknowledged.get() + acknowledged.get() - before);
        sleep(rng.millis(20, 400)).await;
    }
    increment(&shared.quiet);
    shared.wait_for(Phase::Verification).await;
    if index == 0 {
        *shared.counters.borrow_mut() = probe.counters().await?;
    }
    let tally = probe.verify().await?;
    shared.tallies.borrow_mut().push(tally);
    Ok(())
}

fn trained_table() -> VariableSpec {
    VariableSpec {
        name: TRAINED.into(),
        optimizer: OptimizerSpec::Adagrad(ADAGRAD),
        shape: Shape::Table(TableSpec::new(1, Init::Zeros, TRAINED)),
    }
}

/// Draws storage settings for the table whose rows come and go.
pub(crate) fn random_storage(rng: &mut Rng) -> Storage {
    let settings = [
        ("precision", rng.choose(&["bf16", "bf16", "bf16", "f32"])),
        ("admit_after", rng.choose(&["1", "2", "2", "3"])),
        ("admission_bytes", rng.choose(&["1KiB", "8KiB"])),
        ("expire_after", rng.choose(&["none", "2s", "8s"])),
        ("max_rows", rng.choose(&["80", "240"])),
        ("eviction", rng.choose(&["lru", "lfu"])),
    ];
    Storage::default().with(settings).expect("the settings are valid")
}

fn evicted_table(seed: u64) -> VariableSpec {
    let table = TableSpec::new(EVICTED_DIM as u32, Init::Uniform { low: -1.0, high: 1.0 }, EVICTED);
    let shape =
        Shape::Table(TableSpec { storage: random_storage(&mut Rng::new(seed, 201)), ..table });
    VariableSpec { name: EVICTED.into(), optimizer: OptimizerSpec::Adagrad(ADAGRAD), shape }
}

/// Returns the spec of the dense counter tensor. Its blocks span several shards, and the last block
/// is smaller than the others.
fn counted_tensor() -> VariableSpec {
    let dense = DenseSpec { shape: vec![7], block_floats: 2, striped: false };
    VariableSpec {
        name: COUNTED.into(),
        optimizer: OptimizerSpec::Sgd(Sgd { learning_rate: 1.0 }),
        shape: Shape::Dense(dense),
    }
}

/// Joins the job and defines all variables, with zeros as the initial values of the dense tensor.
async fn join(shared: &Shared) -> Result<(Session, Vec<Defined>), Error> {
    let job = Job::Create(cluster::job(shared));
    let options = SessionOptions::worker("trainer");
    let session = Session::open(&cluster::coordinators(), &job, options).await?;
    let variables =
        [trained_table(), counted_tensor(), convergence::table(), evicted_table(shared.seed)];
    let defined = session.define_with_values(&variables, &[&[], &[0.0; 7], &[], &[]]).await?;
    Ok((session, defined))
}

/// Reads the dense tensor and returns its values with the push counts they are checked against.
async fn read_back(
    session: &Session,
    variable: VariableId,
    (acknowledged, unknown): (u64, u64),
) -> Result<DenseReadback, Error> {
    let spec = counted_tensor();
    let Shape::Dense(dense) = &spec.shape else { unreachable!("the counted tensor is dense") };
    let mut cache = session.dense_cache(&[variable])?;
    session.pull(&mut [], Some(&mut cache)).await?;
    let values = cache.values(variable).unwrap_or_default();
    let salt = spec.routing_salt();
    let shards = cluster::SHARDS;
    let blocks = values.chunks(dense.block_floats as usize).zip(0u64..);
    let blocks = blocks.map(|(values, block)| (shard_of(block, salt, shards), values.to_vec()));
    let mut rolled_back = BTreeMap::new();
    for one in session.rolled_back() {
        // The initial values are a push too. If they are rolled back, the client sends them again.
        *rolled_back.entry(one.shard).or_default() += one.last + 1 - one.first;
    }
    Ok(DenseReadback { blocks: blocks.collect(), acknowledged, unknown, rolled_back })
}

/// Runs the trainer. It pushes gradients of 1, so a row's Adagrad slot gives the number of updates
/// and therefore the expected weight. It also trains the convergence problem, and a table with
/// admission and eviction.
pub(crate) async fn trainer(shared: Rc<Shared>) -> turmoil::Result {
    let (session, defined) = loop {
        match join(&shared).await {
            Ok(joined) => break joined,
            Err(error) => {
                tracing::info!("the trainer cannot join yet: {error}");
                sleep(RETRY_DELAY).await;
            }
        }
    };
    let table = defined[0].variable.id;
    let tensor = defined[1].variable.id;
    let fitted = defined[2].variable.id;
    let evicted = defined[3].variable.id;
    let mut cache = session.dense_cache(&[tensor])?;
    let mut acknowledged = 0;
    let mut unknown = 0;
    let mut fitted_steps = 0;
    increment(&shared.joined);
    shared.wait_for(Phase::Faults).await;
    let mut rng = Rng::new(shared.seed, 200);
    let mut clock = 0;
    while shared.phase.get() == Phase::Faults {
        clock += 1;
        let mut keys: Vec<u64> = (0..8).map(|_| rng.below(TRAINED_ROWS)).collect();
        keys.sort_unstable();
        keys.dedup();
        let gradients = vec![1.0; keys.len()];
        let mut rows =
            vec![RowGradients { variable: table, keys: &keys, gradients: (&gradients).into() }];
        // A window of keys moves on, so that new keys arrive and old ones are left behind.
        let moving = BTreeSet::from_iter((0..12).map(|_| clock / 2 + rng.below(120)));
        let moving = Vec::from_iter(moving);
        let noise = rng.below(100) as f32 / 77.0;
        let noise = vec![noise; moving.len() * EVICTED_DIM];
        rows.push(RowGradients { variable: evicted, keys: &moving, gradients: (&noise).into() });
        let distances = convergence::distances(&session, fitted, Some(&mut cache)).await;
        if let Ok(distances) = &distances {
            let counted = cache.values(tensor).unwrap_or_default();
            reads::check(&shared, counted, (acknowledged, unknown));
            let keys = &convergence::KEYS;
            let gradients = (&distances[..]).into();
            rows.push(RowGradients { variable: fitted, keys, gradients });
        }
        let dense = vec![DenseTensor { variable: tensor, floats: (&[-1.0; 7]).into() }];
        // Every other push claims that its rows were pulled long ago, so that they are averaged.
        let stale = (clock % 2 == 0).then_some((evicted, &noise[..moving.len()]));
        let summaries = BTreeMap::from_iter(stale);
        let compresses = clock % 3 > 0;
        let batch = PushBatch {
            clock,
            rows,
            dense,
            compresses,
            summaries,
            missed_steps: 4,
            ..PushBatch::default()
        };
        // A push that is rejected immediately was never sent, so it is not counted.
        if let Ok(ticket) = session.push(&batch).await {
            if ticket.await.is_ok() {
                acknowledged += 1;
                fitted_steps += u64::from(distances.is_ok());
            } else {
                unknown += 1;
            }
        }
        sleep(rng.millis(1, 40)).await;
    }
    increment(&shared.quiet);
    shared.wait_for(Phase::Verification).await;
    let read = read_back(&session, tensor, (acknowledged, unknown)).await?;
    convergence::check(&shared, (&session, fitted), fitted_steps, &read.rolled_back).await?;
    *shared.dense.borrow_mut() = Some(read);
    Ok(())
}
