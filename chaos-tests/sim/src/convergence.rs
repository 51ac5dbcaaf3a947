//! A convex problem for the trainer: each row must converge to a target value by gradient descent
//! on the pulled values. The convergence rate without faults is known exactly.

use std::collections::BTreeMap;

use downpour_client::{DenseCache, Error, Session, TableRows};
use downpour_core::id::{ShardId, VariableId};
use downpour_core::model::init::Init;
use downpour_core::model::optimizer::{OptimizerSpec, Sgd};
use downpour_core::model::spec::{Shape, TableSpec, VariableSpec};
use downpour_core::routing::shard_of;

use crate::cluster::SHARDS;
use crate::shared::Shared;

const INVARIANT: &str = "training converges as fast as without faults";
const TABLE_NAME: &str = "sim/learnt";
const ROWS: usize = 16;
/// Each step reduces the distance to the target by a quarter.
const LEARNING_RATE: f32 = 0.25;
/// Tolerance for rounding errors.
const TOLERANCE: f32 = 1e-3;
/// Number of steps that may use values pulled before a rollback, and so make less progress.
const STALE_STEPS: u64 = 2;

pub(crate) const KEYS: [u64; ROWS] = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15];

pub(crate) fn table() -> VariableSpec {
    VariableSpec {
        name: TABLE_NAME.into(),
        optimizer: OptimizerSpec::Sgd(Sgd { learning_rate: LEARNING_RATE }),
        shape: Shape::Table(TableSpec::new(1, Init::Zeros, TABLE_NAME)),
    }
}

fn target(key: u64) -> f32 {
    1.0 + key as f32
}

/// Returns each row's signed distance from its target, which is the gradient of half the squared
/// error. The same pull refreshes the dense cache `also`.
pub(crate) async fn distances(
    session: &Session,
    variable: VariableId,
    also: Option<&mut DenseCache>,
) -> Result<[f32; ROWS], Error> {
    let mut values = [0.0; ROWS];
    let rows = TableRows { variable, keys: &KEYS, values: &mut values };
    session.pull(&mut [rows], also).await?;
    values.iter_mut().zip(KEYS).for_each(|(value, key)| *value -= target(key));
    Ok(values)
}

/// Checks convergence after `steps` acknowledged steps. `rolled_back` is the number of rolled-back
/// pushes per shard.
pub(crate) async fn check(
    shared: &Shared,
    (session, variable): (&Session, VariableId),
    steps: u64,
    rolled_back: &BTreeMap<ShardId, u64>,
) -> Result<(), Error> {
    let salt = table().routing_salt();
    let errors = distances(session, variable, None).await?;
    tracing::info!(steps, ?errors, "convergence");
    for (distance, key) in errors.into_iter().zip(KEYS) {
        let reverted = rolled_back
            .get(&shard_of(key, salt, SHARDS))
            .map_or(0, |reverted| reverted + STALE_STEPS);
        let kept = steps.saturating_sub(reverted).min(1000) as i32;
        let expected = target(key) * (1.0 - LEARNING_RATE).powi(kept);
        if distance.abs() > expected + TOLERANCE {
            let details = format!(
                "row {key} is {distance} from its target after {steps} steps ({reverted} rolled \
                 back); expected at most {expected}"
            );
            shared.report_violation(INVARIANT, details);
        }
    }
    Ok(())
}
